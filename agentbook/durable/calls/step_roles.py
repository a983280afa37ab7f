"""Roles, which mark a step as a model request or a tool call (internals/calls.md, Roles).

A role does not affect matching or replay. It is used for costs, budgets, views and traces.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Any, Protocol

from pydantic import JsonValue

from agentbook.base import codec, tracing
from agentbook.durable.calls.gate import Use
from agentbook.durable.journal.model_requests import RequestPart, digest_of, parts_of
from agentbook.durable.journal.records import Replay, Role

log = logging.getLogger(__name__)


class TallyPort(Protocol):
    """Checks the spending of a run and its ancestors against their budgets (`agents/worker/usage_tally.py`)."""

    def request(self, *, is_model_call: bool = True) -> AbstractContextManager[None]: ...


@dataclass(frozen=True, slots=True)
class WithRole[**P, T]:
    """A step's function together with its role.

    Attributes:
        input: a tool's serialized arguments.
        read: extracts further fields of the role, such as usage, from a model's reply. It is also called for a copied
            reply, for which it must report no usage.
        sent: takes the function's arguments and returns a model's request, in any form that `parts_of` accepts.
        origin: as `NewCall.origin`.
        convert: converts an interceptor's outcome to the form that the function would return.
    """

    function: Callable[P, T]
    role: Role
    input: JsonValue = None
    read: Callable[[Any], Mapping[str, object]] = lambda _: {}
    sent: Callable[..., object] | None = None
    origin: object = None
    convert: Callable[[Use], Use] = lambda use: use

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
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

    def with_request(self, parts: Sequence[RequestPart]) -> WithRole[P, T]:
        """Add the digest of a model request to the role. A request without `sent` equals no other."""
        if self.role.kind != "model" or not parts:
            return self
        digest = codec.digest([self.role.name, digest_of(parts)])
        return replace(self, role=self.role.model_copy(update={"request": digest}))

    def earlier_requests(self, parts: Sequence[RequestPart]) -> list[Role]:
        """Return the roles of the requests whose replies are in the history of this one."""
        replies = (index for index, part in enumerate(parts[:-1]) if _is_reply(part))
        return [self.with_request(parts[:index]).role for index in replies]

    def ended(self, value: object, error: BaseException | None, ms: float) -> Role:
        fields: Mapping[str, object] = self.read(value) if error is None else {}
        return self.role.model_copy(update={"ms": ms, **fields})


def _is_reply(part: RequestPart) -> bool:
    return isinstance(part.value, dict) and part.value.get("role") == "assistant"


def step_span(
    name: str, described: WithRole[..., object] | None, replay: Replay, redact: tracing.Redact
) -> AbstractContextManager[tracing.Span]:
    """Return the span of a step. A step with a role gets the span that the same call has in an `Agent`."""
    if described is None:
        return tracing.span(f"step {name}", {"agentbook.replay": replay}, redact)
    role = described.role
    attributes = {"agentbook.call": name, "agentbook.replay": replay}
    if role.kind == "model":
        return tracing.model_span(role.name, attributes, redact)
    if role.kind == "tool":
        return tracing.tool_span(role.name, role.call_id or name, attributes, redact)
    return tracing.NO_SPAN
