"""The snapshot of a run: what the engine knows, moved by compare-and-swap."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from pathlib import PurePath
from typing import Literal

from pydantic import BaseModel, ConfigDict, Field, JsonValue

from agentbook.ids import AGENT_STEP as AGENT_STEP
from agentbook.ids import FORMAT_VERSION, is_made_up
from agentbook.journal.records import ErrorInfo, Overrun, Wait
from agentbook.runs.limits_and_retries import Budget, LoopBounds, RetryPolicy

Status = Literal[
    "running", "waiting", "halted", "rolling_back", "completed", "failed", "cancelled", "aborted", "purged"
]  # fmt: skip
MAIN_STEP = "main"
"""The ``{step}`` of every run but an agent's."""

PURGED_HOURS = 720
"""For so long the id of a purged run stays taken, unless it is `reserved`."""

TERMINAL: frozenset[str] = frozenset({"completed", "failed", "cancelled", "aborted", "purged"})

OTHER_CODE = "it was started with another definition of"
"""How the halt of a run begins whose code no process has."""

_TITLE = 40

Driver = Literal["worker", "cell", "parent"]
WhatKind = Literal["agent", "workflow", "handler"]

Purpose = Literal["wait", "retry", "delay", "timeout", "duration"]


class _SnapshotPart(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid", ser_json_inf_nan="strings", defer_build=True)


class Final(_SnapshotPart):
    """How a run ended.

    Attributes:
        journal_seq: the commit that ended it; its output is there. None if none did.
        reason: the bound, limit or cancellation that ended it.
        at: when the engine ended it (RFC 3339 UTC); retention counts from here.
    """

    status: Status
    journal_seq: int | None = None
    error: ErrorInfo | None = None
    reason: str | None = None
    at: str | None = None


class Origin(_SnapshotPart):
    """The notebook and the cell that began a run.

    Attributes:
        notebook: its path; only its folder if the front end names none.
        host: the machine on which that path is.
        inode: of its file, by which it is found after a rename.
        cell: the cell's id; empty if the front end has no lasting one, None if it names no cell at all.
        trail: of a ``%%turn``, a digest of the texts of all cells that were run until then.
        turn: of a ``%%turn``, whether a person has named the run.
        finishes: True for a conversation that counts as completed whenever it has answered.
    """

    notebook: str
    host: str = ""
    inode: int | None = None
    cell: str | None = None
    trail: str = ""
    turn: Literal["named", "unnamed"] | None = None
    finishes: bool = False

    @property
    def nameless(self) -> bool:
        return not PurePath(self.notebook).suffix

    @property
    def name(self) -> str:
        return "a notebook" if self.nameless else PurePath(self.notebook).name


class Timeout(_SnapshotPart):
    """When the attempt of a run times out.

    Attributes:
        until: the instant (RFC 3339 UTC).
        dispatch: the attempt's first dispatch, by which the timer is known.
        put_off_at: when it was last put off for lost time; what was lost until then is allowed for.
    """

    until: str
    dispatch: int
    put_off_at: str | None = None


class StepSnapshot(_SnapshotPart):
    """The progress of a run: its turn, attempt and dispatch, its limits, and what it waits for.

    Attributes:
        retry: how a failed attempt is tried again; None for not at all.
        timeout: seconds that an attempt may take; None for ever.
        self_timed: True if its holder keeps the time while it works, from claim to pause: an agent's, a workflow's.
            Else the engine does, from dispatch to commit.
        loop: what bounds its turns.
        answered: the turns that `max_iterations` does not count any more: they led to earlier answers.
        over: the bound at which the engine has halted it; what it waited for is kept meanwhile.
        code: ``digest@origin`` of the code that goes on with it, a digest alone if any code may; None for
            the run's own.
        dispatch: the number `d` of its newest dispatch.
        supersedes: True if the newest dispatch takes the step from a holder that has not settled the one before.
        forced: True if a person had the newest dispatch take the step from a holder that was not known to be dead.
        accepted_seq: the last journal record whose event was accepted.
        accepted_dispatch: the same of a handler without a journal, by its dispatch.
        head: the sequence of its journal's first record.
        turns: iterations that ended in an advancing commit.
        waits_for: who asked for that wait; None while it does not wait.
        waited: True once it has waited for an instant: timers of it may lie about.
        woken: why it goes on after a wait: ``timer`` or ``input``; None for a turn that did not wait.
        halt: why it is halted, for people.
        failure: how its last attempt failed, while another one is tried.
        first_dispatch: when its first dispatch was asked for (RFC 3339 UTC).
        times_out: when the attempt under way times out.
        saga: True while it is within a saga that is undone if the run ends.
        placed: ids of the inputs that its last turn placed.
        doubts: once it is completed, names of its unsafe calls that may have happened.
        state: of a handler without a journal, what its last turn left.
        output: of a handler without a journal, what it completed with.
    """

    status: Status = "running"
    retry: RetryPolicy | None = None
    timeout: float | None = None
    self_timed: bool = False
    loop: LoopBounds | None = None
    answered: int = 0
    over: Overrun | None = None
    code: str | None = None
    iteration: int = 0
    attempt: int = 1
    dispatch: int = 1
    supersedes: bool = False
    forced: bool = False
    accepted_seq: int | None = None
    accepted_dispatch: int | None = None
    head: int | None = None
    turns: int = 0
    wait: Wait | None = None
    waits_for: Purpose | None = None
    waited: bool = False
    woken: Literal["timer", "input"] | None = None
    halt: str | None = None
    failure: ErrorInfo | None = None
    first_dispatch: str | None = None
    times_out: Timeout | None = None
    saga: bool = False
    placed: list[str] = Field(default_factory=list)
    doubts: list[str] = Field(default_factory=list)
    state: JsonValue = None
    output: JsonValue = None

    @property
    def lacks_code(self) -> bool:
        """True if it is halted because no process has its code. Its journal does not tell: nobody has claimed it."""
        return (self.halt or "").startswith(OTHER_CODE)

    @property
    def unjournaled(self) -> bool:
        """True for a handler that has opened no journal, so that only the engine counts its turns."""
        return self.accepted_dispatch is not None and self.head is None

    @property
    def max_attempts(self) -> int | None:
        return None if self.retry is None else self.retry.max_attempts

    @property
    def commits(self) -> int | None:
        """The number of advancing commits that its journal must hold; None for a handler without a journal."""
        return self.turns if self.accepted_dispatch is None else None

    @property
    def bounds(self) -> dict[str, float]:
        loop = self.loop or LoopBounds()
        limits = {"max_iterations": loop.max_iterations, "timeout": self.timeout, "max_duration": loop.max_duration}
        return {name: limit or math.inf for name, limit in limits.items()}

    def bounded(self, bounds: Mapping[str, float]) -> StepSnapshot:
        limits = {name: limit for name, limit in {**self.bounds, **bounds}.items() if limit < math.inf}
        turns = int(limits.get("max_iterations", 0)) or None
        loop = replace(self.loop or LoopBounds(), max_iterations=turns, max_duration=limits.get("max_duration"))
        return self.model_copy(update={"timeout": limits.get("timeout"), "loop": loop})

    @property
    def has_retry(self) -> bool:
        return self.retry is not None and self.attempt < self.retry.max_attempts


class RunSnapshot(_SnapshotPart):
    """A run as the engine sees it. Its journal is the truth about what it did.

    Attributes:
        type: the name of the agent, workflow or handler it was started with.
        driver: ``worker``; the ``cell`` that holds a plain run; or the ``parent`` whose holder runs a sub-agent.
        book: the book that it belongs to, which has started it; of a cell's run, the one that holds it.
        started_by: the run from whose code it was started, and with which it is cancelled.
        starts_from: if its code has started runs, the sequence in the stream of snapshots after which these lie.
        origin: the notebook that it belongs to, if one began it.
        taken_by: other notebooks to which a person has given it, by the digest of their code.
        finished_at: since when a run that `finishes` has nothing to answer (RFC 3339 UTC).
        trace: the W3C traceparent of whoever started it.
        budget: what it may spend, where that was said of this run; its agent may have bounds of its own.
        suspended: why it does nothing here until a person resumes it: another copy of its book may go on with it.
        began_in: in a copy, the id of the book in which it began; its idempotency keys begin with that.
        made_by: digests of the code that has worked on it last (`Provenance`).
        reserved: True for a purged run that made an unsafe call: its id stays taken permanently.
        final: how it ended; of a saga that is rolled back, how it will end.
    """

    v: int = FORMAT_VERSION
    run: str
    title: str | None = None
    labels: dict[str, str] = Field(default_factory=dict)
    what: WhatKind
    type: str
    driver: Driver = "worker"
    parent: str | None = None
    book: str | None = None
    started_by: str | None = None
    starts_from: int | None = None
    origin: Origin | None = None
    taken_by: dict[str, str] = Field(default_factory=dict)
    finished_at: str | None = None
    trace: str | None = None
    code: str | None = None
    input: JsonValue = None
    saga: bool = False
    conversation: bool = False
    budget: Budget | None = None
    suspended: str | None = None
    began_in: str | None = None
    made_by: str | None = None
    reserved: bool = False
    status: Status = "running"
    final: Final | None = None
    created: str
    step: StepSnapshot

    @property
    def step_name(self) -> str:
        return AGENT_STEP if self.what == "agent" else MAIN_STEP

    @property
    def ended(self) -> bool:
        return self.status in TERMINAL

    @property
    def by_name(self) -> bool:
        """True if it was started with the name of a remote agent: it has no digest, so any worker of that name fits."""
        return self.code == ""

    @property
    def finishes(self) -> bool:
        """True if it counts as completed whenever it has answered, and a message takes it up again."""
        return self.origin is not None and self.origin.finishes

    @property
    def finished(self) -> bool:
        return self.status == "completed" or (self.status == "waiting" and self.finished_at is not None)

    @property
    def shown(self) -> RunSnapshot:
        """The run for people, to whom a finished one is completed, and a suspended one halted: not to be saved."""
        if self.suspended:
            halted = self.with_step(status="halted", halt=self.why_suspended, wait=None, waits_for=None)
            return halted.model_copy(update={"status": "halted"})
        if self.ended or not self.finished:
            return self
        final = Final(status="completed", journal_seq=self.step.accepted_seq, at=self.finished_at)
        completed = self.with_step(status="completed", wait=None, waits_for=None)
        return completed.model_copy(update={"status": "completed", "final": final})

    @property
    def why_suspended(self) -> str:
        return (
            f"{self.suspended}.\nTo go on with it here all the same: `agentbook resume {self.run}`, "
            f"`%resume {self.run}` or book.get({self.run!r}).resume(). To drop it, cancel it: nothing is undone then."
        )

    @property
    def shown_type(self) -> str:
        """Its type; of a run that a caller holds for one agent alone, that agent's name."""
        return self.labels.get("agent", self.type) if self.driver == "cell" else self.type

    @property
    def shown_title(self) -> str:
        """Its title; else its id if a person chose that; else the beginning of its first text."""
        unnamed = is_made_up(self.run) or (self.origin is not None and self.origin.turn == "unnamed")
        text = " ".join(self.input.split()) if unnamed and isinstance(self.input, str) else ""
        return self.title or (text if len(text) <= _TITLE else f"{text[: _TITLE - 1].rstrip()}…") or self.run

    @property
    def cancelled(self) -> bool:
        return self.final is not None and self.final.status == "cancelled"

    @property
    def undoes(self) -> bool:
        """True if something of it is to be undone should it end otherwise than completed."""
        return self.saga or self.step.saga

    @property
    def rolling_back(self) -> bool:
        return self.final is not None and not self.ended

    @property
    def digest(self) -> str | None:
        return (self.step.code or self.code or "").partition("@")[0] or None

    @property
    def pin(self) -> str | None:
        """That digest with its origin; None if any code may go on, because a person has said so."""
        code = self.step.code or self.code or ""
        return code if "@" in code else None

    def with_code(self, code: str | None) -> RunSnapshot:
        return self if code == (self.step.code or self.code) else self.with_step(code=code)

    def with_step(self, **changes: object) -> RunSnapshot:
        """Return the run with fields of `step` replaced. The run's own status is not changed."""
        return self.model_copy(update={"step": self.step.model_copy(update=changes)})

    def encode(self) -> bytes:
        # What has its default is left out: a snapshot is read and written at each turn.
        return f'{{"v":{self.v},{self.model_dump_json(exclude_defaults=True, exclude={"v"})[1:]}'.encode()
