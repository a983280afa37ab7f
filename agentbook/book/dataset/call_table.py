"""`book.calls()`: select runs by their snapshots, and read each one through `History`, as `run.calls()` does."""

from __future__ import annotations

import gc
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple, get_args

from pydantic_core import to_json

from agentbook.base import system
from agentbook.base.errors import JournalError, UsageError
from agentbook.base.ids import root_of
from agentbook.base.optional_libraries import require_pandas
from agentbook.base.times import When
from agentbook.book.dataset.journal_scan import JournalScan, JournalTree
from agentbook.book.reading.progress import reading_progress
from agentbook.book.runtime.services import Runtime
from agentbook.durable.journal.error_locations import warn
from agentbook.durable.journal.payloads import filled_to_show
from agentbook.durable.journal.records import decode
from agentbook.durable.runs import storage
from agentbook.durable.runs.filters import Named, RunFilter
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.history.calls import Call, CallStatus, Event
from agentbook.history.run_history import History
from agentbook.history.story import call_tree
from agentbook.jetstream.client.refusals import Stored
from agentbook.views import call_rows
from agentbook.views.call_rows import Row
from agentbook.views.words import plural

if TYPE_CHECKING:
    import pandas as pd

_GARBAGE_BYTES = 16 * 1024 * 1024

_CLOCK_MARGIN = timedelta(minutes=10)
"""A call can be recorded outside its run's lifetime: clocks differ, and a cancelled run lists the steps it skipped."""


@dataclass(frozen=True, slots=True)
class CallFilter:
    """The filters of `Book.calls`."""

    tool: str | None
    status: str | None
    agent: str | None
    batch: str | None
    since: datetime | None
    until: datetime | None

    @classmethod
    def of(
        cls,
        now: datetime,
        *,
        tool: str | Named | None,
        status: str | None,
        agent: str | Named | None,
        batch: str | None,
        since: When | None,
        until: When | None,
    ) -> CallFilter:
        """Check the user's arguments, and raise `UsageError` for an invalid one."""
        statuses = get_args(CallStatus)
        if status is not None and status not in statuses:
            raise UsageError(f"Invalid status {status!r:.80} of a call: expected one of {', '.join(statuses)}.")
        name = getattr(tool, "name", tool)
        if not isinstance(name, str | None):
            raise UsageError(f'Invalid tool={tool!r:.80}: expected the name of a tool or step, such as "refund".')
        shared = RunFilter.of(now, agent=agent, batch=batch, since=since, until=until)
        start = datetime.fromisoformat(shared.since) if shared.since else None
        end = datetime.fromisoformat(shared.until) if shared.until else None
        return cls(name, status, shared.agent, shared.batch, start, end)

    def may_match_run(self, run: RunSnapshot) -> bool:
        if run.status == "purged" or self.batch not in (None, run.batch):
            return False
        if self.until is not None and datetime.fromisoformat(run.created) - _CLOCK_MARGIN > self.until:
            return False
        ended_at = run.final.at if run.ended and run.final else None
        if self.since is None or ended_at is None:
            return True
        return datetime.fromisoformat(ended_at) + _CLOCK_MARGIN >= self.since

    def may_match_records(self, messages: list[Stored]) -> bool:
        """Return False if the records do not mention the tool, which saves decoding them."""
        if self.tool is None or not self.tool.isprintable():
            return True
        name = to_json(self.tool)[1:-1]
        return any(name in message.data for message in messages)

    def matches(self, call: Call) -> bool:
        """Apply the filters that depend on the call alone."""
        if self.tool is not None and call_rows.tool_of(call) != self.tool:
            return False
        if self.status is not None and call.status != self.status:
            return False
        if self.since is not None and call.at < self.since:
            return False
        return self.until is None or call.at < self.until


class _Root(NamedTuple):
    """What is kept of a selected run's snapshot."""

    tree: JournalTree
    created: str
    batch: str | None
    is_fork: bool


class CallTable:
    """One reading of the calls that match a filter."""

    def __init__(self, runtime: Runtime, wanted: CallFilter, *, values: bool, progress: bool) -> None:
        self._columns = ("root", "agent", *call_rows.columns(values=values), "batch", "fork")
        self._unreadable: dict[str, JournalError] = {}
        self._runtime = runtime
        self._wanted = wanted
        self._values = values
        self._progress = progress
        self._garbage_bytes = 0
        self._roots: dict[str, _Root] = {}
        self._agents: dict[str, str] = {}
        self._tools: set[str | None] = set()

    def to_frame(self) -> pd.DataFrame:
        """Return all rows, with the oldest run first."""
        require_pandas("book.calls()")
        with system.collecting_garbage_rarely():
            rows = dict(self.rows_by_run())
            ordered = sorted(rows, key=lambda run: (self._roots[run].created, run))
            return call_rows.frame_of(chain.from_iterable(map(rows.pop, ordered)), self._columns)

    def rows_by_run(self) -> Iterator[tuple[str, list[Row]]]:
        """Yield the id and the rows of each root run as soon as it has been read. Warn of unreadable runs."""
        with reading_progress(is_wanted=self._progress) as report:
            scan = JournalScan(self._runtime)
            trees = self._select(scan)
            for done, (tree, messages) in enumerate(scan.read(trees), 1):
                rows: list[Row] = []
                with storage.unless_unreadable(tree.root, self._unreadable):
                    rows = self._rows(tree.root, messages or scan.read_alone(tree))
                self._free_histories()
                report("Reading calls", done, len(trees))
                if rows:
                    yield tree.root, rows
        tool = self._wanted.tool
        if trees and tool is not None and tool not in self._tools:
            # An empty table of failed calls would otherwise read as good news.
            warn(f"No selected run has called {tool!r:.80}, so the table is empty. Check the name.")
        if self._unreadable:
            run, error = next(iter(self._unreadable.items()))
            warn(f"The table omits {plural(len(self._unreadable), 'unreadable run')}. Run {run}: {error}")

    def _select(self, scan: JournalScan) -> list[JournalTree]:
        self._runtime.service.call(self._read_snapshots, scan)
        with_agent = {root_of(run) for run, agent in self._agents.items() if self._wanted.agent in (None, agent)}
        return [root.tree for run, root in self._roots.items() if run in with_agent]

    async def _read_snapshots(self, scan: JournalScan) -> None:
        async for stored in storage.saves(self._runtime.connection):
            run = stored.subject.rpartition(".")[2]
            with storage.unless_unreadable(run, self._unreadable):
                self._add_run(storage.decode_snapshot(stored.data, run), scan)

    def _add_run(self, run: RunSnapshot, scan: JournalScan) -> None:
        self._agents[run.run] = run.shown_type
        tree = scan.locate(run)
        if tree is not None and self._wanted.may_match_run(run):
            self._roots[run.run] = _Root(tree, run.created, run.batch or None, run.fork is not None)

    def _rows(self, run: str, messages: list[Stored]) -> list[Row]:
        if not self._wanted.may_match_records(messages):
            return []
        histories = defaultdict[str, History](History)
        for message in messages:
            record = decode(message.data, message.seq)
            history = histories[record.run]
            event = history.add(record)
            self._garbage_bytes += len(message.data)
            if b'"$blob"' in message.data and self._needs_value(event):
                history.fill(self._runtime.call(filled_to_show, record))
                self._garbage_bytes += _GARBAGE_BYTES
        root = self._roots[run]
        rows: list[Row] = []
        for call in call_tree(histories[run], histories.get):
            self._tools.add(call_rows.tool_of(call))
            if self._wanted.matches(call) and self._is_of_agent(call):
                cells = call_rows.row_of(call, values=self._values)
                rows.append((run, self._agents.get(call.run), *cells, root.batch, root.is_fork))
        return rows

    def _needs_value(self, event: Event) -> bool:
        # An adapter stores in a step's value whether its tool has failed, and what an edited block has replayed.
        is_step = event.call is not None and event.call.step is not None
        affects_row = is_step and (event.of == "tool" or event.hidden)
        return self._values or affects_row

    def _free_histories(self) -> None:
        """Histories have cycles, and Python would keep hundreds of large ones, because it counts objects, not bytes."""
        if self._garbage_bytes >= _GARBAGE_BYTES:
            gc.collect(1)
            self._garbage_bytes = 0

    def _is_of_agent(self, call: Call) -> bool:
        if self._wanted.agent in (None, self._agents.get(call.run)):
            return True
        return call.parent is not None and self._is_of_agent(call.parent)
