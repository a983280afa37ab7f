"""`Book`, `Run` and their commands. Only this package wires the engine, the worker and the storage together.

This package is internal. Import public names from `agentbook`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agentbook.base.lazy_names import lazy_names

if TYPE_CHECKING:
    from agentbook.book.book import Book, current, open  # noqa: A004 - used as `agentbook.open`, like `gzip.open`
    from agentbook.book.commands.typed_answers import Input
    from agentbook.book.reading.export import LoadedRun, load
    from agentbook.book.reading.outcome import RunInfo, RunResult
    from agentbook.book.run import Run
    from agentbook.durable.runs.pending_items import Waiting

__all__ = ["Book", "Input", "LoadedRun", "Run", "RunInfo", "RunResult", "Waiting", "current", "load", "open"]

if not TYPE_CHECKING:  # a type checker would accept any name
    __getattr__ = lazy_names(
        __name__,
        {
            ".book": ["Book", "current", "open"],
            ".commands.typed_answers": ["Input"],
            ".reading.export": ["LoadedRun", "load"],
            ".reading.outcome": ["RunInfo", "RunResult"],
            ".run": ["Run"],
            "agentbook.durable.runs.pending_items": ["Waiting"],
        },
    )
