"""`run.stream()`: recorded events, then live ones with tokens, across takeovers and restarts."""

import asyncio
import threading

import pytest
from support.deadlines import DEADLINE
from support.processes import wait_until

from agentbook import (
    Agent,
    Failure,
    ModelError,
    ModelReply,
    OutcomeUnknown,
    RunHalted,
    RunNotFound,
    ScriptedModel,
    Settings,
    ToolCall,
    handler,
    sub_agent,
    tool,
)
from agentbook.book import Book
from agentbook.history.previews import Preview

pytestmark = [pytest.mark.anyio]


class Gate:
    """Where a tool or a model waits for the test."""

    def __init__(self):
        self.began, self.opened = threading.Event(), threading.Event()

    async def pass_through(self):
        self.began.set()
        await asyncio.to_thread(self.opened.wait, DEADLINE)

    def tool(self):
        @tool(replay="safe")
        async def hold() -> str:
            """Wait for the test."""
            await self.pass_through()
            return "held"

        return hold


async def collect(run, enough=lambda event: False):
    events = []
    stream = run.stream()
    async for event in stream:
        events.append(event)
        if enough(event):
            break
    await stream.aclose()
    return events


def kinds(events):
    return [event.kind for event in events if event.kind != "token"]


async def test_an_ended_run_streams_from_its_journal_without_tokens(book):
    model = ScriptedModel(["Hello there."], stream=0)
    run = book.start(Agent("greeter", model=model), "hi")
    await run
    events = await collect(run)
    assert [event.kind for event in events] == ["turn_started", "model_ended", "turn_ended", "finished"]
    assert all(event.replayed for event in events[:-1])
    assert (events[-1].name, events[-1].value) == ("completed", "Hello there.")


async def test_tokens_stream_before_their_record(book):
    heard, gate = Gate(), Gate()

    async def model(request):
        await heard.pass_through()  # tokens without a subscriber are not resent
        yield "Hel"
        yield "lo"
        await gate.pass_through()
        yield ModelReply(text="Hello, whole.")

    run = book.start(Agent("speaker", model=model), "hi", run_id="told")
    said = ""
    events = []
    async for event in run.stream():
        events.append(event)
        heard.opened.set()
        if event.kind == "token":
            said += event.text
            if said == "Hello":
                gate.opened.set()
    assert kinds(events) == ["turn_started", "model_ended", "turn_ended", "finished"]
    where = [event.kind for event in events].index("model_ended")
    assert {event.kind for event in events[1:where]} == {"token"}
    assert events[where].text == "Hello, whole."
    assert not any(event.replayed for event in events if event.kind in ("token", "model_ended"))


async def test_a_late_stream_replays_the_past_and_continues_live(book):
    gate = Gate()
    agent = Agent("holder", model=ScriptedModel([ToolCall("hold"), "It is done."], stream=0.01), tools=[gate.tool()])
    run = book.start(agent, "hi", run_id="late")
    await asyncio.to_thread(gate.began.wait, DEADLINE)
    past = []
    async for event in run.stream():
        past.append(event)
        if event.kind == "tool_started":
            gate.opened.set()
    assert [event.kind for event in past if event.replayed] == ["turn_started", "model_ended", "tool_started"]
    live = [event for event in past if not event.replayed]
    assert kinds(live) == ["tool_ended", "turn_ended", "turn_started", "model_ended", "turn_ended", "finished"]
    assert "".join(event.text for event in live if event.kind == "token").startswith("It ")


async def test_live_events_wait_for_all_past_events(book):
    gate = Gate()

    async def nothing(call):
        return None

    @handler("teller")
    async def teller(ctx):
        journal = await ctx.journal()
        for number in range(40):
            await journal.tool(ToolCall("nothing", {"number": number}), "safe", nothing)
        gate.began.set()
        while not gate.opened.is_set():
            ctx.stream("word ")
            await asyncio.sleep(0.001)
        await ctx.complete()

    run = book.start(teller, run_id="past")
    await asyncio.to_thread(gate.began.wait, DEADLINE)
    events = []
    async for event in run.stream():
        events.append(event)
        if event.kind == "token":
            gate.opened.set()
    tokens = [at for at, event in enumerate(events) if event.kind == "token"]
    replayed = [at for at, event in enumerate(events) if event.replayed]
    assert tokens
    assert len(replayed) == 81
    assert min(tokens) > max(replayed)


async def test_late_tokens_of_a_fenced_holder_are_dropped(book):
    gates = [Gate(), Gate()]
    calls = iter(range(2))
    listening = Gate()

    async def model(request):
        number = next(calls)
        await listening.pass_through()  # tokens before the subscription are lost
        yield f"holder {number} "
        await gates[number].pass_through()

    said = []

    async def hear(message):
        said.append(Preview.decode(message.data))

    subject = book.core.connection.names.tokens("taken", "*")
    book.core.service.submit(book.core.connection.subscribe(subject, hear)).result(DEADLINE)
    run = book.start(Agent("speaker", model=model), "hi", run_id="taken")
    told = []
    async for event in run.stream():
        told.append(event)
        listening.opened.set()
        if event.kind == "token" and event.text == "holder 0 ":
            book.attach("taken", force=True)
        if event.kind == "token" and event.text == "holder 1 ":
            # The old holder keeps streaming before the new one starts.
            first = next(preview for preview in said if preview.text == "holder 0 ")
            late = first.model_copy(update={"at": 9, "text": "late"})
            book.core.service.submit(book.core.connection.send(subject.replace("*", "agent"), late.encode())).result(
                DEADLINE
            )
            await asyncio.to_thread(wait_until, lambda: any(preview.text == "late" for preview in said))
            gates[1].opened.set()
    gates[0].opened.set()
    assert "".join(event.text for event in told if event.kind == "token") == "holder 0 holder 1 "
    assert kinds(told) == ["turn_started", "fenced", "turn_started", "model_ended", "turn_ended", "finished"]


async def test_a_stream_survives_a_server_restart(own_server):
    gate, heard = Gate(), threading.Event()

    async def answer(request):
        while not heard.is_set():  # text is lost until the stream's connection is back, too
            yield "It "
            await asyncio.sleep(0.02)
        yield "is done."

    agent = Agent("holder", model=ScriptedModel([ToolCall("hold"), answer]), tools=[gate.tool()])
    settings = own_server.settings.replace(ack_wait=Settings().ack_wait)  # a redelivery would add events
    async with Book(own_server.target, settings, None) as book:
        run = book.start(agent, "hi", run_id="restarted")
        events = []
        async for event in run.stream():
            events.append(event)
            if event.kind == "tool_started":
                await asyncio.to_thread(own_server.kill)
                await asyncio.to_thread(own_server.start)
                gate.opened.set()
            elif event.kind == "token":
                heard.set()
    assert kinds(events) == [
        "turn_started",
        "model_ended",
        "tool_started",
        "tool_ended",
        "turn_ended",
        "turn_started",
        "model_ended",
        "turn_ended",
        "finished",
    ]
    seqs = [event.seq for event in events if event.seq]
    assert seqs == sorted(set(seqs))
    assert next(event.text for event in events if event.kind == "token").startswith("It ")


async def test_a_tool_of_a_sub_agent_names_its_run_which_has_a_stream_too(book):
    clerk = Agent("clerk", model=ScriptedModel(["filed"]))
    boss = Agent(
        "boss",
        model=ScriptedModel([ToolCall("file", {"input": "x"}), "done"]),
        tools=[sub_agent("file", "Files it.", clerk)],
    )
    run = book.start(boss, "hi", run_id="tree")
    await run
    (child,) = [event.child for event in await collect(run) if event.child]
    below = await collect(book.get(child))
    assert (below[-1].kind, below[-1].value) == ("finished", "filed")


async def test_a_failed_run_says_why_at_its_end(book):
    run = book.start(Agent("broken", model=ScriptedModel([Failure("down")])), "hi", run_id="broken")
    events = await collect(run)
    assert (events[-1].kind, events[-1].name) == ("finished", "failed")
    assert "down" in events[-1].error


async def test_a_request_repeated_after_a_halt_streams(book):
    heard = threading.Event()

    async def speaks(request):
        while not heard.is_set():
            yield "Here. "
            await asyncio.sleep(0.02)
        yield ModelReply(text="done")

    run = book.start(Agent("speaker", model=ScriptedModel([ModelError("down"), speaks])), "hi", run_id="anew")
    with pytest.raises(RunHalted, match="down"):
        await run
    run.resume()
    events = await collect(run, lambda event: event.kind in ("token", "finished"))
    heard.set()
    assert events[-1].kind == "token"
    assert await run == "done"


async def test_a_stream_that_is_left_closes_what_it_had_opened(book):
    gate = Gate()
    agent = Agent("holder", model=ScriptedModel([ToolCall("hold"), "done"]), tools=[gate.tool()])
    run = book.start(agent, "hi", run_id="left")
    events = await collect(run, lambda event: event.kind == "tool_started")
    assert kinds(events)[-1] == "tool_started"
    gate.opened.set()
    assert await run == "done"


async def test_streaming_an_unknown_run_raises(book):
    run = book.start(Agent("greeter", model=ScriptedModel(["Hello."])), "hi", run_id="there")
    await run
    run.id = "nowhere"
    with pytest.raises(RunNotFound, match="nowhere"):
        await collect(run)


async def test_an_input_is_streamed_where_it_is_placed(book):
    gate = Gate()
    agent = Agent("holder", model=ScriptedModel([ToolCall("hold"), "done"]), tools=[gate.tool()])
    run = book.start(agent, "hi", run_id="steered")
    await asyncio.to_thread(gate.began.wait, DEADLINE)
    run.steer("use staging")
    gate.opened.set()
    placed = [event for event in await collect(run) if event.kind == "input_placed"]
    assert [(event.name, event.value, event.iteration) for event in placed] == [("steer", "use staging", 1)]


async def test_sub_agent_questions_appear_in_the_roots_stream(book):
    @tool(replay="safe")
    async def choose(*, call: ToolCall) -> str:
        return await call.ask("Which hotel?", str)

    @tool(replay="unsafe", approve=True, on_unknown="halt")
    async def pay() -> str:
        raise OutcomeUnknown("the bank hung up")

    agent = Agent("rooms", model=ScriptedModel([ToolCall("choose"), ToolCall("pay"), "ok"]), tools=[choose, pay])
    for name in ("desk", "boss"):
        model = ScriptedModel([ToolCall("hand", {"input": "Rome"}), "ok"])
        agent = Agent(name, model=model, tools=[sub_agent("hand", "Hands on.", agent)])
    run, live = book.start(agent, "Rome"), []
    async for event in run.stream():
        live.append(event)
        if (event.kind, event.text) == ("question", "Which hotel?"):
            book.get(event.run).answer(event.name, "Ritz")
        elif event.kind == "question":
            book.get(event.run).approve(event.name)
        elif (event.kind, event.name) == ("paused", "question"):
            assert live[-2].kind == "question"
        elif (event.kind, event.name) == ("paused", "halt"):
            assert "pay" in event.text
            wait_until(book.pending)
            run.resolve(book.pending()[0].subject, value="paid")
    below = [event.kind for event in live if event.child and event.child.count("~") > live[2].child.count("~")]
    assert below == ["question", "answer", "question", "answer", "resolved"]
    order = [event.seq for event in live if event.seq]
    assert order == sorted(order) == [event.seq for event in await collect(run) if event.seq]


async def test_a_large_answer_is_in_the_stream(book):
    run = book.start(Agent("writer", model=ScriptedModel(["word " * 60_000])), "write")
    assert [len(event.text) for event in await collect(run) if event.kind == "model_ended"] == [300_000]
