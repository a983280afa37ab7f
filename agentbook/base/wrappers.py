"""A registry of wrappers for other libraries' agents, so that the core can run them without importing the libraries."""

from __future__ import annotations

from collections.abc import Callable
from pkgutil import resolve_name
from typing import Any, Protocol, TypeVar, cast

from agentbook import BUILTIN_WRAPPERS
from agentbook.base.errors import MissingExtra
from agentbook.base.optional_libraries import loaded_class

T = TypeVar("T")

_wrappers: dict[str, Callable[[Any], object] | str] = dict(BUILTIN_WRAPPERS)


reducers: list[Callable[[Any], Any]] = []
"""`pickle.Pickler.reducer_override` hooks, which let `crashlab` send other libraries' agents to a child process."""


class ForeignAgent(Protocol):
    """An agent of another library, for type checkers."""

    @property
    def run(self) -> Callable[..., object]: ...


def register_wrapper(agent_class: str, wrap: Callable[[Any], object] | str) -> None:
    """Let `Book.start`, workers, `run.agent` and `sub_agent` accept the instances of a class.

    Args:
        agent_class: the class, as ``module:name``. The registry never imports that module.
        wrap: returns the `SessionAgent` for an instance. Pass ``module:name`` to have it imported on first use.
    """
    _wrappers[agent_class] = wrap


def wrap_foreign(value: T | ForeignAgent) -> T:
    """Wrap `value` if it is another library's agent with a registered wrapper. Otherwise return it unchanged."""
    for agent_class, wrap in _wrappers.items():
        module, _, name = agent_class.partition(":")
        if issubclass(type(value), loaded_class(module, name)):  # `isinstance` would wake lazy proxies
            wrapper = resolve_name(wrap) if isinstance(wrap, str) else wrap
            return cast("T", wrapper(value))
    return cast("T", value)


def try_wrap_foreign(value: object) -> object:
    try:
        return wrap_foreign(value)
    except (ImportError, MissingExtra):
        return value
