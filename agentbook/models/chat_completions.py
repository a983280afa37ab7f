"""Where other servers depart from OpenAI's Chat Completions: in streamed calls, and in reporting a failure. Pure."""

# pyright: basic

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any

FAILED_FINISH_REASONS = frozenset(
    {
        "error",
        "abort",  # vLLM and SGLang
        "insufficient_system_resource",  # DeepSeek
        "network_error",  # Z.ai
        # Gemini, whose reasons routers pass on
        "malformed_function_call",
        "malformed_response",
        "missing_thought_signature",
        "too_many_tool_calls",
        "unexpected_tool_call",
    }
)
"""The finish reasons, in lower case, of a reply that has failed. A token limit or a content filter is no failure."""


def failure_in(reply: Any) -> str | None:
    """Return the failure that a reply or an event reports about itself, in any format, although its status is 200."""
    parts = [reply, reply.get("response")]
    for name in ("choices", "candidates"):
        if isinstance(reply.get(name), list):
            parts += reply[name]
    for part in parts:
        if not isinstance(part, dict):
            continue
        error = part.get("error")
        if isinstance(error, dict) and not any(error.values()):  # some servers fill every field of their schema
            error = None
        if error:
            return json.dumps(error, ensure_ascii=False)
        if "error" in (part.get("type"), part.get("object")) or part.get("status") == "failed":
            return str(part.get("message") or "no reason was given")
        reason = str(part.get("finish_reason") or part.get("finishReason"))
        if reason.lower() in FAILED_FINISH_REASONS:
            return f"its finish reason is {reason}"
    return None


@dataclass
class StreamedCall:
    """A tool call, as far as its deltas have arrived."""

    index: int | None
    id: str = ""
    name: str = ""
    arguments: str = ""

    def is_followed_by(self, delta: StreamedCall) -> bool:
        """Return True if a delta with this call's index starts another call."""
        has_other_id = bool(self.id and delta.id and delta.id != self.id)
        if has_other_id and delta.name:
            return True
        # An id alone proves nothing, because some servers make one up for each delta.
        has_other_name = bool(self.name and delta.name and delta.name != self.name)
        starts_again = bool(delta.name) and delta.arguments.lstrip().startswith("{")
        return (has_other_id or has_other_name or starts_again) and _is_json(self.arguments)


class StreamedCalls:
    """Assembles tool calls from their deltas.

    The index alone does not identify a call: Ollama gives all calls the index 0, and Gemini gives them none. Other
    servers repeat a call's id or name in each delta.
    """

    def __init__(self) -> None:
        self._calls: list[StreamedCall] = []
        self._latest: dict[int | None, StreamedCall] = {}

    @property
    def calls(self) -> list[StreamedCall]:
        """The calls that have a name, in the order of their first deltas."""
        return [call for call in self._calls if call.name]

    def add(self, delta: StreamedCall) -> StreamedCall:
        """Add a delta to its call, and return that call."""
        call = self._continued_by(delta)
        if call is None:
            call = StreamedCall(delta.index)
            self._calls.append(call)
        self._latest[delta.index] = call
        call.id = call.id or delta.id
        if delta.name != call.name:
            call.name += delta.name
        call.arguments += delta.arguments
        return call

    def _continued_by(self, delta: StreamedCall) -> StreamedCall | None:
        for call in self._calls:
            if delta.id and (call.id, call.index) == (delta.id, delta.index):
                return call
        latest = self._latest.get(delta.index)
        if latest is None or latest.is_followed_by(delta):
            return None
        return latest


def _is_json(text: str) -> bool:
    try:
        json.loads(text)
    except ValueError:
        return False
    return True
