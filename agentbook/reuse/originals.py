"""What a fork knows of its original: a frozen list of calls with their outcomes, read from the call tree.

The list is stored once, as a large value of the fork, so the original may be purged. This module is pure.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Sequence
from functools import cached_property
from itertools import chain
from typing import Any, Literal, cast

from pydantic import BaseModel, ConfigDict, JsonValue

from agentbook.base import codec
from agentbook.base.codec import schemas
from agentbook.base.errors import ConfigError, UsageError
from agentbook.base.ids import KeyPrefix, call_key, outside_key, root_of, run_of
from agentbook.base.state.values import StoredValue
from agentbook.durable.calls.tool_call_types import ToolCall
from agentbook.durable.journal.approval_requests import changed_arguments, key_of_approval, subject_of_approval
from agentbook.durable.journal.block_steps import SENT, quotes_in
from agentbook.durable.journal.call_sources import source_of_copy
from agentbook.durable.journal.records import (
    NOT_COPIED,
    REPORT_FIELDS,
    Answer,
    CallCode,
    CallReport,
    Doubt,
    ErrorInfo,
    InputPlaced,
    Interruption,
    ModelResponse,
    Question,
    Resolution,
    Role,
    StepValue,
    Stopped,
    Timer,
    ToolResult,
)
from agentbook.durable.journal.state_fold import values_in
from agentbook.history.calls import PROMPT, Call, CallKind, Event
from agentbook.history.run_history import History
from agentbook.models.messages import FINAL_ANSWER
from agentbook.models.model import as_reply
from agentbook.reuse import retried_turns

_SHORT_INPUT = 300

Signature = tuple[CallKind, str, str]
"""The kind, name and digest that equal calls share. A call with an empty digest equals no other."""

_CANCELLED = ("Cancelled", "CancelledError", "Stopped")
_PLACE_MARKS = {"question": "?", "sleep": "~", "input": "+"}


class OriginalCall(CallReport, BaseModel):
    """One call of the original.

    Attributes:
        source: the `Call.source` of a call that it answers, such as ``order-42#2.1``.
        place: see `place_of`.
        ended: the sequence of its outcome.
        overlapped: True if it is among the `overlapping` calls.
        input: a tool's arguments if they are short, for the card of a call that the fork holds.
        changes: the arguments that a reviewer replaced.
        state: ``open`` if it has no outcome that a fork may use. A sub-agent is open, because it is entered. A question
            that timed out is ``unknown``.
        interruption: with `is_resolved` and `doubt`, as in `Use`.
        unknown_key: in a try's ledger, the key of the executed call whose unknown outcome this is.
        made_by: the provenance of a safe tool or step, if its records have one.
    """

    model_config = ConfigDict(extra="forbid", defer_build=codec.DEFER_BUILD)

    source: str
    place: str
    signature: Signature
    iteration: int = 0
    unsafe: bool = False
    ended: int = 0
    overlapped: bool = False
    state: Literal["known", "unknown", "open"] = "known"
    input: JsonValue = None
    changes: dict[str, JsonValue] = {}
    value: JsonValue = None
    error: ErrorInfo | None = None
    raised: JsonValue = None
    interruption: Interruption | None = None
    is_resolved: bool = False
    doubt: Doubt | None = None
    unknown_key: str | None = None
    made_by: str | None = None


class OriginalStop(BaseModel):
    """An answer that the user stopped. `replied` is True if the turn's model request had already returned.

    `quote` is the text with which a `FunctionAgent` has described that answer to its next one.
    """

    model_config = ConfigDict(extra="forbid", defer_build=codec.DEFER_BUILD)

    by: str | None
    text: str
    replied: bool
    after_error: bool
    quote: str = ""


class Original(BaseModel):
    """The calls of a run and of its sub-agents, in the order in which they started.

    Attributes:
        keys: the prefix of the run's idempotency keys.
        escapes_keys: as in `Claim`.
        path: the indexes of the fork's point and of the calls whose sub-agents enclose the point.
        stops: the stops before the point, by `journal_of` and iteration. A fork stops in the same turns.
    """

    model_config = ConfigDict(extra="forbid", defer_build=codec.DEFER_BUILD)

    calls: list[OriginalCall] = []
    keys: str = ""
    escapes_keys: bool = False
    path: list[int] = []
    stops: dict[str, OriginalStop] = {}

    @property
    def point(self) -> int:
        """The index of the call at which the fork leaves its original; -1 if it has no point."""
        return self.path[0] if self.path else -1

    def stored_values(self) -> list[StoredValue]:
        """Return the variables and files that its calls have left, which a run that copies them must own."""
        return [value for call in self.calls for value in values_in(call.changed)]

    def input_like(self, key: str, name: str) -> JsonValue:
        """Return the arguments of the call that an approval's call replaces: at its place, or the tool's only one."""
        alike = [call for call in self.calls if call.input and call.signature[1] == name]
        alike = [call for call in alike if call.place == place_of(run_of(key), "tool", key)] or alike
        return alike[0].input if len(alike) == 1 else None

    @cached_property
    def changes_by_source(self) -> dict[str, dict[str, JsonValue]]:
        return {call.source: call.changes for call in self.calls if call.changes}

    @cached_property
    def has_inputs(self) -> bool:
        return any(call.signature[0] == "input" for call in self.calls)

    @cached_property
    def by_place(self) -> dict[str, int]:
        return {call.place: index for index, call in enumerate(self.calls)}

    @cached_property
    def by_signature(self) -> dict[Signature, list[int]]:
        found: dict[Signature, list[int]] = {}
        for index, call in enumerate(self.calls):
            if call.signature[2]:
                found.setdefault(call.signature, []).append(index)
        return found


def journal_of(run: str) -> str:
    """Return the prefix of all places in the journal of a run or sub-agent."""
    return f"{run.removeprefix(root_of(run))}|"


def place_of(run: str, kind: str, key: str) -> str:
    """Return a call's key without the run's id. It is the same in a fork, as long as the fork takes the same path."""
    return journal_of(run) + _PLACE_MARKS.get(kind, "") + key.removeprefix(f"{run}.")


def input_place(iteration: int, position: int, before: str | None) -> str:
    return f"{iteration}.{position}" if before is None else f"@{before}"


def model_signature(model: str, request: str) -> Signature:
    if not request:
        return "model", "", ""
    return "model", "", codec.digest([model, request])


def tool_signature(name: str, tool_input: JsonValue, starts_from: str | None) -> Signature:
    """Identify a tool call. One that uses the run's state equals only calls that start from an equal state."""
    return "tool", name, codec.digest(tool_input if starts_from is None else [tool_input, starts_from])


def step_signature(asked: str, args: str, role: Role | None, tool_input: JsonValue) -> Signature:
    """Identify a step. The name and `args` of an adapter's step only describe its place, so its role is used."""
    if role is None:
        return "step", asked, args
    if role.kind == "model":
        model = "" if role.form else f"{asked} {args}"
        return model_signature(model, role.request or "")
    if role.kind == "tool":
        return tool_signature(role.name, [tool_input, role.form or args], role.starts_from)
    return "step", asked, ""  # nothing records what an adapter passes to an operation


def wait_signature(run: str, kind: CallKind, name: str, prompt: object) -> Signature:
    return kind, name.removeprefix(f"{run}.").partition("·")[0], codec.digest(str(prompt))


def original_of(histories: Sequence[History], point: Call | None, value: list[JsonValue]) -> Original:
    """Freeze the calls of a run (first) and of its sub-agents, after they have been linked.

    Args:
        value: the serialized value that replaces the point's outcome, or an empty list to make that call again.
    """
    events = list(chain.from_iterable(history.events for history in histories))
    in_order = sorted(events, key=lambda event: event.seq)
    calls = list(dict.fromkeys(event.call for event in in_order if event.call))
    path = list(_ancestry(point))
    usable = _usable(calls, path)
    frozen = [frozen_call(call, calls) for call in usable]

    approvals = {
        subject_of_approval(event.record.id): event.record for event in events if isinstance(event.record, Answer)
    }
    parallel = overlapping(histories)
    for call, copy in zip(usable, frozen, strict=True):
        copy.overlapped = not parallel.isdisjoint(_ancestry(call))
        copy.changes = changed_arguments(approvals.get(call.key))
        copy.made_by = _made_by(call)

    start = -1 if point is None else usable.index(point)
    for call, copy in zip(usable[start + 1 :], frozen[start + 1 :], strict=True):
        if call.source_kind == "pretend":
            copy.state = "open"  # it has not happened, so an equal call is new

    stops: dict[str, OriginalStop] = {}
    if point is not None:
        frozen[start] = _as_point(frozen[start], value)
        records = [event.record for event in events if isinstance(event.record, Stopped)]
        stops = _stops_before(point, records, usable)
    for (run, iteration), quote in quotes_in(event.record for event in events).items():
        stop = stops.get(f"{journal_of(run)}{iteration}")
        if stop is not None:
            stop.quote = quote

    claim = next(iter(histories[0].claims.by_id.values()), None)
    keys = "" if claim is None else outside_key(KeyPrefix(claim.book), f"{claim.run}.")
    escapes_keys = claim is not None and claim.escapes_keys
    indexes = [usable.index(call) for call in path]
    return Original(calls=frozen, keys=keys, escapes_keys=escapes_keys, path=indexes, stops=stops)


def _made_by(call: Call) -> str | None:
    if call.kind not in ("tool", "step") or call.replay != "safe":
        return None
    if call.kind == "step":
        return getattr(call.end.record, "made_by", None) if call.end else None
    code = getattr(role_of(call) or call.events[0].record, "code", None)
    return code.made_by if isinstance(code, CallCode) else None


def overlapping(histories: Sequence[History]) -> set[Call]:
    """Return the steps that were in flight beside another one which could have taken their name by arriving first."""
    calls = (event.call for history in histories for event in history.events)  # with those that views hide
    steps = {call.key: call for call in calls if call is not None and call.step is not None}
    series: dict[tuple[object, ...], list[tuple[int, Call]]] = {}
    previous: dict[Call, Call | None] = {}
    for key, call in steps.items():
        first = call.events[0]
        started = getattr(first.record, "started_after", None) or first.seq
        role = role_of(call)
        name = key.rpartition("·")[0] if _first(call, "asked") else key
        if call.kind == "model" and role and role.form:
            name = ""  # an adapter numbers all its requests in one series
            scope, _, turn = key.rpartition("model-")
            sent = steps.get(scope + SENT + turn)
            if sent is not None and isinstance(sent.events[0].value, dict):
                started = sent.events[0].seq  # also for a request that a crash has interrupted
                previous[call] = steps.get(f"{scope}model-{sent.events[0].value.get('answers')}")
        series.setdefault((call.run, call.iteration, name), []).append((started, call))

    found = {call for call in steps.values() if _first(call, "overlapped")}
    for starts in series.values():
        (_, longest), *later = sorted(starts, key=lambda start: start[0])
        for started, call in later:
            if started < _end_of(longest):
                found.update((call, longest))
            longest = max(longest, call, key=_end_of)
    for call, answered in previous.items():
        if answered in found:  # parallel conversations stay parallel while one of them runs a tool
            found.add(call)
    return found


def _end_of(call: Call) -> float:
    return call.end.seq if call.end else math.inf


def _usable(calls: Sequence[Call], path: Sequence[Call]) -> list[Call]:
    discarded = retried_turns.discarded(calls, keeping=path)
    return [call for call in calls if call not in discarded and _refusal(call) is None]


def _as_point(call: OriginalCall, value: list[JsonValue]) -> OriginalCall:
    """Clear the outcome of the call at a fork's point, or replace it with the user's value."""
    fields: dict[str, object] = {"state": "open", "error": None, "raised": None, "doubt": None, "changes": {}}
    # A value that the user supplies keeps the call's changes to the run's state, but nothing else of its report.
    fields |= {name: getattr(CallReport, name) for name in REPORT_FIELDS if name != "changed"}
    if value:
        fields.update(state="known", source="edited", value=value[0])
    return call.model_copy(update=fields)


def _stops_before(point: Call, records: Sequence[Stopped], usable: Sequence[Call]) -> dict[str, OriginalStop]:
    replied = {(call.run, call.iteration) for call in usable if call.kind == "model" and _is_reusable(call)}
    turns_of_point = {(call.run, call.iteration) for call in _ancestry(point)}
    stops: dict[str, OriginalStop] = {}
    for stop in records:
        turn = (stop.run, stop.iteration)
        if stop.seq < point.events[0].seq and turn not in turns_of_point:
            place = f"{journal_of(stop.run)}{stop.iteration}"
            stops[place] = OriginalStop(
                by=stop.by, text=stop.text, replied=turn in replied, after_error=stop.after_error
            )
    return stops


def place_of_call(call: Call) -> str:
    """Return the place at which another run makes a recorded call. That run needs none of the retries."""
    key, _ = identity_of(call.first_try or call)
    if role_of(call) is not None:
        key = retried_turns.without_retries(key)
    return place_of(call.run, call.kind, key)


def is_answerable(call: Call) -> bool:
    return _refusal(call) is None and call.child is None and call.name != FINAL_ANSWER


def check_point(point: Call) -> None:
    """Raise UsageError if a fork could never reach this call."""
    for call in _ancestry(point):
        refusal = _refusal(call)
        if refusal is not None:
            raise UsageError(f"Cannot fork at call {point.position} ({point.name}): {refusal}.")


def stored_value(point: Call, value: object, *, of_agent: bool) -> JsonValue:
    """Serialize the value that replaces a call's outcome. Raise UsageError if the call cannot have this value."""
    record = point.events[0].record
    role = role_of(point)
    if point.kind == "sleep":
        raise UsageError(f"Call {point.position} is a sleep, which has no value. Omit the value to sleep again.")
    if isinstance(record, Question):
        fault = schemas.answer_error(value, record.schema_)
        if fault:
            raise UsageError(f"Invalid answer to question {point.name!r}: {fault}")
    if isinstance(record, InputPlaced):
        return {**message_of(record), "content": codec.encode(value, "value")}
    has_standard_replies = role.form if role else of_agent
    if point.kind == "model" and has_standard_replies:
        if isinstance(value, dict):  # in the form of `Call.output`
            reply = cast("dict[str, Any]", value)
            calls = [ToolCall(call.get("name"), call.get("input", {})) for call in reply.get("tool_calls") or ()]
            value = calls or reply.get("text", reply)
        try:
            value = as_reply(value, 1000 + point.order, point.name).model_dump()
        except ConfigError:
            expected = "a string, a ToolCall, a list of ToolCalls, or a dict like the call's `output`"
            raise UsageError(f"Invalid reply {value!r:.80} for call {point.position}: expected {expected}.") from None
    return codec.encode(value, "value")


def _ancestry(call: Call | None) -> Iterable[Call]:
    while call is not None:
        yield call
        call = call.parent


def role_of(call: Call) -> Role | None:
    for event in reversed(call.events):
        role = getattr(event.record, "role", None)
        if role:
            return role
    return None


def _refusal(call: Call) -> str | None:
    """Return the reason why a call is neither answered in a fork nor a possible point; None for all other calls."""
    record = call.events[0].record
    if call.status == "skipped":
        return "it was skipped. Fork at a call that was executed"
    if call.is_rejected:
        return "it never ran. Fork at the reply that asked for it"
    if call.kind == "question" and key_of_approval(call.key):
        return "it is an approval, which a fork never reuses. Fork at the call that needed the approval"
    if re.match(rf"{re.escape(call.run)}\.\w+\.\d+\.\d+/", call.step or call.key):
        return "it was made inside a tool, and a fork answers a tool as a whole. Fork at that tool's call"
    if call.kind == "input" and call.name == PROMPT:
        return "the run's code supplies this prompt. Change it there, or pass input=…"
    if isinstance(record, Timer) and record.limit:
        return "it is a timeout, which starts again in every fork"
    if _is_bookkeeping(call):
        return "it only records a decision, such as the winner of a race. Fork at one of the calls before it"
    return None


def _is_bookkeeping(call: Call) -> bool:
    role = role_of(call)
    if role:
        return role.is_bookkeeping
    record = call.events[0].record
    return isinstance(record, StepValue) and record.made_by is None


def message_of(record: InputPlaced) -> dict[str, JsonValue]:
    return {"request_id": record.request_id, "mode": record.mode, "content": record.content, "by": record.by}


def frozen_call(call: Call, calls: Sequence[Call]) -> OriginalCall:
    first = call.events[0].record
    end = call.end
    _, signature = identity_of(call)
    source = source_of_copy(root_of(call.run), call.position) if call.order else call.key
    ended = end.seq if end else 0
    frozen = OriginalCall(
        source=source,
        place=place_of_call(call),
        signature=signature,
        iteration=call.iteration,
        unsafe=call.replay == "unsafe",
        ended=ended,
    )
    if call.kind == "tool":
        tool_input = call.input
        if len(str(tool_input)) <= _SHORT_INPUT:
            frozen.input = tool_input
    if isinstance(first, InputPlaced):
        frozen.value = message_of(first)
        if call.is_withdrawn:
            frozen.state = "open"
    elif isinstance(first, Timer):
        frozen.value = first.wake_at
        if not (end or _slept_alone(first, calls)):
            frozen.state = "open"
    elif end is None or call.is_withdrawn or not _is_reusable(call):
        frozen.state = "open"
    elif end.kind in ("interrupted", "unanswered"):
        frozen.state = "unknown"
        frozen.error = end.error
        frozen.interruption = _interruption_of(end)
    elif isinstance(end.record, StepValue):
        frozen.value = end.record.value  # with the payload of an adapter
    else:
        frozen.value = end.value
        frozen.error = end.error
        frozen.raised = getattr(end.record, "raised", None)
        frozen.doubt = getattr(end.record, "doubt", None)
        frozen.is_resolved = isinstance(end.record, Resolution)
    if end is not None and frozen.state == "known":
        for name, reported in end.report.filled().items():
            if name not in NOT_COPIED:
                setattr(frozen, name, reported)
    return frozen


def _interruption_of(end: Event) -> Interruption | None:
    if isinstance(end.record, ToolResult):
        return end.record.interrupted
    return None if end.error is None else Interruption(cause=end.error.message)


def identity_of(call: Call) -> tuple[str, Signature]:
    first = call.events[0].record
    last = call.events[-1].record
    call_input = call.start.value if call.start else None
    if isinstance(first, InputPlaced):
        where = input_place(first.iteration, first.position, first.before)
        return call.key, ("input", journal_of(call.run), where)
    if call.kind == "question":
        return call.key, wait_signature(call.run, call.kind, call.key, call_input)
    if call.kind == "sleep":
        return call.key, wait_signature(call.run, call.kind, call.key, None)
    if call.step is not None:
        asked = _first(call, "asked") or call.step
        signature = step_signature(asked, _first(call, "args"), role_of(call), call_input)
        # An adapter records a denied call as a step beside the call's own name.
        return call.key.removesuffix("/denied"), signature
    key = call_key(call.run, first.step, call.iteration, cast("ModelResponse", first).position)
    if call.kind == "model":
        request = last.request if isinstance(last, ModelResponse) else ""
        return key, model_signature(call.name, request)
    return key, tool_signature(call.name, call_input, starts_from(call))


def starts_from(call: Call) -> str | None:
    """Return the `ToolIntent.starts_from` of a call by position."""
    return _first(call, "starts_from") or None


def runs_code(call: Call) -> bool:
    role = role_of(call)
    return bool(role.runs_code if role else _first(call, "runs_code"))


def _first(call: Call, field: str) -> str:
    for event in call.events:
        value = getattr(event.record, field, None)
        if value:
            return value
    return ""


def _is_reusable(call: Call) -> bool:
    """Return False for an outcome that does not describe the world, or that the fork's own code must produce."""
    end = call.end
    if end is None or end.kind in ("unknown", "not_started") or call.child is not None:
        return False
    if end.error is not None and (call.kind == "model" or end.error.type in _CANCELLED):
        return False
    return not (call.step is None and call.name == FINAL_ANSWER)


def _slept_alone(timer: Timer, calls: Sequence[Call]) -> bool:
    """Return True if nothing happened during a sleep. Otherwise a sleep without a recorded end was cancelled."""
    events = chain.from_iterable(call.events for call in calls if call.run == timer.run)
    return not any(event.seq > timer.seq and event.at < timer.wake_at for event in events)
