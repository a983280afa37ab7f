"""No input stays queued on an ended run, and no wait misses or misreads an input (internals/runs.md, Inputs)."""

import asyncio
import random
import threading

import pytest
from support.deadlines import DEADLINE
from support.engine_driver import AT, a_run, eventually, serving, tasks_of
from support.processes import wait_until

from agentbook import handler, workflow
from agentbook.base.errors import (
    ConfigError,
    Failure,
    JournalError,
    RunEnded,
    RunNotFound,
    UsageError,
    ValueNotJournalable,
)
from agentbook.durable.journal.records import Wait
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.runs import control, inputs, storage
from agentbook.durable.runs.engine import Engine
from agentbook.durable.runs.events import StepEvent
from agentbook.durable.runs.idempotent_start import start
from agentbook.durable.runs.inputs import StoredInput, outcome, settle_ended
from agentbook.durable.runs.wake_conditions import Arrival
from agentbook.jetstream.client.streams import INPUTS, TASKS


@handler("quick")
async def quick(ctx):
    await ctx.journal()
    await ctx.complete("quick")


@handler("waits")
async def waits(ctx):
    await ctx.journal()
    if ctx.iteration == 0:
        await ctx.continue_(until_input=True)
    else:
        await ctx.complete([each.content for each in await ctx.place_inputs("steer")])


def submit(book, run, name, **more):
    given = {"request_id": name, "mode": "steer", "content": name, "redactor": book.core.redactor} | more
    return inputs.submit(book.core.connection, run, given.pop("step", None), **given)


def test_views_and_inputs_agree_on_an_input_that_a_failed_turn_read(book):
    gate, began = threading.Event(), threading.Event()

    @handler("reads")
    async def reads(ctx):
        await ctx.journal()
        began.set()
        await asyncio.to_thread(gate.wait, DEADLINE)
        await ctx.place_inputs("steer")
        raise Failure("away")

    run = book.start(reads, run_id="r")
    assert began.wait(DEADLINE)
    read, unread = run.steer("use staging"), run.follow_up("and then?")
    gate.set()
    assert read.wait().status_text == "unanswered: read in a turn that failed or was interrupted"
    assert unread.wait().status_text == "unanswered: the run ended before it was read"
    assert repr(unread.wait()).startswith(f"<Input {unread.request_id}: follow_up 'and then?', unanswered: ")
    assert "✓ read" in str(run.timeline)


def test_withdrawing_an_unknown_id_lists_the_existing_inputs(book):
    @handler("rests")
    async def rests(ctx):
        await ctx.continue_(until_input="follow_up")

    run = book.start(rests, run_id="r")
    with pytest.raises(UsageError, match=r"'x'.*no inputs"):
        run.withdraw("x")
    run.steer("hello", request_id="m1")
    with pytest.raises(UsageError, match=r"'x'.*m1"):
        run.withdraw("x")
    run.cancel()


@pytest.mark.rule("messages-are-read-once")
def test_an_input_for_an_ended_run_is_refused_and_not_stored(book):
    run = book.start(quick, run_id="r")
    run.wait()
    with pytest.raises(RunEnded):
        run.steer("late")
    assert run.inputs() == []


def test_a_submission_that_races_the_end_of_its_run_is_never_left_queued(book):
    """Each client submits until it is rejected, so some submissions race the end of the run. The seed is fixed."""
    rng = random.Random(3)
    for number in range(20):
        book.start(waits, run_id=f"r{number}")

    async def race(name):
        accepted, heard = [], asyncio.Event()

        async def ends():
            await heard.wait()
            await asyncio.sleep(rng.random() * 0.02)
            await control.cancel(book.core.connection, name)

        async def speaks(client):
            for at in range(500):
                try:
                    given, _ = await submit(book, name, f"{client}-{at}", mode="answer")
                except RunEnded:
                    return
                accepted.append(given.request_id)
                heard.set()
            raise AssertionError("the run never ended")

        await asyncio.gather(*(speaks(client) for client in range(4)), ends())
        return name, accepted

    async def races():
        return [await race(f"r{number}") for number in range(20)]

    for name, accepted in book.core.service.call(races):
        wait_until(lambda name=name: {each.state for each in book.get(name).inputs()} == {"unanswered"})
        assert sorted(accepted) == sorted(each.request_id for each in book.get(name).inputs())


def test_settling_is_safe_against_concurrent_settling_withdrawal_and_submission(book):
    run = book.start(waits, run_id="r")
    wait_until(lambda: run.status == "waiting")

    async def ended():
        current = await storage.load(book.core.connection, "r")
        return current.snapshot.model_copy(update={"status": "cancelled"})

    async def race():
        snapshot = await ended()
        for number in range(20):
            await submit(book, "r", f"m{number}", mode="answer")
        await asyncio.gather(
            *(settle_ended(book.core.connection, snapshot) for _ in range(4)),
            *(inputs.withdraw(book.core.connection, "r", None, f"m{number}") for number in range(0, 20, 2)),
        )

    book.core.service.call(race)
    states = {each.request_id: each.state for each in run.inputs()}
    assert set(states.values()) <= {"unanswered", "withdrawn"}
    assert len(states) == 20
    run.cancel()


def test_settling_continues_from_a_concurrent_state_change(book):
    """A holder that has not seen the end of its run reserves the input between the read and the update."""
    run = book.start(waits, run_id="r")
    wait_until(lambda: run.status == "waiting")

    async def late():
        seen, _ = await submit(book, "r", "a", mode="answer")
        await inputs.move(book.core.connection, seen, state="reserved")
        return await inputs.settle_one(book.core.connection, seen)

    assert book.core.service.call(late).state == "unanswered"
    assert [each.state for each in run.inputs()] == ["unanswered"]
    run.cancel()


def test_submission_settles_itself_if_the_run_has_just_ended(book, monkeypatch):
    """The run has settled its inputs just before this one is stored."""
    run = book.start(waits, run_id="r")
    wait_until(lambda: run.status == "waiting")
    write = inputs._write

    async def ends_first(connection, wanted, expect):
        if not expect:
            await control.cancel(book.core.connection, "r")
        return await write(connection, wanted, expect)

    monkeypatch.setattr(inputs, "_write", ends_first)
    given, created = book.core.service.call(submit, book, "r", "a")
    assert (given.state, created) == ("unanswered", True)
    assert [each.state for each in run.inputs()] == ["unanswered"]


def test_input_reserved_by_a_fenced_holder_wakes_a_run_that_starts_to_wait(book):
    run = book.start(waits, run_id="r")
    wait_until(lambda: run.status == "waiting")

    async def reserved_by_a_fenced_holder():
        """Store only the reserved state, because the engine's consumer may never see the queued one."""
        given = inputs.StoredInput(
            run="r",
            step="main",
            request_id="a",
            mode="steer",
            content="a",
            state="reserved",
            first=1,
            at="2026-01-01T00:00:00.000Z",
        )
        await book.core.connection.publish(book.core.connection.names.input("r", "main", "a"), given.encode())

    book.core.service.call(reserved_by_a_fenced_holder)
    assert run.wait() == ["a"]


def test_wake_for_an_input_that_was_already_read_is_stale(book):
    """A stalled engine holds the input's state from before a turn read it."""
    run = book.start(waits, run_id="r")
    wait_until(lambda: run.status == "waiting")

    async def late():
        settled = await submit(book, "r", "a", mode="answer")
        await inputs.move(book.core.connection, settled[0], state="done", mode="steer")
        engine = Engine(book.core.connection, book.settings)
        await engine._advance(Arrival("r", "main", "steer", "a"))
        return engine.counts

    counts = book.core.service.call(late)
    assert counts["dropped.input_over"] == 1
    assert (run.status, counts["accepted"]) == ("waiting", 0)
    run.cancel()


@pytest.mark.parametrize("run", ["*", ">", "a.b", "a b", "", "\ud800"])
def test_wildcard_run_id_matches_no_other_run(book, run):
    held = book.start(waits, run_id="r")
    wait_until(lambda: held.status == "waiting")
    for wanted in (
        submit(book, run, "a"),
        inputs.find(book.core.connection, run, None, "a"),
        inputs.withdraw(book.core.connection, run, None, "a"),
    ):

        async def ask(wanted=wanted):
            with pytest.raises(RunNotFound):
                await wanted

        book.core.service.call(ask)
    assert held.inputs() == []
    held.cancel()


@pytest.mark.parametrize(
    ("by", "error"), [("\ud800", ValueNotJournalable), ("x" * 201, ConfigError), ("", ConfigError), (7, ConfigError)]
)
def test_invalid_sender_is_rejected(book, by, error):
    run = book.start(waits, run_id="r")

    async def says():
        with pytest.raises(error):
            await submit(book, "r", "a", by=by)

    book.core.service.call(says)
    assert run.inputs() == []
    run.cancel()


def test_input_is_found_despite_a_lagging_replica(book, monkeypatch):
    """A follower may lag, so the read must reach the leader's last sequence."""
    run = book.start(waits, run_id="r")
    wait_until(lambda: run.status == "waiting")

    async def look():
        await submit(book, "r", "a", mode="answer")
        read = type(book.core.connection).read
        late = [True, True]

        async def behind(self, stream, subject, **more):
            if stream == INPUTS and late and late.pop():
                return
            async for stored in read(self, stream, subject, **more):
                yield stored

        monkeypatch.setattr(type(book.core.connection), "read", behind)
        return await inputs.listed(book.core.connection, "r", "main")

    assert [each.request_id for each in book.core.service.call(look)] == ["a"]
    run.cancel()


def test_malformed_input_is_reported(book):
    run = book.start(waits, run_id="r")
    wait_until(lambda: run.status == "waiting")

    async def look():
        await book.core.connection.publish(book.core.connection.names.input("r", "main", "a"), b"[]")
        with pytest.raises(JournalError, match="is not an input"):
            await inputs.listed(book.core.connection, "r", "main")
        await book.core.connection.purge(INPUTS, book.core.connection.names.input("r", "main", "a"))

    book.core.service.call(look)
    run.cancel()


def test_waiting_for_a_deleted_input_ends(book):
    run = book.start(waits, run_id="r")
    wait_until(lambda: run.status == "waiting")

    async def look():
        given, _ = await submit(book, "r", "a", mode="answer")
        await book.core.connection.purge(INPUTS, book.core.connection.names.input("r", "main", "a"))
        with pytest.raises(RunEnded, match="no longer exists"):
            async with asyncio.timeout(DEADLINE):
                await outcome(book.core.connection, given)

    book.core.service.call(look)
    run.cancel()


@workflow(name="asks")
async def asks(run, given):
    return await run.ask("q", "Really?", str)


def test_other_inputs_cannot_pose_as_an_answer(book):
    run = book.start(asks, run_id="r")
    wait_until(lambda: run.status == "waiting")
    for way in (run.steer, run.follow_up):
        with pytest.raises(ConfigError, match="'answer:' is reserved"):
            way("no", request_id="answer:q")
    run.answer("q", "yes")
    assert run.wait() == "yes"


def test_unread_answer_cannot_be_withdrawn(new_book):
    book, run_id = new_book(), "r"
    run = book.start(asks, run_id=run_id)
    wait_until(lambda: run.status == "waiting")
    book.core.service.call(book.core.engine.stop)  # so that the answer stays unread
    given = run.answer("q", "yes")
    with pytest.raises(ConfigError, match="Cannot withdraw 'answer:"):
        run.withdraw(given.request_id)
    assert new_book().get(run_id).wait() == "yes"


@pytest.mark.anyio
async def test_input_to_a_running_turn_does_not_repeat_the_effects(connection):
    async def submit(name):
        await inputs.submit(connection, "r", None, request_id=name, mode="steer", content=1, redactor=Redactor())

    async def tasks():
        return len(await tasks_of(connection, "r"))

    await start(connection, a_run())
    async with serving(connection) as engine:
        await connection.purge(TASKS, connection.names.task("*", "*", "*", "*"))
        turn = {"run": "r", "step": "agent", "iteration": 0, "attempt": 1, "dispatch": 1}
        await engine._advance(StepEvent(type="step.continue", wait=Wait(modes=["steer"]), **turn))
        await submit("wakes")
        await eventually(tasks)
        # Its holder has ended, and the event is on its way.
        await connection.purge(TASKS, connection.names.task("*", "*", "*", "*"))
        for number in range(20):
            await submit(f"more{number}")
        await eventually(lambda: counted(engine, "again", 20))
        assert await tasks() == 0
        # A redelivery must repeat the effects, because the engine that woke the run may have crashed.
        await engine._advance(Arrival("r", "agent", "steer", "wakes"), again=True)
        assert await tasks() == 1


@pytest.mark.anyio
async def test_an_input_stored_as_its_run_ended_is_settled_by_the_engine_if_its_sender_died(connection):
    await start(connection, a_run())
    await control.cancel(connection, "r")
    late = StoredInput(run="r", step="agent", request_id="late", mode="steer", content=1, at=AT)
    await connection.publish(connection.names.input("r", "agent", "late"), late.encode(), expect=0)
    async with serving(connection):
        await eventually(lambda: state(connection, "late", "unanswered"))


async def counted(engine, name, least):
    return engine.counts[name] >= least


async def state(connection, name, wanted):
    return (await inputs.get(connection, "r", "agent", name)).state == wanted
