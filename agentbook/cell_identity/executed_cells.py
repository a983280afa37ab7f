"""What the kernel has executed. The extension notes each cell, also before the first magic is imported."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from typing import NamedTuple

from agentbook.base.ids import text_token
from agentbook.base.optional_libraries import kernel_request
from agentbook.cell_identity.saved_cells import editor

trail: list[str] = [""]
"""One digest per executed cell, covering the cell's text and that of all cells executed before it."""

sources: list[str] = []
"""The text of each executed cell, oldest first."""

deleted_cells: set[str] = set()
"""The ids of the cells that JupyterLab has reported as deleted, and that have not been executed since."""

cell_listeners: list[Callable[[], None]] = []
"""Each is called when a cell starts. A module that keeps something for a cell adds one when it is imported."""

_QUEUING_SECONDS = 2.0


class Timing(NamedTuple):
    """When a cell was sent (front end's clock, if reported) and when it started (kernel's clock), in seconds."""

    sent: float | None = None
    started: float = 0.0

    def was_queued_with(self, earlier: Timing) -> bool:
        """Return whether the front end sent both cells at once. Otherwise it has waited while the earlier one ran."""
        if self.sent is None or earlier.sent is None or self is earlier:
            return False
        return self.sent - earlier.sent < min(_QUEUING_SECONDS, (self.started - earlier.started) / 2)


@dataclass(slots=True)
class _Execution:
    """The cell that is executing.

    Attributes:
        calls: how often it has called each magic, and each magic with one text.
        opened: the conversations that it has started or found again, by their first try.
        messages: the request ids of the messages that it has sent or found again.
    """

    source: str = ""
    timing: Timing = field(default_factory=Timing)
    calls: Counter[str] = field(default_factory=Counter[str])
    opened: set[str] = field(default_factory=set[str])
    messages: set[str] = field(default_factory=set[str])


execution = _Execution()


def note_cell(text: str) -> None:
    """Record that a cell starts to execute."""
    trail.append(text_token(trail[-1] + text.strip()))
    execution.source = text.replace("\r\n", "\n").strip()
    sources.append(execution.source)
    editor.note(kernel_request())
    metadata = kernel_request().get("metadata", {})
    deleted_cells.update(metadata.get("deletedCells") or ())
    deleted_cells.discard(metadata.get("cellId"))
    for listener in cell_listeners:
        listener()
    sent = kernel_request().get("header", {}).get("date")
    execution.timing = Timing(sent.timestamp() if isinstance(sent, datetime) else None, time.monotonic())
    execution.calls.clear()
    execution.opened.clear()
    execution.messages.clear()


def is_new_in_vs_code() -> bool:
    """Return whether VS Code has sent the executing cell, and `note_cell` is still to come. False for a nested cell."""
    return editor.is_new(kernel_request())
