"""Chooses the widget for a value that a cell displays, in IPython and in marimo."""

from __future__ import annotations

from agentbook.book import Book, Run
from agentbook.book.batches.batch import Batch
from agentbook.book.listings import WaitingList
from agentbook.book.reading.export import LoadedRun
from agentbook.notebook.batch_widget import BatchWidget
from agentbook.notebook.loaded_run import LoadedRunWidget
from agentbook.notebook.table_widgets import DashboardWidget
from agentbook.notebook.widgets import CardWidget, LiveWidget, RunCard


def widget_of(subject: object) -> LiveWidget:
    """Return a new widget. A batch and a list of pending items come in a pair with their book."""
    match subject:
        case Run():
            return CardWidget(RunCard(subject))
        case LoadedRun():
            return LoadedRunWidget(subject)
        case Book():
            return DashboardWidget(subject)
        case (Book() as book, WaitingList() as pending):
            return DashboardWidget(book, pending)
        case (Book() as book, Batch() as batch):
            return BatchWidget(book, batch)
        case _:
            raise TypeError(f"No widget shows {subject!r}.")
