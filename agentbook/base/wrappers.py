"""Wraps a Pydantic AI agent on demand, and says how to wrap any other. The core imports no library or adapter."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextvars import ContextVar, copy_context
from functools import cache
from pkgutil import resolve_name
from typing import Any, Protocol, cast

from agentbook.base.errors import MissingExtra, UsageError
from agentbook.base.optional_libraries import loaded_class

_WRAPPER = "agentbook.adapters.pydantic_ai.agent:wrapper_of"
_CODE_TO_PASTE = "agentbook.adapters.any_library.agent_wrappers:wrapper_for"

reducers: list[Callable[[Any], Any]] = []
"""`pickle.Pickler.reducer_override` hooks, which let `crashlab` send other libraries' agents to a child process."""


class ForeignAgent(Protocol):
    """An agent of another library, for type checkers."""

    @property
    def run(self) -> Callable[..., object]: ...


def wrap_foreign[T](value: T | ForeignAgent) -> T:
    """Wrap `value` if it is a Pydantic AI agent. Otherwise return it unchanged."""
    agent_class = loaded_class("pydantic_ai.agent", "AbstractAgent")
    if issubclass(type(value), agent_class):  # `isinstance` would wake lazy proxies
        return cast("T", resolve_name(_WRAPPER)(value))
    return cast("T", value)


def try_wrap_foreign(value: object) -> object:
    try:
        return wrap_foreign(value)
    except (ImportError, MissingExtra):
        return value


def is_overridden() -> bool:
    """Return whether the caller is inside ``with agent.override(…)`` of any Pydantic AI agent."""
    agent_class = loaded_class("pydantic_ai.agent", "Agent")
    if not isinstance(agent_class, type):
        return False
    names = _override_variables(agent_class)
    return any(variable.name in names for variable in copy_context())


@cache
def _override_variables(agent_class: type[Any]) -> set[str]:
    """Return the names of the context variables in which each agent keeps its overrides. No public name shows them."""
    attributes = cast("dict[str, object]", vars(agent_class()))
    return {value.name for value in attributes.values() if isinstance(value, ContextVar)}


def refuse_override(action: str) -> None:
    """Raise `UsageError` inside ``with agent.override(…)``, before a worker executes code for the caller.

    An override lives in the caller's context, and a run may continue after the block or in another process. The
    override of any agent counts, because a tool, a workflow or a function may call that agent.
    """
    if is_overridden():
        raise UsageError(
            f"Cannot {action} inside `with agent.override(…)`: a worker does not see the override, and would use the "
            "real model and tools. Create an agent with the replacements, and start it outside the block. Or call the "
            "agent yourself, which keeps the override: agent.run_sync(…, capabilities=[Durable(ID)])."
        )


def not_an_agent(value: object, variable: str | None = None, *, otherwise: str = "") -> str:
    """Return the error text for a value that is not an agent. It omits the `repr`, which may contain an API key.

    Args:
        variable: the name under which the user has given it, if that is known.
        otherwise: the caller's advice for a value that is no known library's agent.
    """
    kind = type(value)
    package = kind.__module__.partition(".")[0]
    origin = "" if package in ("builtins", "__main__") else f" (from {package})"
    subject = "The value" if variable is None else f"`{variable}`"
    problem = f"{subject} has the type {kind.__name__}{origin}, which agentbook cannot run as an agent."
    code = resolve_name(_CODE_TO_PASTE)(value, variable)
    if code is not None:
        return f"{problem} {code}"
    if package == "agentbook":  # such as a workflow or a tool
        return f"{problem} {otherwise}".rstrip()
    if inspect.isfunction(value):
        function = variable or value.__name__
        advice = f"If it calls a model or an agent of another library, use FunctionAgent({function})."
    else:
        advice = "If it is an agent of another library, call it in a function, and use FunctionAgent(function)."
    return f"{problem} {advice} {otherwise}".rstrip()
