"""The live card of a try in a kernel: Run it again, the check and Update, and the switch between tries."""

from __future__ import annotations

import ast

import pytest
from support.widget_requests import answers, ask, chat

CLERK = """
from agentbook.notebook.widgets import RunCard

mails = []

@tool(replay="unsafe")
def mail(text: str) -> str:
    mails.append(text)
    return f"sent {text}"

async def mailing(request):
    last = request.messages[-1]
    return last.output if last.role == "tool" else ToolCall("mail", {"text": last.content})

def clerk_with(instructions):
    return Agent("clerk", model=mailing, tools=[mail], instructions=instructions)

def card_of(cell, instructions):
    run = book.start(clerk_with(instructions), cell, cell=cell)
    run.wait()
    return RunCard(run)
"""


@pytest.fixture(scope="module", autouse=True)
def _clerk(kernel):
    assert not kernel.execute(CLERK).errors


@pytest.mark.rule("a-try-repeats-no-effect")
def test_run_it_again_starts_one_try_although_it_is_sent_twice(kernel):
    card = kernel.execute("card_of('twice', 'One.')\ncard_of('twice', 'Two.')").chat
    assert ask(kernel, card, type="panel", position="1.1")["again"] == "effect"
    assert ask(kernel, card, type="panel", position="1.0")["again"] == "read"

    kernel.execute("clerk = None")
    assert "has no agent `clerk`" in ask(kernel, card, type="run_again", position="1.1")["message"]
    kernel.execute("clerk = clerk_with('Two.')\nnamesake = clerk_with('Three.')")

    for _ in range(2):
        assert ask(kernel, card, type="run_again", position="1.1", shown="twice--try2")["type"] == "done"

    shown = chat(kernel, card, "completed")
    assert shown["head"]["run"] == "twice--try3"
    assert shown["frame"]["tries"]["html"].startswith("Ran again because you asked to run a call again.")
    assert kernel.value("mails.count('twice')") == "2"
    assert ask(kernel, card, type="show_try", run="another-run")["type"] == "error"
    ask(kernel, card, type="show_try", run="twice--try2")
    assert "again" not in ask(kernel, card, type="panel", position="1.1")


def test_a_request_of_the_first_try_runs_again_as_often_as_the_user_asks(kernel):
    card = kernel.execute("clerk = clerk_with('One.')\ncard_of('often', 'One.')").chat
    assert "again" not in ask(kernel, card, type="panel", position="1.1")

    for number in (2, 3):
        assert ask(kernel, card, type="panel", position="2.0")["again"] == "read"
        ask(kernel, card, type="run_again", position="2.0")
        assert chat(kernel, card, "completed")["head"]["run"] == f"often--try{number}"

    assert kernel.value("mails.count('often')") == "1"
    no_cell = kernel.execute("once = book.start(clerk, 'once')\nonce.wait()\nRunCard(once)").chat
    assert "again" not in ask(kernel, no_cell, type="panel", position="2.0")


def test_the_card_of_a_try_that_had_ended_learns_of_the_next_one(kernel):
    card = kernel.execute("card_of('ended', 'One.')").chat
    assert "tries" not in chat(kernel, card, "completed")["frame"]

    kernel.execute("card_of('ended', 'Two.')")

    kernel.until(lambda: any(told.get("frame", {}).get("tries", {}).get("is_outdated") for told in kernel.told(card)))
    ask(kernel, card, type="show_newest")
    assert chat(kernel, card, "completed")["head"]["run"] == "ended--try2"


def test_the_card_of_an_edited_follow_up_keeps_to_its_exchange_in_other_tries(kernel):
    kernel.execute("clerk = clerk_with('One.')")
    kernel.execute("%%turn clerk --wait\nfirst", cellId="opening")
    kernel.execute("%followup --wait secnod", cellId="follow-up")
    card = kernel.execute("%followup second", cellId="follow-up").chat
    (held,) = kernel.until(lambda: ask(kernel, card, type="snapshot")["chat"]["asks"])
    ask(kernel, card, type="approve", subject=held["subject"])
    shown = chat(kernel, card, "completed")
    assert answers(shown) == ["sent second"]

    ask(kernel, card, type="show_try", run=shown["frame"]["tries"]["previous"])

    assert answers(chat(kernel, card, "completed")) == ["sent secnod"]


def test_an_edited_follow_up_is_the_same_message_for_keep_and_that_of_another_cell_is_not(kernel):
    def is_same_message(text, cell):
        kernel.execute(f"%followup {text}", cellId=cell)
        found = kernel.value("book.get(book.last_run).pending(600)[0].earlier.is_same_message")
        kernel.execute("held = book.get(book.last_run)")
        assert not kernel.execute("held.approve(held.pending()[0].subject, value='ok')\nheld.wait()").errors
        return found == "True"

    kernel.execute("clerk = clerk_with('Keeps.')")
    kernel.execute("%%turn clerk --wait\nkeeping", cellId="keeping")
    kernel.execute("%followup --wait Ada", cellId="to Ada")
    assert is_same_message("Dear Ada", "to Ada")

    kernel.execute("clerk = clerk_with('Still keeps.')")
    kernel.execute("%%turn clerk --wait\nkeeping", cellId="keeping")
    assert not is_same_message("Bob", "to Bob")
    assert is_same_message("Hello Ada", "to Ada")


def test_a_try_without_the_message_of_a_card_does_not_show_the_answer_to_another(kernel):
    kernel.execute("clerk = clerk_with('Asked once.')")
    kernel.execute("%%turn clerk --wait\nearly", cellId="early")
    card = kernel.execute("%followup --wait late", cellId="late").chat
    kernel.execute("clerk = clerk_with('Asked twice.')")
    kernel.execute("%%turn clerk --wait\nearly", cellId="early")

    ask(kernel, card, type="show_newest")

    shown = ask(kernel, card, type="snapshot")["chat"]
    assert (shown["entries"], shown["frame"]["title"], shown["frame"]["state"]) == ([], "late", "not read")
    assert "was not sent to this try" in shown["frame"]["summary"]
    assert ask(kernel, card, type="compare")["type"] == "done"


SHOP = """
from collections import UserDict
prices = UserDict(lamp=10, desk=20)  # it stands for a database

@tool(read_only=True, cache=True)
def search(item: str) -> str:
    return f"{item} {prices[item]}"

@tool(read_only=True)
def stock(item: str) -> str:
    return "plenty"

async def shopping(request):
    last = request.messages[-1]
    if last.role == "tool":
        return request.messages[-2].output
    return [ToolCall("search", {"item": last.content}), ToolCall("stock", {"item": last.content})]

shop = Agent("shop", model=shopping, tools=[search, stock])
"""
CHECKED = "This is the recorded result. Checked: `stock` returned the same. Not run again: `search`."


def frame_of(kernel, card):
    return ask(kernel, card, type="snapshot")["chat"]["frame"]


@pytest.mark.rule("a-card-says-what-was-checked")
@pytest.mark.parametrize("option", ["", "--conversation"])
def test_each_exchange_says_what_was_checked_until_it_continues(kernel, option):
    def execute(more=""):
        opening = kernel.execute(f"%%turn shop --wait {option} {more}\nlamp", cellId=f"checked {option}")
        return opening, kernel.execute(f"%followup --wait {more} desk", cellId=f"checked later {option}")

    kernel.execute(SHOP)
    assert not any("recorded" in cell.card for cell in execute())

    for cell in execute("--keep"):
        assert "⚠ Not checked, because the cell has --keep." in cell.card
    opening, later = execute()
    for cell in (opening, later):
        assert cell.card.splitlines()[0].endswith(" UTC")
        assert cell.card.splitlines()[1] == CHECKED
        assert {"recorded", "reads", "update"} <= set(frame_of(kernel, cell.chat))

    ask(kernel, later.chat, type="say", mode="follow_up", text="lamp", request=f"typed{option}")
    kernel.until(lambda: len(answers(ask(kernel, later.chat, type="snapshot")["chat"])) == 2)
    kernel.until(lambda: "is_finished" in frame_of(kernel, later.chat))
    assert not {"recorded", "reads", "update"} & set(frame_of(kernel, later.chat))
    assert "reads" in frame_of(kernel, opening.chat)


def test_a_follow_up_that_is_run_by_hand_skips_no_cell_above_it(kernel):
    def send(cell, text):
        return kernel.execute(f"%followup --wait {text}", cellId=f"gap {cell}").refusal

    kernel.execute(SHOP)
    kernel.execute("%%turn shop --wait --run gap\nlamp", cellId="gap")
    assert [send(cell, "desk") for cell in (1, 2, 3)] == ["", "", ""]
    assert send(1, "lamp") == ""

    assert "lacks 1 message" in send(3, "desk")
    assert [send(cell, "desk") for cell in (2, 3)] == ["", ""]


@pytest.mark.rule("update-reads-again")
def test_update_starts_one_try_from_the_cards_message_which_the_cell_then_shows(kernel):
    def execute():
        opening = kernel.execute("%%turn shop --wait\nlamp", cellId="updated")
        return opening, kernel.execute("%followup --wait desk", cellId="updated later")

    kernel.execute(SHOP)
    execute()
    kernel.execute("prices.update(lamp=11, desk=21)")
    opening, later = execute()

    shown = chat(kernel, later.chat, "completed")["head"]["run"]
    for _ in range(2):
        assert ask(kernel, later.chat, type="update", shown=shown)["type"] == "done"

    kernel.until(lambda: answers(ask(kernel, later.chat, type="snapshot")["chat"]) == ["desk 21"])
    frame = chat(kernel, later.chat, "completed")["frame"]
    assert (frame["tries"]["count"], frame["news"], "update" in frame) == (2, "", False)
    assert "is an earlier try" in ask(kernel, opening.chat, type="update")["message"]
    kernel.until(lambda: "update" not in frame_of(kernel, opening.chat))
    opening, later = execute()
    assert (opening.answer, later.answer) == ("lamp 10", "desk 21")
    assert "try 2 of 2" in later.card
    assert CHECKED in later.card


def test_the_first_cell_pretends_for_the_whole_conversation_and_no_other_cell_can(kernel):
    def turn(options, text):
        return kernel.execute(f"%%turn tuned --wait --run tuned -o run {options}\n{text}", cellId=f"tuned {text[0]}")

    kernel.execute("mails.clear(); tuned = clerk_with('One.')")
    turn("--pretend mail='as if'", "a")
    turn("", "b")
    assert turn("", "b, edited").answer == "as if"
    assert kernel.value("run.id, [call.source for call in run.calls() if call.name == 'mail'], mails") == (
        "('tuned--try2', ['pretend', 'pretend'], [])"
    )

    for options, text in (("--pretend mail=other", "c"), ("--keep --pretend mail=other", "a")):
        assert "was started without these pretended values" in turn(options, text).text


def test_the_option_in_the_hint_of_an_approval_can_be_copied_as_it_is(kernel):
    def turn(options, text):
        return kernel.execute(f"%%turn hinted --run hinted -o run {options}\n{text}", cellId="hinted")

    kernel.execute("mails.clear(); hinted = clerk_with('One.')")
    first = """Bob's "$5" \\ é"""
    turn("--wait", first)
    turn("", "reworded")
    kernel.execute("(held,) = run.pending(60); run.deny(held.subject); run.wait()")
    option = ast.literal_eval(kernel.value("held.hint")).split("`")[1]

    turn(f"--wait {option}", "reworded again")

    assert ast.literal_eval(kernel.value("run.wait(), mails")) == (f"sent {first}", [first])


@pytest.mark.rule("a-variable-follows-the-newest-try")
def test_a_variable_follows_the_newest_try_and_an_alias_keeps_its_own(kernel):
    def turn(options, text):
        return kernel.execute(f"%%turn shop --wait --run followed {options}\n{text}", cellId=f"followed {text}").chat

    def update(card, prices):
        kernel.execute(f"prices.update({prices})")
        assert ask(kernel, card, type="update")["type"] == "done"

    def held(*names):
        return [kernel.value(f"{name}.id, {name}.wait()") for name in names]

    kernel.execute(SHOP)
    opening = turn("-o run", "lamp")
    kernel.execute("alias = run")
    turn("-o later", "desk")
    update(opening, "lamp=11")
    assert held("run", "alias") == ["('followed--try2', 'lamp 11')", "('followed', 'lamp 10')"]
    assert held("later") == ["('followed', 'desk 20')"], "the new try does not have its message yet"

    update(turn("", "desk"), "desk=21")
    assert held("run", "later") == ["('followed--try3', 'lamp 11')", "('followed--try3', 'desk 21')"]

    kernel.execute("prices.update(lamp=12)")
    opening = turn("--reread", "lamp")
    assert held("run") == ["('followed--try4', 'lamp 12')"]

    kernel.execute("run = alias")
    update(opening, "lamp=13")
    assert held("run") == ["('followed', 'lamp 10')"]


def test_the_card_of_an_earlier_try_names_the_newest_after_every_edit(kernel):
    kernel.execute(SHOP)
    kernel.execute("%%turn shop --wait\nlamp", cellId="edited twice")
    later = kernel.execute("%followup --wait desk", cellId="left behind")
    for count, text in enumerate(["desk", "lamp"], 2):
        kernel.execute(f"%%turn shop --wait\n{text}", cellId="edited twice")
        kernel.until(lambda count=count: f"The newest is try {count}." in later.card)


def test_a_reused_read_is_named_and_offers_update_instead_of_run_it_again(kernel):
    kernel.execute(SHOP)
    kernel.execute("%%turn shop --wait\nlamp", cellId="reused")
    kernel.execute(SHOP.replace("tools=", "instructions='Be brief.', tools="))

    cell = kernel.execute("%%turn shop --wait\nlamp", cellId="reused")

    assert "1 call was reused. Not read again: `search`." in cell.card
    assert frame_of(kernel, cell.chat)["update"]
    assert "again" not in ask(kernel, cell.chat, type="panel", position="1.1")


def test_update_gives_the_python_tool_its_current_values(kernel):
    kernel.execute(
        "from agentbook import python_tool\nnumbers = [1]\n"
        "script = ScriptedModel([ToolCall('python', {'code': 'sum(numbers)'}), lambda r: r.messages[-1].output])\n"
        "coder = Agent('coder', model=script, tools=[python_tool(numbers=numbers, approve=False)])"
    )
    for _ in range(2):
        cell = kernel.execute("%%turn coder --wait\nadd", cellId="python")
    assert "Not run again: `python`. To update, use --reread" in cell.card
    kernel.execute("numbers.append(41)")

    ask(kernel, cell.chat, type="update")

    assert "42" in answers(chat(kernel, cell.chat, "completed"))[0]
    assert "try 2 of 2" in kernel.execute("%%turn coder --wait\nadd", cellId="python").card


def run_all(kernel, name: str, *follow_ups: str) -> list[str]:
    """Send a conversation's cells at once, as JupyterLab does, and return the messages of its newest try."""
    cells = [kernel.begin(f"%%turn echo --wait -o run\n{name}", cellId=name)]
    cells += [kernel.begin(f"%followup --wait {text}", cellId=f"{name} {text}") for text in follow_ups]
    assert not [cell.errors for cell in cells if cell.wait().errors]
    return cells[-1].answer.split()[1:]


ECHO = """
asked = []

async def echoing(request):
    asked.append(1)
    return " ".join(message.content for message in request.messages if message.role == "user")

echo = Agent("echo", model=echoing, instructions="One.")
"""


@pytest.mark.rule("a-cell-shows-current-code")
def test_run_all_follows_the_page_after_a_follow_up_is_inserted_deleted_or_moved(kernel):
    kernel.execute(ECHO)
    assert run_all(kernel, "page", "a", "c") == ["a", "c"]

    assert run_all(kernel, "page", "a", "b", "c") == ["a", "b", "c"]
    assert run_all(kernel, "page", "b", "c") == ["b", "c"]
    assert run_all(kernel, "page", "c", "b") == ["c", "b"]
    requests = kernel.value("len(asked)")
    assert run_all(kernel, "page", "c", "b") == ["c", "b"]
    assert run_all(kernel, "page", "a", "c") == ["a", "c"]
    assert kernel.value("len(asked)") == requests


def test_a_new_cell_that_is_run_by_hand_keeps_the_conversation_and_an_edit_says_which_answers_are_old(kernel):
    kernel.execute(ECHO)
    run_all(kernel, "hand", "a")
    kernel.execute("%%turn echo --wait\nhand", cellId="hand")

    assert kernel.execute("%followup --wait b", cellId="hand b").answer == "hand a b"

    kernel.execute(ECHO.replace("One.", "Two."))
    card = kernel.execute("%followup --wait b", cellId="hand b").chat
    assert "from before the edit" in chat(kernel, card, "completed")["frame"]["tries"]["html"]


def test_a_reused_row_names_the_arguments_with_which_it_ran(kernel):
    kernel.execute("card_of('reviewed', 'One.')")
    kernel.execute(
        "run = book.start(clerk_with('One.'), 'rude', cell='reviewed')\n"
        "run.approve(run.pending(DEADLINE)[0].subject, arguments={'text': 'polite'})\nrun.wait()"
    )

    shown = kernel.execute("run = book.start(clerk_with('Two.'), 'rude', cell='reviewed')\nrun.wait()\nRunCard(run)")

    assert 'It ran with arguments that you edited: text="polite".' in shown.card
