# pyright: basic
"""A waiting cell always shows its card, and a magic stops waiting once the user has abandoned its cell.

Only the page knows what has happened to the cell (widgets/waiting_cell.js; internals/notebook.md, A waiting cell's
card).
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any

from agentbook.base.optional_libraries import ipython_shell, kernel_request
from agentbook.book import Run
from agentbook.book.runtime.front_end import KernelCell
from agentbook.cell_identity.executed_cells import deleted_cells
from agentbook.cell_identity.origin import cell_named_in
from agentbook.notebook.widgets import CardWidget, RunCard, card_of_cell

if TYPE_CHECKING:
    from IPython.core.interactiveshell import ExecutionResult

_REPEAT_SECONDS = 2.0  # for a page that is reloaded, or too busy to load the card's script in time
_SKIPPED = "Not run, because you edited or deleted the cell above while it was waiting. Run this cell again."


async def keep_card(run: Run, cell: KernelCell) -> None:
    """Have the page keep a card of the run in a waiting cell, until cancelled. Runs on the service loop.

    A cell that has displayed none gets a spare one at its first question, which appears only if that question is lost.
    """
    own = card_of_cell(run)
    if own is None:
        await cell.has_asked.wait()
    card = own or CardWidget(RunCard(run))
    wait = {
        "cell": cell_named_in(cell.request),
        "source": cell.request["content"]["code"],
        "session": cell.request["header"]["session"],
        "is_spare": own is None,
    }
    try:
        while True:
            card.send({"type": "waiting", "part": "cell", **wait})
            await asyncio.sleep(_REPEAT_SECONDS)
    finally:
        card.send({"type": "waited", "part": "cell"})
        if own is None:
            card.close()


@dataclass
class _Abandoned:
    """An execution whose cell was deleted, or edited and run again. What was queued behind it must not run.

    An error would make the kernel drop all queued requests, including the rerun. So the error is hidden from the
    kernel, and the requests before the rerun are skipped here.

    Attributes:
        at: when the page noticed, by the clock with which it dates its requests.
        above: the ids of the cells above. They still run, because the rerun may need them.
    """

    request: dict[str, Any]
    at: datetime
    above: list[str]

    def is_over_at(self, request: dict[str, Any]) -> bool:
        is_same_cell = cell_named_in(request) == cell_named_in(self.request)
        is_edited = request["content"]["code"].strip() != self.request["content"]["code"].strip()
        sent = request["header"].get("date")
        is_later = isinstance(sent, datetime) and sent > self.at
        return (is_same_cell and is_edited) or is_later


_abandoned: list[_Abandoned] = []


@contextmanager
def cancelled_if_abandoned(run: Run) -> Generator[None]:
    """Cancel the cell's task, as the stop button does, if the page reports that the user has abandoned the cell."""
    card = card_of_cell(run)
    task = asyncio.current_task()
    request = kernel_request()
    if card is None or task is None:
        yield
        return

    def cancel(message: Mapping[str, Any]) -> None:
        if card.on_abandoned is None:
            return  # the wait has ended meanwhile
        card.on_abandoned = None
        _end_without_error(_Abandoned(request, datetime.fromisoformat(message["at"]), message["above"]))
        task.cancel()

    card.on_abandoned = lambda message: task.get_loop().call_soon_threadsafe(cancel, message)
    try:
        yield
    finally:
        card.on_abandoned = None


def _end_without_error(abandoned: _Abandoned) -> None:
    shell = ipython_shell()
    _abandoned.append(abandoned)
    # JupyterLab never reports a cell that was deleted while it ran. An edited one is about to be executed again.
    deleted_cells.add(cell_named_in(abandoned.request) or "")
    shell.events.register("post_run_cell", _hide_interrupt)  # idempotent
    if _skip_queued not in shell.input_transformers_cleanup:
        shell.input_transformers_cleanup.append(_skip_queued)


def _hide_interrupt(result: ExecutionResult | None) -> None:
    ipython_shell().events.unregister("post_run_cell", _hide_interrupt)
    if result is not None:
        result.error_in_exec = None


def _skip_queued(lines: list[str]) -> list[str]:
    """Replace the code of a request that was queued behind an abandoned cell with a notice."""
    request = kernel_request()
    if not _abandoned or request.get("msg_type") != "execute_request":
        return lines
    _abandoned[:] = [abandoned for abandoned in _abandoned if not abandoned.is_over_at(request)]
    cell = cell_named_in(request)
    if cell is None or all(cell in abandoned.above for abandoned in _abandoned):
        return lines
    return [f"print({_SKIPPED!r})\n"]
