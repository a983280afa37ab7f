"""How a person is told something: by a warning or a line on standard error, and with what to write next."""

from __future__ import annotations

import sys

TYPE_CHECKING = False  # every `import agentbook` loads this, and needs neither `typing` nor `logging`
if TYPE_CHECKING:
    import logging

PREFIX = "agentbook: "


class AgentbookWarning(UserWarning):
    """A call has succeeded, but something of it is not done or not kept. The text says what to write instead."""


def tell(log: logging.Logger, line: str, *, warning: bool = True) -> None:
    """Say a line on the terminal; without one, to `logging`. A warning is printed, too, if logging is not set up."""
    unheard = warning and not log.root.handlers
    on_terminal = sys.stderr is not None and sys.stderr.isatty()  # pyright: ignore[reportUnnecessaryComparison] - pythonw has none
    if on_terminal or unheard:
        print(f"{PREFIX}{line}\n", end="", file=sys.stderr, flush=True)  # noqa: T201 - in one piece, for `is_notice`
    if not on_terminal:
        (log.warning if warning else log.info)("%s", line)


def is_notice(text: str) -> bool:
    """True if a text on standard error is such a warning or line."""
    return text.startswith(PREFIX) or f": {AgentbookWarning.__name__}: " in text


def how_to_resolve(run: str, subject: str) -> str:
    """What to write to say how a halted call ended."""
    root = run.partition("~")[0]
    return (
        f"run.resolve({subject!r}, …) with value=…, error=… or did_not_happen=True, or "
        f"`agentbook resolve {root} {_quoted(subject)}` with --value, --error or --did-not-happen"
    )


def how_to_answer(run: str, question: str) -> str:
    """What to write to answer a question, or to let a call run."""
    root, key = run.partition("~")[0], question.removeprefix("approve:")
    if key != question:
        return f"Say so: run.approve({key!r}) or run.deny({key!r}), or `agentbook approve {root} {_quoted(key)}`"
    return f"Answer it: run.answer({question!r}, …), or `agentbook answer {root} {_quoted(question)} VALUE`"


def _quoted(word: str) -> str:
    import shlex  # a third of a millisecond that no `import agentbook` has to take

    return shlex.quote(word)
