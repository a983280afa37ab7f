"""internals/calls.md, Sleep: wake-up times are recorded once, and answers reach their questions."""

import asyncio
import dataclasses
import math
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta, timezone
from typing import Literal

import pytest
from support.bank_programs import Bank
from support.compose_runs import Dies, Runs, cancelled, dies_at, outcome, until
from support.deadlines import DEADLINE
from support.processes import wait_until

from agentbook import workflow
from agentbook.base import codec
from agentbook.base.clock import SettableClock
from agentbook.base.errors import ConfigError, Fenced, OperationRejected, QuestionPending, ResumeHalt, Sleeping
from agentbook.durable.calls.named.step_functions import Task
from agentbook.durable.calls.scopes import ToolScope
from agentbook.durable.calls.tool_call_types import SubmittedAnswer
from agentbook.durable.journal.records import Answer, Question, Timer

pytestmark = [pytest.mark.anyio]

START = datetime(2026, 3, 1, 9, 30, tzinfo=UTC)


@pytest.fixture
def clock():
    return SettableClock(START)


@pytest.fixture
async def runs(connection):
    runs = Runs(connection)
    yield runs
    await runs.step.audit()


async def timers(runs):
    return {record.name: record.wake_at for record in await runs.step.records() if isinstance(record, Timer)}


async def test_a_sleep_pauses_the_run_until_its_wake_up_time(runs, clock):
    run = await runs.holder("pauses", clock=clock)
    signal = await outcome(run.sleep("cool-off", 60))
    assert isinstance(signal, Sleeping)
    until = "2026-03-01T09:31:00.000Z"
    assert (signal.run, signal.name, signal.until) == (runs.id, "cool-off", until)
    timer, pause = (await runs.step.records())[-2:]
    assert (timer.kind, timer.name, timer.wake_at) == ("timer", "cool-off", until)
    assert (pause.kind, pause.reason, pause.wait.until, pause.wait.questions) == ("pause", "sleep", until, None)
    assert pause.seq == signal.seq
    assert await outcome(run.step("x", runs.does("x"))) is signal


@pytest.mark.rule("waits-are-deadlines")
async def test_a_resumed_sleep_keeps_its_wake_up_time(runs, clock):
    run = await runs.holder("pauses", clock=clock)
    await outcome(run.sleep("cool-off", 60))
    clock.advance(timedelta(seconds=50))
    run = await runs.holder("pauses", clock=clock)
    signal = await outcome(run.sleep("cool-off", 60))
    assert signal.until == "2026-03-01T09:31:00.000Z"
    clock.advance(timedelta(seconds=10))
    run = await runs.holder("pauses", clock=clock)
    await run.sleep("cool-off", 60)
    assert await timers(runs) == {"cool-off": "2026-03-01T09:31:00.000Z"}


async def test_a_crash_right_after_the_timer_record_keeps_the_wake_up_time(runs, clock):
    run = await runs.holder("pauses", clock=clock)
    with dies_at("after_timer", "cool-off"):
        assert isinstance(await outcome(run.sleep("cool-off", 60)), Dies)
    clock.advance(timedelta(seconds=60))
    await (await runs.holder("pauses", clock=clock)).sleep("cool-off", 60)
    assert len(await timers(runs)) == 1


async def test_in_a_cell_a_sleep_waits_in_place_and_nothing_is_paused(runs, clock):
    run = await runs.holder("in_place", clock=clock)
    sleeping = asyncio.create_task(run.sleep("cool-off", 60))
    await until(lambda: runs.journal.writer.fold.facts.timers)
    clock.advance(timedelta(seconds=59))
    await asyncio.sleep(0)
    assert not sleeping.done()
    clock.advance(timedelta(seconds=1))
    await sleeping
    assert await runs.step.kinds() == ["claim", "timer", "timer.fired"]


async def test_an_hours_wait_in_a_cell_is_interrupted_at_once_and_survives(runs, clock):
    run = await runs.holder("in_place", clock=clock)
    sleeping = asyncio.create_task(run.sleep("cool-off", 3600))
    await until(lambda: runs.journal.writer.fold.facts.timers)
    await asyncio.wait_for(run._runtime.cancel(), DEADLINE)
    assert isinstance(await cancelled(sleeping), asyncio.CancelledError)
    clock.advance(timedelta(seconds=3600))
    resumed = await runs.holder("in_place", clock=clock)
    await asyncio.create_task(resumed.sleep("cool-off", 3600))  # like the first: its task identifies a sleep


async def test_the_machines_clock_is_the_default(runs):
    run = await runs.holder("in_place")
    await run.sleep("short", 0.05)
    wake_at = datetime.fromisoformat((await timers(runs))["short"])
    assert datetime.now(UTC) >= wake_at


async def test_a_cell_that_was_fenced_in_its_sleep_goes_no_further(runs, clock):
    run = await runs.holder("in_place", clock=clock)
    sleeping = asyncio.create_task(run.sleep("cool-off", 60))
    await until(lambda: runs.journal.writer.fold.facts.timers)
    await runs.holder("in_place", clock=clock)
    clock.advance(timedelta(seconds=60))
    assert isinstance(await outcome(sleeping), Fenced)
    assert isinstance(await outcome(run.step("x", runs.does("x"))), Fenced)
    assert runs.starts == []


async def test_a_sleep_in_a_tool_raises_its_signal_and_the_caller_pauses(runs, clock):
    run = await runs.holder("pauses", clock=clock)
    with ToolScope(runs.journal.writer, name="wait", replay="safe"):
        signal = await outcome(run.sleep("cool-off", 60))
    assert isinstance(signal, Sleeping)
    assert (signal.name, signal.seq) == ("cool-off", 0)
    assert await runs.step.kinds() == ["claim", "timer"]


@pytest.mark.parametrize("seconds", [0, -1, -math.inf, timedelta(0), timedelta(days=-1)])
async def test_zero_and_negative_sleeps_return_at_once(runs, clock, seconds):
    run = await runs.holder("pauses", clock=clock)
    await run.sleep("none", seconds)
    # otherwise the next sleep of that name would be matched with it
    assert await runs.step.kinds() == ["claim", "timer"]


@pytest.mark.parametrize("seconds", [math.inf, math.nan, 1e300, "60", None, timedelta(days=4000)])
async def test_an_invalid_duration_or_one_over_ten_years_is_rejected(runs, clock, seconds):
    run = await runs.holder("pauses", clock=clock)
    with pytest.raises(ConfigError):
        await run.sleep("x", seconds)
    assert await runs.step.kinds() == ["claim"]


@pytest.mark.parametrize("when", [datetime(2026, 3, 2), START + timedelta(days=4000), "2026-03-02", 7])
async def test_naive_and_far_instants_are_refused(runs, clock, when):
    run = await runs.holder("pauses", clock=clock)
    with pytest.raises(ConfigError):
        await run.sleep_until("x", when)
    assert await runs.step.kinds() == ["claim"]


async def test_an_instant_of_any_zone_is_stored_in_utc_and_a_past_one_returns_at_once(runs, clock):
    run = await runs.holder("pauses", clock=clock)
    await run.sleep_until("past", START - timedelta(seconds=1))
    zone = timezone(timedelta(hours=5))
    signal = await outcome(run.sleep_until("then", datetime(2026, 3, 1, 15, 0, tzinfo=zone)))
    assert signal.until == "2026-03-01T10:00:00.000Z"


async def test_except_exception_swallows_no_sleep(runs, clock):
    run = await runs.holder("pauses", clock=clock)

    async def workflow():
        try:
            await run.sleep("cool-off", 60)
        except Exception:  # noqa: BLE001 - it is what must not help
            return "swallowed"

    assert isinstance(await outcome(workflow()), Sleeping)


async def test_a_sleep_pauses_the_run_after_its_siblings_have_finished(runs, clock):
    run = await runs.holder("pauses", clock=clock)

    async def works():
        await run.step("a", runs.does("a"))
        await run.step("b", runs.does("b"))

    results = await asyncio.gather(run.sleep("long", 600), works(), run.sleep("short", 60), return_exceptions=True)
    assert [type(result) for result in results] == [Sleeping, type(None), Sleeping]
    assert runs.starts == ["a", "b"]
    kinds = await runs.step.kinds()
    assert (kinds[-1], kinds.count("pause")) == ("pause", 1)
    assert (await runs.step.records())[-1].wait.until == "2026-03-01T09:31:00.000Z", "the first that is over"


async def test_a_question_pauses_the_run_and_is_asked_once(runs):
    run = await runs.holder("pauses")
    signal = await outcome(run.ask("refund", "Refund 40 €?", bool))
    assert isinstance(signal, QuestionPending)
    assert (signal.run, signal.question, signal.prompt) == (runs.id, "refund", "Refund 40 €?")
    question, pause = (await runs.step.records())[-2:]
    assert (question.id, question.prompt, question.schema_) == ("refund", "Refund 40 €?", {"type": "boolean"})
    assert (pause.reason, pause.wait.questions, pause.wait.until) == ("question", ["refund"], None)
    assert await outcome((await runs.holder("pauses")).ask("refund", "Refund 40 €?", bool))
    assert (await runs.step.kinds()).count("question") == 1
    other = await outcome((await runs.holder("pauses")).ask("refund", "Another text?", bool))
    assert (other.question, other.prompt) == ("refund·2", "Another text?")


class Box:
    """The users' answers, by question."""

    def __init__(self, **given):
        self.given = given
        self.looked = []

    async def look(self, question):
        self.looked.append(question)
        return self.given.get(question)


async def test_the_first_answer_is_final_typed_and_recorded_by_the_resuming_worker(runs):
    box = Box()
    await outcome((await runs.holder("pauses", answers=box.look)).ask("when", "Until when?", date))
    box.given["when"] = SubmittedAnswer("2026-03-09", "ann")
    run = await runs.holder("pauses", answers=box.look)
    assert await run.ask("when", "Until when?", date) == date(2026, 3, 9)
    box.given["when"] = SubmittedAnswer("2027-01-01", "bob")
    run = await runs.holder("pauses", answers=box.look)
    assert await run.ask("when", "Until when?", date) == date(2026, 3, 9)
    assert box.looked == ["when", "when"]
    (answer,) = [record for record in await runs.step.records() if isinstance(record, Answer)]
    assert (answer.value, answer.by) == ("2026-03-09", "ann")


async def test_answers_to_three_parallel_questions_find_their_own(runs):
    box = Box()
    ids = ["a", "b", "c"]

    async def ask_all(run):
        return await asyncio.gather(*(run.ask(id_, f"{id_}?", str) for id_ in ids), return_exceptions=True)

    results = await ask_all(await runs.holder("pauses", answers=box.look))
    assert all(isinstance(result, QuestionPending) for result in results)
    assert (await runs.step.records())[-1].wait.questions == ids
    box.given |= {"c": SubmittedAnswer("C"), "b": SubmittedAnswer("B")}
    results = await ask_all(await runs.holder("pauses", answers=box.look))
    assert results[1:] == ["B", "C"]
    assert (await runs.step.records())[-1].wait.questions == ["a"], "partial answers are kept"
    box.given["a"] = SubmittedAnswer("A")
    assert await ask_all(await runs.holder("pauses", answers=box.look)) == ["A", "B", "C"]
    assert (await runs.step.kinds()).count("question") == 3


async def test_a_question_and_a_sleep_share_one_pause_and_a_halt_outranks_both(runs, clock):
    run = await runs.holder("pauses", clock=clock)
    await asyncio.gather(run.ask("q", "?"), run.sleep("s", 60), return_exceptions=True)
    pause = (await runs.step.records())[-1]
    assert (pause.reason, pause.wait.questions) == ("question", ["q"])
    assert pause.wait.until == "2026-03-01T09:31:00.000Z"
    run = await runs.holder("pauses", clock=clock)
    uses = [run.ask("q", "?"), run.sleep("s", 60), run.step("charge", runs.does("charge", EOFError()))]
    results = await asyncio.gather(*uses, return_exceptions=True)
    assert {type(result) for result in results} == {ResumeHalt}
    pause = (await runs.step.records())[-1]
    assert (pause.reason, pause.wait, pause.subjects) == ("halt", None, [runs.key("charge")])


async def test_in_a_cell_a_question_stops_its_call_only_and_the_next_call_finds_its_answer(runs):
    box = Box()
    run = await runs.holder("in_place", answers=box.look)
    signal = await outcome(run.ask("refund", "Sure?", bool))
    assert isinstance(signal, QuestionPending)
    assert signal.seq == 0
    assert await run.step("mail", runs.does("mail")) == "mail"
    box.given["refund"] = SubmittedAnswer(True, "ann")
    assert await run.ask("refund", "Sure?", bool) is True
    assert "pause" not in await runs.step.kinds()


async def test_an_invalid_recorded_answer_raises_every_time(runs):
    box = Box(n=SubmittedAnswer("many"))
    for _ in range(2):
        run = await runs.holder("pauses", answers=box.look)
        with pytest.raises(ValueError, match=r"answer to 'n'.*another name"):
            await run.ask("n", "How many?", int)
    box.given["n, once more"] = SubmittedAnswer(3)
    assert await run.ask("n, once more", "How many?", int) == 3


@dataclasses.dataclass
class Address:
    street: str


@pytest.mark.parametrize(
    ("schema", "given", "value"),
    [
        (None, {"a": [1]}, {"a": [1]}),
        ({"type": "string"}, "x", "x"),
        (Literal["a", "b"], "b", "b"),
        (list[int], [1, 2], [1, 2]),
        (int | None, None, None),
        (Address, {"street": "Main"}, Address("Main")),
    ],
)
async def test_a_question_takes_a_type_a_schema_or_anything(runs, schema, given, value):
    run = await runs.holder("pauses", answers=Box(q=SubmittedAnswer(given)).look)
    assert await run.ask("q", "?", schema) == value
    (question,) = [record for record in await runs.step.records() if isinstance(record, Question)]
    assert isinstance(question.schema_, dict)


WITH_REFERENCES = {
    "$defs": {"number": {"type": "integer"}, "text": {"type": "string"}},
    "oneOf": [{"$ref": "#/$defs/number"}, {"$ref": "#/$defs/text"}],
}


def test_an_answer_is_checked_against_the_references_of_a_schema(book):
    @workflow()
    async def asks(run, _):
        return await run.ask("q", "?", WITH_REFERENCES)

    run = book.start(asks)
    assert run.pending(DEADLINE)[0].schema == WITH_REFERENCES
    with pytest.raises(OperationRejected):
        run.answer("q", [])
    run.answer("q", 5)
    assert run.wait() == 5


async def test_a_question_whose_references_were_stored_escaped_is_replayed(runs):
    earlier = await runs.holder("pauses", answers=Box(q=SubmittedAnswer(5)).look)
    await earlier.ask("q", "?", codec.encode(WITH_REFERENCES))

    run = await runs.holder("pauses")

    assert await run.ask("q", "?", WITH_REFERENCES) == 5


@pytest.mark.parametrize("schema", [7, "text", object()])
async def test_a_question_with_an_invalid_schema_is_rejected_before_it_is_asked(runs, schema):
    run = await runs.holder("pauses")
    with pytest.raises(ConfigError):
        await run.ask("q", "?", schema)
    assert await runs.step.kinds() == ["claim"]


async def test_equal_concurrent_questions_of_two_tasks_are_two_questions(runs, clock):
    run = await runs.holder("pauses", clock=clock)
    with run._runtime.code():
        await asyncio.gather(run.ask("q", "?"), run.ask("q", "?"), return_exceptions=True)
    assert (await runs.step.kinds()).count("question") == 2
    assert (await runs.step.records())[-1].wait.questions == ["q", "q·2"]


async def test_a_cancelled_wait_is_no_reason_to_pause(runs, clock):
    run = await runs.holder("pauses", clock=clock)
    entered, go = asyncio.Event(), asyncio.Event()
    working = asyncio.create_task(run.parallel(Task("w", runs.held("w", entered, go))))
    await entered.wait()
    sleeping = asyncio.create_task(run.sleep("s", 60))
    await until(lambda: runs.journal.writer.fold.facts.timers)
    assert isinstance(await cancelled(sleeping), asyncio.CancelledError)
    go.set()
    assert await working == ["w"]
    assert await run.step("next", runs.does("next")) == "next"
    assert "pause" not in await runs.step.kinds()


@pytest.mark.rule("an-answer-reaches-its-question")
def test_one_yes_does_not_release_the_payments_of_two_tasks(new_book):
    bank = Bank()

    @workflow()
    async def refunds(run, _):
        async def refund(order):
            if await run.ask("agreed", "Refund 20 EUR to Ada?", bool):
                await run.step("refund", bank.charge, order)

        await asyncio.gather(refund("first"), refund("second"))

    run = new_book(replay_waits=True).start(refunds)
    wait_until(run.pending)
    for question, answer in zip(sorted(each.subject for each in run.pending(DEADLINE)), (True, False), strict=False):
        run.answer(question, answer)
    run.wait()
    assert bank.charged == ["first"]


@pytest.mark.rule("an-answer-reaches-its-question")
def test_an_answer_reaches_the_question_with_its_id_and_not_a_namesake(book):
    @workflow()
    async def refunds(run, _):
        tasks = [asyncio.create_task(run.ask("agreed", f"Refund {euros}?", bool)) for euros in (5, 5000)]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return [not task.cancel() for task in tasks]

    run = book.start(refunds)
    wait_until(run.pending)
    run.answer(next(each.subject for each in run.pending(DEADLINE) if each.prompt == "Refund 5?"), True)
    assert run.wait() == [True, False]


def test_a_late_answer_does_not_reach_the_next_question_of_its_name(book):
    @workflow()
    async def refunds(run, _):
        with suppress(TimeoutError):
            await run.ask("agreed", "Refund 5?", bool, timeout=0.1)
        await run.ask("agreed", "Refund 5000?", bool)

    run = book.start(refunds)
    wait_until(lambda: [each.subject for each in book.pending()] == ["agreed·2"])
    with pytest.raises(OperationRejected, match="too late"):
        run.answer("agreed", True)
