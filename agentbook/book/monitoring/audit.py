"""Audit every journal of a book without opening it, as tests do when they end."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

from agentbook.base.settings import Settings, server_url
from agentbook.book.proofs.seals import check_seal
from agentbook.book.reading.outcome import check_tree
from agentbook.book.second_book import with_checked_folder
from agentbook.durable.journal.check import CheckReport
from agentbook.durable.runs import storage
from agentbook.jetstream.client import streams
from agentbook.jetstream.client.connection import connect, parse
from agentbook.jetstream.client.messages import Target
from agentbook.jetstream.server import embedded


def audit(settings: Settings) -> None:
    """Check the journal invariants of every run in a book (internals/journal.md, Check).

    Raises:
        AssertionError: A journal violates an invariant. The message names the invariant and the record.
    """
    settings = settings.with_environment()
    url = server_url(None, settings)
    lease = None
    if url is None:
        lease = embedded.acquire(with_checked_folder(settings))
        target = lease.target
    else:
        target = parse(url)
    try:
        with ThreadPoolExecutor(1) as pool:  # in a notebook or an async test, this thread already runs an event loop
            reports = pool.submit(asyncio.run, _check_runs(target, settings)).result()
    finally:
        if lease is not None:
            lease.release()
    broken = [f"run {run}: {report}" for run, report in reports.items() if not report]
    if broken:
        raise AssertionError("\n".join(broken))


async def _check_runs(target: Target, settings: Settings) -> dict[str, CheckReport]:
    # A book would start an engine, which takes time and could advance the runs.
    connection = await connect(target, settings)
    reports: dict[str, CheckReport] = {}
    try:
        if await streams.exists(connection, streams.RUNS):
            async for snapshot in storage.every(connection):
                if snapshot.parent is None and snapshot.status != "purged":
                    report = await check_tree(connection, snapshot.run)
                    reports[snapshot.run] = await check_seal(connection, snapshot.run, report, keys=())
    finally:
        await connection.close()
    return reports
