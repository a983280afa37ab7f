"""Whatever happens at a call, the state at each position is what plain Python leaves after the calls that count.

`support/state_histories.py` has the plans and the oracle. A failure prints the plan. ``SEED=…`` repeats it.
"""

import os
import pprint
from contextlib import ExitStack
from dataclasses import replace

import psutil
import pytest
from support import state_probes, tiers
from support.commands import preloaded
from support.deadlines import DEADLINE, NEVER
from support.processes import wait_until
from support.state_histories import (
    DRIVERS,
    FILES,
    Generator,
    Oracle,
    calls_for,
    initial_variables,
    input_for,
    steps_of,
    with_steps,
    write_initial_files,
)
from support.stateful_agents import stored_digests

import agentbook
from agentbook import ToolCall, crashlab
from agentbook.book.commands import operations
from agentbook.book.run import execute
from agentbook.crashlab import Fault

COUNT = int(os.environ.get("STATE_HISTORIES") or tiers.times(5))
SEEDS = [int(os.environ["SEED"])] if os.environ.get("SEED") else range(3, 3 + COUNT)
"""In the plans of the first seeds, the Python tool runs again after it has raised."""

OWN_TOOLS = ("change", "pay", "helper")
CASTS = [
    ("agent", ("python", "python", "python", *OWN_TOOLS), 4),
    ("pydantic-ai", ("python", "change", "change", "pay"), 4),
    ("agent", ("change", *OWN_TOOLS), 4),
    ("pydantic-ai-helper", ("python", "helper", *OWN_TOOLS), 2),
]
"""The driver, the tools and the number of calls of a plan, by its seed."""

POINTS = ("after_intent", "halfway", "inside_tool", "after_result")
"""Where a worker stops. At ``inside_tool`` the call's values are stored, and its result is not."""


class Trial:
    """One plan, with the user's values and the runs that follow it."""

    def __init__(self, settings, folder, seed, driver, tools, calls):
        self.generator = Generator(seed, tools)
        self.plan = self.generator.plan(calls)
        self.steps = steps_of(self.plan)
        pprint.pprint(self.plan, width=120)
        self.seed = seed
        self.driver = driver
        self.agent = DRIVERS[driver]()
        self.traps = folder / "traps"
        self.traps.mkdir()
        self.folder = folder / "mine"
        write_initial_files(self.folder)
        self.variables = initial_variables()
        self.book = agentbook.open(settings=settings.replace(ack_wait=NEVER))
        self.runs = {}
        """The runs that are not purged. A fork has the position of its call."""

    def start(self, plan, count=1, **options):
        state = {**self.variables, "count": count, **agentbook.files(self.folder)}
        run = self.book.start(self.agent, input_for(plan, self.traps), state=state, **options)
        self.runs[run.id] = None
        return run

    def stop_a_worker_at_every_call(self, kind):
        """Follow the plan with one worker for each fault, and one that finishes."""
        faults = self.faults(kind)
        interrupted = [step.position for step, point in faults if step.tool == "pay" and point != "after_result"]
        oracle = Oracle(self.plan, interrupted=interrupted)
        run = self.start(self.plan, run_id=kind)
        with ExitStack() as workers:
            zombie = repeated = None
            for step, point in faults:
                print(kind, step.position, point)
                worker = workers.enter_context(self.worker(run, kind, step, point, repeats=step.tool == repeated))
                assert worker.wait_changed(DEADLINE) == {"crash": "killed", "stall": "stalled"}[kind]
                if kind == "crash":  # `calls` would wait a second for a stalled holder
                    call = run.calls().find(step.position)
                    assert (call.end is not None) == (point == "after_result"), "the worker stopped elsewhere"
                self.wake(zombie)
                zombie = worker if kind == "stall" else None
                repeated = step.tool if step.tool != "pay" and point != "after_result" else None
            workers.enter_context(self.worker(run))
            run.wait(DEADLINE)
            self.wake(zombie)
        check(run, oracle)

    def faults(self, kind):
        """Return the faults in order. A safe call is killed at several points. Otherwise the points take turns."""
        faults = []

        def add(plan):
            for step in (step for reply in plan for step in reply):
                points = [point for point in POINTS if point != "halfway" or step.tool != "helper"]
                if step.raises and self.is_adapted(step):
                    points.remove("after_result")  # an adapter has no failpoint after an error
                turn = self.seed // len(CASTS) + self.steps.index(step) + (kind == "stall")
                if kind == "stall" or step.tool == "pay":
                    points = [points[turn % len(points)]]
                elif step.tool == "python":  # each worker then starts a kernel, which takes a second
                    points = points[turn % 2 :: 2]
                faults.extend((step, point) for point in points if point == "after_intent")
                add(step.replies)
                faults.extend((step, point) for point in points if point != "after_intent")

        add(self.plan)
        return faults

    def is_adapted(self, step):
        return self.driver == "pydantic-ai" or (self.driver == "pydantic-ai-helper" and "/" in step.position)

    def worker(self, run, kind="", step=None, point="", *, repeats=False):
        """Start a worker that takes the run over, and stops at a point of a call. It `repeats` one of the same tool."""
        fault = None
        if step is not None and (point == "after_intent" or step.tool == "helper"):
            # An adapter also passes `after_intent` when it runs an interrupted call again.
            fault = Fault(point, kind, tool=step.tool, nth=2 if repeats and self.is_adapted(step) else 1)
        environment = {"DRIVER": self.driver, "TRAPS": str(self.traps)}
        settings = self.book.settings.replace(concurrency=1)  # so that a stalled worker receives no task
        if run.journal():
            execute(run, operations.resume, force=True, remote=True)
        if step is not None and fault is None:
            name = {"crash": "SIGKILL", "stall": "SIGSTOP"}[kind]
            environment["TRAP"] = f"{step.position} {point} {name}"
        serves = "support.agents.trapped_analyst:agent"
        return crashlab.holder(serves, engine=False, settings=settings, fault=fault, environment=environment)

    def wake(self, zombie):
        """Let a stalled worker continue until it finds that it has lost the run."""
        if zombie is None:
            return
        left = self.traps / f"left-{zombie.pid}"
        left.unlink(missing_ok=True)
        zombie.wake()
        wait_until(left.exists)
        zombie.end()

    def reopen(self, **options):
        self.book.close()
        self.book = agentbook.open(settings=self.book.settings, **options)

    def kill_the_python_process(self):
        python = [step for step in self.steps if step.tool == "python"]
        for dying in filter(None, (python[::2], python[1::2])):
            plan = with_steps(self.plan, *(replace(step, dies=True) for step in dying))
            check(self.start(plan), Oracle(plan))

    def fork_at_every_call(self):
        """Check the run without faults, its forks and a new try. Then purge the others, and check them again."""
        run = self.start(self.plan, cell="analysis")
        oracle = Oracle(self.plan)
        check(run, oracle)
        new_try = approved(self.start(self.plan, count=2, cell="analysis"))
        oracles = {new_try.id: Oracle(self.plan, count=2)}
        for step in self.steps:
            oracles[self.fork(run, step, at=step.position)] = oracle
            if step.tool != "helper":
                plan = with_steps(self.plan, self.generator.step(step.position))
                oracles[self.fork_with_the_reply_of(plan, run, step)] = Oracle(plan)
                copy = self.fork(run, step, at=step.position, value="edited")
                oracles[copy] = edited(self.plan, step)
        self.check_alone(oracles)
        self.check_alone({copy: oracles[copy]})  # it has executed no call, so it has stored no value itself

    def check_alone(self, oracles):
        """Check some runs after all others were purged, in a book that has no value in its cache."""
        self.purge_except(oracles)
        self.reopen()
        for run_id, oracle in oracles.items():
            check(self.book.get(run_id), oracle, at=self.runs[run_id])

    def purge_except(self, kept):
        for run_id in self.runs.keys() - kept:
            self.book.purge(run_id)
            del self.runs[run_id]

    def fork(self, run, step, **change):
        fork = run.fork(f"fork{len(self.runs)}", code=self.agent, live=["pay"], **change)
        print(fork.id, change["at"], *change)
        fork.wait(DEADLINE)
        self.runs[fork.id] = step.position
        return fork.id

    def fork_with_the_reply_of(self, plan, run, step):
        turn = step.position.rpartition(".")[0]
        reply = [each for each in steps_of(plan) if each.position.rpartition(".")[0] == turn]
        calls = [ToolCall(name, arguments) for name, arguments in calls_for(reply, self.traps)]
        return self.fork(run, step, at=f"{turn}.0", value=calls)

    def check_nothing_is_left(self):
        self.purge_except(())
        assert stored_digests(self.book) == set()
        mine = state_probes.describe(self.variables, state_probes.files_in(self.folder))
        assert mine == state_probes.describe(initial_variables(), FILES)
        self.book.close()
        pids = {int(path.name.partition("-")[2]) for path in self.traps.glob("process-*")} - {os.getpid()}
        wait_until(lambda: not any(map(is_alive, pids)))


def edited(plan, step):
    """Return the oracle of a fork in which a call has another result, and the changes that it had."""
    oracle = Oracle(plan)
    oracle.positions[step.position] = replace(oracle.positions[step.position], status="completed", saw="edited")
    return oracle


def approved(run):
    """Allow a new try to repeat the unsafe calls, which now start from another state."""
    answered = set()
    while run.status not in ("completed", "failed"):
        for subject in {item.subject for item in run.pending(DEADLINE)} - answered:
            run.approve(subject)
            answered.add(subject)
    return run


def check(run, oracle, *, at=None):
    """Compare each call with the oracle, and the state at each position or only `at` one."""
    assert run.wait(DEADLINE) == "done"
    calls = run.calls()
    for position, expected in oracle.positions.items():
        where = f"{run.id} at {position}"
        call = calls.find(position)
        assert call.status == expected.status, f"{where}: {call.error}"
        assert expected.saw in str(call.error.message if call.error else call.output), where
        if at in (None, position):
            assert described(run.state_at(position)) == expected.state, where
        assert set(call.changed) - set(state_probes.CODE) == expected.changed, where
    assert described(run.state) == oracle.final
    assert run.check()


def described(state):
    files = {name: state[name] for name in state if name.startswith("./")}
    assert set(state) <= {*files, *state_probes.DATA, *state_probes.CODE}
    return state_probes.describe(state, files)


def is_alive(pid):
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.fixture
def new_trial(agentbook_settings, tmp_path):
    with ExitStack() as trials:

        def opened(seed, driver, tools, calls):
            adapter = ("agentbook.adapters.pydantic_ai.agent", "pydantic_ai.models.function")
            trials.enter_context(preloaded("pandas", *(() if driver == "agent" else adapter)))
            trial = Trial(agentbook_settings, tmp_path, seed, driver, tools, calls)
            trials.callback(lambda: trial.book.close())
            return trial

        yield opened


def play(trial):
    trial.fork_at_every_call()
    trial.kill_the_python_process()
    trial.reopen(worker=False)
    for kind in ("crash", "stall"):
        trial.stop_a_worker_at_every_call(kind)
    trial.check_nothing_is_left()


@pytest.mark.rule("state-follows-the-journal")
def test_a_short_plan_has_its_states_after_a_fault_at_every_call(new_trial):
    play(new_trial(8, "agent", OWN_TOOLS, 2))


@pytest.mark.nightly
@pytest.mark.parametrize("seed", SEEDS)
def test_generated_plans_have_their_states_after_a_fault_at_every_call(new_trial, seed):
    play(new_trial(seed, *CASTS[seed % len(CASTS)]))
