"""Read the runs that a dashboard shows. For all other runs, it uses the counts in the index."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable

from agentbook.durable.runs.run_index import Group, IndexEntry, RunIndex, Segment, read_spans, recount
from agentbook.durable.runs.snapshots import RunSnapshot, is_judge
from agentbook.durable.runs.status_words import STOPPED
from agentbook.jetstream.client.connection import Connection
from agentbook.views.dashboard import Dashboard, RunLine, UnreadRuns, dashboard, line_of
from agentbook.views.untrusted_text import visible

_SEGMENTS_AT_ONCE = 15


class DashboardRuns:
    """Passes snapshots to `take`: first the unfinished and recent ones, and older ones when a dashboard needs them.

    Attributes:
        unread: placeholders for the runs that have not been read.
    """

    def __init__(self, connection: Connection, take: Callable[[IndexEntry], None]) -> None:
        self._connection = connection
        self._take = take
        self._segments: list[Segment] = []
        self._read: set[int] = set()
        self._reading = asyncio.Lock()
        self.unread: list[UnreadRuns] = []

    async def start(self) -> int:
        """Read the unfinished and recent runs, and return the sequence after which changes must be followed."""
        index = await RunIndex.read(self._connection)
        unfinished = await index.unfinished()
        for entry in (*unfinished, *index.recent.values()):
            self._take(entry)
        self._segments = index.segments
        await self.recount()
        return index.reached

    async def complete(self, shown: Callable[[], Dashboard], seconds: float = math.inf) -> None:
        """Read segments until the dashboard lacks no run, or for about `seconds`."""
        async with self._reading:
            missing = shown().missing
            deadline = time.monotonic() + seconds
            while missing:
                for start in range(0, len(missing), _SEGMENTS_AT_ONCE):
                    await self._read_segments(missing[start : start + _SEGMENTS_AT_ONCE])
                    if time.monotonic() >= deadline:
                        return
                missing = shown().missing

    async def _read_segments(self, numbers: tuple[int, ...]) -> None:
        spans = [self._segments[number].span for number in numbers]
        for entry in await read_spans(self._connection, spans):
            self._take(entry)
        self._read.update(numbers)
        self.unread = [line for line in self.unread if line.segment not in self._read]

    async def recount(self) -> None:
        """Update the placeholders, because one of their runs may have been purged or continued."""
        self._segments = await recount(self._connection, self._segments)
        self.unread = []
        for number, segment in enumerate(self._segments):
            if number not in self._read:
                self.unread += [_placeholder(group, number) for group in segment.groups if _needs_placeholder(group)]


def has_row(run: RunSnapshot) -> bool:
    return run.parent is None and run.status != "purged" and not (run.superseded or is_judge(run.run, run.title))


async def read_once(connection: Connection, limit: int) -> tuple[list[RunSnapshot], list[RunLine]]:
    """Return the runs that a static dashboard may show, and the lines of all others, which it only counts."""
    runs: dict[str, RunSnapshot] = {}

    def take(entry: IndexEntry) -> None:
        if entry.snapshot is not None and has_row(entry.snapshot):
            runs.setdefault(entry.run, entry.snapshot)

    def shown() -> Dashboard:
        return dashboard([*map(line_of, runs.values()), *source.unread], limit)

    source = DashboardRuns(connection, take)
    await source.start()
    await source.complete(shown)
    wanted = {line.run for line in shown().lines} | {run.run for run in runs.values() if run.unfinished}
    others = [line_of(run) for run in runs.values() if run.run not in wanted]
    return [run for run in runs.values() if run.run in wanted], [*others, *source.unread]


def _needs_placeholder(group: Group) -> bool:
    traits = group.traits
    return not (traits.unfinished or traits.is_auxiliary or traits.status == "purged")


def _placeholder(group: Group, segment: int) -> UnreadRuns:
    traits = group.traits
    return UnreadRuns(
        run="",
        agent=visible(traits.agent, 80),
        status=traits.status,
        created=group.oldest if traits.batch else group.newest,  # a batch lists its oldest run first
        detail="…" if traits.has_note else "",
        status_text=STOPPED if traits.is_stopped else "",
        batch=traits.batch,
        size=group.size,
        segment=segment,
    )
