"""A cell of a notebook or of IPython that waits for a run: it asks the run's questions, and saves its card."""

from __future__ import annotations

import threading
from collections.abc import Generator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING

from agentbook.base.optional_libraries import ipython_shell
from agentbook.book.reading.live_display import live_views
from agentbook.book.waiting.front_end import KernelCell, front_end_of_caller
from agentbook.book.waiting.prompts import ask_while_waiting
from agentbook.book.waiting.waiting_reasons import cell_waits

if TYPE_CHECKING:
    from agentbook import Run


@contextmanager
def waiting_in_cell(run: Run) -> Generator[None]:
    """Enclose a wait for a run. This does nothing outside a cell, or inside another wait for the same run."""
    core = run.book.core
    key = core.id, run.id
    shell = ipython_shell()
    if shell is None or threading.current_thread() is not threading.main_thread() or key in cell_waits:
        yield
        return
    front_end = front_end_of_caller()
    if isinstance(front_end, KernelCell) and not front_end.is_running:
        yield
        return
    find_card = partial(live_views["find_card"], run) if "find_card" in live_views else None
    asking = core.service.submit(ask_while_waiting(core, run.id, front_end, find_card))
    cell_waits[key] = asking
    shell.events.register("post_run_cell", _stop_asking)  # idempotent
    try:
        yield
    finally:
        asking.cancel()
        if cell_waits.get(key) is asking:
            del cell_waits[key]
            if "waited" in live_views:
                live_views["waited"](run)


def _stop_asking(_: object) -> None:
    """Give the keyboard back. A task may outlive its cell, as an ``await`` does after Ctrl-C in the terminal."""
    for asking in cell_waits.values():
        asking.cancel()
    cell_waits.clear()
