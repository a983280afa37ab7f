"""Tell a waiting script why its run is blocked, and which command unblocks it.

Notices go to the terminal, or to `logging` if there is none. In a notebook, the run's view shows the same information.
What needs a decision is a warning, so it also appears in redirected output. A fork reports it even in a notebook.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection
from concurrent.futures import Future
from contextlib import suppress

from agentbook.agents.worker.event_loops import within_run
from agentbook.agents.worker.who_executes_a_run import find_successor
from agentbook.base import system
from agentbook.base.errors import AgentbookError, ConfigError
from agentbook.base.notices import notify
from agentbook.base.settings import Settings, url_from_environment
from agentbook.book.reading.outcome import is_idle, outcome_of, resting
from agentbook.book.reading.stuck_runs import Reason, why_stuck
from agentbook.book.runtime.core import Core
from agentbook.cell_identity.marimo_cells import waiting_cell
from agentbook.durable.runs import storage
from agentbook.durable.runs.drivers import asked_by
from agentbook.durable.runs.liveness import ask_holder, has_lost_kernel
from agentbook.durable.runs.pending_items import ASKING
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.jetstream.client.connection import Connection, parse
from agentbook.jetstream.client.outages import be_patient
from agentbook.jetstream.server.folder import Folder
from agentbook.views.words import awaits_cell

log = logging.getLogger(__name__)

_PAUSE = 1.0
_LONGEST_PAUSE = 5.0
_POLLS_PER_SECOND = 10
"""The total polling rate for all waits in a process, so that many waits do not keep it busy."""
_BLOCKED_CARD = "A card gets no clicks while this cell waits. To use the card, interrupt the cell: the run continues."

_watched: set[object] = set()

cell_waits: dict[tuple[str, str], Future[None]] = {}
"""The runs for which the running cell waits, by book and id, and the task that asks the user their questions."""


async def outcome_with_reasons(
    core: Core,
    run: str,
    known: set[str],
    *,
    until_pause: bool,
    plain: bool = False,
    is_fork: bool = False,
    messages: Collection[str] = (),
) -> object:
    be_patient()
    if system.is_kernel() and not is_fork:
        watching = asyncio.create_task(_report_missing_code(core, run))
    else:
        watching = asyncio.create_task(watch(core, run, known, is_fork=is_fork))
    try:
        async with core.worker.room_for_others(within_run(core.id)):
            return await outcome_of(core.connection, run, until_pause=until_pause, plain=plain, messages=messages)
    finally:
        watching.cancel()


async def watch(core: Core, run: str, known: set[str], *, is_fork: bool = False) -> None:
    """Report why a run is blocked, until cancelled. `known` collects reported reasons. Runs on the service loop."""
    if system.is_kernel() and not is_fork:
        return
    before: set[str] = set()
    pause = _PAUSE
    watching = asyncio.current_task()
    _watched.add(watching)
    try:
        while True:
            await asyncio.sleep(max(pause, len(_watched) / _POLLS_PER_SECOND))
            try:
                found = await waiting_reasons(core, run, known)
            except AgentbookError as error:
                log.debug("Cannot inspect run %s: %s", run, error)
                continue
            # Report only reasons that persist across two polls.
            for key in found.keys() & before - known:
                known.add(key)
                reason = found[key]
                needs_user = reason.kind in ("held", "pending")
                command = f" Run: {for_this_book(core, reason.command)}" if reason.command else ""
                cell = waiting_cell.get()
                if cell is None:
                    notify(log, f"run {run} {reason.text}{command}", warning=needs_user)
                else:
                    cell.show_notice(f"Run {run} {reason.text}{command}\n{_BLOCKED_CARD}")
            before = set(found)
            pause = min(pause * 2, _LONGEST_PAUSE) if before and before <= known else _PAUSE
    finally:
        _watched.discard(watching)


async def _report_missing_code(core: Core, run: str) -> None:
    """Warn a cell that waits in vain. It may show no card, and no other cell can run until it is interrupted."""
    while run not in core.worker.known.runs:
        await asyncio.sleep(_LONGEST_PAUSE)  # a process that takes the run may be starting
        with suppress(AgentbookError):  # the wait itself raises it
            advice = await missing_code(core.connection, run)
            if advice:
                notify(log, f"Run {run} cannot continue, so interrupt this cell. {advice}")
                return


async def missing_code(connection: Connection, run: str) -> str | None:
    """Return advice if a notebook's run has work left, but its kernel has ended and no other process has its code."""
    snapshot = (await storage.require(connection, run)).snapshot
    if snapshot.ended or snapshot.status == "halted" or snapshot.step.paused:
        return None
    if not await has_lost_kernel(connection, snapshot):
        return None
    if resting(snapshot) and await is_idle(connection, snapshot):
        return None
    if await ask_holder(connection, run, snapshot.step_name) or await find_successor(connection, run):
        return None
    return awaits_cell(run, snapshot.type)


async def waiting_reasons(core: Core, run: str, known: set[str]) -> dict[str, Reason]:
    """Return the reasons that are worth a notice in this process, by the key under which `known` holds them."""
    versioned = await storage.load(core.connection, run)
    if versioned is None or versioned.snapshot.ended:
        return {}
    snapshot = versioned.snapshot
    reasons = await why_stuck(core.connection, snapshot)
    # A long wait must not read the journal at every poll.
    if any(reason.item and reason.subject not in known for reason in reasons):
        reasons = await why_stuck(core.connection, snapshot, positions=True)
    return {reason.subject or reason.kind: reason for reason in reasons if _is_news(core, snapshot, reason)}


def _is_news(core: Core, run: RunSnapshot, reason: Reason) -> bool:
    if reason.item and reason.item.kind in ASKING and asked_by(run) and (core.id, run.run) in cell_waits:
        return False
    has_code = run.type in core.worker.types
    if reason.kind == "no_worker":
        return not has_code  # otherwise this process is busy with other runs
    if reason.kind == "held":
        # This process could have executed the run, but another claimed it first.
        return has_code and run.book != core.id and reason.subject != core.name
    return True


def for_this_book(core: Core, command: str) -> str:
    """Prefix a command with the variables that it needs to find this book from another terminal in this folder."""
    names = ("dir", "durability", "namespace") if core.embedded else ("namespace",)
    needed = {name: str(getattr(core.settings, name) or "") for name in names}
    with suppress(ConfigError):  # an invalid variable names another book, too
        defaults = Settings().with_environment()
        defaults = defaults.replace(dir=Folder(defaults.dir).path)
        needed = {name: value for name, value in needed.items() if value != str(getattr(defaults, name) or "")}
    url = "" if core.embedded else core.target.url
    default_url = None
    with suppress(ConfigError):
        named = url_from_environment()
        default_url = parse(named).url if named else ""
    if url != default_url:
        needed["url"] = url
    variables = "".join(system.shell_variable(f"AGENTBOOK_{name.upper()}", value) for name, value in needed.items())
    return command.replace("agentbook ", f"{variables}agentbook ")
