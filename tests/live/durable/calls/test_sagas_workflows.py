"""The sagas of a `@workflow` on a worker are rolled back however the run fails (internals/calls.md, Sagas)."""

import asyncio
import threading
from datetime import timedelta

import pytest
from support.deadlines import DEADLINE
from support.handler_runs import snapshot
from support.processes import wait_until

from agentbook import RetryPolicy, WorkflowContext, workflow
from agentbook.base.errors import Failure, RunCancelledError, RunFailed, RunHalted, SagaAborted, ToolError
from agentbook.book.run import snapshot_of
from agentbook.durable.journal.records import Claim, Commit


class NoRoom(Exception):
    """A hotel is full."""


class World:
    """A log of effects. `fails` holds the exception that a step's compensation raises once."""

    def __init__(self):
        self.done, self.undone, self.fails = [], [], {}

    def does(self, name):
        async def does():
            self.done.append(name)
            return name

        return does

    async def undo(self, name):
        self.undone.append(name)
        if name in self.fails:
            raise self.fails.pop(name)


@pytest.fixture
def world():
    return World()


def trip(world, last, name="trip", after=None, **options):
    """Return a workflow whose saga books a flight and a hotel, and then runs a last action."""

    @workflow(name, **options)
    async def book_trip(run: WorkflowContext, given):
        async with run.saga() as saga:
            await saga.do("flight", world.does("flight"), undo=world.undo)
            await saga.do("hotel", world.does("hotel"), undo=world.undo)
            await last(run, saga)
        return await after(run) if after is not None else "booked"

    return book_trip


def actions(run):
    return [record.action for record in run.journal() if isinstance(record, Commit)]


def test_a_completed_saga_is_not_compensated_by_a_later_failure(book, world):
    async def nothing(run, saga):
        assert snapshot(runs[0]).step.saga

    async def fails(run):
        assert not snapshot(runs[0]).step.saga
        raise NoRoom

    started = threading.Event()
    runs = []

    async def last(run, saga):
        await asyncio.to_thread(started.wait)
        await asyncio.to_thread(lambda: snapshot_of(runs[0]).step.saga or pytest.fail("not marked"))

    async def after(run):
        assert not (await asyncio.to_thread(snapshot_of, runs[0])).step.saga
        raise Failure("no room")

    runs.append(book.start(trip(world, last, after=after), run_id="r"))
    started.set()
    with pytest.raises(RunFailed, match="Failure: no room"):
        runs[0].wait()
    assert world.undone == []
    assert runs[0].status == "failed"


def test_a_failure_in_a_saga_aborts_the_run_after_the_rollback(book, world):
    async def last(run, saga):
        await saga.do("mail", world.does("mail"))
        raise NoRoom("full")

    run = book.start(trip(world, last, retry=RetryPolicy(max_attempts=3, delay=0)), run_id="r")
    with pytest.raises(SagaAborted) as aborted:
        run.wait()
    assert world.undone == ["hotel", "flight"]
    told = aborted.value
    assert (told.compensated, told.uncompensated, told.unknown) == (("hotel", "flight"), ("mail",), ())
    assert isinstance(told.__cause__, ToolError)
    assert (told.__cause__.type, told.__cause__.message) == ("NoRoom", "full")
    assert (run.status, actions(run)) == ("aborted", ["abort"])
    assert run.check()


def test_a_run_cancelled_between_two_steps_compensates_both_in_reverse_order(book, world):
    inside, go = threading.Event(), threading.Event()

    async def last(run, saga):
        async def car():
            inside.set()
            await asyncio.to_thread(go.wait)
            return "car"

        await saga.do("look", car, replay="safe")
        await saga.do("car", world.does("car"), undo=world.undo)

    run = book.start(trip(world, last), run_id="r")
    assert inside.wait(DEADLINE)
    run.cancel("changed my mind")
    go.set()
    with pytest.raises(RunCancelledError, match="changed my mind"):
        run.wait()
    assert world.undone == ["hotel", "flight"]
    assert world.done == ["flight", "hotel"]
    assert (run.status, actions(run)) == ("cancelled", ["abort"])
    assert run.check()
    failed = next(record for record in run.journal() if record.kind == "saga.failed")
    assert failed.saga == "saga"


def test_a_waiting_run_that_is_cancelled_is_rolled_back_at_once(book, world):
    async def last(run, saga):
        await run.sleep("cool off", 3600)

    run = book.start(trip(world, last), run_id="r")
    wait_until(lambda: run.status == "waiting")
    run.cancel()
    with pytest.raises(RunCancelledError):
        run.wait()
    assert world.undone == ["hotel", "flight"]


@pytest.mark.usefixtures("endless_grace_period")
def test_a_run_that_fails_outside_an_open_saga_rolls_it_back(new_book, clock, turn_closing, world):
    def slow():
        clock.advance(timedelta(seconds=70))
        assert turn_closing.wait(DEADLINE)

    @workflow("late", timeout=60)
    async def late(run: WorkflowContext, given):
        async with run.saga() as saga:
            await saga.do("flight", world.does("flight"), undo=world.undo)
            await run.step("slow", slow)

    run = new_book(clock=clock).start(late, run_id="r")
    wait_until(lambda: run.status == "halted")
    assert world.undone == []
    run.fail()
    with pytest.raises(SagaAborted) as aborted:
        run.wait()
    assert (aborted.value.compensated, world.undone) == (("flight",), ["flight"])
    assert aborted.value.__cause__.type == "LimitReached"


def test_a_saga_continues_in_the_attempt_after_a_failed_one(book, world):
    @workflow("flaky", retry=RetryPolicy(max_attempts=2, delay=0))
    async def flaky(run: WorkflowContext, given):
        async with run.saga() as saga:
            await saga.do("flight", world.does("flight"), undo=world.undo)
            if run.attempt == 1:
                raise asyncio.CancelledError  # a failure of the holder, which is not recorded
            return await saga.do("hotel", world.does("hotel"), undo=world.undo)

    assert book.start(flaky, run_id="r").wait() == "hotel"
    assert (world.done, world.undone) == (["flight", "hotel"], [])


def test_the_sagas_of_two_tasks_are_both_rolled_back_when_one_fails(book, world):
    @workflow("two")
    async def two(run: WorkflowContext, given):
        there = asyncio.Event()

        async def holds():
            async with run.saga("b") as saga:
                await saga.do("mail", world.does("mail"), undo=world.undo)
                there.set()
                await run.sleep("long", 3600)

        async def fails():
            await there.wait()
            async with run.saga("a") as saga:
                await saga.do("flight", world.does("flight"), undo=world.undo)
                raise NoRoom

        await asyncio.gather(holds(), fails())

    run = book.start(two, run_id="r")
    with pytest.raises(SagaAborted) as aborted:
        run.wait()
    assert sorted(aborted.value.compensated) == ["flight", "mail"]
    assert sorted(world.undone) == ["flight", "mail"]
    assert run.check()


def test_a_failing_compensation_halts_the_run_with_its_cause_and_resume_retries_it(book, world):
    world.fails = {"hotel": NoRoom("the hotel does not answer")}

    async def last(run, saga):
        raise KeyError("price")

    run = book.start(trip(world, last), run_id="r")
    with pytest.raises(RunHalted, match="hotel raised NoRoom: the hotel does not answer"):
        run.wait()
    assert (run.status, world.undone) == ("halted", ["hotel"])
    run.resume()
    with pytest.raises(SagaAborted):
        run.wait()
    assert world.undone == ["hotel", "hotel", "flight"]
    assert run.check()


def test_a_failing_compensation_halts_a_cancelled_run_and_resume_retries_it(book, world):
    world.fails = {"hotel": NoRoom("no answer")}

    async def last(run, saga):
        await run.sleep("cool off", 3600)

    run = book.start(trip(world, last), run_id="r")
    wait_until(lambda: run.status == "waiting")
    run.cancel()
    wait_until(lambda: run.status == "halted")
    run.resume()
    with pytest.raises(RunCancelledError):
        run.wait()
    assert world.undone == ["hotel", "hotel", "flight"]


@pytest.mark.parametrize(
    ("said", "undone"),
    [({"value": "car 7"}, ["car", "hotel", "flight"]), ({"did_not_happen": True}, ["hotel", "flight"])],
)
def test_an_unknown_step_halts_a_cancelled_run_until_it_is_resolved(book, world, said, undone):
    async def last(run, saga):
        async def car():
            raise TimeoutError("no answer")

        await saga.do("car", car, undo=lambda value: world.undo("car"))

    run = book.start(trip(world, last), run_id="r")
    with pytest.raises(RunHalted):
        run.wait()
    assert world.undone == []
    run.cancel()
    wait_until(lambda: run.status == "halted" and snapshot(run).rolling_back)
    with pytest.raises(RunHalted) as halted:
        run.wait()
    assert halted.value.halt.name == "car"
    run.resolve(halted.value.halt.subject, **said)
    with pytest.raises(RunCancelledError):
        run.wait()
    assert world.undone == undone
    assert run.check()


def test_code_that_swallows_every_exception_cannot_prevent_a_rollback(book, world):
    waiting = threading.Event()

    @workflow("stubborn")
    async def stubborn(run: WorkflowContext, given):
        while True:
            try:
                async with run.saga() as saga:
                    await saga.do("flight", world.does("flight"), undo=world.undo)
                    waiting.set()
                    await run.sleep("long", 3600)
            except Exception:  # noqa: BLE001 - what people write
                pass

    run = book.start(stubborn, run_id="r")
    wait_until(lambda: run.status == "waiting")
    run.cancel()
    with pytest.raises(RunCancelledError):
        run.wait()
    assert world.undone == ["flight"]


def test_a_saga_whose_error_the_workflow_handles_does_not_end_the_run(book, world):
    @workflow("handles")
    async def handles(run: WorkflowContext, given):
        try:
            async with run.saga("first") as saga:
                await saga.do("flight", world.does("flight"), undo=world.undo)
                raise NoRoom
        except SagaAborted as aborted:
            async with run.saga("second") as saga:
                return [*aborted.compensated, await saga.do("rail", world.does("rail"), undo=world.undo)]

    run = book.start(handles, run_id="r")
    assert run.wait() == ["flight", "rail"]
    assert not snapshot(run).undoes


def test_a_rollback_is_a_new_attempt_under_a_claim_of_its_own(book, world):
    async def last(run, saga):
        await run.sleep("cool off", 3600)

    run = book.start(trip(world, last), run_id="r")
    wait_until(lambda: run.status == "waiting")
    run.cancel()
    with pytest.raises(RunCancelledError):
        run.wait()
    assert [record.attempt for record in run.journal() if isinstance(record, Claim)] == [1, 2]


def test_an_interrupted_attempt_leaves_compensation_to_the_rollback(book, world):
    """A holder that is cancelled during a compensation does not continue the rollback."""
    undoing, go = threading.Event(), threading.Event()

    async def slow(value):
        world.undone.append(value)
        undoing.set()
        await asyncio.to_thread(go.wait, DEADLINE)

    @workflow("slow")
    async def slow_one(run: WorkflowContext, given):
        async with run.saga() as saga:
            await saga.do("flight", world.does("flight"), undo=world.undo)
            await saga.do("hotel", world.does("hotel"), undo=slow)
            raise NoRoom

    run = book.start(slow_one, run_id="r")
    assert undoing.wait(DEADLINE)
    run.cancel()
    wait_until(lambda: world.undone.count("hotel") == 2 or run.status == "cancelled")
    go.set()
    with pytest.raises(RunCancelledError):
        run.wait()
    assert world.undone[-1] == "flight"
    assert world.undone.count("flight") == 1
    assert run.check()
