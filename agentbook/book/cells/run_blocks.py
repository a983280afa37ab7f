"""`book.run()` and `book.once()`: durable steps whose control flow is a notebook cell or a script.

The book holds such a run until it completes or the book closes, so later cells continue under the same claim.
"""

from __future__ import annotations

import asyncio
import functools
import hashlib
import logging
import re
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator
from concurrent.futures import Future
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, cast, overload

from agentbook.agents.worker.cell_run import EndedCell, HeldCell
from agentbook.agents.worker.event_loops import within_run
from agentbook.agents.worker.forks import RunScope, refuse_in_fork
from agentbook.base.errors import ConfigError, HeldElsewhere, JournalError, ResumeHalt, RollingBack, RunHalted
from agentbook.base.ids import check_run_id
from agentbook.base.notices import notify
from agentbook.book.reading.outcome import outcome_of
from agentbook.book.run import Run
from agentbook.book.runtime.book_state import BookBase
from agentbook.book.runtime.cell_runs import as_task
from agentbook.book.runtime.loop_thread import awaited, detached, stop_button
from agentbook.book.runtime.notebook_origin import here
from agentbook.book.waiting.waiting_reasons import watch
from agentbook.durable.calls.named.agent_calls import CANCELLED_BY_CELL
from agentbook.durable.calls.named.other_runs import (
    Wait,
    admit_run,
    as_code_of,
    awaiting_run,
    can_record_wait,
    is_on_loop_of,
    recorded_wait,
    replaying_failure,
    task_of_cell,
)
from agentbook.durable.calls.named.parallel import Completed
from agentbook.durable.calls.named.questions_and_sleeps import seconds_of
from agentbook.durable.calls.named.saga import Saga
from agentbook.durable.calls.named.step_functions import StepCall, Task, step_call
from agentbook.durable.calls.named.workflow_context import WorkflowContext
from agentbook.durable.calls.named.workflow_runtime import WorkflowRuntime, runtime_of
from agentbook.durable.calls.pausing import raise_overdue
from agentbook.durable.calls.replay.code_execution import CodeExecution, execution_of
from agentbook.durable.calls.replay.code_tasks import BlockScope, CodeTask, active_task, code_of, enclosing_blocks
from agentbook.durable.calls.scopes import Scope
from agentbook.durable.calls.step_identity import identity
from agentbook.durable.journal.effect_ledger import count_releases
from agentbook.durable.journal.error_locations import remember_user_line, warn
from agentbook.durable.journal.fold import NamedStep
from agentbook.durable.journal.records import Mismatch, Replay, timestamp
from agentbook.durable.runs.control import until_free
from agentbook.durable.runs.pending import Waiting
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.history.stored_calls import advice_with_positions, show_positions

log = logging.getLogger(__name__)

T = TypeVar("T")

_PLAIN = re.compile(r"[A-Za-z0-9_-]{1,48}")

P = ParamSpec("P")


@dataclass(slots=True, eq=False)
class _CellRunScope(Scope):
    """A `book.run` block, and its `_place`, which tells the block apart from steps that inherit the scope."""

    block: CellBlock
    place: object


class CellBlock:
    """One execution of a `book.run` block. Its run lives on the user loop, so each of its calls is sent there.

    User code reaches it only through a `CellRun` or a `CellSaga`.

    Attributes:
        id: the run id, and `handle` its `Run`.
        cell: the book's claim on the run.
        runtime: the named calls of that claim, which all blocks share.
        execution: the state of this block's code.
    """

    def __init__(self, book: BookBase, cell: HeldCell | EndedCell, execution: CodeExecution) -> None:
        self._book = book
        self.id = cell.run
        self.handle = Run(book, cell.run)
        self.cell = cell
        self.runtime = cell.runtime
        self.execution = execution
        execution.cell_task()  # before any task that it starts

    @property
    def task(self) -> CodeTask:
        """The task of the block that is calling."""
        task = self.execution.cell_task()
        task.after_block = self.execution.left and self.execution not in enclosing_blocks()
        return task

    async def wait_for(self, work: Coroutine[Any, Any, T]) -> T:
        """Await work of the run that is no call of the code, such as completing it."""
        return await awaited(self._book.core.user.submit(self.cell.call(work)), _detached(self.id))

    async def call(self, method: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Make a call as the current task. The stop button ends the wait, but not the call."""
        return await self.make(functools.partial(method, *args, **kwargs), can_detach=True)

    async def call_as(self, task: CodeTask, work: Callable[[], Awaitable[None]]) -> None:
        """Make a call on behalf of a task of the block, from any loop."""
        await self._book.core.user.acall(self.cell.call(as_task(task, work)))

    async def make(self, method: Callable[[], Awaitable[T]], *, can_detach: bool) -> T:
        """Like `call`. `can_detach` is as for `awaited`."""
        caller = self.task
        user = self._book.core.user
        own = asyncio.current_task()
        raise_overdue(caller)
        tasks: list[asyncio.Task[Any] | None] = []

        async def call() -> T:
            tasks.append(asyncio.current_task())
            caller.unsafe_steps = ()
            return await self.cell.call(as_task(caller, method))

        def once_started(action: Callable[[], object]) -> None:
            with suppress(RuntimeError):  # the book is closed, which has ended the call
                # Defer by one loop iteration, so that the call's task has started.
                user.loop.call_soon_threadsafe(user.loop.call_soon, action)

        def cancel_tasks() -> None:
            for task in tasks:
                if task is not None:
                    task.cancel(CANCELLED_BY_CELL)

        def cancel() -> None:
            once_started(cancel_tasks)

        cancelled = own.cancelling() if own else 0
        try:
            value = await awaited(user.submit(call()), _detached(self.id), cancel=cancel, can_detach=can_detach)
        except (KeyboardInterrupt, asyncio.CancelledError):
            # The stop button leaves the steps running, and the cell may catch its exception.
            once_started(lambda: self.execution.abandoned.abandon(caller.unsafe_steps))
            raise
        # the cancellation may have arrived just as the call ended
        caller.overdue = own is not None and own.cancelling() > cancelled
        return value


class _Proxy:
    """A proxy for a `WorkflowContext` or a `Saga`, whose methods its block calls on the user loop."""

    def __init__(self, block: CellBlock, target: WorkflowContext | Saga) -> None:
        self._block = block
        self._target = target

    @staticmethod
    def _forwarded(
        method: Callable[Concatenate[Any, P], Awaitable[T]],
    ) -> Callable[Concatenate[_Proxy, P], Coroutine[Any, Any, T]]:
        @functools.wraps(method)
        def call(self: _Proxy, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T]:
            remember_user_line()  # now, because `gather` runs the coroutine in a task of its own
            return self._block.call(method, self._target, *args, **kwargs)

        return call

    @staticmethod
    def _forwarded_wait(
        method: Callable[Concatenate[WorkflowContext, P], Awaitable[T]],
    ) -> Callable[Concatenate[_Proxy, P], Coroutine[Any, Any, T]]:
        waiting = _Proxy._forwarded(method)

        @functools.wraps(method)
        async def call(self: _Proxy, *args: P.args, **kwargs: P.kwargs) -> T:
            with _watched(self._block.handle):
                return await waiting(self, *args, **kwargs)

        return call


def _of_handle(method: Callable[Concatenate[Run, P], T]) -> Callable[Concatenate[CellRun, P], T]:
    @functools.wraps(method)
    def call(self: CellRun, *args: P.args, **kwargs: P.kwargs) -> T:
        return method(self.handle, *args, **kwargs)

    return call


@contextmanager
def _watched(run: Run) -> Generator[None]:
    watching = run.book.core.service.submit(watch(run.book, run.id, run._reported_reasons))  # pyright: ignore[reportPrivateUsage] - of one package
    try:
        yield
    finally:
        watching.cancel()


class CellRun(_Proxy):
    """The target of ``async with book.run(…) as run``: a workflow whose code is a notebook cell or a script.

    It has the methods of `WorkflowContext`. Their functions run on the book's event loop, so interrupting the cell does
    not stop a step in flight: the step finishes and is recorded.

    Attributes:
        id: The run id.
        handle: The `Run`, for its status, timeline, inputs and questions.
    """

    def __init__(self, block: CellBlock) -> None:
        self._workflow = WorkflowContext(block.runtime)
        super().__init__(block, self._workflow)
        self.id = block.id
        self.handle = block.handle

    def __repr__(self) -> str:
        return f"<CellRun {self.id}>"

    def _ipython_display_(self) -> None:
        self.handle._ipython_display_()  # pyright: ignore[reportPrivateUsage] - IPython's name for it

    @functools.wraps(WorkflowContext.step)
    def step(
        self, name: str, fn: Callable[..., Any], *args: object, replay: Replay = "unsafe", **more: Any
    ) -> Coroutine[Any, Any, Any]:
        remember_user_line()  # as in `_forwarded`
        return self._block.call(self._workflow.step, name, fn, *args, replay=replay, **more)

    agent = _Proxy._forwarded_wait(WorkflowContext.agent)
    parallel = _Proxy._forwarded(WorkflowContext.parallel)
    first_completed = _Proxy._forwarded(WorkflowContext.first_completed)
    sleep = _Proxy._forwarded_wait(WorkflowContext.sleep)
    sleep_until = _Proxy._forwarded_wait(WorkflowContext.sleep_until)
    _ask = _Proxy._forwarded_wait(WorkflowContext.ask)

    @functools.wraps(WorkflowContext.ask)
    async def ask(self, name: str, prompt: str, schema: Any = None, *, timeout: float | timedelta | None = None) -> Any:
        seconds = None if timeout is None else seconds_of(f"question {name!r}", timeout)
        async with asyncio.timeout(seconds):
            return await self._ask(name, prompt, schema)

    def timeout(
        self, name: str, seconds: float = 0, *, minutes: float = 0, hours: float = 0, days: float = 0
    ) -> asyncio.Timeout:
        """Limit the duration of a block. Unlike `WorkflowContext.timeout`, it restarts whenever the cell is run."""
        length = timedelta(seconds=seconds, minutes=minutes, hours=hours, days=days)
        return asyncio.timeout(seconds_of(f"timeout {name!r}", length))

    def now(self) -> datetime:
        """See `WorkflowContext.now`."""
        return self._block.execution.clock.now

    async def as_completed(self, name: str, *tasks: Task) -> AsyncGenerator[Completed, None]:
        """See `WorkflowContext.as_completed`."""
        with code_of(self._block.task):
            order = self._workflow.as_completed(name, *tasks)
        while True:
            done = await self._block.call(_next, order)
            if done is None:
                return
            yield done

    def saga(self, name: str = "saga") -> CellSaga:
        """See `WorkflowContext.saga`."""
        with code_of(self._block.task):
            return CellSaga(self._block, self._workflow.saga(name))

    def key(self, name: str) -> str:
        """See `WorkflowContext.key`."""
        return self._workflow.key(name)

    def stream(self, text: str) -> None:
        """See `WorkflowContext.stream`."""
        self._workflow.stream(text)

    @property
    def fencing_token(self) -> int:
        """See `WorkflowContext.fencing_token`."""
        return self._workflow.fencing_token

    async def complete(self, output: object = None) -> None:
        """Complete the run with `output`. Recorded steps still return their results, but new steps are rejected.

        Raises:
            OperationRejected: The run has already ended with a different result (``ended``).
            ValueNotJournalable: The output cannot be serialized.
            UsageError: A saga was interrupted, and has neither finished nor been rolled back.
        """
        await self._block.wait_for(self._block.cell.complete(output))

    cancel = _of_handle(Run.cancel)
    override = _of_handle(Run.override)
    resolve = _of_handle(Run.resolve)


class InCells(BookBase):
    """The methods of `Book` for code that has its own control flow."""

    @asynccontextmanager
    async def run(self, run_id: str, *, takeover: bool = False, wait: bool = True) -> AsyncGenerator[CellRun]:
        """Make a block of your own code durable: each step in it is executed once, however often the block is run.

        This book holds the run until the run is completed or the book is closed. Leaving the block writes nothing, and
        entering it again, from any cell, continues under the same claim. After a crash, the next process to enter the
        block takes the run over. If another live process holds the run, this call prints a notice and waits.

        Args:
            run_id: 1 to 64 letters, digits, ``-`` and ``_``.
            takeover: Fence another live process that holds the run, instead of waiting for it.
            wait: If False, raise instead of waiting for another process.

        Raises:
            OperationRejected: Another process holds the run and `wait` is False (``held_elsewhere``), the id belongs to
                another kind of run (``run_conflict``), or the run was purged (``ended``).
            RunCancelledError, SagaAborted: The run was cancelled or failed, and its sagas were rolled back.
            ConfigError: The id is invalid.

        Example:
            >>> async def send_invoice(book, shop):
            ...     async with book.run("invoice-42") as run:
            ...         invoice = await run.step("fetch", shop.fetch_invoice, 42, read_only=True)
            ...         await run.step("send", shop.send, invoice)
            ...         await run.complete(invoice)
        """
        self.core.check_open()
        check_run_id(run_id)
        async with entering_other_run(run_id), _in_block(self, run_id, takeover=takeover, wait=wait) as block:
            yield CellRun(block)

    @overload
    async def once(
        self,
        key: str,
        fn: Callable[..., Awaitable[T]],
        *args: object,
        replay: Replay = "unsafe",
        timeout: float | None = None,
        takeover: bool = False,
        wait: bool = True,
    ) -> T: ...
    @overload
    async def once(
        self,
        key: str,
        fn: Callable[..., T],
        *args: object,
        replay: Replay = "unsafe",
        timeout: float | None = None,
        takeover: bool = False,
        wait: bool = True,
    ) -> T: ...
    async def once(
        self,
        key: str,
        fn: Callable[..., object],
        *args: object,
        replay: Replay = "unsafe",
        timeout: float | None = None,
        takeover: bool = False,
        wait: bool = True,
    ) -> object:
        """Deduplicate an event, such as a webhook: the first delivery calls `fn`, and later ones return its result.

        Each event is a run, with the id ``once-…``. A delivery waits while another one is in flight in any process. If
        `fn` raises, the next delivery calls it again. If the process crashes inside `fn`, the next delivery calls a
        safe function again, and raises `ResumeHalt` for an unsafe one.

        The key of an unsafe function is an effect key, like ``once=`` of a step. See `Book.effects` and `Book.release`.

        Args:
            key: The idempotency key of the event, for example the sender's event id.
            fn: An async function, or a regular one, which runs in a thread.
            args: The arguments of `fn`. A later delivery with different arguments gets an `AgentbookWarning`.
            replay: ``safe`` if `fn` is idempotent.
            timeout: Seconds until `fn` is cancelled.
            takeover: Fence another process that is handling the event, instead of waiting for it.
            wait: If False, raise instead of waiting for another process.

        Raises:
            OperationRejected: Another process is handling the event and `wait` is False (``held_elsewhere``), or the
                event's run was cancelled (``ended``).
            ResumeHalt: The outcome is unknown. See `Book.pending` and `Run.resolve`.
            Exception: Whatever `fn` raised.

        Example:
            >>> async def on_webhook(book, event, refund):
            ...     return await book.once(event["id"], refund, event["order"])
        """
        self.core.check_executes("book.once()")
        run = _run_of(key)
        title = self.core.written("key", key)
        refuse_in_fork("call book.once(…)", run)
        if replay == "unsafe":
            releases = await self.core.service.acall(count_releases(self.core.connection, key))
            if releases:
                run = _run_of(f"{key}\0{releases}")  # the earlier run keeps its result
        delivery = step_call("event", fn, args, in_cell=True)
        event = functools.partial(
            WorkflowRuntime.handle_event, key=key, fn=fn, args=args, replay=replay, timeout=timeout
        )
        handle = functools.partial(self.core.cells.once, run, title, event, takeover=takeover)
        async with entering_other_run(run, is_safe=replay == "safe"):
            value, step = await _when_free(self, run, handle, f"book.once({title!r}, …, takeover=True)", wait=wait)
        other = _difference(step, delivery)
        if other:
            warn(
                f"Event {title!r} was already handled {other}, so the first result is returned. If this is different "
                "work, give it its own key: book.once(OTHER_KEY, …)"
            )
        return value

    def _wait_for_run(
        self, run: str, wait: Wait, *, inputs: str = "", blocking: bool = False
    ) -> Coroutine[Any, Any, object]:
        outer = enclosing_run()
        if outer is None:
            return _unrecorded_wait(run, wait)
        execution = outer.execution
        if not can_record_wait(run, execution):
            return _unrecorded_wait(run, wait)
        runtime = runtime_of(execution)
        blocking = blocking or not is_on_loop_of(execution)
        if not isinstance(outer, CellBlock):
            as_caller = functools.partial(as_code_of, runtime)
        elif blocking:
            as_caller = functools.partial(outer.call_as, task_of_cell(execution))
        else:
            as_caller = outer.call
        return recorded_wait(run, wait, runtime, as_caller, inputs=inputs, blocks_caller=blocking)


@asynccontextmanager
async def _in_block(
    book: BookBase, run_id: str, *, takeover: bool = False, wait: bool = True, agent: str | None = None
) -> AsyncGenerator[CellBlock]:
    book.core.check_executes("A book.run() block")
    run = check_run_id(run_id)
    refuse_in_fork(f"enter run {run}", run)

    was_held = book.core.cells.held.get(run)
    cell, block = await _when_free(
        book,
        run,
        lambda: book.core.cells.begin_block(run, here(), takeover=takeover, agent=agent),
        f"book.run({run!r}, takeover=True)",
        wait=wait,
    )
    book.last_run = run
    if cell is not was_held and cell.snapshot.starts_from is not None:
        adopting = book.core.service.submit(book.core.definitions.adopt_children(cell.snapshot))
        await awaited(adopting, detached(run))

    entered = CellBlock(book, cell, block)
    scope = _CellRunScope(entered, _place())
    scope.enter()
    fork = cell.snapshot.fork
    run_scope = RunScope(run, fork).enter()
    try:
        # In a fork any step may wait for an approval.
        watching = _watched(entered.handle) if fork else nullcontext()
        with stop_button(_detached(run)), BlockScope(block), watching:
            async with _halts_by_position(book, run):
                yield entered
    except JournalError:
        raise
    except (RollingBack, Exception) as error:
        if block.errors.raised and agent is None and cell.undoing is None:
            noting = book.core.user.submit(cell.call(cell.runtime.note_escaped(error, block)))
            advice = await awaited(noting, detached(run))
            if advice:
                rewriting = book.core.service.submit(advice_with_positions(book.core.connection, advice))
                error.add_note(await awaited(rewriting, detached(run)))
        # However the code ends, its sagas have compensated while unwinding, or `_undone` handles them.
        await _undone(book, cell)
        raise
    else:
        await _undone(book, cell)
    finally:
        run_scope.leave()
        scope.leave()
        refusal = block.refusals.mismatch
        if refusal is not None:
            refusal.run = run
            since = timestamp(book.core.connection.clock.now())
            book.core.cells.refused[run] = Waiting("error", run, run, run, since, "", "", mismatch=Mismatch.of(refusal))
        if isinstance(cell, HeldCell) and cell.has_warnings and not book.core.user.closing:
            await awaited(book.core.user.submit(cell.report_warnings()), detached(run))


@asynccontextmanager
async def replaying_ended(book: BookBase, run: RunSnapshot) -> AsyncGenerator[None]:
    """Make an ended run the `enclosing_run`. Recorded calls return their outcomes, and any other raises `RunEnded`."""
    cell, block = await book.core.user.acall(book.core.cells.begin_replay(run))
    with _CellRunScope(CellBlock(book, cell, block), _place()), BlockScope(block):
        yield


@asynccontextmanager
async def _halts_by_position(book: BookBase, run: str) -> AsyncGenerator[None]:
    try:
        yield
    except (ResumeHalt, RunHalted, BaseExceptionGroup) as error:
        if not book.core.service.closing:
            await awaited(book.core.service.submit(show_positions(book.core.connection, error)), detached(run))
        raise


def _place() -> object:
    caller = active_task.get()
    execution = caller.execution if caller else None
    return within_run(), execution


def enclosing_run() -> CellBlock | WorkflowRuntime | None:
    """Return the run whose workflow code or `book.run` block is calling. None outside runs and inside a step."""
    scope = _CellRunScope.innermost()
    if scope is not None and scope.place == _place():
        return scope.block
    caller = active_task.get()
    if caller is None:
        return None
    return cast("WorkflowRuntime | None", execution_of(caller).run)


async def _unrecorded_wait(run: str, wait: Wait) -> object:
    with awaiting_run(run):
        return await wait()


@asynccontextmanager
async def entering_other_run(run: str, *, is_safe: bool = False) -> AsyncGenerator[None]:
    """Apply the rules of `other_runs.py` to a block that makes the calls of another run."""
    await admit_run(run)
    with nullcontext() if is_safe else awaiting_run(run):
        outer = enclosing_run()
        if outer is None:
            failures = nullcontext()
        elif isinstance(outer, CellBlock):
            failures = replaying_failure(run, outer.execution, outer.call)
        else:
            failures = replaying_failure(run, outer.execution, functools.partial(as_code_of, outer))
        async with failures:
            yield


@asynccontextmanager
async def visit(book: BookBase, run: str, agent: str) -> AsyncGenerator[CellBlock]:
    """Like `Book.run`, but admit one caller in this process at a time, and release the run afterwards."""
    async with entering_other_run(run), _visit(book, run, agent) as entered:
        yield entered


@asynccontextmanager
async def _visit(book: BookBase, run: str, agent: str) -> AsyncGenerator[CellBlock]:
    visits = book.core.cells.visits
    own = Future[None]()
    own.set_running_or_notify_cancel()  # so that a waiter cannot cancel it
    while True:
        other = visits.setdefault(run, own)
        if other is own:
            break
        await asyncio.wrap_future(other)

    def end(_: object = None) -> None:
        visits.pop(run).set_result(None)

    caller = active_task.get()
    was_held = run in book.core.cells.held
    active_task.set(None)  # this is a separate run, even inside a workflow
    try:
        async with _in_block(book, run, agent=agent) as entered:
            yield entered
    finally:
        if was_held or book.core.user.closing:
            end()
        else:
            book.core.user.submit(book.core.cells.leave(run)).add_done_callback(end)
        active_task.set(caller)
        await asyncio.wrap_future(own)


async def _when_free(
    book: BookBase, run: str, enter: Callable[[], Coroutine[Any, Any, T]], takeover: str, *, wait: bool
) -> T:
    while True:
        try:
            return await awaited(book.core.user.submit(enter()), detached(run))
        except HeldElsewhere as held:
            if not wait or held.run != run:
                raise
            notify(
                log,
                f"Run {run} is held by {held.holder}. Waiting until that process completes the run, closes its book "
                f"or exits. To take the run over now, use {takeover}",
            )
        await awaited(
            book.core.service.submit(until_free(book.core.connection, run, book.core.id)),
            f"Stopped waiting for run {run}.",
        )


def _difference(handled: NamedStep, delivery: StepCall) -> str:
    args, function = handled.work
    # Ignore the module, which may be `__main__` in one process and imported in another.
    if function is not None and function.rpartition(".")[2] != identity(delivery.function).rpartition(".")[2]:
        return f"by another function ({function})"
    if delivery.made_by and handled.value:
        changes = delivery.made_by.changes(handled.value.made_by)
        if changes:
            return f"with other code (changed: {changes})"
    if handled.marker and handled.marker.once and handled.marker.once.other_arguments:
        return "with other arguments"
    return "" if args in (None, delivery.digest, delivery.plain) else "with other arguments"


async def _undone(book: BookBase, cell: HeldCell | EndedCell) -> None:
    if isinstance(cell, HeldCell) and cell.undoing is not None:
        await awaited(book.core.user.submit(cell.call(cell.undone())), detached(cell.run))
        await awaited(book.core.service.submit(outcome_of(book.core.connection, cell.run)), detached(cell.run))


def _run_of(key: object) -> str:
    if not isinstance(key, str) or not key:
        raise ConfigError(f"Invalid event key {key!r:.80}: expected a non-empty string, such as the sender's event id.")
    if _PLAIN.fullmatch(key):
        return "once-" + key  # not formatted: that would give the name of an enum's member
    return f"once-{hashlib.sha256(key.encode(errors='surrogatepass')).hexdigest()[:32]}"


class CellSaga(_Proxy):
    """A `Saga` in a `book.run` block."""

    def __init__(self, block: CellBlock, saga: Saga) -> None:
        super().__init__(block, saga)
        self.name = saga.name
        self._saga = saga

    async def __aenter__(self) -> Self:
        await self._block.wait_for(self._saga.__aenter__())
        self._block.runtime.sagas.enter_scope(self.name)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._block.runtime.sagas.leave_scope(self.name)
        await self._block.wait_for(self._saga.__aexit__(kind, error, trace))

    do = _Proxy._forwarded(Saga.do)


async def _next(order: Any) -> Completed | None:
    return await anext(order, None)


def _detached(run: str) -> str:
    return (
        f"This cell stopped waiting. Its calls in run {run} continue and are recorded. Run the cell again to resume "
        f"from there. To end the run: %cancel {run}"
    )
