"""Recognizes work that a function leaves to its caller. Calling a function that yields executes none of its code.

A function that yields is refused before it starts. One that only returns a generator, such as a lambda or a decorator,
shows that in its result. Its own code has run by then and may have had an effect, so its outcome is unknown.
"""

from __future__ import annotations

import functools
import inspect
import itertools
import types
from contextlib import AsyncContextDecorator, ContextDecorator
from typing import Any

from agentbook.base.errors import ConfigError, OutcomeUnknown

_GENERATOR = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR

# Not every iterator: a database returns a cursor for a statement that it has executed.
_DEFERRING: dict[type, str] = {
    types.GeneratorType: "a generator",
    types.AsyncGeneratorType: "an async generator",
    types.CoroutineType: "a coroutine",
    map: "a map object",
    filter: "a filter object",
    itertools.starmap: "a starmap object",
}

_DEPTH = 3
"""How many levels of lists, tuples and dicts are searched. A container may hold itself."""

YIELDS = "yields, so calling it executes none of its code. Pass a function that does the work and returns a value."


def yields(function: object) -> bool:
    """Return True for a generator function, also behind a partial or as the call of an object.

    A decorator is not unwrapped, because it may consume the generator.
    """
    target: Any = function
    while isinstance(target, functools.partial):
        target = target.func  # pyright: ignore[reportUnknownMemberType] - the partial's type is unknown
    if inspect.ismethod(target):
        return yields(target.__func__)
    if type(target) is not types.FunctionType:
        target = type(target).__call__
    flags = target.__code__.co_flags if type(target) is types.FunctionType else 0
    return bool(flags & _GENERATOR) and not flags & inspect.CO_ITERABLE_COROUTINE  # its result is awaited


def refuse_yielding(subject: str, function: object) -> None:
    """Raise ConfigError if a function yields. `subject` starts the message, as in ``Tool refund``."""
    if yields(function):
        raise ConfigError(f"{subject} {YIELDS}")


def unfinished_work(returned: object) -> OutcomeUnknown | None:
    """Return the error for a result that holds code which has yet to run, or None if there is no such code."""
    kind = _deferring_kind(returned, _DEPTH)
    if not kind:
        return None
    return OutcomeUnknown(
        f"it returned {kind}, whose code was not executed. Make the function finish its work before it returns"
    )


def _deferring_kind(value: object, depth: int) -> str:
    kind = type(value)
    if issubclass(kind, ContextDecorator | AsyncContextDecorator):
        generator: object = getattr(value, "gen", None)  # where `contextmanager` keeps it
        return _DEFERRING.get(type(generator), "")
    if depth and kind in (list, tuple, dict):
        container: Any = value
        items = container.values() if kind is dict else container
        kinds = (_deferring_kind(item, depth - 1) for item in items)
        return next(filter(None, kinds), "")
    return _DEFERRING.get(kind, "")
