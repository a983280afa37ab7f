"""Displays a batch while it runs: as a card in a notebook, and as a bar on a terminal."""

from __future__ import annotations

import contextvars
import sys
import threading
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from types import SimpleNamespace

from agentbook.base.optional_libraries import ipython_display
from agentbook.book.batches.batch import Batch
from agentbook.cell_identity.marimo_cells import in_marimo_page
from agentbook.views.batch.card import BatchCard

_REFRESH_SECONDS = 0.5
_SHARE = 20  # refreshing takes at most a twentieth of the time, so that it does not slow down a large batch

Refresh = Callable[[], object]


def display_static(batch: Batch) -> Refresh:
    """Display a batch's card as plain HTML, which needs no widget, and return the function that refreshes it."""
    if in_marimo_page():
        return lambda: None  # its output cannot be updated from the thread that refreshes
    card = BatchCard(batch)
    handle = ipython_display(card.to_bundle(), raw=True, display_id=True)
    return lambda: handle.update(card.to_bundle(), raw=True)


def static_output(batch: Batch) -> object:
    """Return a batch's card as a value that marimo displays without a widget."""
    return SimpleNamespace(_repr_mimebundle_=BatchCard(batch).to_bundle)


@contextmanager
def bar(batch: Batch) -> Generator[None]:
    """Show a progress bar during the block, if standard error is a terminal."""
    if sys.stderr is None or not sys.stderr.isatty():  # pyright: ignore[reportUnnecessaryComparison] - None under pythonw
        yield
        return
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn

    name = TextColumn("{task.description}", markup=False)
    state = TextColumn("{task.fields[state]}", markup=False)
    console = Console(stderr=True)
    card = BatchCard(batch)
    # Redirecting standard output would send a tool's prints to the terminal, even if the user has piped them.
    with Progress(name, BarColumn(20), state, console=console, redirect_stdout=sys.stdout.isatty()) as progress:
        task = progress.add_task(card.title, total=len(batch.rows), state="")
        with refreshing(lambda: progress.update(task, completed=batch.tally.counts.total(), state=card.headline())):
            yield
    for line in card.causes():
        console.print(line, markup=False, highlight=False, emoji=False, soft_wrap=True)


@contextmanager
def refreshing(refresh: Refresh) -> Generator[None]:
    """Call `refresh` regularly during the block, from a thread because the block may be busy, and once afterwards."""
    done = threading.Event()

    def repeat() -> None:
        took = 0.0
        while not done.wait(max(_REFRESH_SECONDS, _SHARE * took)):
            started = time.thread_time()
            refresh()
            took = time.thread_time() - started

    # With the caller's context, by which a kernel attributes output to a cell.
    thread = threading.Thread(target=contextvars.copy_context().run, args=(repeat,), name="agentbook-progress")
    thread.daemon = True
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
        refresh()
