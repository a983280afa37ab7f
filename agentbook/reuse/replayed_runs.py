"""The effects that a recording has answered, which must not count as done once the recording is gone.

A cell or an agent's row starts a try, in which those effects ask. Any other start is refused, and a run that is
resumed or sent a message halts before its next effect (internals/tries.md).
"""

from __future__ import annotations

from agentbook.base.errors import OperationRejected
from agentbook.base.halt_messages import NEW_ID_REPEATS
from agentbook.durable.calls.gate import Halt, NewCall
from agentbook.durable.runs import storage
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.history.calls import Call
from agentbook.history.stored_calls import read_histories
from agentbook.jetstream.client.connection import Connection
from agentbook.models.model import current_answering
from agentbook.reuse.recorded_calls import EffectNotRecorded, runs_for_real
from agentbook.reuse.try_ledger import code_of

OTHER_RUN_ID = f"use another run id. {NEW_ID_REPEATS}"


def lacks_replay_mark(run: RunSnapshot) -> bool:
    """Return whether a recording may now answer the calls of a run whose snapshot does not say so."""
    return not (is_without_recording() or run.replays)


def is_without_recording() -> bool:
    return current_answering().result_of is None


async def mark_replay(connection: Connection, run: RunSnapshot) -> RunSnapshot:
    """Set `RunSnapshot.replays`, and return the run with it. Call it before a recording answers."""

    def marked(stored: RunSnapshot) -> RunSnapshot:
        return stored.model_copy(update={"replays": True})

    await storage.amend(connection, run.run, marked)
    return marked(run)


async def replayed_effects(connection: Connection, run: RunSnapshot) -> list[Call]:
    """Return the effects of a run and its sub-agents that a recording has answered, and that would now run."""
    if not run.replays or run.status == "purged":
        return []
    _, calls = await read_histories(connection, run)
    recorded = (call for call in calls if call.source_kind == "recording" and call.kind != "model")
    return [call for call in recorded if not _is_read(call) and runs_for_real(call.name)]


def _is_read(call: Call) -> bool:
    code = code_of(call)
    return code is not None and code.read_only


def halt_after(replayed: Call, call: NewCall) -> Halt | None:
    """Keep a run that continues without its recording from basing a real effect on a `replayed` one."""
    if not call.is_users or call.read_only:
        return None
    return Halt(
        EffectNotRecorded(
            f"{call.name} has not started: this run has taken the result of {replayed.name} from a recording, so that "
            "effect has not happened. Select the recording again. For real work, run the first cell of the "
            f"conversation again, or {OTHER_RUN_ID}"
        )
    )


def replay_refusal(run: str, effect: Call, advice: str) -> OperationRejected:
    return OperationRejected(
        f"Run {run} has replayed a recording, so its call of {effect.name} has not run. To do the work for real, "
        f"{advice}",
        "run_conflict",
    )


async def refuse_replayed_run(connection: Connection, run: RunSnapshot, advice: str = OTHER_RUN_ID) -> None:
    """Raise if the caller would take a recorded result for an effect that it wants."""
    if run.as_try or run.fork:
        return
    effects = await replayed_effects(connection, run)
    if effects:
        raise replay_refusal(run.run, effects[0], advice)
