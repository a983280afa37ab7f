"""internals/calls.md, parallel: `parallel`, `first_completed` and `as_completed` on a real journal."""

import asyncio
import random

import pytest
from support.compose_runs import Dies, Runs, dies_at, outcome, same, until
from support.deadlines import DEADLINE

from agentbook.base.errors import ConfigError, Fenced, ResumeHalt, ToolError
from agentbook.durable.calls.named.parallel import Completed
from agentbook.durable.calls.named.step_functions import Task
from agentbook.durable.journal.records import ErrorInfo, StepValue
from agentbook.durable.journal.resolutions import StatedOutcome

pytestmark = [pytest.mark.anyio]


@pytest.fixture
async def runs(connection):
    runs = Runs(connection)
    yield runs
    await runs.step.audit()


class Gates:
    """Tasks that finish in the order in which the test releases them."""

    def __init__(self, runs, *names):
        self.runs = runs
        self.go = {name: asyncio.Event() for name in names}
        self.entered = {name: asyncio.Event() for name in names}
        self.cut = set()

    def task(self, name, replay="unsafe", result=None):
        async def function():
            self.runs.starts.append(name)
            self.entered[name].set()
            try:
                await self.go[name].wait()
            except asyncio.CancelledError:
                self.cut.add(name)
                raise
            if isinstance(result, BaseException):
                raise result
            return name.upper() if result is None else result

        return Task(name, function, replay=replay)

    async def all_entered(self):
        for entered in self.entered.values():
            await entered.wait()

    def open(self, *names):
        for name in names or self.go:
            self.go[name].set()

    async def recorded(self, name):
        """Wait until a step's outcome is recorded."""
        steps = self.runs.journal.writer.fold.facts.steps
        await until(lambda: name in steps and (steps[name].value or steps[name].error))


@pytest.mark.rule("parallel-steps-keep-their-results")
async def test_results_come_in_task_order_whatever_the_order_of_completion(runs):
    run = await runs.holder()
    gates = Gates(runs, "a", "b", "c")
    running = asyncio.create_task(run.parallel(*map(gates.task, "abc")))
    await gates.all_entered()
    for name in "cab":
        gates.open(name)
        await gates.recorded(name)
    assert await running == ["A", "B", "C"]
    values = [record.name for record in await runs.step.records() if isinstance(record, StepValue)]
    assert values == ["c", "a", "b"]
    assert await (await runs.holder()).parallel(*map(gates.task, "abc")) == ["A", "B", "C"]
    assert len(runs.starts) == 3


@pytest.mark.rule("parallel-steps-keep-their-results")
async def test_all_run_even_if_some_fail_and_every_failure_is_raised_at_once(runs):
    run = await runs.holder()
    errors = [ValueError("a"), KeyError("c")]
    tasks = [
        Task("a", runs.does("a", errors[0])),
        Task("b", runs.does("b")),
        Task("c", runs.does("c", errors[1]), replay="safe"),
        Task("d", runs.does("d"), replay="safe"),
    ]
    with pytest.raises(ExceptionGroup) as caught:
        await run.parallel(*tasks, limit=1)
    assert all(map(same, caught.value.exceptions, errors))
    assert runs.starts == ["a", "b", "c", "d"]
    run = await runs.holder()
    tasks = [Task(name, runs.does(name)) for name in "abcd"]
    assert await run.parallel(*tasks) == ["a", "b", "c", "d"]
    assert runs.starts[4:] == ["a", "c"], "what succeeded is kept, what failed runs again"


@pytest.mark.parametrize("limit", [None, 0, -1, 1, 2, 5])
async def test_the_limit_bounds_how_many_run_at_once(runs, limit):
    run = await runs.holder()
    expected = limit if limit and limit > 0 else 5
    now, most, full = 0, 0, asyncio.Event()

    async def count():
        nonlocal now, most
        now += 1
        most = max(most, now)
        if now == expected:
            full.set()
        await full.wait()
        await asyncio.sleep(0.01)
        now -= 1

    tasks = (Task(f"t{number}", count, replay="safe") for number in range(5))
    await asyncio.wait_for(run.parallel(*tasks, limit=limit), DEADLINE)
    assert most == expected


async def test_duplicate_task_names_are_rejected_before_anything_runs(runs):
    run = await runs.holder()
    twice = [Task("a", runs.does("a")), Task("b", runs.does("b")), Task("a", runs.does("a"))]
    for use in (
        lambda: run.parallel(*twice),
        lambda: run.first_completed("race", *twice),
        lambda: anext(run.as_completed("order", *twice)),
        lambda: run.first_completed("a", Task("a", runs.does("a"))),
        lambda: run.first_completed("race"),
    ):
        with pytest.raises(ConfigError):
            await use()
    assert await runs.step.kinds() == ["claim"]
    assert await run.parallel() == []


async def test_a_halt_waits_for_its_siblings_and_outranks_their_failures(runs):
    run = await runs.holder("pauses")
    gates = Gates(runs, "slow")
    running = asyncio.create_task(
        run.parallel(
            Task("charge", runs.does("charge", TimeoutError())),
            gates.task("slow"),
            Task("fails", runs.does("fails", ValueError())),
            Task("last", runs.does("last")),
            limit=2,
        )
    )
    await gates.all_entered()
    await gates.recorded("last")
    assert not running.done()
    gates.open()
    halt = await outcome(running)
    assert isinstance(halt, ResumeHalt)
    assert halt.subject == runs.key("charge")
    records = await runs.step.records()
    assert (records[-1].kind, records[-1].subjects) == ("pause", [runs.key("charge")])
    assert [await runs.told(name) for name in ("slow", "fails", "last")] == [
        ["start", "value"],
        ["start", "failed"],
        ["start", "value"],
    ]


async def test_a_fence_outranks_everything_and_no_further_task_starts(runs):
    run = await runs.holder("pauses")
    gates = Gates(runs, "a")
    running = asyncio.create_task(run.parallel(gates.task("a"), Task("b", runs.does("b")), limit=1))
    await gates.all_entered()
    await runs.step.open(dispatch=9, worker="kernel 9")
    gates.open()
    assert isinstance(await outcome(running), Fenced)
    assert runs.starts == ["a"]


async def test_a_step_resolved_as_failed_is_among_the_failures(runs):
    run = await runs.holder()
    await outcome(run.step("a", runs.does("a", EOFError())))
    declined = StatedOutcome("failed", "ann", error=ErrorInfo(type="Declined", message="no"))
    await run._runtime.resolve("a", declined)
    with pytest.raises(ExceptionGroup) as caught:
        await run.parallel(Task("a", runs.does("a")), Task("b", runs.does("b")))
    (error,) = caught.value.exceptions
    assert isinstance(error, ToolError)


async def test_cancelling_the_run_records_each_task_first(runs):
    run = await runs.holder("pauses")
    gates = Gates(runs, "a", "b")
    running = asyncio.create_task(run.parallel(gates.task("a"), gates.task("b", "safe"), limit=0))
    await gates.all_entered()
    await run._runtime.cancel()
    assert {type(each) for each in (await outcome(running)).exceptions} == {asyncio.CancelledError}
    assert gates.cut == {"a", "b"}
    assert await runs.told("a") == ["start", "unknown"]


async def test_after_a_crash_the_finished_task_is_kept_the_safe_one_runs_and_the_unsafe_one_is_unknown(runs):
    run = await runs.holder("pauses")
    gates = Gates(runs, "done", "safe", "unsafe")
    tasks = [gates.task("done"), gates.task("safe", "safe"), gates.task("unsafe")]
    with dies_at("inside_step", "unsafe"):
        running = asyncio.create_task(run.parallel(*tasks))
        await gates.all_entered()
        gates.open("done")
        await gates.recorded("done")
        gates.open("unsafe")
        assert isinstance(await outcome(running), Dies)
    assert await runs.told("unsafe") == ["start"]
    gates.open()
    run = await runs.holder("pauses")
    halt = await outcome(run.parallel(*tasks))
    assert isinstance(halt, ResumeHalt)
    assert halt.subject == runs.key("unsafe")
    assert runs.starts.count("done") == runs.starts.count("unsafe") == 1
    assert runs.starts.count("safe") == 2
    assert await runs.told("safe") == ["value"]


async def test_a_gather_of_three_steps_is_resumed_with_the_sleeps_reversed(runs):
    names = ["a", "b", "c"]
    for seed in range(5):
        runs = Runs(runs.step.connection)
        rng = random.Random(seed)
        delays = {name: rng.random() / 100 for name in names}

        def function(name, *delay, runs=runs):
            delay = list(delay)  # a captured list does not identify the function

            async def waits():
                runs.starts.append(name)
                await asyncio.sleep(*delay)
                return name.upper()

            return waits

        with dies_at("after_step_value", nth=2):
            run = await runs.holder()
            steps = [run.step(name, function(name, delays[name]), replay="safe") for name in names]
            results = await asyncio.gather(*steps, return_exceptions=True)
        assert any(isinstance(result, Dies) for result in results)
        kept = [record.name for record in await runs.step.records() if isinstance(record, StepValue)]
        run = await runs.holder()
        steps = [run.step(name, function(name, 0.01 - delays[name]), replay="safe") for name in names]
        assert await asyncio.gather(*steps) == ["A", "B", "C"]
        assert len(kept) >= 2
        assert sorted(runs.starts[3:]) == sorted(set(names) - set(kept))
        await runs.step.audit()


async def test_the_first_that_completes_wins_and_safe_losers_are_cancelled(runs):
    run = await runs.holder("pauses")
    gates = Gates(runs, "a", "b", "c")
    running = asyncio.create_task(run.first_completed("race", *(gates.task(name, "safe") for name in "abc")))
    await gates.all_entered()
    gates.open("b")
    assert await running == Completed("b", "B")
    assert gates.cut == {"a", "c"}
    assert [await runs.told(name) for name in ("a", "b", "c", "race")] == [[], ["value"], [], ["value"]]


async def test_unsafe_losers_run_to_their_end_are_recorded_and_waited_for(runs):
    run = await runs.holder("pauses")
    gates = Gates(runs, "a", "b", "c")
    running = asyncio.create_task(
        run.first_completed("race", gates.task("a"), gates.task("b", "safe"), gates.task("c", result=ValueError()))
    )
    await gates.all_entered()
    gates.open("b")
    await gates.recorded("race")
    gates.open("c")
    await gates.recorded("c")
    assert not running.done()
    gates.open("a")
    assert await running == ("b", "B")
    assert gates.cut == set()
    assert [await runs.told(name) for name in "abc"] == [["start", "value"], ["value"], ["start", "failed"]]


@pytest.mark.rule("races-keep-their-winner")
@pytest.mark.parametrize("failpoint", [("after_step_value", "race"), ("after_step_value", "b")])
async def test_the_recorded_winner_wins_again_after_a_crash(runs, failpoint):
    run = await runs.holder()
    gates = Gates(runs, "a", "b")
    with dies_at(*failpoint):
        running = asyncio.create_task(run.first_completed("race", gates.task("a", "safe"), gates.task("b", "safe")))
        await gates.all_entered()
        gates.open("b")
        assert isinstance(await outcome(running), Dies)
    gates.open()
    run = await runs.holder()
    winner = await run.first_completed("race", gates.task("a", "safe"), gates.task("b", "safe"))
    assert winner == ("b", "B")
    assert await run.step(f"after {winner.name}", runs.does("next")) == "next"
    assert runs.starts.count("b") == 1


async def test_a_task_that_fails_does_not_win_and_if_all_fail_so_does_the_race(runs):
    run = await runs.holder()
    fails = Task("a", runs.does("a", ValueError()))
    assert await run.first_completed("race", fails, Task("b", runs.does("b"))) == ("b", "b")
    with pytest.raises(ExceptionGroup) as caught:
        await run.first_completed("again", fails, Task("c", runs.does("c", KeyError()), replay="safe"))
    assert [type(error) for error in caught.value.exceptions] == [ValueError, KeyError]
    assert await runs.told("again") == []


async def test_an_unsafe_loser_that_crashed_is_still_accounted_for(runs):
    run = await runs.holder()
    gates = Gates(runs, "a", "b")
    with dies_at("inside_step", "a"):
        running = asyncio.create_task(run.first_completed("race", gates.task("a"), gates.task("b")))
        await gates.all_entered()
        gates.open("b")
        await gates.recorded("race")
        gates.open("a")
        assert isinstance(await outcome(running), Dies)
    for _ in range(2):
        run = await runs.holder("pauses")
        halt = await outcome(run.first_completed("race", gates.task("a"), gates.task("b")))
        assert isinstance(halt, ResumeHalt)
        assert halt.subject == runs.key("a")
    run = await runs.holder("in_place")
    await run._runtime.resolve("a", StatedOutcome("did_not_happen", "ann"))
    assert await run.first_completed("race", gates.task("a"), gates.task("b")) == ("b", "B")
    assert runs.starts.count("a") == 1, "the race is over: nothing starts any more"


async def test_tasks_are_yielded_in_completion_order_and_a_replay_sees_the_same_order(runs):
    run = await runs.holder("pauses")
    gates = Gates(runs, "a", "b", "c")
    tasks = [gates.task(name) for name in "abc"]
    seen = []

    async def consume(run):
        async for done in run.as_completed("order", *tasks):
            seen.append(done)

    running = asyncio.create_task(consume(run))
    await gates.all_entered()
    for name in "cab":
        gates.open(name)
        await gates.recorded(name)
    await running
    order = [("c", "C"), ("a", "A"), ("b", "B")]
    assert seen == order
    (record,) = [r for r in await runs.step.records() if isinstance(r, StepValue) and r.name == "order"]
    assert record.value == ["c", "a", "b"]
    seen.clear()
    await consume(await runs.holder())
    assert seen == order
    assert len(runs.starts) == 3


async def test_a_crash_between_two_completions_keeps_their_order(runs):
    run = await runs.holder()
    gates = Gates(runs, "a", "b", "c")
    tasks = [gates.task(name, "safe") for name in "abc"]
    order = run.as_completed("order", *tasks)
    gates.open("c")
    assert await anext(order) == ("c", "C")
    gates.open("b")
    await gates.recorded("b")
    gates.open("a")
    run = await runs.holder()  # the first holder may be fenced before or after `a` is stored: both orders are valid
    seen = [done.name async for done in run.as_completed("order", *tasks)]
    assert seen[:2] == ["c", "b"]
    assert sorted(seen) == ["a", "b", "c"]
    assert seen == [done.name async for done in (await runs.holder()).as_completed("order", *tasks)]


async def test_tasks_finish_and_are_recorded_if_the_caller_stops_iterating(runs):
    run = await runs.holder("pauses")
    gates = Gates(runs, "a", "b")
    gates.open("a")
    async for done in run.as_completed("order", gates.task("a"), gates.task("b")):
        assert done.name == "a"
        break
    gates.open()
    await run._runtime.idle()
    assert await runs.told("b") == ["start", "value"]


async def test_failures_are_raised_after_all_results_are_yielded(runs):
    run = await runs.holder()
    order = run.as_completed("order", Task("a", runs.does("a", ValueError())), Task("b", runs.does("b")))
    assert await anext(order) == ("b", "b")
    with pytest.raises(ExceptionGroup) as caught:
        await anext(order)
    assert [type(error) for error in caught.value.exceptions] == [ValueError]


async def test_a_halt_among_completions_pauses_once_the_others_have_ended(runs):
    run = await runs.holder("pauses")
    seen = []

    async def consume():
        tasks = [Task("a", runs.does("a", EOFError())), Task("b", runs.does("b"))]
        async for done in run.as_completed("order", *tasks):
            seen.append(done.name)

    assert isinstance(await outcome(consume()), ResumeHalt)
    assert seen == ["b"]
    assert (await runs.step.records())[-1].subjects == [runs.key("a")]


@pytest.mark.parametrize("how", ["parallel", "first_completed", "as_completed", "within a step"])
async def test_tasks_failed_names_the_failures_and_keeps_the_other_values(runs, how):
    run = await runs.holder()
    errors = {"a": ValueError("a"), "c": ExceptionGroup("two", [KeyError("c"), ValueError("c")])}
    values = {} if how == "first_completed" else {"b": "b"}
    tasks = [Task(name, runs.does(name, errors.get(name)), replay="safe") for name in sorted(errors | values)]

    async def in_order():
        return [done async for done in run.as_completed("order", *tasks)]

    ways = {
        "parallel": lambda: run.parallel(*tasks),
        "first_completed": lambda: run.first_completed("race", *tasks),
        "as_completed": in_order,
        "within a step": lambda: run.step("all", lambda: run.parallel(*tasks), replay="safe"),
    }
    with pytest.raises(ExceptionGroup, match=rf"2 of {len(tasks)} tasks failed \('a', 'c'\)") as caught:
        await ways[how]()
    seen = []
    try:
        raise caught.value
    except* KeyError as some:
        seen.append((list(some.failed), some.values))
    except* ValueError as some:
        seen.append((list(some.failed), some.values))
    assert seen == [(["c"], values), (["a", "c"], values)]
    assert same(caught.value.failed["a"], errors["a"])


async def test_return_exceptions_returns_errors_in_place_of_values(runs):
    tasks = Task("a", runs.does("a", KeyError("a"))), Task("b", runs.does("b"))
    assert repr(await (await runs.holder()).parallel(*tasks, return_exceptions=True)) == "[KeyError('a'), 'b']"
