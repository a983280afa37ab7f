"""Diagnose runs that are stuck although the server is healthy, for `agentbook doctor` and `agentbook status`."""

from __future__ import annotations

import asyncio
import json
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from typing import get_args

import agentbook
from agentbook.errors import JournalError
from agentbook.jetstream.connection import Connection
from agentbook.jetstream.doctor import Check, Verdict
from agentbook.jetstream.streams import DEAD, HISTORY, TASKS
from agentbook.runs import storage
from agentbook.runs.engine import DURABLE
from agentbook.runs.liveness import Stalled, ask_holder, missing_version
from agentbook.runs.pending import waiting_in
from agentbook.runs.snapshots import RunSnapshot, Status

Reason = tuple[Verdict, str, str]
"""A diagnosis of a stuck run: its severity, the problem, and advice on what to do."""

PING = "$SRV.PING.agentbook"
"""The subject on which every engine reports its version and namespace."""

_NAMED = 3
_ANSWER_SECONDS = 0.3

_PENDING = "run `agentbook pending` for the next step"
_START = "start the script or notebook, or `agentbook worker FILE`"


COUNTED: tuple[str, ...] = tuple(status for status in get_args(Status) if status != "purged")


def counted_as(run: RunSnapshot) -> str | None:
    """Return the status under which a run is counted, or None for a sub-agent or a purged run."""
    return run.shown.status if run.parent is None and run.status in COUNTED else None


async def count_runs(connection: Connection) -> dict[str, int]:
    counts = Counter([counted_as(run) async for run in storage.every(connection, unreadable={})])
    return {status: counts[status] for status in COUNTED}


async def examine_runs(connection: Connection, seconds: float = 4.0) -> list[Check]:
    """Check a book's processes and unfinished runs, for at most `seconds`. Read-only."""
    checks = await _processes(connection)
    blocked: defaultdict[Reason, dict[str, None]] = defaultdict(dict)
    unreadable: dict[str, JournalError] = {}
    try:
        async with asyncio.timeout(seconds):
            async for run in storage.every(connection, unreadable=unreadable):
                if not run.shown.ended and run.parent is None:
                    async for reason in _reasons(connection, run):
                        blocked[reason][run.run] = None
    except TimeoutError:
        checks.append(
            Check("runs", "warn", f"not all runs could be checked in {seconds:g} s", "see `agentbook pending`")
        )
    for run in unreadable:
        blocked["fail", "written by another version of agentbook", "upgrade agentbook"][run] = None
    for (verdict, problem, advice), runs in blocked.items():
        named = ", ".join(list(runs)[:_NAMED]) + ", …" * (len(runs) > _NAMED)
        checks.append(Check("runs", verdict, f"{len(runs):,} {problem} ({named})", advice))
    if dead := await connection.count(DEAD, connection.names.dead("*")):
        advice = "see `agentbook dead list`; after an upgrade, `agentbook dead replay --all`"
        checks.append(Check("runs", "warn", f"{dead:,} messages could not be processed", advice))
    return checks or [Check("runs", "ok", "no run is blocked")]


async def _processes(connection: Connection) -> list[Check]:
    answers = map(json.loads, await connection.survey(PING, _ANSWER_SECONDS))
    metadata = {"namespace": connection.names.namespace or ""}
    versions = {str(reply.get("version")) for reply in answers if reply.get("metadata") == metadata}
    if others := sorted(versions - {agentbook.__version__}):
        found = f"this book is used by agentbook {', '.join(others)}, but this process is {agentbook.__version__}"
        return [
            Check("runs", "warn", found, "upgrade all processes to one version: older versions may not read newer data")
        ]
    if not versions and not await connection.fetching(HISTORY, DURABLE):
        return [Check("runs", "warn", "no run can make progress, because no process has the book open", _START)]
    return []


async def _reasons(connection: Connection, run: RunSnapshot) -> AsyncIterator[Reason]:
    async for waiting in waiting_in(connection, run):
        if waiting.kind == "unreadable":
            yield "fail", "damaged, or written by another version of agentbook", "run `agentbook pending` for details"
        elif run.step.lacks_code:
            yield "warn", f"halted, because the workers have different code for {run.type}", _PENDING
        elif waiting.kind in ("question", "approval"):
            yield "warn", "waiting for the user", _PENDING
        else:
            yield "warn", "halted", _PENDING
    if run.step.status != "running":
        return
    holder, kind = await ask_holder(connection, run.run, run.step_name), run.type
    if isinstance(holder, Stalled):
        yield "warn", "held by an unresponsive process", "resume or stop that process"
    elif holder is None and run.driver == "cell":
        yield "warn", "abandoned by the cell or script that ran it", "run the cell or script again"
    elif missing := await missing_version(connection, run):
        yield "warn", f"waiting {missing}", "start `agentbook worker` with the code of that version"
    elif holder is None and not await connection.fetching(TASKS, f"w-{kind}"):
        yield "warn", f"waiting for a free worker that has the code of {kind}", _START
