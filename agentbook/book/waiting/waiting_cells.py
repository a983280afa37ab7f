"""A cell of a notebook or of IPython that waits for a run: it asks the run's questions, and saves its card."""

from __future__ import annotations

import threading
from collections.abc import AsyncGenerator, Generator
from concurrent.futures import Future
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import TYPE_CHECKING

from agentbook.base.optional_libraries import ipython_shell
from agentbook.book.reading.cell_effects import cell_effects
from agentbook.book.reading.live_display import live_views
from agentbook.book.runtime.core import Core
from agentbook.book.runtime.front_end import KernelCell, Terminal, front_end_of_caller
from agentbook.book.waiting.prompts import ask_about_other_books, ask_while_waiting
from agentbook.book.waiting.waiting_reasons import cell_waits
from agentbook.cell_identity.origin import here
from agentbook.cell_identity.saved_cells import editor
from agentbook.durable.runs.snapshots import Origin
from agentbook.reuse import other_books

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
    keep_card_while(asking, run, front_end)
    cell_waits[key] = asking
    if other_books.has_file(here()):
        cell_effects.note_run(core, run.id)
    shell.events.register("post_run_cell", _stop_asking)  # idempotent
    try:
        yield
    finally:
        asking.cancel()
        if cell_waits.get(key) is asking:
            del cell_waits[key]
            if "waited" in live_views:
                live_views["waited"](run)


@asynccontextmanager
async def block_in_cell(core: Core, run: str, origin: Origin | None, handle: Run | None) -> AsyncGenerator[None]:
    """Enclose a block of a notebook. The cell asks the question about other books, and notes the block's effects."""
    if not other_books.has_file(origin):
        yield
        return
    front_end = front_end_of_caller()
    cell_effects.note_run(core, run)
    if not await core.acall(other_books.read_notebook, origin):
        yield
        return
    asking = front_end.context.copy().run(core.service.submit, ask_about_other_books(core, run, front_end))
    if handle is not None:
        keep_card_while(asking, handle, front_end)
    try:
        yield
    finally:
        asking.cancel()


def keep_card_while(asking: Future[None], run: Run, front_end: Terminal | KernelCell) -> None:
    """Let the user see a run's questions until `asking` ends, even if the page discards the cell's outputs."""
    if "keep_card" not in live_views or not isinstance(front_end, KernelCell) or not front_end.can_prompt:
        return
    # Of the front ends that name their cells, Colab and VS Code give a script no access to the page.
    if "cellId" in front_end.request["metadata"] and editor.note(front_end.request) is None:
        keeping = run.book.core.service.submit(live_views["keep_card"](run, front_end))
        asking.add_done_callback(lambda _: keeping.cancel())


def _stop_asking(_: object) -> None:
    """Give the keyboard back. A task may outlive its cell, as an ``await`` does after Ctrl-C in the terminal."""
    for asking in cell_waits.values():
        asking.cancel()
    cell_waits.clear()
