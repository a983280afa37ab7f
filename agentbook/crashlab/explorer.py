"""`explore`: inject a fault at every point of a run, resume the run, and test an invariant.

A run without a fault lists the failpoints that it passes. Each of them then gets a new run, in a child process that is
killed or stalled there, and a second process that resumes it. This process runs only the engine and the user's check.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import os
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from difflib import get_close_matches
from typing import Any

from agentbook.agents.authoring import BaseAgent, Runnable
from agentbook.agents.authoring.agents import SubAgent
from agentbook.base.errors import AgentbookError, ConfigError, UsageError
from agentbook.base.failpoints import Reached
from agentbook.base.ids import listed_names
from agentbook.base.wrappers import ForeignAgent
from agentbook.book import Book, Run
from agentbook.book.commands import operations
from agentbook.book.initial_state import InitialState
from agentbook.book.reading.export import loaded, read_tree_with_state
from agentbook.book.reading.outcome import until_done_or_asking
from agentbook.book.run import execute
from agentbook.book.starting import check_startable
from agentbook.crashlab.faults import Fault, parse_fault
from agentbook.crashlab.fork_server import fork, send_json
from agentbook.crashlab.pickling import pickled
from agentbook.crashlab.processes import HolderProcess, environment_variables, scratch_book, where
from agentbook.crashlab.trial_worker import Job, log_file
from agentbook.crashlab.trials import CallsByName, Exploration, Trial, progress
from agentbook.durable.runs import storage
from agentbook.durable.runs.pending_items import Waiting
from agentbook.jetstream.client.connection import Connection
from agentbook.models.model import current_answering
from agentbook.views.untrusted_text import gist

_POLL_SECONDS = 0.02
_ACK_WAIT_SECONDS = 2.0

_SKIPPED = ("after_append", "after_save", "after_timers")
"""``after_append`` repeats the named failpoints, and no call can tell the others from their neighbours."""

_STALLS = (
    "after_claim",
    "after_intent",
    "inside_tool",
    "after_step_attempt",
    "inside_step",
    "after_step_value",
    "after_timer_fired",
    "after_saga_failed",
    "after_compensated",
)
"""Where a woken worker runs user code or has a late result. Elsewhere it is fenced first, so a stall equals a crash."""

_EXPECTED = ("halt", "question", "approval")
"""The kinds of `Waiting` in which a correct run may stop after a fault."""


def explore(
    what: Runnable | ForeignAgent,
    input: object = None,  # noqa: A002 - the standard term
    *,
    check: Callable[[Trial], object],
    state: Mapping[str, object] | None = None,
    reset: Callable[[], object] | None = None,
    stand_ins: Mapping[str, object] | None = None,
    live: Iterable[str] | bool = (),
    answer: Callable[[Waiting], object] | None = None,
    at: Iterable[str] = (),
    timeout: float = 60.0,
) -> Exploration:
    """Kill or stall a run at every point, resume it, and test an invariant. **This executes the code dozens of times.**

    Every tool and step that is not read-only needs a stand-in, or must be named in `live`. Model requests and code
    outside steps always run for real. The runs use a temporary book and child processes, so `check` can see effects in
    files or services, but not in this process's variables.

    A trial is a counterexample if `check` fails, if the run halts with an error such as a non-deterministic replay, or
    if it exceeds `timeout`. A run that waits for the user, as after an unknown outcome, is checked as it is.

    Args:
        what: The agent or workflow.
        input: The input of each run.
        check: The invariant. It receives each `Trial`, and fails by raising or by returning a false value except None.
        state: The variables and files that each run starts with, as in `Book.start`.
        reset: Called before each run, to clear the effects of the previous one.
        stand_ins: Replacements by the name of a tool or step: a function with the same parameters, or a value to
            return. The declaration (`replay`, approval) stays. ``NAME.reconcile`` and ``NAME.undo`` replace a
            reconciler and a compensation.
        live: The names of the tools and steps that may run for real; or True for all, without stand-ins.
        answer: Receives each question or approval, and returns the answer or True to approve. Without it, a run stops
            at the first.
        at: Only these points, each as ``FAILPOINT[@ITERATION][:TOOL]``.
        timeout: The maximum seconds for each wait for a run, including its sleeps.

    Raises:
        UsageError: A tool or step has neither a stand-in nor permission, and was not called; or `check` cannot see
            any effect, or counts an unknown name.
        ConfigError: `what` cannot be pickled, a stand-in is also live, or `at` matches no point.
        AgentbookError: A child process exited unexpectedly.

    Example:
        >>> def test_a_refund_is_paid_at_most_once():
        ...     result = crashlab.explore(
        ...         agent, "Refund order 42.", stand_ins={"refund": "ok"}, check=lambda t: t.executed["refund"] <= 1
        ...     )
        ...     assert result, str(result)
    """
    what = check_startable(what)
    _ = what.code  # fingerprint it here, where cell sources are available
    allowed = live if isinstance(live, bool) else frozenset(listed_names("live", live, accepts_one=True))
    job = Job(what, input, InitialState.of(what, state), dict(stand_ins or {}), allowed, current_answering().set_up)
    both = [name for name in listed_names("stand_ins", job.stand_ins.keys()) if job.allows(name)]
    if both:
        raise ConfigError(f"{both[0]} has a stand-in and is also live. List in live= only what may run for real.")
    tools = {name for name, _ in _tools(what)}
    effects = [name for name, read_only in _tools(what) if not read_only]
    refused = [name for name in effects if name not in job.stand_ins and not job.allows(name)]
    if refused:
        raise _refusal(refused, [name for name in job.stand_ins if name.partition(".")[0] not in tools])
    wanted = list(map(parse_fault, listed_names("at", at, accepts_one=True)))
    result = Exploration(what.name)
    serialized = pickled(job, what.name)
    settings = where(None, None)[0].replace(ack_wait=_ACK_WAIT_SECONDS, heartbeat=None)
    with progress(result, _notice(job)) as update, scratch_book(settings) as book:
        explorer = Explorer(book, serialized, check, reset, answer, timeout)
        result.trials.append(explorer.trial("trial-0", None))
        _check_sees_effects(check)
        _check_counts_known_names(result, job, tools)
        faults: list[Fault] = []
        if not result.counterexamples:
            faults = _faults(explorer.logged("trial-0", "reached"), wanted)
        for number, fault in enumerate(faults, 1):
            update(len(faults) + 1)
            result.trials.append(explorer.trial(f"trial-{number}", fault))
            _check_counts_known_names(result, job, tools)
        update(len(result.trials))
    return result


def _tools(what: Runnable) -> Iterable[tuple[str, bool]]:
    """Yield each tool's name, and whether it is read-only. Steps are only known when they are called."""
    if not isinstance(what, BaseAgent):
        return
    for tool in what.tools:
        if isinstance(tool, SubAgent):
            yield from _tools(tool.agent)
        else:
            yield tool.name, tool.read_only


def _refusal(names: list[str], unmatched: Iterable[str] = ()) -> UsageError:
    hint = ""
    for typo in unmatched:
        near = get_close_matches(typo, names, 1)
        if near:
            hint += f" The stand-in {typo!r} matches no tool. Did you mean {near[0]!r}?"
    stand_ins = ", ".join(f"{name!r}: …" for name in names)
    return UsageError(
        f"Exploring crashes would call {', '.join(names)} dozens of times, with real effects. Replace each by a "
        f"function or a value with stand_ins={{{stand_ins}}}, or allow the real calls with live={names!r}. (In "
        f"%crash explore: --stand-ins DICT, --live NAMES.) Read-only tools and steps need neither.{hint}"
    )


def _notice(job: Job) -> str:
    live: list[str] = []
    if isinstance(job.live, frozenset):
        live = sorted(job.live)
    elif job.live:
        live = ["every tool and step"]
    real = ", ".join([*live, "model requests", "read-only calls", "code outside steps"])
    replaced = f" Replaced by stand-ins: {', '.join(job.stand_ins)}." if job.stand_ins else ""
    return f"This runs {job.what.name} many times, once for each fault. Executed for real each time: {real}.{replaced}"


def _check_sees_effects(check: Callable[[Trial], object]) -> None:
    """Refuse a check that reads an empty collection of this process: "at most once" would hold for any code."""
    if not inspect.isfunction(check):
        return
    variables = inspect.getclosurevars(check)
    for name, value in {**variables.globals, **variables.nonlocals}.items():
        if isinstance(value, list | dict | set) and not value:
            raise UsageError(
                f"The check reads `{name}`, which is still empty after a run. Tools run in child processes, and change "
                "only their own copies of a variable. Write the effects to a file, or count with trial.executed[NAME]."
            )


def _check_counts_known_names(result: Exploration, job: Job, tools: set[str]) -> None:
    """Refuse a check that counts a name that can never be executed: "at most once" would hold for any code."""
    known = tools.union(job.stand_ins, *(trial.executed for trial in result.trials))
    for name in sorted(result.trials[-1].executed.misses - known, key=str):
        if not (job.allows(name) or job.allows(str(name).rpartition(".")[0])):
            raise UsageError(
                f"The check reads trial.executed[{name!r}], but no tool or step of that name is counted. The known "
                f"names are: {', '.join(sorted(known)) or 'none'}. If it is a step that this run did not reach, give "
                "it a stand-in or name it in live=."
            )


def _faults(reached: list[list[Any]], wanted: list[Fault]) -> list[Fault]:
    points = [point for point in reached if point[0] not in _SKIPPED]
    faults: list[Fault] = []
    for name, iteration, subject, nth in points:
        if not wanted or any(fault.matches(Reached(name, iteration, subject)) for fault in wanted):
            crash = Fault(name, "crash", iteration, subject, nth)
            faults.append(crash)
            if name in _STALLS:
                faults.append(replace(crash, kind="stall"))
    if not faults:
        names = dict.fromkeys(f"{name}:{subject}" if subject else name for name, _, subject, _ in points)
        raise ConfigError(f"No point of the run matches at=. Its points are: {', '.join(names)}.")
    return faults


@dataclass(frozen=True, slots=True)
class Explorer:
    """Executes trials in a scratch book. `job` is the pickled `Job`, and the other fields are as in `explore`."""

    book: Book
    job: str
    check: Callable[[Trial], object]
    reset: Callable[[], object] | None
    answer: Callable[[Waiting], object] | None
    timeout: float

    def trial(self, run_id: str, fault: Fault | None) -> Trial:
        if self.reset is not None:
            self.reset()
        run = Run(self.book, run_id)
        reached = fault is None
        with ExitStack() as children:
            worker = first = children.enter_context(self._worker(run_id, fault))
            problem = self._wait(run, first)
            if not problem:
                self._finish(run, first)  # the last failpoints follow the end of the run
            if first.state in ("killed", "stalled"):
                worker = children.enter_context(self._worker(run_id, None, resume=True))
                reached = True
                problem = self._wait(run, worker)
            if first.state == "stalled":
                first.wake()
                self._finish(run, first)
                problem = problem or self._wait(run, worker)  # a late result may have resolved a halt
            if worker is not first and not problem:
                self._finish(run, worker)
        executed = CallsByName(name for (name,) in self.logged(run_id, "executed"))
        core = self.book.core
        whole = loaded(core.call(read_tree_with_state, run_id))  # the book is deleted later
        trial = Trial(fault, reached, executed, whole.status, whole, run.timeline)
        return replace(trial, problem=self._violation(trial) or problem)

    def logged(self, run_id: str, kind: str) -> list[list[Any]]:
        path = log_file(self.book.settings, run_id)
        if not path.exists():
            return []
        entries = map(json.loads, path.read_text("utf-8").splitlines())
        return [entry[1:] for entry in entries if entry[0] == kind]

    def _worker(self, run_id: str, fault: Fault | None, *, resume: bool = False) -> HolderProcess:
        settings = self.book.settings
        # A tool that opens a book gets the scratch book, too.
        environment = environment_variables() | {"AGENTBOOK_URL": "", "AGENTBOOK_DIR": str(settings.dir)}
        if fault is not None and fault.kind == "stall":
            settings = settings.replace(concurrency=1)  # as in `holder`
        output = settings.dir / f"{run_id}-{resume}.txt"
        output.touch()
        process = fork(environment, "agentbook.crashlab.trial_worker")
        trial = pickled((settings, run_id, fault, resume), run_id)
        send_json(process, {"job": self.job, "trial": trial, "error_file": str(output)})
        return HolderProcess(process, fault, output)

    def _wait(self, run: Run, worker: HolderProcess) -> str:
        """Wait until the fault triggers, or the run ends or needs the user. Return what is wrong, if anything."""
        deadline = time.monotonic() + self.timeout
        while True:
            stopped = self.book.core.service.submit(_until_stopped(self.book.core.connection, run.id))
            try:
                while not stopped.done():
                    if worker.wait_changed(_POLL_SECONDS) != "running":
                        self._check_exit(run, worker)
                        return ""
                    if time.monotonic() > deadline:
                        return f"the run was still {run.status} after timeout={self.timeout:g} s"
                stopped.result()
            finally:
                stopped.cancel()
            pending = [item for item in run.pending(0) if item.kind != "unknown"]
            broken = [item for item in pending if item.kind not in _EXPECTED]
            if broken:
                return f"the run halted: {gist(broken[0].cause, 400)}"
            asked = [item for item in pending if item.kind != "halt"]
            if not asked or self.answer is None:
                return ""
            if asked[0].kind == "approval":
                execute(run, operations.decide, asked[0].subject, bool(self.answer(asked[0])))
            else:
                execute(run, operations.answer, asked[0].subject, self.answer(asked[0]))

    def _finish(self, run: Run, worker: HolderProcess) -> None:
        """Let a running worker end its turn and exit, unless its fault triggers first."""
        if worker.state == "running" and worker.process.stdin is not None:
            with suppress(BrokenPipeError):
                os.write(worker.process.stdin.fileno(), b".")
            worker.wait_changed(self.timeout)
        self._check_exit(run, worker)

    def _check_exit(self, run: Run, worker: HolderProcess) -> None:
        refused = self.logged(run.id, "refused")
        if refused:
            raise _refusal(refused[0])
        if worker.process.poll() and (worker.state == "ended" or worker.fault is None):
            reason = " ".join(worker.fatal_error.strip().splitlines()[-1:]) or f"exit code {worker.process.poll()}"
            raise AgentbookError(f"A process of the exploration exited unexpectedly: {reason}")

    def _violation(self, trial: Trial) -> str:
        try:
            verdict = self.check(trial)
        except Exception as error:  # noqa: BLE001 - user code: whatever it raises is its verdict
            return f"the check raised {type(error).__name__}: {gist(str(error), 400)}".removesuffix(": ")
        if inspect.iscoroutine(verdict):
            verdict.close()
            raise ConfigError("check must be a plain function, not an async one.")
        if verdict is None or verdict:
            return ""
        return f"the check returned {verdict!r}"


async def _until_stopped(connection: Connection, run: str) -> None:
    while await storage.load(connection, run) is None:  # noqa: ASYNC110 - another process creates the run
        await asyncio.sleep(_POLL_SECONDS)
    await until_done_or_asking(connection, run)
