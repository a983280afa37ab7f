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
from typing import Any, NamedTuple, TypeVar, cast

from agentbook.durable.abandoned_calls import AbandonedCalls, Fate, needs_override
from agentbook.durable.code_tasks import CellTasks, CodeTask, UserLoop, active_task, blocks, is_sleep
from agentbook.durable.code_timers import CodeTimer, CodeTimers
from agentbook.durable.execution_context import ExecutionContext
from agentbook.durable.gate import CAUGHT_UP, ReplayState
from agentbook.durable.journal_port import JournalPort
from agentbook.durable.replay_catch_up import UnmatchedCalls, may_have_effect
from agentbook.durable.replay_order import ReplayOrder
from agentbook.durable.step_functions import StepCall, step_stack
from agentbook.durable.step_identity import Digests, MutableValues, ShiftedCalls
from agentbook.errors import ConfigError, StepMismatch
from agentbook.journal.error_outcomes import is_in_call
from agentbook.journal.fenced_writer import Writer
from agentbook.journal.fold import Facts
from agentbook.journal.records import Record

T = TypeVar("T")


class TimeMark(NamedTuple):
    """An instant at which an earlier execution started a call, or received a result."""

    at: datetime
    starts_call: bool


class CancelledCall(NamedTuple):
    """A cancelled call of a cell: its name in the journal, its caller, and the age of the execution in seconds."""

    name: str
    task: CodeTask
    waited: float


class CodeExecution:
    """One execution of a workflow, a cell's block, a handler or a safe tool.

    Attributes:
        run: the `WorkflowContext` of its code.
        tasks: its tasks that have not ended. `root` is the first.
        since: for a cell, the sequence at which this try started; otherwise 0.
        now: the time of the last result that the code received.
        over: True once the code and all its calls have ended.
        left: True once the block of a cell has exited. Tasks that it started may still make calls.
        has_added: True once it has made a call that an ``added`` override has released.
        counts: how often it has made each call, in any task.
        awaited: the names of the steps and questions that its code is waiting for, oldest first.
        cancelled_calls: the cancelled calls of a cell that are not recorded as such yet.
        failed_agents: the adapters' invocations that have raised, as the prefix of their steps and their identity.
        refusal: why the gate has refused one of its calls. It refuses all later unsafe calls for the same reason,
            because code that caught the error might try a fallback.
        withheld: the same for an unsafe step that has taken effect, but for which the code has received an error.
    """

    __slots__ = (
        "_catch_up_timeout", "_cell", "_clock", "_errors", "_fired", "_fired_before", "_marks", "_started",
        "_started_monotonic", "_tried", "_within", "abandoned", "awaited", "cancelled_calls", "counts",
        "failed_agents", "has_added", "left", "matched", "now", "order", "over", "refusal", "root", "run", "since",
        "tasks", "timers", "unmatched", "withheld",
    )  # fmt: skip

    def __init__(self, writer: Writer, context: ExecutionContext, *, since: int = 0) -> None:
        recorded, turn = _OwnRecords(writer, context.prefix, since), writer.place.iteration
        facts, in_cell = writer.fold.facts, context.waiting == "in_place"
        self.run: object = None
        self.root = CodeTask(self)
        self.tasks = {self.root}
        self.since = since
        self.now = datetime.fromisoformat(writer.fold.began)
        self.over = self.left = self.has_added = False
        self.timers = CodeTimers(context.clock)
        self.matched = MatchedSteps(in_cell=in_cell)
        self.unmatched = UnmatchedCalls(facts, recorded.steps, turn, in_cell=in_cell)
        self.abandoned = AbandonedCalls(in_cell=in_cell)
        self.counts: Counter[Hashable] = Counter()
        self.awaited: dict[str, None] = {}
        self.cancelled_calls: tuple[CancelledCall, ...] = ()
        self.failed_agents: tuple[tuple[str, str], ...] = ()
        self.refusal: StepMismatch | None = None
        self.withheld: ConfigError | None = None
        self._catch_up_timeout = context.settings.catch_up_timeout
        patience = self._catch_up_timeout / 3 if context.undoing is None else 0
        self.order = ReplayOrder((record.seq for record in recorded.results), self._unmatched_before, patience)
        self._clock = context.clock
        self._started, self._started_monotonic = context.clock.now(), time.monotonic()
        self._marks = tuple(sorted(recorded.marks(turn)))
        tried = datetime.fromisoformat(facts.tried_at) if facts.tried_at else self.now
        self._tried = max(tried, self._marks[0].at if self._marks else self.now)
        self._fired = {name.removeprefix(context.prefix): record.seq for name, record in recorded.fired.items()}
        self._fired_before = recorded.fired_before
        self._cell: CellTasks | None = None
        self._within: dict[str, CodeTask] = {}
        self._errors: list[tuple[int, CodeTask]] = []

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

    def mark_observed(self, seq: int, task: CodeTask) -> None:
        """Record that `task` observed the error, timeout or closed question at `seq`."""
        self._errors.append((seq, task))

    def withhold(self, facts: Facts, call: StepCall, error: Exception) -> None:
        """Note that a step could not be matched, decoded or compensated, so that no fallback starts after `error`."""
        if self.withheld is None and call.replay == "unsafe" and may_have_effect(facts, call.name):
            self.withheld = ConfigError(
                f"The call was not started: it may be a fallback for step {call.asked!r}, which may have taken "
                f"effect. Fix this error first: {error}"
            )
            self.withheld.__cause__ = error

    def was_observed(self, seq: int) -> bool:
        return any(observed == seq for observed, _ in self._errors)

    def visible_errors(self, task: CodeTask | None) -> list[int]:
        """Return the sequences of the errors that `task` (None: any) may have seen, on which its calls may depend."""
        return [seq for seq, other in self._errors if task is None or task.can_see(other) or task.may_hear_of(other)]

    def unpinned_errors(self, facts: Facts, task: CodeTask | None) -> list[int]:
        """Return the `visible_errors` that a new try would not raise again."""
        return sorted(set(self.visible_errors(task)) - facts.pinned_errors)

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

    def replay_state(self, journal: JournalPort, name: str, call: StepCall | None = None) -> Callable[[], ReplayState]:
        """Return a function that computes the current `ReplayState`, which the gate polls before an unsafe call.

        `name` is the call's name in the code, or empty for the end of the code. `call` is None unless it is a step.
        """
        clock, deadlines = asyncio.get_running_loop().time, dict[int | None, float]()
        caller = (call and call.caller) or self.root

        def state() -> ReplayState:
            facts = journal.writer.fold.facts
            if refusal := self.refusal or (name and self.withheld):
                return ReplayState(refusal=refusal)
            if name and (found := self.abandoned_before(facts, caller, name, call)):
                # In a retry, a sibling that has just started may be about to call the abandoned step again.
                has_sibling = None not in deadlines and caller.parent is not None
                deadline = deadlines.setdefault(None, clock() + self._catch_up_timeout)
                may_be_received = found[1] == "undecided" or (found[0] in self.unmatched and self._can_catch_up)
                waits = has_sibling or (may_be_received and clock() < deadline)
                return ReplayState(name, unmatched=found[0]) if waits else ReplayState(name, abandoned=found[0])
            markers = self.unmatched.relevant_to(journal.writer, name, call, self.order.first_released)
            step = next((marker.name for marker in markers if not facts.excuses(name, marker)), None)
            tool = journal.unmatched_tool(name) if call and journal.execution is self else None
            if step is None and tool is None:
                return CAUGHT_UP
            remaining = len(self.unmatched) + self.order.remaining - journal.position
            deadline = deadlines.setdefault(remaining, clock() + self._catch_up_timeout)  # progress extends it
            # The tasks in which a handler makes its tool calls are not tracked.
            can_catch_up = self._can_catch_up or (call is None and bool(name)) or tool is not None
            return ReplayState(name, unmatched=step or tool, stalled=not can_catch_up or clock() >= deadline)

        return state

    def abandoned_before(
        self, facts: Facts, caller: CodeTask, asked: str, call: StepCall | None
    ) -> tuple[str, Fate] | None:
        """Return an abandoned step for which a new unsafe call may be a fallback, and that step's fate; or None.

        A call that was refused as a fallback stays refused in later executions, if it follows an error or a rollback.
        """
        refused = facts.refused_fallbacks.get(asked)
        if refused is not None and needs_override(facts, refused):
            started = facts.steps[refused].start_record.seq
            rollbacks = (failure.seq for failure in facts.failed.values())
            if any(seq > started for seq in (*self.visible_errors(caller), *rollbacks)):
                return refused, "abandoned"
        if call is not None and self.abandoned.predates(facts, caller, call.name):
            return None
        return self.abandoned.blocking(facts, caller, call)

    def timeout_fired(self, task: asyncio.Task[Any] | None) -> None:
        self.abandoned.timeout_fired(task)

    def set_timer(
        self, task: CodeTask, loop: UserLoop, when: float, work: Callable[..., object], args: tuple[Any, ...],
        context: contextvars.Context | None,
    ) -> CodeTimer:  # fmt: skip
        """Set a timer of the code. One that fired in an earlier execution fires at the same place in the order."""
        name = task.next_timer_name()
        seq = self._fired.pop(name, None)
        context = contextvars.copy_context() if context is None else context
        sleeps = is_sleep(work)
        due = self.code_time(around_calls=not sleeps) + timedelta(seconds=when - loop.time())
        timer = CodeTimer(name, due, when, functools.partial(context.run, work, *args), loop)
        timer.owner, timer.sleeps = task, sleeps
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
            self.mark_observed(seq, timer.owner)
            if not timer.sleeps:
                self.abandoned.timeout_fired(timer.owner.asyncio_task)
                self.abandoned.abandon(self._fired_before.get(timer.name, ()), timer.owner)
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


def execution_behind(call: StepCall) -> CodeExecution:
    """Return the execution that has made a matched call."""
    return call.caller.execution  # pyright: ignore[reportReturnType, reportOptionalMemberAccess] - as above


def calling_code() -> list[tuple[CodeExecution, CodeTask | None]]:
    """Return the executions, each with its task, whose code or step is calling. Call it in any thread.

    A cell cannot tell which of its tasks has started a thread, so its task is None.
    """
    tasks = active_task.get(), *(caller for _, _, caller in step_stack.get())
    cells = [(cast("CodeExecution", block), None) for block in blocks.get() if not block.left]
    return [*cells, *((execution_of(task), task) for task in tasks if task)]


def is_replayed_code() -> bool:
    """Return whether the caller is the own code of a workflow or a cell's block, which every replay executes again."""
    loop = asyncio._get_running_loop()  # pyright: ignore[reportPrivateUsage] - None in a thread, instead of an error
    callers = () if step_stack.get() else calling_code()
    return any(task or (loop in (None, code.order.cell_loop) and not is_in_call()) for code, task in callers)


class _OwnRecords:
    """The records of one execution: of a workflow's code, or of a tool call, whose key prefixes their names.

    Attributes:
        steps: its steps, by name.
        fired: its own timers that fire again, by name.
        fired_before: for each timer that fired before a retry, the unsafe steps that were in flight then.
        results: every record that it may receive as a result.
    """

    def __init__(self, writer: Writer, prefix: str, since: int) -> None:
        self._facts = facts = writer.fold.facts
        self._prefix, self._keys = prefix, f"{writer.place.run}.{writer.place.step}."
        turn = writer.place.iteration
        self.steps = self._own(facts.steps)
        self.fired = {
            name: record for name, record in self._own(facts.fired).items() if facts.replays_timeout(record, turn)
        }
        self.fired_before = {
            name.removeprefix(prefix): self._in_flight_at(record.seq)
            for name, record in self._own(facts.fired).items()
            if record.iteration == turn and name not in self.fired
        }
        outcomes = [step.final_record or facts.seen_error(name, since) for name, step in self.steps.items()]
        self.results: list[Record] = [
            *(record for record in outcomes if record is not None),
            *(record for record in self._own(facts.closed).values() if facts.replays_timeout(record, turn)),
            *self._own(facts.answers).values(),
            *self._own(facts.slept).values(),
            *self.fired.values(),
        ]

    def _in_flight_at(self, seq: int) -> list[str]:
        ended = ((name, step.marker, step.final_record) for name, step in self.steps.items())
        return [name for name, start, end in ended if start and end and start.seq < seq < end.seq]

    def _own(self, named: Mapping[str, T]) -> dict[str, T]:
        return {name: value for name, value in named.items() if self._owns(name)}

    def _owns(self, name: str) -> bool:
        name = name.removeprefix(f"approve:{self._keys}@").removeprefix(f"{self._keys}@")  # named after a step's key
        return name.startswith(self._prefix) if self._prefix else not name.startswith((self._keys, "approve:"))

    def marks(self, turn: int) -> Iterator[TimeMark]:
        """Yield the instants at which earlier executions of a turn started calls and received results."""
        facts = self._facts
        questions, timers = self._own(facts.questions).values(), self._own(facts.timers).values()
        starts = (*(step.marker for step in self.steps.values()), *questions, *timers)
        marks = [
            TimeMark(datetime.fromisoformat(record.at), starts_call)
            for starts_call, records in ((True, starts), (False, self.results))
            for record in records
            if record is not None and record.iteration == turn
        ]
        if not marks:
            return
        yield from marks
        yield from (TimeMark(datetime.fromisoformat(timer.wake_at), False) for timer in timers if not timer.limit)
        is_open = any(question.id not in facts.answers and question.id not in facts.closed for question in questions)
        if is_open or any(step.open_child for step in self.steps.values()):
            yield TimeMark(datetime.max.replace(tzinfo=UTC), False)


class StepRequest(NamedTuple):
    """How an execution asked for a step.

    Attributes:
        function: the identity of its function.
        arguments: equal for calls with equal arguments and the same mutable values.
        counter: the key under which it was counted; None for an unsafe step, which is not counted.
    """

    function: str
    arguments: Hashable
    counter: Hashable | None


class MatchedSteps:
    """The state that `StepMatcher` keeps for one execution of a run's code.

    Attributes:
        values: identifies the mutable and unserializable values of its calls.
        shifts: detects that calls which differ only in such values have changed their order.
        first_requests: what identifies the first model request of each adapter's invocation, by its steps' prefix.
        requests: how it asked for each step, by name in the journal.
        first_callers: the task that made a safe call first.
        first_digests: the digest of the first unsafe call with each name and `codec.value_digest`.
        first_variants: the first call with mutable values among equal ones: its name in the journal, and its values.
        mutating: the unsafe calls that have changed an argument or still may, by `argument_objects`.
        finished: the tasks that have received the outcome of each unsafe step.
        runs: the step that records the start of each other run, by the id of that run.
    """

    __slots__ = (
        "finished", "first_callers", "first_digests", "first_requests", "first_variants", "mutating", "requests",
        "runs", "shifts", "values",
    )  # fmt: skip

    def __init__(self, *, in_cell: bool) -> None:
        self.values = MutableValues(in_cell=in_cell)
        self.shifts = ShiftedCalls()
        self.requests: dict[str, StepRequest] = {}
        self.first_requests: dict[str, Hashable] = {}
        self.first_callers: dict[Hashable, CodeTask] = {}
        self.first_digests: dict[tuple[str, str], str] = {}
        self.first_variants: dict[tuple[str, str], tuple[str, Digests]] = {}
        self.mutating: dict[Hashable, StepCall] = {}
        self.finished: dict[str, list[CodeTask]] = {}
        self.runs: dict[str, str] = {}
