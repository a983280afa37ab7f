"""Shows how far a long read or an export is, in a notebook or on a terminal. The bar disappears at the end."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Coroutine, Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Any

from agentbook.base import system
from agentbook.base.optional_libraries import ipython_display
from agentbook.book.runtime.front_end import KernelCell
from agentbook.book.runtime.loop_thread import LoopThread
from agentbook.durable.runs.run_index import Report, no_report
from agentbook.views import words

REFRESH_SECONDS = 0.5
"""The time between two updates. A read that takes less than twice as long shows nothing."""

Describe = Callable[[str, int, int], str]
Draw = Callable[[str, int, int], object]
"""Shows a text, with the amount of work that is done and its total."""


@contextmanager
def reading_progress(*, is_wanted: bool = True, describe: Describe = words.progress) -> Generator[Report]:
    """Yield the function that reports progress. It is cheap enough to call for every run."""
    is_kernel = system.is_kernel()
    is_terminal = sys.stderr is not None and sys.stderr.isatty()  # pyright: ignore[reportUnnecessaryComparison] - None under pythonw
    # A bar from a tool's or a web server's thread would appear in unrelated output.
    is_foreground = threading.current_thread() is threading.main_thread()
    # A program that compares outputs, such as nbval, would get an additional one whenever the machine is busy.
    is_shown = is_wanted and is_foreground and (KernelCell().allows_input if is_kernel else is_terminal)
    bar = _notebook_bar if is_kernel else _terminal_bar
    with ExitStack() as displays:
        opened = cache(lambda: displays.enter_context(bar()))

        def draw(text: str, done: int, total: int) -> None:
            opened()(text, done, total)

        yield throttled(draw, describe) if is_shown else no_report


def throttled(draw: Draw, describe: Describe) -> Report:
    """Return a function that draws the progress only once the work has taken a second, and then twice a second."""
    due = time.monotonic() + 2 * REFRESH_SECONDS

    def report(activity: str, done: int, total: int) -> None:
        nonlocal due
        if time.monotonic() >= due:
            draw(describe(activity, done, total), done, total)
            due = time.monotonic() + REFRESH_SECONDS

    return report


def reporting[T](report: Report, activity: str, runs: Sequence[T]) -> Iterator[T]:
    """Yield each run, and report how many the caller has finished."""
    for done, run in enumerate(runs):
        report(activity, done, len(runs))
        yield run


def call_reporting[T](service: LoopThread, read: Callable[[Report], Coroutine[Any, Any, T]], report: Report) -> T:
    """Run `read` on the service loop. Report its progress on the caller's thread, whose output belongs to the cell."""
    latest: tuple[str, int, int] | None = None

    def remember(activity: str, done: int, total: int) -> None:
        nonlocal latest
        latest = activity, done, total

    def poll() -> None:
        if latest is not None:
            report(*latest)

    return service.call_polling(lambda: read(remember), poll)


@contextmanager
def _notebook_bar() -> Generator[Draw]:
    empty = {"text/plain": "", "text/html": ""}
    handle = ipython_display(empty, raw=True, display_id=True)

    def draw(text: str, done: int, total: int) -> None:
        html = f'<label><progress value="{done}" max="{total}"></progress> {text}</label>'
        handle.update({"text/plain": text, "text/html": html}, raw=True)

    try:
        yield draw
    finally:
        handle.update(empty, raw=True)


@contextmanager
def _terminal_bar() -> Generator[Draw]:
    from rich.console import Console
    from rich.progress import Progress

    with Progress(console=Console(stderr=True), transient=True, redirect_stdout=False) as bar:
        task = bar.add_task("")

        def draw(text: str, done: int, total: int) -> None:
            bar.update(task, description=text, completed=done, total=total)

        yield draw
