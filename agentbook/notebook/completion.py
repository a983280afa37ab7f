# pyright: basic
"""Tab completion for the magics: agents, runs and options. `lazy_magics` registers it.

Each completion answers a key press, so a slow lookup is abandoned.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

import agentbook
from agentbook.agents.authoring import BaseAgent
from agentbook.agents.authoring.runnables import declared_in
from agentbook.base.errors import AgentbookError
from agentbook.book import Book, Run
from agentbook.book.book import open_books
from agentbook.book.listings import listed
from agentbook.crashlab import failpoints
from agentbook.durable.runs.filters import STATUSES, RunFilter

_TIMEOUT_SECONDS = 0.5
_MAX_RUNS = 200
_VALUES: dict[str, tuple[str, ...]] = {
    "--direction": ("TB", "LR", "BT", "RL"),
    "--format": ("mermaid", "graphviz", "dot", "svg"),
    "--durability": ("disk", "process"),
    "--status": tuple(word.replace(" ", "_") for word in STATUSES),
}
_MESSAGE_LINES = ("%steer", "%followup")
_OPTION = re.compile(r"(?<![\w-])--?[a-z][a-z-]*")


def completions(magic: str, usage: str, rest: str, names: dict[str, Any]) -> list[str]:
    """Return the completions of the arguments `rest` of ``%name`` or ``%%name``, up to the cursor.

    Args:
        usage: the magic's help.
    """
    *before, prefix = rest.split(" ")
    arguments = [word for word in before if word]
    if arguments and arguments[-1] in _VALUES:
        found: list[str] = list(_VALUES[arguments[-1]])
    elif arguments and arguments[-1] == "--run":
        found = _runs() if magic == "%%turn" else [*_runs(), *_handles(names)]
    elif prefix.startswith("-"):
        found = sorted(set(_OPTION.findall(usage)))
    else:
        found = _words(magic, usage, _positional(arguments), names)
    return [candidate for candidate in found if candidate.startswith(prefix)]


def _words(magic: str, usage: str, arguments: list[str], names: dict[str, Any]) -> list[str]:
    if arguments:
        return []
    if magic == "%%turn":
        return sorted({item.name for item in declared_in(names).values() if isinstance(item, BaseAgent)})
    if magic == "%agentbook":
        return ["up", "down", "status", "connect", "record"]
    if magic == "%crash":
        return [*failpoints(), "explore", "off", "run", "wake"]
    if "[RUN]" not in usage or magic in _MESSAGE_LINES:
        return []
    return [*_runs(), *_handles(names)]


def _handles(names: dict[str, Any]) -> list[str]:
    return [name for name, item in names.items() if isinstance(item, Run) and not name.startswith("_")]


def _positional(words: list[str]) -> list[str]:
    found: list[str] = []
    takes = False
    for word in words:
        if not takes and not word.startswith("-"):
            found.append(word)
        takes = word in (*_VALUES, "--reason", "--run", "-o")
    return found


def _runs() -> list[str]:
    found = _lookup(lambda book: listed(book.core.connection, RunFilter(), _MAX_RUNS)) or []
    return [info.id for info in found]


def _lookup[T](query: Callable[[Book], Coroutine[Any, Any, T]]) -> T | None:
    if not open_books:  # a key press must not start a server
        return None
    with suppress(AgentbookError, TimeoutError):
        book = agentbook.current()
        future = book.core.service.submit(query(book))
        try:
            return future.result(_TIMEOUT_SECONDS)
        finally:
            future.cancel()
    return None
