"""The rules for code that starts, enters or awaits another run.

That run may pay, and the calling run's journal does not see its calls. So the whole run counts as one unsafe call.
"""

# pyright: reportPrivateUsage=false

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from contextvars import Context
from functools import partial
from typing import cast

from agentbook.durable import gate
from agentbook.durable.code_execution import CodeExecution, calling_code, execution_of
from agentbook.durable.code_tasks import CodeTask, active_task, library
from agentbook.durable.reconcilers import has_no_effect
from agentbook.durable.step_functions import step_stack
from agentbook.durable.step_roles import WithRole
from agentbook.durable.workflow_context import WorkflowContext
from agentbook.errors import AgentbookError, ToolError
from agentbook.ids import OTHER_RUN
from agentbook.journal.error_outcomes import classify
from agentbook.journal.records import Observed, Role


async def admit_run(other: str, *, read_only: bool = False) -> None:
    """Record in the calling runs that their code starts or enters the run or batch `other`. Call it first, on any loop.

    The own code of a workflow or a handler records an unsafe step, which passes the gate and which a replay must match.
    A cell or a thread records none, but is refused after a halt or a timeout. Any code pins the errors that it may have
    seen, because the run may be their fallback. That is all for a run that is `read_only`.

    Raises as `WorkflowContext.step`.
    """
    if (task := _workflow_task()) is not None and not read_only:
        await _record_start(execution_of(task), other)
    for execution, task in calling_code():
        if _run_of(execution).id == other:
            continue
        if not (read_only or step_stack.get() or other in execution.matched.runs or _cleans_up(execution)):
            await _refuse_fallback(execution, task or execution.root)
        await _pin_errors(execution, task)


@contextmanager
def awaiting_run(other: str) -> Generator[None]:
    """Wrap a wait for an admitted run. Unless the wait shows what that run has done, the gate refuses a fallback."""
    if (started := _start_of(other)) is None:
        yield
        return
    (step, caller), is_settled = started, True
    abandoned, loop = execution_of(caller).abandoned, _run_of(execution_of(caller))._loop
    task = asyncio.current_task() if _is_on(loop) else None
    cancellations = task.cancelling() if task else 0
    if task is None:
        note_outcome(other, is_known=False)  # a thread does not notice that its caller has stopped waiting
    else:
        abandoned.calls_started([step], caller)
    try:
        yield
    except BaseException as error:
        is_settled = _is_certain_failure(error)
        raise
    finally:
        if task is not None:
            cancelled = task.cancelling() > cancellations
            abandoned.calls_ended([step], caller, returned=is_settled, cancelled=cancelled, halted=not is_settled)
        else:
            note_outcome(other, is_known=is_settled)


def note_outcome(other: str, *, is_known: bool) -> None:
    """Note whether the calling code knows what an admitted run has done. If not, no fallback starts. Thread-safe."""
    if (started := _start_of(other)) is not None:
        step, execution = started[0], execution_of(started[1])
        calls, loop = execution.abandoned, _run_of(execution)._loop
        note = partial(calls.forget, step) if is_known else partial(calls.abandon, [step], started[1])
        if _is_on(loop):
            note()
        else:
            loop.call_soon_threadsafe(note, context=Context())


@asynccontextmanager
async def in_run(other: str, *, read_only: bool = False, is_safe: bool = False) -> AsyncGenerator[None]:
    """Admit a run, and treat the whole block as a wait for it. A fallback may follow a run that `is_safe`."""
    await admit_run(other, read_only=read_only)
    with nullcontext() if is_safe else awaiting_run(other):
        yield


@asynccontextmanager
async def replaying_failure(
    other: str, execution: CodeExecution, step: Callable[..., Awaitable[object]]
) -> AsyncGenerator[None]:
    """Record a failure in the run `other` as the error of a step of the calling run, whose method is `step`.

    Entering that run again would retry its failed call. So the error is raised again, and pinned, like any other.
    """
    run, errors = _run_of(execution), list[Exception]()
    execution.counts[OTHER_RUN, other] += 1
    name = f"error {execution.counts[OTHER_RUN, other]} of run {other}"

    async def fail() -> None:
        raise errors[0]

    if run._named.facts.seen_error(run._context.prefix + name, execution.since) is not None:
        await step(name, WithRole(fail, Role(kind="internal")), read_only=True)
    try:
        yield
    except Exception as error:
        if _is_certain_failure(error) and not (other == run.id or run._checks.ended or _cleans_up(execution)):
            errors.append(error)
            with suppress(type(error)):  # a copy: the original has its traceback and all its attributes
                await step(name, WithRole(fail, Role(kind="internal")), read_only=True)
        raise


def _run_of(execution: CodeExecution) -> WorkflowContext:
    return cast("WorkflowContext", execution.run)


def _is_on(loop: asyncio.AbstractEventLoop) -> bool:
    return asyncio._get_running_loop() is loop


def _start_of(other: str) -> tuple[str, CodeTask] | None:
    """Return the step that records the start of a run, and the task of the same execution that is calling."""
    if (task := active_task.get()) is None or step_stack.get():
        return None
    return None if (step := execution_of(task).matched.runs.get(other)) is None else (step, task)


def _is_certain_failure(error: BaseException) -> bool:
    """Return True for a failure of a step or of a block's code. A run that has ended otherwise may have paid."""
    return classify(error) != "unknown" and (isinstance(error, ToolError) or not isinstance(error, AgentbookError))


def _workflow_task() -> CodeTask | None:
    """Return the calling task if it is the own code of a workflow or a handler: no step, tool, thread or cell."""
    if (task := active_task.get()) is None or step_stack.get():
        return None
    run = _run_of(execution_of(task))
    return task if run._journal.execution is task.execution and _is_on(run._loop) else None


def _cleans_up(execution: CodeExecution) -> bool:
    run = _run_of(execution)
    return execution.over or run._journal.stopped or run._context.undoing is not None


async def _record_start(execution: CodeExecution, other: str) -> None:
    run = _run_of(execution)
    if not (_cleans_up(execution) or other == run.id or other in execution.matched.runs):
        call = run._call(OTHER_RUN, WithRole(_mark_run, Role(kind="internal")), (other,), {}, reconcile=has_no_effect)
        await run._perform(call)
        execution.matched.runs[other] = call.name


async def _mark_run(run: str) -> str:
    return run


@library
async def _refuse_fallback(execution: CodeExecution, task: CodeTask) -> None:
    """Raise if the execution was refused a call, or has itself abandoned one.

    What an earlier block of a cell has abandoned does not count: this start may be part of that block's replay.
    """
    run = _run_of(execution)

    async def refuse() -> None:
        found = execution.abandoned.blocking(run._named.facts, task, "")
        if refusal := execution.refusal or execution.withheld:
            raise refusal
        if found is not None and execution.abandoned.is_of(execution, found[0]):
            mismatch = gate.mismatch(found[0], OTHER_RUN, abandoned=True)
            if run._in_cell:
                await run._refuse(mismatch, task)
            raise mismatch  # a workflow's thread cannot be suspended

    if execution.abandoned or execution.refusal or execution.withheld:
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(refuse(), run._loop))


@library
async def _pin_errors(execution: CodeExecution, task: CodeTask | None) -> None:
    """Pin the errors and timeouts that are visible to `task`, so that every replay raises them again."""
    run = _run_of(execution)

    async def record() -> None:
        async with run._pausing.active_call():
            for cancelled in execution.cancelled_calls:
                await run._waits.pin_cancelled_calls(cancelled.task)
            if after := execution.unpinned_errors(run._named.facts, task):
                await run._journal.writer.append(Observed(after=after))

    has_work = execution.cancelled_calls or execution.unpinned_errors(run._named.facts, task)
    if has_work and not (run._checks.ended or run._journal.cancelled):
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(record(), run._loop))
