"""Stop or pause an answer, and keep the conversation (internals/runs.md, Stopping an answer).

The holder releases the run as in a graceful shutdown. The next delivery replays the turn with `gate.refuse_new_call`.
**A stop decides nothing about a call that has started**: the replay applies the same rules as after a crash, so an
unknown outcome is reconciled, reported or halts the run. The stop only keeps further calls from starting.
"""

from __future__ import annotations

from agentbook.agents.worker.turn import Turn
from agentbook.base.errors import InputsQueued, ToolError
from agentbook.durable.calls.positional.turn_journal import TurnJournal
from agentbook.durable.calls.reuse_ports import CopiedStop
from agentbook.durable.journal.records import Pause, Stopped
from agentbook.durable.journal.unknown_outcomes import may_have_happened_in, shown_name, start_of
from agentbook.durable.runs.snapshots import StopRequest


def original_stop(journal: TurnJournal) -> CopiedStop | None:
    """If the run follows an earlier one, return the stop that ended this turn there."""
    copies = journal.services.copies
    return None if copies is None else copies.stop


async def record_stop(turn: Turn, stop: StopRequest | None = None) -> Stopped:
    """Record the stop, once per turn, unless the turn has ended. Return the record."""
    writer = turn.writers()[0]
    await writer.flush()
    record = writer.fold.facts.stopped
    if record is not None and record.iteration == turn.iteration:
        return record
    if writer.fold.closed_by is not None:
        return Stopped()
    stop = stop or turn.task.stop
    if stop is None:
        before = original_stop(await turn.journal())
        if before is None:
            return Stopped()
        return await writer.append(Stopped(by=before.by, text=before.text, after_error=before.after_error))
    text = turn.previews.unrecorded_text()
    await turn.record_known(by="stop")
    return await writer.append(Stopped(by=stop.by, text=text, after_error=stop.after_error))


async def record_pause(turn: Turn) -> None:
    """End the claim of a run that the user has paused, and raise the signal for that, unless the turn has ended."""
    text = turn.previews.unrecorded_text()
    await turn.record_known(by="pause")
    ended = await turn.end_with(Pause(reason="interrupt", text=text or None, head=turn.claim.writer.fold.head or 0))
    if ended is not None:
        raise ended


def keep_stopped(turn: Turn) -> None:
    """Let a turn that repeats the previous answer, because its message was withdrawn, repeat that answer's stop too."""
    previous = turn.claim.writer.fold.last_commit
    turn.state.stopped = previous is not None and previous.stopped


async def end_stopped(turn: Turn) -> None:
    """End a stopped turn: the conversation waits for its next message, and a sub-agent fails."""
    journal = await turn.journal()
    await record_stop(turn)
    if turn.task.snapshot.parent is not None:
        unknown = ", ".join(may_have_happened_in(journal.writer.fold))
        message = "the user stopped the answer."
        if unknown:
            message += f" Tell the user that the outcome of {unknown} is unknown and must be checked."
        await turn.fail(ToolError("Stopped", message), retriable=False)
        return
    unknown_calls = [start_of(earlier.call) for earlier in await turn.earlier_calls() if earlier.status == "unknown"]
    turn.state.unknown_below = [shown_name(start) for start in unknown_calls if start.run != turn.run]
    turn.state.answered = True
    turn.state.stopped = True
    try:
        await turn.continue_(until_input=True)
    except InputsQueued:
        await turn.continue_()
