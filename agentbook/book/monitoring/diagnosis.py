"""Diagnose runs that are stuck although the server is healthy, for `agentbook doctor` and `agentbook server status`."""

from __future__ import annotations

import asyncio
import json
from collections import defaultdict
from typing import NamedTuple, get_args

import agentbook
from agentbook.base.errors import JournalError
from agentbook.book.reading.stuck_runs import Reason, why_stuck
from agentbook.durable.runs.engine import DURABLE
from agentbook.durable.runs.pending import pending_in
from agentbook.durable.runs.pending_items import ASKING, Waiting
from agentbook.durable.runs.run_index import RunIndex, unfinished_runs
from agentbook.durable.runs.snapshots import RunSnapshot, Status
from agentbook.durable.runs.status_words import STOPPED
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.streams import DEAD, HISTORY
from agentbook.jetstream.doctor import Check, Verdict
from agentbook.views.words import plural

PING = "$SRV.PING.agentbook"
"""The subject on which every engine reports its version and namespace."""

_NAMED = 3
_ANSWER_SECONDS = 0.3

_PENDING = "run `agentbook pending` for the next step"
_START = "start the script or notebook, or `agentbook worker FILE`"


COUNTED: tuple[str, ...] = tuple(status for status in get_args(Status) if status != "purged")


class _Finding(NamedTuple):
    """A problem that several runs may share, so it names none of them."""

    problem: str
    advice: str
    verdict: Verdict = "warn"


_UNKNOWN_OUTCOME = _Finding("with a call whose outcome is unknown", _PENDING, "fail")


async def count_runs(connection: Connection) -> dict[str, int]:
    index = await RunIndex.read(connection)
    counts = index.counts(stopped_apart=True)
    return {name: counts[name] for name in (*COUNTED, STOPPED)}


async def examine_runs(connection: Connection, seconds: float = 4.0) -> list[Check]:
    """Check a book's processes and unfinished runs, for at most `seconds`. No run is changed."""
    checks: list[Check] = []
    blocked: defaultdict[_Finding, dict[str, None]] = defaultdict(dict)
    unreadable: dict[str, JournalError] = {}
    try:
        async with asyncio.timeout(seconds):
            checks += await _processes(connection)
            for run in await unfinished_runs(connection, unreadable):
                if not run.shown.ended and run.parent is None:
                    findings = [_finding(run, reason) for reason in await why_stuck(connection, run)]
                    for finding in filter(None, findings):
                        blocked[finding][run.run] = None
                if run.unknown_steps and any(_is_unnoticed(run, item) for item in await pending_in(connection, run)):
                    blocked[_UNKNOWN_OUTCOME][run.run] = None
    except TimeoutError:
        checks.append(
            Check("runs", "warn", f"not all runs could be checked in {seconds:g} s", "see `agentbook pending`")
        )
    for run in unreadable:
        blocked[_Finding("written by another version of agentbook", "upgrade agentbook", "fail")][run] = None
    for (problem, advice, verdict), runs in blocked.items():
        named = ", ".join(list(runs)[:_NAMED])
        if len(runs) > _NAMED:
            named += ", …"
        checks.append(Check("runs", verdict, f"{len(runs):,} {problem} ({named})", advice))
    dead = await connection.count(DEAD, connection.names.dead("*"))
    if dead:
        advice = "see `agentbook server dead-letters`; after an upgrade, `agentbook server requeue --all`"
        checks.append(Check("runs", "warn", f"{plural(dead, 'message')} could not be processed", advice))
    return checks or [Check("runs", "ok", "no run is blocked")]


def _is_unnoticed(run: RunSnapshot, item: Waiting) -> bool:
    """Return whether an item has an unknown outcome that the status of its run does not reveal."""
    needs_resolution = item.kind == "halt" or bool(item.unknown)
    return (item.kind == "unknown" and not item.repeats_original) or (needs_resolution and run.status != "halted")


async def _processes(connection: Connection) -> list[Check]:
    answers = map(json.loads, await connection.survey(PING, _ANSWER_SECONDS))
    metadata = {"namespace": connection.names.namespace or ""}
    versions = {str(reply.get("version")) for reply in answers if reply.get("metadata") == metadata}
    others = sorted(versions - {agentbook.__version__})
    if others:
        found = f"this book is used by agentbook {', '.join(others)}, but this process is {agentbook.__version__}"
        return [
            Check("runs", "warn", found, "upgrade all processes to one version: older versions may not read newer data")
        ]
    if versions or await connection.fetching(HISTORY, DURABLE):
        return []
    if any(not run.shown.ended for run in await unfinished_runs(connection)):
        return [Check("runs", "warn", "no run can make progress, because no process has the book open", _START)]
    return []


def _finding(run: RunSnapshot, reason: Reason) -> _Finding | None:
    """Return the heading under which a reason is counted, or None if the run is healthy."""
    if reason.item is not None:
        return _pending_finding(run, reason.item)
    advice = f"run `{reason.command}`" if reason.command else f"it {reason.text}"
    match reason.kind:
        case "stalled":
            return _Finding("held by an unresponsive process", "resume or stop that process")
        case "no_caller" if run.step.status == "running":  # a run between two blocks is at rest
            return _Finding("abandoned by the cell or script that ran it", "run the cell or script again")
        case "lost_worker":
            return _Finding("left by a worker that died", "wait, or run `agentbook resume --all --reason interrupted`")
        case "no_version":
            return _Finding(f"waiting {reason.subject}", f"{advice} with the code of that version")
        case "no_worker":
            return _Finding(f"waiting for a free worker that has the code of {run.type}", advice)
        case _:
            return None


def _pending_finding(run: RunSnapshot, item: Waiting) -> _Finding:
    if item.kind == "unreadable":
        return _Finding("damaged, or written by another version of agentbook", _PENDING, "fail")
    if _is_unnoticed(run, item):
        return _UNKNOWN_OUTCOME
    if run.step.lacks_code:
        return _Finding(f"halted, because the workers have different code for {run.type}", _PENDING)
    return _Finding("waiting for the user" if item.kind in ASKING else "halted", _PENDING)
