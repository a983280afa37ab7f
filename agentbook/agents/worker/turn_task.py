"""`TurnTask`: the turn that a delivery, a parent run, a block or a dry run asks a worker to execute."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal

from agentbook.agents.worker.interceptors import ReusePort
from agentbook.durable.calls.positional.claiming import JournalRequest, Limits
from agentbook.durable.journal.fenced_writer import Place
from agentbook.durable.journal.records import ErrorInfo
from agentbook.durable.runs.snapshots import RunSnapshot, StopRequest
from agentbook.models import ModelRequest


class ReplayLog:
    """What the code has passed to recorded calls, by run id. A replay writes none of it to the journal.

    Attributes:
        requests: The request of an `Agent` whose reply was recorded.
        agents: The agent of each `run.agent`, by step name.
    """

    def __init__(self) -> None:
        self.requests: dict[str, ModelRequest] = {}
        self.agents: defaultdict[str, dict[str, object]] = defaultdict(dict)

    def note_agent(self, run: str, step: str, agent: object) -> None:
        self.agents[run][step] = agent


@dataclass(frozen=True, slots=True)
class TurnTask:
    """The turn that one delivery asks a worker to execute.

    Attributes:
        snapshot: The run's state when the worker took the task.
        input: The run's decoded input.
        woken: What ended the preceding wait, if there was one.
        stop: Set if the turn is replayed only to stop its answer (`stopping.py`). Sub-agents inherit it.
        log: Set in a dry run.
        reuse: Sub-agents inherit it, and so does the next turn of the same delivery.
        is_draining: Returns whether the worker is shutting down. Sub-agents inherit it.
    """

    request: JournalRequest
    limits: Limits
    snapshot: RunSnapshot
    input: object
    woken: Literal["timer", "input"] | None = None
    stop: StopRequest | None = None
    log: ReplayLog | None = None
    reuse: ReusePort = field(kw_only=True)
    is_draining: Callable[[], bool] = field(default=lambda: False, kw_only=True)

    @property
    def place(self) -> Place:
        return self.request.place

    @property
    def undoing(self) -> ErrorInfo | None:
        """The reason why the run is being rolled back, or None."""
        snapshot = self.snapshot
        final = snapshot.final
        if not snapshot.rolling_back or final is None:
            return None
        return final.error or ErrorInfo(type=final.status.capitalize(), message=final.reason or "no reason was given")
