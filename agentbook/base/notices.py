"""Messages for the user: warnings, terminal output and log redaction.

Any text may contain untrusted content from a model, tool or web page. Everything that is printed, raised or logged
therefore passes through `printable`, and `guard_log` redacts secrets from log records.
"""

from __future__ import annotations

import sys
from contextvars import ContextVar

TYPE_CHECKING = False  # every `import agentbook` loads this module, so avoid importing `typing` and `logging`
if TYPE_CHECKING:
    import logging
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager
    from weakref import WeakMethod

PREFIX = "agentbook: "

_CONTROLS = (*range(0x20), *range(0x7F, 0xA0))
_MARKS_AND_SEPARATORS = (0x61C, 0x200E, 0x200F, *range(0x2028, 0x202F), *range(0x2066, 0x206A))

ESCAPES = {code: ascii(chr(code))[1:-1] for code in _CONTROLS + _MARKS_AND_SEPARATORS if chr(code) not in "\n\t"}
"""Escapes for control characters, bidirectional marks and Unicode line separators."""

_redactors: list[WeakMethod[Callable[[str], str]]] = []
# a strong reference: asyncio may log about a task after its book has been collected
_newest_redactor: Callable[[str], str] | None = None

NO_TYPESETTING = ("tex2jax_ignore", "mathjax_ignore")
"""The classes with which MathJax 2, and MathJax 3 and 4, skip an element and its descendants.

A descendant's class, such as ``mathjax_process``, would cancel them. So untrusted text must never become a class.
"""

local_redaction: ContextVar[Callable[[str], str] | None] = ContextVar("local_redaction", default=None)
"""Redacts the secrets that only the run or block around the current code knows."""

loading_display: ContextVar[Callable[[str], AbstractContextManager[object]]] = ContextVar("loading_display")
"""Shows the text of `loading` in the notebook cell that has called the current code."""

writing_notice: ContextVar[bool] = ContextVar("writing_notice", default=False)
"""True while agentbook writes a notice or a warning. A tool can print the same text, so the text proves nothing."""


class AgentbookWarning(UserWarning):
    """A call succeeded, but part of it had no effect or was not stored. The message explains how to fix it."""

    def __init__(self, text: object = "") -> None:
        super().__init__(one_message(_redacted_report(str(text))))


def printable(text: str) -> str:
    """Escape terminal control codes and unprintable characters, keeping newlines and tabs."""
    if text.isprintable():
        return text
    return text.translate(ESCAPES).encode("utf-8", "backslashreplace").decode()


def one_message(text: str) -> str:
    """Make `text` `printable` and indent its continuation lines, so that none can be mistaken for a new message."""
    first, *further = printable(text).split("\n")
    is_indented = all(line[:2] in ("", "  ") for line in further)
    if not is_indented:
        further = [f"  {line}" if line else "" for line in further]
    return "\n".join([first, *further])


def echo(text: object) -> None:
    print(one_message(redacted(str(text))))  # noqa: T201


def loading(text: str) -> AbstractContextManager[object]:
    """Tell a notebook's user what the cell is waiting for, until the block ends. Elsewhere, do nothing."""
    from contextlib import nullcontext  # imported lazily to keep `import agentbook` fast

    show = loading_display.get(nullcontext)
    return show(redacted(text))


def redacted(text: str) -> str:
    """Replace the secrets of the open books, and those of the run or block around the caller."""
    redact = local_redaction.get()
    return redacted_by_books(text if redact is None else redact(text))


def _redacted_report(text: str) -> str:
    """Like `redacted`, for a text that may quote an error: also replace the credentials in its URLs."""
    from agentbook.base.credentials import without_url_credentials  # imported lazily to keep `import agentbook` fast

    return without_url_credentials(redacted(text))


def redacted_by_books(text: str) -> str:
    for known in _redactors.copy():
        redact = known()
        if redact is not None:
            text = redact(text)
    return text


def guard_log(redact: Callable[[str], str]) -> None:
    """Redact a book's secrets from all log records, including those of libraries: HTTP clients log every URL.

    `redact` must be a bound method. It is held by a weak reference.
    """
    import logging
    from weakref import WeakMethod

    global _newest_redactor
    _redactors.append(WeakMethod(redact, _redactors.remove))
    _newest_redactor = redact
    # A logger's filter does not see its children's records, and the handlers belong to the user.
    make = logging.getLogRecordFactory()
    if getattr(make, "__module__", None) != __name__:
        formatter = logging.Formatter()

        def guarded(*args: object, **kwargs: object) -> logging.LogRecord:
            return _cleaned(make(*args, **kwargs), formatter)

        logging.setLogRecordFactory(guarded)


def _cleaned(record: logging.LogRecord, formatter: logging.Formatter) -> logging.LogRecord:
    """Redact a log record. Records that may contain run data are also escaped for the terminal."""
    package = str(record.name).partition(".")[0]
    has_run_data = package in ("agentbook", "asyncio", "nats")
    safe = printable if has_run_data else str
    redact = _redacted_report if has_run_data else redacted
    indented = one_message if package == "agentbook" else safe
    try:
        message = record.getMessage()
    except Exception:  # noqa: BLE001 - the handler will report this, with the arguments
        import reprlib  # tolerates a `__repr__` that raises

        whole = reprlib.Repr()
        whole.maxstring = whole.maxother = sys.maxsize
        message = whole.repr((record.msg, record.args))
    clean = indented(redact(message))
    if clean != message:
        record.msg, record.args = _in_parts(record, clean)
    if isinstance(record.exc_info, tuple):
        trace = formatter.formatException(record.exc_info)
        clean = safe(redact(trace))
        if clean != trace:
            record.exc_info = None  # a handler could read the unredacted exception
        clean = indented(clean)
        if clean != trace:
            record.exc_text = clean
    if record.stack_info:
        record.stack_info = redacted(record.stack_info)
    return record


def _in_parts(record: logging.LogRecord, clean: str) -> tuple[object, tuple[object, ...]]:
    """Return a log `msg` and `args` that format to `clean`. Keep `args` if possible, since uvicorn reads them."""
    if not isinstance(record.args, tuple) or not all(type(arg) in (str, int, float) for arg in record.args):
        return clean, ()
    args = tuple(redacted(arg) if isinstance(arg, str) else arg for arg in record.args)
    try:
        if args and str(record.msg) % args == clean:
            return record.msg, args
    except (TypeError, ValueError, OverflowError):
        pass  # the arguments do not match the format string
    return clean, ()


def notify(log: logging.Logger, line: str, *, warning: bool = True) -> None:
    """Print a notice to the terminal, or log it if there is none. Warnings also print if logging is not set up."""
    line = one_message(_redacted_report(line))
    unhandled = warning and not log.root.handlers
    on_terminal = sys.stderr is not None and sys.stderr.isatty()  # pyright: ignore[reportUnnecessaryComparison] - None under pythonw
    if on_terminal or unhandled:
        print_notice(f"{PREFIX}{line}\n")
    if not on_terminal:
        write = log.warning if warning else log.info
        write("%s", line)


def print_notice(text: str) -> None:
    """Write agentbook's own text to the standard error stream, also from inside a call whose output is captured."""
    token = writing_notice.set(True)
    try:
        print(text, end="", file=sys.stderr, flush=True)  # noqa: T201
    finally:
        writing_notice.reset(token)


UNCHANGED = "No variable or file was changed."
"""Ends the error of a call that uses the run's state."""

RESTARTED = "[Python was restarted before this code ran."
AFTER_RESTART = "set it up again and repeat the code.]"


def restart_notice(gone: str) -> str:
    """Return the last line of the first result of a restored kernel. `gone` lists the names that were not stored."""
    return (
        f"{RESTARTED} The variables and files were restored in a new directory{gone and f', except {gone}'}. What "
        "libraries held is lost, such as in-memory database tables, settings and random seeds. If this result depends "
        f"on that, {AFTER_RESTART}"
    )


HOW_TO_DECIDE = "`agentbook pending` and run.pending() show how it can be answered."


def how_to_answer(run: str, question: str) -> str:
    root = run.partition("~")[0]
    if question.startswith("approve:"):
        return HOW_TO_DECIDE
    return f"To answer: run.answer({question!r}, …), or `agentbook answer {root} {_quoted(question)} VALUE`"


def _quoted(word: str) -> str:
    import shlex  # imported lazily to keep `import agentbook` fast

    return shlex.quote(word)


def first_few(names: Sequence[str], most: int) -> str:
    """List up to `most` names, and count the others: ``a, b and 3 more``."""
    listed = ", ".join(names[:most])
    return listed if len(names) <= most else f"{listed} and {len(names) - most} more"
