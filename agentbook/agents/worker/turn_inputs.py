"""How a turn reads its run's queued steers and follow-ups, and waits for more."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from datetime import datetime, timedelta
from typing import Any

from agentbook.agents.worker.turn_claim import TurnClaim
from agentbook.base.errors import InputsQueued
from agentbook.durable.calls.positional.turn_journal import TurnJournal
from agentbook.durable.calls.replay.code_tasks import library
from agentbook.durable.journal.fenced_writer import Place
from agentbook.durable.journal.records import Wait
from agentbook.durable.runs.inputs import MODES, Placed, Placement, queued, recorded, submit
from agentbook.durable.runs.snapshots import StopRequest
from agentbook.durable.runs.wake_conditions import instant, modes_of


class TurnInputs:
    """Places queued inputs in the conversation of one turn. Those of an earlier run come first (`CopiesPort`)."""

    __slots__ = ("_journal", "_place", "_placement")

    def __init__(self, journal: TurnJournal, stop: StopRequest | None) -> None:
        self._journal = journal
        self._place = journal.writer.place
        self._placement = Placement(journal.writer.connection, journal.writer, None if stop is None else stop.inputs)

    @property
    def may_be_replayed(self) -> bool:
        """True if the journal or an earlier run may have inputs for this turn, even if none is queued."""
        copies = self._journal.services.copies
        return bool(self._placement.placed) or (copies is not None and copies.has_inputs)

    @library
    async def place(self, mode: str, *more: str, adds_queued: bool = True) -> list[Placed]:
        """See `TaskContext.place_inputs`. Without `adds_queued`, return only recorded and copied inputs."""
        journal = self._journal
        journal.check()
        copied = await _send_as_before(journal, self._place.iteration, journal.position)
        # A new message belongs after the point up to which the run follows an earlier one.
        copies = journal.services.copies
        is_early = copies is not None and copies.is_before_point(self._place.iteration)
        if is_early and not copied and (mode, *more) == ("steer",):
            return []
        # Copied messages get the request that they had before, so that its reply can be reused.
        others = adds_queued and not (is_early or copied)
        records = await self._placement.place(mode, journal.position, *more, first=copied, others=others)
        if copies is not None:
            behind = await _send(journal, copies.inputs_behind(record.request_id for record in records))
            if behind:
                records += await self._placement.place(mode, journal.position, *more, first=behind, others=False)
            copies.note_inputs(record.request_id for record in records)
        return [Placed.of(record) for record in records]

    async def place_before(self, name: str, modes: Sequence[str]) -> None:
        self._journal.check()
        await _send_as_before(self._journal, self._place.iteration, before=name)
        await self._placement.place_before(name, modes, self._journal.position)

    async def opening(self, *, adds_queued: bool = True) -> list[Placed]:
        """Return the inputs that a step-based turn starts with.

        None are added after a model reply or an unsafe step. Nor are they after a steer that a step has read, which
        they would overtake.
        """
        fold = self._journal.writer.fold
        iteration = self._place.iteration
        has_steer = any(record.iteration == iteration for record in fold.facts.placed)
        if adds_queued and not (has_steer or fold.has_reacted(iteration)):
            await self.place(*MODES)
        return [Placed.of(record) for record in recorded(fold, self._place.attempt, MODES, 0)]

    def left(self) -> list[Placed]:
        """See `TaskContext.left_inputs`."""
        self._journal.check()
        return [Placed.of(record) for record in self._placement.undelivered()]

    async def any_queued(self) -> bool:
        """Return True if the next turn would start with an input, or did in an earlier run until that was withdrawn."""
        following = self._place.iteration + 1
        copies = self._journal.services.copies
        if copies is not None and copies.is_empty_turn(following):
            return True  # later messages are copied by their turns, so this run needs that turn too
        await _send_as_before(self._journal, following)
        return bool(await queued(self._journal.writer.connection, self._place.run, self._place.step, MODES))


async def wait_for(
    claim: TurnClaim,
    place: Place,
    delay: float | timedelta | None,
    until: datetime | None,
    until_input: bool | str | Collection[str],
) -> Wait | None:
    """Return the wait for the arguments of `Turn.continue_`, or None if there is nothing to wait for."""
    modes = modes_of(until_input)
    wake_at = instant(claim.connection.clock.now(), delay=delay, until=until)
    if modes is not None and claim.journal is not None:
        await _send_as_before(claim.journal, place.iteration + 1)
    if modes is not None and await queued(claim.connection, place.run, place.step, modes):
        raise InputsQueued(
            f"Run {place.run} has queued inputs that would end this wait immediately. Read them with `await "
            "ctx.place_inputs(…)`, or end the turn without waiting."
        )
    if wake_at is None:
        is_due = delay is not None or until is not None
        if is_due or modes is None:
            return None
    return Wait(until=wake_at, modes=modes)


async def _send_as_before(
    journal: TurnJournal, iteration: int, position: int = 0, before: str | None = None
) -> list[str]:
    """Queue the messages that an earlier run read at this place, if any. Their ids make that idempotent.

    Returns those ids.
    """
    copies = journal.services.copies
    if copies is None:
        return []
    diverged = journal.writer.fold.spent.model_calls > 0
    return await _send(journal, copies.inputs_at(iteration, position, before, diverged=diverged))


async def _send(journal: TurnJournal, messages: Sequence[dict[str, Any]]) -> list[str]:
    writer = journal.writer
    for message in messages:
        await submit(writer.connection, writer.place.run, writer.place.step, redactor=writer.redactor, **message)
    return [message["request_id"] for message in messages]
