"""Shows how many runs a long read has finished, in a notebook or on a terminal. The bar disappears at the end."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager

from agentbook.base.optional_libraries import ipython_display
from agentbook.book.runtime.loop_thread import process_kind

REFRESH_SECONDS = 0.5
"""A read that is quicker than this shows nothing."""

Report = Callable[[int, int], None]
"""Receives the number of runs that have been read, and their total."""


@contextmanager
def reading_progress(*, is_wanted: bool) -> Generator[Report]:
    """Yield the function that reports progress. It is cheap enough to call for every run."""
    is_kernel = process_kind() == "kernel"
    is_terminal = sys.stderr is not None and sys.stderr.isatty()  # pyright: ignore[reportUnnecessaryComparison] - None under pythonw
    is_shown = is_wanted and (is_kernel or is_terminal)
    bar = _notebook_bar if is_kernel else _terminal_bar
    draw: Report | None = None
    due = time.monotonic() + REFRESH_SECONDS

    def report(done: int, total: int) -> None:
        nonlocal draw, due
        if not is_shown or time.monotonic() < due:
            return
        if draw is None:
            draw = displays.enter_context(bar())
        draw(done, total)
        due = time.monotonic() + REFRESH_SECONDS

    with ExitStack() as displays:
        yield report


def _text(done: int, total: int) -> str:
    return f"Reading calls: {done:,} of {total:,} runs"


@contextmanager
def _notebook_bar() -> Generator[Report]:
    empty = {"text/plain": "", "text/html": ""}
    handle = ipython_display(empty, raw=True, display_id=True)

    def draw(done: int, total: int) -> None:
        text = _text(done, total)
        html = f'<label><progress value="{done}" max="{total}"></progress> {text}</label>'
        handle.update({"text/plain": text, "text/html": html}, raw=True)

    try:
        yield draw
    finally:
        handle.update(empty, raw=True)


@contextmanager
def _terminal_bar() -> Generator[Report]:
    from rich.console import Console
    from rich.progress import Progress

    with Progress(console=Console(stderr=True), transient=True, redirect_stdout=False) as bar:
        task = bar.add_task("")
        yield lambda done, total: bar.update(task, description=_text(done, total), completed=done, total=total)
