"""Tell a waiting script why its run is blocked, and which command unblocks it.

Notices go to the terminal, or to `logging` if there is none. In a notebook, the run's view shows the same information.
A fork's held call is always a warning: the original ran without that approval, so the caller may not expect it.
"""

from __future__ import annotations

import asyncio
import logging
import shlex

from agentbook import system
from agentbook.book.base import BookBase
from agentbook.book.loop_thread import process_kind
from agentbook.book.outcome import outcome_of, summary
from agentbook.errors import AgentbookError
from agentbook.history.stored_calls import with_positions
from agentbook.jetstream.outages import be_patient
from agentbook.jetstream.streams import TASKS
from agentbook.journal.records import FailedRequest, Record, Timer
from agentbook.notices import notify
from agentbook.runs import storage
from agentbook.runs.children import children_in
from agentbook.runs.liveness import Stalled, ask_holder, holding_of, missing_version
from agentbook.runs.pending import waiting_in
from agentbook.runs.snapshots import AGENT_STEP, RunSnapshot, StepSnapshot
from agentbook.runs.timers import now_of
from agentbook.settings import Settings, url_from_environment
from agentbook.views.untrusted_text import sentence
from agentbook.views.words import instant, still_waits, waiting
from agentbook.worker.event_loops import within_run

log = logging.getLogger(__name__)

_PAUSE = 1.0
_LONGEST_PAUSE = 5.0
_POLLS_PER_SECOND = 10
"""The total polling rate for all waits in a process, so that many waits do not keep it busy."""

_HELD = "held elsewhere"
_NEEDS_INPUT = "needs your input"

_MEANWHILE = "No process is needed until then. You can stop this one with Ctrl-C and start it again later."

_watched: set[object] = set()


async def outcome_with_reasons(
    book: BookBase, run: str, known: set[str], *, until_pause: bool, plain: bool = False, is_fork: bool = False
) -> object:
    be_patient()
    watching = asyncio.create_task(watch(book, run, known, is_fork=is_fork))
    try:
        async with book.worker.room_for_others(within_run(book.id)):
            return await outcome_of(book.connection, run, until_pause=until_pause, plain=plain)
    finally:
        watching.cancel()


async def watch(book: BookBase, run: str, known: set[str], *, is_fork: bool = False) -> None:
    """Report why a run is blocked, until cancelled. `known` collects reported reasons. Runs on the service loop."""
    if process_kind() == "kernel" and not is_fork:
        return
    before: set[str] = set()
    pause = _PAUSE
    _watched.add(watching := asyncio.current_task())
    try:
        while True:
            await asyncio.sleep(max(pause, len(_watched) / _POLLS_PER_SECOND))
            try:
                found = await waiting_reasons(book, run, known)
            except AgentbookError as error:
                log.debug("Cannot inspect run %s: %s", run, error)
                continue
            # Report only reasons that persist across two polls.
            for item in found.keys() & before - known:
                known.add(item)
                is_unexpected = item == _HELD or (is_fork and found[item].startswith(_NEEDS_INPUT))
                notify(log, f"run {run} {found[item]}", warning=is_unexpected)
            before = set(found)
            pause = min(pause * 2, _LONGEST_PAUSE) if before and before <= known else _PAUSE
    finally:
        _watched.discard(watching)


async def waiting_reasons(book: BookBase, run: str, known: set[str]) -> dict[str, str]:
    versioned = await storage.load(book.connection, run)
    if versioned is None or versioned.snapshot.ended:
        return {}
    snapshot = versioned.snapshot
    found: dict[str, str] = {}
    items = [item async for item in waiting_in(book.connection, snapshot)]
    if any(item.subject not in known for item in items):  # a long wait must not read the journal at every poll
        items = await with_positions(book.connection, items)
    for item in items:
        asked = summary(item, 200)
        until = f" {still_waits(item.until)}" if item.until else ""
        found[item.subject] = f"{_NEEDS_INPUT}: {asked}{until} Run: {for_this_book(book, item.command)}"
    step = snapshot.step
    if step.status == "running":
        found |= await _at_work(book, snapshot)
    elif step.status == "waiting" and not (step.wait is not None and step.wait.questions):
        found[waiting(step)] = _waits(book, run, step)
    return found


def _waits(book: BookBase, run: str, step: StepSnapshot) -> str:
    what = f"is waiting {waiting(step)}"
    if (error := step.failure) is not None:
        what += f" after {sentence(f'{error.type}: {error.message}', 200)}"
    if step.wait is None:
        return f"{what}. Run: {for_this_book(book, shlex.join(('agentbook', 'resume', run)))}"
    if step.wait.modes:
        command = "steer" if "steer" in step.wait.modes else "followup"
        return f"{what}. Run: {for_this_book(book, shlex.join(('agentbook', command, run)))} TEXT"
    return f"{what}. {_MEANWHILE}"


async def _at_work(book: BookBase, run: RunSnapshot) -> dict[str, str]:
    holder = await ask_holder(book.connection, run.run, run.step_name)
    if holder is None:
        return await _without_holder(book, run)
    if isinstance(holder, Stalled):
        lease = f"it will be taken over after {book.settings.ack_wait:g} s"
        return {"stalled": f"is held by an unresponsive process. Wake that process, or {lease}."}
    match await _newest(book, run.run, run.step_name):
        case FailedRequest() as failed if failed.again is not None:
            again = "Is the model reachable? You can press Ctrl-C, fix the problem and restart: the run resumes."
            return {failed.model: f"is retrying its model: {sentence(failed.error.message, 300)} {again}"}
        case Timer() as timer if run.driver == "cell" and timer.wake_at > now_of(book.connection):
            # Only a cell sleeps in place. In other runs, this timer is the timeout of a call in flight.
            return {timer.wake_at: f"is waiting until {instant(timer.wake_at)}. {_MEANWHILE}"}
        case _ if run.book != book.id and holder.worker != book.name and run.type in book.worker.types:
            # This process could have executed the run, but another claimed it first.
            force = f"To take the run over now, use book.attach({run.run!r}, force=True)"
            return {_HELD: f"is held by {holder.worker}. Waiting for its result. {force}"}
        case _:
            return {}


async def _without_holder(book: BookBase, run: RunSnapshot) -> dict[str, str]:
    kind = run.type
    if run.driver == "cell":
        return {"left": "has no holder. Rerun the script or cell that started it."}
    if missing := await missing_version(book.connection, run):
        return {"version": f"is waiting {missing}. Start `agentbook worker` with the code of that version."}
    if await book.connection.fetching(TASKS, f"w-{kind}"):
        # An idle worker would already have received the task unless it was delivered to a process that died.
        lease = f"lost its worker, and will be recovered within {book.settings.ack_wait:g} s."
        if await holding_of(book.connection, run) == "abandoned":
            lease += f" To recover it now, run: {for_this_book(book, shlex.join(('agentbook', 'resume', run.run)))}"
        return {"lease": lease}
    if kind in book.worker.types:
        return {}  # this process is busy with other runs
    if run.by_name:
        return {"no_worker": f"needs a remote worker that polls for {kind}. Start one, and `agentbook serve`."}
    return {"no_worker": f"needs an available worker for {kind}. Start its script, or `agentbook worker FILE`."}


async def _newest(book: BookBase, run: str, step: str) -> Record | None:
    record = await storage.last_record(book.connection, run, step)
    if record is not None and (children := children_in([record])):
        return await _newest(book, children[0], AGENT_STEP) or record
    return record


def for_this_book(book: BookBase, command: str) -> str:
    """Prefix a command with the variables that it needs to find this book from another terminal in this folder."""
    defaults = Settings.from_environment()
    names = ("dir", "durability", "namespace") if book.embedded else ("namespace",)
    needed = {name: str(getattr(book.settings, name)) for name in names}
    needed = {name: value for name, value in needed.items() if value != str(getattr(defaults, name))}
    if book.embedded != (url_from_environment() is None):
        needed["url"] = "" if book.embedded else book.target.url
    variables = "".join(system.shell_variable(f"AGENTBOOK_{name.upper()}", value) for name, value in needed.items())
    return command.replace("agentbook ", f"{variables}agentbook ")
