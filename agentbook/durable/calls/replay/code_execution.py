"""`CodeExecution`: one execution of a run's code, from its first line.

After a crash, or when a wait ends in another process, the code of a workflow is executed again. Every execution but the
first is a replay. This class holds the state that a replay needs: its tasks, its matched steps and its timers.
"""

from __future__ import annotations

import asyncio
import bisect
import contextvars
import functools
import time
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, Literal, NamedTuple, TypeVar, cast

from agentbook.base.errors import ConfigError, StepMismatch
from agentbook.durable.calls.gate import CAUGHT_UP, ReplayState
from agentbook.durable.calls.journal_port import JournalPort
from agentbook.durable.calls.replay.abandoned_calls import AbandonedCalls, LostResult, needs_override
from agentbook.durable.calls.replay.code_tasks import (
    CellTasks,
    CodeTask,
    StepScope,
    UserLoop,
    active_task,
    enclosing_blocks,
    is_sleep,
    running_loop,
)
from agentbook.durable.calls.replay.code_timers import CodeTimer, CodeTimers
from agentbook.durable.calls.replay.replay_catch_up import StepLike, UnmatchedCalls, may_have_effect
from agentbook.durable.calls.replay.replay_order import ReplayOrder
from agentbook.durable.calls.run_services import RunServices
from agentbook.durable.calls.scopes import CallScope
from agentbook.durable.journal.error_locations import warn
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.fold import Facts
from agentbook.durable.journal.records import Question, Record, StepAttempt

T = TypeVar("T")


class TimeMark(NamedTuple):
    """An instant at which an earlier execution started a call, or received a result."""

    at: datetime
    starts_call: bool


class CancelledCall(NamedTuple):
    """A cancelled call of a cell: its name in the journal, its caller, and the age of the execution in seconds.

    `step` is `StepCall.what` for a safe step.
    """

    name: str
    task: CodeTask
    waited: float
    step: tuple[str, str] | None


class RaisedError(NamedTuple):
    """An error that the code has received from a step, and the sequence of its record."""

    error: BaseException
    seq: int
    call: StepLike


class CodeExecution:
    """One execution of a workflow, a cell's block, a handler or a safe tool.

    Attributes:
        run: the `WorkflowRuntime` of its code.
        tasks: its tasks that have not ended. `root` is the first.
        since: for a cell, the sequence at which this try started; otherwise 0.
        now: the time of the last result that the code received.
        over: True once the code and all its calls have ended.
        left: True once the block of a cell has exited. Tasks that it started may still make calls.
        counts: how often it has made each call, in any task.
        awaited: the names of the steps and questions that its code is waiting for, oldest first.
        cancelled_calls: the cancelled calls of a cell that are not recorded as such yet.
        refusal: why the gate has refused one of its calls. It refuses all later unsafe calls for the same reason,
            because code that caught the error might try a fallback.
        withheld: the same for an unsafe step that has taken effect, but for which the code has received an error.
        raised: the step errors that the code has received, by `id`.
        began: the sequence of the journal's last record when it started.
        last_effect: with `retriable`, a cache for `reruns.py`. None until it is needed.
        has_key: True if the code has read an idempotency key after an error.
    """

    __slots__ = (
        "_catch_up_timeout",
        "_cell",
        "_clock",
        "_errors",
        "_fired",
        "_marks",
        "_started",
        "_started_monotonic",
        "_tried",
        "_unpinned",
        "_within",
        "abandoned",
        "awaited",
        "began",
        "cancelled_calls",
        "counts",
        "has_key",
        "last_effect",
        "left",
        "matched",
        "now",
        "order",
        "over",
        "raised",
        "refusal",
        "retriable",
        "root",
        "run",
        "since",
        "tasks",
        "timers",
        "unmatched",
        "withheld",
    )

    def __init__(self, writer: Writer, services: RunServices, *, since: int = 0) -> None:
        recorded = _OwnRecords(writer, services.prefix, since)
        turn = writer.place.iteration
        facts = writer.fold.facts
        in_cell = services.waiting == "in_place"
        self.run: object = None
        self.root = CodeTask(self)
        self.tasks = {self.root}
        self.since = since
        self.began = writer.fold.upto
        self.now = datetime.fromisoformat(writer.fold.began)
        self.over = False
        self.left = False
        self.has_key = False
        self.raised: dict[int, RaisedError] = {}
        self.last_effect: StepAttempt | Question | Literal[False] | None = None
        self.retriable: set[str] | None = None
        self.timers = CodeTimers(services.clock)
        self.matched = MatchedSteps()
        self.unmatched = UnmatchedCalls(facts, recorded.steps, turn, in_cell=in_cell)
        self.abandoned = AbandonedCalls()
        self.counts: Counter[Hashable] = Counter()
        self.awaited: dict[str, None] = {}
        self.cancelled_calls: tuple[CancelledCall, ...] = ()
        self.refusal: StepMismatch | None = None
        self.withheld: ConfigError | None = None
        self._catch_up_timeout = services.settings.catch_up_timeout
        patience = self._catch_up_timeout / 3 if services.undoing is None else 0
        self.order = ReplayOrder((record.seq for record in recorded.results), self._unmatched_before, patience)
        self._clock = services.clock
        self._started = services.clock.now()
        self._started_monotonic = time.monotonic()
        self._marks = tuple(sorted(recorded.marks(turn)))
        tried = datetime.fromisoformat(facts.tried_at) if facts.tried_at else self.now
        first_mark = self._marks[0].at if self._marks else self.now
        self._tried = max(tried, first_mark)
        self._fired = {name.removeprefix(services.prefix): record.seq for name, record in recorded.fired.items()}
        self._cell: CellTasks | None = None
        self._within: dict[str, CodeTask] = {}
        self._errors: dict[int, None] = {}  # smaller than a set while empty, as in most suspended runs
        self._unpinned: list[int] = []

    @property
    def age(self) -> float:
        return time.monotonic() - self._started_monotonic

    @property
    def current_task(self) -> CodeTask:
        task = active_task.get()
        return task if task is not None and task.execution is self else self.root

    def count(self, call: Hashable) -> int:
        """Count a call, and return the number of equal earlier calls in all tasks."""
        self.counts[call] += 1
        return self.counts[call] - 1

    def task_within(self, step: str) -> CodeTask:
        """Return the task for a step's function. It is not in the task tree, because a replay may skip the function."""
        return self._within.setdefault(step, CodeTask(self))

    def cell_task(self) -> CodeTask:
        """Return the task of a cell that is making a call. Call it on the kernel's loop."""
        if self._cell is None:
            self._cell = CellTasks(self.root, replays=bool(self.order.remaining or self.unmatched))
            self.order.cell_loop = self._cell.loop
        return self._cell.current()

    def task_ended(self, task: asyncio.Task[Any], parent: CodeTask) -> None:
        if self._cell is None:
            self.abandoned.task_ended(task, parent)

    def mark_observed(self, seq: int) -> None:
        """Record that the code has received the error, timeout or closed question at `seq`."""
        self._errors[seq] = None
        self._unpinned.append(seq)

    def withhold(self, facts: Facts, call: StepLike, error: Exception) -> None:
        """Note that a step could not be matched, decoded or compensated, so that no fallback starts after `error`."""
        if self.withheld is None and call.replay == "unsafe" and may_have_effect(facts, call.name):
            self.withheld = ConfigError(
                f"The call was not started: it may be a fallback for step {call.asked!r}, which may have taken "
                f"effect. Fix this error first: {error}"
            )
            self.withheld.__cause__ = error

    def was_observed(self, seq: int) -> bool:
        return seq in self._errors

    def visible_errors(self) -> list[int]:
        """Return the sequences of the errors that the code has received, in any task."""
        return list(self._errors)

    def unpinned_errors(self, facts: Facts) -> list[int]:
        """Return the `visible_errors` that a new try would not raise again. Call it in any thread."""
        return sorted(set(self._unpinned) - facts.pinned_errors)

    def errors_to_pin(self, facts: Facts) -> list[int]:
        """Return the `unpinned_errors` for the record of a new call, and forget the others."""
        if self._unpinned:
            self._unpinned = self.unpinned_errors(facts)
        return list(self._unpinned)

    def warn(self, message: str) -> None:
        """Issue a warning, unless this execution has issued it before."""
        if not self.count(("warning", message)):
            warn(message)

    @property
    def alone(self) -> bool:
        """True if no other task or timer of the code could receive a result first."""
        return len(self.tasks) == 1 and not self.timers and self.order.empty

    async def receive(self, seq: int, at: str = "", is_shielded: Callable[[], bool] | None = None) -> None:
        """Wait until the result at `seq`, recorded at the time `at`, is released. Call it from library code.

        A cancellation is ignored while `is_shielded` returns True.
        """
        if self.alone and (self._cell is None or self._cell.all_known or not self.order.has_earlier(seq)):
            self.order.release(seq)
        else:
            released = self.order.wait_for(seq, is_shielded)
            try:
                await released
            except asyncio.CancelledError:
                if is_shielded is None or not is_shielded():
                    raise
        if at:
            self.advance_time(datetime.fromisoformat(at))

    def _unmatched_before(self, seq: int) -> bool:
        return not self.over and self._can_catch_up and self.unmatched.any_between(self.order.first_released, seq)

    @property
    def _can_catch_up(self) -> bool:
        """True if code other than the caller can still run and match a call."""
        hidden = self._cell is not None and not self._cell.all_known
        return len(self.tasks) > 1 or self.timers.replaying or hidden

    def replay_state(self, journal: JournalPort, name: str, call: StepLike | None = None) -> Callable[[], ReplayState]:
        """Return a function that computes the current `ReplayState`, which the gate polls before an unsafe call.

        `name` is the call's name in the code, or empty for the end of the code. `call` is None unless it is a step.
        """
        clock = asyncio.get_running_loop().time
        deadlines: dict[int | None, float] = {}

        def has_time(progress: int | None) -> bool:
            if self.order.held_calls:
                deadlines.clear()
            return clock() < deadlines.setdefault(progress, clock() + self._catch_up_timeout)

        def state() -> ReplayState:
            refusal = self.refusal or (name and self.withheld)
            if refusal:
                return ReplayState(refusal=refusal)
            lost = self._lost_result(journal.writer, name, call) if name else None
            if lost is not None:
                if lost.may_arrive and has_time(None):
                    return ReplayState(name, unmatched=lost.step)
                return ReplayState(name, abandoned=lost.step)
            step = self._unmatched_step(journal.writer, name, call)
            tool = journal.unmatched_tool(name) if call and journal.execution is self else None
            if step is None and tool is None:
                return CAUGHT_UP
            remaining = len(self.unmatched) + self.order.remaining - journal.position
            # The tasks in which a handler makes its tool calls are not tracked.
            can_catch_up = self._can_catch_up or (call is None and bool(name)) or tool is not None
            return ReplayState(name, unmatched=step or tool, stalled=not (has_time(remaining) and can_catch_up))

        return state

    def _lost_result(self, writer: Writer, name: str, call: StepLike | None) -> LostResult | None:
        """Return an unsafe step whose result the code lacks, so that the call `name` may be a fallback for it."""
        facts = writer.fold.facts
        is_keyed = bool(call and call.effect)
        refused_for = facts.refused_fallbacks.get(name)
        follows_error = bool(self._errors or facts.failed)
        if refused_for and follows_error and not is_keyed and needs_override(facts, refused_for):
            return LostResult(refused_for, may_arrive=False)
        own = facts.steps.get(call.name) if call else None
        if own and own.outcome_unknown:
            return None  # it has started, and its reconciler must be asked
        caller = call.caller if call and call.caller else self.root
        lost = self.abandoned.blocking(facts, caller, is_keyed=is_keyed)
        if lost is not None or not self.since:
            return lost
        unresolved = self.unmatched.unresolved(writer.fold)
        return None if unresolved is None else LostResult(unresolved, may_arrive=self._can_catch_up)

    def _unmatched_step(self, writer: Writer, name: str, call: StepLike | None) -> str | None:
        """Return a recorded step that the code must call before the call `name`."""
        if not self.unmatched:
            return None
        excused_before = writer.fold.facts.excused_before(name, self.began)
        markers = self.unmatched.relevant_to(writer, name, call, self.order.first_released)
        return next((marker.name for marker in markers if marker.seq > excused_before), None)

    def set_timer(
        self,
        task: CodeTask,
        loop: UserLoop,
        when: float,
        work: Callable[..., object],
        args: tuple[Any, ...],
        context: contextvars.Context | None,
    ) -> CodeTimer:
        """Set a timer of the code. One that fired in an earlier execution fires at the same place in the order."""
        name = task.next_timer_name()
        seq = self._fired.pop(name, None)
        context = contextvars.copy_context() if context is None else context
        sleeps = is_sleep(work)
        due = self.code_time(around_calls=not sleeps) + timedelta(seconds=when - loop.time())
        timer = CodeTimer(name, due, when, functools.partial(context.run, work, *args), loop)
        timer.owner = task
        timer.sleeps = sleeps
        task.asyncio_task = task.asyncio_task or asyncio.current_task()
        self.timers.add(loop, timer, recorded=seq is not None)
        if seq is not None:
            self.order.wait_for(seq).add_done_callback(lambda _: self._fire(timer, seq))
        return timer

    async def fire(self, timer: CodeTimer, seq: int, at: str) -> None:
        """Fire a timer once the replay order reaches the record of its firing, at `seq`."""
        await self.receive(seq, at)
        self._fire(timer, seq)

    def _fire(self, timer: CodeTimer, seq: int) -> None:
        if not timer.cancelled() and isinstance(timer.owner, CodeTask):
            self.mark_observed(seq)
        timer.fire()

    def advance_time(self, instant: datetime) -> None:
        self.now = max(self.now, instant)

    @property
    def caught_up(self) -> bool:
        """True once this execution's deterministic time has reached the point at which earlier executions stopped."""
        reached = max(self.now, self._tried)
        return not self._marks or reached >= min(self._started, self._marks[-1].at)

    def code_time(self, *, around_calls: bool = True) -> datetime:
        """Return the start time of a new timer: now, or in a replay the time when the code first got this far.

        `around_calls` is True for a timeout, which was set right before the next call started.
        """
        if self.caught_up:
            return self._clock.now()
        reached = max(self.now, self._tried)
        following = self._marks[bisect.bisect_right(self._marks, TimeMark(reached, True))]
        return following.at if following.starts_call and around_calls else reached


def execution_of(task: CodeTask) -> CodeExecution:
    return task.execution  # pyright: ignore[reportReturnType] - `cast` would add a call to each use


def execution_behind(call: StepLike) -> CodeExecution:
    """Return the execution that has made a matched call."""
    return call.caller.execution  # pyright: ignore[reportReturnType, reportOptionalMemberAccess] - as above


def calling_code() -> list[tuple[CodeExecution, CodeTask | None]]:
    """Return the executions, each with its task, whose code or step is calling. Call it in any thread.

    A cell cannot tell which of its tasks has started a thread, so its task is None.
    """
    tasks = active_task.get(), *(step.caller for step in StepScope.enclosing())
    cells = [(cast("CodeExecution", block), None) for block in enclosing_blocks() if not block.left]
    return [*cells, *((execution_of(task), task) for task in tasks if task)]


def is_replayed_code() -> bool:
    """Return whether the caller is the own code of a workflow or a cell's block, which every replay executes again."""
    loop = running_loop()
    if StepScope.enclosing():
        return False
    for code, task in calling_code():
        if task is not None:
            return True
        if loop in (None, code.order.cell_loop) and not CallScope.enclosing():
            return True
    return False


class _OwnRecords:
    """The records of one execution: of a workflow's code, or of a tool call, whose key prefixes their names.

    Attributes:
        steps: its steps, by name.
        fired: its own timers that fire again, by name.
        results: every record that it may receive as a result.
    """

    def __init__(self, writer: Writer, prefix: str, since: int) -> None:
        self._facts = facts = writer.fold.facts
        self._prefix = prefix
        self._keys = f"{writer.place.run}.{writer.place.step}."
        turn = writer.place.iteration
        self.steps = self._own(facts.steps)
        self.fired = {
            name: record for name, record in self._own(facts.fired).items() if facts.replays_timeout(record, turn)
        }
        outcomes = [step.final_record or facts.seen_error(name, since) for name, step in self.steps.items()]
        self.results: list[Record] = [
            *(record for record in outcomes if record is not None),
            *(record for record in self._own(facts.closed).values() if facts.replays_timeout(record, turn)),
            *self._own(facts.answers).values(),
            *self._own(facts.slept).values(),
            *self.fired.values(),
        ]

    def _own(self, named: Mapping[str, T]) -> dict[str, T]:
        return {name: value for name, value in named.items() if self._owns(name)}

    def _owns(self, name: str) -> bool:
        name = name.removeprefix(f"approve:{self._keys}@").removeprefix(f"{self._keys}@")  # named after a step's key
        if self._prefix:
            return name.startswith(self._prefix)
        return not name.startswith((self._keys, "approve:"))

    def marks(self, turn: int) -> Iterator[TimeMark]:
        """Yield the instants at which earlier executions of a turn started calls and received results."""
        facts = self._facts
        questions = self._own(facts.questions).values()
        timers = self._own(facts.timers).values()
        starts = (*(step.marker for step in self.steps.values()), *questions, *timers)
        marks: list[TimeMark] = []
        for starts_call, records in ((True, starts), (False, self.results)):
            for record in records:
                if record is not None and record.iteration == turn:
                    marks.append(TimeMark(datetime.fromisoformat(record.at), starts_call))
        if not marks:
            return
        yield from marks
        yield from (TimeMark(datetime.fromisoformat(timer.wake_at), False) for timer in timers if not timer.limit)
        is_open = any(question.id not in facts.answers and question.id not in facts.closed for question in questions)
        if is_open or any(step.open_child or step.waits_for_key for step in self.steps.values()):
            yield TimeMark(datetime.max.replace(tzinfo=UTC), False)


class StepRequest(NamedTuple):
    """How an execution asked for a step.

    Attributes:
        function: the identity of its function.
        arguments: equal for calls with equal arguments.
        counter: the key under which it was counted; None for an unsafe step, which is not counted.
    """

    function: str
    arguments: Hashable
    counter: Hashable | None


class MatchedSteps:
    """The state that `StepMatcher` keeps for one execution of a run's code.

    Attributes:
        requests: how it asked for each step, by name in the journal.
        first_callers: the task that made a safe call first.
        objects: the journal name and the mutable values of the latest call with each name and digest.
        finished: the unsafe steps whose outcomes the code has received, with the `logical_time` of that.
        runs: the step that records the start of each other run, by the id of that run.
    """

    __slots__ = ("finished", "first_callers", "objects", "requests", "runs")

    def __init__(self) -> None:
        self.requests: dict[str, StepRequest] = {}
        self.first_callers: dict[Hashable, CodeTask] = {}
        self.objects: dict[tuple[str, str], tuple[str, Mapping[str, object]]] = {}
        self.finished: dict[str, int] = {}
        self.runs: dict[str, str] = {}
