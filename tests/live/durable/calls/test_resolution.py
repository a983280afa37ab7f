"""internals/calls.md, Halts and resolution: which resolutions a step accepts, and their effects."""

import asyncio
import dataclasses

import pytest
from support.compose_runs import Dies, Runs, dies_at, outcome
from support.reasons import raises_reason

from agentbook.base.errors import (
    Committed,
    Fenced,
    OperationRejected,
    ResumeHalt,
    ToolError,
)
from agentbook.durable.calls.named.step_functions import Task
from agentbook.durable.journal.fold_cache import store_memo
from agentbook.durable.journal.reader import FoldCache, read_fold
from agentbook.durable.journal.records import ErrorInfo, Resolution
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.journal.resolutions import StatedOutcome, resolve
from agentbook.durable.journal.unknown_outcomes import open_halts

pytestmark = [pytest.mark.anyio]

HAPPENED = StatedOutcome("happened", "ann", value="receipt 7", evidence="the ledger")
FAILED = StatedOutcome("failed", "ann", error=ErrorInfo(type="Declined", message="no funds"))
NOT = StatedOutcome("did_not_happen", "ann")


@pytest.fixture
async def runs(connection):
    runs = Runs(connection)
    yield runs
    await runs.step.audit()


async def halted(runs, *names):
    """A workflow that halts for its steps."""
    run = await runs.holder("pauses")
    steps = [run.step(name, runs.does(name, EOFError("the bank hung up"))) for name in names]
    assert {type(end) for end in await asyncio.gather(*steps, return_exceptions=True)} == {ResumeHalt}


def say(runs, answer, name="charge", **more):
    place = (runs.id, "agent")
    return resolve(runs.step.connection, place, runs.key(name), answer, deadline=10, redactor=Redactor(), **more)


@pytest.mark.rule("only-a-known-failure-starts-again")
@pytest.mark.parametrize("answer", [HAPPENED, FAILED, NOT], ids=lambda answer: answer.outcome)
async def test_a_resolution_is_the_steps_outcome_and_only_did_not_happen_reruns_it(runs, answer):
    await halted(runs, "charge")
    record = await say(runs, answer)
    assert isinstance(record, Resolution)
    assert record == (await runs.step.records())[-1]
    for _ in range(2):
        run = await runs.holder("pauses")
        result = await outcome(run.step("charge", runs.does("charge", "ran again")))
        if answer is FAILED:
            assert isinstance(result, ToolError)
            assert (result.type, result.message) == ("Declined", "no funds")
        else:
            assert result == ("receipt 7" if answer is HAPPENED else "ran again")
    assert len(runs.starts) == (2 if answer is NOT else 1)


async def test_the_journal_shows_which_step_halts_the_run(runs):
    await halted(runs, "charge", "mail")
    fold = await read_fold(runs.step.connection, runs.id, "agent", None, FoldCache())
    first, second = open_halts(fold)
    assert (first.run, first.subject, first.name) == (runs.id, runs.key("charge"), "charge")
    assert first.cause.startswith("EOFError: the bank hung up · if every EOFError")
    assert first.attempted_at == (await runs.step.records())[1].at
    assert second.name == "mail"


async def test_only_the_last_resolution_of_several_halted_steps_resumes_the_run(runs):
    await halted(runs, "charge", "mail")
    assert await say(runs, FAILED, "mail") is None
    assert await say(runs, FAILED, "mail") is None
    last = await say(runs, HAPPENED)
    assert await say(runs, FAILED, "mail") == last


async def test_the_first_resolution_is_final_and_repeating_it_is_accepted(runs):
    await halted(runs, "charge")
    first = await say(runs, NOT)
    assert await say(runs, NOT) == first
    with raises_reason(OperationRejected, "already_resolved", match=r"by ann .* did_not_happen"):
        await say(runs, HAPPENED)
    run = await runs.holder("pauses")
    assert await run.step("charge", runs.does("charge")) == "charge"
    assert await say(runs, NOT) is None
    with raises_reason(OperationRejected, "already_resolved"):
        await say(runs, HAPPENED)


async def test_a_restarted_step_that_crashes_again_halts_again(runs):
    await halted(runs, "charge")
    await say(runs, NOT)
    run = await runs.holder("pauses")
    with dies_at("inside_step"):
        assert isinstance(await outcome(run.step("charge", runs.does("charge"))), Dies)
    run = await runs.holder("pauses")
    halt = await outcome(run.step("charge", runs.does("charge")))
    assert isinstance(halt, ResumeHalt)
    assert "died" in halt.cause
    assert len(runs.starts) == 2
    assert isinstance(await say(runs, HAPPENED), Resolution)
    assert await (await runs.holder("pauses")).step("charge", runs.does("charge")) == "receipt 7"


async def test_a_resolution_needs_the_halt_at_the_tail(runs):
    run = await runs.holder("in_place")
    with dies_at("inside_step"):
        assert isinstance(await outcome(run.step("charge", runs.does("charge"))), Dies)
    with raises_reason(OperationRejected, "halt_in_flight", match="kernel 1"):
        await say(runs, HAPPENED)
    run = await runs.holder("pauses")
    assert isinstance(await outcome(run.step("charge", runs.does("charge"))), ResumeHalt)
    await runs.holder("pauses")
    with raises_reason(OperationRejected, "halt_in_flight", match="kernel 3"):
        await say(runs, HAPPENED)
    assert "resolution" not in await runs.step.kinds()


async def test_resolving_a_step_that_is_not_halted_names_it_in_the_error(runs):
    run = await runs.holder("pauses")
    await run.step("done", runs.does("done"))
    await outcome(run.step("failed", runs.does("failed", ValueError())))
    assert isinstance(await outcome(run.step("charge", runs.does("charge", EOFError()))), ResumeHalt)
    for name, why in [("done", "already has a value"), ("failed", "definitely failed"), ("other", "no halted call")]:
        with raises_reason(OperationRejected, "not_halted", match=rf"{why}.*@charge"):
            await say(runs, HAPPENED, name)


async def test_a_step_that_may_still_run_is_too_young(runs):
    await halted(runs, "charge")
    with raises_reason(OperationRejected, "halt_too_young"):
        await say(runs, HAPPENED, min_age=60)
    assert isinstance(await say(runs, HAPPENED, min_age=0), Resolution)


async def test_the_dispatch_that_halted_does_not_continue_after_the_resolution(runs):
    await halted(runs, "charge")
    await say(runs, HAPPENED)
    assert isinstance(await outcome(runs.step.open(dispatch=runs.dispatch, delivery=2)), Committed)


async def test_a_resolution_fences_an_unknown_holder(runs):
    await halted(runs, "charge")
    old = runs.run
    await say(runs, HAPPENED)
    halt = await outcome(old.step("other", runs.does("other")))
    assert isinstance(halt, ResumeHalt | Fenced)
    assert runs.starts == ["charge"]


async def test_one_of_ten_concurrent_resolutions_wins(runs):
    await halted(runs, "charge")
    answers = [StatedOutcome("happened", f"p{number}", value=number) for number in range(10)]
    said = await asyncio.gather(*(say(runs, answer) for answer in answers), return_exceptions=True)
    assert sum(isinstance(one, Resolution) for one in said) == 1
    assert sum(isinstance(one, OperationRejected) and one.reason == "already_resolved" for one in said) == 9


async def test_the_cell_that_holds_a_run_rejects_impossible_resolutions(runs):
    run = await runs.holder("in_place")
    entered, go = asyncio.Event(), asyncio.Event()
    running = asyncio.create_task(run.step("charge", runs.held("charge", entered, go)))
    await entered.wait()
    with raises_reason(OperationRejected, "halt_in_flight", match="still running"):
        await run._runtime.resolve("charge", HAPPENED)
    go.set()
    await running
    with raises_reason(OperationRejected, "not_halted", match="already has a value"):
        await run._runtime.resolve("charge", HAPPENED)
    with raises_reason(OperationRejected, "not_halted", match="no halted call"):
        await run._runtime.resolve("other", HAPPENED)
    await outcome(run.step("mail", runs.does("mail", EOFError())))
    with raises_reason(OperationRejected, "halt_too_young"):
        await run._runtime.resolve("mail", HAPPENED, min_age=60)
    await run._runtime.resolve("mail", HAPPENED)
    await run._runtime.resolve("mail", dataclasses.replace(HAPPENED, by="bob"))
    with raises_reason(OperationRejected, "already_resolved"):
        await run._runtime.resolve("mail", NOT)


@pytest.mark.rule("a-memo-equals-its-journal")
async def test_a_step_in_flight_during_a_memo_is_unknown_after_a_crash(runs):
    run = await runs.holder("in_place")
    entered, go = asyncio.Event(), asyncio.Event()
    live = asyncio.create_task(run.step("charge", runs.held("charge", entered, go)))
    await entered.wait()
    for number in range(20):
        await run.step(f"read {number}", runs.does("read", "x" * 2000), replay="safe")
    await store_memo(runs.journal.writer)
    assert runs.journal.writer.fold.bytes_since_memo == 0, "the memo is written"
    with dies_at("inside_step", "charge"):
        go.set()
        assert isinstance(await outcome(live), Dies)
    runs.starts.clear()
    run = await runs.holder("in_place")
    halt = await outcome(run.step("charge", runs.does("charge")))
    assert isinstance(halt, ResumeHalt)
    assert await run.step("read 7", runs.does("read"), replay="safe") == "x" * 2000
    assert runs.starts == []


NUMBERS = {"one": 1, "par 2": 2, "par 3": 3, "only": 4}


async def test_a_workflow_killed_at_each_failpoint_repeats_nothing_unsafe_and_has_the_same_result(runs):
    """Kill the workflow at each failpoint in turn, resolve its halts, and resume it."""
    halts = 0
    for nth in range(1, 100):
        runs = Runs(runs.step.connection)
        charged = []

        def charge(number, charged=charged):
            charged.append(number)
            return f"receipt {number}"

        async def workflow(runs=runs, charge=charge):
            run = await runs.holder("in_place")
            first = await run.step("one", charge, 1)
            both = await run.parallel(*(Task(f"par {number}", charge, number) for number in (2, 3)), limit=1)
            await run.sleep("nap", 0.001)
            winner = await run.first_completed("race", Task("only", charge, 4, replay="safe"))
            return [first, *both, winner.value]

        with dies_at(None, nth=nth):
            result = await outcome(workflow())
        killed = isinstance(result, Dies)
        while isinstance(result, Dies | ResumeHalt):
            result = await outcome(workflow())
            if isinstance(result, ResumeHalt):
                halts += 1
                number = NUMBERS[result.name]
                happened = StatedOutcome("happened", "ann", value=f"receipt {number}")
                await runs.run._runtime.resolve(result.name, happened if number in charged else NOT)
        assert result == ["receipt 1", "receipt 2", "receipt 3", "receipt 4"]
        assert [charged.count(number) for number in (1, 2, 3)] == [1, 1, 1]
        await runs.step.audit()
        if not killed:
            break
    assert not killed
    assert nth > 12
    assert halts == 9, "each unsafe step, killed after its marker is stored, before its effect and after it"
