"""Finds the values in a library's objects whose types JSON would lose."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Any, cast

from agentbook import File, Image
from agentbook.adapters.api import is_serializable, warn


def typed_fields(holder: object, fields: Mapping[str, Collection[type]]) -> tuple[dict[str, object], list[str]]:
    """Find the fields whose types JSON would lose. Return those that agentbook can serialize, and the others' names.

    Args:
        fields: by the name of each field, the classes that the library itself restores from JSON in that field.
    """

    def survives(value: Any, restored: Collection[type]) -> bool:
        kind = type(cast("object", value))
        if kind is dict:
            return all(type(key) is str and survives(item, restored) for key, item in value.items())
        if kind is list:
            return all(survives(item, restored) for item in value)
        is_scalar = value is None or kind in (str, int, bool) or (kind is float and math.isfinite(value))
        return is_scalar or kind in restored

    values = {field: getattr(holder, field, None) for field in fields}
    changed = {field: value for field, value in values.items() if not survives(value, fields[field])}
    typed: dict[str, object] = {field: value for field, value in changed.items() if is_serializable(value)}
    return typed, [field for field in changed if field not in typed]


def is_table_or_picture(value: object) -> bool:
    """Return True for a serializable data frame, column, picture or `File`. It has no JSON form that a model reads."""
    library = type(value).__module__.partition(".")[0]
    is_table = library in ("pandas", "polars", "pyarrow") and hasattr(value, "__len__")
    is_picture = library in ("PIL", "matplotlib") or isinstance(value, Image | File)
    return (is_table or is_picture) and is_serializable(value)


class ServerSessions:
    """Detects MCP servers whose session state is lost, because earlier calls were replayed instead of sent.

    Attributes:
        replayed: the ids of the servers with a replayed call. The adapter adds them.
        reconnected: the ids of those that have had a new call since. If there is any, send `NOTICE` to the model.
    """

    NOTICE = (
        "The connection to an MCP server was reopened during this run. State that earlier tool calls left in its "
        "session may be gone. Check before you rely on that state."
    )

    def __init__(self) -> None:
        self.replayed: set[str] = set()
        self.reconnected: set[str] = set()

    def before_call(self, tool: str, server: str | None) -> None:
        """Warn, once for each server, if a new call follows replayed ones. `server` is None for a local tool."""
        if server is not None and server in self.replayed - self.reconnected:
            self.reconnected.add(server)
            warn(
                f"Tool {tool} is called on a new connection to its MCP server. Earlier calls were replayed, so any "
                "state that they left in the server's session is missing. The model is told."
            )


def warn_lost_type(tool: str) -> None:
    """Warn that `typed_fields` has found a lost type in a tool's result."""
    warn(
        f"The result of tool {tool} cannot be stored with its type, so after a crash hooks and front ends "
        "receive JSON. Return data, dataclasses or models whose classes are defined at the top of a module. "
        "Give a generic model a name: class Refunds(Page[Refund]): ..."
    )
