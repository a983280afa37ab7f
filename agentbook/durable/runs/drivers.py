"""`Driver`: what a stored run waits for, which depends on whether workers or `book.run` blocks execute it.

A worker announces each wait with a pause, which the engine copies into the snapshot. A block waits under its claim, so
its waits must be read from its journal and its sub-agents.
"""

from __future__ import annotations

from collections.abc import Collection

from agentbook.base.errors import ResumeHalt, UsageError
from agentbook.durable.journal.approval_requests import key_of_approval
from agentbook.durable.journal.block_steps import Tries
from agentbook.durable.journal.fold import Facts, NamedStep
from agentbook.durable.journal.records import Overrun
from agentbook.durable.journal.unknown_outcomes import halted_by_error, unpaused_halt
from agentbook.durable.runs import storage
from agentbook.durable.runs.children import open_children
from agentbook.durable.runs.dispatching import halts_of, overrun
from agentbook.durable.runs.liveness import Holding, holding_of, living_holder
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.jetstream.client.connection import Connection


class Driver:
    """Reads a run that workers execute.

    Attributes:
        idle_text: what the run waits for if its snapshot names nothing.
        replay_caveat: why a new process may not have replayed every recorded step. A replay leaves no record.
    """

    idle_text = "to be resumed"
    replay_caveat = ""

    async def holding(self, connection: Connection, run: RunSnapshot) -> Holding:
        return await holding_of(connection, run)

    async def questions(self, connection: Connection, run: RunSnapshot) -> list[str]:
        """Return the ids of the questions that the run waits for. Some may just have been answered."""
        return asked_by(run)

    async def unannounced_halts(self, connection: Connection, run: RunSnapshot) -> list[ResumeHalt]:
        """Return the unknown outcomes that block the run, although it has not paused for them."""
        return []

    async def reached_limits(self, connection: Connection, run: RunSnapshot, names: Collection[str]) -> list[Overrun]:
        """Return the limits that halt the run or its sub-agents. Raise `UsageError` if one of `names` cannot be set."""
        return await _overruns(connection, [run])

    async def is_held_elsewhere(self, connection: Connection, run: RunSnapshot) -> bool:
        """Return True if only another book can resolve the run's calls, because it keeps its claim while it waits."""
        return False

    def resolves_at_rest(self, run: RunSnapshot) -> bool:
        """Return True if a resolution has a claim of its own, and so must wait until no process executes the run."""
        return True


class _BlockDriver(Driver):
    idle_text = "for its cell or script to run again"
    replay_caveat = "a cell replays only the steps that it still calls"

    async def holding(self, connection: Connection, run: RunSnapshot) -> Holding:
        return "waiting"  # the run has no tasks, and the next block checks liveness itself before taking over

    async def questions(self, connection: Connection, run: RunSnapshot) -> list[str]:
        if run.shown.ended:
            return []
        fold = await storage.fold_of(connection, run)
        awaited = _own_open_questions(fold.facts)
        for child in await open_agents(connection, run):
            awaited += asked_by(child)
        return awaited

    async def unannounced_halts(self, connection: Connection, run: RunSnapshot) -> list[ResumeHalt]:
        fold = await storage.fold_of(connection, run)
        alive = await living_holder(connection, run, wait=False) is not None

        def in_flight(named: NamedStep) -> bool:
            if fold.holder is None or named.marker is None:
                return False
            return alive and named.error is None and fold.holder.claim == named.marker.claim

        halts: list[ResumeHalt] = []
        for name, named in fold.facts.steps.items():
            blocks_repeat = named.in_doubt and fold.facts.holds_repeat(name)
            if blocks_repeat or (named.outcome_unknown and not named.interruption and not in_flight(named)):
                halts.append(unpaused_halt(halted_by_error(named), book=fold.book))
        for child in await open_agents(connection, run):
            halts += await halts_of(connection, child) or ()
        return halts

    async def reached_limits(self, connection: Connection, run: RunSnapshot, names: Collection[str]) -> list[Overrun]:
        reached = await _overruns(connection, await open_agents(connection, run))
        if set(names) - {over.bound for over in reached}:
            raise UsageError(
                f"Run {run.run} is driven by a cell and has no {' or '.join(names)}. Run the cell again to resume it."
            )
        return reached

    async def is_held_elsewhere(self, connection: Connection, run: RunSnapshot) -> bool:
        if self.resolves_at_rest(run) or run.book == connection.owner:
            return False
        return await living_holder(connection, run, wait=False) is not None

    def resolves_at_rest(self, run: RunSnapshot) -> bool:
        return bool(run.suspended) or run.ended  # no process may enter such a run


def driver_of(run: RunSnapshot) -> Driver:
    return _BlockDriver() if run.is_block else Driver()


async def needs_caller(connection: Connection, run: RunSnapshot) -> bool:
    """Return whether the run can resume only when a script, request or cell enters it again."""
    if not run.is_block or run.shown.ended or run.suspended:
        return False
    return await living_holder(connection, run, wait=False) is None


def asked_by(run: RunSnapshot) -> list[str]:
    step = run.step
    if step.status != "waiting" or step.wait is None:
        return []
    return step.wait.questions or []


def waits_unannounced(run: RunSnapshot) -> bool:
    """Return whether the run's pending items can change without a new snapshot, as they do while a block holds it."""
    return run.is_block and run.step.status == "running" and not run.suspended


async def open_agents(connection: Connection, run: RunSnapshot) -> list[RunSnapshot]:
    found = [await storage.load(connection, child) for child in await open_children(connection, run)]
    return [current.snapshot for current in found if current is not None]


async def _overruns(connection: Connection, runs: list[RunSnapshot]) -> list[Overrun]:
    found: list[Overrun] = []
    for run in runs:
        own = await overrun(connection, run)
        if own is not None:
            found.append(own[0])
            found += await _overruns(connection, await open_agents(connection, run))
    return found


def _own_open_questions(facts: Facts) -> list[str]:
    unsettled = list(filter(facts.is_open, facts.questions))
    if not unsettled:
        return []
    tries = Tries(facts.records())
    open_ids: list[str] = []
    for id_ in unsettled:
        if key_of_approval(id_) and tries.is_unused(id_, facts.questions[id_].seq):
            continue
        open_ids.append(id_)
    return open_ids
