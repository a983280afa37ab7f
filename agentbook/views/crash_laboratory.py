"""The state of the crash laboratory: the process that crashes or stalls, and the process that takes over."""

from __future__ import annotations

from dataclasses import dataclass, replace
from html import escape

from pydantic import JsonValue

from agentbook.views.html import SCOPE, stylesheet
from agentbook.views.messages import to_json
from agentbook.views.timeline import Timeline


@dataclass(frozen=True, slots=True)
class Process:
    """One process of an experiment. Its `state` is running, killed, stalled, fenced, done or none."""

    name: str
    state: str
    description: str


@dataclass(frozen=True, slots=True)
class Experiment:
    """The current state of an experiment.

    Attributes:
        run: the run id; empty before the first experiment.
        can: the actions to offer: ``take_over``, ``wake``.
        goal: the current goal for the example agent.
        verdict: the example agent's refunds, compared with the prediction and the goal; empty until the end.
    """

    run: str = ""
    headline: str = "no experiment yet"
    first: Process | None = None
    second: Process | None = None
    can: tuple[str, ...] = ()
    timeline: Timeline | None = None
    goal: str = ""
    verdict: str = ""

    def to_json(self) -> JsonValue:
        return to_json(replace(self, timeline=None))

    def __str__(self) -> str:
        lines = [f"  {process.name}: {process.description}" for process in (self.first, self.second) if process]
        below = ["", str(self.timeline)] if self.timeline is not None else []
        return "\n".join([f"crash laboratory · {self.headline}", *lines, *filter(None, [self.verdict]), *below])

    def _repr_mimebundle_(self, **_: object) -> dict[str, str]:
        processes = "".join(
            f'<div class="ab-process ab-is-{process.state}"><b>{escape(process.name)}</b>'
            f"{escape(process.description)}</div>"
            for process in (self.first, self.second)
            if process is not None
        )
        head = f'<div class="ab-head"><b>crash laboratory</b><span>{escape(self.headline)}</span></div>'
        shown = head + (f'<div class="ab-pair">{processes}</div>' if processes else "")
        shown += f'<div class="ab-verdict">{escape(self.verdict)}</div>' if self.verdict else ""
        style = f"<style>{stylesheet('crashlab', of=shown)}</style>"
        below = self.timeline.to_html() if self.timeline is not None else ""
        return {"text/html": f'<div class="{SCOPE}">{style}{shown}</div>{below}', "text/plain": str(self)}
