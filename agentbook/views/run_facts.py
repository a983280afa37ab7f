"""The information about a run that views need and that the journal does not hold."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from pydantic import JsonValue

from agentbook.base.ids import first_try
from agentbook.durable.journal.records import Redactions
from agentbook.durable.runs.drivers import Driver, driver_of
from agentbook.durable.runs.liveness import CallOutcome, FencedNotice, TailConflict
from agentbook.durable.runs.snapshots import Fork, RunSnapshot, Status, StepSnapshot


@dataclass(frozen=True, slots=True)
class RefusedWrite:
    """A write that the fence rejected, as its `FencedNotice` describes it."""

    claim: str
    what: str
    after: int | None = None
    outcome: CallOutcome | None = None
    conflict: TailConflict | None = None

    @classmethod
    def of(cls, notice: FencedNotice) -> RefusedWrite:
        return cls(notice.claim, notice.what, notice.after, notice.outcome, notice.conflict)


@dataclass(frozen=True, slots=True, kw_only=True)
class RunFacts:
    """The state of a run outside its journal. Most attributes are copied from its `RunSnapshot`.

    Attributes:
        run: the run id; taken from the records if empty.
        no_holder: whether the liveness request found no holder.
        awaits_cell: with `no_holder`, whether the run's next task is queued for a kernel that has ended.
        silent: whether it found a holder that did not reply, because its process or event loop is blocked.
        is_idle: whether it found a book that holds the run, although its blocks have been left.
        is_paused: whether a `silent` holder is a process that this kernel's crash laboratory has paused.
        cause: why the run halted, failed, was cancelled or is rolling back.
        listens: whether the run's code reads messages. An agent does; a workflow does not.
        is_block: whether the run's code is a `book.run` block, which then waits for answers without pausing.
        finished: whether the run is completed. A message reopens a finished `conversation`.
        replaced: whether the run is a try that the next one has ended.
        taken_by: the other notebooks that the user has handed the run to, by the digest of their code.
        is_exported: whether the run is shown to a reader who does not have its other tries.
    """

    run: str = ""
    agent: str | None = None
    status: Status | None = None
    no_holder: bool = False
    awaits_cell: bool = False
    silent: bool = False
    is_idle: bool = False
    is_paused: bool = False
    refused: tuple[RefusedWrite, ...] = ()
    step: StepSnapshot = field(default_factory=StepSnapshot)
    saga: bool = False
    cause: str = ""
    input: JsonValue = None
    listens: bool = True
    is_block: bool = False
    idle_text: str = Driver.idle_text
    replay_caveat: str = Driver.replay_caveat
    conversation: bool = False
    stoppable: bool = False
    finished: bool = False
    title: str = ""
    fork: Fork | None = None
    replaced: bool = False
    taken_by: Mapping[str, str] = field(default_factory=dict[str, str])
    redacted: Redactions = field(default_factory=Redactions)
    is_exported: bool = False

    def exported(self) -> RunFacts:
        """Return the facts for an export. A title that is the run's id loses the number of the try."""
        title = first_try(self.run) if self.title == self.run else self.title
        return replace(self, title=title, is_exported=True)


class RunFigures(NamedTuple):
    """What a list shows of the journals of a run and its sub-agents.

    Attributes:
        turns: None if the card shows none, as for a workflow.
        warning: what the card adds to the status, such as ``not compensated: mail``.
        follow_up: the serialized message that has started the latest answer. None if that is the run's input.
    """

    turns: int | None
    tokens: int | None
    cost: float | None
    warning: str | None
    follow_up: JsonValue


def facts_of(run: RunSnapshot) -> RunFacts:
    run = run.shown
    return RunFacts(
        run=run.run,
        agent=run.type,
        status=run.status,
        step=run.step,
        saga=run.undoes,
        cause=_cause(run),
        input=run.input,
        listens=run.what in ("agent", "handler"),
        is_block=run.is_block,
        idle_text=driver_of(run).idle_text,
        replay_caveat=driver_of(run).replay_caveat,
        conversation=run.conversation,
        stoppable=run.stoppable,
        finished=run.finished,
        title=run.shown_title,
        fork=run.fork,
        replaced=run.replaced,
        taken_by=run.taken_by,
        redacted=run.redacted,
    )


def _cause(run: RunSnapshot) -> str:
    final = run.final
    if run.status == "halted":
        return (run.step.halt or "").partition("\n")[0]
    if final is None or final.status in ("completed", "purged"):
        return ""
    if final.error:
        return f"{final.error.type}: {final.error.message}"
    return final.reason or ""
