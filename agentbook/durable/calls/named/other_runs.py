"""The rules for code that starts, enters or awaits another run.

That run may pay, and the calling run's journal does not see its calls. So the whole run counts as one unsafe call.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from contextvars import Context
from functools import partial

from agentbook.base import codec
from agentbook.base.errors import (
    AgentbookError,
    ResumeHalt,
    RunHalted,
    StepMismatch,
    ToolError,
    UsageError,
)
from agentbook.base.ids import OTHER_RUN, new_run_id
from agentbook.durable.calls import gate, mismatches
from agentbook.durable.calls.call_policy import CallPolicy
from agentbook.durable.calls.named.step_functions import LONGEST_NAME, StepCall, step_call
from agentbook.durable.calls.named.step_runner import RUN_ENDINGS
from agentbook.durable.calls.named.workflow_runtime import WorkflowRuntime, runtime_of
from agentbook.durable.calls.reconcilers import has_no_effect
from agentbook.durable.calls.replay.code_execution import CodeExecution, calling_code, execution_of
from agentbook.durable.calls.replay.code_tasks import (
    BlockScope,
    CodeTask,
    StepScope,
    active_task,
    code_of,
    library,
    running_loop,
)
from agentbook.durable.calls.replay.replay_check import ReplayCheck
from agentbook.durable.calls.rereads import Checking
from agentbook.durable.calls.scopes import CallScope
from agentbook.durable.calls.step_roles import WithRole
from agentbook.durable.journal.error_outcomes import classify
from agentbook.durable.journal.records import Observed, Role

Work = Callable[[], Coroutine[object, object, None]]

Wait = Callable[[], Awaitable[object]]

_counting = threading.Lock()

NOT_RECORDED = object()
"""The result of a wait whose step has not kept the value, which is then read from the other run."""


async def admit_run(other: str, *, read_only: bool = False) -> None:
    """Record in the calling runs that their code starts or enters the run or batch `other`. Call it first, on any loop.

    A block, and the own code of a workflow, a handler or a safe tool, record an unsafe step, which passes the gate. A
    thread records none, but is refused after a halt or a timeout. Any code pins the errors that it may have seen,
    because the run may be their fallback. That is all for a run that is `read_only`.

    Raises as `WorkflowContext.step`, and `UsageError` in a check.
    """
    if Checking.innermost() is not None:
        raise UsageError(f"The check of a finished cell cannot start or enter another run ({other}).")
    if not read_only:
        for task in _callers():
            execution = execution_of(task)
            if _cleans_up(execution) or other == runtime_of(execution).id or other in execution.matched.runs:
                continue
            await _admit_start(task, other)
    for execution, _ in calling_code():
        if runtime_of(execution).id != other:
            await _pin_errors(execution)


def check_generated_id() -> None:
    """Raise UsageError in a workflow's thread: its start is not recorded, so each replay would start another run."""
    for execution in map(execution_of, _callers()):
        run = runtime_of(execution)
        if run.journal.execution is execution and not is_on_loop_of(execution):
            raise UsageError(
                f"A thread of run {run.id} cannot start a run without an id, because every replay would start another "
                "one. Pass run_id=, or start the run inside a step."
            )


def message_id(other: str, mode: str, content: object) -> str:
    """Return the id of a message to the run `other`. A workflow or a handler gets the same one in each replay.

    A message from a step or a tool is always new: a replay skips the recorded calls, so it could not count theirs.
    """
    task = active_task.get()
    if task is None or StepScope.enclosing() or CallScope.enclosing():
        return new_run_id()
    execution = execution_of(task)
    place = runtime_of(execution).journal.writer.place
    message = codec.digest([other, mode, codec.encode(content, "content")])
    with _counting:  # the code sends its messages from threads
        number = execution.count(("message", message))
    return codec.digest([place.run, place.step, place.iteration, message, number])[:32]


@contextmanager
def awaiting_run(other: str) -> Generator[None]:
    """Wrap a wait that is not recorded. If the code gets a halt or stops waiting, it starts no further unsafe call."""
    note_outcome(other, is_known=True)
    try:
        yield
    except BaseException as error:
        note_outcome(other, is_known=isinstance(error, RUN_ENDINGS) or _is_certain_failure(error))
        raise


async def recorded_wait(
    other: str,
    wait: Wait,
    run: WorkflowRuntime,
    as_caller: Callable[[Work], Awaitable[None]],
    *,
    inputs: str = "",
    blocks_caller: bool = False,
) -> object:
    """Wait for the run or batch `other` in a safe step of `run`, so that its failure, halt or lateness is replayed.

    An unknown outcome is no failure: a crash may have caused it after the effect. It halts the calling run too.

    Args:
        as_caller: awaits a function on the loop of `run`, as the calling task.
        inputs: the digest of a batch's rows. A wait for other rows is another step.
        blocks_caller: as `StepCall.blocks_caller`.
    """
    value: object = NOT_RECORDED

    async def outcome(_: str) -> object:
        try:
            return await wait()
        except RunHalted as halted:
            if halted.halt is None:
                raise
            raise halted.halt from None

    async def in_step() -> None:
        nonlocal value
        # Matched with a plain function, because the values that `outcome` captures would identify the step.
        call = run.identify(
            _wait_name(other), WithRole(_mark_run, Role(kind="internal")), (inputs,), {}, CallPolicy(read_only=True)
        )
        call = call._replace(function=outcome, returns=None, attached=True)
        value = await run.runner.perform(call._replace(waits_for_run=True, blocks_caller=blocks_caller))

    note_outcome(other, is_known=True)
    try:
        await as_caller(in_step)
    except ResumeHalt:
        note_outcome(other, is_known=False)
        raise
    if value is not NOT_RECORDED:
        return value
    with awaiting_run(other):
        return await wait()


def _wait_name(other: str) -> str:
    return f"wait for run {other}"[:LONGEST_NAME]


def _waits_for(other: str, execution: CodeExecution) -> list[str]:
    """Return the names of the recorded steps that have waited for a run."""
    run = runtime_of(execution)
    names = run.matcher.names_of(run.services.prefix + _wait_name(other))
    return [name for name in names if name in run.facts.steps]


def may_resume(other: str) -> bool:
    """Return False if the start of a halted run is only replayed. The caller may have done that run's work since."""
    if StepScope.enclosing():
        return True
    for execution, _ in calling_code():
        facts = runtime_of(execution).facts
        start = facts.steps.get(execution.matched.runs.get(other, ""))
        try_began = max(execution.since, facts.tried)
        if start is not None and try_began < start.start_record.seq <= execution.earlier.upto:
            return False
        failed = [name for name in _waits_for(other, execution) if facts.steps[name].error]
        if failed and all(facts.seen_error(name, execution.since) for name in failed):
            return False
    return True


def leave_calling_code() -> None:
    """Exempt the runs that the current task starts from these rules: they are the rows of an admitted batch."""
    active_task.set(None)
    for block in BlockScope.enclosing():
        block.leave()


def can_record_wait(other: str, execution: CodeExecution) -> bool:
    run = runtime_of(execution)
    has_timed_out = run.waits.has_timed_out(_wait_name(other))
    is_open = not _cleans_up(execution) or has_timed_out or bool(_waits_for(other, execution))
    return is_open and run.id != other and not StepScope.enclosing()


def note_outcome(other: str, *, is_known: bool) -> None:
    """Note whether the calling code has the outcome of an admitted run. Thread-safe."""
    for execution in map(execution_of, _callers()):
        step = execution.matched.runs.get(other)
        if not step:
            continue
        if is_known:
            call_soon(execution, partial(execution.abandoned.forget, step))
        else:
            call_soon(execution, partial(execution.abandoned.abandon, [step], is_halt=True))


@asynccontextmanager
async def replaying_failure(
    other: str, execution: CodeExecution, as_caller: Callable[[Work], Awaitable[None]]
) -> AsyncGenerator[None]:
    """Record a failure in the run `other` as the error of a step of the calling run.

    Entering that run again would retry its failed call. So the error is raised again, and pinned, like any other. If it
    is not pinned, the retry passes the gate like that of an unsafe step: another block or task may have fallen back.
    `as_caller` awaits a function on the calling run's loop, as the calling task.
    """
    run = runtime_of(execution)
    errors = list[Exception]()
    name = f"error {execution.count((OTHER_RUN, other)) + 1} of run {other}"

    async def fail() -> None:
        raise errors[0]

    async def raise_in_step() -> None:
        step = run.identify(name, WithRole(fail, Role(kind="internal")), (), {}, CallPolicy(read_only=True))
        await run.runner.perform(step)

    call = step_call(name, fail, (), {}, prefix=run.services.prefix, with_globals=run.services.with_globals)
    facts = run.facts
    recorded_error = partial(facts.seen_error, call.name, execution.since)

    if recorded_error() is not None:
        await as_caller(raise_in_step)
    elif call.name in facts.steps and not (_cleans_up(execution) or StepScope.enclosing()):
        admit = partial(_admit_retry, execution, call._replace(caller=active_task.get()))
        await as_code_of(run, admit)
    try:
        yield
    except Exception as error:
        if _is_certain_failure(error) and not (other == run.id or _cleans_up(execution)):
            errors.append(error)
            try:
                await as_caller(raise_in_step)
            except Exception:  # if recorded, a copy: the original has its traceback and all its attributes
                if recorded_error() is None:
                    raise
        raise


def is_on_loop_of(execution: CodeExecution) -> bool:
    """Return whether the caller is on the event loop of the execution's code, which for a block is the kernel's."""
    return running_loop() is (execution.order.block_loop or runtime_of(execution).loop)


def call_soon(execution: CodeExecution, update: Callable[[], None]) -> None:
    """Update the state of an execution on the loop that owns it, before any call that the caller makes afterwards."""
    loop = runtime_of(execution).loop
    if running_loop() is loop:
        update()
    elif not loop.is_closed():
        loop.call_soon_threadsafe(update, context=Context())


def _callers() -> list[CodeTask]:
    """Return the calling task in each execution whose own code, or a thread of it, is calling. A step has none."""
    if StepScope.enclosing():
        return []
    return [task or task_of_block(execution) for execution, task in calling_code()]


def task_of_block(block: CodeExecution) -> CodeTask:
    """Return the calling task of a block. A thread counts as its first task."""
    return block.block_task() if is_on_loop_of(block) else block.root


def _is_certain_failure(error: BaseException) -> bool:
    """Return True for a failure of a step or of a block's code. A run that has ended otherwise may have paid."""
    if classify(error) == "unknown":
        return False
    return isinstance(error, ToolError) or not isinstance(error, AgentbookError)


def _cleans_up(execution: CodeExecution) -> bool:
    run = runtime_of(execution)
    return execution.over or run.journal.stopped or run.checks.ended or run.services.undoing is not None


async def _admit_start(task: CodeTask, other: str) -> None:
    execution = execution_of(task)
    run = runtime_of(execution)

    async def record() -> None:
        with code_of(task):
            marker = WithRole(_mark_run, Role(kind="internal"))
            call = run.identify(OTHER_RUN, marker, (other,), {}, CallPolicy(reconcile=has_no_effect))
            await run.runner.perform(call._replace(blocks_caller=True))  # `book.start` does, and the step has no result
        execution.matched.runs[other] = call.name

    async def refuse_fallback() -> None:
        refusal = execution.refusals.error
        if refusal:
            raise refusal
        found = execution.abandoned.blocking(run.facts, task)
        if found:
            raise mismatches.mismatch(
                run.id, found.step, OTHER_RUN, abandoned=True, step=run.facts.steps.get(found.step)
            )

    is_recorded = await run.try_call(execution, record)
    if not is_recorded and (execution.abandoned or execution.refusals.error):
        await on_loop(run, refuse_fallback)  # a thread cannot be suspended, and a replay need not repeat its start


async def _admit_retry(execution: CodeExecution, call: StepCall) -> None:
    """Wait until the gate would let the failed step `call` run again if it were unsafe, or halt as for such a step."""
    run = runtime_of(execution)
    new = gate.NewCall("step", call.asked, "unsafe")
    async with run.pausing.active_call():
        while True:
            try:
                await run.journal.admit(new, ReplayCheck(execution, run.journal, call.asked, call).state)
                return
            except StepMismatch as mismatch:
                await run.runner.refuse(mismatch, call.caller or execution.root)


async def _mark_run(run: str) -> str:
    return run


async def as_code_of(run: WorkflowRuntime, work: Work) -> None:
    """Await `work` on the loop of a run, as the calling task, which may have moved to a thread."""
    task = active_task.get()

    async def as_task() -> None:
        scope = code_of(task) if task else nullcontext()
        with scope:
            await work()

    if running_loop() is run.loop:
        await work()
    else:
        await on_loop(run, as_task)


@library
async def on_loop(run: WorkflowRuntime, work: Work) -> None:
    await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work(), run.loop))


async def _pin_errors(execution: CodeExecution) -> None:
    """Pin the errors and timeouts that the code has received, so that every replay raises them again."""
    run = runtime_of(execution)

    async def record() -> None:
        async with run.pausing.active_call():
            for cancelled in execution.cancelled_calls:
                await run.waits.pin_cancelled_calls(cancelled.task)
            after = execution.errors.unpinned(run.facts)
            if after:
                await run.journal.writer.append(Observed(after=after))

    has_work = execution.cancelled_calls or execution.errors.unpinned(run.facts)
    if has_work and not (run.checks.ended or run.journal.cancelled):
        await on_loop(run, record)
