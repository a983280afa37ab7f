# pyright: basic
"""The ``%crash`` magic's faults, and the crash laboratory widget.

After ``%crash``, the next ``%%turn`` runs in a child process, which is killed or stalled at the failpoint.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace

import agentbook
from agentbook.authoring import BaseAgent
from agentbook.book import Book, Run
from agentbook.crashlab import Fault, HolderProcess, TwoHolders, failpoints, holder
from agentbook.crashlab.faults import place
from agentbook.crashlab.processes import begin, temporary_file
from agentbook.errors import AgentbookError, RunNotFound, UsageError
from agentbook.ids import new_run_id
from agentbook.notebook.example_agent import DECLARATIONS, ClerkExperiment, Goals, clerk, example_clerk
from agentbook.notebook.widgets import CardWidget, LiveWidget, RunCard
from agentbook.notices import echo
from agentbook.runs import storage
from agentbook.runs.snapshots import TERMINAL
from agentbook.views.crash_laboratory import Experiment, Process
from agentbook.views.dashboard import line_of
from agentbook.views.messages import Message

_START_SECONDS = 30.0
_WOKEN_SECONDS = 10.0
_POLL_SECONDS = 0.05
_STATUS_POLL_SECONDS = 0.5
_ACTIVE = ("running", "rolling_back")

_EXPERIMENT_POLL_SECONDS = 0.15
_TRACK = (
    "before_claim", "after_claim", "inside_model", "after_model", "after_intent", "inside_tool", "after_result",
    "after_commit", "after_event",
)  # fmt: skip
"""The failpoints of an agent's turn, in execution order."""


class Laboratory:
    """Tracks ``%crash`` in this kernel: the fault armed for the next ``%%turn``, and the child processes started."""

    def __init__(self) -> None:
        self.armed: Fault | None = None
        self._children: dict[str, HolderProcess] = {}
        self._reported: set[str] = set()

    def start(
        self, book: Book, agent: BaseAgent, run_input: object, run_id: str, fault: Fault, *, conversation: bool
    ) -> Run:
        """Start or resume a run in a child process that has a fault installed.

        Raises:
            AgentbookError: The child did not take the run. The message includes its last error.
        """
        self.end(run_id)
        # Otherwise this kernel might execute a turn itself, and the child would never reach the failpoint.
        book.service.call(_release, book, run_id, agent.name)
        previous_owner = _owner(book, run_id)
        child = holder(agent, engine=False, fault=fault, start=run_id, input=run_input, conversation=conversation)
        deadline, expired = time.monotonic() + _START_SECONDS, False
        while _owner(book, run_id) == previous_owner:
            if expired:
                child.end()
                reason = child.fatal_error or "another process holds the run"
                raise AgentbookError(f"Process {child.pid} could not start run {run_id}: {reason}")
            time.sleep(_POLL_SECONDS)
            # Check for exit before reading the owner: the child may take the run and die between two polls.
            expired = child.process.poll() is not None or time.monotonic() > deadline
        self._children[run_id], book.last_run = child, run_id
        how = "will be killed (SIGKILL)" if fault.kind == "crash" else "will be stopped (SIGSTOP)"
        echo(f"Process {child.pid} is executing run {run_id}, and {how} at {place(fault)}.")
        return Run(book, run_id)

    def settle(self, run: Run) -> None:
        """Wait for a run's fault to trigger before this kernel resumes the run."""
        try:
            self.wait_for_fault(run, _START_SECONDS)
        except RunNotFound:
            self.end(run.id)  # the fault belongs to a closed book

    def watches(self, run: Run) -> bool:
        """Return whether a fault was injected into a run and its outcome has not been reported yet."""
        return run.id in self._children and run.id not in self._reported

    def wait_for_fault(self, run: Run, timeout: float = math.inf) -> str | None:
        """Wait up to `timeout` seconds for a run's fault. Return a report the first time it is seen, else None."""
        child = self._children.get(run.id)
        if child is None or child.fault is None or run.id in self._reported:
            return None
        deadline = time.monotonic() + timeout
        while child.state == "running" and run.status in _ACTIVE:
            if time.monotonic() > deadline:
                return None
            child.wait_changed(_STATUS_POLL_SECONDS)
        report = _describe_outcome(run.id, child, child.fault)
        self._reported.add(run.id)
        if child.state == "running":  # the fault never triggered, so this kernel handles later inputs
            run.book.renew(run.id, resumed=True, begin=True, force=True)
        if child.state != "stalled":
            self.end(run.id)
        return report

    def wake(self) -> list[str]:
        """Wake the stalled processes, and describe the outcome for each."""
        return [self._wake(run, child) for run, child in list(self._children.items()) if child.state == "stalled"]

    def _wake(self, run_id: str, child: HolderProcess) -> str:
        refusals = agentbook.current().refusals
        before = len(refusals.of(run_id))
        child.wake()
        deadline = time.monotonic() + _WOKEN_SECONDS
        while not (refused := refusals.of(run_id)[before:]):
            if time.monotonic() > deadline:
                return f"Process {child.pid} woke up and continues run {run_id}: no other process had taken it over."
            time.sleep(_POLL_SECONDS)
        self.end(run_id)
        return f"Process {child.pid} woke up: {_fenced_write(refused[0].what)}, because run {run_id} has a newer claim."

    def end_all(self) -> None:
        for run_id in list(self._children):
            self.end(run_id)

    def end(self, run_id: str) -> None:
        self._reported.discard(run_id)
        if (child := self._children.pop(run_id, None)) is not None:
            child.end()


laboratory = Laboratory()


async def _release(book: Book, run: str, agent: str) -> None:
    book.worker.known.release(run)
    book.worker.known.registered.pop(agent, None)


def _owner(book: Book, run: str) -> str | None:
    return None if (snapshot := book.snapshot_of(run)) is None else snapshot.book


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


def _fenced_write(write: str | None) -> str:
    return f"{write} was rejected by the fence" if write else "it found itself fenced"


class LaboratoryWidget(LiveWidget):
    """The crash laboratory. Starting an experiment ends the processes of the previous one."""

    def __init__(self, book: Book, agents: Callable[[], Mapping[str, BaseAgent]]) -> None:
        super().__init__(book, "crashlab", ["crashlab"])
        self._book = book
        self._agents = agents
        self._pair: TwoHolders | None = None
        self._fault = Fault("inside_tool")
        self._timeline = ""
        self._woken = False
        self._goals = Goals()
        self._to_judge: ClerkExperiment | None = None
        self._verdict = ""
        self._shown = Experiment(goal=self._goals.current)
        self._polling: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return "<crash laboratory>"

    def show(self) -> None:
        self.display(self._shown._repr_mimebundle_())

    async def _answer(self, message: dict[str, object]) -> None:
        match message.get("type"):
            case "snapshot":
                agents = [_offered(name, agent) for name, agent in self._agents().items()]
                track = [{"name": name, "meaning": failpoints()[name]} for name in _TRACK]
                choices = {"agents": agents, "failpoints": track, "declarations": DECLARATIONS}
                self.send({"type": "snapshot", "id": str(message.get("id")), **choices})
                self.send(self._state())
            case "begin":
                await self._begin(message)
            case "take_over":
                await asyncio.to_thread(self._current().take_over)
                self._ensure_polling()
            case "wake":
                self._current().first.wake()
                self._woken = True
                self._ensure_polling()
            case _:
                pass

    async def _begin(self, message: dict[str, object]) -> None:
        agent = self._agents().get(str(message.get("agent")))
        if agent is None:
            raise UsageError("This notebook no longer defines that agent. Run %crash again.")
        kind = "stall" if message.get("how") == "stall" else "crash"
        self._fault = Fault(str(message.get("failpoint")), kind, tool=str(message.get("tool") or "") or None)
        self._to_judge, self._verdict = None, ""
        if self._pair is not None:
            await asyncio.to_thread(self._pair.end)
        text = str(message.get("text") or "").strip() or "refund my order"
        self._woken, self._timeline = False, ""
        run = f"crash-{new_run_id()[-6:]}"
        if agent is clerk:
            declaration, prediction = str(message.get("declaration") or "unsafe"), message.get("prediction")
            predicted = prediction if isinstance(prediction, int) else None
            self._to_judge = ClerkExperiment(run, self._fault, declaration, temporary_file(self), predicted)
            agent = example_clerk(declaration, self._to_judge.bank)
        self._pair = await asyncio.to_thread(begin, agent, text, self._fault, run, self._book)
        self._ensure_polling()

    def _judge(self, pair: TwoHolders) -> None:
        """Judge the clerk's ended run, once its first process can no longer pay."""
        may_pay = self._woken and self._fault.failpoint == "after_intent" and not self._fenced(pair)
        if self._to_judge and self._to_judge.run == pair.run.id and pair.first.state != "stalled" and not may_pay:
            self._verdict, self._to_judge = self._goals.judge(self._to_judge), None

    def _current(self) -> TwoHolders:
        if self._pair is None:
            raise UsageError("No experiment is running. Start one first.")
        return self._pair

    def _ensure_polling(self) -> None:
        if self._polling is None or self._polling.done():
            self._polling = asyncio.create_task(self._follow(), name="crash laboratory")
            self._polling.add_done_callback(lambda done: self._failed({}, done))

    async def _follow(self) -> None:
        while (pair := self._pair) is not None:
            found = await storage.load(self._book.connection, pair.run.id)
            ended = found is not None and found.snapshot.status in TERMINAL
            if found is not None and not self._timeline:
                self._timeline = CardWidget(RunCard(Run(self._book, pair.run.id))).model_id
            if ended:
                self._judge(pair)
            shown = replace(self._experiment(pair, ended), goal=self._goals.current, verdict=self._verdict)
            if found is not None and not shown.can and line_of(found.snapshot).person:
                shown = replace(shown, headline="the run needs your decision: see %pending in another cell")
            if shown != self._shown:
                self._shown = shown
                self.send(self._state())
            first_stopped = pair.first.state != "running" or self._fenced(pair)
            if first_stopped and (ended or pair.second is None):
                # Otherwise they would keep executing other runs.
                unneeded = [child for child in (pair.first, pair.second) if child and child.state == "running"]
                for child in unneeded if ended else ():
                    await asyncio.to_thread(child.end)
                break
            await asyncio.sleep(_EXPERIMENT_POLL_SECONDS)
        await self._save_result()

    async def _save_result(self) -> None:
        assert self._pair is not None
        with suppress(RunNotFound):
            timeline = await asyncio.to_thread(lambda run: run.timeline, self._pair.run)
            self.save(replace(self._shown, can=(), timeline=timeline)._repr_mimebundle_())

    def _fenced(self, pair: TwoHolders) -> bool:
        return self._woken and bool(self._book.refusals.of(pair.run.id))

    def _experiment(self, pair: TwoHolders, ended: bool) -> Experiment:
        first, struck = self._first(pair, ended)
        second = None
        actions: list[str] = []
        if pair.second is not None:
            description = "finished the run" if ended else "claimed the run and resumed it"
            second = Process(f"process {pair.second.pid}", "done" if ended else "running", description)
        elif struck:
            actions.append("take_over")
        if pair.first.state == "stalled" and pair.second is not None:
            actions.append("wake")
        return Experiment(pair.run.id, _headline(first, second, actions), first, second, tuple(actions))

    def _first(self, pair: TwoHolders, ended: bool) -> tuple[Process, bool]:
        name, meaning = f"process {pair.first.pid}", failpoints()[self._fault.failpoint]
        at = self._fault.failpoint + (f" of {self._fault.tool}" if self._fault.tool else "")
        match pair.first.state:
            case "killed":
                return Process(name, "killed", f"was killed (SIGKILL) at {at}: {meaning}"), True
            case "stalled":
                description = f"is stalled (SIGSTOP) at {at}: {meaning}. It still believes that it holds the run"
                return Process(name, "stalled", description), True
            case "ended":
                return Process(name, "killed", f"exited unexpectedly: {pair.first.fatal_error}"), True
            case _ if self._fenced(pair):
                write = self._book.refusals.of(pair.run.id)[-1].what
                return Process(name, "fenced", f"woke up: {_fenced_write(write)}"), True
            case _ if ended and pair.second is None:
                return Process(name, "done", f"finished the run without reaching {at}"), False
            case _:
                description = "woke up" if self._woken else f"is executing the run, up to {at}"
                return Process(name, "running", description), False

    def _state(self) -> Message:
        return {"type": "state", "experiment": self._shown.to_json(), "timeline": self._timeline}


def _offered(name: str, agent: BaseAgent) -> dict[str, object]:
    """Describe an agent for the laboratory's form. Unsafe tools sort last, as the form preselects the last tool."""
    tools = sorted(agent.replays, key=lambda tool: agent.replays[tool] != "safe")
    return {"name": name, "tools": tools, "own": agent is not clerk}


def _headline(first: Process, second: Process | None, can: list[str]) -> str:
    if "take_over" in can:
        return "now take the run over with another process"
    if "wake" in can and second is not None and second.state == "done":
        return "now wake the first process, and see which write the fence rejects"
    if second is None:
        return "the run is in progress" if first.state == "running" else first.description
    return "the timeline shows which calls were not repeated" if second.state == "done" else "the run has resumed"
