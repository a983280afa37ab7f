"""What a notebook cell shows of its `journaled` blocks: the first few cards, and one line about all their requests."""

from __future__ import annotations

import threading
from contextlib import suppress
from dataclasses import dataclass, field

from agentbook.agents.worker.event_loops import within_run
from agentbook.base import displays
from agentbook.base.errors import AgentbookError
from agentbook.base.notices import echo
from agentbook.base.optional_libraries import ipython_display
from agentbook.base.usage import Usage, total_usage
from agentbook.book.reading.live_display import live_views
from agentbook.book.run import Run
from agentbook.book.runtime.front_end import KernelCell, front_end_of_caller
from agentbook.models.model import is_replaying
from agentbook.views.words import joined, plural

_MOST_CARDS = 3


@dataclass(slots=True)
class RequestCounts:
    """The model requests of one execution of a block.

    Attributes:
        replayed: the recorded usage of each replayed request.
        difference: the first field in which a sent request differs from the one that it has replaced.
        unchecked: the tools whose recorded results were used, although the tools did not run again.
        is_shown: True if a cell will show these counts.
    """

    sent: int = 0
    replayed: list[Usage] = field(default_factory=list[Usage])
    difference: str = ""
    unchecked: set[str] = field(default_factory=set[str])
    is_shown: bool = False


class _CellBlocks:
    """The blocks that the running cell has entered, in any thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._cards: dict[str, Run] = {}
        self._blocks: list[tuple[str, RequestCounts]] = []

    def add(self, run: Run, counts: RequestCounts) -> None:
        """Show a block that has just been entered, unless it is part of another run or no cell is waiting for it."""
        cell = front_end_of_caller()
        if not isinstance(cell, KernelCell) or not cell.is_running or within_run() is not None:
            return
        with self._lock:
            cell.shell.events.register("post_run_cell", self._after_cell)  # idempotent
            self._blocks.append((run.id, counts))
            counts.is_shown = True
            if run.id in self._cards or len(self._cards) == _MOST_CARDS:
                return
            self._cards[run.id] = run
        if live_views:
            displays.new_widget(run).show()

    def _after_cell(self, _: object) -> None:
        with self._lock:
            cards = self._cards
            blocks = self._blocks
            self._cards = {}
            self._blocks = []
        if not blocks:
            return
        for _, counts in blocks:
            counts.is_shown = False  # a block in another thread may outlive its cell
        for run in cards.values():
            with suppress(AgentbookError):  # the cell has closed the book
                _finish_card(run)
        hidden = {run for run, _ in blocks} - cards.keys()
        echo(_summary([counts for _, counts in blocks], len(hidden)))


show_block = _CellBlocks().add


def _finish_card(run: Run) -> None:
    run.book.core.check_open()
    if not live_views:
        ipython_display(run.chat)
    elif run.id not in run.book.core.block_runs.held:
        live_views["waited"](run)


def _summary(blocks: list[RequestCounts], hidden: int) -> str:
    replayed = [usage for block in blocks for usage in block.replayed]
    sent = sum(block.sent for block in blocks)
    tokens = total_usage(replayed).whole_tokens
    source = "from the recording" if is_replaying() else "sent"
    parts = [f"{plural(len(replayed), 'request')} replayed", f"{sent:,} {source}"]
    if len(blocks) > 1:
        parts.insert(0, plural(len(blocks), "block"))
    if tokens:
        parts.append(f"{plural(tokens, 'token')} saved")
    if hidden:
        parts.append(f"{plural(hidden, 'more run')} in book.runs()")
    unchecked = sorted({tool for block in blocks for tool in block.unchecked})
    if unchecked:
        parts.append(f"not read again: {', '.join(unchecked)}")
    differences = [block.difference for block in blocks if block.difference]
    if differences:
        parts.append(f"first difference in {differences[0]}")
    return joined(*parts)
