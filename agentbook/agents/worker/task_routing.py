"""Finds the process and the code for a task: this one, the host of its suspended code, or another book.

`who_executes_a_run.py` has the rules. A run halts if no process has its code, and none is expected.
"""

from __future__ import annotations

import logging

from agentbook.agents.authoring import Runnable
from agentbook.agents.worker.event_loops import Loops
from agentbook.agents.worker.holder_probes import HolderProbes
from agentbook.agents.worker.restart_advice import how_to_restart
from agentbook.agents.worker.task_message import Settlement, TaskMessage
from agentbook.agents.worker.who_executes_a_run import ANY_MODULE, KnownCode, ask_owner, find_successor
from agentbook.base.notices import notify
from agentbook.durable.calls.provenance import provenance_of
from agentbook.durable.journal.fenced_writer import HOST
from agentbook.durable.runs import storage
from agentbook.durable.runs.liveness import find_worker, missing_version
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.durable.runs.storage import Versioned
from agentbook.jetstream.client.streams import JOURNAL

log = logging.getLogger(__name__)

_DELIVERIES_BEFORE_HALT = 5
"""A run halts after this many deliveries if no process has its code. One may still be starting or reconnecting."""

_HANDOVER_TIMEOUT = 0.5
"""Seconds for the process that hosts a run's suspended code to take the task. After that, the code is replayed here."""

TAKEN = b"taken"
"""The reply of a book that accepts a handed-over task."""


class TaskRouter:
    """Takes one task for this process's code, or hands it over."""

    def __init__(self, loops: Loops, known: KnownCode, message: TaskMessage, probes: HolderProbes) -> None:
        self._loops = loops
        self._known = known
        self._message = message
        self._probes = probes

    async def host_takes_it(self) -> bool:
        """Offer the task to the process that hosts the run's suspended code, which can resume without a replay."""
        dispatch = self._message.dispatch
        service = self._loops.service
        if dispatch.woken is None or dispatch.journal_seq is None or self._message.run in self._loops.waiting:
            return False
        paused = await service.at(JOURNAL, dispatch.journal_seq)
        if paused is None:
            return False
        host = paused.headers.get(HOST, self._loops.book)
        if host == self._loops.book:
            return False
        try:
            return await self._hand_over(host)
        except TimeoutError:
            return False

    async def code_for(self, current: Versioned, handed: bool) -> Runnable | Settlement:
        """Return the code with which this process executes the task, or else how to settle its message."""
        run = current.snapshot
        service = self._loops.service
        owner = "gone" if run.book == self._loops.book else await ask_owner(service, run)
        taker = run.book
        if owner == "gone":
            task, taker = await self._successor(run)
        elif owner == "busy" or self._message.run in self._loops.waiting:
            task = self._known.own(run) or self._known.serving(run)
        else:
            task = None
        if task is not None:
            return task
        await self._probes.ignore()
        if taker is None:
            return await self._halt_for_code(current)
        if owner == "busy" or handed or not taker:  # never hand over twice, or the task could circulate forever
            return Settlement.DECLINE
        try:
            is_taken = await self._hand_over(taker)
        except TimeoutError:
            return Settlement.LEAVE  # the other book may still take it
        return Settlement.LEAVE if is_taken else Settlement.DECLINE

    async def _successor(self, run: RunSnapshot) -> tuple[Runnable | None, str | None]:
        """Return this process's code for a run whose book is gone, or else the book that has it (see `find_worker`)."""
        service = self._loops.service
        task = self._known.successor(run)
        if task is not None:
            return task, None
        task = self._known.exported_for(run)
        if task is not None:
            # A worker with the run's own code comes first, or a rolling deploy would move the run back and forth.
            taker = await find_worker(service, run.type, run.digest)
            may_reply = taker == "" and self._message.delivery.delivered < _DELIVERIES_BEFORE_HALT
            if taker or may_reply:
                return None, taker
            return task, None
        if run.version is not None and await find_worker(service, run.type, run.version) is None:
            return None, None
        return None, await find_successor(service, self._message.run)

    async def _halt_for_code(self, current: Versioned) -> Settlement:
        """Halt a run whose code no process has, unless such a process is still expected."""
        run = current.snapshot
        if await self._may_be_taken_soon(run):
            return Settlement.DECLINE
        if await self._waits_for_its_process(run):
            return Settlement.LEAVE
        if not await self._message.save_halted(current, _explain_missing_code(run), lacks_code=True):
            return Settlement.DECLINE
        notify(
            log, f"Run {self._message.run} is halted: no process has its code. Run `agentbook pending` for next steps."
        )
        return Settlement.ACK

    async def _may_be_taken_soon(self, run: RunSnapshot) -> bool:
        service = self._loops.service
        if run.by_name and run.pin is None:
            return True  # a remote worker may poll at any time
        may_be_connecting = self._message.delivery.delivered < _DELIVERIES_BEFORE_HALT or service.outages.recent
        return may_be_connecting or await self._probes.held_elsewhere(service)

    async def _waits_for_its_process(self, run: RunSnapshot) -> bool:
        """Return True if the missing code is no error, because the run waits for its script, its cell or a worker."""
        is_pinned_to_workers = run.version and run.exported
        if is_pinned_to_workers or await missing_version(self._loops.service, run):
            return True
        is_served_here = run.type in self._known.registered and not self._known.is_foreign(run)
        is_requested_here = run.origin is None and self._known.is_named(run)
        return not (is_served_here or is_requested_here)

    async def _hand_over(self, book: str) -> bool:
        """Offer the task to another book. Raises `TimeoutError` if that book does not reply."""
        service = self._loops.service
        reply = await service.request(service.names.book(book), self._message.delivery.encode(), _HANDOVER_TIMEOUT)
        return reply == TAKEN

    async def note_code(self, current: Versioned, task: Runnable, *, is_edited: bool) -> tuple[Versioned, str]:
        """Record in the snapshot which code executes the run.

        Return the snapshot to execute it from, and what has changed in an agent since the run last used it.
        """
        run = current.snapshot
        made_by = provenance_of(task)
        changes = made_by.changes(run.made_by)
        edits = made_by.changes(run.made_by, with_variables=False) if run.what == "agent" else ""
        is_served = self._known.serves_all(task)
        moves = is_edited or run.pin is None or (is_served and task.code != run.digest)
        if moves:
            self._known.report_change(task, run)
        elif not (changes or (is_served and run.exported is None)):
            return current, edits
        noted: dict[str, object] = {"made_by": made_by.stored}
        if is_served:
            noted["exported"] = ANY_MODULE

        def note(now: RunSnapshot) -> RunSnapshot:
            if now.pin != run.pin:
                return now  # the user has just chosen other code
            pin = task.pin if moves else now.pin
            return now.with_code(pin).model_copy(update=noted)

        saved = await storage.change(self._loops.service, self._message.run, note)
        if saved is None or saved.snapshot != note(run):
            return current, edits  # any other change must make the save of the next turn fail
        return saved, edits


def _explain_missing_code(run: RunSnapshot) -> str:
    how = how_to_restart(run, f"call book.start(…, run_id={run.run!r}), or rerun its cell")
    return (
        f"it was started with another definition of {run.type!r} than any running process has.\n"
        "The code or its captured values differ, and the process that started it is gone.\n"
        f"To finish it with the code that your workers have now: `agentbook resume {run.run}`\n"
        f"Without workers, {how}."
    )
