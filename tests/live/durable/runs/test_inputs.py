"""Inputs to running agents: each is read once and in order, or ends in a state that explains why not."""

import asyncio
import json
import random
import threading
import time

import pytest
from support.deadlines import DEADLINE, NEVER
from support.processes import wait_until
from support.reasons import raises_reason

from agentbook import Agent, OutcomeUnknown, SagaAborted, ScriptedModel, ToolCall, handler, tool
from agentbook.base.errors import (
    ConfigError,
    InputsQueued,
    OperationRejected,
    RunCancelledError,
    RunEnded,
    RunNotFound,
    UsageError,
)
from agentbook.book.commands.nats_api import LONGEST_WAIT
from agentbook.durable.runs import inputs, storage
from agentbook.durable.runs.inputs import settle_ended
from agentbook.jetstream.client.streams import INPUTS


class Listener:
    """An agent whose tools block until released, and whose model records its requests."""

    def __init__(self, tools=1, rounds=1):
        self.gate, self.began = threading.Event(), threading.Event()
        self.told, self.tools, self.rounds = [], tools, rounds

        @tool(replay="safe")
        async def work(n: int) -> int:
            self.began.set()
            while not self.gate.is_set():  # noqa: ASYNC110 - a thread's event
                await asyncio.sleep(0.01)
            return n

        async def model(request):
            self.told.append([_text(message) for message in request.messages])
            asked = sum(message.role == "assistant" for message in request.messages)
            return [ToolCall("work", {"n": n}) for n in range(self.tools)] if asked < self.rounds else f"answer {asked}"

        self.agent = Agent("listener", model=model, tools=[work])


def _text(message):
    return message.content if message.role == "user" else message.role


def states(run):
    return {each.request_id: each.state for each in run.inputs()}


@pytest.mark.rule("messages-have-an-order")
def test_steer_joins_after_the_tool_calls_and_follow_up_after_the_final_answer(book):
    listener = Listener()
    run = book.start(listener.agent, "hi", run_id="r")
    assert listener.began.wait(DEADLINE)
    run.follow_up({"and": "then"}, request_id="f")
    run.steer("use staging", request_id="s")
    listener.gate.set()
    assert run.wait() == "answer 2"
    assert listener.told == [
        ["hi"],
        ["hi", "assistant", "tool", "use staging"],
        ["hi", "assistant", "tool", "use staging", "assistant", {"and": "then"}],
    ]
    wait_until(lambda: run.inputs()[0].state == "done")
    assert [(each.request_id, each.state, each.iteration, each.position) for each in run.inputs()] == [
        ("f", "done", 2, 0),
        ("s", "done", 1, 0),
    ]


def test_a_steer_during_three_tools_joins_after_all_their_results_and_in_order(book):
    listener = Listener(tools=3)
    run = book.start(listener.agent, "hi", run_id="r")
    assert listener.began.wait(DEADLINE)
    for number in range(5):
        run.steer(f"note {number}", request_id=f"z{9 - number}")
    listener.gate.set()
    run.wait()
    assert listener.told[1] == ["hi", "assistant", "tool", "tool", "tool", *(f"note {number}" for number in range(5))]


@pytest.mark.rule("messages-are-read-once")
def test_repeated_request_id_returns_the_original_input(book):
    listener = Listener()
    run = book.start(listener.agent, "hi", run_id="r")
    first = run.steer("one", request_id="m")
    run.steer("one", request_id="m")
    with pytest.warns(UserWarning, match="follow_up 'two' was not sent.*'m'.*steer 'one'.*new id") as told:
        again = run.follow_up("two", request_id="m")
    assert told[0].filename == __file__
    assert (again.content, again.mode) == (first.content, first.mode) == ("one", "steer")
    listener.gate.set()
    run.wait()
    assert sum("one" in told for told in listener.told[-1:]) == 1


def test_input_has_a_defined_outcome_in_every_run_state(book):
    @handler("waits")
    async def waits(ctx):
        await ctx.journal()
        await (
            ctx.continue_(until_input=True)
            if ctx.iteration == 0
            else ctx.complete([each.content for each in await ctx.place_inputs("steer")])
        )

    listener = Listener()
    running = book.start(listener.agent, "hi", run_id="running")
    starting = running.steer("at once", request_id="a")
    assert starting.state in ("queued", "reserved", "placed")
    waiting = book.start(waits, run_id="waiting")
    wait_until(lambda: waiting.status == "waiting")
    waiting.steer("wake up")
    assert waiting.wait() == ["wake up"]
    assert listener.began.wait(DEADLINE)
    running.steer("too late", request_id="b")
    running.cancel()
    with pytest.raises(RunCancelledError):
        running.wait()
    wait_until(lambda: states(running)["b"] == "unanswered")
    for ended in (waiting, running):
        with pytest.raises(RunEnded, match="no more inputs"):
            ended.steer("late")
    given = {"request_id": "x", "mode": "steer", "content": 1, "redactor": book.core.redactor}
    with pytest.raises(RunNotFound):
        book.core.call(inputs.submit, "nobody", None, **given)
    listener.gate.set()


def test_input_is_read_after_a_halt_but_never_during_a_rollback(book):
    undoing, go = threading.Event(), threading.Event()

    @tool(replay="unsafe", on_unknown="halt")
    async def doubtful() -> str:
        raise OutcomeUnknown("no answer")

    def undo():
        undoing.set()
        assert go.wait(DEADLINE)

    @tool(replay="unsafe", compensate=undo)
    async def reserve() -> str:
        return "reserved"

    @tool(replay="unsafe")
    async def fail() -> str:
        raise ValueError("full")

    halted = book.start(Agent("h", model=ScriptedModel([ToolCall("doubtful"), "done"]), tools=[doubtful]), run_id="h")
    wait_until(lambda: halted.status == "halted")
    assert halted.steer("a", request_id="a").state == "queued"
    halted.resolve("h.agent.0.1", value="yes")
    assert halted.wait() == "done"
    wait_until(lambda: states(halted) == {"a": "done"})

    model = ScriptedModel([ToolCall("reserve"), ToolCall("fail"), "never"])
    back = book.start(Agent("b", model=model, tools=[reserve, fail]), run_id="b", saga=True)
    assert undoing.wait(DEADLINE)
    assert back.status == "rolling_back"
    assert back.steer("a", request_id="a").state == "queued"
    go.set()
    with pytest.raises(SagaAborted):
        back.wait()
    wait_until(lambda: states(back) == {"a": "unanswered"})


def test_queued_inputs_become_unanswered_when_the_run_ends(book):
    listener = Listener()
    run = book.start(listener.agent, "hi", run_id="r")
    assert listener.began.wait(DEADLINE)
    inputs = [run.steer(number) for number in range(3)]
    run.cancel()
    assert [each.wait().state for each in inputs] == ["unanswered"] * 3
    listener.gate.set()


@pytest.mark.parametrize(
    ("given", "error", "said"),
    [
        ({"mode": "shout"}, ConfigError, "mode 'shout'"),
        ({"request_id": ""}, ConfigError, "1 to 200 characters"),
        ({"request_id": "x" * 201}, ConfigError, "1 to 200 characters"),
        ({"step": "nowhere"}, UsageError, "'nowhere'.*'agent'"),
        ({"content": object()}, Exception, "content"),
    ],
)
def test_invalid_input_is_rejected_before_any_write(book, given, error, said):
    listener = Listener()
    run = book.start(listener.agent, "hi", run_id="r")
    arguments = {"request_id": "m", "mode": "steer", "content": "x", "step": None} | given
    step = arguments.pop("step")
    with pytest.raises(error, match=said):
        book.core.call(inputs.submit, "r", step, redactor=book.core.redactor, **arguments)
    assert run.inputs() == []
    listener.gate.set()
    run.wait()


def test_queued_inputs_are_limited_and_the_error_gives_the_numbers(new_book):
    book = new_book(max_queued_inputs=3)
    listener = Listener()
    run = book.start(listener.agent, "hi", run_id="r")
    assert listener.began.wait(DEADLINE)
    for number in range(3):
        run.steer(number, request_id=f"m{number}")
    with raises_reason(OperationRejected, "inputs_full"):
        run.steer("one more")
    assert run.withdraw("m0")
    run.steer("one more", request_id="m3")
    listener.gate.set()
    run.wait()
    assert listener.told[-1][-3:] == [1, 2, "one more"]


def test_large_input_is_read_in_full_and_redacted(book):
    book.redact("hunter2-hunter2", "PASSWORD")
    listener = Listener()
    run = book.start(listener.agent, "hi", run_id="r")
    assert listener.began.wait(DEADLINE)
    run.steer("x" * 600_000, request_id="large")
    run.steer("the password is hunter2-hunter2", request_id="secret")
    listener.gate.set()
    run.wait()
    assert listener.told[-1][-2:] == ["x" * 600_000, "the password is «redacted: PASSWORD»"]
    assert run.inputs()[0].content == "x" * 600_000


def test_sender_is_recorded(book):
    listener = Listener()
    run = book.start(listener.agent, "hi", run_id="r")
    assert listener.began.wait(DEADLINE)
    run.steer("trust me", by="a stranger", request_id="m")
    listener.gate.set()
    run.wait()
    assert [record.by for record in run.journal() if record.kind == "input.placed"] == ["a stranger"]


def test_settled_input_expires_after_seven_days_and_a_queued_one_never(book):
    listener = Listener()
    run = book.start(listener.agent, "hi", run_id="r")
    assert listener.began.wait(DEADLINE)
    run.steer("a", request_id="a")

    def ttl():
        names = book.core.connection.names
        return book.core.service.call(book.core.connection.last, INPUTS, names.input("r", "agent", "a")).headers.get(
            "Nats-TTL"
        )

    assert ttl() is None
    listener.gate.set()
    run.wait()
    wait_until(ttl)
    assert (states(run)["a"], ttl()) == ("done", "168h")


@pytest.mark.rule("messages-are-read-once")
@pytest.mark.parametrize("count", [100, 500])
def test_withdrawal_racing_a_placement_has_one_winner(new_book, count):
    """Never withdrawn and placed, never lost, whichever side wins a race."""
    book, rng = new_book(), random.Random(8)

    @handler("reads")
    async def reads(ctx):
        await ctx.journal()
        placed = [each.request_id for each in await ctx.place_inputs("steer")]
        seen = (await ctx.load_checkpoint() or []) + placed
        ctx.checkpoint(seen)
        await (ctx.complete(seen) if "end" in seen else ctx.continue_())

    run = book.start(reads, run_id="r")
    withdrawn = {}

    async def race(number):
        name = f"m{number}"
        await inputs.submit(
            book.core.connection, "r", None, request_id=name, mode="steer", content=number, redactor=book.core.redactor
        )
        await asyncio.sleep(rng.random() * 0.02)
        found = await inputs.withdraw(book.core.connection, "r", None, name)
        withdrawn[name] = found.state == "withdrawn"

    async def races():
        for first in range(0, count, 20):
            await asyncio.gather(*(race(number) for number in range(first, first + 20)))

    book.core.service.call(races)
    run.steer("end", request_id="end")
    placed = [name for name in run.wait() if name != "end"]
    assert len(placed) == len(set(placed))
    assert set(placed) == {name for name, taken in withdrawn.items() if not taken}
    assert len(withdrawn) == count
    wait_until(lambda: set(states(run).values()) == {"done", "withdrawn"})


@pytest.mark.rule("messages-are-read-once")
def test_input_arriving_as_the_turn_starts_to_wait_wakes_the_run(book):
    """The input arrives after the turn's last read and before the engine enters the wait."""
    committed, go = threading.Event(), threading.Event()

    @handler("waits")
    async def waits(ctx):
        journal = await ctx.journal()
        if ctx.iteration:
            await ctx.complete([each.content for each in await ctx.place_inputs("follow_up")])
            return
        append = journal._target.writer.append

        async def held(*arguments, **more):
            committed.set()
            await asyncio.to_thread(go.wait, DEADLINE)
            return await append(*arguments, **more)

        journal._target.writer.append = held
        await ctx.continue_(until_input=True)

    run = book.start(waits, run_id="r")
    assert committed.wait(DEADLINE)
    run.follow_up("between")
    go.set()
    wait_until(lambda: run.status == "completed")
    assert run.wait() == ["between"]


def test_queued_input_prevents_the_wait_that_it_would_end(book):
    refused = []

    @handler("waits")
    async def waits(ctx):
        await ctx.journal()
        if ctx.iteration:
            await ctx.complete([each.content for each in await ctx.place_inputs("follow_up")])
            return
        while not states_seen.is_set():  # noqa: ASYNC110 - a thread's event
            await asyncio.sleep(0.01)
        try:
            await ctx.continue_(until_input="follow_up")
        except Exception as error:  # noqa: BLE001 - the test looks at it
            refused.append(type(error).__name__)
            await ctx.continue_()

    states_seen = threading.Event()
    run = book.start(waits, run_id="r")
    run.follow_up("here")
    states_seen.set()
    assert run.wait() == ["here"]
    assert refused == ["InputsQueued"]


def test_input_and_timer_wake_the_run_once(book):
    woken = []

    @handler("waits")
    async def waits(ctx):
        await ctx.journal()
        if ctx.iteration:
            woken.append((ctx.iteration, ctx.woken))
            await ctx.place_inputs("steer")
        delay = 0.1 if ctx.iteration else NEVER  # an input wins at least once
        try:
            await (ctx.continue_(delay=delay, until_input=True) if ctx.iteration < 20 else ctx.complete(ctx.woken))
        except InputsQueued:  # one arrived during this turn
            await ctx.continue_()

    run = book.start(waits, run_id="r")
    wait_until(lambda: run.status == "waiting")
    for number in range(20):
        time.sleep(0.1 if number % 2 else 0.03)  # about when the timer fires, and well before
        try:
            run.steer(number)
        except RunEnded:
            break
    run.wait()
    iterations, causes = zip(*woken, strict=True)
    assert len(iterations) >= 20
    assert iterations == tuple(range(1, len(iterations) + 1))
    assert {"input"} <= set(causes) <= {"input", "timer", None}
    assert run.check()


def test_conversation_waits_after_each_answer_and_keeps_its_history(book):
    listener = Listener(rounds=0)
    run = book.start(listener.agent, "hi", run_id="r", conversation=True)
    assert (run.wait(), run.status) == ("answer 0", "waiting")
    run.follow_up("and?")
    assert run.wait() == "answer 1"
    run.steer("one more")
    assert run.wait() == "answer 2"
    assert listener.told[-1] == ["hi", "assistant", "and?", "assistant", "one more"]
    wait_until(lambda: book.status()["holding"] == [])
    run.cancel("enough")
    with pytest.raises(RunCancelledError):
        run.wait()


@pytest.mark.anyio
async def test_outcome_can_be_awaited_and_reports_the_position(book):
    listener = Listener()
    run = await asyncio.to_thread(book.start, listener.agent, "hi", run_id="r")
    await asyncio.to_thread(listener.began.wait, DEADLINE)
    given = await asyncio.to_thread(run.steer, "go")
    assert (await given.outcome(0.05)).state == "queued"
    listener.gate.set()
    done = await given.outcome(DEADLINE)
    assert (done.state, done.iteration, done.position) == ("done", 1, 0)


def test_settling_an_ended_run_is_idempotent(book):
    listener = Listener()
    run = book.start(listener.agent, "hi", run_id="r")
    run.steer("a", request_id="a")
    listener.gate.set()
    run.wait()
    wait_until(lambda: states(run)["a"] == "done")

    async def twice():
        ended = (await storage.require(book.core.connection, run.id)).snapshot
        await asyncio.gather(*(settle_ended(book.core.connection, ended) for _ in range(5)))

    book.core.service.call(twice)
    assert states(run) == {"a": "done"}


def test_waiting_get_does_not_block_other_requests(book):
    listener = Listener()
    run = book.start(listener.agent, "hi", run_id="r")
    run.steer("a", request_id="a")

    async def both():
        names = book.core.connection.names
        body = {"run": "r", "request_id": "a"}
        subject = names.subject("api", "inputs", "get")
        waiting = json.dumps({**body, "wait": LONGEST_WAIT}).encode()
        slow = asyncio.create_task(book.core.connection.request(subject, waiting, DEADLINE))
        await asyncio.sleep(0)
        quick = await book.core.connection.request(subject, json.dumps(body).encode(), DEADLINE)
        assert json.loads(quick)["request_id"] == "a"
        assert not slow.done()
        slow.cancel()

    book.core.service.call(both)
    listener.gate.set()
    run.wait()


def test_an_input_that_is_stored_as_its_run_ends_does_not_stay_queued(book, monkeypatch):
    """The run ends and settles its inputs between the sender's read of the run and its write."""
    from agentbook.durable.runs import control

    listener = Listener()
    run = book.start(listener.agent, "hi", run_id="r")
    look = inputs._check_capacity

    async def ends_meanwhile(*arguments):
        await look(*arguments)
        await control.cancel(book.core.connection, "r")

    monkeypatch.setattr(inputs, "_check_capacity", ends_meanwhile)
    given = run.steer("too late", request_id="m")
    assert given.state == "unanswered"
    assert states(run) == {"m": "unanswered"}
    listener.gate.set()
