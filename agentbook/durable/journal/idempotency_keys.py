"""Which idempotency key a recorded call has sent, and which form the keys of a new journal take.

Version 0.3.0 sent a step's name unescaped, as in ``….main.@charge·2``. A safe step writes nothing before it starts, so
no record tells which steps that version may have started. A journal therefore keeps one form for all of its calls, and
its first claim records which (`KeyPrefix`).
"""

from __future__ import annotations

from agentbook.base.ids import KeyPrefix, earlier_runs_of_row, outside_key, step_key
from agentbook.durable.journal.reader import read_journal
from agentbook.durable.journal.records import Claim, StepAttempt, ToolIntent
from agentbook.jetstream.client.connection import Connection


def sent_key(prefix: KeyPrefix, start: ToolIntent | StepAttempt) -> str:
    """Return the key that a call has passed to other services. For a copy, return that of the executed call."""
    if start.once:
        return start.once.outside
    if start.idempotency_key:
        return start.idempotency_key
    own = start.key if isinstance(start, ToolIntent) else step_key(start.run, start.step, start.name)
    return outside_key(prefix, start.original or own)


async def escapes_keys(connection: Connection, run: str, step: str) -> bool:
    """Return `KeyPrefix.escapes` for the new journal of a root run.

    A restarted row sends the keys of its earlier runs again, so it keeps their form.
    """
    for earlier in earlier_runs_of_row(run):
        for record in await read_journal(connection, earlier, step, limit=1):
            if isinstance(record, Claim):
                return record.escapes_keys
    return True
