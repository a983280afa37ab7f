# pyright: basic
"""The card that says what a cell is waiting for before its run exists (internals/notebook.md, The first card)."""

from __future__ import annotations

import os
import threading
import uuid
from collections.abc import Generator
from contextlib import contextmanager, nullcontext
from html import escape

from IPython.display import display

from agentbook.base import system
from agentbook.base.notices import loading_display
from agentbook.book.runtime.front_end import KernelCell
from agentbook.book.runtime.loop_thread import interrupted
from agentbook.cell_identity.saved_cells import is_from_vs_code
from agentbook.views.html import figure

_EMPTY = '<span class="agentbook-loaded"></span>'  # by its class, `pytest --agentbook` knows not to compare it


def enable_in_cell() -> None:
    """Show the `loading` blocks of the running cell, including those of the tasks that it starts."""
    if system.is_kernel():
        loading_display.set(nullcontext)  # `KernelCell` copies the context, which would keep all earlier cells alive
        loading_display.set(_LoadingCard(KernelCell()).showing)


class _LoadingCard:
    """One output of a cell. It shows the text of the newest open block, and is empty if there is none."""

    def __init__(self, cell: KernelCell) -> None:
        self._cell = cell
        self._pid = os.getpid()
        self._texts: list[str] = []
        self._display_id: str | None = None
        self._lock = threading.Lock()

    @contextmanager
    def showing(self, text: str) -> Generator[None]:
        # A forked process, or a task that outlives the cell, has inherited its context.
        is_watched = os.getpid() == self._pid and self._cell.allows_input and self._cell.is_running
        # VS Code often loses the updates of a cell's first output, so the card would stay.
        if not is_watched or is_from_vs_code(self._cell.request):
            yield
            return
        self._texts.append(text)
        try:
            self._draw()
            yield
        except KeyboardInterrupt:
            raise interrupted("Interrupted while loading. Run the cell again.") from None
        finally:
            self._texts.remove(text)
            self._draw()

    def _draw(self) -> None:
        with self._lock:
            html = "".join(map(_card, self._texts[-1:]))
            is_update = self._display_id is not None
            self._display_id = self._display_id or uuid.uuid4().hex
            # A console could not remove a plain text.
            bundle = {"text/html": html or _EMPTY, "text/plain": ""}
            display(bundle, raw=True, display_id=self._display_id, update=is_update)


def _card(text: str) -> str:
    head = f'<div class="ab-head"><span class="ab-state ab-tone-busy">{escape(text)}</span></div>'
    return figure("Loading", head, role="status")
