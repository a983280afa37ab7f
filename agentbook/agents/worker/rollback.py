"""Roll back a run: compensate its calls, then end it with an abort commit (internals/calls.md, Sagas)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

from pydantic import JsonValue

from agentbook.agents.authoring import BaseAgent, Handler
from agentbook.agents.worker.sub_agents import SubAgents
from agentbook.agents.worker.task_context import TaskContext
from agentbook.agents.worker.turn import Turn
from agentbook.base.errors import JournalError, Paused, RollingBack
from agentbook.durable.calls.named.saga import compensate_all, compensation_halt, shielded
from agentbook.durable.calls.reconcilers import reconciled
from agentbook.durable.calls.tool_call_types import ToolCall, plain_binding
from agentbook.durable.journal import saga_compensation
from agentbook.durable.journal.fold import DIED, PastCall
from agentbook.durable.journal.payloads import filled
from agentbook.durable.journal.reader import read_journal
from agentbook.durable.journal.records import Record, Resolution, ToolIntent
from agentbook.durable.journal.saga_compensation import CallToUndo
from agentbook.durable.journal.unknown_outcomes import Halted, unpaused_halt
from agentbook.durable.journal.workflow_records import NamedRecords


async def undone(turn: Turn, replay: Callable[[], Awaitable[object]]) -> None:
    """Roll back code that has its own sagas.

    `replay` executes the code from the top. It stops at the first unrecorded call, and the sagas compensate as they
    unwind.
    """
    run = await turn.durable_run()
    journal = await turn.journal()
    try:
        with journal.replay_only():
            await replay()
    except JournalError:
        raise
    except (RollingBack, Exception, BaseExceptionGroup) as ended:
        # However the code ends, its sagas have compensated while unwinding, or are handled below.
        if isinstance(ended, BaseExceptionGroup) and ended.subgroup(asyncio.CancelledError) is not None:  # pyright: ignore[reportUnknownMemberType] - of whatever else
            raise
    await run.compensate_remaining()
    await turn.abort()


async def handler_undone(turn: Turn, handler: Handler[TaskContext]) -> None:
    if turn.journaled:
        await undone(turn, lambda: handler.function(TaskContext(turn)))
    else:
        await turn.abort()


async def agent_undone(turn: Turn, agent: BaseAgent, sub_agents: SubAgents) -> None:
    """Roll back an agent's run by compensating its calls, latest first.

    Raises `Paused` if an operator must resolve an unknown outcome or a failed compensation.
    """
    if not turn.task.snapshot.saga or turn.task.undoing is None:
        await turn.abort()  # the sagas belong to other steps of the run
        return
    journal = await turn.journal()
    named = NamedRecords(journal.writer)
    await named.fail_saga(turn.task.undoing)
    records = await read_journal(turn.connection, turn.run, turn.task.place.step)

    def plan(written: Sequence[Record]) -> list[CallToUndo]:
        return saga_compensation.plan_run([*records, *written], lambda name: _undoable(agent, name))

    async def undo(made: CallToUndo) -> None:
        intent = await filled(turn.connection, made.start)
        assert isinstance(intent, ToolIntent), "only a tool's call has an undo"
        if intent.child is not None:
            assert turn.task.undoing is not None, "it is rolled back"
            await sub_agents.undo(intent, turn.task.undoing)
            return
        binding = plain_binding(journal.writer, f"{intent.key}.undo", intent)
        call = ToolCall(intent.name, intent.input, intent.call_id, binding=binding)
        await agent.toolbox[intent.name].undo(intent.input, await _value(turn, made), call)

    async def reconcile(made: CallToUndo) -> Record | None:
        intent = await filled(turn.connection, made.start)
        if not isinstance(intent, ToolIntent) or not isinstance(made.call, PastCall):
            return None  # a step inside a tool, which only that tool could reconcile
        resolution = await reconciled(journal.writer, made.call, agent.reconcilers.get(intent.name), intent.input)
        return resolution if isinstance(resolution, Resolution) else None

    walk = compensate_all(journal, named, plan, undo, halted=_halted, reconcile=reconcile)
    try:
        undone = await shielded(walk, journal.check)
    except Paused as paused:
        raise await journal.block(paused.together or (paused,)) from None
    if undone.halted:
        raise await journal.block([unpaused_halt(halt) for halt in undone.halted])
    if undone.error is not None and undone.failed is not None:
        raise await journal.block([compensation_halt(turn.run, undone.failed, undone.error, undone.calls)])
    await turn.abort()


def _undoable(agent: BaseAgent, name: str) -> bool:
    tool = agent.toolbox.get(name)
    return tool is not None and tool.compensation is not None


def _halted(made: CallToUndo) -> Halted:
    result = made.call.result if isinstance(made.call, PastCall) else None
    if result is None:
        return Halted(made.call, DIED)
    if result.error is not None:
        return Halted(made.call, f"it returned, but {result.error.message}")
    if result.interrupted is not None:
        return Halted(made.call, result.interrupted.cause)
    return Halted(made.call, DIED)


async def _value(turn: Turn, made: CallToUndo) -> JsonValue:
    call = made.call
    assert isinstance(call, PastCall), "a tool's call"
    if call.resolution is not None:
        resolution = await filled(turn.connection, call.resolution)
        return replace(made, call=replace(call, resolution=resolution)).value
    assert call.result is not None, "a call that is undone has returned"
    result = await filled(turn.connection, call.result)
    return replace(made, call=replace(call, result=result)).value
