"""The tasks of a run's code, and the event loop that tracks them.

A `CodeTask` represents one asyncio task that a workflow, a block, a handler or a tool has started. Its `path` is the
same in every execution of deterministic code, so a record can say which task made a call.

`UserLoop` reports every task, timer and callback of the code to its execution. A block runs on its kernel's loop, which
reports nothing: `BlockTasks` learns of a task when that makes its first call.
"""

from __future__ import annotations

import asyncio
import bisect
import contextvars
import functools
from collections.abc import Callable, Coroutine, Hashable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, ContextVar
from dataclasses import dataclass
from itertools import count
from typing import TYPE_CHECKING, Any, Protocol, cast
from weakref import WeakKeyDictionary, WeakSet

from agentbook.base import system
from agentbook.base.private_names import require_private_names
from agentbook.durable.calls.executions import prolonging
from agentbook.durable.calls.replay import cleanup
from agentbook.durable.calls.replay.replay_order import ReplayOrder
from agentbook.durable.calls.scopes import Scope
from agentbook.durable.journal.error_locations import remember_user_line

_MAX_CALLBACKS = 2000
"""After this many callbacks without a durable call, a task counts as spinning and no longer delays other tasks."""

logical_time = count(1).__next__
"""Return the next value of a process-wide counter, which orders the starts and ends of tasks."""

active_task: ContextVar[CodeTask | None] = ContextVar("active_task", default=None)
"""The task whose own code is running; None in the library, in the functions of steps, and outside of runs."""

running_loop = asyncio._get_running_loop  # pyright: ignore[reportPrivateUsage] - in `asyncio.__all__`
"""Return the running event loop, or None instead of an error in a thread that has none."""


class TaskOwner(Protocol):
    """The part of a `CodeExecution` that its tasks and their event loop use."""

    tasks: set[CodeTask]
    order: ReplayOrder
    since: int
    over: bool
    left: bool

    def task_ended(self, task: asyncio.Task[Any], parent: CodeTask) -> None: ...

    def set_timer(
        self,
        task: CodeTask,
        loop: UserLoop,
        when: float,
        work: Callable[..., object],
        args: tuple[Any, ...],
        context: Context | None,
    ) -> asyncio.TimerHandle: ...


class FanOut:
    """Sibling tasks whose lifetimes overlap, such as those of one `gather`."""

    _name = ""

    def name_after(self, call: str) -> str:
        """Name the fan-out after `call`, unless an earlier call has named it. Return the name."""
        self._name = self._name or call
        return self._name


class CodeTask:
    """One task of a run's code.

    Attributes:
        parent: the task that started it; None for the root.
        path: its place in the tree: ``(2, 1)`` is the first child of the root's second child.
        children: how many tasks it has started.
        outer_fan_out: that of the outermost task in `path`. The timeline lists the tasks of one together.
        started: the `logical_time` of its start, up to which it shares its parent's counts.
        asyncio_task: the task that it represents, while that runs and if it is known. It tells of cancellations.
        callbacks: how many callbacks it has scheduled since its last durable call. Without a limit on them,
            ``while not done: await asyncio.sleep(0)`` would keep every result from the other tasks.
        overdue: True if it was cancelled during an unsafe step, which ran to its end regardless. In
            ``async with asyncio.timeout(1): await pay(); await ship()`` the timeout then cancels `ship`.
        unsafe_steps: the names of the unsafe steps of its latest call, which are abandoned if a block stops waiting.
        after_block: True if it uses a block's run after that block has ended. There, a second
            ``await run.step("charge", …)`` could be a rerun of the cell or a new charge, so it is rejected.
    """

    __slots__ = (
        "_counts",
        "_ended_children",
        "_fan_out",
        "_timers",
        "after_block",
        "asyncio_task",
        "callbacks",
        "children",
        "execution",
        "outer_fan_out",
        "overdue",
        "parent",
        "path",
        "started",
        "unsafe_steps",
    )

    def __init__(self, execution: TaskOwner, path: tuple[int, ...] = (), parent: CodeTask | None = None) -> None:
        self.execution = execution
        self.parent = parent
        self.path = path
        self.started = logical_time()
        self.asyncio_task: asyncio.Task[Any] | None = None
        # Inherited, because a task can also spin by starting one short task after another.
        self.callbacks: int = 0 if parent is None else parent.callbacks
        self.overdue = self.after_block = False
        self.children = 0
        self.outer_fan_out: FanOut | None = None
        self._fan_out: FanOut | None = None  # that of its children, until all of them have ended
        self._ended_children = 0
        self.unsafe_steps: Iterable[str] = ()
        self._timers = 0  # counted per task, so that a timer's name does not depend on the order of tasks
        # For each call, the history of its count as (logical time, count): children read it and copy nothing.
        self._counts: dict[Hashable, list[tuple[int, int]]] = {}

    def start_child(self) -> CodeTask:
        if self._fan_out is None or self._ended_children == self.children:
            self._fan_out = FanOut()
        self.children += 1
        child = CodeTask(self.execution, (*self.path, self.children), self)
        child.outer_fan_out = self.outer_fan_out or self._fan_out
        self.execution.tasks.add(child)
        return child

    def follow(self, task: asyncio.Task[Any]) -> None:
        self.asyncio_task = task
        task.add_done_callback(self._end)

    def _end(self, task: asyncio.Task[Any]) -> None:
        assert self.parent is not None, "the root follows no task"
        self.asyncio_task = None
        self.execution.tasks.discard(self)
        self.parent._ended_children += 1
        # The parent takes over the counts, so that `await create_task(f())` is like `await f()`.
        self.execution.task_ended(task, self.parent)
        for call, history in self._counts.items():
            self.parent._set_count(call, max(history[-1][1], self.parent._count(call)))
        self.execution.order.note_call()

    def next_timer_name(self) -> str:
        """Return the name of the timer that this task sets now: its path, and the number of the timer."""
        self._timers += 1
        return f"{'.'.join(map(str, self.path))}:{self._timers}"

    def count(self, call: Hashable, by: int = 1) -> int:
        """Count an approval, sleep, saga or race of this task, and return the number of equal earlier calls.

        A task continues the count that its parent had when it started, and that of its finished children.
        """
        before = self._count(call)
        self._set_count(call, before + by)
        return before

    def _count(self, call: Hashable) -> int:
        until = logical_time()
        for task in self.lineage():
            history = task._counts.get(call, ())
            known = bisect.bisect_left(history, (until, 0))
            if known:
                return history[known - 1][1]
            until = task.started
        return 0

    def _set_count(self, call: Hashable, number: int) -> None:
        self._counts.setdefault(call, []).append((logical_time(), number))

    def lineage(self) -> Iterator[CodeTask]:
        task: CodeTask | None = self
        while task is not None:
            yield task
            task = task.parent


class code_of:  # noqa: N801 - used as a function
    """Attribute the code in a ``with`` block to a task. Not a generator, to save memory in suspended runs."""

    __slots__ = ("_before", "_task")

    def __init__(self, task: CodeTask) -> None:
        self._task = task
        self._before: CodeTask | None = None

    def __enter__(self) -> None:
        self._before = active_task.get()
        active_task.set(self._task)

    def __exit__(self, *_: object) -> None:
        active_task.set(self._before)


def library[**P, T](method: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Decorate a library method that user code calls, so that its tasks and timers are not tracked as the user's."""

    @functools.wraps(method)
    async def call(*args: P.args, **kwargs: P.kwargs) -> T:
        task = active_task.get()
        if task is None:
            return await method(*args, **kwargs)
        active_task.set(None)
        try:
            return await method(*args, **kwargs)
        finally:
            active_task.set(task)

    return call


@dataclass(slots=True, eq=False)
class BlockScope(Scope):
    """Encloses a `book.run` block, and marks its code as part of the run."""

    execution: TaskOwner

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.leave()
        self.execution.left = True


def enclosing_blocks() -> list[TaskOwner]:
    """Return the executions of the blocks that the current task is in, or was started in."""
    return [scope.execution for scope in BlockScope.enclosing()]


@dataclass(slots=True, eq=False)
class StepScope(Scope):
    """Encloses the function of a step of `journal`. `caller` is the task that has called the step."""

    journal: object
    name: str
    caller: CodeTask | None


def running_steps(journal: object) -> tuple[str, ...]:
    """Return the names of the steps of `journal` whose functions enclose the current code, outermost first."""
    steps = StepScope.enclosing()
    if not steps:
        return ()
    return tuple(step.name for step in steps if step.journal is journal)


def is_sleep(callback: Callable[..., object]) -> bool:
    """Return whether a timer's callback is that of `asyncio.sleep`, which only completes a future."""
    return getattr(callback, "__module__", None) == "asyncio.futures"


class BlockTasks:
    """The tasks of a block, on the kernel's loop. `all_known` is False while undiscovered tasks may exist."""

    def __init__(self, root: CodeTask, *, replays: bool) -> None:
        self.loop = asyncio.get_running_loop()
        self.all_known = True
        self._root = root
        self._first = asyncio.current_task()  # the one that executes the block
        # Only a replay needs `all_known`, and a web service has thousands of tasks.
        self._earlier = WeakSet(asyncio.all_tasks()) if replays else None
        self._tasks: WeakKeyDictionary[asyncio.Task[Any], CodeTask] = WeakKeyDictionary()

    def current(self) -> CodeTask:
        """Return the task that is running. One that makes its first call becomes a child of the root."""
        running = asyncio.current_task()
        if running is None or running is self._first:
            # A task that is new since the block started may be about to ask for an earlier result.
            self.all_known = self._earlier is None or self._earlier.issuperset(asyncio.all_tasks())
            return self._root
        self.all_known = False
        if running not in self._tasks:
            self._tasks[running] = self._root.start_child()
            self._tasks[running].follow(running)
        return self._tasks[running]


if TYPE_CHECKING:
    _Loop = asyncio.SelectorEventLoop
else:
    _Loop = getattr(asyncio, system.EVENT_LOOP)
require_private_names("Python", _Loop, "_asyncgen_finalizer_hook")  # `UserLoop` overrides it


class Code(Protocol):
    """An execution of a run's code, as the event loop sees it. `over` is True once the execution has ended."""

    over: bool


class UserLoop(_Loop):
    """The event loop of user code. It reports each task, timer and callback of a run's code to its execution."""

    def __init__(self) -> None:
        super().__init__()
        self.set_task_factory(tracked_task)
        self._code_tasks: WeakKeyDictionary[asyncio.Task[Any], Code] = WeakKeyDictionary()

    def count_callbacks(self) -> None:
        """Start counting `call_soon` callbacks. This is slow, so it starts only with a run's second task or a timer."""
        vars(self)["call_soon"] = self._call_soon_counted

    def _call_soon_counted(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> object:
        task = active_task.get() if context is None else context.get(active_task)
        if task is not None and task.callbacks < _MAX_CALLBACKS:
            task.callbacks += 1
            task.execution.order.callbacks += 1
        return _Loop.call_soon(self, callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Set a timer. If a run's code is the caller, its execution manages the timer, so that it can be replayed."""
        task = active_task.get()
        if task is None or task.execution.over:
            return super().call_at(when, callback, *args, context=context)
        self.count_callbacks()
        return task.execution.set_timer(task, self, when, callback, args, context)

    def call_at_untracked(self, when: float, callback: Callable[[], object]) -> asyncio.TimerHandle:
        """Set a timer of the library, even if a run's code is the caller."""
        context = contextvars.copy_context()
        context.run(active_task.set, None)
        return super().call_at(when, callback, context=context)

    def run_in_executor[T](self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:
        """Pass the context to a thread, as `asyncio.to_thread` does, so that the rules of its caller's run apply."""
        if executor is None or type(executor) is ThreadPoolExecutor:
            func = functools.partial(contextvars.copy_context().run, prolonging(func))
        return super().run_in_executor(executor, func, *args)

    def _asyncgen_finalizer_hook(self, agen: object) -> None:
        """Close a collected generator in a task that is not the code's: a replay collects garbage at other times."""
        context = contextvars.copy_context()
        context.run(active_task.set, None)
        context.run(cast("Any", super())._asyncgen_finalizer_hook, agen)

    def keep(self, task: asyncio.Task[Any], code: Code) -> None:
        """Exempt a task from cancellation when the loop closes, unless `code` has ended by then."""
        self._code_tasks[task] = code
        # The code refers to its task, so the weak key never expires. A task may be kept twice.
        task.add_done_callback(lambda done: self._code_tasks.pop(done, None))

    def suspended_tasks(self) -> set[asyncio.Task[Any]]:
        """Return the tasks of code that has not ended: they may be suspended in a durable wait."""
        return {task for task, code in self._code_tasks.items() if not code.over}


def tracked_task[T](loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T], **options: Any) -> asyncio.Task[T]:
    """Create a task. If a run's code starts it, it gets a `CodeTask`."""
    context: Context | None = options.pop("context", None)
    parent = active_task.get() if context is None else context.get(active_task)
    if parent is None:
        return asyncio.Task(work, loop=loop, context=context, **options)
    context = contextvars.copy_context() if context is None else context
    child = parent.start_child()
    context.run(active_task.set, child)
    context.run(remember_user_line)
    context.run(cleanup.hand_over, keeps=True)
    if isinstance(loop, UserLoop):
        loop.count_callbacks()
    task = asyncio.Task(work, loop=loop, context=context, **options)
    if isinstance(loop, UserLoop):
        loop.keep(task, parent.execution)
    child.follow(task)
    return task


def is_cancelled() -> bool:
    """Return True if this task was cancelled; False if user code raised `CancelledError` by itself."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
