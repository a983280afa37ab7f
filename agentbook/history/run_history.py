"""`History` reads the records of a run once, in order, and groups them into calls.

The journal stores a call either by position (`model`, `tool.intent`, `tool.result`) or as a named step that may have a
role (internals/journal.md, Roles). This module hides that difference from all other readers of the history.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from heapq import heappop, heappush
from itertools import chain
from operator import attrgetter
from typing import Any, cast

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.codec.scalars import escape_surrogates
from agentbook.base.ids import call_key, step_key
from agentbook.base.state.folders import without_internal
from agentbook.durable.journal.block_steps import discards_reply, is_rejection
from agentbook.durable.journal.payloads import is_blob
from agentbook.durable.journal.records import (
    FENCING,
    Answer,
    Claim,
    Commit,
    ErrorInfo,
    FailedRequest,
    InputPlaced,
    ModelResponse,
    Pause,
    Question,
    QuestionClosed,
    Record,
    Resolution,
    Role,
    StepAttempt,
    StepError,
    StepSkipped,
    StepStarted,
    StepValue,
    Timer,
    TimerFired,
    ToolIntent,
    ToolPartial,
    ToolResult,
    paid_usage,
)
from agentbook.durable.journal.state_fold import NO_STATE, changes_between
from agentbook.durable.journal.unknown_outcomes import unsettled_starts
from agentbook.history.calls import PROMPT, Call, CallKind, Event, EventKind, Retry, StateChange
from agentbook.history.executions import add_to_execution
from agentbook.history.model_requests import RequestLog
from agentbook.history.positions import PositionAssigner
from agentbook.history.processes import Handover, Process, ProcessLog
from agentbook.history.totals import EventTally, Totals

_Outcome = tuple[EventKind, JsonValue, ErrorInfo | None]
_SEQ = attrgetter("seq")
# A union that is written in a function is built again at each call, and these are needed for every record.
_WITH_SOURCE = StepValue | ModelResponse | StepError | Answer | Timer
_INTENTS = ToolIntent | StepAttempt
_STEP_OUTCOMES = StepValue | StepError

_RESOLVED: dict[str, EventKind] = {
    "happened": "returned",
    "failed": "failed",
    "did_not_happen": "did_not_happen",
    "unknown": "interrupted",
}


class ClaimLog:
    """The claims of one run. A holder that continues with its next turn counts as keeping its claim.

    Attributes:
        by_id: the claim records, by claim id.
        endings: the commit or pause that ended each claim.
        changed_code: the claims whose code differs from that of the previous claim.
    """

    def __init__(self) -> None:
        self.by_id: dict[str, Claim] = {}
        self.endings: dict[str, Commit | Pause] = {}
        self.changed_code: set[str] = set()
        self._fences: list[Record] = []
        self._continued: dict[str, str] = {}

    def add_claim(self, event: Event, claim: Claim) -> None:
        before = next(reversed(self.by_id.values()), None)
        if claim.in_place and before is not None and before.dispatch == claim.dispatch:
            self._continued[claim.claim] = event.claim = before.claim
            event.hidden = True
            return
        self.by_id[claim.claim] = claim
        if before is not None and before.code != claim.code:
            self.changed_code.add(claim.claim)

    def add_fence(self, record: Record) -> None:
        self._fences.append(record)

    def original(self, claim: str) -> str:
        """Return the id of the claim that `claim` continues, or else `claim` itself."""
        return self._continued.get(claim, claim)

    def fence_after(self, seq: int) -> Record | None:
        """Return the first fencing record after `seq`. That record fenced the holder that wrote `seq`."""
        index = bisect_right(self._fences, seq, key=_SEQ)
        return self._fences[index] if index < len(self._fences) else None

    def claim_before(self, claim: Claim) -> Claim | None:
        """Return the claim that `claim` directly replaced, or None if the previous fencing record is not a claim."""
        index = bisect_right(self._fences, claim.seq - 1, key=_SEQ)
        if index == 0:
            return None
        before = self._fences[index - 1]
        return before if isinstance(before, Claim) else None


class History:
    """The calls and holders of one run. It grows with the journal.

    Attributes:
        records: the stored records, by sequence.
        events: one for each record, in order. The list only grows, so a reader can continue where it stopped.
        calls: the run's own calls, in the order of their first records. `story.call_tree` adds those of sub-agents.
        processes: the processes that have held the run, in the order of their first claims.
        handovers: each change from one process to another, in order.
        reclaims: each time that a process has fenced its own earlier claim, in order.
        rollbacks: the events that start a rollback or record a compensation, in order.
        sub_agents: the histories that it has adopted, by run id.
        parent: the call that has started this sub-agent, once `adopt` has linked it.
        claims: the claims of those processes, and the records that ended or fenced each.
        agents: the sequence and the agent's name of each step that names its agent.
        tries: the executions of its edited `journaled` blocks.
        state: its variables and files after the last record. An event keeps only its own changes.
        revised: the events whose `is_rolled_back` or `retry` a later record has changed, in order. The list only grows.
        slept_until: for each sleep that has elapsed, the sequence of the last record before its deadline.
    """

    def __init__(self, records: Iterable[Record] = (), *, is_exported: bool = False) -> None:
        self.records: dict[int, Record] = {}
        self.events: list[Event] = []
        self.calls: list[Call] = []
        self.claims = ClaimLog()
        self.agents: list[tuple[int, str]] = []
        self.state = NO_STATE
        self.revised: list[Event] = []
        self.slept_until: dict[Call, int] = {}
        self._failed_requests: dict[object, list[Event]] = {}
        self._log = ProcessLog()
        self.tries = self._log.tries
        self.processes = self._log.processes
        self.handovers = self._log.handovers
        self.reclaims = self._log.reclaims
        self.origin_at = self._log.origin_at
        self.origins_in_replay = self._log.origins_in_replay
        self.rollbacks: list[Event] = []
        self.sub_agents: dict[str, History] = {}
        self._positions = PositionAssigner()
        self._tally = EventTally()
        self.parent: Call | None = None
        self._seqs: list[int] = []
        self._requests = RequestLog()
        self._by_seq: dict[int, Event] = {}
        self._by_identity: dict[tuple[object, ...], Call] = {}
        self._roles: dict[str, Role] = {}
        self._sleeps: list[tuple[str, int, Call]] = []  # a heap, by deadline
        self._new_call = partial(
            Call,
            is_exported=is_exported,
            _requests=self._requests,
            _origins_of=self._log.origins,
            _worked_ms=self._tally.worked_ms,
            _stopped_ms=self._tally.stopped_ms,
        )
        for record in records:
            self.add(record)

    def add(self, record: Record) -> Event:
        """Read the next record and return its event."""
        self.records[record.seq] = record
        self._requests.add(record)
        event = self._read(record)
        self._by_seq[record.seq] = event
        self.events.append(event)
        self._seqs.append(record.seq)
        self._log.add(event)
        self._tally.add(event)
        self._fold_state(event)
        self._track_retries(event)
        return event

    def _track_retries(self, event: Event) -> None:
        record = event.record
        if record.kind in ("commit", "pause", "stopped"):
            self.drop_due_retries()
        if event.of != "model" or event.kind not in ("failed", "returned"):
            return
        # A client library's retry is a call of its own, with an equal request.
        role = record.role if isinstance(record, StepValue | StepError) else None
        request = (role and role.request) or event.call
        if event.call is not None and role is not None:
            event.call.first_try = _first_try(event.call, self._failed_requests.get(request, ()))
        if event.kind == "returned":
            self._set_retry(self._failed_requests.pop(request, []), "succeeded")
            return
        failures = self._failed_requests.setdefault(request, [])
        self._set_retry(failures[-1:], "failed")
        failures.append(event)
        if isinstance(record, FailedRequest) and record.again:
            event.retry = "due"

    def drop_due_retries(self) -> None:
        """Note that no failed request is waiting for its retry, because the turn or the run has ended."""
        due = [failures[-1] for failures in self._failed_requests.values() if failures[-1].retry == "due"]
        self._set_retry(due, None)

    def _set_retry(self, failures: list[Event], retry: Retry | None) -> None:
        for failure in failures:
            failure.retry = retry
        self.revised += failures

    def _fold_state(self, event: Event) -> None:
        before = self.state
        self.state = after = before.after(event.record)
        if after.values is before.values:
            return
        changed = without_internal(event.changed or changes_between(before.values, after.values))
        changes = (StateChange(name, before.values.get(name), value) for name, value in changed.items())
        event.state_changes = tuple(change for change in changes if change.before or change.after)
        if isinstance(event.record, Claim):
            for result in filter(None, map(self.event_at, before.results)):
                result.is_rolled_back = True
                self.revised.append(result)

    def for_later_turns(self) -> History:
        """Return an empty history that continues this one's count of turns, and its state."""
        later = History()
        later.state = self.state
        later._positions.continue_turns(self._positions)
        return later

    def adopt(self, call: Call, child: History) -> None:
        """Link the sub-agent that `call` has started. Its calls, also later ones, get positions below it."""
        assert call.child is not None, "the call has started a sub-agent"
        self.sub_agents[call.child] = child
        child.parent = call
        self._log.adopt(child._log)
        self._tally.below[call.child or call.key] = child._tally
        call.children = child.calls
        for child_call in child.calls:
            child_call.parent = call

    def tree(self) -> list[History]:
        """Return this history, and then those of its sub-agents at every depth."""
        histories: list[History] = [self]
        for history in histories:  # the list grows during the loop
            histories += history.sub_agents.values()
        return histories

    @property
    def totals(self) -> Totals:
        """The totals of the run and of the sub-agents that it has adopted."""
        return self._tally.totals()

    @property
    def takeovers(self) -> list[Handover]:
        """The handovers from a process that had not released the run."""
        return [handover for handover in self.handovers if handover.is_takeover]

    def process_of(self, claim: str) -> Process | None:
        """Return the process that made a claim, or None for the claim id of an operator's record."""
        return self._log.process_of(self.claims.original(claim))

    def call_at(self, position: str) -> Call | None:
        """Return the call that has this `Call.own_position`."""
        return self._positions.calls.get(position)

    def position_of_step(self, step: str, *, is_model: bool) -> str:
        """Return the `Call.own_position` of a step of the current turn, which may have no record yet."""
        latest = self.events[-1].record
        for call in reversed(self.calls):
            if call.step == step and call.iteration == latest.iteration:
                return call.own_position
        return self._positions.foresee(step, latest, is_model=is_model)

    def number_of(self, seq: int) -> int:
        """Convert a record's sequence, which all runs of a book share, to its number within this run, from 1."""
        return bisect_right(self._seqs, seq)

    def fill(self, record: Record) -> None:
        """Replace a record that was added earlier with `record`, a copy whose large values have been loaded."""
        self._requests.add(record)
        event = self._by_seq[record.seq]
        event.record = record
        self.tries.add(record)
        self._read_outcome(event)

    def events_since(self, seq: int) -> list[Event]:
        """Return a copy of the events from a sequence on. Another thread may be adding events."""
        return self.events[self.number_of(seq - 1) :]

    def event_at(self, seq: int | None) -> Event | None:
        """Return the event of a record."""
        return self._by_seq.get(seq or 0)

    def unknown_calls(self) -> list[str]:
        """Return the names of the unsafe calls that may have happened although no result is recorded."""
        return [self._by_seq[start.seq].name for start in unsettled_starts(self.records.values())]

    def is_quoted_by_halt(self, call: Call) -> bool:
        """Return True for the note that a reply has made an adapter's loop fail, if that error has ended the claim."""
        # A resume closes the note in a second execution, and `call` may be only that one.
        whole = call.executions[0].call if call.executions else call
        note = whole.events[0]
        if not (discards_reply(note.record) and note.error):
            return False
        ending = self.claims.endings.get(note.claim)
        return ending is not None and ending.error is not None and ending.error.type == note.error.type

    def name_at(self, seq: int) -> str:
        """Return the name of the call that a record belongs to."""
        event = self.event_at(seq)
        if event and event.call:
            return event.name
        return f"record {self.number_of(seq)}"

    def _read(self, record: Record) -> Event:
        event = Event(record, self.claims.original(record.claim), usage=paid_usage(record))
        # Every record comes here, so this compares kinds: `isinstance` is slow for pydantic models.
        if record.kind == "step.skipped":  # after a cancellation, the last holder writes it under a new claim id
            event.claim = next(reversed(self.claims.by_id), event.claim)
        if record.kind == "claim":
            self.claims.add_claim(event, record)
        elif record.kind == "commit" or record.kind == "pause":
            self.claims.endings[event.claim] = record
        elif record.kind in ("saga.failed", "saga.compensated"):
            self.rollbacks.append(event)
        elif record.kind == "step.ruling" and record.ruling == "withdrawn":
            self._withdraw(record.name)
        else:
            self._add_to_call(event)
        self._track_sleeps(event)
        if event.call is not None:
            add_to_execution(event, event.call, self._log)
        if event.hidden or (event.kind == "interrupted" and event.of != "step"):
            return event  # this includes the resolution with which a holder closes an interrupted tool call
        if record.kind == "resolution":
            event.resolution = record
        if record.kind in FENCING and event.kind != "skipped":
            self.claims.add_fence(record)
        return event

    def _withdraw(self, request_id: str) -> None:
        """Mark a message and the replies since. Each was discarded, or the message could not have been withdrawn."""
        for message in self.calls:
            if message.kind != "input" or message.key != request_id:
                continue
            message.is_withdrawn = True
            for call in self.calls[message.order :]:
                call.is_withdrawn |= call.kind == "model" and call.status == "completed"

    def _add_to_call(self, event: Event) -> None:
        call = self._call_of(event)
        if call is None:
            return
        record = event.record
        event.call = call
        self._read_outcome(event)
        if event.kind != "started" and event.start is None and call.events:
            event.start = call.start
        has_intent = event.start is not None and isinstance(event.start.record, StepAttempt)
        if not has_intent and isinstance(record, _WITH_SOURCE):
            call.source = record.source
        if isinstance(record, _INTENTS):
            call.done_by = record.once.owner if record.once else None
        if isinstance(record, _STEP_OUTCOMES) and call.kind in ("step", "tool"):
            event.ms = record.ms
            if event.ms is None and event.start and event.start.claim == event.claim:
                event.ms = event.ms_since(event.start)
        call.events.append(event)
        call.replay = (event.start or event).replay
        if call.replay is None and call.kind == "step":
            call.replay = "safe"
        if not (call.order or event.hidden):
            self._list(call, event)

    def _list(self, call: Call, event: Event) -> None:
        self.calls.append(call)
        call.order = len(self.calls)
        call.parent = self.parent
        role = self._roles.get(call.step or "")
        self._positions.assign(call, event, by_adapter=bool(role and role.form))
        if call.kind in ("tool", "step"):
            call.approval = self.call_at(f"{call.own_position}/approval")

    def _track_sleeps(self, event: Event) -> None:
        record = event.record
        if record.kind == "timer" and event.call is not None:
            heappush(self._sleeps, (record.wake_at, record.seq, event.call))
        ends_run = record.kind == "commit" and record.action in ("complete", "abort")
        while self._sleeps and (ends_run or self._sleeps[0][0] <= record.at):
            _, _, sleep = heappop(self._sleeps)
            sleep.elapsed = True
            self.slept_until[sleep] = self._seqs[-1] if self._seqs else 0

    def _call(self, kind: CallKind, record: Record, key: str, *identity: object) -> Call:
        identity = (kind, key, *identity)
        call = self._by_identity.get(identity)
        if call is None:
            call = self._by_identity[identity] = self._new_call(kind, record.run, key)
        return call

    def _call_of(self, event: Event) -> Call | None:
        """Find or create the call of an event, and copy the record's description of the call."""
        record = event.record
        match record:
            case StepAttempt() | StepStarted() | StepValue() | StepError():
                return self._step_call(event, record)
            case StepSkipped():
                call = self._call("step", record, step_key(record.run, record.step, record.name), record.seq)
                call.step = event.name = record.name
                call.source = record.reason
                event.replay = record.replay
                return call
            case ModelResponse() | FailedRequest():
                return self._model_call(event, record)
            case ToolIntent():
                return self._intent_call(event, record)
            case ToolResult():
                return self._result_call(event, record)
            case ToolPartial(intent=seq) | Resolution(of=seq):
                event.start = start = self.event_at(seq)
                if start is None:
                    return None
                event.name = start.name
                event.hidden = start.hidden
                return start.call
            case InputPlaced():
                event.name = record.mode
                return self._call("input", record, record.request_id, record.iteration, record.attempt)
            case Question(id=name) | Answer(id=name) | QuestionClosed(id=name):
                call = self._call("question", record, name)
            case Timer(name=name) | TimerFired(name=str() as name):
                call = self._call("sleep", record, name)
            case _:
                return None
        event.name = name
        if isinstance(record, Question | Timer):
            call.branch = tuple(record.branch)
        return call

    def _model_call(self, event: Event, record: ModelResponse | FailedRequest) -> Call:
        event.name = record.model
        event.ms = record.ms
        if isinstance(record, FailedRequest) and record.name is not None:
            call = self._call("model", record, step_key(record.run, record.step, record.name))
            call.step = record.name
            return call
        key = call_key(record.run, record.step, record.iteration, record.position)
        return self._call("model", record, key, record.attempt)

    def _intent_call(self, event: Event, intent: ToolIntent) -> Call:
        event.name = intent.name
        event.replay = intent.replay
        call = self._call("tool", intent, intent.key, intent.attempt, intent.name)
        call.child = intent.child
        call.source = intent.source
        call.call_id = intent.call_id
        return call

    def _result_call(self, event: Event, result: ToolResult) -> Call:
        event.start = self.event_at(result.intent)
        event.reuses = self.event_at(result.reused)
        event.ms = result.ms or None  # the result of a cancellation or a resolution has no measurement
        if event.start is None or event.start.call is None:
            event.name = "tool"
            key = call_key(result.run, result.step, result.iteration, result.position)
            return self._call("tool", result, key, result.attempt, event.name)
        first = event.start.call
        event.name = first.name
        if result.reused is None:
            return first
        call = self._call("tool", result, first.key, result.attempt, event.name)
        call.call_id = first.call_id
        call.child = first.child
        call.source = first.source
        call.done_by = first.done_by
        return call

    def _step_call(self, event: Event, record: StepAttempt | StepStarted | StepValue | StepError) -> Call:
        key = step_key(record.run, record.step, record.name)
        role = record.role or self._roles.get(record.name)
        kind: CallKind = "step"
        event.name = record.name
        if role is not None:
            self._roles[record.name] = role
            self._positions.note_scope(record)
            if role.agent and isinstance(record, StepAttempt | StepValue):
                self.agents.append((record.seq, role.agent))
            kind = self._read_role(event, role, key)
        call = self._call(kind, record, key)
        is_internal = kind == "step" and role is not None and role.kind != "tool"
        event.hidden = is_internal and not call.order and not isinstance(record, StepError)
        call.step = record.name
        call.call_id = role.call_id if role else None
        if isinstance(record, StepAttempt):
            event.replay = record.replay
            call.child = record.child
            call.source = record.source
        elif isinstance(record, StepStarted):
            event.replay = "safe"
            # Like any safe step, it is listed with its outcome. If it is cancelled, as in a lost race, it gets none.
            event.hidden = role is None and not call.order
        if isinstance(record, StepAttempt | StepValue):
            call.saga = record.saga or call.saga
        call.branch = tuple(record.branch) or call.branch
        return call

    def _read_role(self, event: Event, role: Role, key: str) -> CallKind:
        """Return the kind of call that a step with a role stands for, and name its event accordingly."""
        if role.kind == "model":
            event.name = role.name
            event.ms = role.ms
            return "model"
        is_start = isinstance(event.record, StepAttempt | StepStarted)
        if role.kind == "tool" and (is_start or ("tool", key) in self._by_identity):
            event.name = role.name
            return "tool"
        if is_rejection(event.record):
            return "tool"
        if role.kind == "prompt" and isinstance(event.record, StepValue):
            event.name = PROMPT
            return "input"
        return "step"

    def _read_outcome(self, event: Event) -> None:
        record = (event.reuses or event).record
        event.kind, event.value, event.error = outcome_in(record)
        if event.of == "model" and isinstance(record, StepError) and not (event.call and event.call.replay):
            event.kind = "failed"  # a request without an intent has no effect that could be in doubt
        if is_rejection(record):
            _read_rejection(event)
        elif isinstance(record, StepValue) and event.of in ("model", "tool") and not is_blob(record.value):
            event.kind, event.value, event.error = _from_adapter(self._roles[record.name], record.value)


def link_sub_agents(history: History, history_of: Callable[[str], History | None]) -> None:
    """Let a run adopt its sub-agents, at every depth.

    Args:
        history_of: returns the history of a sub-agent by its run id, or None if that run does not exist.
    """
    histories = [history]
    seen = set[str]()
    for above in histories:  # the list grows during the loop
        for call in above.calls:
            if call.child is None or call.child in seen:
                continue
            seen.add(call.child)
            below = history_of(call.child)
            if below is not None:
                above.adopt(call, below)
                histories.append(below)


def recorded_calls(history: History, history_of: Callable[[str], History | None]) -> list[Call]:
    """Link a run with its sub-agents, and list all their calls in the order of their first records.

    Seals and the ledgers of tries rely on this order. People read that of `story.call_tree`.
    """
    link_sub_agents(history, history_of)
    calls = list(chain.from_iterable(part.calls for part in history.tree()))
    # All runs share one stream, so a later call never sorts before an earlier one.
    calls.sort(key=lambda call: next(event.seq for event in call.events if not event.hidden))
    return calls


def outcome_in(record: Record) -> _Outcome:
    """Return the event kind, the value and the error that a record represents."""
    match record:
        case StepValue(value=value) | Answer(value=value) | ModelResponse(response=value) | InputPlaced(content=value):
            return "returned", value, None
        case ToolIntent(input=value) | StepAttempt(input=value) | StepStarted(input=value):
            return "started", value, None
        case Question() if record.tool:
            return "started", record.input, None
        case Question(prompt=value) | Timer(wake_at=value):
            return "started", value, None
        case ToolResult(interrupted=None):
            kind = "failed" if record.error else "returned"
            return kind, record.output, record.error
        case ToolResult(interrupted=cut) if cut is not None:
            return "interrupted", cut.partial, ErrorInfo(type="OutcomeUnknown", message=cut.cause)
        case ToolPartial():
            return "emitted", record.output, None
        case FailedRequest():
            kind = "stopped" if record.stopped else "failed"
            return kind, record.response, record.error
        case StepError():
            return record.outcome, None, record.error
        case Resolution():
            return _RESOLVED[record.outcome], record.value, record.error
        case StepSkipped():
            return "skipped", None, None
        case QuestionClosed():
            return "unanswered", None, None
        case TimerFired(name=str()):
            return "returned", None, None
        case _:
            return "other", None, None


def _first_try(request: Call, failures: Sequence[Event]) -> Call | None:
    """Return the first of the equal requests that have failed in the same turn. Their steps differ in their number."""
    turn = request.key.rpartition("·")[0]
    if not turn:
        return None
    failed = (failure.call for failure in failures if failure.call and failure.call is not request)
    return next((call for call in failed if turn in (call.key, call.key.rpartition("·")[0])), None)


def _read_rejection(event: Event) -> None:
    """Read the one record of a rejected call as both its start and its error."""
    unloaded = {"name": "tool", "input": event.value, "id": None, "why": "Rejected", "message": ""}
    stored = cast("Any", unloaded if is_blob(event.value) else event.value)
    call = cast("Call", event.call)
    call.call_id = stored["id"]
    event.name = stored["name"]
    event.start = Event(event.record, event.claim, "started", call, event.name, stored["input"])
    event.kind = "failed"
    event.value = None
    event.error = _error_of(stored["why"], stored["message"])


def _error_of(kind: str, message: JsonValue) -> ErrorInfo:
    """Read an error from a step's value, in which a message with half a surrogate pair is no plain string."""
    return ErrorInfo(type=kind, message=escape_surrogates(codec.plain(message)))


def _from_adapter(role: Role, value: JsonValue) -> _Outcome:
    """Extract a model's reply or a tool's outcome from a step's value, without the payload of an adapter's library."""
    stored = cast("Any", value)
    if role.kind == "model" and role.form:
        reply = {"text": stored["text"] or None, "tool_calls": stored["tool_calls"], "usage": role.usage}
        return "returned", codec.plain(reply), None
    if role.kind == "model":
        return "returned", codec.plain(value), None
    if not role.form:
        return "returned", value, None
    if stored["error"]:
        return "failed", None, _error_of(stored["error"]["type"], stored["error"]["message"])
    return "returned", stored["output"], None
