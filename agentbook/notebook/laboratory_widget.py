# pyright: basic
"""The crash laboratory: the card of a run, with one more bar (`widgets/crashlab.js`)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, replace
from html import escape

from agentbook.agents.authoring import BaseAgent
from agentbook.agents.authoring.agents import Agent, SubAgent
from agentbook.base.errors import UsageError
from agentbook.base.failpoints import SAGA_FAILPOINTS
from agentbook.base.ids import new_run_id
from agentbook.base.notices import echo
from agentbook.book import Book, Run
from agentbook.cell_identity.matching import executing_cell
from agentbook.cell_identity.origin import is_unattended
from agentbook.crashlab import Fault, failpoints
from agentbook.crashlab.tutorial.shop import Clerk
from agentbook.notebook.example_agent import DECLARATIONS, EXAMPLE, ClerkExperiment, Goals, example_clerk
from agentbook.notebook.laboratory import Experiment, Plan, report_in_cell
from agentbook.notebook.widgets import CardWidget, RunCard
from agentbook.views.html import figure

_PART = "laboratory"
_POLL_SECONDS = 0.2

_TRACK = [
    "before_claim",
    "after_claim",
    "inside_model",
    "after_model",
    "after_intent",
    "inside_tool",
    "after_result",
    "after_commit",
    "after_event",
]
"""The failpoints of an agent's turn, in execution order."""


@dataclass(frozen=True, slots=True)
class _Bar:
    """The state of the bar. `counter` says what has counted the `effects`."""

    actions: tuple[str, ...] = ()
    status: str = ""
    counter: str = ""
    effects: str = ""


class ExperimentWidget(CardWidget):
    """The card of an experiment's run, with the buttons that act on its process."""

    def __init__(self, book: Book) -> None:
        super().__init__(book, "crashlab")
        self.experiment: Experiment | None = None
        self._bar = _Bar()
        self._acting = asyncio.Lock()
        self._polling: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return "<crash laboratory>"

    async def start_with(self, experiment: Experiment) -> None:
        """Show the only experiment of this widget. The bar is sent unasked: a request waits behind later cells."""
        self.send({"type": "snapshot", "part": _PART})
        await self.follow(experiment)

    async def follow(self, experiment: Experiment) -> None:
        """Show an experiment from now on. Call this on the service loop."""
        await self._switch_to(RunCard(experiment.run))
        self.experiment = experiment
        experiment.report = self._report
        await self._watch()

    def _report(self, progress: str) -> None:
        """Show progress in the bar. Any thread may call this."""
        self._service.loop.call_soon_threadsafe(self.send, {"type": "progress", "part": _PART, "status": progress})

    def _static(self) -> dict[str, object]:
        return _with_bar(super()._static(), self._bar)

    async def _answer(self, message: dict[str, object]) -> None:
        if message.get("part") == _PART:
            async with self._acting:
                await self._act(message)
                self._send_bar()
        elif self.experiment is None:
            self.send({"type": "done", "id": message.get("id")})  # the card has no run to show yet
        elif message.get("type") == "say":
            await self._say(self.experiment, message)
        else:
            await super()._answer(message)

    async def _say(self, experiment: Experiment, message: dict[str, object]) -> None:
        self.send({"type": "heard", "id": message.get("id")})  # starting a process takes a moment
        async with self._acting:
            is_reopened = await asyncio.to_thread(experiment.reopen)
            try:
                await super()._answer(message)
            finally:
                if is_reopened:
                    await self._watch()

    async def _act(self, message: dict[str, object]) -> None:
        if message.get("type") == "snapshot":
            self.send({"type": "snapshot", "part": _PART, "id": message.get("id"), **self._choices()})
        elif self.experiment is not None and self._bar.actions:
            await asyncio.to_thread(self.experiment.act, str(message.get("type")))
            await self._refresh()

    def _choices(self) -> dict[str, object]:
        return {}

    async def _watch(self) -> None:
        await self._refresh()
        if self._polling is None or self._polling.done():
            self._polling = asyncio.create_task(self._poll(), name="crash laboratory")
            self._polling.add_done_callback(lambda done: self._failed({"part": _PART}, done))

    async def _poll(self) -> None:
        """Follow the experiment until it is over. No event reports a signal or an effect."""
        while self._bar.actions:
            await asyncio.sleep(_POLL_SECONDS)
            async with self._acting:
                if self._bar.actions:
                    await self._refresh()

    async def _refresh(self) -> None:
        assert self.experiment is not None
        bar = await asyncio.to_thread(self._observe, self.experiment)
        if bar == self._bar:
            return
        self._bar = bar
        self._send_bar()
        self._views.live.wake()  # a signal writes no record, so the run's cards would notice it only at their next poll
        if self._displayed:
            self.save(self._static())

    def _observe(self, experiment: Experiment) -> _Bar:
        """Return the state of the experiment. If that is over, end its processes."""
        actions = tuple(experiment.actions())
        status = experiment.describe()
        if not actions:
            experiment.end()
        agent = experiment.plan.agent
        if isinstance(agent, Clerk):
            return _Bar(actions, status, "Bank:", agent.bank.summary)
        return _Bar(actions, status, "Really started:", experiment.effects())

    def _send_bar(self, **more: object) -> None:
        self.send({"type": "state", "part": _PART, **asdict(self._bar), **more})


class LaboratoryWidget(ExperimentWidget):
    """The crash laboratory with a form and goals. Starting an experiment ends the processes of the previous one."""

    def __init__(self, book: Book, agents: Callable[[], Mapping[str, BaseAgent]]) -> None:
        super().__init__(book)
        self._book = book
        self._agents = agents
        self._origin = executing_cell()
        self._of_clerk: ClerkExperiment | None = None
        self._goals = Goals()

    def show_empty(self) -> None:
        self.display(_with_bar({}, _Bar(status="no experiment yet.")))
        self._displayed = True

    async def _act(self, message: dict[str, object]) -> None:
        if message.get("type") == "begin":
            await self._begin(message)
        else:
            await super()._act(message)

    def _choices(self) -> dict[str, object]:
        agents = [_offered(name, agent) for name, agent in self._agents().items()]
        return {
            "agents": agents,
            "failpoints": {name: failpoints()[name] for name in _TRACK},
            "rollback": SAGA_FAILPOINTS,
            "declarations": DECLARATIONS,
        }

    async def _begin(self, message: dict[str, object]) -> None:
        agent = self._agents().get(str(message.get("agent")))
        if agent is None:
            raise UsageError("This notebook no longer defines that agent. Run %crash again.")
        is_example = agent.name == EXAMPLE
        text = "Refund my order." if is_example else str(message.get("text") or "").strip()
        if not text:
            raise UsageError(f"Write a message for {agent.name} first.")
        fault = _fault_in(message)
        of_clerk = None
        if is_example:
            prediction = int(str(message["prediction"])) if message.get("prediction") else None
            declaration = str(message.get("declaration"))
            agent = example_clerk(declaration, is_slow=fault is None)
            of_clerk = ClerkExperiment(fault, declaration, agent.bank, prediction)
        if self.experiment is not None:
            await asyncio.to_thread(self.experiment.end)
        plan = Plan(agent, text, self._origin, fault, saga=message.get("saga") is True)
        experiment = await asyncio.to_thread(Experiment, Run(self._book, new_run_id()), plan, self._report)
        self._of_clerk = of_clerk
        await self.follow(experiment)

    def _observe(self, experiment: Experiment) -> _Bar:
        bar = super()._observe(experiment)
        of_clerk = self._of_clerk
        if bar.actions or of_clerk is None:
            return bar
        self._of_clerk = None  # the refunds of later messages do not count towards a goal
        if experiment.is_struck and experiment.run.status == "completed":
            return replace(bar, status=f"{bar.status} {self._goals.judge(of_clerk)}")
        return bar

    def _send_bar(self, **more: object) -> None:
        super()._send_bar(goal=self._goals.current, **more)


def _fault_in(message: Mapping[str, object]) -> Fault | None:
    if not message.get("failpoint"):
        return None
    kind = "stall" if message.get("how") == "stall" else "crash"
    return Fault(str(message["failpoint"]), kind, tool=str(message.get("tool") or "") or None)


def _offered(name: str, agent: BaseAgent) -> dict[str, object]:
    """Describe an agent for the laboratory's form. Unsafe tools sort last, as the form preselects the last tool."""
    tools = sorted(agent.replays, key=lambda tool: agent.replays[tool] != "safe")
    return {"name": name, "tools": tools, "own": name != EXAMPLE, "compensates": _compensates(agent)}


def _compensates(agent: BaseAgent) -> bool:
    """Return whether an agent could be a saga with something to roll back."""
    if not isinstance(agent, Agent):
        return False
    return any(
        _compensates(tool.agent) if isinstance(tool, SubAgent) else tool.compensation for tool in agent.toolbox.values()
    )


def _with_bar(card: Mapping[str, object], bar: _Bar) -> dict[str, object]:
    """Add the bar to the static copy of a card."""
    status = f"In the crash laboratory: {bar.status}"
    count = f"{bar.counter} {bar.effects}".strip()
    hint = '<br><span class="ab-dim">This is a saved copy. Run the cell to get the buttons.</span>'
    row = f'<div class="ab-head"><span>{escape(status)}{hint}</span> <b>{escape(count)}</b></div>'
    return {
        "text/html": f"{figure('Crash laboratory', row)}{card.get('text/html', '')}",
        "text/plain": f"{card.get('text/plain', '')}\n\n{status} {count}".strip(),
    }


_of_cells: dict[str, ExperimentWidget] = {}
"""The latest experiment of each ``%crash run``, by the id that is derived from its cell and its arguments."""


def show_experiment(book: Book, plan: Plan, run_id: str, *, again: bool) -> Run:
    """Start the experiment of a ``%crash run`` cell and show it. If the book has its run already, only show that."""
    earlier = _of_cells.get(run_id)
    experiment = earlier.experiment if earlier else None
    is_recorded = book.core.snapshot_of(run_id) is not None
    if is_recorded and not again:
        echo("This cell has already started its run. To start another, with its effects, add --again.")
        if earlier and experiment and experiment.run.book is book:
            earlier.show()
            return experiment.run
        run = Run(book, run_id)
        RunCard(run).show()
        return run

    if experiment is not None:
        experiment.end()
    run = Run(book, new_run_id() if is_recorded else run_id)
    experiment = Experiment(run, plan, report_in_cell)
    if is_unattended():
        experiment.play()
    widget = ExperimentWidget(book)
    _of_cells[run_id] = widget
    book.core.service.call(widget.start_with, experiment)
    widget.show()
    return run
