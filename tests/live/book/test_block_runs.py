"""Durable code in a cell: the book holds the run, and each named step executes once (internals/calls.md)."""

import asyncio
import enum
import time
from dataclasses import dataclass
from datetime import UTC, datetime

import pytest
from support.compose_runs import Work
from support.deadlines import DEADLINE, NEVER
from support.reasons import raises_reason

import agentbook
from agentbook import Agent, Fenced, ResumeHalt, SagaAborted, ScriptedModel, Task
from agentbook.base.errors import (
    CancelSignal,
    ConfigError,
    HeldElsewhere,
    OperationRejected,
    RunCancelledError,
    RunEnded,
    Stale,
    StepMismatch,
    UsageError,
)
from agentbook.durable.journal.records import Claim, StepError, StepValue
from agentbook.durable.runs.periodic_repair import PeriodicRepair
from agentbook.jetstream.client.streams import TASKS

pytestmark = [pytest.mark.anyio]


class Steps:
    """Functions that count their starts.

    Attributes:
        starts: the names of those that really started, in order.
    """

    def __init__(self):
        self.starts = []

    def does(self, name, result=None):
        return Work(self.starts, name, result)

    def held(self, name, gate, entered):
        """One that goes on when it is let. It runs on the book's loop, so what it waits for is a thread's."""

        class Gate:
            async def wait(self):
                while not gate.is_set():  # noqa: ASYNC110 - set on another loop
                    await asyncio.sleep(0.005)

        return Work(self.starts, name, None, entered, Gate())


@pytest.fixture
def steps():
    return Steps()


async def eventually(condition):
    """Wait on what nobody announces here."""
    end = time.monotonic() + DEADLINE
    while not condition():
        assert time.monotonic() < end
        await asyncio.sleep(0.01)


async def enter(book, run):
    """Enter a run, and leave it at once."""
    async with book.run(run, wait=False):
        pass


def kinds(run):
    return [record.kind for record in run.journal()]


def claims(run):
    return [record for record in run.journal() if isinstance(record, Claim)]


async def test_entering_again_in_one_book_gives_the_same_handle_under_the_same_claim(book, steps):
    async with book.run("r") as run:
        assert await run.step("a", steps.does("a")) == "a"
    before = kinds(run.handle)
    async with book.run("r") as again:
        assert again.handle.journal()[-1] == run.handle.journal()[-1]
        assert await again.step("a", steps.does("a")) == "a"
        assert kinds(run.handle) == before, "a recorded step writes nothing"
        assert await again.step("b", steps.does("b")) == "b"
    assert await run.step("c", steps.does("c")) == "c", "the first block's handle is the same run's"
    assert (steps.starts, len(claims(run.handle))) == (["a", "b", "c"], 1)


async def test_callers_join_a_step_in_flight(book, steps):
    gate, entered = asyncio.Event(), asyncio.Event()

    async def cell():
        async with book.run("r") as run:
            return await run.step("slow", steps.held("slow", gate, entered))

    first = asyncio.create_task(cell())
    await eventually(entered.is_set)
    second = asyncio.create_task(cell())
    await asyncio.sleep(0.1)
    assert not second.done()
    gate.set()
    assert await asyncio.gather(first, second) == ["slow", "slow"]
    assert steps.starts == ["slow"]


async def test_a_caller_that_is_cancelled_leaves_its_function_running_and_recorded(book, steps):
    gate, entered = asyncio.Event(), asyncio.Event()
    async with book.run("r") as run:
        waiting = asyncio.create_task(run.step("slow", steps.held("slow", gate, entered), replay="safe"))
        await eventually(entered.is_set)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
    assert [record for record in run.handle.journal() if isinstance(record, StepValue)] == []
    gate.set()
    await eventually(lambda: any(isinstance(record, StepValue) for record in run.handle.journal()))
    async with book.run("r") as again:
        assert await again.step("slow", steps.does("slow"), replay="safe") == "slow"
    assert steps.starts == ["slow"]


async def test_leaving_the_block_writes_nothing_with_an_error_too(book, steps):
    async def cell():
        async with book.run("r") as run:
            await run.step("a", steps.does("a"))
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await cell()
    run = book.get("r")
    assert kinds(run) == ["claim", "step.attempt", "step.value"]
    assert run.status == "running"
    async with book.run("r") as again:
        assert await again.step("a", steps.does("a")) == "a"
    assert steps.starts == ["a"]


async def test_a_step_that_raises_runs_again_and_one_that_is_safe_leaves_no_marker(book, steps):
    async with book.run("r") as run:
        with pytest.raises(ZeroDivisionError):
            await run.step("a", steps.does("a", ZeroDivisionError()))
        assert await run.step("a", steps.does("a")) == "a"
        assert await run.step("b", steps.does("b"), replay="safe") == "b"
    assert steps.starts == ["a", "a", "b"]
    assert kinds(run.handle)[-1:] == ["step.value"]
    assert [getattr(record, "name", "") for record in run.handle.journal()].count("b") == 1


async def test_close_releases_the_run_and_the_next_book_resumes_it(new_book, steps):
    first, second = new_book(), new_book()
    async with first.run("r") as run:
        await run.step("a", steps.does("a"))
    await asyncio.to_thread(first.close)
    handle = second.get("r")
    left = handle.journal()[-1]
    assert (left.kind, left.reason, handle.status) == ("pause", "left", "waiting")
    assert await asyncio.to_thread(handle.resume) == "viewing", "nobody is dispatched for a cell's run"
    async with second.run("r") as run:
        assert await run.step("a", steps.does("a")) == "a"
        assert await run.step("b", steps.does("b")) == "b"
    assert (steps.starts, handle.status) == (["a", "b"], "running")
    assert len(claims(handle)) == 2
    assert handle.check()
    assert "from the journal" in str(handle.timeline)


@pytest.mark.rule("a-cell-owns-its-run")
async def test_a_run_of_a_live_book_is_held_elsewhere(new_book, steps):
    first, second = new_book(), new_book()
    async with first.run("r") as run:
        await run.step("a", steps.does("a"))
        with pytest.raises(HeldElsewhere, match=rf"r is held by {first.core.name}.*takeover=True") as caught:
            await enter(second, "r")
    assert (caught.value.run, caught.value.holder) == ("r", first.core.name)
    assert len(claims(run.handle)) == 1
    assert "forced" not in str(run.handle.timeline)


async def test_a_takeover_fences_the_other_books_handle_and_ends_what_it_waits_for(new_book, steps):
    first, second = new_book(heartbeat=0.05), new_book()  # a heartbeat notices the fence
    async with first.run("r") as old:
        await old.step("a", steps.does("a"))
        sleeping = asyncio.create_task(old.sleep("nap", 3600))
        asking = asyncio.create_task(old.ask("q", "may I?"))
        await eventually(lambda: kinds(old.handle)[-2:] in (["timer", "question"], ["question", "timer"]))
        async with second.run("r", takeover=True) as new:
            assert await new.step("a", steps.does("a")) == "a"
            for ended in (sleeping, asking):
                with pytest.raises(Fenced, match=second.core.name):
                    await asyncio.wait_for(ended, DEADLINE)
            with pytest.raises(Fenced):
                await old.step("b", steps.does("b"))
            with pytest.raises(HeldElsewhere):
                await enter(first, "r")
            assert await new.step("b", steps.does("b")) == "b"
    assert steps.starts == ["a", "b"]
    assert claims(new.handle)[-1].forced
    async with first.run("r", takeover=True) as back:
        assert await back.step("b", steps.does("b")) == "b"
    assert steps.starts == ["a", "b"]


async def test_of_five_books_that_enter_at_once_one_has_the_run(new_book, steps):
    books = [new_book() for _ in range(5)]

    async def enters(book):
        try:
            async with book.run("r", wait=False) as run:
                return await run.step("a", steps.does("a"))
        except HeldElsewhere:
            return "held"

    assert sorted(await asyncio.gather(*map(enters, books))) == ["a", "held", "held", "held", "held"]
    assert steps.starts == ["a"]
    assert len(claims(books[0].get("r"))) == 1


async def test_of_five_books_that_enter_a_run_that_was_left_one_has_it(new_book, steps):
    first, *others = [new_book() for _ in range(6)]
    async with first.run("r") as run:
        await run.step("a", steps.does("a"))
    await asyncio.to_thread(first.close)

    async def enters(book):
        try:
            async with book.run("r", wait=False) as run:
                return await run.step("b", steps.does("b"))
        except HeldElsewhere:
            return "held"

    assert sorted(await asyncio.gather(*map(enters, others))) == ["b", "held", "held", "held", "held"]
    assert steps.starts == ["a", "b"]


async def test_a_completed_run_replays_and_starts_no_new_step(new_book, steps):
    first, second = new_book(), new_book()
    async with first.run("r") as run:
        await run.step("a", steps.does("a"))
        await run.complete({"paid": 5})
        await run.complete({"paid": 5})
    assert await run.handle == {"paid": 5}
    for book in (first, second):
        async with book.run("r") as again:
            assert await again.step("a", steps.does("a")) == "a"
            with pytest.raises(RunEnded, match=r"r is completed.*another run id"):
                await again.step("b", steps.does("b"))
            with pytest.raises(RunEnded, match="another run id"):
                await again.sleep("nap", 1)
            await again.complete({"paid": 5})
            with pytest.raises(RunEnded, match=r"different output.*paid.*5"):
                await again.complete("something else")
    assert steps.starts == ["a"]
    assert kinds(run.handle) == ["claim", "step.attempt", "step.value", "commit"]


async def test_complete_waits_for_steps_in_flight(book, steps):
    gate, entered = asyncio.Event(), asyncio.Event()
    async with book.run("r") as run:
        begun = asyncio.create_task(run.step("slow", steps.held("slow", gate, entered)))
        await eventually(entered.is_set)
        ending = asyncio.create_task(run.complete("done"))
        await asyncio.sleep(0.05)
        assert not ending.done()
        gate.set()
        await ending
        assert await begun == "slow"
    assert kinds(run.handle)[-2:] == ["step.value", "commit"]


@pytest.mark.rule("an-ended-run-starts-nothing")
async def test_cancel_interrupts_steps_and_ends_waits(book, steps):
    gate, entered = asyncio.Event(), asyncio.Event()
    async with book.run("r") as run:
        await run.step("a", steps.does("a"))
        working = asyncio.create_task(run.step("slow", steps.held("slow", gate, entered)))
        sleeping = asyncio.create_task(run.sleep("nap", 3600))
        await eventually(lambda: entered.is_set() and "timer" in kinds(run.handle))
        run.cancel("no more")
        for ended in (working, sleeping):
            with pytest.raises(CancelSignal):
                await asyncio.wait_for(ended, DEADLINE)
    (cut,) = [record for record in run.handle.journal() if isinstance(record, StepError)]
    assert (cut.name, cut.outcome, run.handle.status) == ("slow", "unknown", "cancelled")
    async with book.run("r") as again:
        assert await again.step("a", steps.does("a")) == "a"
        with pytest.raises((RunEnded, ResumeHalt)) as refusal:
            await again.step("b", steps.does("b"))
        assert refusal.type is RunEnded
        with pytest.raises(RunEnded, match="Cannot complete"):
            await again.complete()
    assert steps.starts == ["a", "slow"]


async def test_a_cancelled_saga_is_undone_by_the_next_entry(book, steps):
    async def cell():
        async with book.run("r") as run, run.saga() as trip:
            await trip.do("a", steps.does("a"), undo=steps.does("undo a"))
            await trip.do("b", steps.does("b"), undo=steps.does("undo b"))
            await run.sleep("nap", 3600)

    first = asyncio.create_task(cell())
    await eventually(lambda: book.runs() and "timer" in kinds(book.get("r")))
    book.get("r").cancel("no more")
    with pytest.raises((CancelSignal, Stale)):
        await asyncio.wait_for(first, DEADLINE)
    assert (book.get("r").status, steps.starts) == ("rolling_back", ["a", "b"])
    with pytest.raises(RunCancelledError, match="no more"):
        await cell()
    assert (book.get("r").status, steps.starts) == ("cancelled", ["a", "b", "undo b", "undo a"])


async def test_a_saga_that_fails_is_undone_once_however_often_the_cell_is_run(book, steps):
    async def cell():
        async with book.run("r") as run, run.saga() as trip:
            await trip.do("a", steps.does("a"), undo=steps.does("undo a"))
            await trip.do("b", steps.does("b", ZeroDivisionError()))

    for _ in range(2):
        with pytest.raises(SagaAborted) as caught:
            await cell()
        assert isinstance(caught.value.__cause__, Exception)
    assert steps.starts == ["a", "b", "undo a"]


async def test_a_question_waits_in_place_and_is_listed_as_pending(new_book):
    book, other = new_book(), new_book()
    async with book.run("r") as run:
        asking = asyncio.create_task(run.ask("ok", "May I?", bool))
        await eventually(lambda: "question" in kinds(run.handle))
        (waiting,) = other.pending()
        assert (waiting.kind, waiting.subject, waiting.prompt) == ("question", "ok", "May I?")
        assert not asking.done()
        asking.cancel()
        with pytest.raises(asyncio.CancelledError):
            await asking
    async with book.run("r") as run:
        asking = asyncio.create_task(run.ask("ok", "May I?", bool))
        other.get("r").answer("ok", True)
        assert await asyncio.wait_for(asking, DEADLINE) is True
    async with book.run("r") as run:
        assert await run.ask("ok", "May I?", bool) is True
        assert list(other.pending()) == []
    assert kinds(run.handle) == ["claim", "question", "answer"]


async def test_a_sleep_waits_in_place_for_the_instant_that_is_recorded(new_book, clock):
    first, second = new_book(clock=clock), new_book(clock=clock)
    async with first.run("r") as run:
        napping = asyncio.create_task(run.sleep("nap", 60))
        await eventually(lambda: "timer" in kinds(run.handle))
        napping.cancel()
    until = datetime.fromisoformat(run.handle.journal()[-1].wake_at)
    await asyncio.to_thread(first.close)
    async with second.run("r") as run:
        napping = asyncio.create_task(run.sleep("nap", NEVER))
        await asyncio.wait([napping], timeout=0.1)
        assert not napping.done()
        clock.set(until)
        await napping
    assert kinds(run.handle).count("timer") == 1


async def test_a_halt_stops_the_unsafe_steps_of_a_cell_and_is_resolved_under_the_same_claim(new_book, steps):
    book, other = new_book(), new_book()
    async with book.run("r") as run:
        with pytest.raises(ResumeHalt) as caught:
            await run.step("charge", steps.does("charge", TimeoutError("the bank did not answer")))
        assert await run.step("b", steps.does("b"), replay="safe") == "b"
        with pytest.raises(ResumeHalt, match="the bank did not answer"):
            await run.step("charge", steps.does("charge"))
        (waiting,) = other.pending()
        assert (waiting.kind, waiting.subject) == ("halt", caught.value.subject)
        assert "the bank did not answer" in waiting.cause
        with pytest.raises(HeldElsewhere):
            await asyncio.to_thread(other.get("r").resolve, caught.value.subject, value="receipt 7")
        run.resolve("charge", value="receipt 7", by="ann")
        assert await run.step("charge", steps.does("charge")) == "receipt 7"
        with raises_reason(OperationRejected, "not_halted"):
            run.resolve("b", value=1)
    assert (steps.starts, len(claims(run.handle))) == (["charge", "b"], 1)
    assert list(other.pending()) == []


@pytest.mark.parametrize("together", [False, True], ids=["alone", "beside another"])
async def test_a_step_that_did_not_happen_is_done_once_when_its_block_asks_again(book, steps, together):
    async def charge(run, result=None):
        if together:
            return await run.parallel(Task("mail", steps.does("mail")), Task("charge", steps.does("charge", result)))
        return await run.step("charge", steps.does("charge", result))

    async with book.run("r") as run:
        with pytest.raises(ResumeHalt):
            await charge(run, TimeoutError("the bank did not answer"))
        run.resolve("charge", did_not_happen=True)
        paid = await charge(run)
    async with book.run("r") as run:
        assert await charge(run) == paid
    assert steps.starts == [*(["mail"] if together else []), "charge", "charge"]


async def test_a_renamed_step_is_refused_until_confirmed_and_then_replays(book, steps):
    async with book.run("r") as run:
        await run.step("pay", steps.does("pay"))
    async with book.run("r") as run:
        for _ in range(2):
            with pytest.raises(StepMismatch, match="'pay' is recorded, and this code asks for 'charge'"):
                await run.step("charge", steps.does("pay"))
        run.override("renamed", "pay", "charge")
        assert await run.step("charge", steps.does("pay")) == "pay"
    assert steps.starts == ["pay"]


async def test_a_halt_of_a_run_that_nobody_holds_is_resolved_by_any_book(new_book, steps):
    first, second = new_book(), new_book()
    with pytest.raises(ResumeHalt) as caught:
        async with first.run("r") as run:
            await run.step("charge", steps.does("charge", TimeoutError()))
    await asyncio.to_thread(first.close)
    assert [each.subject for each in second.pending()] == [caught.value.subject]
    await asyncio.to_thread(second.get("r").resolve, caught.value.subject, did_not_happen=True)
    assert (second.get("r").status, second.core.block_runs.held) == ("waiting", {})
    third = new_book()
    async with third.run("r") as run:
        assert await run.step("charge", steps.does("charge")) == "charge"
        await run.complete()
    await run.handle
    with pytest.raises(OperationRejected, match="already resolved"):
        await asyncio.to_thread(run.handle.resolve, caught.value.subject, value=1)
    assert steps.starts == ["charge", "charge"]


async def test_several_steps_at_once_from_a_cell(book, steps):
    async with book.run("r") as run:
        tasks = [Task(name, steps.does(name), replay="safe") for name in "abc"]
        assert await run.parallel(*tasks) == ["a", "b", "c"]
        winner = await run.first_completed("race", Task("d", steps.does("d"), replay="safe"))
        assert (winner.name, winner.value) == ("d", "d")
        order = [done.name async for done in run.as_completed("order", *(Task(n, steps.does(n)) for n in "ef"))]
    async with book.run("r") as run:
        assert order == [done.name async for done in run.as_completed("order", *(Task(n, steps.does(n)) for n in "ef"))]
    assert sorted(steps.starts) == list("abcdef")


async def test_an_invalid_block_is_rejected_before_any_write(book):
    for bad in ("", "a b", "a~b", "x" * 65, 7, None):
        with pytest.raises(ConfigError):
            await enter(book, bad)
    assert list(book.runs()) == []
    agent = Agent("greeter", model=ScriptedModel(["hi"]))
    await book.start(agent, "hello", run_id="agent")
    with raises_reason(OperationRejected, "run_conflict", match="way of being started"):
        await enter(book, "agent")
    async with book.run("cell") as run:
        await run.complete()
    await run.handle
    with raises_reason(OperationRejected, "run_conflict", match="way of being started"):
        await asyncio.to_thread(book.start, agent, "hello", run_id="cell")
    await asyncio.to_thread(book.purge, "cell")
    with pytest.raises(RunEnded, match="purged"):
        await enter(book, "cell")
    await asyncio.to_thread(book.close)
    with pytest.raises(UsageError, match="closed"):
        await enter(book, "other")


@pytest.mark.rule("a-cell-owns-its-run")
async def test_no_worker_advances_a_run_that_a_cell_released(book, steps):
    async with book.run("r") as run:
        await run.step("a", steps.does("a"))
    await asyncio.wrap_future(book.core.user.submit(book.core.block_runs.release("r")))

    async def look():
        seen = []
        reconciler = PeriodicRepair(book.core.connection, seen.append, 3600, book.core.engine.counts)
        await reconciler.look(datetime(2100, 1, 1, tzinfo=UTC))
        return seen

    assert await asyncio.wrap_future(book.core.service.submit(look())) == []
    assert run.handle.resume() == "viewing"
    async with book.run("r") as run:
        tasks = book.core.connection.names.subject("task", ">")
        assert await asyncio.wrap_future(book.core.service.submit(book.core.connection.count(TASKS, tasks))) == 0
    await asyncio.wrap_future(book.core.user.submit(book.core.block_runs.release("r")))
    assert run.handle.status == "waiting"
    assert kinds(run.handle)[3:] == ["pause", "claim", "pause"]


async def test_an_event_is_handled_once_and_its_redelivery_replays(new_book, steps):
    first, second = new_book(), new_book()
    assert await first.once("evt:1", steps.does("refund", "receipt 7"), "order") == "receipt 7"
    assert await first.once("evt:1", steps.does("refund"), "order") == "receipt 7"
    assert await second.once("evt:1", steps.does("refund"), "order") == "receipt 7"
    assert steps.starts == ["refund"]
    (run,) = first.runs()
    assert (run.status, run.title) == ("completed", "evt:1")
    assert first.core.block_runs.held == {}
    assert await first.once("evt-2", steps.does("other")) == "other"
    assert first.get("once-evt-2").status in ("running", "completed")


async def test_a_handled_event_replays_elsewhere_before_any_engine_has_seen_its_end(agentbook_settings, steps):
    with (
        agentbook.open(settings=agentbook_settings, engine=False) as first,
        agentbook.open(settings=agentbook_settings, engine=False) as second,
    ):
        assert await first.once("e", steps.does("refund", "receipt 7")) == "receipt 7"
        assert first.get("once-e").status == "running"
        assert await second.once("e", steps.does("refund")) == "receipt 7"
    assert steps.starts == ["refund"]


async def test_two_deliveries_at_once_are_one(new_book, steps):
    first, second = new_book(), new_book()
    gate, entered = asyncio.Event(), asyncio.Event()
    deliveries = [asyncio.create_task(first.once("e", steps.held("e", gate, entered))) for _ in range(3)]
    await eventually(entered.is_set)
    with pytest.raises(HeldElsewhere):
        await second.once("e", steps.does("e"), wait=False)
    deliveries[0].cancel()
    gate.set()
    assert await asyncio.gather(*deliveries[1:]) == ["e", "e"]
    assert steps.starts == ["e"]


async def test_an_event_whose_sender_goes_away_is_handled_to_its_end(book, steps):
    gate, entered = asyncio.Event(), asyncio.Event()
    delivery = asyncio.create_task(book.once("e", steps.held("e", gate, entered)))
    await eventually(entered.is_set)
    delivery.cancel()
    gate.set()
    await eventually(lambda: book.get("once-e").status == "completed")
    assert await book.once("e", steps.does("e")) == "e"
    assert steps.starts == ["e"]


async def test_an_event_that_failed_is_tried_again_by_its_next_delivery_anywhere(new_book, steps):
    first, second = new_book(), new_book()
    with pytest.raises(ZeroDivisionError):
        await first.once("e", steps.does("e", ZeroDivisionError()))
    assert first.get("once-e").status == "waiting"
    assert await second.once("e", steps.does("e")) == "e"
    assert steps.starts == ["e", "e"]


async def test_an_event_with_an_unknown_outcome_needs_an_operator(new_book, steps):
    first, second = new_book(), new_book()
    with pytest.raises(ResumeHalt):
        await first.once("e", steps.does("e", ConnectionError()))
    with pytest.raises(ResumeHalt) as caught:
        await second.once("e", steps.does("e"))
    assert [each.subject for each in first.pending()] == [caught.value.subject]
    await asyncio.to_thread(first.get("once-e").resolve, caught.value.subject, value="receipt 7")
    assert await second.once("e", steps.does("e")) == "receipt 7"
    assert steps.starts == ["e"]


@pytest.mark.parametrize("key", ["", None, 7, b"e"])
async def test_an_event_key_must_be_a_string(book, key, steps):
    with pytest.raises(ConfigError, match="key"):
        await book.once(key, steps.does("e"))
    assert steps.starts == []


async def test_an_enum_member_is_the_same_event_key_as_its_value(book, steps):
    event = enum.Enum("Event", {"PAID": "e"}, type=str).PAID
    assert [await book.once(key, steps.does("e")) for key in ("e", event)] == ["e", "e"]
    assert steps.starts == ["e"]


async def test_reusing_an_event_key_for_other_work_warns_and_does_not_run_it(book):
    with pytest.warns(UserWarning, match="'e' was already handled with other arguments"):
        first, second = await asyncio.gather(book.once("e", str.upper, "ada"), book.once("e", str.upper, "ben"))
    assert first == second  # either may win
    with pytest.warns(UserWarning, match="by another function .*upper"):
        assert await book.once("e", str.title, "ada") == first


async def test_using_an_object_of_the_callers_loop_gives_working_advice(book):
    loop = asyncio.get_running_loop()

    async def query(*_):
        answer = loop.create_future()
        if asyncio.get_running_loop() is loop:
            loop.call_soon(answer.set_result, 42)
        return await answer

    async def as_told():
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(query(), loop))

    with pytest.raises(agentbook.RunHalted, match=r"run_coroutine_threadsafe.*Durable\(ID\).*journaled\(ID\)"):
        await book.start(Agent("clerk", model=query), "hi")
    async with book.run("r") as run:
        with pytest.raises(RuntimeError, match="run_coroutine_threadsafe"):
            await run.step("read", query, replay="safe")
        with pytest.raises(ResumeHalt, match="run_coroutine_threadsafe"):
            await run.step("write", query)
        run.resolve("write", did_not_happen=True)
        assert await run.step("mended", as_told) == 42


@pytest.mark.parametrize("how", ["run", "once"])
async def test_a_late_caller_learns_the_holder_and_waits(new_book, steps, caplog, how):
    first, second = new_book(), new_book()
    gate, entered = asyncio.Event(), asyncio.Event()

    async def pays(book):
        if how == "once":
            return await book.once("r", steps.held("pay", gate, entered))
        async with book.run("r") as run:
            await run.complete(paid := await run.step("pay", steps.held("pay", gate, entered)))
            return paid

    early = asyncio.create_task(pays(first))
    await eventually(entered.is_set)
    late = asyncio.create_task(pays(second))
    await eventually(lambda: caplog.messages or late.done())
    gate.set()
    assert await asyncio.gather(early, late, return_exceptions=True) == ["pay", "pay"]
    assert steps.starts == ["pay"]
    (line,) = caplog.messages
    assert all(part in line for part in (f"held by {first.core.name}", f"book.{how}('r', ", "takeover=True"))


async def test_a_completed_run_replays_the_errors_that_its_code_handled(new_book, steps):
    for book in new_book(), new_book():
        async with book.run("r") as run:
            tasks = Task("a", steps.does("a", KeyError("a"))), Task("b", steps.does("b"))
            await run.complete(ended := repr(await run.parallel(*tasks, return_exceptions=True)))
        assert ended == "[KeyError('a'), 'b']"
    assert sorted(steps.starts) == ["a", "b"]


async def test_a_safe_event_is_handled_once(book):
    handled = []
    for _ in range(2):
        await book.once("safe-event", handled.append, 1, replay="safe")
    assert handled == [1]


@dataclass
class Order:
    paid: bool = False

    def charge(self, *, returns_itself=False):
        self.paid = True
        return self if returns_itself else None


async def test_a_method_that_assigns_to_its_data_object_is_reported(book, recwarn):
    async with book.run("r") as run:
        await run.step("changes", Order().charge)
        await run.step("keeps", Order(paid=True).charge)
        await run.step("returns", Order().charge, returns_itself=True)
    assert [str(each.message).partition(":")[0] for each in recwarn] == ["step 'changes'"]
