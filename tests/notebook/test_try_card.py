"""The live card of a try in a kernel: Run it again, the switch between tries, and the card of a replaced try."""

from __future__ import annotations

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
    assert "again" not in ask(kernel, card, type="panel", position="1.0")

    kernel.execute("clerk = None")
    assert "has no agent `clerk`" in ask(kernel, card, type="run_again", position="1.1")["message"]
    kernel.execute("clerk = clerk_with('Two.')\nnamesake = clerk_with('Three.')")

    kernel.send(card, {"type": "run_again", "id": "first click", "position": "1.1"})
    assert ask(kernel, card, type="run_again", position="1.1")["type"] == "done"

    shown = chat(kernel, card, "completed")
    assert shown["head"]["run"] == "twice--try3"
    assert shown["frame"]["tries"]["html"].startswith("Ran again because you asked to run a call again.")
    assert kernel.value("mails.count('twice')") == "2"
    assert ask(kernel, card, type="show_try", run="another-run")["type"] == "error"
    ask(kernel, card, type="show_try", run="twice--try2")
    assert "again" not in ask(kernel, card, type="panel", position="1.1")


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
        "run.approve(run.pending(60)[0].subject, arguments={'text': 'polite'})\nrun.wait()"
    )

    shown = kernel.execute("run = book.start(clerk_with('Two.'), 'rude', cell='reviewed')\nrun.wait()\nRunCard(run)")

    assert 'It ran with arguments that you edited: text="polite".' in shown.card
