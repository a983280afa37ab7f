"""The chat's actions and updates, tested through the widget's messages."""

from __future__ import annotations

import re
from html import unescape
from itertools import count

import pytest

numbers = count()

AGENTS = """
import agentbook


def last(request):
    return request.messages[-1].content


async def gate(name):
    while not (gates / name).exists():
        await asyncio.sleep(0.01)


async def spoken(request):
    await gate(f"{said(request)}-begin")
    for word in ("one ", "two ", "three "):
        yield word
        await gate(f"{said(request)}-{word.strip()}")
    await gate(f"{said(request)}-end")
    yield "four"


@tool(replay="unsafe", approve=True)
async def charge(cents: int) -> str:
    "Costs money."
    note("tool", "charge", str(cents))
    return "charged"


@tool(replay="unsafe", on_unknown="halt")
async def send(what: str) -> str:
    "May or may not arrive."
    note("tool", "send", what)
    raise agentbook.OutcomeUnknown("the line went dead")


@tool(replay="safe")
async def choose(call: ToolCall) -> str:
    "Asks a person."
    return await call.ask("Which colour?", {"type": "string"})


@tool(replay="safe")
async def count_them(call: ToolCall) -> str:
    "Asks a person."
    return str(await call.ask("How many?", {"type": "integer"}))


speaker = Agent("speaker", model=ScriptedModel([spoken]))
talker = Agent("talker", model=ScriptedModel([lambda r: f"heard {last(r)}"] * 9))


async def pay_later(request):
    await gate("slip-pay")
    return ToolCall("charge", {"cents": 5})


def ended(request):
    return str(request.messages[-1].output or request.messages[-1].error)


late_payer = Agent("late_payer", model=ScriptedModel([pay_later, ended]), tools=[charge])
sender = Agent("sender", model=ScriptedModel([ToolCall("send", {"what": "it"}), ended]), tools=[send])
asker = Agent("asker", model=ScriptedModel([ToolCall("choose", {}), ended]), tools=[choose])
counter = Agent("counter", model=ScriptedModel([ToolCall("count_them", {}), ended]), tools=[count_them])
"""


@pytest.fixture(scope="module")
def talk(kernel):
    """The kernel, with the agents of these tests."""
    cell = kernel.execute(AGENTS)
    assert not cell.errors, cell.errors[0]
    return kernel


def start(kernel, agent, run, more=""):
    cell = kernel.execute(f"%%turn {agent} --run {run} {more}\n{run}")
    assert not cell.errors, cell.errors[0]
    return cell.chat


def send(kernel, comm, **message):
    request = f"view.{next(numbers)}"
    kernel.send(comm, {**message, "id": request})
    return request


def answers(kernel, comm, request):
    return [each for each in kernel.told(comm) if each.get("id") == request]


def ask(kernel, comm, **message):
    """Send a message as a view does, and return the reply that follows `heard`."""
    request = send(kernel, comm, **message)
    heard, answer = kernel.until(lambda: (told := answers(kernel, comm, request))[1:] and told)
    assert heard == {"type": "heard", "id": request}
    return answer


def chat(kernel, comm):
    return ask(kernel, comm, type="snapshot")["chat"]


def texts(chat):
    messages = (re.search('class="ab-(?:text|md)">(.*?)</div>', entry["html"], re.DOTALL) for entry in chat["entries"])
    return [unescape(re.sub("<.*?>", "", message[1])).strip() for message in messages if message]


def until_chat(kernel, comm, condition):
    return kernel.until(lambda: (now := chat(kernel, comm)) and condition(now) and now)


def is_holding(now):
    """Return whether the second tool is running. A steer that is sent during the first one would be read at once."""
    return any("hold(" in entry["html"] and "⋯ running" in entry["html"] for entry in now["entries"])


def test_an_edited_message_opens_a_fork_in_the_card_with_a_way_back(talk):
    comm = start(talk, "greeter", "forked")
    until_chat(talk, comm, lambda now: now["head"]["status"] == "completed")
    assert ask(talk, comm, type="edit", position="")["field"]["text"] == "forked"
    fork = ask(talk, comm, type="fork", position="", value="edited", request="one")["run"]
    found = until_chat(talk, comm, lambda now: "You said: edited" in texts(now))
    assert (found["head"]["run"], found["frame"]["original"]) == (fork, "forked")
    *_, reply = (entry["position"] for entry in found["entries"] if entry["kind"] == "model")
    assert ask(talk, comm, type="edit", position=reply)["field"]["text"] == "You said: edited"
    ask(talk, comm, type="show_original")
    assert texts(chat(talk, comm)) == ["You said: forked"]


def test_steer_is_read_by_the_next_model_call(talk):
    comm = start(talk, "holder", "steered")
    until_chat(talk, comm, is_holding)
    message = {"type": "say", "mode": "steer", "text": "be brief", "request": "chat-1"}
    assert ask(talk, comm, **message)["type"] == "done"
    # A retry with the same request id is deduplicated.
    assert ask(talk, comm, **message)["type"] == "done"
    (queued,) = until_chat(talk, comm, lambda now: now["queue"])["queue"]
    assert (queued["text"], queued["open"]) == ("be brief", True)
    assert queued["delivery"] == "queued · will be read at the next turn · calls that the model has requested still run"
    talk.open_gate("steered")
    ended = until_chat(talk, comm, lambda now: now["head"]["status"] == "completed")
    assert ended["queue"][0]["delivery"] == "read"
    assert "be brief" in texts(ended)
    assert ended["box"] == {"mode": "follow_up", "hint": "Ask something else…"}


def test_cancel_ends_a_run_which_then_takes_no_message(talk):
    comm = start(talk, "holder", "stopped")
    assert chat(talk, comm)["frame"]["cancel"]
    assert ask(talk, comm, type="cancel")["type"] == "done"
    ended = until_chat(talk, comm, lambda now: now["head"]["status"] == "cancelled")
    assert ended["box"].get("mode") is ended["frame"].get("cancel") is None
    refused = ask(talk, comm, type="say", mode="steer", text="too late", request="chat-2")
    assert refused["type"] == "error"
    assert "accepts no more inputs" in refused["message"]


def test_unread_input_can_be_withdrawn(talk):
    comm = start(talk, "holder", "withdrawn")
    until_chat(talk, comm, is_holding)
    ask(talk, comm, type="say", mode="follow_up", text="and more", request="w")
    assert "was not sent" in str(ask(talk, comm, type="say", mode="follow_up", text="or less", request="w"))
    assert ask(talk, comm, type="withdraw", request="w")["type"] == "done"
    (gone,) = until_chat(talk, comm, lambda now: now["queue"] and not now["queue"][0].get("open"))["queue"]
    assert gone["delivery"] == "withdrawn: will not be read"
    talk.open_gate("withdrawn")
    ended = until_chat(talk, comm, lambda now: now["head"]["status"] == "completed")
    assert "and more" not in texts(ended)


@pytest.mark.rule("a-page-holds-what-it-shows")
def test_a_withdrawn_message_leaves_the_saved_copy_of_a_waiting_card(talk):
    def saved_copies():
        copies = [str(each.content["data"]) for each in talk.heard if each.kind == "update_display_data"]
        return [copy for copy in copies if "<bdi>slip</bdi>" in copy]

    comm = start(talk, "late_payer", "slip")
    ask(talk, comm, type="say", mode="follow_up", text="my salary", request="w")
    talk.open_gate("slip-pay")
    talk.until(lambda: any("my salary" in copy and "The graph is drawn once" not in copy for copy in saved_copies()))
    ask(talk, comm, type="withdraw", request="w")
    talk.until(lambda: "my salary" not in saved_copies()[-1])


def test_conversation_continues_in_the_chat(talk):
    comm = start(talk, "talker", "conversation", "--conversation")
    rests = until_chat(talk, comm, lambda now: now["head"]["status"] == "waiting")
    assert rests["box"]["mode"] == "follow_up"
    ask(talk, comm, type="say", mode="follow_up", text="and again", request="c")
    until_chat(talk, comm, lambda now: "heard and again" in texts(now))


def test_model_text_streams_word_by_word_and_is_replaced_by_the_record(talk):
    comm = start(talk, "speaker", "spoken")
    chat(talk, comm)
    talk.open_gate("spoken-begin")
    for word in ("one", "two", "three"):
        talk.until(lambda word=word: f"{word}</p>" in draft_text(talk, comm))
        talk.open_gate(f"spoken-{word}")
    assert "<p>one two three</p>" in draft_text(talk, comm)
    talk.open_gate("spoken-end")
    ended = until_chat(talk, comm, lambda now: now["head"]["status"] == "completed")
    assert texts(ended)[-1] == "one two three four"
    told = talk.told(comm)
    said = [each["type"] == "entry" and "one two three four" in each["entry"]["html"] for each in told]
    recorded = said.index(True)
    gone = next(at for at, each in enumerate(told) if each["type"] == "drafts")
    assert told[gone]["ids"] == []
    # In this order, the text never disappears from the page.
    assert recorded < gone
    assert ask(talk, comm, type="snapshot")["drafts"] == []


def draft_text(kernel, comm):
    """Return the draft as a page builds it. If the request was sent before the snapshot, it starts in that snapshot."""
    shown = ""
    for told in kernel.told(comm):
        if told["type"] == "snapshot":
            shown = "".join(draft["text"] for draft in told["drafts"])
        elif told["type"] == "draft":
            shown = shown[: told["at"]] + told["draft"]["text"]
    return shown


@pytest.mark.parametrize(
    ("answer", "said"),
    [
        ({"outcome": "happened", "text": '{"receipt": 7}'}, "{'receipt': 7}"),
        ({"outcome": "happened", "text": "seen it"}, "seen it"),
        ({"outcome": "failed", "text": "no credit"}, "no credit"),
    ],
)
def test_halted_call_is_resolved_in_the_chat(talk, answer, said):
    run = f"halted{next(numbers)}"
    comm = start(talk, "sender", run)
    (asked,) = until_chat(talk, comm, lambda now: now["asks"])["asks"]
    assert asked["kind"] == "halt"
    assert asked["title"] == "send may or may not have happened."
    assert f"{run}.agent.0.1" in asked["detail"]
    assert ask(talk, comm, type="resolve", subject=asked["subject"], **answer)["type"] == "done"
    ended = until_chat(talk, comm, lambda now: now["head"]["status"] == "completed")
    assert said in texts(ended)[-1]
    (call,) = [entry for entry in ended["entries"] if entry["kind"] == "call"]
    assert ("✓ resolved" if answer["outcome"] == "happened" else "✕ resolved: failed") in call["html"]


def test_message_answers_the_open_question(talk):
    comm = start(talk, "asker", "asked")
    open_question = until_chat(talk, comm, lambda now: now["asks"])
    assert open_question["box"]["only_if_typed"]
    subject = open_question["asks"][0]["subject"]
    assert ask(talk, comm, type="answer", subject=subject, text="blue")["type"] == "done"
    ended = until_chat(talk, comm, lambda now: now["head"]["status"] == "completed")
    assert texts(ended)[-3:] == ["Which colour?", "blue", "blue"]


def test_a_wrong_answer_is_refused_in_the_chat_and_the_question_stays_open(talk):
    comm = start(talk, "counter", "counted")
    subject = until_chat(talk, comm, lambda now: now["asks"])["asks"][0]["subject"]
    refused = ask(talk, comm, type="answer", subject=subject, text="many")
    assert refused["type"] == "error"
    assert refused["message"] == "Invalid answer 'many'. Expected a whole number."
    assert chat(talk, comm)["asks"]
    assert ask(talk, comm, type="answer", subject=subject, text="7")["type"] == "done"
    ended = until_chat(talk, comm, lambda now: now["head"]["status"] == "completed")
    assert texts(ended)[-1] == "7"


def test_message_queued_behind_a_blocking_cell_is_handled_afterwards(talk):
    """The view stays live, and reports that its own messages are queued (widgets/card.js)."""
    comm = start(talk, "holder", "blocked")
    until_chat(talk, comm, is_holding)
    cell = talk.begin("book.get('blocked').wait()")
    request = send(talk, comm, type="say", mode="steer", text="now", request="b")
    mark = len(talk.told(comm))
    talk.open_gate("blocked")
    # Updates arrive although the cell blocks the kernel.
    talk.until(lambda: [each for each in talk.told(comm)[mark:] if each["type"] == "head"])
    cell.wait()
    talk.until(lambda: len(answers(talk, comm, request)) == 2)


def test_chat_is_updated_while_a_cell_blocks_the_kernel(talk):
    """A view's request would queue behind the cell, so the snapshot is pushed."""
    cell = talk.begin("run = book.start(holder, 'unasked-chat', run_id='unasked-chat')\ndisplay(run)\nrun.wait()")
    comm = talk.until(lambda: len(cell.displays) == 2 and cell.chat)
    opened = talk.until(lambda: [each for each in talk.told(comm) if each["type"] == "snapshot"])[0]
    assert "id" not in opened
    talk.until(lambda: any("hold(" in str(each) for each in talk.told(comm)))
    talk.open_gate("unasked-chat")
    cell.wait()


def test_callback_exception_is_sent_to_the_widget(talk):
    comm = start(talk, "greeter", "wrong")
    perhaps = {"type": "resolve", "subject": "x", "outcome": "perhaps"}
    for message in (perhaps, {"type": "answer", "value": "{", "subject": "q"}):
        assert ask(talk, comm, **message)["type"] == "error"
    mark = len(talk.heard)
    send(talk, comm, type="unheard-of")
    send(talk, comm)
    assert chat(talk, comm)
    assert not [each for each in talk.heard[mark:] if each.kind in ("stream", "error")]


def test_chat_of_a_run_shows_a_live_view_with_a_static_one(talk):
    start(talk, "greeter", "static-chat")
    talk.value("await book.get('static-chat')")
    cell = talk.execute("%chat static-chat")
    _, saved = cell.displays
    assert cell.cards
    assert set(saved["data"]) == {"text/html", "text/plain"}
    for text in saved["data"].values():
        assert "You said: static-chat" in text
        assert "<script" not in text


def test_a_run_is_one_card(talk):
    cell = talk.execute("%%turn talker --run first --conversation --wait\nfirst")
    assert len(cell.cards) == 1
    assert sum("heard first" in shown["data"]["text/plain"] for shown in cell.displays) == 1
