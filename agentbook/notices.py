"""How a person is told of something that is no error: by a warning, or by a line on standard error."""

from __future__ import annotations

import logging
import sys

PREFIX = "agentbook: "


class AgentbookWarning(UserWarning):
    """A call has succeeded, but something of it is not done or not kept. The text says what to write instead."""


def tell(log: logging.Logger, line: str, level: int = logging.WARNING) -> None:
    """Say a line on the terminal; without one, to `logging`. A warning is printed, too, if logging is not set up."""
    unheard = level >= logging.WARNING and not logging.root.handlers
    on_terminal = sys.stderr is not None and sys.stderr.isatty()  # pyright: ignore[reportUnnecessaryComparison] - pythonw has none
    if on_terminal or unheard:
        print(f"{PREFIX}{line}\n", end="", file=sys.stderr, flush=True)  # noqa: T201 - in one piece, for `is_notice`
    if not on_terminal:
        log.log(level, "%s", line)


def is_notice(text: str) -> bool:
    """True if a text on standard error is such a warning or line."""
    return text.startswith(PREFIX) or f": {AgentbookWarning.__name__}: " in text
