"""Roles, which mark a step as a model request or a tool call (durable/README.md, Roles).

A role does not affect matching or replay. It is used for costs, budgets, views and traces.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Any, Generic, ParamSpec, Protocol, TypeVar, cast

from pydantic import JsonValue
from pydantic_core import to_jsonable_python

from agentbook import codec, tracing
from agentbook.durable.gate import Use
from agentbook.errors import ConfigError
from agentbook.journal.model_requests import RequestPart, digest_of, parts_of
from agentbook.journal.records import Replay, Role
from agentbook.usage import amounts

log = logging.getLogger(__name__)

P = ParamSpec("P")
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class TallyPort(Protocol):
    """Checks the spending of a run and its ancestors against their budgets (`worker/usage_tally.py`)."""

    def request(self) -> AbstractContextManager[None]: ...
    def add(self, usage: dict[str, JsonValue] | None) -> None: ...


@dataclass(frozen=True, slots=True)
class WithRole(Generic[P, T_co]):
    """A step's function together with its role.

    Attributes:
        input: a tool's serialized arguments.
        read: extracts further fields of the role, such as usage, from a model's reply.
        sent: takes the function's arguments and returns a model's request, in any form that `parts_of` accepts.
        origin: as `NewCall.origin`.
        convert: converts an interceptor's outcome to the form that the function would return.
    """

    function: Callable[P, T_co]
    role: Role
    input: JsonValue = None
    read: Callable[[Any], Mapping[str, object]] = lambda _: {}
    sent: Callable[..., object] | None = None
    origin: object = None
    convert: Callable[[Use], Use] = lambda use: use

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T_co:
        return self.function(*args, **kwargs)

    @property
    def start(self) -> dict[str, object]:
        return {"role": self.role, "input": self.input}

    def request_parts(self, args: Sequence[object], kwargs: Mapping[str, object]) -> list[RequestPart]:
        try:
            return [] if self.sent is None else parts_of(self.sent(*args, **kwargs))
        except Exception:
            log.exception("A request to %s is sent without being recorded.", self.role.name)
            return []

    def with_request(self, parts: Sequence[RequestPart]) -> WithRole[P, T_co]:
        """Add the digest of a model request to the role. An adapter's request without `sent` equals no other."""
        if self.role.kind != "model" or (self.role.form and not parts):
            return self
        digest = codec.digest([self.role.name, digest_of(parts)])
        return replace(self, role=self.role.model_copy(update={"request": digest}))

    def without_usage(self) -> WithRole[P, T_co]:
        return WithRole(self.function, self.role, self.input, sent=self.sent)

    def ended(self, value: object, error: BaseException | None, ms: float) -> Role:
        fields: Mapping[str, object] = {}
        try:
            fields = self.read(value) if error is None else {}
        except Exception:
            # Not raised, because the reply is already paid for and would be lost.
            log.exception(
                "A reply of %s is recorded without its cost. Fix the `usage` function of its step.", self.role.name
            )
        return self.role.model_copy(update={"ms": ms, **fields})


def step_span(
    name: str, described: WithRole[..., object] | None, replay: Replay, redact: tracing.Redact
) -> AbstractContextManager[tracing.Span]:
    """Return the span of a step. A step with a role gets the span that the same call has in an `Agent`."""
    if described is None:
        return tracing.span(f"step {name}", {"agentbook.replay": replay}, redact)
    role, more = described.role, {"agentbook.call": name, "agentbook.replay": replay}
    if role.kind == "model":
        return tracing.model_span(role.name, more, redact)
    return tracing.tool_span(role.name, role.call_id or name, more, redact) if role.kind == "tool" else tracing.NO_SPAN


def model_step(
    fn: Callable[P, T], model: str, *, usage: Callable[[Any], object] | None = None,
    request: Callable[..., object] | None = None,
) -> Callable[P, T]:  # fmt: skip
    """Mark the function of a safe step as a model request, for costs, budgets, views and traces.

    The chat shows the function's value if it is a string or has a `text` field.

    Args:
        fn: The step's function.
        model: The name of the model, preferably as ``provider:name``.
        usage: Takes the function's value, and returns a dictionary or an object with any of ``input_tokens``,
            ``output_tokens`` and ``cost``. By default the value's own `usage` is read.
        request: Takes the step's arguments, and returns what the function sends, for `Call.request`: the keyword
            arguments of a client library, a list of messages, a prompt, or a `ModelRequest`. By default, keyword
            arguments that include ``model`` or ``messages`` are the request. Other arguments are not recorded.

    Raises:
        ConfigError: `model` is not a non-empty string.

    Example:
        >>> async def draft(run, ask, prompt):
        ...     return await run.step("draft", model_step(ask, "openai:gpt-5"), prompt, replay="safe")
    """

    def read(value: object) -> dict[str, object]:
        figures = to_jsonable_python(
            (usage or _own_usage)(value), fallback=lambda item: getattr(item, "__dict__", None)
        )
        return {"usage": amounts(cast("dict[str, JsonValue]", figures))} if isinstance(figures, dict) else {}

    return WithRole(fn, Role(kind="model", name=_checked("model", model)), read=read, sent=request or _own_request)


def tool_step(fn: Callable[P, T], tool: str, input: object = None) -> Callable[P, T]:  # noqa: A002 - the record's word
    """Mark the function of a step as a tool that a model has called, for views and traces.

    Args:
        fn: The step's function.
        tool: The name of the tool.
        input: The model's arguments. They are recorded and shown, but not passed to `fn`.

    Raises:
        ConfigError: `tool` is not a non-empty string.
        ValueNotJournalable: `input` cannot be serialized.

    Example:
        >>> async def execute(run, refund, call):
        ...     return await run.step(call.id, tool_step(refund, "refund", call.input), **call.input)
    """
    encoded = {} if input is None else codec.encode(input, f"the input of {tool}")
    return WithRole(fn, Role(kind="tool", name=_checked("tool", tool)), encoded)


def _own_request(*_: object, **kwargs: object) -> object:
    return kwargs if kwargs.keys() & {"model", "messages"} else None


def _own_usage(value: Any) -> object:
    return cast("dict[str, object]", value).get("usage") if isinstance(value, dict) else getattr(value, "usage", None)


def _checked(what: str, name: object) -> str:
    if not isinstance(name, str) or not name:
        raise ConfigError(
            f'Invalid {what} name {name!r:.80}: expected a non-empty string, as in {what}_step(function, "name").'
        )
    return name
