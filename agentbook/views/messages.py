"""Builds the JSON messages that live views receive."""

from __future__ import annotations

from dataclasses import fields, is_dataclass
from functools import cache
from typing import Any

from pydantic import JsonValue

from agentbook.base.errors import AgentbookError

Message = dict[str, JsonValue]


def error(request: str, cause: str | BaseException) -> Message:
    """Return the reply to a request that has failed. Only an unexpected error is named by its class."""
    message = str(cause) if isinstance(cause, str | AgentbookError) else f"{type(cause).__name__}: {cause}"
    return {"type": "error", "id": request, "message": message}


@cache
def _fields(kind: type) -> tuple[str, ...]:
    if not is_dataclass(kind):
        return ()
    return tuple(field.name for field in fields(kind) if field.compare)


def to_json(value: Any) -> Any:
    """Serialize view data as JSON, omitting fields that are None or False."""
    names = _fields(value.__class__)
    if names:
        members: Message = {}
        for name in names:
            member = getattr(value, name)
            if member is not None and member is not False:
                members[name] = to_json(member)
        return members
    if isinstance(value, tuple):
        return [to_json(item) for item in value]  # pyright: ignore[reportUnknownVariableType]
    return value
