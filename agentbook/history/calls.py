"""`Call` and `Event`: a uniform view of a run's model requests, tool calls, steps, questions, sleeps and inputs."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Literal, NamedTuple

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.state.folders import without_internal
from agentbook.base.state.values import Changes, StoredValue
from agentbook.base.usage import Usage, is_auxiliary, total_usage
from agentbook.durable.journal.approval_requests import verdict
from agentbook.durable.journal.block_steps import is_rejection
from agentbook.durable.journal.call_sources import SourceKind, read_source, source_of_copy
from agentbook.durable.journal.payloads import is_blob
from agentbook.durable.journal.records import (
    Answer,
    CallReport,
    ErrorInfo,
    Finding,
    InputPlaced,
    Record,
    Replay,
    Resolution,
    Role,
    StepValue,
    ToolIntent,
    WithRequest,
)
from agentbook.durable.journal.unknown_outcomes import reports_unknown
from agentbook.history.model_activity import NO_ACTIVITY, Activity, activity_in
from agentbook.history.model_requests import Request, RequestLog
from agentbook.history.reply_formats import ProviderCall, Source

CallKind = Literal["model", "tool", "step", "question", "sleep", "input"]
CallStatus = Literal["open", "completed", "failed", "unknown", "unanswered", "skipped", "stopped"]
EventKind = Literal[
    "started",
    "emitted",
    "returned",
    "failed",
    "not_started",
    "unknown",
    "interrupted",
    "did_not_happen",
    "unanswered",
    "skipped",
    "stopped",
    "other",
]
Retry = Literal["due", "failed", "succeeded"]

Origin = Literal[
    "ran",
    "from the journal",
    "ran again",
    "interrupted",
    "waited",
    "outcome unknown",
    "stopped",
    "from the original",
    "from an earlier try",
    "already done",
    "started",
    "continued",
    "resolved",
    "supplied",
    "skipped",
]
"""How a process got the outcome of a call, or why it has none. `views.words.ORIGINS` explains each."""

PROMPT = "prompt"
"""The input name under which the initial prompt of an adapter's agent is listed."""

_STATUS: dict[EventKind, CallStatus] = {
    "returned": "completed",
    "failed": "failed",
    "not_started": "failed",
    "unknown": "unknown",
    "interrupted": "unknown",
    "unanswered": "unanswered",
    "skipped": "skipped",
    "stopped": "stopped",
}


class StateChange(NamedTuple):
    """A variable or file before and after a record. None means that it does not exist."""

    name: str
    before: StoredValue | None
    after: StoredValue | None


@dataclass(slots=True, eq=False)
class Event:
    """One record, and what it means for its call.

    Attributes:
        kind: ``unknown`` is an error after which the effect may have happened; the call stays open until it is
            resolved. ``interrupted`` closes a call whose outcome is unknown. ``other`` belongs to no call.
        claim: the claim that wrote the record. A remote worker that changed gateways keeps its first claim.
        name: the call's name at this point; a fallback changes the name of a model call.
        value: the serialized input of a start, an emitted piece, an output, a truncated reply, or the list of pieces
            that an interrupted call had emitted.
        ms: the duration of a model call, tool call or step, if it is recorded.
        usage: what the record adds to its run's totals, by the rule of `paid_usage`.
        replay: how a start declares its call.
        resolution: the record, if an operator or a reconciler stated this outcome.
        execution: the execution of its call that it belongs to.
        start: the call's intent, if one is recorded. A safe tool that runs again keeps its first.
        implied: the starts of those executions that have no intent, and of which this record is the first sign.
        reuses: the result from an earlier attempt that this event repeats.
        hidden: True for bookkeeping that views omit, such as an adapter's internal steps.
        state_changes: how the record has changed the run's state. A claim sets the initial values, or rolls back.
        is_rolled_back: True once a later attempt of the turn has started without those changes.
        retry: for a failed model request, whether it is ``due`` to be sent again, or how its latest retry has ended.
    """

    record: Record
    claim: str
    kind: EventKind = "other"
    call: Call | None = None
    name: str = ""
    value: JsonValue = None
    error: ErrorInfo | None = None
    ms: float | None = None
    usage: Usage | None = None
    replay: Replay | None = None
    resolution: Resolution | None = None
    execution: Execution | None = field(default=None, repr=False)
    start: Event | None = field(default=None, repr=False)
    implied: tuple[Event, ...] = field(default=(), repr=False)
    reuses: Event | None = field(default=None, repr=False)
    hidden: bool = False
    state_changes: tuple[StateChange, ...] = ()
    is_rolled_back: bool = False
    retry: Retry | None = None
    _activity: tuple[Record, Activity] | None = field(default=None, repr=False)

    @property
    def seq(self) -> int:
        return self.record.seq

    @property
    def at(self) -> str:
        return self.record.at

    @property
    def of(self) -> CallKind | None:
        """The kind of the event's call."""
        return self.call.kind if self.call else None

    @property
    def is_auxiliary(self) -> bool:
        """True for the reply to a request that is no model call, such as one for embeddings."""
        record = self.record
        return isinstance(record, StepValue) and record.role is not None and is_auxiliary(record.role.usage)

    @property
    def report(self) -> CallReport:
        """What the call reported besides its outcome. It is empty unless this event ends a tool call or a step."""
        record = (self.reuses or self).record
        return record if isinstance(record, CallReport) else CallReport()

    @property
    def printed(self) -> str:
        """The text that the call printed, if this event ends the call."""
        return self.report.printed

    @property
    def shown(self) -> list[JsonValue]:
        """The serialized values that the call displayed for the user, if this event ends the call."""
        shown = self.report.shown
        if isinstance(shown, list):
            return shown
        return [shown] if shown else []

    @property
    def changed(self) -> Changes:
        """What the call changed in its run's state, if this event ends the call."""
        return self.report.changed or {}

    @property
    def activity(self) -> Activity:
        """What a model did besides answering, if this event holds its reply, which may be truncated."""
        record = self.record
        if self.of != "model":
            return NO_ACTIVITY
        if self._activity is None or self._activity[0] is not record:  # a large value is loaded into a new record
            stored = record.value if isinstance(record, StepValue) else self.value
            reported = self.usage.reported if self.usage else {}
            self._activity = record, activity_in(stored, reported, is_redacted=bool(record.redacted))
        return self._activity[1]

    @property
    def is_outcome(self) -> bool:
        """True if the event ends an execution of its call, with a known or an unknown outcome."""
        return self.kind in _STATUS

    @property
    def reports_unknown(self) -> bool:
        """True if the event tells a model that the outcome of its tool call is unknown."""
        start = self.start.record if self.start else None
        return isinstance(start, ToolIntent) and reports_unknown(start, self.record)

    @property
    def is_reply(self) -> bool:
        """True if the event holds a model's reply, which may be truncated."""
        if self.of != "model" or self.resolution:
            return False
        return self.kind == "returned" or self.value is not None

    @property
    def turn(self) -> tuple[int, int]:
        """The turn (from 0) and the attempt in which the event was recorded."""
        return self.record.iteration, self.record.attempt

    def ms_since(self, earlier: Event) -> float:
        """Return the milliseconds between two records, by the clocks of their writers."""
        elapsed = datetime.fromisoformat(self.at) - datetime.fromisoformat(earlier.at)
        return max(0.0, elapsed.total_seconds()) * 1000


@dataclass(slots=True, eq=False, repr=False)
class Execution:
    """One execution of a call of which the journal has a record. Every view has one row or node for it.

    Attributes:
        number: counted from 1.
        source: as `Call.source`, which describes the latest execution.
        events: its records. The first may be one of `Event.implied`.

    Example:
        >>> [execution.as_call().status for execution in run.calls()["refund"].executions]
        ['completed']
    """

    call: Call
    number: int
    source: str | None
    events: list[Event]

    def __repr__(self) -> str:
        return f"<Execution {self.number} of {self.call.position}, {self.as_call().status}>"

    @property
    def is_latest(self) -> bool:
        """True unless the call was executed again afterwards."""
        return self.call.executions[-1] is self

    def as_call(self) -> Call:
        """Return the call with only this execution, whose `status`, `error`, `output`, `ms` and `origins` it has."""
        call = self.call
        if len(call.executions) == 1:
            return call
        return replace(call, source=self.source, events=self.events, executions=[self])


@dataclass(slots=True, eq=False, repr=False)
class Call:
    """A model request, tool call, step, question, sleep or input of a run. `Run.calls` lists them.

    A call that is executed again after a crash or an error remains one call, which has several `executions`. A new
    attempt of a turn makes new model and tool calls.

    Attributes:
        kind: ``model``, ``tool``, ``step``, ``question``, ``sleep`` or ``input``.
        run: the id of the run that made the call; a sub-agent has its own.
        key: the key of a model call, tool call or step, as a halt names it; the id of a question or an input; the name
            of a sleep.
        own_position: the `position` within the call's own run, which for a sub-agent lacks that of its `parent`.
        turn: the turn of the run, from 1. An adapter's agent that has its own run takes a turn for each request.
        order: the rank of the call's first record among the calls of its own run, from 1.
        step: the name of the step under which the call is recorded; None for a call that is recorded by position.
        replay: whether a tool or step is declared ``safe`` or ``unsafe``.
        call_id: the model's own id for a tool call.
        child: the id of the sub-agent's run, if this call started one.
        source: where the outcome came from if the call was not executed: a call of a fork's original or of an earlier
            try, such as ``order-42#2.1``; ``edited``, ``pretend`` or ``denial`` in a fork; ``supplied`` by
            `Run.approve`; ``kept order-42#2.1`` if the user has kept that result; or ``recording``. Otherwise None.
        done_by: the tool or step that owns the call's effect key, if that has another name.
        saga: the saga that a step belongs to.
        branch: the path of the asyncio task that made a step, question or sleep.
        elapsed: True once the run has continued past a sleep's deadline, or has ended. Most sleeps record no end.
        is_withdrawn: True for a message that was withdrawn during a halt, and for the discarded replies to it.
        is_exported: True if the call is shown in an export, whose reader does not have the run's other tries.
        first_try: for another library's request that is sent again after an error, the one that has failed first.
        approval: the approval that was requested before the call's first record, if any.
        within: the call of the same run that encloses this one: a tool, or the prompt of an agent in a workflow.
        parent: the call that started this call's run, if that run is a sub-agent.
        children: the calls of the sub-agent that this call started.
        events: the call's records, in order.
        executions: those of which there is a record, in order. A replay is none.

    Example:
        >>> refund = run.calls().find("refund")
        >>> refund.input, refund.status, refund.output
        ({'order': 42}, 'completed', 'refunded')
    """

    kind: CallKind
    run: str
    key: str
    own_position: str = ""
    turn: int = 1
    order: int = 0
    step: str | None = None
    replay: Replay | None = None
    call_id: str | None = None
    child: str | None = None
    source: str | None = None
    done_by: str | None = None
    saga: str | None = None
    branch: tuple[int, ...] = ()
    elapsed: bool = False
    is_withdrawn: bool = False
    is_exported: bool = False
    first_try: Call | None = None
    approval: Call | None = None
    within: Call | None = None
    parent: Call | None = None
    children: list[Call] = field(default_factory=list["Call"])
    events: list[Event] = field(default_factory=list[Event])
    executions: list[Execution] = field(default_factory=list[Execution])
    _requests: RequestLog = field(default_factory=RequestLog)
    _origins_of: Callable[[Call], dict[int, Origin]] | None = None
    _worked_ms: Callable[[Event, Event], float] | None = None
    _stopped_ms: Callable[[list[Event]], float | None] | None = None

    def __repr__(self) -> str:
        return f"<Call {self.position}: {self.kind} {self.name!r}, {self.status}>"

    @property
    def position(self) -> str:
        """The call's address, which never changes: ``2.1`` in turn 2, a step's name, or ``2.1/1.0`` in a sub-agent."""
        if self.parent is None:
            return self.own_position
        return f"{self.parent.position}/{self.own_position}"

    @property
    def origins(self) -> dict[int, Origin]:
        """The call's `origin` in each process that has met it, such as ``{1: "interrupted", 2: "ran again"}``."""
        if self._origins_of is None:
            return {}
        return self._origins_of(self)

    @property
    def origin(self) -> Origin:
        """How the latest process got the outcome: ``ran``, ``from the journal``, ``ran again`` and so on."""
        last = self.events[-1]
        if last.resolution and last.kind != "interrupted":  # that one only records an unknown outcome
            return "resolved"
        origins = self.origins
        if not origins:
            return "ran"
        return next(reversed(origins.values()))

    def execution_at(self, seq: float) -> Execution:
        """Return the latest execution that had started by a sequence, or else the first."""
        started = (execution for execution in reversed(self.executions) if execution.events[0].seq <= seq)
        return next(started, self.executions[0])

    @property
    def is_named(self) -> bool:
        """True if a replay finds the call by its name, and False if by its place in the turn."""
        first = self.events[0].record
        if isinstance(first, InputPlaced):
            return first.before is not None
        return self.step is not None or self.kind in ("question", "sleep")

    @property
    def name(self) -> str:
        """The name of the model, tool, step, question or sleep; the mode of an input."""
        return self.events[-1].name

    @property
    def start(self) -> Event | None:
        """The event that last started the call. None for model calls, inputs and plain safe steps, which have none."""
        last = self.events[-1]
        return last if last.kind == "started" else last.start

    @property
    def end(self) -> Event | None:
        """The event that holds the outcome; None while the call is open."""
        last = self.events[-1]
        if not last.is_outcome:
            return None
        return last.reuses or last

    @property
    def status(self) -> CallStatus:
        """``open`` (no outcome yet), ``completed``, ``failed``, ``unknown`` (may have happened) or ``unanswered``.

        A step is ``skipped`` if it got the result of an equal unsafe step, or if a cancellation prevented it. `source`
        is then ``equal`` or ``prevented``. A model request is ``stopped`` if a stop or a cancellation ended it.
        """
        without_outcome = "completed" if self.elapsed else "open"
        return _STATUS.get(self.events[-1].kind, without_outcome)

    @property
    def permission(self) -> str | None:
        """The id of the approval that allowed the tool for the rest of the run, if the call ran without its own."""
        record = self.events[0].record
        declared = vars(record).get("role") or record  # `getattr` is slow if a pydantic model lacks the field
        return vars(declared).get("permission")

    @property
    def is_rejected(self) -> bool:
        """True if another library's loop has never passed this call to its tool, or has refused this answer."""
        return is_rejection(self.events[0].record)

    @property
    def is_denied(self) -> bool:
        """True if the call was not executed because the user has denied its `approval`."""
        answer = self.approval.end if self.approval else None
        if answer is None or not isinstance(answer.record, Answer) or is_blob(answer.value):
            return False
        return verdict(answer.value) == "denied" and self.error is not None and self.error.type == "Denied"

    @property
    def source_kind(self) -> SourceKind:
        """The kind of its `source`, such as ``copied``, ``kept``, ``once`` or ``pretend``; ``executed`` without one."""
        return read_source(self.source).kind

    @property
    def is_copied(self) -> bool:
        """True if a fork or a try took the outcome from an earlier run. `source` then names that run's call."""
        return self.source_kind == "copied"

    @property
    def kept_source(self) -> str | None:
        """The call of an earlier try whose result the user has kept instead of approving this call, or None."""
        source = read_source(self.source)
        return source_of_copy(source.run, source.position) if source.kind == "kept" else None

    @property
    def input(self) -> JsonValue:
        """A tool's arguments, a question's prompt or a sleep's deadline, as plain data.

        None for model calls, which have a `request`, and for plain steps, whose arguments are stored as a digest.
        """
        return codec.plain(self.start.value) if self.start else None

    @property
    def request(self) -> Request | None:
        """What a model call sent: the model, settings, instructions, tools and messages.

        After retries or fallbacks, this is the last request. None for other calls, and if the code that called the
        model did not report its request.
        """
        for event in reversed(self.events):
            if isinstance(event.record, WithRequest) and event.record.parts:
                return self._requests.request(event.record, event.name)
        return None

    @property
    def output(self) -> JsonValue:
        """The reply, return value, answer or message as plain data; None unless the call has completed."""
        end = self.end
        if end is None or end.kind != "returned":
            return None
        return codec.plain(end.value)

    @property
    def reasoning(self) -> str | None:
        """A model's reasoning, or its provider's summary. Empty if the provider withheld it; None if there was none."""
        return self.events[-1].activity.reasoning

    @property
    def provider_calls(self) -> list[ProviderCall]:
        """The tools that a model's provider ran during the request, such as a web search or code execution."""
        return self.events[-1].activity.provider_calls

    @property
    def sources(self) -> list[Source]:
        """The sources that a model's reply cites, and then the other pages that its provider found or fetched."""
        return list(self.events[-1].activity.sources)

    @property
    def changed(self) -> list[str]:
        """The names of the variables and files that the call created, changed or deleted. See `Run.state_at`."""
        return list(without_internal(self.end.changed)) if self.end else []

    @property
    def kept(self) -> Finding | None:
        """``changed`` or ``fails`` if a try ran this read again, and recorded the earlier result all the same."""
        return self.end.report.kept if self.end else None

    @property
    def uses_state(self) -> bool:
        """True if the call's tool or sub-agent has the run's variables and files."""
        declared = self._declaration()
        return declared is not None and declared.starts_from is not None

    @property
    def runs_code(self) -> bool:
        """True if the call's tool executes code that the model has written."""
        declared = self._declaration()
        return declared is not None and declared.runs_code

    def _declaration(self) -> ToolIntent | Role | None:
        record = self.start.record if self.start else None
        return record if isinstance(record, ToolIntent) else getattr(record, "role", None)

    @property
    def error(self) -> ErrorInfo | None:
        """The type, message and traceback of the error, or the reason why the outcome is unknown."""
        return self.end.error if self.end else None

    @property
    def usage(self) -> dict[str, float]:
        """The tokens and cost that the model reported, including those of truncated replies."""
        return dict(usage_of([self]).reported)

    @property
    def at(self) -> datetime:
        """The time of the call's first record."""
        return datetime.fromisoformat(self.events[0].at)

    @property
    def ms(self) -> float | None:
        """The duration of the latest execution in milliseconds; None if it is not known.

        Like the run's time, it leaves out when no process was at work. For a question or a sleep, it is the wait.
        """
        end = self.end
        if end is None or end.kind == "interrupted" or end.resolution or self.is_rejected:
            return None
        start = end.start
        if start is None:
            return end.ms
        if self.kind == "tool" and self.child is None:
            origin = self.origin
            if origin == "stopped" and self._stopped_ms is not None:
                return self._stopped_ms(self.events)  # the next claim records the result, and measures only that
            if origin in ("skipped", "resolved") or (end.ms is None and start.claim != end.claim):
                return None
        # A sub-agent that continues after a crash or a wait has measured only its last part.
        is_measured = end.ms is not None and (self.child is None or start.claim == end.claim)
        if is_measured:
            return end.ms
        if self.kind in ("question", "sleep") or self._worked_ms is None:
            return end.ms_since(start)
        return self._worked_ms(start, end)

    @property
    def iteration(self) -> int:
        """The turn in which the call was first made, from 0."""
        return self.events[0].record.iteration

    @property
    def attempt(self) -> int:
        """The attempt of the turn in which the call was first made, from 1."""
        return self.events[0].record.attempt

    @property
    def seqs(self) -> list[int]:
        """The sequence numbers of the call's records."""
        return [event.seq for event in self.events]

    @property
    def depth(self) -> int:
        """The nesting level: 0 for the run's own calls, 1 for a sub-agent's calls, and so on."""
        return self.parent.depth + 1 if self.parent else 0


def usage_of(calls: Iterable[Call]) -> Usage:
    """Sum the usage of some calls, without that of their sub-agents."""
    return total_usage(event.usage for call in calls for event in call.events)
