"""Steps that have a role, read as the model and tool calls that they are (journal/README.md, Roles).

Every view reads a journal through `StepCalls`, so none of them knows of roles. Replay never does.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, cast

from pydantic import JsonValue

from agentbook import codec
from agentbook.ids import step_key
from agentbook.journal.payloads import is_blob
from agentbook.journal.records import (
    Claim,
    ErrorInfo,
    FailedRequest,
    InputPlaced,
    Interruption,
    ModelResponse,
    Record,
    Resolution,
    Role,
    StepAttempt,
    StepError,
    StepStarted,
    StepValue,
    ToolIntent,
    ToolResult,
)
from agentbook.models.messages import PYDANTIC_AI, arguments_of

PROMPT = "prompt"
"""The mode of the input with which an agent begins that is made of steps."""

_Start = StepAttempt | StepStarted
_OfStep = _Start | StepValue | StepError | Resolution

_POSITIONED = (ModelResponse, FailedRequest, ToolIntent, ToolResult, InputPlaced)


@dataclass(slots=True)
class _Positions:
    """The positions of one attempt of a turn: calls that are steps get theirs in the order of their first records.

    Attributes:
        taken: of each call, by its step's name or by the position that the journal has for it.
        edge: the next one that is free.
        named: True once a step has a role; until then positions are the journal's own.
        running: the tool calls that the newest claim has begun and not ended.
    """

    taken: dict[str | int, int] = field(default_factory=dict[str | int, int])
    edge: int = 0
    named: bool = False
    running: set[int] = field(default_factory=set[int])

    def take(self, call: str | int) -> int:
        position = self.taken.setdefault(call, call if isinstance(call, int) and not self.named else self.edge)
        self.edge = max(self.edge, position + 1)
        return position


class StepCalls:
    """Reads the records of a run in their order. A record may come again, with its large values."""

    def __init__(self) -> None:
        self._turns: dict[tuple[int, int], _Positions] = {}
        self._claims: dict[str, _Positions] = {}
        self._open: dict[str, _Start] = {}
        self._start_of: dict[int, _Start] = {}
        self._positions: dict[int, int] = {}
        self._holder: Claim | None = None
        self._continued: dict[str, str] = {}
        self._upto = 0

    def claim(self, stored: str) -> str:
        """Return the id under which a claim is shown: a remote worker that has changed gateways is one holder."""
        return self._continued.get(stored, stored)

    def shown(self, record: Record) -> Record | None:
        """Return a record as views show it, under its own sequence; None if an `Agent` would have none."""
        is_new, self._upto = record.seq > self._upto, max(record.seq, self._upto)
        if is_new and isinstance(record, Claim):
            before = self._holder
            if record.in_place and before is not None and before.dispatch == record.dispatch:
                self._continued[record.claim] = before.claim
            else:
                self._holder = record
        if record.claim in self._continued:
            if isinstance(record, Claim):
                return None
            record = record.model_copy(update={"claim": self.claim(record.claim)})
        turn = self._turns.get(at := (record.iteration, record.attempt))
        turn = self._claims[record.claim] = turn or self._turns.setdefault(at, _Positions())
        if is_new and record.kind == "claim":
            turn.running.clear()
        call, name = record, None
        if isinstance(record, _OfStep):
            if is_new:
                self._pair(record)
            start = self._start_of.get(record.of if isinstance(record, Resolution) else record.seq)
            first = start or record
            if isinstance(first, Resolution) or first.role is None:
                return record
            turn.named, call, name = True, _call(record, first.role, start), first.name
        if not isinstance(call, _POSITIONED):
            return call
        if is_new:
            before = isinstance(call, FailedRequest | InputPlaced)
            position = turn.edge if before else turn.take(name or call.position)
            (turn.running.add if isinstance(call, ToolIntent) else turn.running.discard)(position)
            if turn.named:
                self._positions[record.seq] = position
        if record.seq not in self._positions:
            return call
        return call.model_copy(update={"position": self._positions[record.seq]}).stamped(
            run=record.run, step=record.step, iteration=record.iteration, attempt=record.attempt, claim=record.claim,
            n=record.n, at=record.at, seq=record.seq,
        )  # fmt: skip

    def cursor(self, claim: str, said: int) -> int:
        """Return the position at which a holder is at work. What it says itself does not count steps."""
        turn = self._claims.get(claim)
        return min(turn.running, default=turn.edge) if turn is not None and turn.named else said

    def _pair(self, record: _OfStep) -> None:
        if isinstance(record, Resolution):
            return
        start = self._open.pop(record.name, None)
        if isinstance(record, _Start):
            if record.role is not None:
                self._open[record.name] = self._start_of[record.seq] = record
        elif start is not None:
            self._start_of[record.seq] = start


def as_calls(records: Iterable[Record]) -> list[Record]:
    """Return a whole journal as views show it."""
    return [shown for shown in map(StepCalls().shown, records) if shown is not None]


def stated_result(said: Resolution) -> ToolResult:
    """Return the result of a call that is said to have happened or failed. Of a step no such record follows."""
    outcome = {"output": said.value} if said.error is None else {"error": said.error}
    return ToolResult.model_validate({"position": 0, "intent": said.of, **outcome})


def _call(record: _OfStep, role: Role, start: _Start | None) -> Record | None:
    match role.kind, record:
        case "model", StepValue():
            reply = _reply(record.value, role)
            return ModelResponse(position=0, model=role.name, request="", response=reply, usage=role.usage, ms=role.ms)
        case "model", StepError():
            return FailedRequest(position=0, model=role.name, error=record.error, retriable=False, ms=role.ms)
        case "tool", StepAttempt() | StepStarted():
            return ToolIntent(
                position=0, name=role.name, input=record.input, key=step_key(record.run, record.step, record.name),
                replay="safe" if isinstance(record, StepStarted) else record.replay, call_id=role.call_id,
            )  # fmt: skip
        case "tool", StepError(outcome="unknown"):
            return None  # the call stays open until a resolution ends it
        case "tool", StepValue() | StepError() if start is not None:
            ms = max(0.0, (datetime.fromisoformat(record.at) - datetime.fromisoformat(start.at)).total_seconds()) * 1000
            return ToolResult.model_validate({"position": 0, "intent": start.seq, "ms": ms, **_outcome(record, role)})
        case "tool", Resolution(outcome="unknown", error=ErrorInfo(message=why)):
            return ToolResult(position=0, intent=record.of, interrupted=Interruption(cause=why))
        case "prompt", StepValue():
            return InputPlaced(position=0, request_id=record.name, mode=PROMPT, content=record.value)
        case "prompt" | "internal", StepAttempt() | StepValue() | Resolution():
            return None
        case _:
            return record


def _reply(value: JsonValue, role: Role) -> JsonValue:
    if is_blob(value):
        return value
    said = cast("Any", codec.plain(value))
    if role.form != PYDANTIC_AI:
        return said
    parts = said.get("response", said).get("parts", [])  # some are stored with their output mode
    return {
        "text": "\n\n".join(part["content"] for part in parts if part["part_kind"] == "text") or None,
        "tool_calls": [
            {"id": part["tool_call_id"], "name": part["tool_name"], "input": arguments_of(part["args"])}
            for part in parts
            if part["part_kind"] == "tool-call"
        ],
        "usage": role.usage,
    }


def _outcome(end: StepValue | StepError, role: Role) -> dict[str, object]:
    if isinstance(end, StepError):
        return {"error": end.error}
    match cast("Any", end.value) if role.form == PYDANTIC_AI else None:
        case {"kind": "tool_return", "result": {"kind": "tool-return", "return_value": output}} | {"result": output}:
            return {"output": output}
        case {"kind": "model_retry" | "tool_failed" | "denied" as kind, "message": message}:
            return {"error": ErrorInfo(type=kind.title().replace("_", ""), message=message)}
        case {"kind": "validation_error", "errors": errors}:
            return {"error": ErrorInfo(type="ValidationError", message="; ".join(each["msg"] for each in errors))}
        case {"kind": "approval_required" | "call_deferred" as kind}:
            return {"output": f"({kind.replace('_', ' ')})"}
        case _:
            return {"output": end.value}
