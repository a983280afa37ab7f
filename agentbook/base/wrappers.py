"""Wraps a Pydantic AI agent on demand, so that the core can run it without importing that library or its adapter."""

from __future__ import annotations

from collections.abc import Callable
from pkgutil import resolve_name
from typing import Any, Protocol, TypeVar, cast

from agentbook.base.errors import MissingExtra
from agentbook.base.optional_libraries import loaded_class

T = TypeVar("T")

_WRAPPER = "agentbook.adapters.pydantic_ai.agent:wrapper_of"

reducers: list[Callable[[Any], Any]] = []
"""`pickle.Pickler.reducer_override` hooks, which let `crashlab` send other libraries' agents to a child process."""


class ForeignAgent(Protocol):
    """An agent of another library, for type checkers."""

    @property
    def run(self) -> Callable[..., object]: ...


def wrap_foreign(value: T | ForeignAgent) -> T:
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
