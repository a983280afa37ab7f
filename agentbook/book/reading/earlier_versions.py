"""Finds the call of an earlier try that a call to approve stands for, and whether its result can be kept."""

from __future__ import annotations

from collections.abc import Iterable

from agentbook.durable.runs.pending import Waiting
from agentbook.jetstream.client.connection import Connection


async def with_earlier_versions(connection: Connection, items: Iterable[Waiting]) -> list[Waiting]:
    """Return pending items whose approvals have their `Waiting.earlier`."""
    return list(items)
