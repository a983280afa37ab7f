"""What a chat shows of a call before it is recorded: a model's row and reasoning, and a call's prints."""

import asyncio
import io
import threading
from concurrent.futures import ThreadPoolExecutor

import anthropic
import openai
import pydantic_ai
import pytest
from google import genai
from rich.console import Console
from support.deadlines import DEADLINE
from support.processes import wait_until
from support.providers.script import Answer, Call, Held, Search

import agentbook
from agentbook import Agent, RunWaiting, ScriptedModel, ToolCall, python_tool, sub_agent, tool, workflow
from agentbook.durable.calls.call_output import CallOutput
from agentbook.durable.calls.call_previews import RequestPreview
from agentbook.durable.runs import control
from agentbook.live_views.call_log import showing_calls
from agentbook.live_views.presenters import RunViews

THOUGHT = "The table covers four years, so I divide by four."
SEARCH = Search("Seattle rainfall", {"https://example.org/normals": "Climate normals"})
QUESTION = [{"role": "user", "content": "Which month?"}]


def chat_of(book, run):
    async def opened():
        views = RunViews(book, run)
        await views.chat.ready()
        return views.chat

    return book.core.service.call(opened)


def sees(chat, *calls):
    """Wait until the calls in flight have these attributes, and return them."""

    def shown():
        return (
            [{name: getattr(call, name) for name in calls[0]} for call in chat.in_flight] if calls else chat.in_flight
        )

    try:
        wait_until(lambda: list(shown()) == list(calls))
    finally:
        assert list(shown()) == list(calls)


@pytest.fixture
def gate():
    opened = threading.Event()
    yield opened
    opened.set()


def test_a_request_that_streams_nothing_has_a_row_in_a_chat_that_opens_late(book, gate):
    async def model(request):
        await asyncio.to_thread(gate.wait, DEADLINE)
        return "November."

    run = book.start(Agent("analyst", model=model), "Which month?")
    first = chat_of(book, run.id)
    sees(first, {"position": "1.0", "name": "model"})
    late = chat_of(book, run.id)
    sees(late, {"position": "1.0", "since": first.in_flight[0].since})
    gate.set()
    run.wait()
    sees(late)


@pytest.mark.parametrize("is_recorded", [True, False], ids=["recorded", "still running"])
def test_a_cancelled_request_is_no_longer_in_flight_and_counts_as_interrupted(book, gate, is_recorded):
    async def model(request):
        try:
            await asyncio.to_thread(gate.wait, DEADLINE)
        finally:
            if not is_recorded:
                gate.wait(DEADLINE)  # blocks the holder's loop

    run = book.start(Agent("analyst", model=model), "Which month?")
    chat = chat_of(book, run.id)
    sees(chat, {"position": "1.0", "name": "model"})
    run.cancel()
    sees(chat)
    gate.set()
    wait_until(lambda: not book.core.worker.holding)
    assert [call.status for call in run.calls() if call.kind == "model"] == ["stopped"]
    assert run.costs().total.interrupted == 1


def test_a_safe_tool_that_runs_again_has_a_row_before_it_has_a_record(book, gate):
    started = threading.Event()

    @tool(replay="safe")
    async def look() -> None:
        started.set()
        await asyncio.to_thread(gate.wait, DEADLINE)

    analyst = Agent("analyst", model=ScriptedModel([ToolCall("look"), "Done."]), tools=[look])
    run = book.start(analyst, "Look.", conversation=True)
    assert started.wait(DEADLINE)
    book.core.call(control.pause, run.id)
    with pytest.raises(RunWaiting, match="is paused"):
        run.wait()
    run.resume()
    chat = chat_of(book, run.id)
    sees(chat, {"position": "1.1", "name": "look", "is_restart": True})
    gate.set()
    run.wait()
    sees(chat)


def test_a_quick_call_sends_no_preview(book, monkeypatch):
    monkeypatch.setattr("agentbook.history.previews.MOMENT_SECONDS", DEADLINE)
    monkeypatch.setattr("agentbook.agents.worker.turn_previews.MOMENT_SECONDS", DEADLINE)

    @tool(replay="safe")
    def look() -> None:
        CallOutput.current().write("looking\n")

    async def model(request):
        if request.replies:
            yield "November."
            await asyncio.to_thread(wait_until, lambda: heard)
        else:
            yield ToolCall("look")

    async def hear(message):
        heard.append(message.data)

    heard = []
    connection = book.core.connection
    book.core.service.call(connection.subscribe, connection.names.tokens("quick", "*"), hear)
    book.start(Agent("analyst", model=model, tools=[look]), "Which month?", run_id="quick").wait()
    assert [b"November." in data for data in heard] == [True]


def responses():
    with openai.OpenAI() as client:
        list(client.responses.create(model="gpt-5", input=QUESTION, stream=True))


def messages():
    with anthropic.Anthropic() as client:
        list(client.messages.create(model="claude-sonnet-5-5", messages=QUESTION, max_tokens=99, stream=True))


def chat_completions():
    with openai.OpenAI() as client:
        list(client.chat.completions.create(model="local", messages=QUESTION, stream=True))


def gemini():
    with genai.Client() as client:
        list(client.models.generate_content_stream(model="gemini-3.8-flash", contents="Which month?"))


def ask(book, who):
    if callable(who):
        with agentbook.journaled("rain", book=book):
            return who()
    kind, _, model = who.partition(" ")
    agent = Agent("analyst", model=model)
    if kind == "pydantic_ai":
        agent = agentbook.PydanticAgent(pydantic_ai.Agent(model, name="analyst"))
    return book.start(agent, "Which month?", run_id="rain").wait()


@pytest.mark.parametrize(
    ("who", "searches"),
    [
        ("Agent openai-responses:gpt-6.1-sol", True),
        ("Agent anthropic:claude-sonnet-5-5", False),
        ("pydantic_ai openai-responses:gpt-6.1-sol", True),
        (responses, True),
        (messages, True),
        (chat_completions, False),
        (gemini, False),
    ],
)
def test_reasoning_and_searches_are_shown_before_the_answer(book, provider, who, searches):
    held = Held(Answer("November.", thinking=THOUGHT, search=SEARCH if searches else None), "November")
    provider.say(held)
    with ThreadPoolExecutor() as threads:
        asking = threads.submit(ask, book, who)
        try:
            wait_until(lambda: held.reached.is_set() or asking.done())
            assert not asking.done(), asking.result()
            chat = chat_of(book, "rain")
            doing = "searching the web for “Seattle rainfall”" if searches else "thinking"
            sees(chat, {"position": "1.0", "doing": doing, "reasoning": THOUGHT, "text": ""})
        finally:
            held.released.set()
        asking.result(DEADLINE)
    sees(chat)
    assert [call.position for call in book.get("rain").calls() if call.kind == "model"] == ["1.0"]


@pytest.mark.parametrize(
    "who",
    [
        "Agent openai-chat:gpt-6.1-sol",
        "Agent openai-responses:gpt-6.1-sol",
        "Agent anthropic:claude-sonnet-5-5",
        "pydantic_ai anthropic:claude-sonnet-5-5",
        responses,
        messages,
        chat_completions,
    ],
)
def test_the_calls_of_a_reply_are_shown_while_they_are_written(book, provider, who):
    calls = (Call("python", {"code": "a = 1\nb"}), Call("sql", {"query": "DROP"}))
    held = Held(Answer(thinking=THOUGHT, calls=calls), "DROP")
    provider.say(held, held.answer, Answer("November."))
    with ThreadPoolExecutor() as threads:
        asking = threads.submit(ask, book, who)
        try:
            wait_until(lambda: held.reached.is_set() or asking.done())
            assert not asking.done(), asking.result()
            chat = chat_of(book, "rain")
            sees(chat, {"calls": (("python", {"code": "a = 1\nb"}), ("sql", {})), "reasoning": THOUGHT})
            assert chat.in_flight[0].doing.startswith("thought")
        finally:
            held.released.set()
        asking.result(DEADLINE)
    sees(chat)


def test_a_chat_that_opens_late_sees_the_end_of_a_long_argument_without_secrets(book, gate):
    book.core.redactor.add("sk-12345678", "KEY")
    written = '{"code": "' + "x = 1\\n" * 8_000 + "sk-12345678 sk-1234"

    async def model(request):
        for end in range(0, len(written) + 5, 5):
            RequestPreview.show(calls=[("python", written[:end])])
        await asyncio.to_thread(gate.wait, DEADLINE)
        return "November."

    run = book.start(Agent("analyst", model=model), "Which month?")
    end = ("x = 1\n" * 8_000 + "«redacted: KEY» ")[-1_500:]
    for _ in ("first", "late"):
        sees(chat_of(book, run.id), {"calls": (("python", {"code": f"…{end}"}),)})
    gate.set()
    run.wait()


@pytest.mark.anyio
async def test_reasoning_is_neither_a_token_nor_kept_by_a_stop(book, provider):
    first = Held(Answer("It is November.", thinking=THOUGHT), "November")
    provider.say(first)
    run = book.start(Agent("analyst", model="anthropic:claude-sonnet-5-5"), "Which month?", conversation=True)
    chat = await asyncio.to_thread(chat_of, book, run.id)
    stream = run.stream()
    await anext(stream)
    try:
        await asyncio.to_thread(sees, chat, {"reasoning": THOUGHT})
        await asyncio.to_thread(run.stop)
        tokens = ""
        async for event in stream:
            tokens += event.text if event.kind == "token" else ""
            if event.kind == "turn_ended":
                break
    finally:
        first.released.set()
        await stream.aclose()
    assert "four" not in tokens
    assert [record.text.strip() for record in run.journal() if record.kind == "stopped"] == ["It is"]


def test_a_sub_agents_reasoning_is_shown_below_its_row(book, provider):
    held = Held(Answer("November.", thinking=THOUGHT), "November")
    provider.say(held)
    helper = sub_agent("helper", "Looks it up.", Agent("helper", model="anthropic:claude-sonnet-5-5"))
    model = ScriptedModel([ToolCall("helper", {"input": "Which month?"}), "Done."])
    run = book.start(Agent("analyst", model=model, tools=[helper]), "Ask.")
    chat = chat_of(book, run.id)
    try:
        sees(chat, {"position": "1.1/1.0", "below": "1.1", "reasoning": THOUGHT})
    finally:
        held.released.set()
    run.wait()
    sees(chat)


def test_each_running_call_shows_its_own_prints_without_secrets(book, gate):
    book.core.redactor.add("sk-12345678", "KEY")
    other_gate = threading.Event()

    @tool(replay="safe")
    def load(is_first: bool) -> None:
        pieces = ["key \x1b[31msk-1234\x1b[0m", "5678\n", "10%\r", "90%\r"] if is_first else ["x" * 999 + "\n"] * 999
        for piece in pieces:
            CallOutput.current().write(piece)
        (gate if is_first else other_gate).wait(DEADLINE)

    model = ScriptedModel([[ToolCall("load", {"is_first": is_first}) for is_first in (True, False)], "Done."])
    run = book.start(Agent("loader", model=model, tools=[load]), "Load.")
    chat = chat_of(book, run.id)
    wait_until(lambda: len(chat.in_flight) == 2)
    assert max(len(call.printed) for call in chat.in_flight) < 10_000
    other_gate.set()
    sees(chat, {"below": "1.1", "name": "", "printed": "key «redacted: KEY»\n90%"})
    gate.set()
    run.wait()
    sees(chat)


def test_a_steps_prints_are_shown_until_it_ends(book, gate):
    async def load():
        CallOutput.current().write("loading\n")
        await asyncio.to_thread(gate.wait, DEADLINE)

    @workflow()
    async def report(run, _):
        await run.step("load", load)
        await run.step("rest", rested.wait, DEADLINE)

    rested = threading.Event()
    chat = chat_of(book, book.start(report).id)
    try:
        sees(chat, {"position": "load", "printed": "loading\n"})
        gate.set()
        sees(chat)
    finally:
        rested.set()


def test_the_python_tool_shows_its_prints_while_it_runs_also_in_a_terminal(book, tmp_path):
    done = tmp_path / "done"
    code = f"import os, time\nprint('row \\x1b]0;1')\nwhile not os.path.exists({str(done)!r}): time.sleep(0.01)"
    model = ScriptedModel([ToolCall("python", {"code": code}), "Done."])
    run = book.start(Agent("analyst", model=model, tools=[python_tool(approve=False)]), "Load.")
    screen = io.StringIO()
    with showing_calls(run, Console(file=screen, force_terminal=True, color_system="standard")):
        wait_until(lambda: "row" in screen.getvalue())
        done.touch()
        run.wait()
    assert "1.1 python running\n\x1b[2m    │ row \\x1b]0;1" in screen.getvalue()
    assert run.calls()[1].end.printed == "row \x1b]0;1\n"
