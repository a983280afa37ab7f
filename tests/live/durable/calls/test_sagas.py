"""internals/calls.md, Sagas: execution and rollback of a `run.saga()` block, across crashes of its holder."""

# ruff: noqa: PT012 - what leaves a block is what is tested

import asyncio

import pytest
from support.compose_runs import Dies, Runs, dies_at, outcome
from support.deadlines import DEADLINE
from support.engine_runs import AT, a_run

from agentbook.base.errors import (
    ConfigError,
    Fenced,
    HaltSignal,
    JournalError,
    ResumeHalt,
    RollingBack,
    RunEnded,
    SagaAborted,
    Stale,
    ToolError,
    UsageError,
)
from agentbook.durable.calls.reconcilers import did_not_happen, happened, unknown
from agentbook.durable.journal.records import ErrorInfo, Pause, SagaCompensated, SagaFailed, StepRuling
from agentbook.durable.journal.resolutions import StatedOutcome
from agentbook.durable.journal.workflow_records import NamedRecords
from agentbook.durable.runs import storage
from agentbook.durable.runs.rollback_flag import SagaMark
from agentbook.durable.runs.snapshots import Final

pytestmark = [pytest.mark.anyio]

CANCELLED = ErrorInfo(type="Cancelled", message="by ann")


class NoRoom(Exception):
    """A hotel is full."""


@pytest.fixture
async def runs(connection):
    runs = Runs(connection)
    yield runs
    await runs.step.audit()


class Trip:
    """A saga of flight, hotel and car, with a log of its effects."""

    def __init__(self, runs):
        self.runs = runs
        self.undone = []
        self.undo_fails = {}

    def undo(self, name):
        async def undo(value):
            self.undone.append((name, value))
            assert len(self.undone) < 50, "the same is undone again and again"
            if self.undo_fails.get(name, 0):
                self.undo_fails[name] -= 1
                raise NoRoom(f"cannot undo {name}")

        return undo

    async def book(self, run, *, hotel="hotel", car="car", name="trip", **more):
        async with run.saga(name) as saga:
            await saga.do("flight", self.runs.does("flight"), undo=self.undo("flight"))
            await saga.do("hotel", self.runs.does("hotel", hotel), undo=self.undo("hotel"), **more)
            await saga.do("car", self.runs.does("car", car), undo=self.undo("car"))
            return "booked"

    @property
    def undone_names(self):
        return [name for name, _ in self.undone]


@pytest.fixture
def trip(runs):
    return Trip(runs)


async def kinds(runs, *wanted):
    return [record for record in await runs.step.records() if isinstance(record, wanted)]


@pytest.mark.rule("sagas-survive-crashes")
async def test_a_failure_compensates_all_steps_in_reverse_order(runs, trip):
    run = await runs.holder()
    with pytest.raises(SagaAborted) as aborted:
        await trip.book(run, car=NoRoom("full"))
    assert trip.undone == [("hotel", "hotel"), ("flight", "flight")]
    assert isinstance(aborted.value.__cause__, NoRoom)
    told = aborted.value
    assert (told.run, told.saga, told.compensated) == (runs.id, "trip", ("hotel", "flight"))
    assert (told.uncompensated, told.unknown, told.rollback_error) == ((), (), None)
    (failed,) = await kinds(runs, SagaFailed)
    assert (failed.saga, failed.cause.type) == ("trip", "NoRoom")


async def test_a_saga_that_exits_normally_is_never_compensated(runs, trip):
    run = await runs.holder()
    assert await trip.book(run) == "booked"
    with pytest.raises(NoRoom):
        async with run.saga("trip"):
            raise NoRoom
    run = await runs.holder(waiting="pauses", undoing=CANCELLED)
    with pytest.raises(RollingBack):
        await trip.book(run)
        await run.step("more", runs.does("more"))
    await run._runtime.compensate_remaining()
    assert trip.undone == []
    assert not await kinds(runs, SagaFailed)


async def test_a_failed_saga_is_neither_executed_nor_compensated_twice(runs, trip):
    await outcome(trip.book(await runs.holder(), car=NoRoom("full")))
    for _ in range(2):
        again = await outcome(trip.book(await runs.holder()))
        assert isinstance(again, SagaAborted)
        assert again.compensated == ("hotel", "flight")
        assert isinstance(again.__cause__, NoRoom)
    assert runs.starts == ["flight", "hotel", "car"]
    assert trip.undone_names == ["hotel", "flight"]


@pytest.mark.rule("sagas-survive-crashes")
async def test_a_failed_step_is_not_retried_after_a_crash_before_the_saga_failed(runs, trip):
    with dies_at("after_append", "step.error"):
        assert isinstance(await outcome(trip.book(await runs.holder(), car=NoRoom("full"))), Dies)
    assert not await kinds(runs, SagaFailed), "it died later"
    again = await outcome(trip.book(await runs.holder()))
    assert isinstance(again, SagaAborted)
    assert isinstance(again.__cause__, NoRoom)
    assert runs.starts == ["flight", "hotel", "car"]
    assert trip.undone_names == ["hotel", "flight"]


async def test_a_failed_step_raises_once_in_code_that_retries_it(runs):
    async def twice(run, *results):
        async with run.saga("trip") as saga:
            for result in results:
                try:
                    await saga.do("flight", runs.does("flight", result))
                except (NoRoom, ToolError):
                    runs.starts.append("caught")
            await saga.do("hotel", runs.does("hotel"))

    with dies_at("after_append", "step.error"):
        await outcome(twice(await runs.holder(), NoRoom("full"), "seat 4"))
    assert runs.starts == ["flight"]
    await twice(await runs.holder(), NoRoom("not called"), "seat 4")
    assert runs.starts == ["flight", "caught", "flight", "hotel"]


async def test_each_saga_of_a_run_is_compensated_independently(runs, trip):
    run = await runs.holder()
    await trip.book(run)
    with pytest.raises(SagaAborted) as aborted:
        async with run.saga("second") as saga:
            await saga.do("mail", runs.does("mail"), undo=trip.undo("mail"))
            raise NoRoom
    assert (aborted.value.saga, trip.undone_names) == ("second", ["mail"])


async def test_a_second_saga_of_the_same_name_is_refused_before_anything_is_written(runs, trip):
    run = await runs.holder()
    await trip.book(run)
    with pytest.raises(ConfigError, match="has ended"):
        async with run.saga("trip") as saga:
            await saga.do("mail", runs.does("mail"))
    assert "mail" not in runs.starts


async def test_a_halt_in_a_saga_compensates_nothing_and_the_saga_resumes_after_resolution(runs, trip):
    run = await runs.holder()
    halt = await outcome(trip.book(run, hotel=TimeoutError("no answer")))
    assert isinstance(halt, ResumeHalt)
    assert trip.undone == []
    await run._runtime.resolve("hotel", StatedOutcome("happened", "ann", value="room 7"))
    assert await trip.book(run) == "booked"
    assert runs.starts == ["flight", "hotel", "car"]
    assert not await kinds(runs, SagaFailed)


async def test_a_cancellation_or_interrupt_writes_nothing_and_reentering_resumes_the_saga(runs, trip):
    run = await runs.holder()
    for stop in (asyncio.CancelledError(), KeyboardInterrupt(), SystemExit()):
        with pytest.raises(type(stop)):
            async with run.saga("trip") as saga:
                await saga.do("flight", runs.does("flight"), undo=trip.undo("flight"))
                raise stop
    assert await trip.book(run) == "booked"
    assert runs.starts == ["flight", "hotel", "car"]
    assert not await kinds(runs, SagaFailed)


async def test_an_error_that_the_block_handles_fails_nothing(runs, trip):
    run = await runs.holder()
    async with run.saga("trip") as saga:
        await saga.do("flight", runs.does("flight"), undo=trip.undo("flight"))
        with pytest.raises(NoRoom):
            await saga.do("hotel", runs.does("hotel", NoRoom("full")), undo=trip.undo("hotel"))
        await saga.do("other hotel", runs.does("other hotel"), undo=trip.undo("other hotel"))
    assert trip.undone == []


async def test_an_error_between_two_steps_starts_the_rollback(runs, trip):
    run = await runs.holder()
    with pytest.raises(SagaAborted) as aborted:
        async with run.saga() as saga:
            await saga.do("flight", runs.does("flight"), undo=trip.undo("flight"))
            raise KeyError("price")
    assert (aborted.value.saga, trip.undone_names) == ("saga", ["flight"])
    again = await outcome(Trip(runs).book(await runs.holder(), name="saga"))
    assert isinstance(again, SagaAborted)
    assert runs.starts == ["flight"]


@pytest.mark.rule("sagas-account-for-every-call")
async def test_an_unsafe_step_without_compensation_is_listed_and_a_safe_one_is_skipped(runs, trip):
    run = await runs.holder()
    with pytest.raises(SagaAborted) as aborted:
        async with run.saga() as saga:
            await saga.do("look", runs.does("look"), replay="safe")
            await saga.do("mail", runs.does("mail"))
            await saga.do("reserve", runs.does("reserve"), replay="safe", undo=trip.undo("reserve"))
            raise NoRoom
    assert (aborted.value.compensated, aborted.value.uncompensated) == (("reserve",), ("mail",))


async def test_a_rollback_halts_at_a_removed_step_until_an_operator_compensates_it(runs, trip):
    async def without_hotel(run):
        with pytest.raises(SagaAborted) as aborted:
            async with run.saga("trip") as saga:
                await saga.do("flight", runs.does("flight"), undo=trip.undo("flight"))
                await saga.do("rail", runs.does("rail"))
        return aborted.value

    with dies_at("after_saga_failed"):
        await outcome(trip.book(await runs.holder(), car=NoRoom("full")))
    run = await runs.holder()
    stopped = await without_hotel(run)
    assert "run.override('compensated', 'hotel')" in str(stopped.rollback_error)
    assert (stopped.compensated, trip.undone) == ((), [])
    await run._runtime.record_override(StepRuling(name="hotel", was="hotel", ruling="undone", by="ann"))
    assert (await without_hotel(run)).compensated == ("flight",)
    assert runs.starts == ["flight", "hotel", "car"]


async def test_a_compensation_takes_the_typed_value_or_no_argument(runs):
    seen = []

    async def price() -> tuple[int, str]:
        return 5, "EUR"

    run = await runs.holder()
    with pytest.raises(SagaAborted):
        async with run.saga() as saga:
            await saga.do("a", price, undo=seen.append)
            await saga.do("b", price, undo=lambda: seen.append("nothing"))
            await saga.do("c", price, undo=lambda value, *, scale=2: seen.append(value[0] * scale))
            raise NoRoom
    assert seen == [10, "nothing", (5, "EUR")]


@pytest.mark.parametrize("undo", ["cancel", lambda a, b: None, lambda *, value: None])
async def test_an_invalid_compensation_is_rejected_before_anything_is_written(runs, undo):
    run = await runs.holder()
    async with run.saga() as saga:
        with pytest.raises(ConfigError, match="undo"):
            await saga.do("a", runs.does("a"), undo=undo)
    assert runs.starts == []


async def test_names_that_clash_are_refused(runs):
    run = await runs.holder()
    await run.step("mail", runs.does("mail"))
    with pytest.raises(ConfigError, match="recorded step"):
        async with run.saga("mail"):
            pass
    async with run.saga("trip") as saga:
        with pytest.raises(ConfigError, match="same name as its saga"):
            await saga.do("trip", runs.does("trip"))
        with pytest.raises(JournalError, match="outside of a saga"):
            await saga.do("mail", runs.does("mail"))
    with pytest.raises(UsageError, match=r"'other'.*'x'"):
        await run.saga("other").do("x", runs.does("x"))


async def test_a_saga_inside_a_step_is_refused(runs):
    run = await runs.holder()

    async def step():
        async with run.saga():
            pass

    with pytest.raises(ConfigError, match="inside step"):
        await run.step("outer", step, failed_on=ConfigError)


async def test_concurrent_steps_are_compensated_in_reverse_start_order_after_all_finish(runs, trip):
    run, entered, go = await runs.holder(), asyncio.Event(), asyncio.Event()

    async def fails():
        await entered.wait()
        asyncio.get_running_loop().call_later(0.05, go.set)
        raise NoRoom

    with pytest.raises(SagaAborted) as aborted:
        async with run.saga() as saga:
            await asyncio.gather(
                saga.do("a", runs.does("a"), undo=trip.undo("a")),
                saga.do("b", runs.held("b", entered, go), undo=trip.undo("b")),
                saga.do("c", fails, undo=trip.undo("c")),
            )
    starts = [record.name for record in await runs.step.records() if record.kind == "step.attempt"]
    assert aborted.value.compensated == tuple(name for name in reversed(starts) if name != "c")


async def test_no_step_of_a_saga_starts_after_its_rollback(runs, trip):
    run, failing = await runs.holder(), asyncio.Event()

    async def slow_undo(value):
        failing.set()
        await asyncio.sleep(0.05)

    async def late(saga):
        await failing.wait()
        return await outcome(saga.do("late", runs.does("late")))

    with pytest.raises(SagaAborted):
        async with run.saga() as saga:
            late_one = asyncio.ensure_future(late(saga))
            await saga.do("a", runs.does("a"), undo=slow_undo)
            raise NoRoom
    assert isinstance(await late_one, UsageError)
    assert "late" not in runs.starts


@pytest.mark.rule("sagas-survive-crashes")
async def test_recorded_compensations_are_not_repeated_after_a_crash(runs, trip):
    for failpoint, subject in (("after_saga_failed", "trip"), ("inside_undo", "hotel"), ("after_compensated", "hotel")):
        with dies_at(failpoint, subject):
            assert isinstance(await outcome(trip.book(await runs.holder(), car=NoRoom("full"))), Dies)
    aborted = await outcome(trip.book(await runs.holder()))
    assert isinstance(aborted, SagaAborted)
    assert aborted.compensated == ("hotel", "flight")
    # Only the compensation whose record was lost ran again.
    assert trip.undone_names == ["hotel", "hotel", "flight"]
    assert runs.starts == ["flight", "hotel", "car"]


async def test_a_failing_compensation_stops_the_rollback_and_a_rerun_resumes_it(runs, trip):
    trip.undo_fails = {"hotel": 1}
    aborted = await outcome(trip.book(await runs.holder(), car=NoRoom("full")))
    assert isinstance(aborted, SagaAborted)
    assert isinstance(aborted.rollback_error, NoRoom)
    assert (aborted.compensated, trip.undone_names) == ((), ["hotel"])
    aborted = await outcome(trip.book(runs.run))
    assert (aborted.compensated, aborted.rollback_error) == (("hotel", "flight"), None)
    assert trip.undone_names == ["hotel", "hotel", "flight"]
    errors = [record.error and record.error.type for record in await kinds(runs, SagaCompensated)]
    assert errors == ["NoRoom", None, None]


async def test_a_failing_compensation_halts_a_run_outside_a_cell(runs, trip):
    trip.undo_fails = {"hotel": 1}
    parked = await outcome(trip.book(await runs.holder(waiting="pauses"), car=NoRoom("full")))
    assert isinstance(parked, HaltSignal)
    pause = (await runs.step.records())[-1]
    assert (pause.kind, pause.reason, pause.seq) == ("pause", "parked", parked.seq)
    assert "cannot undo hotel" in pause.cause
    aborted = await outcome(trip.book(await runs.holder(waiting="pauses")))
    assert aborted.compensated == ("hotel", "flight")


@pytest.mark.rule("sagas-survive-crashes")
async def test_an_unknown_step_stops_the_rollback_and_is_not_compensated_blindly(runs, trip):
    with dies_at("after_step_attempt", "car"):
        await outcome(trip.book(await runs.holder()))
    run = await runs.holder()
    with pytest.raises(SagaAborted) as aborted:
        async with run.saga("trip") as saga:
            await saga.do("flight", runs.does("flight"), undo=trip.undo("flight"))
            raise NoRoom
    told = aborted.value
    assert isinstance(told.rollback_error, ResumeHalt)
    assert told.rollback_error.subject == runs.key("car")
    assert (told.unknown, told.compensated, trip.undone) == (("car",), (), [])
    await run._runtime.resolve("car", StatedOutcome("happened", "ann", value="car 7"))
    aborted = await outcome(trip.book(run))
    assert aborted.compensated == ("car", "hotel", "flight")
    assert trip.undone[0] == ("car", "car 7")


async def test_a_step_that_did_not_happen_is_skipped_in_the_rollback(runs, trip):
    with dies_at("after_step_attempt", "car"):
        await outcome(trip.book(await runs.holder()))
    run = await runs.holder(waiting="pauses", undoing=CANCELLED)
    halt = await outcome(trip.book(run))
    assert isinstance(halt, ResumeHalt)
    pause = (await kinds(runs, Pause))[-1]
    assert (pause.reason, pause.subjects, pause.seq) == ("halt", [runs.key("car")], halt.seq)
    run = await runs.holder()
    await run._runtime.resolve("car", StatedOutcome("did_not_happen", "ann"))
    run = await runs.holder(waiting="pauses", undoing=CANCELLED)
    with pytest.raises(RollingBack):
        await trip.book(run)
    assert trip.undone_names == ["hotel", "flight"]
    assert runs.starts == ["flight", "hotel"]


@pytest.mark.parametrize(
    ("verdict", "undone"),
    [(happened("car 7"), ["car", "hotel", "flight"]), (did_not_happen, ["hotel", "flight"]), (unknown, [])],
)
async def test_a_reconciler_is_asked_before_an_operator(runs, trip, verdict, undone):
    async def book(run):
        async with run.saga("trip") as saga:
            await saga.do("flight", runs.does("flight"), undo=trip.undo("flight"))
            await saga.do("hotel", runs.does("hotel"), undo=trip.undo("hotel"))
            await saga.do("car", runs.does("car"), undo=trip.undo("car"), reconcile=lambda given, key: verdict)

    with dies_at("after_step_attempt", "car"):
        await outcome(book(await runs.holder()))
    ended = await outcome(book(await runs.holder(waiting="pauses", undoing=CANCELLED)))
    assert isinstance(ended, RollingBack if undone else ResumeHalt)
    assert trip.undone_names == undone


@pytest.mark.rule("sagas-survive-crashes")
async def test_a_rollback_is_shielded_from_cancellation(runs, trip):
    run, entered, go = await runs.holder(), asyncio.Event(), asyncio.Event()

    async def undo(value):
        entered.set()
        await go.wait()
        trip.undone.append(("car", value))

    async def book():
        async with run.saga() as saga:
            await saga.do("flight", runs.does("flight"), undo=trip.undo("flight"))
            await saga.do("car", runs.does("car"), undo=undo)
            raise NoRoom

    task = asyncio.ensure_future(book())
    await entered.wait()
    task.cancel()
    await asyncio.sleep(0.02)
    task.cancel()
    go.set()
    assert isinstance(await outcome(task), asyncio.CancelledError)
    assert trip.undone_names == ["car", "flight"]


@pytest.mark.rule("sagas-survive-crashes")
async def test_a_fenced_holder_compensates_nothing(runs, trip):
    """No record precedes the compensation, so only a read of the tail reveals the fence."""
    with dies_at("inside_undo", "hotel"):
        assert isinstance(await outcome(trip.book(await runs.holder(), car=NoRoom("full"))), Dies)
    old = await runs.holder()
    await runs.holder()
    assert isinstance(await outcome(trip.book(old)), Fenced)
    assert trip.undone_names == ["hotel"]


async def test_a_holder_abandons_a_rollback_that_another_has_taken_over(runs, trip):
    run, entered, never = await runs.holder(), asyncio.Event(), asyncio.Event()

    async def undo(value):
        entered.set()
        await never.wait()

    async def book():
        async with run.saga() as saga:
            await saga.do("flight", runs.does("flight"), undo=trip.undo("flight"))
            await saga.do("car", runs.does("car"), undo=undo)
            raise NoRoom

    task = asyncio.ensure_future(book())
    await entered.wait()
    runs.journal.stop(Stale("the run is cancelled"))
    task.cancel()
    assert isinstance(await outcome(asyncio.wait_for(task, DEADLINE)), Stale)
    never.set()
    await run._runtime.idle()
    assert trip.undone == []


@pytest.mark.rule("sagas-survive-crashes")
async def test_a_rollback_compensates_recorded_steps_and_starts_no_new_ones(runs, trip):
    run, entered, go = await runs.holder(), asyncio.Event(), asyncio.Event()

    async def book():
        async with run.saga("trip") as saga:
            await saga.do("flight", runs.does("flight"), undo=trip.undo("flight"))
            await saga.do("hotel", runs.held("hotel", entered, go), undo=trip.undo("hotel"))
            await saga.do("car", runs.does("car"), undo=trip.undo("car"))

    task = asyncio.ensure_future(book())
    await entered.wait()
    task.cancel()
    go.set()
    assert isinstance(await outcome(task), asyncio.CancelledError)
    await run._runtime.idle()
    run = await runs.holder(waiting="pauses", undoing=CANCELLED)

    async def swallows():
        try:
            await trip.book(run)
        except Exception:  # noqa: BLE001 - what people write
            return "swallowed"

    with pytest.raises(RollingBack):
        await swallows()
    assert trip.undone_names == ["hotel", "flight"]
    assert runs.starts == ["flight", "hotel"]
    (failed,) = await kinds(runs, SagaFailed)
    assert (failed.saga, failed.cause.type) == ("trip", "Cancelled")


async def test_in_a_rollback_a_pending_sleep_or_question_stops_the_code(runs, trip):
    for wait in (lambda run: run.sleep("cool off", 3600), lambda run: run.ask("ok", "Sure?")):
        run = await runs.holder(waiting="pauses", undoing=CANCELLED)
        with pytest.raises(RollingBack):
            await wait(run)
    assert {record.kind for record in await runs.step.records()} == {"claim"}


async def test_a_rollback_compensates_a_saga_whose_completion_is_not_recorded(runs, trip):
    with dies_at("after_step_value", "car"):
        await outcome(trip.book(await runs.holder()))
    run = await runs.holder(waiting="pauses", undoing=CANCELLED)
    with pytest.raises(RollingBack):
        await trip.book(run)
    assert trip.undone_names == ["car", "hotel", "flight"]


async def test_a_rollback_compensates_the_sagas_of_concurrent_tasks(runs, trip):
    async def book(run, die=False):
        async def branch(saga, *names):
            for name in names:
                await saga.do(name, runs.does(name), undo=trip.undo(name))
                await asyncio.sleep(0)

        async with run.saga("one") as one, run.saga("two") as two:
            await asyncio.gather(branch(two, "x"), branch(one, "a"), branch(two, "b", "c"))
            if die:
                raise Dies
            await asyncio.gather(branch(one, "new"), branch(two, "b", "c"))

    await outcome(book(await runs.holder(), die=True))
    run = await runs.holder(waiting="pauses", undoing=CANCELLED)
    with pytest.raises(RollingBack):
        await book(run)
    assert sorted(trip.undone_names[:3]) == ["b", "c", "x"]
    assert trip.undone_names[3:] == ["a"]


async def test_a_rollback_compensates_the_sagas_of_a_task_group(runs, trip):
    async def book(run, *more):
        async with run.saga() as saga:
            await saga.do("a", runs.does("a"), undo=trip.undo("a"))
            if not more:
                raise Dies
            async with asyncio.TaskGroup() as group:
                for name in more:
                    group.create_task(saga.do(name, runs.does(name)))

    await outcome(book(await runs.holder()))
    run = await runs.holder(waiting="pauses", undoing=CANCELLED)
    assert isinstance(await outcome(book(run, "b", "c")), BaseExceptionGroup)
    assert (trip.undone_names, runs.starts) == (["a"], ["a"])


async def test_each_step_of_a_saga_that_the_code_no_longer_enters_needs_an_operator(runs, trip):
    with dies_at("after_step_attempt", "car"):
        await outcome(trip.book(await runs.holder()))
    run = await runs.holder(waiting="pauses", undoing=CANCELLED)
    halt = await outcome(run._runtime.compensate_remaining())
    assert isinstance(halt, ResumeHalt)
    run = await runs.holder()
    await run._runtime.resolve("car", StatedOutcome("did_not_happen", "ann"))
    for missed in ("hotel", "flight"):
        run = await runs.holder(waiting="pauses", undoing=CANCELLED)
        parked = await outcome(run._runtime.compensate_remaining())
        assert f"run.override('compensated', {missed!r})" in str(parked)
        run = await runs.holder()
        await run._runtime.record_override(StepRuling(name=missed, was=missed, ruling="undone", by="ann"))
    run = await runs.holder(waiting="pauses", undoing=CANCELLED)
    await run._runtime.compensate_remaining()
    assert trip.undone == []
    (failed,) = await kinds(runs, SagaFailed)
    assert failed.saga == "trip"


async def test_an_ended_run_replays_its_sagas_and_writes_nothing(runs, trip):
    await outcome(trip.book(await runs.holder(), car=NoRoom("full")))
    await runs.journal.commit("complete", output=None)
    before = await runs.step.records()
    again = await outcome(trip.book(runs.run))
    assert again.compensated == ("hotel", "flight")
    with pytest.raises(RunEnded):
        async with runs.run.saga("new") as saga:
            await saga.do("x", runs.does("x"))
    async with runs.run.saga("empty"):
        pass
    assert await runs.step.records() == before


async def test_a_compensation_added_after_the_run_has_ended_does_not_run(runs, trip):
    async def book(run, **undo):
        async with run.saga() as saga:
            await saga.do("flight", runs.does("flight"), **undo)
            raise NoRoom

    await outcome(book(await runs.holder()))
    await runs.journal.commit("complete", output=None)
    again = await outcome(book(runs.run, undo=trip.undo("flight")))
    assert (again.compensated, again.uncompensated, trip.undone) == ((), ("flight",), [])


async def test_cancelling_a_run_ends_its_waits_without_a_pause(runs):
    run, entered, never = await runs.holder(waiting="pauses"), asyncio.Event(), asyncio.Event()
    flying = asyncio.ensure_future(run.step("held", runs.held("held", entered, never)))
    await entered.wait()
    sleeping = asyncio.ensure_future(run.sleep("long", 3600))
    await asyncio.sleep(0)
    await run._runtime.cancel()
    assert isinstance(await outcome(sleeping), asyncio.CancelledError)
    await outcome(flying)
    assert "pause" not in await runs.step.kinds()


async def test_a_saga_that_fails_twice_at_once_fails_once(runs):
    await runs.holder()
    named = NamedRecords(runs.journal.writer)
    both = await asyncio.gather(*(named.fail_saga(ErrorInfo(type=kind, message=""), "trip") for kind in "AB"))
    assert both[0] == both[1]
    assert len(await kinds(runs, SagaFailed)) == 1


async def test_no_saga_starts_in_a_run_that_is_rolled_back_or_has_ended(connection):
    for status in ("rolling_back", "cancelled"):
        final = Final(status="cancelled", at=AT)
        await storage.create(connection, a_run().model_copy(update={"run": status, "status": status, "final": final}))
        mark = SagaMark(connection, status, marked=False)
        assert isinstance(await outcome(mark.entered()), Stale)
        await SagaMark(connection, status, marked=True).left()
        assert not (await storage.load(connection, status)).snapshot.step.saga


async def test_a_halt_in_a_rollback_is_not_swallowed_outside_a_cell(runs, trip):
    run = await runs.holder(waiting="pauses")
    entered, go = asyncio.Event(), asyncio.Event()

    async def unknown_one():
        entered.set()
        await go.wait()
        raise TimeoutError

    async def fails():
        await entered.wait()
        raise NoRoom

    async def book():
        try:
            async with run.saga() as saga:
                await saga.do("flight", runs.does("flight"), undo=trip.undo("flight"))
                both = [asyncio.ensure_future(saga.do("a", unknown_one)), asyncio.ensure_future(saga.do("b", fails))]
                both[1].add_done_callback(lambda _: asyncio.get_running_loop().call_later(0.05, go.set))
                await asyncio.gather(*both)
        except Exception:  # noqa: BLE001 - what people write
            return "swallowed"

    assert isinstance(await outcome(book()), ResumeHalt)
    assert (await runs.step.records())[-1].reason == "halt"
    assert trip.undone == []
