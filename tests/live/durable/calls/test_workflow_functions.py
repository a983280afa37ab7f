"""`@workflow`: plain Python on a worker, whose steps, sleeps and questions survive crashes."""

import asyncio
import threading
from datetime import timedelta

import pytest
from support.deadlines import DEADLINE, NEVER
from support.processes import wait_until
from support.reasons import raises_reason

from agentbook import RetryPolicy, Task, WorkflowContext, workflow
from agentbook.base.errors import ConfigError, Failure, OperationRejected, RunCancelledError, RunFailed, RunHalted
from agentbook.durable.journal.records import Claim


def test_a_workflow_runs_its_steps_and_returns_its_result(book):
    started = []

    async def fetch(number):
        started.append("fetch")
        return number * 2

    def check(name):
        started.append(name)
        return f"{name} ok"

    @workflow()
    async def order(run: WorkflowContext, number):
        doubled = await run.step("fetch", fetch, number, replay="safe")
        checks = await run.parallel(Task("credit", check, "credit"), Task("fraud", check, "fraud"))
        return [doubled, checks]

    run = book.start(order, 21, run_id="r")
    assert run.wait() == [42, ["credit ok", "fraud ok"]]
    assert sorted(started) == ["credit", "fetch", "fraud"]
    assert run.check()
    assert "fetch" in str(run.timeline)


def test_a_sleep_occupies_no_worker_and_earlier_steps_are_not_repeated(new_book, clock):
    book, started = new_book(clock=clock, concurrency=1), []

    async def charge():
        started.append(clock.now())
        return "receipt"

    @workflow("pays")
    async def pays(run: WorkflowContext, _):
        receipt = await run.step("charge", charge)
        await run.sleep("cool off", timedelta(minutes=1))
        assert clock.now() - started[0] == timedelta(minutes=1)
        return [receipt, await run.step("thank", lambda: "thanks", replay="safe")]

    run = book.start(pays, run_id="r")
    wait_until(lambda: run.status == "waiting" and book.status()["holding"] == [])
    clock.advance(timedelta(minutes=1))
    assert run.wait() == ["receipt", "thanks"]
    assert len(started) == 1
    assert sum(isinstance(record, Claim) for record in run.journal()) == 2


def test_a_question_waits_for_its_first_answer(book):
    @workflow("asks")
    async def asks(run: WorkflowContext, _):
        return await run.ask("ok", "Pay 5 cents?", bool)

    run = book.start(asks, run_id="r")
    wait_until(lambda: run.status == "waiting")
    question = next(record for record in run.journal() if record.kind == "question")
    run.answer(question.id, True, by="ada")
    with raises_reason(OperationRejected, "already_answered", match="ada.*'True'"):
        run.answer(question.id, False)
    assert run.wait() is True
    wait_until(lambda: [each.state for each in run.inputs()] == ["done"])
    assert [record.by for record in run.journal() if record.kind == "answer"] == ["ada"]


def test_an_unknown_step_halts_the_run_until_it_is_resolved(book):
    async def charge():
        raise TimeoutError("the bank does not answer")

    @workflow("pays")
    async def pays(run: WorkflowContext, _):
        return await run.step("charge", charge)

    run = book.start(pays, run_id="r")
    with pytest.raises(RunHalted) as halted:
        run.wait()
    run.resolve(halted.value.halt.subject, value="receipt 7")
    assert run.wait() == "receipt 7"


def test_a_failed_attempt_is_tried_again_and_its_finished_steps_are_kept(book):
    started = []

    async def note(name):
        started.append(name)
        return name

    @workflow("flaky", retry=RetryPolicy(max_attempts=2, delay=0))
    async def flaky(run: WorkflowContext, _):
        await run.step("one", note, "one")
        if run.attempt == 1:
            raise RuntimeError("no")
        return await run.step("two", note, "two")

    assert book.start(flaky).wait() == "two"
    assert started == ["one", "two"]


def test_a_cancelled_workflow_is_interrupted(book):
    started, cut = threading.Event(), threading.Event()

    async def long():
        started.set()
        try:
            await asyncio.sleep(NEVER)
        except asyncio.CancelledError:
            cut.set()
            raise

    @workflow("long")
    async def waits(run: WorkflowContext, _):
        await run.step("long", long)

    run = book.start(waits)
    assert started.wait(DEADLINE)
    run.cancel()
    with pytest.raises(RunCancelledError):
        run.wait()
    assert cut.wait(DEADLINE)


def test_a_workflows_exception_can_fail_the_run(book):
    @workflow("fails")
    async def fails(run: WorkflowContext, _):
        raise Failure("not today")

    with pytest.raises(RunFailed, match="Failure: not today"):
        book.start(fails).wait()


@pytest.mark.parametrize(
    ("declare", "said"),
    [
        (lambda: workflow(lambda run, given: None), r"Write @workflow\(\)"),
        (lambda: workflow()(lambda run, given: None), "async function of two arguments"),
        (lambda: workflow()(asyncio.Event().wait), "async function of two arguments"),
        (lambda: workflow("a b"), None),
        (lambda: workflow(timeout=-1), "timeout must be a positive number"),
    ],
)
def test_an_invalid_workflow_is_rejected(declare, said):
    if said is None:
        with pytest.raises(ConfigError, match="Invalid workflow name 'a b'"):
            declare()(_good)
        return
    with pytest.raises(ConfigError, match=said):
        declare()


async def _good(run, given):
    return given
