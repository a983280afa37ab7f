"""What happens in a run, as it happens: `Run.journal(follow=True)` and `Run.stream()`.

Both first give what is recorded and then what comes, in order, each record once. `Run.stream()` also gives the text
that a model writes between two records: a preview, which is recorded nowhere and may have gaps.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import math
from collections import deque
from collections.abc import AsyncGenerator, Coroutine
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, TypeVar

from agentbook import codec, views
from agentbook.book.outcome import info_of, until_over
from agentbook.errors import RunNotFound
from agentbook.jetstream.connection import Connection
from agentbook.jetstream.messages import Message
from agentbook.jetstream.outages import be_patient
from agentbook.jetstream.streams import JOURNAL
from agentbook.jetstream.transport import Subscription
from agentbook.journal.payloads import filled_to_show
from agentbook.journal.reader import read_journal
from agentbook.journal.records import Answer, Commit, Record, Resolution, SagaFailed, decode
from agentbook.runs import storage
from agentbook.runs.children import children_in
from agentbook.runs.previews import Listener, Preview
from agentbook.runs.snapshots import AGENT_STEP
from agentbook.runs.storage import output_of_run

if TYPE_CHECKING:
    from agentbook.book.book import Book
    from agentbook.views.events import StreamEvent, Teller

T = TypeVar("T")

_KEPT_CHARACTERS = 100_000
"""Of the text that comes while nobody asks for it; what is older is left out."""

_OF_PEOPLE = ("question", "answer", "unanswered", "resolved")
"""What a run's stream tells of its sub-agents. Their halts it tells as its own: the run pauses for them."""


async def records(book: Book, run: str, start: int) -> AsyncGenerator[Record, None]:
    """Each record of a run from a sequence on, once, in order; it ends when the run has ended and all are given.

    Holds one ephemeral consumer while it runs. It lives over a restart of the server.

    Raises:
        RunNotFound: there is no such run.
    """
    reader = Reader(book, run, start)
    try:
        while (record := await there(book, reader.next())) is not None:
            yield record
    finally:
        await asyncio.shield(there(book, reader.close()))


async def there(book: Book, work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on the service loop and wait for it on this one."""
    return await asyncio.wrap_future(book.service.submit(work))


class Reader:
    """The records of a run, one after the other. Lives on the service loop."""

    def __init__(self, book: Book, run: str, start: int) -> None:
        connection = book.connection
        self._connection = connection
        self._run = run
        self._subject = connection.names.journal(run, "*")
        self._stored = connection.follow(JOURNAL, self._subject, start=start)
        self._reached = start - 1
        self._reading: asyncio.Task[Record | None] | None = None
        self._ended: asyncio.Task[int] | None = None

    async def next(self) -> Record | None:
        """The next record; None once there are no more."""
        be_patient()
        if self._ended is None:
            self._ended = asyncio.create_task(self._last())
        if self._reading is None:
            self._reading = asyncio.create_task(self._one())
        while not self._reading.done():
            if not self._ended.done():
                await asyncio.wait([self._reading, self._ended], return_when=asyncio.FIRST_COMPLETED)
            elif self._reached >= self._ended.result():
                return None
            else:
                await asyncio.wait([self._reading])
        record, self._reading = self._reading.result(), None
        self._reached = record.seq if record is not None else self._reached
        return record

    async def close(self) -> None:
        """Delete the consumer."""
        for task in (self._reading, self._ended):
            if task is not None:
                task.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await task
        await self._stored.aclose()

    async def _one(self) -> Record | None:
        stored = await anext(self._stored, None)
        return None if stored is None else decode(stored.data, stored.seq)

    async def _last(self) -> int:
        """The sequence of the run's last record, once it has ended."""
        await until_over(self._connection, self._run)
        tail = await self._connection.last(JOURNAL, self._subject)
        return 0 if tail is None else tail.seq


async def events(book: Book, run: str) -> AsyncGenerator[StreamEvent, None]:
    """What happened in a run and what happens, each once; it ends when the run has ended and all is told.

    Raises:
        RunNotFound: there is no such run.
    """
    stream = await there(book, _open(book, run))
    try:
        while (event := await there(book, stream.next())) is not None:
            yield event
    finally:
        await asyncio.shield(there(book, stream.close()))


async def _open(book: Book, run: str) -> _Stream:
    be_patient()
    if await storage.load(book.connection, run) is None:
        raise RunNotFound(f"there is no run {run!r} in this book")
    stream = _Stream(book, run)
    # Before the journal is read: what is said meanwhile is not missed.
    await stream.listen()
    return stream


class _Stream:
    """Records and the text between them, in one order. Lives on the service loop."""

    def __init__(self, book: Book, run: str) -> None:
        self._book = book
        self._run = run
        self._reader = Reader(book, run, 1)
        self._reading: asyncio.Task[Record | None] | None = None
        self._teller = views.events.Teller()
        self._below = _SubAgentEvents(book.connection)
        self._listener = Listener()
        self._reached = 0
        self._events: deque[StreamEvent] = deque()
        self._said: deque[Preview] = deque()
        self._heard = asyncio.Event()
        self._listening: Subscription | None = None
        self._finished = False

    async def listen(self) -> None:
        """Hear the text, and find out how much of the journal is past."""
        connection = self._book.connection
        self._listening = await connection.subscribe(connection.names.tokens(self._run, "*"), self._hear)
        tail = await connection.last(JOURNAL, connection.names.journal(self._run, "*"))
        self._teller.recorded = 0 if tail is None else tail.seq

    async def next(self) -> StreamEvent | None:
        """The next event; None once there are no more."""
        be_patient()
        while not self._events:
            if (token := self._token()) is not None:
                return token
            if self._finished:
                return None
            await self._more()
        return self._events.popleft()

    async def close(self) -> None:
        """Delete the consumer and the subscription."""
        if self._listening is not None:
            await self._listening.close()
        if self._reading is not None:
            self._reading.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._reading
        await self._reader.close()

    async def _more(self) -> None:
        """Wait for a record or a text."""
        if self._reading is None:
            self._reading = asyncio.create_task(self._reader.next())
        self._heard.clear()
        heard = asyncio.create_task(self._heard.wait())
        try:
            await asyncio.wait([self._reading, heard], return_when=asyncio.FIRST_COMPLETED)
        finally:
            heard.cancel()
        if not self._reading.done():
            return
        record, self._reading = self._reading.result(), None
        recorded = self._teller.recorded
        for event in await self._below.before(record, recorded):
            self._events.append(replace(event, replayed=(event.seq or 0) <= recorded))
        if record is None:
            self._finished = True
            self._events.append(await self._end())
        else:
            self._reached = record.seq
            self._listener.recorded(record)
            self._events.extend(self._teller.events(await filled_to_show(self._book.connection, record)))

    async def _hear(self, message: Message) -> None:
        if (preview := Preview.decode(message.data)) is None:
            return
        self._said.append(preview)
        while sum(len(each.text) for each in self._said) > _KEPT_CHARACTERS:
            self._said.popleft()
        self._heard.set()

    def _token(self) -> StreamEvent | None:
        """The next text that is still of interest; none before what came earlier is told."""
        if self._reached < self._teller.recorded:
            return None
        while self._said:
            if self._listener.outruns(self._said[0]):
                return None
            said = self._said.popleft()
            if self._listener.accepts(said):
                return views.events.StreamEvent(
                    kind="token", run=said.run, step=said.step, iteration=said.iteration, attempt=said.attempt,
                    position=None if said.name else said.position, name=said.name, text=said.text, value=said.text,
                )  # fmt: skip
        return None

    async def _end(self) -> StreamEvent:
        versioned = await storage.load(self._book.connection, self._run)
        status = "purged" if versioned is None else versioned.snapshot.shown.status
        finished = views.events.StreamEvent(kind="finished", run=self._run, name=status)
        if versioned is None or status == "purged":
            return finished
        if status == "completed":
            return replace(finished, value=await output_of_run(self._book.connection, versioned.snapshot, codec.shown))
        return replace(finished, error=info_of(versioned.snapshot).cause)


@dataclass(slots=True)
class _SubAgent:
    """How far the journal of a sub-agent is read.

    Attributes:
        call: the record of the streamed run that began it, or the sub-agent above it.
        reached: none of its records up to this sequence is left to read.
    """

    call: Record
    teller: Teller
    reached: int = 0


class _SubAgentEvents:
    """What the sub-agents of a run, at any depth, ask people and are told by them.

    Their journals are read when the run itself writes a record. That is soon enough: a question can be answered only
    once the run has paused for it.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._known: dict[str, _SubAgent] = {}
        self._completed: set[str] = set()
        self._found: list[tuple[int, StreamEvent]] = []

    async def before(self, record: Record | None, recorded: int) -> list[StreamEvent]:
        """The events that come before the run's next record, in order; after its last one (None), all that are left.

        Args:
            recorded: a sequence that the stream of journals is known to have reached.
        """
        upto = math.inf if record is None else record.seq
        if isinstance(record, SagaFailed):
            self._completed.clear()  # they undo what they did
        due = [run for run, each in self._known.items() if each.reached < upto and run not in self._completed]
        for run in due:  # it grows as it is read
            due += await self._read(run, max(recorded, 0 if record is None else record.seq))
        if record is not None:
            self._begun([record], record)
        events: list[StreamEvent] = []
        while self._found and self._found[0][0] < upto:
            events.append(heapq.heappop(self._found)[1])
        return events

    async def _read(self, run: str, stored: int) -> list[str]:
        """Read what is new of one sub-agent. Return those that it has begun."""
        child = self._known[run]
        found = await read_journal(self._connection, run, AGENT_STEP, start=child.reached + 1)
        child.reached = max(stored, found[-1].seq if found else child.reached)
        place = child.call.model_dump(include={"run", "step", "iteration", "attempt"})
        for record in found:
            if isinstance(record, Commit) and record.action == "complete":
                self._completed.add(run)
            said = await filled_to_show(self._connection, record) if isinstance(record, Answer | Resolution) else record
            for event in child.teller.events(said):
                if event.kind in _OF_PEOPLE:
                    heapq.heappush(self._found, (record.seq, replace(event, child=run, **place)))
        return self._begun(found, child.call)

    def _begun(self, found: list[Record], call: Record) -> list[str]:
        new = [run for run in children_in(found) if run not in self._known]
        self._known |= {run: _SubAgent(call, views.events.Teller()) for run in new}
        return new
