# pyright: basic
"""Tab completion for the magics: agents, runs and options.

Each completion answers a key press, so a slow lookup is abandoned.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeVar

from IPython.core import completer as ipython

import agentbook
from agentbook.agents.authoring import BaseAgent
from agentbook.agents.authoring.runnables import declared_in
from agentbook.base.errors import AgentbookError
from agentbook.book import Book, Run
from agentbook.book.book import open_books
from agentbook.book.listings import listed
from agentbook.crashlab import failpoints
from agentbook.durable.runs.filters import STATUSES, RunFilter

if TYPE_CHECKING:
    from IPython.core.interactiveshell import InteractiveShell

_TIMEOUT_SECONDS = 0.5
_MAX_RUNS = 200
_VALUES: dict[str, tuple[str, ...]] = {
    "--direction": ("TB", "LR", "BT", "RL"),
    "--format": ("mermaid", "graphviz", "dot", "svg"),
    "--durability": ("disk", "process"),
    "--status": tuple(word.replace(" ", "_") for word in STATUSES),
}
_LINE = re.compile(r"^\s*(%%?)(\w+)\s+(.*)$")
_OPTION = re.compile(r"(?<![\w-])--?[a-z][a-z-]*")

T = TypeVar("T")


def register_completer(shell: InteractiveShell) -> None:
    completer = shell.Completer
    if completer is not None:
        matcher = _matcher(shell) if hasattr(ipython, "context_matcher") else _plain_matcher(shell)
        matcher.is_agentbook = True
        completer.custom_matchers.append(matcher)


def unregister_completer(shell: InteractiveShell) -> None:
    completer = shell.Completer
    if completer is not None:
        kept = [matcher for matcher in completer.custom_matchers if not getattr(matcher, "is_agentbook", False)]
        completer.custom_matchers[:] = kept


def _matcher(shell: InteractiveShell) -> Any:
    @ipython.context_matcher(identifier="agentbook")
    def matcher(context: ipython.CompletionContext) -> ipython.SimpleMatcherResult:
        line = context.line_with_cursor[: context.cursor_position]
        found = completions(line, shell.user_ns, shell.magics_manager.magics)
        return ipython.SimpleMatcherResult(
            completions=[ipython.SimpleCompletion(word, type="agentbook") for word in found],
            matched_fragment=line.split(" ")[-1],
            suppress=bool(found),
        )

    return matcher


def _plain_matcher(shell: Any) -> Any:
    """Return a matcher for IPython before 8.6 (Colab), which chooses how much of a word to replace."""

    def matcher(replaced: str) -> list[str]:
        line = shell.Completer.text_until_cursor
        prefix = line.split(" ")[-1].removesuffix(replaced)
        return [word.removeprefix(prefix) for word in completions(line, shell.user_ns, shell.magics_manager.magics)]

    return matcher


def completions(line: str, names: dict[str, Any], magics: dict[str, dict[str, Callable[..., object]]]) -> list[str]:
    """Return the completions of `line`, which ends at the cursor, from the notebook's variables and magics."""
    match = _LINE.match(line)
    if match is None:
        return []
    sign, magic, rest = match.groups()
    function = magics["cell" if sign == "%%" else "line"].get(magic)
    if function is None or not getattr(function, "__module__", "").startswith("agentbook."):
        return []
    *before, prefix = rest.split(" ")
    arguments = [word for word in before if word]
    if arguments and arguments[-1] in _VALUES:
        found: list[str] = list(_VALUES[arguments[-1]])
    elif arguments and arguments[-1] == "--run":
        found = _runs()
    elif prefix.startswith("-"):
        found = sorted(set(_OPTION.findall(function.__doc__ or "")))
    else:
        found = _words(magic, function.__doc__ or "", _positional(arguments), names)
    return [candidate for candidate in found if candidate.startswith(prefix)]


def _words(magic: str, usage: str, arguments: list[str], names: dict[str, Any]) -> list[str]:
    if arguments:
        return []
    if magic == "turn":
        return sorted({item.name for item in declared_in(names).values() if isinstance(item, BaseAgent)})
    if magic == "agentbook":
        return ["up", "down", "status", "connect", "record"]
    if magic == "crash":
        return [*failpoints(), "explore", "off", "run", "wake"]
    if "[RUN]" not in usage:
        return []
    handles = [name for name, item in names.items() if isinstance(item, Run) and not name.startswith("_")]
    return [*_runs(), *handles]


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


def _lookup(query: Callable[[Book], Coroutine[Any, Any, T]]) -> T | None:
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
