"""The events of a run, as they happen: `Run.journal(follow=True)` and `Run.stream()`.

Both yield the stored records first and then the new ones, in order and once each. `Run.stream()` also yields the text
that a model produces between two records. Such previews are not stored, and may have gaps.
"""

from __future__ import annotations

import asyncio
import heapq
import math
from collections import deque
from collections.abc import AsyncGenerator
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from agentbook import views
from agentbook.base import codec
from agentbook.base.concurrency import stop_tasks
from agentbook.book.reading.outcome import info_of, until_over
from agentbook.book.runtime.core import Core
from agentbook.durable.journal.payloads import filled_to_show, references
from agentbook.durable.journal.reader import read_journal
from agentbook.durable.journal.records import Answer, Commit, Record, Resolution, SagaFailed
from agentbook.durable.runs import storage
from agentbook.durable.runs.children import children_in
from agentbook.durable.runs.snapshots import AGENT_STEP
from agentbook.durable.runs.storage import Read, output_of
from agentbook.history.feed import Subscriber, Until, start_task
from agentbook.history.previews import Listener, Preview
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.outages import be_patient

if TYPE_CHECKING:
    from agentbook.views.events import EventTranslator, StreamEvent


_turns: WeakValueDictionary[asyncio.AbstractEventLoop, asyncio.Lock] = WeakValueDictionary()

_BUFFERED_CHARACTERS = 100_000
"""The maximum characters of streamed text buffered for a slow reader. Older text is dropped."""

_SUB_AGENT_KINDS = ("question", "answer", "unanswered", "resolved")
"""The events of sub-agents that appear in a run's stream. Their halts appear as halts of the run itself."""


async def records(core: Core, run: str, start: int) -> AsyncGenerator[list[Record]]:
    subscriber = Subscriber(core.connection, run, start, until=until_over)
    try:
        while batch := await core.service.acall(subscriber.next()):
            await _take_turn()
            yield batch
    finally:
        await asyncio.shield(core.service.acall(subscriber.close()))


async def events(
    core: Core, run: str, until: Until = until_over, read: Read = codec.shown
) -> AsyncGenerator[list[StreamEvent]]:
    """Yield batches of a run's past and new events until `until` returns. `read` decodes the run's output."""
    stream = _Stream(core.connection, run, until, read)
    try:
        await core.service.acall(stream.open())
        while batch := await core.service.acall(stream.next()):
            await _take_turn()
            yield batch
    finally:
        await asyncio.shield(core.service.acall(stream.close()))


async def _take_turn() -> None:
    """Let stream readers continue one at a time. A new record wakes them all, which could starve the event loop."""
    async with _turns.setdefault(asyncio.get_running_loop(), asyncio.Lock()):
        await asyncio.sleep(0)


class _Stream:
    """Merges records and previews into one sequence of events. Runs on the service loop."""

    def __init__(self, connection: Connection, run: str, until: Until, read: Read) -> None:
        self._connection = connection
        self._run = run
        self._read = read
        self._subscriber = Subscriber(connection, run, until=until, on_preview=self._on_preview)
        self._reading: asyncio.Task[list[Record]] | None = None
        self._records: deque[Record | None] = deque()
        self._translator = views.events.EventTranslator()
        self._sub_agents = _SubAgentEvents(connection)
        self._listener = Listener()
        self._reached = 0
        self._previews: deque[Preview] = deque()
        self._preview_arrived = asyncio.Event()
        self._finished = False

    async def open(self) -> None:
        """Subscribe to live text, then read the journal's last sequence. This order ensures that no text is missed."""
        be_patient()
        await storage.require(self._connection, self._run)
        feed = await self._subscriber.open()
        self._translator.recorded = await feed.last_seq()

    async def next(self) -> list[StreamEvent]:
        be_patient()
        batch: list[StreamEvent] = []
        while not self._finished:
            batch += iter(self._token, None)
            if self._records:
                record = self._records.popleft()
                batch += await self._events_of(record)
                if batch and record is not None and references(record):
                    break  # no batch holds more than one record's large values
            elif batch:
                break
            else:
                await self._wait_for_more()
        return batch

    async def close(self) -> None:
        await stop_tasks(self._reading)
        await self._subscriber.close()

    async def _wait_for_more(self) -> None:
        if self._reading is None:
            self._reading = start_task(self._subscriber.next())
        self._preview_arrived.clear()
        arrived = asyncio.create_task(self._preview_arrived.wait())
        try:
            await asyncio.wait([self._reading, arrived], return_when=asyncio.FIRST_COMPLETED)
        finally:
            arrived.cancel()
        if self._reading.done():
            batch = self._reading.result()
            self._reading = None
            self._records.extend(batch or [None])
            await _take_turn()

    async def _events_of(self, record: Record | None) -> list[StreamEvent]:
        recorded = self._translator.recorded
        below = await self._sub_agents.before(record, recorded)
        batch = [replace(event, replayed=(event.seq or 0) <= recorded) for event in below]
        if record is None:
            self._finished = True
            return [*batch, await self._end()]
        self._reached = record.seq
        self._listener.recorded(record)
        return [*batch, *self._translator.events(await filled_to_show(self._connection, record))]

    def _on_preview(self, preview: Preview) -> None:
        if preview.kind != "text" or preview.run != self._run:
            return  # tokens are the run's own answer
        self._previews.append(preview)
        while sum(len(queued.text) for queued in self._previews) > _BUFFERED_CHARACTERS:
            self._previews.popleft()
        self._preview_arrived.set()

    def _token(self) -> StreamEvent | None:
        """Return the next piece of streamed text that is not stale, or None if earlier records must be sent first."""
        if self._reached < self._translator.recorded:
            return None
        while self._previews:
            if self._listener.outruns(self._previews[0]):
                return None
            preview = self._previews.popleft()
            if self._listener.accepts(preview):
                return views.events.StreamEvent(
                    kind="token",
                    run=preview.run,
                    step=preview.step,
                    iteration=preview.iteration,
                    attempt=preview.attempt,
                    position=preview.call_position,
                    name=preview.name,
                    text=preview.text,
                    value=preview.text,
                )
        return None

    async def _end(self) -> StreamEvent:
        versioned = await storage.load(self._connection, self._run)
        status = "purged" if versioned is None else versioned.snapshot.shown.status
        finished = views.events.StreamEvent(kind="finished", run=self._run, name=status)
        if versioned is None or status == "purged":
            return finished
        if status == "completed":
            return replace(finished, value=await output_of(self._connection, versioned.snapshot, self._read))
        return replace(finished, error=info_of(versioned.snapshot).cause)


@dataclass(slots=True)
class _SubAgent:
    """The read position in the journal of a sub-agent.

    Attributes:
        call: the record of the streamed run that started this sub-agent or its ancestor.
        reached: all records up to this sequence have been read.
    """

    call: Record
    translator: EventTranslator
    reached: int = 0


class _SubAgentEvents:
    """The questions, answers and resolutions of a run's sub-agents, at any depth.

    Their journals are read when the run itself writes a record. That is soon enough: a question can be answered only
    once the run has paused for it.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._known: dict[str, _SubAgent] = {}
        self._completed: set[str] = set()
        self._found: list[tuple[int, StreamEvent]] = []

    async def before(self, record: Record | None, recorded: int) -> list[StreamEvent]:
        """Return the sub-agent events before `record` (None: all). The stream is stored up to sequence `recorded`."""
        upto = math.inf if record is None else record.seq
        if isinstance(record, SagaFailed):
            self._completed.clear()  # their compensations add records
        due = [run for run, child in self._known.items() if child.reached < upto and run not in self._completed]
        stored = recorded if record is None else max(recorded, record.seq)
        for run in due:  # the list grows during the loop
            due += await self._read(run, stored)
        if record is not None:
            self._register([record], record)
        events: list[StreamEvent] = []
        while self._found and self._found[0][0] < upto:
            events.append(heapq.heappop(self._found)[1])
        return events

    async def _read(self, run: str, stored: int) -> list[str]:
        child = self._known[run]
        found = await read_journal(self._connection, run, AGENT_STEP, start=child.reached + 1)
        child.reached = max(stored, found[-1].seq if found else child.reached)
        place = child.call.model_dump(include={"run", "step", "iteration", "attempt"})
        for record in found:
            if isinstance(record, Commit) and record.action == "complete":
                self._completed.add(run)
            full = record
            if isinstance(record, Answer | Resolution):
                full = await filled_to_show(self._connection, record)
            for event in child.translator.events(full):
                if event.kind in _SUB_AGENT_KINDS:
                    heapq.heappush(self._found, (record.seq, replace(event, child=run, **place)))
        return self._register(found, child.call)

    def _register(self, found: list[Record], call: Record) -> list[str]:
        new = [run for run in children_in(found) if run not in self._known]
        self._known |= {run: _SubAgent(call, views.events.EventTranslator()) for run in new}
        return new
