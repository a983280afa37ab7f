"""internals/calls.md, step: the decision table, row by row, on a real journal."""

import asyncio
import dataclasses
import enum
import functools
import math
import threading
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal

import pydantic
import pytest
from support.compose_runs import Dies, Runs, cancelled, dies_at, outcome, same
from support.deadlines import DEADLINE, NEVER

from agentbook import Agent, ScriptedModel
from agentbook.base.errors import (
    CancelSignal,
    ConfigError,
    Fenced,
    JournalError,
    NotStarted,
    OutcomeUnknown,
    ResumeHalt,
    RunEnded,
    StepMismatch,
    ToolError,
    ValueNotJournalable,
)
from agentbook.base.notices import AgentbookWarning
from agentbook.base.settings import Settings
from agentbook.durable.calls.named.workflow_runtime import WorkflowRuntime
from agentbook.durable.calls.reconcilers import did_not_happen, happened, unknown
from agentbook.durable.calls.replay.code_execution import CodeExecution
from agentbook.durable.calls.replay.code_tasks import code_of
from agentbook.durable.calls.replay.replay_catch_up import UnmatchedCalls
from agentbook.durable.journal.records import ErrorInfo, Resolution, StepAttempt, StepError, StepRuling, StepValue
from agentbook.durable.journal.resolutions import StatedOutcome

pytestmark = [pytest.mark.anyio]

HAPPENED = StatedOutcome("happened", "ann", value="receipt 7")
FAILED = StatedOutcome("failed", "ann", error=ErrorInfo(type="Declined", message="no funds"))
NOT = StatedOutcome("did_not_happen", "ann")


class Lost(Exception):
    """An error of a user's own client."""


class Declined(Exception):
    """An error that no decoder could reconstruct."""

    def __init__(self, *, code, bank):
        super().__init__(f"{bank} says {code}")


@pytest.fixture
async def runs(connection):
    runs = Runs(connection)
    yield runs
    await runs.step.audit()


@pytest.mark.rule("recorded-work-is-not-repeated")
async def test_a_recorded_step_is_returned_and_its_function_is_not_called(runs):
    run = await runs.holder()
    assert await run.step("charge", runs.does("charge", "receipt 1")) == "receipt 1"
    assert await run.step("charge", runs.does("charge", "receipt 2")) == "receipt 1"
    run = await runs.holder()
    assert await run.step("charge", runs.does("charge", "receipt 3")) == "receipt 1"
    assert runs.starts == ["charge"]
    assert await runs.step.kinds() == ["claim", "step.attempt", "step.value", "claim"]


async def test_a_method_of_a_built_in_type_is_a_function_too(runs):
    run = await runs.holder()
    assert await run.step("shout", str.upper, "ada") == "ADA"


@pytest.mark.rule("redelivery-and-retry")
async def test_a_step_is_recorded_once_across_turns_and_attempts(runs):
    run = await runs.holder(attempt=1)
    await run.step("charge", runs.does("charge"))
    await runs.journal.commit("fail", error=ErrorInfo(type="E", message="m"), retriable=True)
    run = await runs.holder(attempt=2)
    assert await run.step("charge", runs.does("charge")) == "charge"
    await runs.journal.commit("continue", state=None)
    run = await runs.holder(iteration=1)
    with pytest.raises(StepMismatch, match="second time with equal arguments"):
        await run.step("charge", runs.does("charge"))
    assert runs.starts == ["charge"]


@pytest.mark.rule("the-intent-comes-first")
async def test_an_unsafe_step_records_its_intent_first_and_a_safe_step_records_none(runs):
    run = await runs.holder()
    seen = {}

    async def look(name):
        seen[name] = await runs.step.kinds()

    await run.step("charge", look, "charge")
    assert seen["charge"] == ["claim", "step.attempt"]
    await run.step("read", look, "read", replay="safe")
    assert seen["read"] == ["claim", "step.attempt", "step.value"]
    assert await runs.told("read") == ["value"]


@pytest.mark.rule("only-a-known-failure-starts-again")
async def test_a_definite_failure_reaches_the_caller_and_the_step_runs_again(runs):
    run = await runs.holder()
    error = Declined(code=51, bank="acme")
    with pytest.raises(Declined) as caught:
        await run.step("charge", runs.does("charge", error))
    assert same(caught.value, error)
    assert await runs.told("charge") == ["start", "failed"]
    run = await runs.holder()
    assert await run.step("charge", runs.does("charge")) == "charge"
    assert await runs.told("charge") == ["start", "failed", "start", "value"]


@pytest.mark.parametrize("error", [NotStarted("no"), ConnectionRefusedError()], ids=repr)
async def test_a_step_that_provably_did_not_start_runs_again(runs, error):
    run = await runs.holder()
    assert same(await outcome(run.step("charge", runs.does("charge", error))), error)
    assert await runs.told("charge") == ["start", "not_started"]
    assert await run.step("charge", runs.does("charge")) == "charge"


@pytest.mark.rule("only-a-known-failure-starts-again")
@pytest.mark.parametrize(
    "error",
    [TimeoutError("late"), ConnectionResetError(), EOFError(), OutcomeUnknown("?"), KeyboardInterrupt()],
    ids=repr,
)
@pytest.mark.parametrize("again", ["the same holder", "another holder"])
async def test_an_interrupted_function_halts_every_time_and_never_restarts(runs, error, again):
    run = await runs.holder()
    halt = await outcome(run.step("charge", runs.does("charge", error), 42))
    assert isinstance(halt, ResumeHalt)
    assert (halt.run, halt.subject, halt.name) == (runs.id, runs.key("charge"), "charge")
    assert halt.cause.partition(" · ")[0] == f"{type(error).__name__}: {error}".removesuffix(": ")
    assert halt.input == {"args": [42], "kwargs": {}}
    assert halt.__cause__ is error
    assert await runs.told("charge") == ["start", "unknown"]
    if again == "another holder":
        run = await runs.holder()
    halt = await outcome(run.step("charge", runs.does("charge"), 42))
    assert isinstance(halt, ResumeHalt)
    assert halt.cause.partition(" · ")[0] == f"{type(error).__name__}: {error}".removesuffix(": ")
    assert runs.starts == ["charge"]


async def test_settings_and_step_options_define_which_errors_are_unknown(runs):
    name = f"{__name__}.{Lost.__qualname__}"
    run = await runs.holder(settings=Settings(unknown_errors=(name,)))
    assert isinstance(await outcome(run.step("b", runs.does("b", Lost()), failed_on=Lost)), Lost)
    assert isinstance(await outcome(run.step("a", runs.does("a", Lost()))), ResumeHalt)
    await run._runtime.resolve("a", StatedOutcome("did_not_happen", "ada"))
    assert isinstance(await outcome(run.step("c", runs.does("c", KeyError()), unknown_on=KeyError)), ResumeHalt)
    assert [(await runs.told(name))[1] for name in "abc"] == ["unknown", "failed", "unknown"]


@pytest.mark.rule("at-most-once")
@pytest.mark.parametrize("failpoint", ["after_step_attempt", "inside_step"])
async def test_a_process_that_dies_leaves_the_step_unknown(runs, failpoint):
    run = await runs.holder()
    with dies_at(failpoint):
        assert isinstance(await outcome(run.step("charge", runs.does("charge"))), Dies)
    assert await runs.told("charge") == ["start"]
    before = list(runs.starts)
    run = await runs.holder()
    for _ in range(2):
        halt = await outcome(run.step("charge", runs.does("charge")))
        assert isinstance(halt, ResumeHalt)
        assert "died" in halt.cause
    assert runs.starts == before


@pytest.mark.rule("a-returned-step-is-stored")
async def test_a_process_that_dies_after_the_value_is_stored_loses_nothing(runs):
    run = await runs.holder()
    with dies_at("after_step_value"):
        assert isinstance(await outcome(run.step("charge", runs.does("charge"))), Dies)
    run = await runs.holder()
    assert await run.step("charge", runs.does("charge")) == "charge"
    assert runs.starts == ["charge"]


@pytest.mark.rule("at-least-once")
@pytest.mark.parametrize("error", [TimeoutError(), ValueError(), KeyboardInterrupt(), NotStarted()], ids=repr)
async def test_a_safe_step_runs_again_in_every_case(runs, error):
    run = await runs.holder()
    assert same(await outcome(run.step("read", runs.does("read", error), replay="safe")), error)
    with dies_at("inside_step"):
        assert isinstance(await outcome(run.step("read", runs.does("read"), replay="safe")), Dies)
    assert await runs.told("read") == ["failed"]
    run = await runs.holder()
    assert await run.step("read", runs.does("read"), replay="safe") == "read"
    assert runs.starts == ["read"] * 3


@pytest.mark.rule("at-most-once")
async def test_an_open_intent_halts_a_step_that_is_now_declared_safe(runs):
    run = await runs.holder()
    with dies_at("inside_step"):
        await outcome(run.step("charge", runs.does("charge")))
    run = await runs.holder()
    assert isinstance(await outcome(run.step("charge", runs.does("charge"), replay="safe")), ResumeHalt)
    assert runs.starts == ["charge"]


@pytest.mark.rule("a-fenced-worker-starts-nothing")
async def test_a_fenced_holder_starts_no_step(runs):
    old = await runs.holder()
    await runs.holder()
    for replay in ("safe", "unsafe"):
        with pytest.raises(Fenced, match="kernel 2"):
            await old.step(replay, runs.does(replay), replay=replay)
    assert runs.starts == []


async def test_a_step_cancelled_between_its_intent_and_its_function_has_not_started(runs):
    run = await runs.holder("pauses")
    append, cutting = runs.journal.writer.append, []

    async def cancels_after(record, **more):
        stored = await append(record, **more)
        if isinstance(stored, StepAttempt):
            cutting.append(asyncio.create_task(run._runtime.cancel()))
            await asyncio.sleep(0)
        return stored

    runs.journal.writer.append = cancels_after
    assert isinstance(await outcome(run.step("charge", runs.does("charge"))), asyncio.CancelledError)
    assert runs.starts == []
    assert await runs.told("charge") == ["start", "not_started"]
    run = await runs.holder("pauses")
    assert await run.step("charge", runs.does("charge")) == "charge"


async def test_a_run_cancelled_after_the_intent_has_not_started_the_step(runs):
    run = await runs.holder("pauses")
    append, stop = runs.journal.writer.append, CancelSignal("r was cancelled")

    async def stops_after(record, **more):
        stored = await append(record, **more)
        runs.journal.stop(stop)
        return stored

    runs.journal.writer.append = stops_after
    assert await outcome(run.step("charge", runs.does("charge"))) is stop
    assert await runs.told("charge") == ["start", "not_started"]
    assert await outcome(run.step("other", runs.does("other"))) is stop
    assert runs.starts == []


async def test_cancelling_a_run_cancels_its_functions_and_records_them_as_unknown_first(runs):
    run = await runs.holder("pauses")
    entered, go = asyncio.Event(), asyncio.Event()
    task = asyncio.create_task(run.step("charge", runs.held("charge", entered, go)))
    await entered.wait()
    await run._runtime.cancel()
    assert isinstance(await outcome(task), asyncio.CancelledError)
    assert await runs.told("charge") == ["start", "unknown"]
    await runs.holder("pauses")
    halt = await outcome(runs.run.step("charge", runs.does("charge")))
    assert isinstance(halt, ResumeHalt)
    assert "CancelledError" in halt.cause


async def test_a_function_that_returns_despite_cancellation_keeps_its_value(runs):
    run = await runs.holder("pauses")
    entered = asyncio.Event()

    async def finishes():
        entered.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            return "done all the same"

    task = asyncio.create_task(run.step("charge", finishes))
    await entered.wait()
    await run._runtime.cancel()
    assert await outcome(task) == "done all the same"


async def test_an_error_caused_by_an_interruption_leaves_the_outcome_unknown(runs):
    run = await runs.holder("pauses")
    entered = asyncio.Event()

    async def tidies_up():
        entered.set()
        try:
            await asyncio.Event().wait()
        finally:
            raise ValueError("tidied up")

    task = asyncio.create_task(run.step("charge", tidies_up))
    await entered.wait()
    await run._runtime.cancel()
    await outcome(task)
    assert await runs.told("charge") == ["start", "unknown"]


async def test_an_interrupted_cell_leaves_its_function_running_and_the_next_call_joins_it(runs):
    run = await runs.holder("in_place")
    entered, go = asyncio.Event(), asyncio.Event()
    task = asyncio.create_task(run.step("charge", runs.held("charge", entered, go)))
    await entered.wait()
    task.cancel()
    again = asyncio.create_task(run.step("charge", runs.does("charge")))
    await asyncio.sleep(0)
    go.set()
    assert await again == await task == "charge"
    assert runs.starts == ["charge"]
    assert await runs.told("charge") == ["start", "value"]


async def test_a_detached_function_is_recorded_and_is_cancelled_with_the_run(runs):
    run = await runs.holder("in_place")
    entered, go = asyncio.Event(), asyncio.Event()
    await_it = asyncio.create_task(run.step("charge", runs.held("charge", entered, go)))
    await entered.wait()
    await_it.cancel()
    await run._runtime.cancel()
    await cancelled(await_it)
    assert await runs.told("charge") == ["start", "unknown"]


async def test_a_step_in_flight_is_joined_and_cancelled_only_with_its_last_caller(runs):
    run = await runs.holder("pauses")
    entered, go = asyncio.Event(), asyncio.Event()
    charge = runs.held("charge", entered, go)
    tasks = []
    for _ in range(2):  # two executions, as when a cell is run again
        with code_of(CodeExecution(runs.journal.writer, run._runtime.services, UnmatchedCalls).root):
            tasks.append(asyncio.create_task(run.step("charge", charge, replay="safe")))
    await entered.wait()
    await cancelled(tasks[0])
    go.set()
    assert await tasks[1] == "charge"
    assert runs.starts == ["charge"]


async def test_a_timeout_fails_a_safe_step_and_leaves_an_unsafe_one_unknown(runs):
    run = await runs.holder()
    never = asyncio.Event().wait
    with pytest.raises(TimeoutError, match=r"step read took longer than its timeout of 0\.01 s"):
        await run.step("read", never, replay="safe", timeout=0.01)
    halt = await outcome(run.step("charge", never, timeout=0.01))
    assert isinstance(halt, ResumeHalt)
    assert halt.cause.startswith("TimeoutError: step charge took longer than its timeout of 0.01 s")
    assert await runs.told("charge") == ["start", "unknown"]


async def test_a_plain_function_past_its_timeout_is_unknown_and_its_late_value_is_dropped(runs):
    run = await runs.holder()
    go, ended = threading.Event(), threading.Event()

    def late():
        go.wait(DEADLINE)
        ended.set()
        return "late"

    assert isinstance(await outcome(run.step("charge", late, timeout=0.01)), ResumeHalt)
    go.set()
    await asyncio.to_thread(ended.wait, DEADLINE)
    assert await runs.told("charge") == ["start", "unknown"]


class Color(enum.StrEnum):
    RED = "red"


@dataclasses.dataclass
class Point:
    x: int
    at: datetime


class Invoice(pydantic.BaseModel):
    total: Decimal
    tags: set[str]


VALUES = [
    {1, 2}, frozenset({"a"}), (1, (2, 3)), {1: "a"}, Point(1, datetime(2026, 1, 1, tzinfo=UTC)), Color.RED,
    Decimal("9.90"), b"\0\xff", datetime(2026, 1, 1, tzinfo=UTC), math.inf, -0.0, 2**53 + 1, None, [1.0, True, "😀"],
    Invoice(total=Decimal("1.50"), tags={"x"}),
]  # fmt: skip


@pytest.mark.rule("values-survive-unchanged")
@pytest.mark.parametrize("value", VALUES, ids=repr)
async def test_a_value_is_the_same_and_of_the_same_type_live_and_replayed(runs, value):
    async def fetch():
        return value

    live = await (await runs.holder()).step("fetch", fetch, replay="safe")
    replayed = await (await runs.holder()).step("fetch", fetch, replay="safe")
    assert live == value
    assert repr(live) == repr(replayed) == repr(value)
    assert type(live) is type(replayed) is type(value)


async def test_the_returned_value_is_the_stored_one_typed_by_the_annotation(runs):
    run = await runs.holder()
    made = []

    def fetch() -> Invoice:
        made.append({"total": "1.50", "tags": ["a"]})
        return made[-1]

    live = await run.step("fetch", fetch)
    assert live == Invoice(total=Decimal("1.50"), tags={"a"})
    made[-1]["total"] = "2"
    assert await run.step("fetch", fetch) == live
    assert await run.step("fetch", fetch) is not live


async def test_a_value_that_violates_its_annotation_is_kept_for_corrected_code(runs):
    run = await runs.holder()

    def wrong() -> int:
        runs.starts.append("charge")
        return "no number"

    with pytest.raises(JournalError, match="int"):
        await run.step("charge", wrong)
    with pytest.warns(AgentbookWarning, match="recorded with other code"):
        assert await (await runs.holder()).step("charge", runs.does("charge")) == "no number"
    assert runs.starts == ["charge"]


async def test_a_step_whose_value_cannot_be_stored_never_runs_again(runs):
    run = await runs.holder()
    for value in (object(), "charged"):
        halt = await outcome(run.step("charge", runs.does("charge", value)))
        assert isinstance(halt, ResumeHalt)
        assert "ValueNotJournalable" in halt.cause
        assert "may or may not" not in str(halt)
    with pytest.raises(ValueNotJournalable):
        await run.step("read", runs.does("read", object()), replay="safe")
    assert await run.step("read", runs.does("read"), replay="safe") == "read"


async def test_a_large_value_of_an_earlier_turn_is_returned(runs):
    run = await runs.holder()
    await run.step("fetch", runs.does("fetch", "x" * 1_000_000), once=runs.id)
    await runs.journal.commit("continue", state=None)
    run = await runs.holder(iteration=1)
    assert await run.step("fetch", runs.does("fetch"), once=runs.id) == "x" * 1_000_000


@pytest.mark.parametrize("kind", ["lambda", "partial", "callable"])
async def test_any_awaitable_result_is_awaited(runs, kind):
    async def add(a, b=0):
        return a + b

    class Adder:
        async def __call__(self, a, b=0):
            return a + b

    function = {"lambda": lambda a, b=0: add(a, b), "partial": functools.partial(add), "callable": Adder()}[kind]
    assert await (await runs.holder()).step("add", function, 1, b=2) == 3


async def test_a_plain_function_runs_in_a_thread(runs):
    run = await runs.holder()
    assert await run.step("where", lambda: threading.current_thread() is threading.main_thread()) is False


@pytest.mark.rule("steps-are-identified-by-name-and-arguments")
async def test_with_other_arguments_a_name_is_another_step(runs):
    run = await runs.holder()
    assert await run.step("charge", runs.does("charge", 1), 100, card="a") == 1
    assert await run.step("charge", runs.does("charge", 2), 100, card="a") == 1
    with pytest.raises(StepMismatch):  # another cell, which has not called the first step
        await run.step("charge", runs.does("charge", 2), 200, card="a")
    await run._runtime.record_override(StepRuling(name="charge", ruling="added", by="ada"))
    assert await run.step("charge", runs.does("charge", 2), 200, card="a") == 2
    assert [record.name for record in await runs.step.records() if isinstance(record, StepValue)] == [
        "charge",
        "charge·2",
    ]


async def test_two_functions_under_one_name_in_one_execution_are_rejected_and_named(runs):
    run = await runs.holder("pauses")

    def fetch_order():
        return "order"

    def fetch_invoice():
        return "invoice"

    assert await run.step("fetch", fetch_order) == "order"
    with pytest.raises(ConfigError, match=r"'fetch' was called with .*fetch_order before, and now with .*fetch_in"):
        await run.step("fetch", fetch_invoice)


@pytest.mark.rule("one-effect-per-key")
async def test_a_key_holds_for_an_amount_that_is_written_differently(book):
    paid = []

    def pay(amount):
        paid.append(amount)

    async with book.run("cell") as run:
        await run.step("pay", pay, Decimal("9.9"), once="pay:1")
        await outcome(run.step("pay", pay, Decimal("9.90"), once="pay:1"))
    assert len(paid) == 1


async def test_a_safe_step_runs_again_for_the_same_instant_in_another_zone(runs):
    noon = datetime(2026, 1, 1, 12, tzinfo=UTC)
    for hours in (0, 9):
        run, local = await runs.holder("in_place"), noon.astimezone(timezone(timedelta(hours=hours)))
        assert await run.step("show", format, local, "%H", replay="safe") == str(12 + hours)


async def test_a_cell_may_be_edited_and_run_again_with_a_renamed_function(runs):
    run = await runs.holder("in_place")
    assert await run.step("zero", int) == 0
    assert await run.step("zero", float) == 0


async def test_the_key_of_a_step_is_the_same_in_every_holder(runs):
    run = await runs.holder()
    assert run.key("charge") == f"{await runs.step.connection.book_id()}.{runs.key('charge')}"
    assert (await runs.holder()).key("charge") == run.key("charge")


@pytest.mark.parametrize("verdict", [happened("receipt 7"), did_not_happen, unknown, ValueError("bank closed"), "yes"])
@pytest.mark.parametrize("plain", [True, False])
async def test_a_reconciler_is_asked_before_an_operator(runs, verdict, plain):
    run = await runs.holder()
    with dies_at("inside_step"):
        await outcome(run.step("charge", runs.does("charge", "live"), 100, card="a"))
    asked = []

    def look_up(input, key):  # noqa: A002
        asked.append((input, key))
        if isinstance(verdict, Exception):
            raise verdict
        return verdict

    async def look_up_async(input, key):  # noqa: A002
        return look_up(input, key)

    run = await runs.holder()
    reconcile = look_up if plain else look_up_async
    result = await outcome(run.step("charge", runs.does("charge", "again"), 100, card="a", reconcile=reconcile))
    key = f"{await runs.step.connection.book_id()}.{runs.key('charge')}"
    assert asked == [({"args": [100], "kwargs": {"card": "a"}}, key)]
    match verdict:
        case _ if verdict == happened("receipt 7"):
            assert (result, runs.starts) == ("receipt 7", ["charge"])
            (said,) = [record for record in await runs.step.records() if isinstance(record, Resolution)]
            assert (said.outcome, said.by, said.claim) == ("happened", "reconcile", runs.journal.writer.claim)
            assert await (await runs.holder()).step("charge", runs.does("charge"), 100, card="a") == "receipt 7"
        case _ if verdict == did_not_happen:
            assert (result, runs.starts) == ("again", ["charge", "charge"])
        case _:
            assert isinstance(result, ResumeHalt)
            assert "reconcile" in result.cause
            assert runs.starts == ["charge"]
            assert not any(isinstance(record, Resolution) for record in await runs.step.records())


@pytest.mark.parametrize("answer", [HAPPENED, FAILED, NOT], ids=lambda answer: answer.outcome)
async def test_a_resolution_in_the_cell_that_holds_the_run_is_written_under_its_claim(runs, answer):
    run = await runs.holder("in_place")
    assert isinstance(await outcome(run.step("charge", runs.does("charge", TimeoutError()))), ResumeHalt)
    await run._runtime.resolve("charge", answer)
    await run._runtime.resolve(runs.key("charge"), answer)
    for again in (False, True):
        run = await runs.holder("in_place") if again else run
        result = await outcome(run.step("charge", runs.does("charge", "ran again")))
        if answer is HAPPENED:
            assert result == "receipt 7"
        elif answer is FAILED:
            assert isinstance(result, ToolError)
            assert (result.type, result.message) == ("Declined", "no funds")
        else:
            assert result == "ran again"
    assert len(runs.starts) == (2 if answer is NOT else 1)
    records = await runs.step.records()
    (said,) = [record for record in records if isinstance(record, Resolution)]
    assert said.claim == records[0].claim
    assert "pause" not in [record.kind for record in records]


async def test_in_a_cell_a_halt_stops_only_unsafe_steps(runs):
    run = await runs.holder("in_place")
    assert isinstance(await outcome(run.step("charge", runs.does("charge", EOFError()))), ResumeHalt)
    assert await run.step("read", runs.does("read"), replay="safe") == "read"
    assert isinstance(await outcome(run.step("mail", runs.does("mail"))), ResumeHalt)
    assert isinstance(await outcome(run.step("charge", runs.does("charge"))), ResumeHalt)


async def test_except_exception_swallows_no_halt_and_in_a_workflow_nothing_starts_after_it(runs):
    run = await runs.holder("pauses")
    swallowed = False

    async def workflow():
        nonlocal swallowed
        try:
            await run.step("charge", runs.does("charge", TimeoutError()))
        except Exception:  # noqa: BLE001 - it is what must not help
            swallowed = True

    halt = await outcome(workflow())
    assert isinstance(halt, ResumeHalt)
    assert not swallowed
    before = await runs.step.records()
    for use in (run.step("mail", runs.does("mail")), run.sleep("s", 1), run.ask("q", "?"), run.parallel()):
        assert await outcome(use) is halt
    assert await outcome(runs.journal.commit("complete", state=None)) is halt
    assert await runs.step.records() == before
    assert runs.starts == ["charge"]
    assert (before[-1].kind, before[-1].reason, before[-1].subjects) == ("pause", "halt", [runs.key("charge")])
    assert halt.seq == before[-1].seq


async def test_a_halt_waits_for_calls_in_flight_and_starts_no_others(runs):
    run = await runs.holder("pauses")
    entered, go = asyncio.Event(), asyncio.Event()

    async def slow_then_mail():
        await run.step("slow", runs.held("slow", entered, go))
        return await run.step("mail", runs.does("mail"))

    async def charge():
        await entered.wait()
        await run.step("charge", runs.does("charge", TimeoutError()))

    async def release_after_the_halt():
        while not run._runtime.pausing._halted:
            await run._runtime.pausing.next_change()
        go.set()

    *results, _ = await asyncio.gather(slow_then_mail(), charge(), release_after_the_halt(), return_exceptions=True)
    assert [type(result) for result in results] == [ResumeHalt, ResumeHalt]
    assert await runs.told("slow") == ["start", "value"]
    assert runs.starts == ["slow", "charge"]
    assert (await runs.step.kinds())[-1] == "pause"


async def test_two_halts_at_once_are_named_by_one_pause(runs):
    run = await runs.holder("pauses")
    steps = [run.step(name, runs.does(name, EOFError(name))) for name in ("a", "b")]
    results = await asyncio.gather(*steps, return_exceptions=True)
    assert all(isinstance(result, ResumeHalt) for result in results)
    records = await runs.step.records()
    assert [record.kind for record in records].count("pause") == 1
    assert sorted(records[-1].subjects) == [runs.key("a"), runs.key("b")]
    assert "a may or may not have happened" in records[-1].cause


async def test_a_step_within_a_step_that_halts_lets_the_outer_one_end_first(runs):
    run = await runs.holder()
    with dies_at("inside_step"):
        await outcome(run.step("inner", runs.does("inner")))
    run = await runs.holder("pauses")

    async def outer():
        return await run.step("inner", runs.does("inner"), replay="safe")

    halt = await outcome(run.step("outer", outer, replay="safe"))
    assert isinstance(halt, ResumeHalt)
    assert halt.subject == runs.key("inner")
    assert (await runs.step.records())[-1].subjects == [runs.key("inner")]


@pytest.mark.parametrize("replay", ["safe", "unsafe"])
async def test_waits_and_unsafe_steps_are_rejected_inside_a_step(runs, replay):
    run = await runs.holder()

    async def inside(what, _):
        before = await runs.step.kinds()
        with pytest.raises(ConfigError, match="inside step 'outer"):
            await what()
        assert await runs.step.kinds() == before

    for number, what in enumerate(
        [
            lambda: run.step("inner", runs.does("inner")),
            lambda: run.sleep("s", 1),
            lambda: run.ask("q", "?"),
            lambda: run.agent("clerk", Agent("clerk", model=ScriptedModel(["Done."])), "Hi."),
        ]
    ):
        await run.step(f"outer {number}", inside, what, number, replay=replay)
    reads = await run.step("reads", lambda: run.step("inner", runs.does("inner"), replay="safe"), replay=replay)
    assert reads == "inner"
    with pytest.raises(ConfigError, match="wait for itself"):
        await run.step("self", lambda: run.step("self", runs.does("self"), replay="safe"), replay=replay)


async def test_waits_and_unsafe_steps_are_rejected_inside_an_unsafe_tool(runs):
    run = await runs.holder("pauses", unsafe_tool="charge", prefix="k/")
    for use in (run.step("a", runs.does("a")), run.sleep("s", 1), run.ask("q", "?")):
        with pytest.raises(ConfigError, match="inside unsafe tool 'charge'"):
            await use
    assert await run.step("read", runs.does("read"), replay="safe") == "read"
    assert [record.name for record in await runs.step.records() if isinstance(record, StepValue)] == ["k/read"]


@pytest.mark.parametrize(
    ("name", "function", "options"),
    [
        ("", len, {}), ("x" * 201, len, {}), (7, len, {}), ("\ud800", len, {}), ("x", "len", {}),
        ("x", len, {"replay": "maybe"}), ("x", len, {"timeout": 0}), ("x", len, {"timeout": math.inf}),
    ],
    ids=ascii,
)  # fmt: skip
async def test_an_invalid_step_is_rejected_before_anything_is_written(runs, name, function, options):
    run = await runs.holder()
    with pytest.raises(ConfigError):
        await run.step(name, function, **options)
    assert await runs.step.kinds() == ["claim"]


@pytest.mark.parametrize("name", ["a[0]", "查询", 'x"y', "a|b.c", "new\nline", "x" * 200, "trailing\\"])
async def test_a_step_may_have_any_name_and_be_resolved_by_it(runs, name):
    run = await runs.holder("pauses")
    assert isinstance(await outcome(run.step(name, runs.does(name, EOFError()))), ResumeHalt)
    again = await runs.holder()
    await again._runtime.resolve(name, HAPPENED)
    assert await again.step(name, runs.does(name)) == "receipt 7"


async def test_tool_calls_with_different_keys_never_share_a_step(runs):
    run = await runs.holder("pauses", prefix="k1/")
    await run.step("x", runs.does("x", 1))
    other = type(run)(WorkflowRuntime(runs.journal, dataclasses.replace(run._runtime.services, prefix="k2/")))
    assert await other.step("x", runs.does("x", 2)) == 2


@pytest.mark.rule("an-ended-run-starts-nothing")
async def test_an_ended_run_returns_recorded_steps_and_refuses_new_ones(runs):
    run = await runs.holder()
    await run.step("charge", runs.does("charge"))
    await runs.journal.commit("complete", state=None)
    assert await run.step("charge", runs.does("charge")) == "charge"
    for use in (run.step("mail", runs.does("mail")), run.sleep("s", 1), run.ask("q", "?")):
        with pytest.raises(RunEnded, match="another run id"):
            await use


async def test_the_journal_counts_executed_and_replayed_steps(runs):
    run = await runs.holder()
    await run.step("a", runs.does("a"))
    await run.step("a", runs.does("a"))
    await outcome(run.step("b", runs.does("b", EOFError())))
    await outcome(run.step("c", runs.does("c", ValueError())))
    assert (runs.journal.counts.ran, runs.journal.counts.replayed) == (1, 1)


async def test_an_error_record_holds_the_exception_without_secrets(runs):
    run = await runs.holder()
    runs.journal.writer.redactor.add("sk-12345678", "KEY")
    await outcome(run.step("charge", runs.does("charge", ValueError("bad key sk-12345678"))))
    (error,) = [record for record in await runs.step.records() if isinstance(record, StepError)]
    assert (error.error.type, error.error.message) == ("ValueError", "bad key «redacted: KEY»")
    assert "sk-12345678" not in error.encode().decode()


async def test_a_step_keeps_its_value_if_a_library_cancels_its_task_without_uncancel(runs):
    """The timeouts of libraries that predate `Task.uncancel` behave like this."""
    run = await runs.holder()

    async def late():
        asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
        try:
            await asyncio.sleep(NEVER)
        except asyncio.CancelledError:
            return "what it had by then"

    assert await run.step("late", late) == "what it had by then"
    assert await run.step("next", runs.does("next", 2)) == 2


async def test_a_step_whose_function_cancels_its_own_task_is_recorded(runs):
    run = await runs.holder("in_place")

    async def gives_up():
        asyncio.current_task().cancel()
        await asyncio.sleep(NEVER)

    with pytest.raises((asyncio.CancelledError, ResumeHalt)):
        await run.step("gives up", gives_up)
    assert runs.journal.writer.fold.facts.steps["gives up"].error.error.type == "CancelledError"
