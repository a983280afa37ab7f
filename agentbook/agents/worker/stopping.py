"""Stop an answer and keep the conversation (internals/runs.md, Stopping an answer).

The holder releases the run as in a graceful shutdown. The next delivery replays the turn with `gate.refuse_new_call`.
**A stop decides nothing about a call that has started**: the replay applies the same rules as after a crash, so an
unknown outcome is reconciled, reported or halts the run. The stop only keeps further calls from starting.
"""

from __future__ import annotations

from agentbook.agents.worker.forks import ForkInterceptor
from agentbook.agents.worker.originals import OriginalStop
from agentbook.agents.worker.turn import Turn
from agentbook.base.errors import InputsQueued, ToolError
from agentbook.durable.calls.positional.turn_journal import TurnJournal
from agentbook.durable.journal.records import Stopped
from agentbook.durable.journal.unknown_outcomes import may_have_happened_in, start_of
from agentbook.durable.runs.snapshots import StopRequest


def original_stop(journal: TurnJournal) -> OriginalStop | None:
    """In a fork, return the stop that ended this turn of its original."""
    return journal.fork.stop if isinstance(journal.fork, ForkInterceptor) else None


async def record_stop(ctx: Turn, stop: StopRequest | None = None) -> Stopped:
    """Record the stop, once per turn, unless the turn has ended. Return the record."""
    writer = ctx.writers()[0]
    await writer.decide_pending()
    record = writer.fold.facts.stopped
    if record is not None and record.iteration == ctx.iteration:
        return record
    if writer.fold.closed_by is not None:
        return Stopped()
    stop = stop or ctx.task.stop
    if stop is None:
        before = original_stop(await ctx.journal())
        if before is None:
            return Stopped()
        return await writer.append(Stopped(by=before.by, text=before.text))
    text = ctx.unrecorded_text()
    await ctx.record_known(by_stop=True)
    return await writer.append(Stopped(by=stop.by, text=text))


async def end_stopped(ctx: Turn) -> None:
    """End a stopped turn: the conversation waits for its next message, and a sub-agent fails."""
    journal = await ctx.journal()
    await record_stop(ctx)
    if ctx.task.snapshot.parent is not None:
        unknown = ", ".join(may_have_happened_in(journal.writer.fold))
        message = "the user stopped the answer."
        if unknown:
            message += f" Tell the user that the outcome of {unknown} is unknown and must be checked."
        await ctx.fail(ToolError("Stopped", message), retriable=False)
        return
    unknown_calls = [start_of(earlier.call) for earlier in await ctx.earlier_calls() if earlier.status == "unknown"]
    journal.unknown_below = [start.name for start in unknown_calls if start.run != ctx.run]
    ctx.answered = True
    try:
        await ctx.continue_(until_input=True)
    except InputsQueued:
        await ctx.continue_()
