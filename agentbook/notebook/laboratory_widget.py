# pyright: basic
"""The crash laboratory: the card of a run, with one more bar (`widgets/crashlab.js`)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from html import escape

from agentbook.agents.authoring import BaseAgent
from agentbook.base.errors import UsageError
from agentbook.book import Book
from agentbook.crashlab import Fault, failpoints
from agentbook.crashlab.processes import temporary_file
from agentbook.notebook.example_agent import DECLARATIONS, ClerkExperiment, Goals, clerk, example_clerk
from agentbook.notebook.laboratory import Experiment
from agentbook.notebook.widgets import CardWidget, RunCard
from agentbook.views.html import figure
from agentbook.views.words import plural

_PART = "laboratory"
_POLL_SECONDS = 0.2
_SLOW_SECONDS = 2.5
"""The duration of the clerk's calls without a failpoint, so that the user has time to press a button."""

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


class LaboratoryWidget(CardWidget):
    """The crash laboratory. Starting an experiment ends the processes of the previous one."""

    def __init__(self, book: Book, agents: Callable[[], Mapping[str, BaseAgent]]) -> None:
        super().__init__(book, "crashlab")
        self._book = book
        self._agents = agents
        self._experiment: Experiment | None = None
        self._of_clerk: ClerkExperiment | None = None
        self._goals = Goals()
        self._bar = _Bar()
        self._acting = asyncio.Lock()
        self._polling: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return "<crash laboratory>"

    def show_empty(self) -> None:
        self.display(_with_bar({}, "no experiment yet."))
        self._displayed = True

    def _static(self) -> dict[str, object]:
        bar = self._bar
        return _with_bar(super()._static(), f"{bar.status} {bar.counter} {bar.effects}".strip())

    async def _answer(self, message: dict[str, object]) -> None:
        if message.get("part") != _PART:
            if self._experiment is None:
                self.send({"type": "done", "id": message.get("id")})  # the card has no run to show yet
            else:
                await super()._answer(message)
            return
        async with self._acting:
            if message.get("type") == "snapshot":
                self.send({"type": "snapshot", "part": _PART, **self._choices()})
            elif message.get("type") == "begin":
                await self._begin(message)
            elif self._experiment is not None and self._bar.actions:
                await asyncio.to_thread(self._experiment.act, str(message.get("type")))
                await self._refresh()
            self._send_bar()

    def _choices(self) -> dict[str, object]:
        agents = [_offered(name, agent) for name, agent in self._agents().items()]
        return {
            "agents": agents,
            "failpoints": {name: failpoints()[name] for name in _TRACK},
            "declarations": DECLARATIONS,
        }

    async def _begin(self, message: dict[str, object]) -> None:
        agent = self._agents().get(str(message.get("agent")))
        if agent is None:
            raise UsageError("This notebook no longer defines that agent. Run %crash again.")
        text = "Refund my order." if agent is clerk else str(message.get("text") or "").strip()
        if not text:
            raise UsageError(f"Write a message for {agent.name} first.")
        fault = _fault_in(message)
        of_clerk = None
        if agent is clerk:
            prediction = int(str(message["prediction"])) if message.get("prediction") else None
            of_clerk = ClerkExperiment(fault, str(message.get("declaration")), temporary_file(self), prediction)
            if fault:
                agent = example_clerk(of_clerk.declaration, of_clerk.bank)
            else:
                agent = example_clerk(of_clerk.declaration, of_clerk.bank, _SLOW_SECONDS)
        if self._experiment is not None:
            await asyncio.to_thread(self._experiment.end)
        experiment = await asyncio.to_thread(Experiment, self._book, agent, text, fault)
        await self._switch_to(RunCard(experiment.run))
        self._experiment = experiment
        self._of_clerk = of_clerk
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
        bar = await asyncio.to_thread(self._observe)
        if bar != self._bar:
            self._bar = bar
            self._send_bar()
            self.save(self._static())

    def _observe(self) -> _Bar:
        """Return the state of the experiment. If that is over, end its processes and judge it."""
        experiment = self._experiment
        of_clerk = self._of_clerk
        assert experiment is not None
        actions = tuple(experiment.actions())
        status = experiment.describe()
        if not actions:
            experiment.end()  # or they would keep executing other runs
        if of_clerk is None:
            return _Bar(actions, status, "Really started:", experiment.effects())
        if not actions and experiment.is_struck and experiment.run.status == "completed":
            status = f"{status} {self._goals.judge(of_clerk)}".strip()
        return _Bar(actions, status, "Bank:", plural(of_clerk.refunds, "refund"))

    def _send_bar(self) -> None:
        self.send({"type": "state", "part": _PART, "goal": self._goals.current, **asdict(self._bar)})


def _fault_in(message: Mapping[str, object]) -> Fault | None:
    if not message.get("failpoint"):
        return None
    kind = "stall" if message.get("how") == "stall" else "crash"
    return Fault(str(message["failpoint"]), kind, tool=str(message.get("tool") or "") or None)


def _offered(name: str, agent: BaseAgent) -> dict[str, object]:
    """Describe an agent for the laboratory's form. Unsafe tools sort last, as the form preselects the last tool."""
    tools = sorted(agent.replays, key=lambda tool: agent.replays[tool] != "safe")
    return {"name": name, "tools": tools, "own": agent is not clerk}


def _with_bar(card: Mapping[str, object], state: str) -> dict[str, object]:
    """Add the bar to the static copy of a card."""
    text = f"In the crash laboratory: {state}"
    bar = figure("Crash laboratory", f'<div class="ab-bar">{escape(text)}</div>')
    return {
        "text/html": f"{card.get('text/html', '')}{bar}",
        "text/plain": f"{card.get('text/plain', '')}\n\n{text}".lstrip(),
    }
