"""`Runtime`: the event loops, the connection, the engine and the worker of an open book."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Concatenate

from pydantic import ValidationError

from agentbook import views
from agentbook.agents.worker.worker import Worker
from agentbook.base.errors import ConfigError, UsageError, ValueNotJournalable
from agentbook.base.ids import root_of
from agentbook.base.settings import Settings
from agentbook.book.runtime.block_runs import BlockRuns
from agentbook.book.runtime.loop_thread import LoopThread, closed
from agentbook.durable.calls.executions import learn_returned
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.runs import storage
from agentbook.durable.runs.engine import Engine
from agentbook.durable.runs.liveness import FencedNotice
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.messages import Message, Target
from agentbook.jetstream.server.embedded import Lease

if TYPE_CHECKING:
    from agentbook.views.run_facts import RefusedWrite


type _NeedsConnection[**P, T] = Callable[Concatenate[Connection, P], Coroutine[Any, Any, T]]

_RUNS = 1000
"""The maximum number of runs whose fenced holders are remembered."""


Listener = Callable[[], None]


class FencedHolders:
    """Collects notices of fenced holders for all runs while the book is open. Use it on the service loop."""

    def __init__(self) -> None:
        self._refused: dict[str, dict[str, RefusedWrite]] = {}
        self._listeners: dict[str, list[Listener]] = {}

    async def begin(self, connection: Connection) -> None:
        await connection.subscribe(connection.names.refused("*"), self._on_notice, wait=False)

    def of(self, run: str) -> tuple[RefusedWrite, ...]:
        return tuple(self._refused.get(run, {}).values())

    def listen(self, run: str, listener: Listener) -> None:
        self._listeners.setdefault(run, []).append(listener)

    def forget(self, run: str, listener: Listener) -> None:
        self._listeners[run].remove(listener)
        if not self._listeners[run]:
            del self._listeners[run]

    async def _on_notice(self, message: Message) -> None:
        try:
            notice = FencedNotice.model_validate_json(message.data)
        except ValidationError:
            return
        learn_returned(notice.returned)
        refused = views.run_facts.RefusedWrite.of(notice)
        self._refused.setdefault(notice.run, {})[notice.claim] = refused
        if len(self._refused) > _RUNS:
            del self._refused[next(iter(self._refused))]
        for listener in self._listeners.get(notice.run, ()):
            listener()


@dataclass(eq=False, repr=False, kw_only=True)
class Runtime:
    """The internal parts of an open `Book`. They are not part of the public API.

    Attributes:
        id: The id by which other processes check whether this book is alive.
        book_id: `Connection.book_id`, for code that cannot wait.
        name: A description of this process, for example ``kernel 4188``.
        executes: False if the book was opened with ``worker=False``. It then binds no run to its code.
        service: The event loop of the engine, the worker and all reads. It runs no user code.
        user: The event loop of tools, models and handlers.
        connection: The service loop's connection.
        pauses: For the id of each book that a crash laboratory runs in a child, whether that child is paused now.
        last_run: See `Book`.
        run_of_cell: The id of the run that each notebook cell last started or found again, by `Origin.starter`.
        unchanged_tries: The tries that a check has left as they were.
        cell_messages: The messages that each conversation's newest handle of a cell follows, by its first try's id.
        last_writers: The writers that existed when the book began to close.
    """

    id: str
    book_id: str
    name: str
    settings: Settings
    target: Target
    lease: Lease | None
    redactor: Redactor
    executes: bool
    service: LoopThread
    user: LoopThread
    connection: Connection
    engine: Engine
    worker: Worker
    block_runs: BlockRuns
    refusals: FencedHolders = field(default_factory=FencedHolders)
    pauses: dict[str, Callable[[], bool]] = field(default_factory=dict[str, Callable[[], bool]])
    last_run: str | None = None
    run_of_cell: dict[str, str] = field(default_factory=dict[str, str])
    unchanged_tries: set[str] = field(default_factory=set[str])
    cell_messages: dict[str, set[str]] = field(default_factory=dict[str, set[str]])
    last_writers: list[Writer] = field(default_factory=list[Writer])

    @property
    def embedded(self) -> bool:
        return self.lease is not None

    def call[**P, T](self, function: _NeedsConnection[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Run ``function(connection, …)`` on the service loop, and block until it returns."""
        return self.service.call(function, self.connection, *args, **kwargs)

    async def acall[**P, T](self, function: _NeedsConnection[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Run ``function(connection, …)`` on the service loop, and await it from another loop."""
        return await self.service.acall(function(self.connection, *args, **kwargs))

    def check_open(self) -> None:
        if self.service.closing:
            raise closed()

    def check_executes(self, method: str) -> None:
        """Like `check_open`, for a method that executes code in this process."""
        self.check_open()
        if not self.executes:
            raise UsageError(
                f"{method} executes runs in this process, but the book was opened with worker=False. Pass an agent or "
                "a workflow to book.start(), or open the book without worker=False."
            )

    def snapshot_of(self, run_id: str) -> RunSnapshot | None:
        """Read a run's snapshot, or return None if there is no such run. This blocks."""
        current = self.call(storage.load, run_id)
        return None if current is None else current.snapshot

    def name_run(self, run_id: str) -> None:
        """Allow this book to resume the run if its own book is gone and identical code was started in this one."""
        self.check_open()
        self.worker.known.named.add(root_of(run_id))

    def written(self, field: str, text: object) -> str:
        if not isinstance(text, str):
            raise ConfigError(f"Invalid {field} {text!r:.80}: expected a string.")
        try:
            text.encode()
        except UnicodeEncodeError:
            raise ValueNotJournalable(field, "it contains a lone surrogate, which UTF-8 cannot encode") from None
        self.check_open()
        return self.redactor.text(text)

    @property
    def unrecorded(self) -> list[str]:
        """The runs with call results that this process has but the server has not stored yet."""
        writers = self.last_writers or self.writers()
        return sorted({writer.place.run for writer in writers if writer.has_unsaved_outcomes})

    def writers(self) -> list[Writer]:
        held_runs = list(self.block_runs.held.values())
        writers = list(self.worker.writers())
        for held in held_runs:
            writers += held.turn.writers()
        return writers
