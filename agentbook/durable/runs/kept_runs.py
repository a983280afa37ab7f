"""Decide which old runs the retention keeps: those of notebooks, and those with an unresolved outcome.

The decision is made from the stored run just before it would be purged. So it also holds for the runs of earlier
versions, and a run expires like any other once its last call is resolved.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Literal

from agentbook.base.ids import root_of
from agentbook.durable.journal.effect_ledger import UNDECIDED, read_key
from agentbook.durable.journal.reader import read_journal
from agentbook.durable.journal.repeated_calls import earlier_calls
from agentbook.durable.journal.unknown_outcomes import Start, is_unresolved
from agentbook.durable.runs import storage
from agentbook.durable.runs.children import children_in
from agentbook.durable.runs.run_index import unfinished_runs
from agentbook.durable.runs.snapshots import AGENT_STEP, RunSnapshot
from agentbook.jetstream.client.connection import Connection

WhyKept = Literal["unresolved", "unreadable", "notebook"]
"""``unreadable``: a damaged journal may hide an unresolved call."""


class KeptRuns:
    """Decides about the root runs of one pass over a book. Create a new one for the next pass.

    Args:
        keeps_notebooks: False if the user has asked to purge the runs of notebooks too.
    """

    def __init__(self, connection: Connection, *, keeps_notebooks: bool = True) -> None:
        self._connection = connection
        self._keeps_notebooks = keeps_notebooks
        self._pending_trees: set[str] | None = None

    async def why(self, run: RunSnapshot) -> WhyKept | None:
        """Return why a run must outlive its retention period, or None if it may be purged."""
        if run.unknown_steps:
            return "unresolved"
        with storage.unless_unreadable(run.run, {}):
            # This comes before any journal is read, because every sweep asks again about all old runs of notebooks.
            if self._keeps_notebooks and await self._belongs_to_notebook(run):
                return "notebook"
            is_in_doubt = await self._is_in_pending_tree(run) or await self._has_unresolved_outcome(run)
            return "unresolved" if is_in_doubt else None
        return "unreadable"

    async def _belongs_to_notebook(self, run: RunSnapshot) -> bool:
        """Return True for a run of a cell or a batch, and for the runs that it has started or that are its forks."""
        async for ancestor in self._lineage(run, through_forks=True):
            has_cell = ancestor.origin is not None or ancestor.as_try is not None
            if has_cell or ancestor.in_batch or storage.NOTEBOOK_LABEL in ancestor.labels:
                return True
        return False

    async def _is_in_pending_tree(self, run: RunSnapshot) -> bool:
        """Return True if a parent or child run has an unresolved call, for which the user may need the whole story."""
        if run.started_by is None and run.starts_from is None:
            return False
        if self._pending_trees is None:
            unfinished = await unfinished_runs(self._connection, {})
            self._pending_trees = {await self._top_of(other) for other in unfinished if other.unknown_steps}
        return await self._top_of(run) in self._pending_trees

    async def _top_of(self, run: RunSnapshot) -> str:
        lineage = [ancestor.run async for ancestor in self._lineage(run)]
        return lineage[-1]

    async def _lineage(self, run: RunSnapshot, *, through_forks: bool = False) -> AsyncIterator[RunSnapshot]:
        """Yield a run, then the run that has started it, and so on, as far as they are stored."""
        seen: set[str] = set()  # the original of a fork from a file may have the id of any run
        while run.run not in seen:
            seen.add(run.run)
            yield run
            source = run.started_by
            if source is None and through_forks and run.fork is not None:
                source = run.fork.of
            current = None if source is None else await storage.load(self._connection, root_of(source))
            if current is None or current.snapshot.status == "purged":
                return
            run = current.snapshot

    async def _has_unresolved_outcome(self, run: RunSnapshot) -> bool:
        """Read the journals, because `RunSnapshot.unknown_steps` does not mark every error in doubt."""
        fold = await storage.fold_of(self._connection, run)
        for item in await earlier_calls(self._connection, fold, {}):
            if item.status == "doubtful" or (item.status == "unknown" and is_unresolved(item.call)):
                return True
        return await self._holds_undecided_key(run.run, run.step_name)

    async def _holds_undecided_key(self, run: str, step: str) -> bool:
        """Return True if a key waits for a resolution although its call has returned, as a deferred call does."""
        records = await read_journal(self._connection, run, step)
        for token in {record.once.token for record in records if isinstance(record, Start) and record.once}:
            state = await read_key(self._connection, token)
            if state is not None and state.entry.run == run and state.status in UNDECIDED:
                return True
        for child in children_in(records):
            if await self._holds_undecided_key(child, AGENT_STEP):
                return True
        return False
