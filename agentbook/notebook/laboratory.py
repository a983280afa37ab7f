"""The ``%crash`` magic's faults, and the processes of the crash laboratory.

After ``%crash``, the next ``%%turn`` runs in a child process, which is killed or stalled at the failpoint.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import agentbook
from agentbook.agents.authoring import BaseAgent
from agentbook.agents.authoring.agents import Agent, SubAgent
from agentbook.agents.authoring.runnables import prepare
from agentbook.base.errors import AgentbookError, RunNotFound, UsageError
from agentbook.base.failpoints import SAGA_FAILPOINTS
from agentbook.base.notices import echo
from agentbook.book import Book, Run
from agentbook.book.commands import operations
from agentbook.book.initial_state import InitialState
from agentbook.book.run import execute
from agentbook.book.starting import check_startable
from agentbook.cell_identity.origin import acting_for, is_unattended
from agentbook.crashlab import Fault, HolderProcess, failpoints, holder
from agentbook.crashlab.faults import place
from agentbook.crashlab.processes import joining, temporary_file
from agentbook.durable.journal.records import TERMINAL
from agentbook.durable.runs.snapshots import Origin, Try
from agentbook.views.untrusted_text import visible

_START_SECONDS = 30.0
"""How long a process that has started may take to get a run."""
_SLOW_SECONDS = 5.0
_WOKEN_SECONDS = 10.0
_POLL_SECONDS = 0.05
_STATUS_POLL_SECONDS = 0.5
_ACTIVE = ("running", "rolling_back")
_TOOL_FAILPOINTS = ("after_intent", "inside_tool", "after_result", "inside_undo", "after_compensated")

_WAIT = "wait"
"""The only action before a pause. It has no button, so that a kill lands exactly at the failpoint."""


class Laboratory:
    """Tracks ``%crash`` in this kernel: the fault armed for the next ``%%turn``, and the child processes started."""

    def __init__(self) -> None:
        self.armed: Fault | None = None
        self._children: dict[str, HolderProcess] = {}
        self._reported: set[str] = set()

    def start(
        self,
        book: Book,
        agent: BaseAgent,
        run_input: object,
        run_id: str,
        fault: Fault,
        *,
        conversation: bool,
        as_try: Try | None,
        state: InitialState,
    ) -> Run:
        """Start or resume a run in a child process that has a fault installed.

        The child gets this kernel's `state`: its own copy of a value could have another digest, which is an edit.

        Raises:
            AgentbookError: The child did not take the run. The message includes its last error.
        """
        check_tool(agent, fault)
        self.end(run_id)
        # Otherwise this kernel might execute a turn itself, and the child would never reach the failpoint.
        book.core.service.call(_release, book, run_id, agent.name)
        previous_owner = _owner(book, run_id)
        child = holder(
            agent,
            engine=False,
            fault=fault,
            start=run_id,
            input=run_input,
            conversation=conversation,
            as_try=as_try,
            state=None if state.digest is None else state,
        )
        _await_owner(Run(book, run_id), child, previous_owner, report_in_cell)
        self._children[run_id] = child
        book.last_run = run_id
        how = "will be killed (SIGKILL)" if fault.kind == "crash" else "will be stopped (SIGSTOP)"
        echo(f"Process {child.pid} is executing run {run_id}, and {how} at {place(fault)}.")
        return Run(book, run_id)

    def settle(self, run: Run) -> None:
        """Wait for a run's fault to trigger before this kernel resumes the run."""
        try:
            self.wait_for_fault(run, _START_SECONDS, through_waits=False)
        except RunNotFound:
            self.end(run.id)  # the fault belongs to a closed book

    def watches(self, run: Run) -> bool:
        """Return whether a fault was injected into a run and its outcome has not been reported yet."""
        return run.id in self._children and run.id not in self._reported

    def wait_for_fault(self, run: Run, timeout: float, *, through_waits: bool = True) -> str | None:
        """Wait up to `timeout` seconds for a run's fault. Return a report the first time it is seen, else None.

        With `through_waits`, the child keeps a run that waits for an approval, an answer or a timer.
        """
        child = self._children.get(run.id)
        if child is None or child.fault is None or run.id in self._reported:
            return None
        deadline = time.monotonic() + timeout
        while child.state == "running" and _is_under_way(run, through_waits=through_waits):
            if time.monotonic() > deadline:
                return None
            child.wait_changed(_STATUS_POLL_SECONDS)
        report = _describe_outcome(run.id, child, child.fault)
        self._reported.add(run.id)
        if child.state == "running":  # the fault never triggered, so this kernel handles later inputs
            run.book.core.definitions.renew(run.id, resumed=True, begin=True, force=True)
        if child.state != "stalled":
            self.end(run.id)
        return report

    def wake(self) -> list[str]:
        """Wake the stalled processes, and describe the outcome for each."""
        return [self._wake(run, child) for run, child in list(self._children.items()) if child.state == "stalled"]

    def _wake(self, run_id: str, child: HolderProcess) -> str:
        outcome = _wake_until_fenced(Run(agentbook.current(), run_id), child)
        if outcome is None:
            return f"Process {child.pid} woke up and continues run {run_id}: no other process had taken it over."
        self.end(run_id)
        return f"Process {child.pid} woke up: {outcome}, because run {run_id} has a newer claim."

    def end_all(self) -> None:
        for run_id in list(self._children):
            self.end(run_id)

    def end(self, run_id: str) -> None:
        self._reported.discard(run_id)
        child = self._children.pop(run_id, None)
        if child is not None:
            child.end()


laboratory = Laboratory()


def report_in_cell(progress: str) -> None:
    if not is_unattended():  # the saved output must not depend on the machine's speed
        echo(progress)


def check_tool(agent: BaseAgent, fault: Fault) -> None:
    """Reject a fault at a tool that the agent lacks, because the run would have all its effects without stopping."""
    if fault.tool is None or fault.failpoint not in _TOOL_FAILPOINTS:
        return
    has_sub_agents = any(isinstance(tool, SubAgent) for tool in agent.toolbox.values())
    lists_all_tools = isinstance(agent, Agent) and not has_sub_agents
    if lists_all_tools and fault.tool not in agent.toolbox:
        tools = ", ".join(agent.toolbox) or "none"
        raise UsageError(f"Agent {agent.name} has no tool {fault.tool!r}, so nothing was started. Its tools: {tools}.")


def _is_under_way(run: Run, *, through_waits: bool) -> bool:
    status = run.status
    if status == "waiting" and through_waits:
        snapshot = run.book.core.snapshot_of(run.id)
        return snapshot is not None and not snapshot.awaits_message
    return status in _ACTIVE


async def _release(book: Book, run: str, agent: str) -> None:
    book.core.worker.known.release(run)
    book.core.worker.known.registered.pop(agent, None)


def _owner(book: Book, run: str) -> str | None:
    snapshot = book.core.snapshot_of(run)
    return None if snapshot is None else snapshot.book


def _describe_outcome(run: str, child: HolderProcess, fault: Fault) -> str:
    at = f"at {place(fault)}: {failpoints()[fault.failpoint]}"
    match child.state:
        case "killed":
            return (
                f"Process {child.pid} was killed (SIGKILL) {at}.\n"
                "Run this cell again, or use %resume, to resume the run in this kernel."
            )
        case "stalled":
            return (
                f"Process {child.pid} is stalled (SIGSTOP) {at}. It still believes that it holds the run.\n"
                "Take the run over with %resume --force, then wake the process with %crash wake."
            )
        case "ended":
            return f"Process {child.pid} exited unexpectedly: {child.fatal_error}"
        case _:
            return f"Run {run} did not reach {place(fault)}, so process {child.pid} was not interrupted."


def _await_start(child: HolderProcess, report: Callable[[str], None]) -> None:
    """Wait until a child has started or died, however long that takes. End the child if the user interrupts."""
    slow = time.monotonic() + _SLOW_SECONDS
    try:
        while child.is_starting and time.monotonic() < slow:
            time.sleep(_POLL_SECONDS)
        if child.is_starting:
            report(f"Process {child.pid} is still starting: it imports the agent's modules, or the machine is busy…")
        child.wait_started()
    except BaseException:
        child.end()
        raise


def _await_owner(run: Run, child: HolderProcess, previous_owner: str | None, report: Callable[[str], None]) -> None:
    """Wait until a child has taken a run, or raise `AgentbookError` with the reason why it has not."""
    _await_start(child, report)
    deadline = time.monotonic() + _START_SECONDS
    expired = False
    while _owner(run.book, run.id) == previous_owner:
        if expired:
            reason = child.fatal_error or _why_not_taken(child)
            child.end()
            raise AgentbookError(f"Process {child.pid} could not start run {run.id}: {reason}")
        time.sleep(_POLL_SECONDS)
        # Check for exit before reading the owner: the child may take the run and die between two polls.
        expired = child.process.poll() is not None or time.monotonic() > deadline


def _why_not_taken(child: HolderProcess) -> str:
    code = child.process.poll()
    if code is None:
        return "another process holds the run"
    return f"it exited with code {code} while it was starting, for example in an import or for lack of memory"


def _wake_until_fenced(run: Run, child: HolderProcess) -> str | None:
    """Wake a child, and describe how the fence stopped it. Return None if the fence did not."""
    refusals = run.book.core.refusals
    before = len(refusals.of(run.id))
    child.wake()
    deadline = time.monotonic() + _WOKEN_SECONDS
    while len(refusals.of(run.id)) == before:
        if time.monotonic() > deadline:
            return None
        time.sleep(_POLL_SECONDS)
    write = refusals.of(run.id)[before].what
    if write:
        return f"{write} was rejected by the fence"
    return "it found itself fenced"


@dataclass(frozen=True, slots=True)
class Plan:
    """What an experiment executes.

    Attributes:
        origin: The cell that the run belongs to.
        pauses: Whether the fault is a stall that only waits for the user, who then kills or continues the process.
        steer: A message that the user is invited to send during that pause.
        saga: Whether the run is a saga. It then ends with its answer or its rollback, and takes no follow-up.
    """

    agent: BaseAgent
    text: str
    origin: Origin
    fault: Fault | None
    pauses: bool = False
    steer: str | None = None
    saga: bool = False

    def __post_init__(self) -> None:
        check_startable(self.agent, saga=self.saga)
        if self.fault is None:
            return
        check_tool(self.agent, self.fault)
        if self.fault.failpoint in SAGA_FAILPOINTS and isinstance(self.agent, Agent) and not self.saga:
            raise UsageError(f"Only a saga reaches {self.fault.failpoint}, so nothing was started. Add --saga.")


class Experiment:
    """One run of the crash laboratory, and the processes that execute it in turn. All methods block.

    Args:
        report: Tells the user that a process is slow to start.

    Attributes:
        is_struck: Whether a process has been killed or frozen.
    """

    def __init__(self, run: Run, plan: Plan, report: Callable[[str], None]) -> None:
        prepare(plan.agent, run.book.core.redactor)  # reports a missing API key without a traceback from the child
        self.run = run
        self.plan = plan
        self.report = report
        self.is_struck = False
        self._book = run.book
        self._fault = plan.fault  # until the user has acted on it
        self._effects = temporary_file(self)
        self._processes: list[HolderProcess] = []
        self._has_ended = False
        self._outcome = ""
        self._paused_book = ""
        self._start_holder()

    @property
    def is_paused(self) -> bool:
        return self.plan.pauses and self._fault is not None and self._processes[-1].state == "stalled"

    def act(self, action: str) -> None:
        """Execute one of `actions`. Ignore any other, such as the second click on a button."""
        if action == _WAIT or action not in self.actions():
            return
        self._fault = None
        process = self._processes[-1]
        if action == "continue":
            process.wake()
            return
        self.is_struck = True
        if action == "kill":
            process.end()
        elif action == "freeze":
            process.stall()
            process.wait_changed()
        elif action == "take_over":
            self._take_over()
        else:
            self._wake(self._frozen()[-1])

    def actions(self) -> list[str]:
        """Return what the user can do now, the suggested action first. A finished experiment has none."""
        if self._has_ended:
            return []
        is_over = self.run.status in TERMINAL or self._is_in_kernel()
        if self.is_paused and is_over:
            return []
        if self.is_paused:
            return ["continue", "kill"] if self.plan.steer else ["kill", "continue"]
        wake = ["wake"] if self._frozen() else []
        if is_over:
            return wake
        if self._processes[-1].state != "running":
            return ["take_over", *wake]
        if self.plan.pauses:
            return [_WAIT] if self._fault else ["kill"]
        return ["kill", "freeze", *wake]

    def describe(self) -> str:
        """Say what has happened to the processes, which the journal cannot know."""
        process = self._processes[-1]
        fault = self._fault
        if fault and self.is_paused:
            return self._describe_pause(fault)
        at = f" at {place(fault)}: {failpoints()[fault.failpoint]}" if fault else ""
        if process.state == "stalled":
            return f"The process is frozen (SIGSTOP){at}. It still believes that it holds the run."
        if process.state == "killed":
            return f"The process was killed (SIGKILL){at}. Its memory is gone, but the journal is not."
        if process.state == "ended":
            return f"The process exited unexpectedly: {process.fatal_error}"
        if self._frozen():
            return "Another process has taken over. Wake the frozen one, and see the fence reject its write."
        if self.run.status not in TERMINAL:
            return self._outcome or f"The agent is running in a process of its own (PID {process.pid})."
        if fault:
            return f"The run ended without reaching {place(fault)}."
        if self.is_struck and self.plan.fault and self.plan.fault.failpoint == "inside_undo":
            return f"{self._outcome} A compensation that is not recorded runs again, so it must be idempotent."
        return self._outcome or "The run has ended without a crash."

    def _describe_pause(self, fault: Fault) -> str:
        if self.plan.steer:
            return f"Paused for you. Type “{self.plan.steer}” below and press Steer, then press Continue."
        where = f" at {fault.tool}" if fault.tool else ""
        return f"Paused for you{where}: {failpoints()[fault.failpoint]}. Next, press “Kill the process”."

    def play(self) -> None:
        """Act for an absent user: steer or kill at the pause, and wait until the run is idle."""
        self._wait_while_working()
        if not self.is_paused:
            return
        if self.plan.steer:
            self.run.steer(self.plan.steer)
            self.act("continue")
        else:
            self.act("kill")
            self.act("take_over")
        self._wait_while_working()

    def reopen(self) -> bool:
        """Start a process for the next message of a finished conversation. Return False if none is needed."""
        snapshot = self._book.core.snapshot_of(self.run.id)
        can_continue = snapshot is not None and snapshot.awaits_message
        if not self._has_ended or not can_continue or self._is_in_kernel():
            return False
        self._start_holder()
        self._has_ended = False
        return True

    def effects(self) -> str:
        """List the calls that the processes have started, except read-only ones. The journal is not consulted."""
        started = Counter(self._effects.read_text("utf-8").splitlines())
        return ", ".join(f"{visible(name)} ×{count}" for name, count in started.items()) or "no effects"

    def end(self) -> None:
        self._has_ended = True
        self._book.core.pauses.pop(self._paused_book, None)
        for process in self._processes:
            process.end()

    def _is_in_kernel(self) -> bool:
        """Return whether the kernel has taken the run over, as it does after ``%resume``."""
        return _owner(self._book, self.run.id) == self._book.core.id

    def _wait_while_working(self) -> None:
        process = self._processes[-1]
        while process.state == "running" and self.run.status in _ACTIVE:
            process.wait_changed(_POLL_SECONDS)

    def _take_over(self) -> None:
        if self._processes[-1].state != "stalled":
            self._start_holder()
            self._outcome = "The process was killed, and another one took over from the journal."
            return
        # A frozen process still owns the run, so its successor is a worker, and the takeover is forced.
        self._book.unregister(self.plan.agent)  # or this kernel would compete for the run
        with acting_for(self.plan.origin):
            self._start_process()
        _await_start(self._processes[-1], self.report)
        # Not `Run.resume`, which would register the notebook's agent here and compete with that process.
        execute(self.run, operations.resume, force=True, remote=True)

    def _start_holder(self) -> None:
        """Start a process that starts or resumes this run and no other, as a ``%%turn`` cell does."""
        self._book.core.service.call(_release, self._book, self.run.id, self.plan.agent.name)
        previous_owner = _owner(self._book, self.run.id)
        turn = "named" if self._processes else "unnamed"
        origin = self.plan.origin.model_copy(update={"turn": turn, "finishes": not self.plan.saga})
        modes = {"conversation": not self.plan.saga, "saga": self.plan.saga}
        with acting_for(origin):
            self._start_process(fault=self._fault, start=self.run.id, input=self.plan.text, **modes)
        _await_owner(self.run, self._processes[-1], previous_owner, self.report)
        if self.plan.pauses and self._fault:
            # A probe finds only that the holder does not reply. This tells every view of the run why.
            self._paused_book = _owner(self._book, self.run.id) or ""
            self._book.core.pauses[self._paused_book] = lambda: self.is_paused

    def _start_process(self, **options: Any) -> None:
        settings, url = joining(self._book)
        # One task at a time, so that a frozen process has no open pull that could receive the takeover task.
        settings = settings.replace(concurrency=1)
        process = holder(self.plan.agent, settings=settings, url=url, engine=False, effects=self._effects, **options)
        self._processes.append(process)

    def _frozen(self) -> list[HolderProcess]:
        return [process for process in self._processes if process.state == "stalled"]

    def _wake(self, process: HolderProcess) -> None:
        if process is self._processes[-1]:
            process.wake()
            self._outcome = "The process woke up and continued: no other process had taken over."
            return
        outcome = _wake_until_fenced(self.run, process) or "the fence had nothing to reject"
        process.end()
        self._outcome = f"The frozen process woke up: {outcome}."
