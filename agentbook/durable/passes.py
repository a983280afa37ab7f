"""A pass: user code that runs from its top, and what it has asked for until now.

After a crash, or once a wait is over in another process, the code of a workflow runs from its top again. Three rules
make that safe for plain Python, with loops, ``try`` and tasks (durable/README.md, "What the code saw, it sees again"):

- **A name may come again.** A call is known by its name and arguments; equal ones by the order in which their branch
  asks for them. So a loop charges each customer, and a polling loop polls.
- **What was done is asked for again.** New unsafe work is refused while something unsafe is recorded that only the
  same branch could still ask for: the code has changed, and might do the same under another name.
- **Answers come one at a time, in the journal's order**, live as well as in a replay. So the first of two answers is
  the first one each time. That holds for the code's own timers, too: when one fires, that is recorded first.

A *branch* is one task of the code. `UserLoop` tells who began whom, and whose timers are whose.
"""

from __future__ import annotations

import asyncio
import bisect
import contextvars
import functools
import heapq
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Generator, Hashable, Iterable, Mapping
from contextlib import suppress
from contextvars import Context, ContextVar
from datetime import datetime, timedelta
from itertools import count
from typing import TYPE_CHECKING, Any, NamedTuple, ParamSpec, Protocol, TypeVar
from weakref import WeakKeyDictionary, WeakSet

from agentbook import system
from agentbook.clock import Clock, SystemClock
from agentbook.durable.code_timers import CodeTimer, CodeTimers
from agentbook.durable.held_values import LooseValues

if TYPE_CHECKING:
    from agentbook.durable.context import WorkflowContext

T = TypeVar("T")
P = ParamSpec("P")

_TURNS = 12
"""Turns of the loop after which code that was given an answer has asked for what it does next: as deep as groups in
groups usually go."""

_clock = count(1)

asking: ContextVar[Branch | None] = ContextVar("asking", default=None)
"""The branch whose own code runs now; None in our code, in the functions of steps, and outside of runs."""


class Branch:
    """One task of a pass.

    Attributes:
        of: the pass.
        path: which task began it, as numbers in the order in which each began its tasks; empty for the first one.
        above: the branch that began it.
        born: when it began, and `ended`, when it ended, on a clock that counts such events.
        counts: how often it has asked for each call, with who began it.
        overdue: True if it was cancelled while an unsafe step was under way, which was done to its end all the same.
    """

    __slots__ = ("_begun", "_timers", "above", "born", "counts", "ended", "of", "overdue", "path")

    def __init__(self, of: Pass, path: tuple[int, ...] = (), above: Branch | None = None) -> None:
        self.of = of
        self.path = path
        self.above = above
        self.born = next(_clock)
        self.ended: int | None = None
        self._begun = 0
        self._timers = 0
        self.overdue = False
        self.counts: Counter[Hashable] = Counter(above.counts if above is not None else ())

    def next_timer(self) -> str:
        """The name of a timer that its code sets now: the branch's path, and how many it has set."""
        self._timers += 1
        return f"{'.'.join(map(str, self.path))}:{self._timers}"

    def begin(self) -> Branch:
        """A branch that this one begins."""
        self._begun += 1
        branch = Branch(self.of, (*self.path, self._begun), self)
        self.of.alive[branch.path] = branch
        return branch

    def end(self, _: object = None) -> None:
        """Its task has ended: who began it counts on from here."""
        self.ended = next(_clock)
        self.of.alive.pop(self.path, None)
        if self.above is not None:
            self.above.counts |= self.counts
        self.of.changed()

    def count(self, what: Hashable) -> int:
        """How often it has asked for this before."""
        before = self.counts[what]
        self.counts[what] += 1
        return before

    def line(self) -> Iterable[Branch]:
        """It and those above it."""
        branch: Branch | None = self
        while branch is not None:
            yield branch
            branch = branch.above

    def knows(self, told: Branch) -> bool:
        """True if it may know what another branch was told.

        Who was told knows it, and what that one has begun; once it has ended, who began it knows it, too, and what was
        begun there since.
        """
        mine = list(self.line())
        if told in mine:
            return True
        while told.ended is not None and told.above is not None:
            ended, told = told.ended, told.above
            if told is self:
                return True
            below = next((each for each in mine if each.above is told), None)
            if below is not None:
                return below.born > ended
        return False


class Times:
    """The recorded calls of one kind, by what code asks for, and the names that the journal has for them."""

    __slots__ = ("_names", "_taken")

    def __init__(self, recorded: Iterable[tuple[str, str, str | None]]) -> None:
        """Of a journal.

        Args:
            recorded: of each call the name in the journal, the one that the code asks by, and a digest of what it asks
                for; None where version 1 did not record that.
        """
        self._names: dict[tuple[str, str | None], list[str]] = {}
        # Names that are taken, each with the newest time that is named after it.
        self._taken: dict[str, int] = {}
        for name, asked, args in recorded:
            self._names.setdefault((asked, args), []).append(name)
            self._taken[name] = 1

    def __contains__(self, what: tuple[str, str]) -> bool:
        return bool(self._names.get(what))

    def is_taken(self, name: str) -> bool:
        """Return whether a call has this name in the journal."""
        return name in self._taken

    def known(self, asked: str, args: str | None) -> list[str]:
        """The journal's names for equal calls, in the order in which they were asked for first."""
        names = self._names.setdefault((asked, args), [])
        if not names and (untold := self._names.get((asked, None))):
            names.append(untold.pop(0))
        return names

    def add(self, asked: str, args: str) -> str:
        """A name for one more: the one that the code asks by, where no other call has it."""
        name, time = asked, self._taken.get(asked, 0)
        while name in self._taken:
            time += 1
            name = f"{asked}·{time}"
        self._taken[asked], self._taken[name] = time or 1, 1
        self._names.setdefault((asked, args), []).append(name)
        return name


class code_of:  # noqa: N801 - used as a function
    """A block in which what runs is a branch's own code. A class: thousands may stand in one."""

    __slots__ = ("_before", "_branch")

    def __init__(self, branch: Branch) -> None:
        self._branch = branch
        self._before: Branch | None = None

    def __enter__(self) -> None:
        self._before = asking.get()
        asking.set(self._branch)

    def __exit__(self, *_: object) -> None:
        asking.set(self._before)


def library(method: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Mark a method that a run's code calls, and that is not its code: tasks and timers in it are no branch's."""

    @functools.wraps(method)
    async def call(*args: P.args, **kwargs: P.kwargs) -> T:
        branch = asking.get()
        if branch is None:
            return await method(*args, **kwargs)
        asking.set(None)
        try:
            return await method(*args, **kwargs)
        finally:
            asking.set(branch)

    return call


def told_of(name: str, asked: str, branch: Branch) -> dict[str, object]:
    """How the record of a call says who has asked for it, where that is not plain."""
    told: dict[str, object] = {} if name == asked else {"asked": asked}
    return told | ({"branch": list(branch.path)} if branch.path else {})


class CellTasks:
    """The tasks of a cell, whose loop is its kernel's. To be made and asked there.

    Attributes:
        loop: that loop.
        all_known: False while a task may be there that has asked for nothing yet.
    """

    def __init__(self, first: asyncio.Task[Any] | None, *, replays: bool) -> None:
        self.loop = asyncio.get_running_loop()
        self.all_known = True
        self._first = first
        # Only a replay needs `all_known`, and a web service has thousands of tasks.
        self._others = WeakSet(asyncio.all_tasks()) if replays else None
        self._branches: WeakKeyDictionary[asyncio.Task[Any], Branch] = WeakKeyDictionary()

    def branch_of(self, task: asyncio.Task[Any] | None, root: Branch) -> Branch:
        """Return the branch of a task; a new one of `root` for one that asks for the first time."""
        if task is None or task is self._first:
            self.all_known = self._others is None or self._others.issuperset(asyncio.all_tasks())
            return root
        self.all_known = False
        branch = self._branches.get(task)
        if branch is None:
            branch = self._branches[task] = root.begin()
            task.add_done_callback(branch.end)
        return branch


class TimeMark(NamedTuple):
    """An instant at which the journal knows where the code was: a call began then, or else it ended."""

    at: datetime
    begins: bool


class GivenUp(NamedTuple):
    """A call of a cell that was cancelled, by its name in the journal; the branch that knows it; the pass's age."""

    name: str
    branch: Branch
    waited: float


class Pass:
    """One run of user code from its top.

    Attributes:
        run: what its code calls; None for the block of a cell.
        alive: its branches under way, by path.
        unasked: the unsafe calls that are recorded and not asked for yet, each with the path of its branch.
        since: where it began in the journal of a cell, which begins a new try each time it runs; 0 elsewhere.
        now: the time of the last answer that the code was given.
        over: True once the code has ended, and all that it began: it has no run any more.
        timers: those that its code has set itself.
        given_up: the calls of a cell that its time-outs have come upon, while nothing stands on that.
        work: of each step that it has asked for, by its name in the journal: its function, and its loose values.
    """

    __slots__ = (
        "_began",
        "_born",
        "_cell",
        "_clock",
        "_errors",
        "_fired",
        "_given",
        "_giving",
        "_left",
        "_loose",
        "_marks",
        "_moves",
        "_tried",
        "_waiting",
        "_within",
        "alive",
        "given_up",
        "now",
        "over",
        "root",
        "run",
        "since",
        "timers",
        "unasked",
        "work",
    )  # fmt: skip

    def __init__(
        self, recorded: Iterable[int] = (), unasked: Mapping[str, tuple[int, ...]] | None = None, *, since: int = 0,
        fired: Mapping[str, int] | None = None, clock: Clock | None = None, began: datetime | None = None,
        tried: datetime | None = None, marks: Iterable[TimeMark] = (),
    ) -> None:  # fmt: skip
        """Of a journal.

        Args:
            recorded: the sequences of what the code may be answered with.
            fired: the code's own timers that have fired, by name, each with the sequence of the record that says so.
            clock: by which its timers are set.
            began: when the code began to run for the first time; None if it does now.
            tried: when a new try of it began; None if there was none.
            marks: when earlier passes began and ended their calls.
        """
        clock = clock or SystemClock()
        self.alive: dict[tuple[int, ...], Branch] = {}
        self.unasked = dict(unasked or {})
        self.since = since
        self.run: WorkflowContext | None = None
        self.over = False
        self.root = self.alive[()] = Branch(self)
        self.now = began or clock.now()
        self.timers = CodeTimers(clock)
        self.given_up: tuple[GivenUp, ...] = ()
        self.work: dict[str, tuple[str, Hashable]] = {}
        self._clock = clock
        self._began, self._born = clock.now(), time.monotonic()
        self._marks = tuple(sorted(marks))
        self._tried = max(tried or self.now, self._marks[0].at if self._marks else self.now)
        self._fired = dict(fired or {})
        self._within: dict[str, Branch] = {}
        self._cell: CellTasks | None = None
        self._left = sorted((*recorded, *self._fired.values()))
        self._given: dict[int, None] = {}
        self._errors: list[tuple[int, Branch]] = []
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []
        self._loose: LooseValues | None = None
        self._moves = 0
        self._giving: asyncio.Task[None] | None = None

    @property
    def loose(self) -> LooseValues:
        """Tells apart what its calls bring along, and the journal does not know them by."""
        self._loose = self._loose or LooseValues(in_cell=self._cell is not None)
        return self._loose

    @property
    def age(self) -> float:
        """Seconds since it began."""
        return time.monotonic() - self._born

    @property
    def branch(self) -> Branch:
        """The branch that asks now."""
        now = asking.get()
        return now if now is not None and now.of is self else self.root

    def branch_of(self, task: asyncio.Task[Any] | None) -> Branch:
        """The branch of a task of another loop, a cell's, which tells nobody who began whom. To be called there."""
        if self._cell is None:
            self._cell = CellTasks(task, replays=bool(self._left))
        return self._cell.branch_of(task, self.root)

    @property
    def agents(self) -> Branch:
        """What counts the calls of agents, whichever branch makes them."""
        return self.within("")

    def within(self, step: str) -> Branch:
        """What stands for the function of a step that asks for steps of its own: it may not run in the next pass."""
        return self._within.setdefault(step, Branch(self))

    def told(self, seq: int, branch: Branch) -> None:
        """A branch is given the error of a record, or its time-out, or has given up what that closes."""
        self._errors.append((seq, branch))

    def was_told(self, seq: int) -> bool:
        """True if the code was given the error of a record."""
        return any(told == seq for told, _ in self._errors)

    def known_errors(self, branch: Branch) -> list[int]:
        """The errors that a branch may know of: what it does now stands on them."""
        return [seq for seq, told in self._errors if branch.knows(told)]

    def left_behind(self, branch: Branch) -> str | None:
        """A recorded unsafe call that only this branch could still ask for, now that it asks for something new."""
        for name, path in self.unasked.items():
            while path not in self.alive:
                path = path[:-1]
            if self.alive[path] is branch:
                return name
        return None

    def changed(self) -> None:
        """The code has come further."""
        self._moves += 1

    @property
    def alone(self) -> bool:
        """True if nothing else of the code could be given anything first."""
        return len(self.alive) == 1 and not self.timers and self._giving is None

    async def turn(self, seq: int, at: str = "") -> None:
        """Wait until the answer of a record may be given. To be called where `asking` is None.

        Args:
            at: when it was recorded.
        """
        self.changed()
        if self.alone and (self._cell is None or self._cell.all_known or not self._has_earlier(seq)):
            self._is_given(seq)
        else:
            await self._turn_of(seq)
        if at:
            self.passed(datetime.fromisoformat(at))

    def set_timer(
        self, branch: Branch, loop: UserLoop, when: float, work: Callable[..., object], args: tuple[Any, ...],
        context: Context | None,
    ) -> CodeTimer:  # fmt: skip
        """Set a timer of a branch's own code. One that has fired before does so at the same place again."""
        name = branch.next_timer()
        seq = self._fired.pop(name, None)
        context = contextvars.copy_context() if context is None else context
        sleeps = getattr(work, "__module__", None) == "asyncio.futures"  # `asyncio.sleep` only completes a future
        due = self.code_time(around_calls=not sleeps) + timedelta(seconds=when - loop.time())
        timer = CodeTimer(name, due, when, functools.partial(context.run, work, *args), loop)
        timer.branch, timer.sleeps = branch, sleeps
        self.timers.add(loop, timer, recorded=seq is not None)
        if seq is not None:
            self._turn_of(seq).add_done_callback(lambda _: self._fire(timer, seq))
        return timer

    async def fire(self, timer: CodeTimer, seq: int, at: str) -> None:
        """Let a timer fire, once it is the turn of the record that says so."""
        await self.turn(seq, at)
        self._fire(timer, seq)

    def _fire(self, timer: CodeTimer, seq: int) -> None:
        if not timer.cancelled() and isinstance(timer.branch, Branch):
            self.told(seq, timer.branch)
        timer.fire()

    def passed(self, instant: datetime) -> None:
        """The code has slept until an instant."""
        self.now = max(self.now, instant)

    @property
    def caught_up(self) -> bool:
        """True once the code has come further than any earlier pass."""
        reached = max(self.now, self._tried)
        return not self._marks or reached >= min(self._began, self._marks[-1].at)

    def code_time(self, *, around_calls: bool = True) -> datetime:
        """Return the instant from which a timer counts that the code sets now: in a replay, when it was here before.

        Args:
            around_calls: whether it is a time-out, which was set right before the next call began.
        """
        if self.caught_up:
            return self._clock.now()
        reached = max(self.now, self._tried)
        following = self._marks[bisect.bisect_right(self._marks, TimeMark(reached, True))]
        return following.at if following.begins and around_calls else reached

    def _turn_of(self, seq: int) -> asyncio.Future[None]:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiting, (seq, self._moves, future))
        self._moves += 1
        if self._giving is None:
            # In a context of our own: this task is no branch of the code.
            self._giving = contextvars.Context().run(asyncio.create_task, self._give_all())
        return future

    async def _give_all(self) -> None:
        """Give what is waited for, the earliest first, each once the code has gone on from the one before.

        What is recorded earlier holds up the others only until the code rests: it may never ask for it.
        """
        try:
            while self._waiting:
                rests = await self._rests()
                seq, _, future = self._waiting[0]
                if self._has_earlier(seq) and not rests:
                    continue
                heapq.heappop(self._waiting)
                self._is_given(seq)
                if not future.done():
                    future.set_result(None)
                self.changed()
        finally:
            self._giving = None

    def _is_given(self, seq: int) -> None:
        if self._left:  # else all that was recorded is given: a long run need not remember what
            self._given[seq] = None

    def _has_earlier(self, seq: int) -> bool:
        """True if the code may still be given something that was recorded before."""
        while self._left and self._left[0] in self._given:
            heapq.heappop(self._left)
        return bool(self._left) and self._left[0] < seq

    async def _rests(self) -> bool:
        """True if the code has asked for nothing new for some turns of its loop."""
        before = self._moves
        await _turns()
        if self._cell is not None:
            # What was given goes to the cell's loop now, and what it asks for then comes back before this does.
            await _turns_of(self._cell.loop)
            await _turns()
        return before == self._moves


async def _turns() -> None:
    for _ in range(_TURNS):
        await asyncio.sleep(0)


async def _turns_of(loop: asyncio.AbstractEventLoop) -> None:
    """Wait for as many turns of a loop of another thread; not if that has stopped."""
    here, over = asyncio.get_running_loop(), asyncio.Event()

    def turn(left: int) -> None:
        with suppress(RuntimeError):  # one of the loops is closed
            if left:
                loop.call_soon(turn, left - 1)
            else:
                here.call_soon_threadsafe(over.set)

    with suppress(RuntimeError):
        loop.call_soon_threadsafe(turn, _TURNS)
    while not over.is_set() and loop.is_running():
        with suppress(TimeoutError):
            await asyncio.wait_for(over.wait(), 0.1)


if TYPE_CHECKING:
    _Loop = asyncio.SelectorEventLoop
else:
    _Loop = getattr(asyncio, system.EVENT_LOOP)


class Code(Protocol):
    """Code of a run.

    Attributes:
        over: True once it has ended.
    """

    over: bool


class UserLoop(_Loop):
    """The event loop that user code runs on: it tells the branches of a pass apart, and whose timers are whose."""

    def __init__(self) -> None:
        super().__init__()
        self.set_task_factory(branch_off)
        self._code_tasks: WeakKeyDictionary[asyncio.Task[Any], Code] = WeakKeyDictionary()

    def call_at(
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Set a timer; that of a run's own code is kept with its pass."""
        branch = asking.get()
        if branch is None or branch.of.over:
            return super().call_at(when, callback, *args, context=context)
        return branch.of.set_timer(branch, self, when, callback, args, context)

    def keep(self, task: asyncio.Task[Any], code: Code) -> None:
        """Leave a task of a run's code alone when the loop closes, unless that code is over by then."""
        self._code_tasks[task] = code
        task.add_done_callback(self._code_tasks.pop)  # the code refers to its task, so it would never go by itself

    def standing(self) -> set[asyncio.Task[Any]]:
        """Return the tasks of code that is not over: it may stand in a wait."""
        return {task for task, code in self._code_tasks.items() if not code.over}

    def call_really_at(self, when: float, callback: Callable[[], object]) -> asyncio.TimerHandle:
        """Set a timer of our own, whoever's code sets it: what it begins is no branch of that code."""
        context = contextvars.copy_context()
        context.run(asking.set, None)
        return super().call_at(when, callback, context=context)


def branch_off(
    loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T] | Generator[Any, None, T], **options: Any
) -> asyncio.Task[T]:
    """Make a task; one that a branch begins is a branch of its own."""
    context: contextvars.Context | None = options.pop("context", None)
    above = asking.get() if context is None else context.get(asking)
    if above is None:
        return asyncio.Task(work, loop=loop, context=context, **options)
    context = contextvars.copy_context() if context is None else context
    branch = above.begin()
    context.run(asking.set, branch)
    task = asyncio.Task(work, loop=loop, context=context, **options)
    if isinstance(loop, UserLoop):
        loop.keep(task, above.of)
    task.add_done_callback(branch.end)
    return task
