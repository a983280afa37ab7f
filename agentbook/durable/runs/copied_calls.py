"""Give the copies of a call the resolution of their original (internals/tries.md, Unknown outcomes).

A later try of a cell that reuses an unknown outcome records a copy of the call, whose intent names the `original`.
"""

from __future__ import annotations

from agentbook.base.errors import OperationRejected
from agentbook.base.ids import first_try, root_of
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.journal.repeated_calls import earlier_calls
from agentbook.durable.journal.resolutions import StatedOutcome
from agentbook.durable.journal.unknown_outcomes import start_of
from agentbook.durable.runs import answers, storage
from agentbook.durable.runs.call_knowledge import find_by_key
from agentbook.durable.runs.run_index import unfinished_runs
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.durable.runs.unresolved_calls import review
from agentbook.jetstream.client.connection import Connection


async def runs_with_copies(connection: Connection, run: str) -> list[RunSnapshot]:
    """Return the unfinished runs that may have copies of the calls of `run`: the other tries of its cell."""
    root = root_of(run)
    current = await storage.load(connection, root)
    if current is None or not current.snapshot.ended:
        return []  # the next try starts only after this one has ended
    others = (other for other in await unfinished_runs(connection) if other.run != root)
    return [other for other in others if other.parent is None and first_try(other.run) == first_try(root)]


async def resolve_copies(connection: Connection, run: RunSnapshot) -> bool:
    """Resolve the copies in a run's tree whose originals are resolved. Return False if some may be left."""
    is_complete = run.status != "running"  # it may still make a copy
    with storage.unless_unreadable(run.run):
        for item in await earlier_calls(connection, await storage.fold_of(connection, run), {}):
            start = start_of(item.call)
            if item.status != "unknown" or start.original is None:
                continue
            original = await find_by_key(connection, start.original)
            found = original and original.call.resolution
            if found is None or found.outcome == "unknown":
                continue
            stated = StatedOutcome(found.outcome, found.by, found.value, found.error, found.evidence, start.seq)
            try:
                await answers.resolve(connection, run.run, item.key, stated, redactor=Redactor())
            except OperationRejected as rejection:  # unless the run is busy, the copy has been settled meanwhile
                is_complete &= rejection.reason != "halt_in_flight"
        await review(connection, run.run)
    return is_complete
