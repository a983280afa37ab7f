"""The two event loops of a book, and the run whose code the current task is executing."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from agentbook.agents.worker.interceptors import ReusePort
from agentbook.agents.worker.turn import Turn
from agentbook.durable.calls.scopes import RunScope
from agentbook.durable.journal.reader import FoldCache
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.runs.engine import Engine
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.outages import be_patient


@dataclass(frozen=True, slots=True)
class Loops:
    """A book's two event loops, each with its own thread and connection.

    The service loop pulls tasks and sends heartbeats. The user loop runs user code, so blocking code delays no
    heartbeat.

    Attributes:
        book: The book's id, used for liveness probes.
        reuse: Creates the port for the turns of one delivery.
        cache: The folds of recently written journals. User loop only.
        waiting: By run id, the turns whose code is suspended in this process. User loop only.
        engine: The book's engine, even if that is not running. Service loop only.
        draining: Set once the book's worker is shutting down. It then takes no task, and starts no unsafe call.
    """

    service: Connection
    user: Connection
    user_loop: asyncio.AbstractEventLoop
    book: str
    redactor: Redactor
    reuse: Callable[[], ReusePort]
    cache: FoldCache = field(default_factory=FoldCache)
    waiting: dict[str, Turn] = field(default_factory=dict[str, Turn])
    engine: Engine | None = None
    draining: threading.Event = field(default_factory=threading.Event)


class Within(NamedTuple):
    """The run whose code is executing (for a sub-agent, its root), and the book that executes it."""

    book: str
    run: str


@dataclass(slots=True, eq=False)
class _UserLoopScope(RunScope):
    """Encloses what a book executes for a run on its user loop. The body of a `book.run` block is not part of that."""

    book: str


def enter_run(book: str, run: str) -> None:
    """Make the rest of the current task part of a run, instead of the run that it has belonged to so far."""
    previous = _UserLoopScope.innermost()
    if previous is not None:
        previous.leave()
    _UserLoopScope(run, book).enter()
    be_patient()


def within_run(book: str | None = None) -> Within | None:
    """Return the run that the caller is executing in, or None. With `book`, consider only that book's runs."""
    scope = _UserLoopScope.innermost()
    if scope is None or book not in (None, scope.book):
        return None
    return Within(scope.book, scope.run)
