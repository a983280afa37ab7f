"""`Book`, `Run` and their commands. Only this package wires the engine, the worker and the storage together.

This package is internal. Import public names from `agentbook`.
"""

from __future__ import annotations

from agentbook.book.book import Book, current, open  # noqa: A004 - used as `agentbook.open`, like `gzip.open`
from agentbook.book.commands.typed_answers import Input
from agentbook.book.reading.export import LoadedRun, load
from agentbook.book.reading.outcome import RunInfo, RunResult
from agentbook.book.run import Run
from agentbook.durable.runs.pending import Waiting

__all__ = ["Book", "Input", "LoadedRun", "Run", "RunInfo", "RunResult", "Waiting", "current", "load", "open"]
