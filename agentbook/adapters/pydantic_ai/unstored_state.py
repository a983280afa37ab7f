"""Checks for state that the journal does not store: an agent's deps and options, and lost types."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Mapping
from typing import Any, cast

from pydantic import BaseModel

from agentbook import File, Image, OperationRejected
from agentbook.adapters.api import AdapterReply, AgentSession, digest, is_serializable, stable_parts, warn

_COMPUTED = "computed instructions"


class InvocationCheck:
    """Detects a replay with other deps or options: in a block or workflow, equal prompts are matched only by order.

    Its methods raise `OperationRejected` (``run_conflict``). Only `check_model` applies to an agent with its own run.

    Args:
        advice: ends each message. It says how the adapter's user separates the calls, or disables the check.
    """

    def __init__(self, session: AgentSession, advice: str, *, enabled: bool = True) -> None:
        self._session = session
        self._advice = advice
        self._enabled = enabled
        self._prompt = self._deps = ""
        self._checks_model = enabled

    def check_model(self, recorded: str, requested: str) -> None:
        """Refuse to return one model's answer for another. A started or nested agent is part of its run's code."""
        session = self._session
        if self._checks_model and recorded != requested and (session.owns_run or session.shares_run):
            raise OperationRejected(
                f"In run {session.run_id}, the recorded answer of agent {session.agent} is from the model "
                f"{recorded}, and cannot be returned for {requested}. {self._advice}",
                "run_conflict",
            )

    async def check_deps(self, identity: object, deps: object) -> None:
        """Compare the plain values in deps. Call this right after `AgentSession.begin`, with the same `identity`."""
        self._enabled &= self._session.shares_run
        if not self._enabled:
            return
        self._prompt = digest([self._session.agent, identity])
        self._deps = _deps_digest(deps)
        if self._deps and self._deps != await self._session.record("deps", self._deps):
            raise OperationRejected(self._message("deps"), "run_conflict")

    def check_options(self, recorded: AdapterReply | None, options: Mapping[str, object], computed: object) -> object:
        """Compare the options with those of the first reply. Return the value to store as its payload's ``options``.

        Args:
            recorded: the first reply, if it is recorded.
            computed: the instructions that functions have computed. They often hold the time, so a difference is
                refused only if the run has several invocations with this prompt. Otherwise it causes a warning.
        """
        if not self._enabled:
            return None
        digests = {name: digest(value)[:12] for name, value in {**options, _COMPUTED: computed}.items()}
        before: Mapping[str, str] = {}
        if recorded is not None:
            before = recorded.payload["options"] or {}
        changed = [name for name, value in digests.items() if before.get(name, value) != value]
        for name in changed:
            first = (reply for step, reply in self._session.values("model-1", whole_run=True) if step.endswith("-1"))
            equal = sum(_prompt_in(reply) == self._prompt for reply in first)
            if name != _COMPUTED or equal > 1:
                raise OperationRejected(self._message(name), "run_conflict")
            warn(self._message(f"{name}. Its recorded replies are returned"))
        return {**digests, "prompt": self._prompt}

    def _message(self, what: str) -> str:
        session = self._session
        return f"In run {session.run_id}, agent {session.agent} received this prompt with other {what}. {self._advice}"


def _prompt_in(reply: object) -> object:
    match reply:
        case {"payload": {"options": {"prompt": str(prompt)}}}:
            return prompt
        case _:
            return None  # another adapter's reply, or an unchecked one


def _deps_digest(deps: object) -> str:
    """Return a digest of the immutable values in deps, such as a customer's number; empty if there are none."""
    fields = {} if _is_declared(deps) else _fields(deps)
    stable: dict[str, object] = {}
    for name, field in (fields or {"": deps}).items():
        for path, value in stable_parts(str(name), field):
            if value is not None:
                stable[path] = _ordered(value)
    return digest(stable) if stable else ""


def _ordered(value: object) -> object:
    if isinstance(value, frozenset):
        return sorted(map(repr, cast("frozenset[object]", value)))
    return value


def _is_declared(value: object) -> bool:
    return issubclass(type(value), BaseModel) or dataclasses.is_dataclass(type(value))


def _fields(value: object) -> dict[Any, object]:
    if issubclass(type(value), dict):
        return dict(cast("dict[Any, object]", value))
    kind = type(value)
    if dataclasses.is_dataclass(kind):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(kind)}
    return {name: field for name, field in dict(getattr(value, "__dict__", {})).items() if not name.startswith("_")}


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
        "receive JSON. Return data, dataclasses or models whose classes are defined at the top of a module."
    )
