"""Compares a read that is executed again with the recorded one (internals/tries.md, Reading again)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import cast

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.durable.calls.gate import NewCall, NewStep, Use
from agentbook.durable.calls.rereads import DifferentRead
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.journal.tool_results import error_info
from agentbook.durable.journal.wrapped_errors import serialized_error
from agentbook.reuse.originals import OriginalCall


class ReadComparison:
    """One read, and the equal one that is recorded.

    Args:
        other_sides: the equal reads that an effect separates from `recorded`.
    """

    def __init__(self, call: NewCall, recorded: OriginalCall, other_sides: Iterable[OriginalCall] = ()) -> None:
        self._is_step = isinstance(call, NewStep)
        self._is_adapters = isinstance(call, NewStep) and call.role is not None and bool(call.role.form)
        self._recorded = recorded
        self._other_sides = other_sides

    def frozen(self, now: Use, redactor: Redactor) -> OriginalCall:
        """Return the read's new outcome as the journal would record it."""
        fields: dict[str, JsonValue] = {"value": codec.encode(now.value), **now.report}
        changed = fields.pop("changed", None)  # it holds models, which the redactor cannot read
        if now.error is not None:
            fields["error"] = error_info(now.error).model_dump(include={"type", "message"})
            fields["raised"] = serialized_error(now.error) if self._is_step else None
        identity = self._recorded.model_dump(include={"source", "place", "signature"})
        redacted = cast("dict[str, JsonValue]", redactor.value(fields))
        return OriginalCall.model_validate({**identity, **redacted, "changed": changed})

    def difference(self, now: OriginalCall) -> DifferentRead | None:
        """Return how an outcome differs. None if it is the recorded one, or one that a recorded effect explains."""
        recorded = self._recorded
        if any(self._is_equal(now, known) for known in (recorded, *self._other_sides)):
            return None
        finding = "fails" if self._error(now) and not self._error(recorded) else "changed"
        _, tool, arguments = recorded.signature
        part = "content" if self._field(now, "content") else "output"
        changed: JsonValue = {name: str(value) for name, value in (now.changed or {}).items()}
        digest = codec.digest([self._error(now), self._field(now, part), now.shown, changed])
        return DifferentRead(tool, finding, arguments, digest, self._shown(recorded), self._shown(now))

    def _shown(self, call: OriginalCall) -> object:
        error = self._error(call)
        if isinstance(error, dict):
            return f"{error.get('type')}: {error.get('message')}"
        return error or codec.plain(self._field(call, "output"))

    def _is_equal(self, one: OriginalCall, other: OriginalCall) -> bool:
        """Compare what a model or the user gets from two calls. Printed text is left out, as it often has timings."""
        if (self._error(one), one.changed) != (self._error(other), other.changed):
            return False
        part = "content" if self._field(one, "content") and self._field(other, "content") else "output"
        return codec.same([self._field(one, part), one.shown], [self._field(other, part), other.shown])

    def _error(self, call: OriginalCall) -> JsonValue:
        if call.error is not None:
            return {"type": call.error.type, "message": call.error.message}
        return self._field(call, "error") if self._is_adapters else None

    def _field(self, call: OriginalCall, name: str) -> JsonValue:
        """Read a field of an `AdapterResult`. Its payload is not compared, as it holds the model's id for the call."""
        if self._is_adapters and isinstance(call.value, dict):
            return call.value.get(name)
        return call.value if name == "output" else None
