"""How a call in flight shows its viewers what it does. No chunk is recorded (history/previews.py)."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from typing import Literal, Protocol, Self, cast

from agentbook.durable.calls.scopes import Scope

PreviewKind = Literal["text", "request", "reasoning", "provider_tool", "calls", "printed"]
"""What a preview carries. Only ``text`` belongs to the answer.

``request`` has no text, and says that a model request is in flight. ``provider_tool`` has a line of JSON for each
tool that the provider runs itself, with its ``name`` and the short values of its ``input``. ``calls`` has the tool
calls that the model is writing, and each of its chunks replaces the one before.
"""

PartialCalls = Sequence[tuple[str, str]]
"""All tool calls of a reply so far: the name of each, and the JSON of its arguments, which may be incomplete."""

_SHORT = 300


class PreviewPort(Protocol):
    """Sends the previews of a turn's calls. A `call` is a position in the turn, or the name of a step."""

    def announce(self, call: int | str) -> None:
        """Say that a model request is in flight, unless it ends within a moment."""
        ...

    def show(self, call: int | str, kind: PreviewKind, content: str | PartialCalls) -> None:
        """Send a chunk. Thread-safe, non-blocking, and never raises."""
        ...

    def end(self, call: int | str) -> None: ...


class RequestPreview(Scope):
    """Encloses a model request, whose client can then `show` what the model does before it answers."""

    __slots__ = ("_call", "_port", "_reasoning_ms", "_started")

    def __init__(self, port: PreviewPort | None, call: int | str) -> None:
        self._port = port
        self._call = call
        self._started = time.perf_counter()
        self._reasoning_ms: float | None = None

    def __enter__(self) -> Self:
        if self._port is not None:
            self._port.announce(self._call)
        return self.enter()

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.leave()
        if self._port is not None:
            self._port.end(self._call)
        self._port = None  # a task that outlives the request keeps this scope

    @staticmethod
    def show(reasoning: str = "", tool: tuple[str, object] | None = None, calls: PartialCalls = ()) -> None:
        """Show a chunk of reasoning, a provider's tool, or the reply's calls. Does nothing outside a request."""
        if reasoning:
            RequestPreview.note_reasoning()
        request = RequestPreview.innermost()
        port = None if request is None else request._port
        if request is None or port is None:
            return
        if reasoning:
            port.show(request._call, "reasoning", reasoning)
        if tool is not None:
            port.show(request._call, "provider_tool", _line_of(*tool))
        if calls:
            port.show(request._call, "calls", calls)

    @staticmethod
    def note_reasoning() -> None:
        """Note that the model has reasoned until now."""
        request = RequestPreview.innermost()
        if request is not None:
            request._reasoning_ms = (time.perf_counter() - request._started) * 1000

    @staticmethod
    def timing() -> dict[str, float]:
        """Return the `reasoning_ms` to store with the reply: the time until the last chunk of reasoning, if any."""
        request = RequestPreview.innermost()
        if request is None or request._reasoning_ms is None:
            return {}
        return {"reasoning_ms": round(request._reasoning_ms)}


def _line_of(name: str, arguments: object) -> str:
    fields = cast("dict[str, object]", arguments) if isinstance(arguments, dict) else {}
    # A long value is left out and not truncated, because a part of a secret would not be redacted.
    short = {field: value for field, value in fields.items() if len(str(value)) <= _SHORT}
    return json.dumps({"name": name, "input": short}, default=str) + "\n"
