"""`WorkflowContext`: what the code of a cell, a workflow or a handler can call durably.

Each method checks the call, has it run by `steps.py`, `parallel.py`, `saga.py` or `questions_and_sleeps.py`, and
decides what becomes of a call that cannot go on: it waits in place, or the run pauses with its code where it stands
(durable/README.md, Waiting).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractContextManager, asynccontextmanager
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from typing import Any, TypeVar, overload

from agentbook import codec
from agentbook.durable import agent_calls, parallel, waits
from agentbook.durable.agent_calls import TheirAgent
from agentbook.durable.code_timers import CodeTimer
from agentbook.durable.execution_context import ExecutionContext
from agentbook.durable.functions import AgentLike, Reconcile, StepCall, Task, check_name, check_unique, step_call
from agentbook.durable.in_flight import running_steps
from agentbook.durable.journal import Journal
from agentbook.durable.parallel import Completed
from agentbook.durable.passes import Branch, Pass, TimeMark, asking, code_of, library
from agentbook.durable.questions_and_sleeps import QuestionsAndSleeps
from agentbook.durable.saga import Saga, SagaHost, Sagas
from agentbook.durable.steps import StepOutcome, Steps
from agentbook.durable.waits import PauseCoordinator, UsageChecks
from agentbook.errors import (
    ConfigError,
    JournalError,
    Parked,
    ResumeHalt,
    Signal,
    StepMismatch,
)
from agentbook.ids import step_key, subject_of
from agentbook.journal.error_outcomes import ErrorTypes
from agentbook.journal.fold import NamedStep
from agentbook.journal.halts import Halted, unpaused_halt
from agentbook.journal.named_records import Asked, NamedRecords
from agentbook.journal.records import Replay, StepRuling
from agentbook.journal.resolutions import StatedOutcome, named_in, resolve_as_holder
from agentbook.journal.writer import Writer

T = TypeVar("T")

_TURNS = 5
"""Turns of the event loop after which a task has begun."""

_OVERDUE = 0.05
"""Seconds after which a time-out fires that is over already: with none, asyncio sets no timer, and none is recorded."""

_ahead_of: ContextVar[tuple[Writer, asyncio.AbstractEventLoop] | None] = ContextVar("ahead_of", default=None)
"""The writer of values that the present code was given before they were stored, and its loop."""


@library
async def leave_run() -> None:
    """Wait until the values are stored that were given to the code which began this task. On any loop.

    Raises as `Writer.append`.
    """
    if (ahead_of := _ahead_of.get()) is None:
        return
    _ahead_of.set(None)  # what this task begins may outlive that run
    writer, loop = ahead_of
    if writer.behind:
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(writer.decide_pending(), loop))


class WorkflowContext:
    """A run whose control flow is plain Python. Lives on the user loop; any number of its calls may run at once.

    Each step, sleep and question is recorded, with its name: run the same code again after a crash, and what is
    recorded is not done again.

    Attributes:
        id: the run's id.
        step_id: the step of the run whose journal this writes.
        iteration: the turn, counted from 0.
        attempt: the attempt of the turn, counted from 1.
        pausing: pauses the run for its calls that wait.
    """

    def __init__(self, journal: Journal, context: ExecutionContext | None = None) -> None:
        place = journal.writer.place
        self.id, self.step_id, self.iteration, self.attempt = place.run, place.step, place.iteration, place.attempt
        self._journal = journal
        self._context = context or ExecutionContext()
        self._checks = UsageChecks(journal, self._context)
        self._named = NamedRecords(journal.writer)
        self._steps = Steps(journal, self._named, self._context, self._changed)
        self._firing: dict[str, asyncio.Task[None]] = {}
        self._pass = self.new_pass()
        self._pass.run = self
        self._pass.timers.expired = self._expired
        shares = self._context.waiting == "pauses" and not self._context.prefix
        self._pass.timers.changed = self._changed
        outer = journal.shared if self._context.prefix else None
        self.pausing = PauseCoordinator(journal, self._steps.in_flight, self._pass.timers, outer)
        if shares:
            journal.shared = self.pausing
        self._waits = QuestionsAndSleeps(journal, self._named, self._context, self.pausing, self._checks, self._asker)
        self._made_sagas: Sagas | None = None

    @property
    def _sagas(self) -> Sagas:
        # Made for the few runs that have some.
        if self._made_sagas is None:
            self._made_sagas = Sagas(
                SagaHost(
                    self._journal, self._named, self._steps, self.pausing, self._context, self._checks, self._call,
                    self._perform, self._halt,
                )
            )  # fmt: skip
        return self._made_sagas

    def new_pass(self, *, since: int = 0) -> Pass:
        """Begin to run the code from its top: it is given again what it was given before.

        Args:
            since: where a new try of a cell begins; 0 where the journal tells.
        """
        facts, place = self._named.facts, self._journal.writer.place
        turn = place.iteration
        within = f"{place.run}.{place.step}."
        prefix = self._context.prefix or None

        def is_mine(name: str) -> bool:
            name = name.removeprefix(f"approve:{within}@").removeprefix(f"{within}@")  # asked under a step's key
            return name.startswith(prefix) if prefix else not name.startswith((within, "approve:"))

        mine = {name: step for name, step in facts.steps.items() if is_mine(name)}
        unasked = {
            name: tuple(step.marker.branch)
            for name, step in mine.items()
            if step.marker is not None and step.marker.iteration == turn and step.may_have_begun
        }
        answered = [step.final_record or facts.seen_error(name, since) for name, step in mine.items()]
        closed = {name: record for name, record in facts.closed.items() if facts.stands(record, turn)}
        named = (facts.answers, closed, facts.slept)
        others = [record for records in named for name, record in records.items() if is_mine(name)]
        recorded = [record.seq for record in (*answered, *others) if record is not None]
        own = self._context.prefix
        own_timers = {
            name: record for name, record in facts.fired.items() if is_mine(name) and facts.stands(record, turn)
        }
        fired = {name.removeprefix(own): record.seq for name, record in own_timers.items()}
        began = datetime.fromisoformat(self._journal.writer.fold.began)
        tried = datetime.fromisoformat(facts.tried_at) if facts.tried_at else None
        questions = [record for name, record in facts.questions.items() if is_mine(name)]
        timers = [record for name, record in facts.timers.items() if is_mine(name)]
        begun = (*(step.marker for step in mine.values()), *questions, *timers)
        marks = [
            TimeMark(datetime.fromisoformat(record.at), begins)
            for begins, records in ((True, begun), (False, (*answered, *others, *own_timers.values())))
            for record in records
            if record is not None and record.iteration == turn
        ]
        marks += [TimeMark(waits.wake_instant(each), False) for each in timers if marks and not each.limit]
        asks = any(each.id not in facts.answers and each.id not in facts.closed for each in questions)
        if marks and (asks or any(step.open_child for step in mine.values())):
            marks.append(TimeMark(datetime.max.replace(tzinfo=UTC), False))
        clock = self._context.clock
        return Pass(recorded, unasked, since=since, fired=fired, clock=clock, began=began, tried=tried, marks=marks)

    def new_try(self) -> Pass:
        """Begin to run the code of a cell, under the same claim as before: failed steps are asked for again."""
        # A run that has ended tries nothing again, so its code is given the errors that it went on from.
        return self.new_pass(since=0 if self._checks.ended else self._journal.writer.fold.upto)

    def code(self) -> AbstractContextManager[None]:
        """What runs in this block is the run's own code, from its top: its tasks are told apart."""
        return code_of(self._pass.root)

    def begin_here(self) -> None:
        """What the present task runs from now on is the run's own code: that of a handler."""
        asking.set(self._pass.root)

    @property
    def _now(self) -> Pass:
        """The pass whose code asks: in a cell, that of its block."""
        branch = asking.get()
        return self._pass if branch is None else branch.of

    def now(self) -> datetime:
        """The time that the code has come to: when the last answer was recorded that it was given, in UTC.

        A replay sees the same, so ask this clock where a loop is to end by the time.
        """
        return self._now.now

    def _asker(self) -> tuple[Pass, Branch]:
        """Return who asks now: the pass, and the branch of its code. To be called before the call is `under_way`."""
        now = self._now
        return now, self._steps.branch(now)

    def key(self, name: str) -> str:
        """The idempotency key of a named step: the same whenever it runs, and no other step's in any book.

        Of several steps with one name it is the first one's; inside the function of one of them, that one's.
        """
        asked = self._context.prefix + name
        running = (each for each in reversed(running_steps(self._journal)) if each.rpartition("·")[0] == asked)
        return self._steps.key(next(running, asked))

    def stream(self, text: str) -> None:
        """Show a text to people who watch now, from the code or from a step's function. It is never recorded.

        Raises:
            UsageError: it is not a text.
        """
        if self._context.turn is not None:
            inside = running_steps(self._journal)
            self._context.turn.preview(text, inside[-1] if inside else "")

    @property
    def fence(self) -> int:
        """The fencing token, as `ToolCall.fence`. Read it inside a step's function: a replay has a higher one."""
        return self._journal.writer.claimed_at

    @overload
    async def step(
        self, name: str, fn: Callable[..., Awaitable[T]], *args: object, replay: Replay = "unsafe",
        timeout: float | None = None, reconcile: Reconcile | None = None, unknown_on: ErrorTypes | None = None,
        failed_on: ErrorTypes | None = None, **kwargs: object,
    ) -> T: ...  # fmt: skip
    @overload
    async def step(
        self, name: str, fn: Callable[..., T], *args: object, replay: Replay = "unsafe",
        timeout: float | None = None, reconcile: Reconcile | None = None, unknown_on: ErrorTypes | None = None,
        failed_on: ErrorTypes | None = None, **kwargs: object,
    ) -> T: ...  # fmt: skip
    async def step(
        self,
        name: str,
        fn: Callable[..., object],
        *args: object,
        replay: Replay = "unsafe",
        timeout: float | None = None,
        reconcile: Reconcile | None = None,
        unknown_on: ErrorTypes | None = None,
        failed_on: ErrorTypes | None = None,
        **kwargs: object,
    ) -> object:
        """Run a function once for the whole run; a recorded step returns its value, and nothing is called.

        Args:
            name: 1 to 200 characters. It may come again with other arguments, which is another step.
            fn: an async function, or a plain one, which runs in a thread.
            args: its arguments, as are `kwargs`.
            replay: ``unsafe``: it is never started again where it may have happened. ``safe``: it may be, in a long
                row of quick ones even after it has returned (see `stored`).
            timeout: seconds after which it is cut: a safe step raises TimeoutError, an unsafe one is unknown.
            reconcile: asked how an unsafe step ended before a person is: ``reconcile(input, key)``.
            unknown_on: exceptions after which it may or may not have happened.
            failed_on: exceptions after which it certainly may run again.

        Returns:
            What it returned, as the journal holds it, typed by its return annotation.

        Raises:
            ConfigError: the call cannot be made; nothing was written.
            ResumeHalt: in a cell: it may or may not have happened, and a person must say which (`Run.resolve`).
                Elsewhere the run waits for that person.
            ToolError: a person said that it failed, and how.
            Exception: whatever it raises. A replay raises it again; only a new try runs the step again.

        Example:
            >>> invoice = await run.step("fetch-invoice", fetch, 42, replay="safe")  # doctest: +SKIP
        """
        call = await self._found(
            lambda: self._call(
                name, fn, args, kwargs, replay=replay, timeout=timeout, reconcile=reconcile, unknown_on=unknown_on,
                failed_on=failed_on,
            )
        )  # fmt: skip
        return await self._perform(call)

    async def stored(self) -> None:
        """Wait until the value of each step that has returned is stored: no crash changes it from then on.

        Only a workflow with ``write_behind=True`` needs this call. Put it right after a safe step whose value leaves
        the run through another safe step, or outside of steps. All other calls wait for the values by themselves.

        Example:
            >>> ticket = await run.step("ticket", new_ticket, replay="safe")  # doctest: +SKIP
            >>> await run.stored()  # doctest: +SKIP
        """
        if self._journal.writer.behind:
            async with self.pausing.under_way():
                await self._journal.writer.decide_pending()

    async def agent(self, name: str, agent: AgentLike | TheirAgent, input: object = None) -> Any:  # noqa: A002 - as in `Book.start`
        """Have an agent answer, as a child of this run: it is cancelled with it, and part of its costs and views.

        After a crash it goes on where it was; once it has answered, it is not asked again. Its questions, approvals and
        halts are settled on this run's handle. A time-out around the call cancels it, and cuts no unsafe tool.

        Args:
            name: 1 to 200 characters. It may come again: each call is a run of its own.
            agent: an `Agent`, or one of Pydantic AI; its own bounds and budget hold.
            input: its first message; any value that can be journaled.

        Returns:
            Its final answer: text, or a value of its `output` type.

        Raises:
            ConfigError: the call cannot be made; nothing was written.
            RunFailed: its run has failed.
            ResumeHalt, RunHalted: in a cell: it needs a person. Elsewhere the run waits for that person.

        Example:
            >>> verdict = await run.agent("review", reviewer, text)  # doctest: +SKIP
        """
        self._checks.not_inside("agent", name)
        call = await self._found(lambda: self._in_journal(agent_calls.agent_call(name, agent, input)))
        return await self._perform(call)

    async def handle_event(
        self, fn: Callable[..., object], args: tuple[object, ...], *, replay: Replay, timeout: float | None
    ) -> tuple[object, NamedStep]:
        """Run the one step of a run that is there for an event: the arguments of the delivery that runs it count.

        Returns:
            Its value, and what is recorded of it.
        """
        call = self._call("event", fn, args, {}, replay=replay, timeout=timeout, is_event=True)
        return await self._perform(call), self._named.facts.steps[call.name]

    def saga(self, name: str = "saga") -> Saga:
        """Steps that are undone together, the latest first, if the block is left by an exception.

        Every unsafe call in the block counts: `run.agent` is compensated through its tools' `compensate`, and
        `run.step` is listed as uncompensated.

        Left without one, it has ended, and is never undone. Left by a halt, a cancellation or an interrupt, it goes on
        when it is entered again.

        Args:
            name: its name; a second one of this name is another saga.

        Raises:
            SagaAborted: it failed, when the block is left; its cause is what failed it.

        Example:
            >>> async with run.saga() as trip:  # doctest: +SKIP
            ...     flight = await trip.do("flight", book_flight, undo=cancel_flight)
            ...     hotel = await trip.do("hotel", book_hotel, flight, undo=cancel_hotel)
        """
        asked = check_name("saga", name)
        time = self._now.branch.count(("saga", asked))
        return Saga(self._sagas, f"{asked}·{time + 1}" if time else asked)

    async def undo_rest(self) -> None:
        """Wait for the sagas that are undone, and fail those that the code did not enter this time. Raises `Paused`."""
        await self._sagas.undo_rest()

    def check_no_open_saga(self) -> None:
        """Raise UsageError if completing the run would leave a saga's effects neither kept nor compensated."""
        if self._made_sagas is not None or any(step.sagas for step in self._named.facts.steps.values()):
            self._sagas.check_none_open()

    @property
    def within_saga(self) -> bool:
        """True while something is to be undone should the run end otherwise than completed."""
        return self._sagas.open

    async def parallel(self, *tasks: Task, limit: int | None = None, return_exceptions: bool = False) -> list[object]:
        """Run several steps at once, all of them to their end.

        Args:
            tasks: the steps.
            limit: how many run at once; None or less than 1 for all.
            return_exceptions: return the error of a failed task in place of its value, instead of raising.

        Returns:
            Their values, in the order of the tasks.

        Raises:
            ConfigError: two tasks share a name; nothing was written.
            ResumeHalt: in a cell: a person must say how one of them ended. The others have ended and are recorded.
            TasksFailed: an ExceptionGroup of every failure: `failed` says which, `values` what the others returned.

        Example:
            >>> checks = await run.parallel(  # doctest: +SKIP
            ...     Task("sanctions", check_sanctions, who, replay="safe"),
            ...     Task("credit", check_credit, who, replay="safe"),
            ... )
        """
        calls = await self._found(lambda: self._calls(tasks))
        now, branch = self._asker()
        async with self.pausing.under_way():
            ends = await self._outcomes(now, branch, calls, lambda: parallel.run_all(self._steps, calls, limit))
            if not return_exceptions or not all(isinstance(end.error, Exception | None) for end in ends):
                parallel.raise_failures(self._steps, calls, ends, self._context.prefix)
            return [
                parallel.step_value(self._steps, call) if end.error is None else end.error
                for call, end in zip(calls, ends, strict=True)
            ]

    async def first_completed(self, name: str, *tasks: Task) -> Completed:
        """Run several steps at once until one has its value. That one wins, now and on every resume.

        Safe losers are cancelled; unsafe ones run to their end, are recorded, and are waited for.

        Returns:
            The winner's name and value.

        Raises:
            ConfigError: there is no task, or two share a name; nothing was written.
            ResumeHalt: in a cell: a person must say how one of them ended.
            TasksFailed: every one failed.
        """
        calls = await self._found(lambda: self._calls(tasks, name))
        now, branch = self._asker()
        group = race, told = self._steps.find_group(self._context.prefix + check_name("race", name), calls, now)
        async with self.pausing.under_way():
            ends = await self._outcomes(
                now, branch, calls, lambda: parallel.race(self._steps, self._named, race, calls, told), group
            )
            winner = parallel.winner_of(self._steps, race)
            if winner is None:
                parallel.raise_failures(self._steps, calls, ends, self._context.prefix)
            call = next((call for call in calls if call.name == winner), None)
            known = self._named.facts.steps.get(str(winner))
            if known is None or known.final_record is None:
                raise ConfigError(f"{name!r} is the name of a recorded step: give the race a name of its own")
            value = codec.decode(known.final_record.value, call.returns if call is not None else None)
            return Completed((call.asked if call else str(winner)).removeprefix(self._context.prefix), value)

    def as_completed(self, name: str, *tasks: Task) -> AsyncIterator[Completed]:
        """Run several steps at once, and go through them in the order in which they end.

        A resumed run sees the same order. What fails is raised at the end, as one `TasksFailed`.

        Raises:
            ConfigError: there is no task, or two share a name; nothing was written.

        Example:
            >>> async for done in run.as_completed("offers", *tasks):  # doctest: +SKIP
            ...     print(done.name, done.value)
        """
        calls, now = self._calls(tasks, name), self._now
        order, told = self._steps.find_group(self._context.prefix + check_name("order", name), calls, now)
        return self._in_order(order, calls, told, now, now.branch)

    async def sleep(self, name: str, seconds: float | timedelta) -> None:
        """Wait durably: a resume waits for the same instant, not once more.

        Outside of a cell the run pauses meanwhile, and the code stays where it is.

        Raises:
            ConfigError: it is more than ten years, or no number; nothing was written.
        """
        now = self._context.clock.now()
        await self._waits.sleep(name, waits.instant_after(name, seconds, now), now)

    async def sleep_until(self, name: str, when: datetime) -> None:
        """Wait durably for an instant. As `sleep`; one without a zone is refused."""
        now = self._context.clock.now()
        await self._waits.sleep(name, waits.checked_instant(name, when, now), now)

    @overload
    async def ask(self, name: str, prompt: str, schema: type[T], *, timeout: float | timedelta | None = ...) -> T: ...
    @overload
    async def ask(
        self, name: str, prompt: str, schema: object = None, *, timeout: float | timedelta | None = ...
    ) -> object: ...
    def ask(
        self, name: str, prompt: str, schema: object = None, *, timeout: float | timedelta | None = None
    ) -> Coroutine[Any, Any, object]:
        """Ask a person, once. The first answer stands.

        Outside of a cell the run pauses until there is one, and the code stays where it is.

        Args:
            name: the question's id, by which it is answered.
            prompt: what to ask.
            schema: what the answer must be: a type, a JSON Schema, or None for anything.
            timeout: seconds for which to wait; None for ever. An answer that comes later is refused.

        Raises:
            ConfigError: the question cannot be asked; nothing was written.
            TimeoutError: there was no answer in time.
            ValueError: the recorded answer is not what the question asks for.
        """
        # No coroutine of its own: thousands may stand in one.
        return (
            self._waits.ask(name, prompt, schema)
            if timeout is None
            else self._ask_within(timeout, name, prompt, schema)
        )

    async def _ask_within(self, timeout: float | timedelta, name: str, prompt: str, schema: object) -> object:
        limit = asyncio.timeout(waits.seconds_of(f"the time for question {name!r}", timeout))
        try:
            async with limit:
                return await self._waits.ask(name, prompt, schema)
        except TimeoutError:
            if not limit.expired():
                raise
            raise TimeoutError(f"nobody has answered {name!r} in time") from None

    @asynccontextmanager
    async def timeout(
        self, name: str, seconds: float = 0, *, minutes: float = 0, hours: float = 0, days: float = 0
    ) -> AsyncGenerator[None]:
        """Bound what is done within a block. Its end is fixed when the block is entered, whatever dies meanwhile.

        Raises:
            ConfigError: that is no time, or more than ten years.
            TimeoutError: the time is over, when the block is left.

        Example:
            >>> async with run.timeout("decide", days=3):  # doctest: +SKIP
            ...     agreed = await run.ask("agreed", "Refund it?", bool)
        """
        length = timedelta(seconds=seconds, minutes=minutes, hours=hours, days=days)
        waits.seconds_of(f"time-out {name!r}", length)
        left = await self._waits.set_limit(*self._asker(), name, length)
        async with asyncio.timeout(max(left, _OVERDUE)):
            yield

    async def resolve(self, subject: str, answer: StatedOutcome, *, min_age: float | None = None) -> None:
        """Say how one of this run's steps ended, under the claim that holds it.

        Args:
            subject: the step's key, as the halt says it, or its name.

        Raises:
            NotHalted, HaltInFlight, HaltTooYoung, AlreadyResolved: as `Run.resolve`.
        """
        subject = subject_of(subject, self.id)
        name = next((name for name, step in self._named.facts.steps.items() if step.marker and step.key == subject), "")
        name = name or self._context.prefix + subject
        key = step_key(self.id, self.step_id, name)
        flying = name in self._steps.in_flight
        await resolve_as_holder(self._journal.writer, key, answer, under_way=flying, min_age=min_age)

    async def rule(self, ruling: StepRuling) -> None:
        """Record how changed code goes on with a step, under the claim that holds the run."""
        await self._journal.writer.append(named_in(self._journal.writer.fold, ruling))
        self._steps.learn_names()

    async def idle(self) -> None:
        """Wait until no call of this run is under way and every function has ended.

        Raises:
            Paused: one of them could not go on, and the run is paused for it.
        """
        if len(self._pass.alive) > 1:
            for _ in range(_TURNS):
                await asyncio.sleep(0)  # a task that the code has just begun has asked for nothing yet
        await self.pausing.ended()
        self._pass.over = True

    async def land(self) -> None:
        """Let no call begin, end those that wait, and wait until every running step has ended and is recorded."""
        self._close()
        while self._steps.in_flight:
            await next(iter(self._steps.in_flight.values())).wait_ended()

    async def cut(self) -> None:
        """Let no call begin, end those that wait, and stop every running step once what is known of it is recorded."""
        self._close()
        await self._steps.cut()

    def _close(self) -> None:
        self._pass.over = True
        self.pausing.close()

    async def _found(self, find: Callable[[], T]) -> T:
        """Return what the journal has of a call. Changed code stops here until a person says what is meant."""
        while True:
            try:
                return find()
            except StepMismatch as mismatch:
                if self._waits.mode != "pauses" or self._journal.keeper is None:
                    raise
                async with self.pausing.under_way():
                    await self.pausing.wait(Parked(self.id, f"{type(mismatch).__name__}: {mismatch}"))

    async def _perform(self, call: StepCall) -> object:
        now, branch = self._asker()
        # Only the workflow's own code, with no other task alive: an unstored value has no place in the replay order.
        behind = self._journal.writer.writes_behind and asking.get() is now.root and now.alone

        async def run() -> list[StepOutcome]:
            if call.agent is not None:
                return [await agent_calls.outcome(self._steps, self.pausing, call, now, self._waits.mode)]
            return [await self._steps.run(call, behind=behind)]

        told = False
        try:
            async with self.pausing.under_way():
                (ended,) = await self._outcomes(now, branch, [call], run)
                told = True
                if ended.error is not None:
                    raise ended.error
                return parallel.step_value(self._steps, call)
        except asyncio.CancelledError:
            if not told and call.replay == "safe" and self._context.waiting != "in_place":
                # Given up, as by a time-out, maybe without a record: asked for again, it is the same one, or a replay
                # would take the one for the other.
                self._steps.take_back(branch, [call])
            raise

    async def _outcomes(
        self, now: Pass, branch: Branch, calls: Sequence[StepCall], run: Callable[[], Awaitable[list[StepOutcome]]],
        group: tuple[str, Asked] | None = None,
    ) -> list[StepOutcome]:  # fmt: skip
        """Run steps until a branch may be given how each ended. Where that is unknown, the run waits for a person.

        Args:
            group: as for `Steps.take_back`.

        Raises:
            Signal, JournalError: the journal's own trouble, which comes first.
            ResumeHalt: nobody keeps the code while it waits.
        """
        replays = [call.replay for call in calls]
        if now.given_up and "unsafe" in replays:
            await self._waits.stand(now, branch)
        whole = group is None and "safe" not in replays and not (calls and calls[0].agent)
        task = asyncio.current_task()
        assert task is not None, "it is awaited in a task"
        cancelled = task.cancelling()
        try:
            if calls and self._named.facts.fired:
                await self._waits.give_up_again(calls[0].name, whole=whole)
            while True:
                ends = await run()
                if len(ends) == 1 and ends[0].record is not None:
                    break
                used_up = [end.error for end in ends if isinstance(end.error, Parked) and end.error.over is not None]
                if used_up and self._waits.mode == "pauses":
                    await self.pausing.wait(used_up[0])
                    continue
                parallel.failures(ends)
                if not parallel.halts(ends):
                    break
                await self._halted(branch, calls, ends, group)
            await self._give(now, branch, ends, whole=whole)
        finally:
            if calls and task.cancelling() > cancelled:
                self._waits.give_up(now, branch, calls[0].name)
        # A time-out that came meanwhile ends the code's next call.
        branch.overdue = task.cancelling() > cancelled
        return ends

    async def _halted(
        self, branch: Branch, calls: Sequence[StepCall], ends: Sequence[StepOutcome], group: tuple[str, Asked] | None
    ) -> None:
        """Wait until a person has said how steps ended. Raises as `_halt`."""
        halted = parallel.halts(ends)
        try:
            await self._halt(halted, next((end.error for end in ends if end.halted is halted[0]), None))
        except ResumeHalt:
            self._steps.take_back(branch, calls, group)
            raise

    async def _give(self, now: Pass, branch: Branch, ends: Sequence[StepOutcome], *, whole: bool = False) -> None:
        """Wait until a branch may be given how some steps ended, and remember which errors it knows.

        Args:
            whole: wait to the end, although a time-out or a sibling cancels the branch.
        """
        last = ends[0] if len(ends) == 1 else max(ends, key=lambda end: end.seq, default=StepOutcome())
        given = not last.seq
        if given and last.at:
            now.passed(datetime.fromisoformat(last.at))  # it is stored behind the run
            _ahead_of.set((self._journal.writer, asyncio.get_running_loop()))
        while not given:
            try:
                await now.turn(last.seq, last.at)
                given = True
            except asyncio.CancelledError:
                if not whole or self._journal.stopped:
                    raise
        for end in ends:
            if end.error is not None and end.seq:
                now.told(end.seq, branch)

    def _call(
        self, name: str, function: Callable[..., object], args: tuple[object, ...], kwargs: dict[str, object], *,
        replay: Replay = "unsafe", timeout: float | None = None, reconcile: Reconcile | None = None,
        unknown_on: ErrorTypes | None = None, failed_on: ErrorTypes | None = None, saga: str | None = None,
        is_event: bool = False,
    ) -> StepCall:  # fmt: skip
        call = step_call(
            name, function, args, kwargs, prefix=self._context.prefix, replay=replay, timeout=timeout,
            reconcile=reconcile, unknown_on=unknown_on, failed_on=failed_on, saga=saga, is_event=is_event,
            in_cell=self._context.waiting == "in_place",
        )  # fmt: skip
        if replay == "unsafe":
            self._checks.not_inside("unsafe step", name)
        return self._in_journal(call)

    def _in_journal(self, call: StepCall) -> StepCall:
        now, name = self._now, call.asked.removeprefix(self._context.prefix)
        try:
            call = self._steps.find(call, now)
        except StepMismatch:
            self._checks.not_ended()
            raise
        if self._made_sagas is not None:
            call = self._made_sagas.enlist(call)
        if call.name in running_steps(self._journal):
            raise ConfigError(f"step {name!r} is asked for within its own function, and would wait for itself")
        step = self._named.facts.steps.get(call.name)
        recorded = step is not None and (
            step.final_record or self._named.facts.seen_error(call.name, call.since, call.went_on)
        )
        if not recorded and self._named.facts.failed.keys().isdisjoint(call.sagas):
            self._checks.not_ended()
        return call

    def _calls(self, tasks: Sequence[Task], *others: str) -> list[StepCall]:
        if others and not tasks:
            raise ConfigError(f"{others[0]!r} has no task")
        check_unique([*(task.name for task in tasks), *others])
        return [self._call(task.name, task.function, task.args, task.kwargs, replay=task.replay) for task in tasks]

    async def _in_order(
        self, name: str, calls: list[StepCall], told: Asked, now: Pass, branch: Branch
    ) -> AsyncIterator[Completed]:
        ends: list[StepOutcome] = []
        given: set[str] = set()
        order = parallel.in_order(self._steps, self._named, name, calls, ends, told)
        while True:
            # Not under way while the caller's own code runs, which may never come back for more.
            async with self.pausing.under_way():
                done = await anext(order, None)
                if done is None and parallel.halts(ends):
                    parallel.failures(ends)
                    await self._halted(branch, calls, ends, (name, told))
                    ends.clear()
                    order = parallel.in_order(self._steps, self._named, name, calls, ends, told)
                    continue
                if done is None:
                    await self._give(now, branch, ends)
                    parallel.raise_failures(self._steps, calls, ends, self._context.prefix)
                    return
                if done.name in given:
                    continue
                given.add(done.name)
                record = self._named.facts.steps[done.name].final_record
                assert record is not None, "it has a value"
                await now.turn(record.seq, record.at)
            yield Completed(done.asked.removeprefix(self._context.prefix), parallel.step_value(self._steps, done))

    def _changed(self) -> None:
        self.pausing.changed()

    def _expired(self, timer: CodeTimer) -> None:
        """Record that a timer of the code's own fires, and then let it.

        Where nothing durable is under way, and no other task or timer is there, it could overtake nothing.
        """
        if timer.name in self._firing:
            return  # it came due while the run was pausing, and once more now that it goes on
        now = self._pass
        alone = len(now.alive) == len(now.timers) == 1 and self.pausing.quiet
        if not (now.caught_up or self.pausing.live or (alone and timer.sleeps)) and now.timers.put_off(timer):
            return
        if alone:
            timer.fire()
            return
        firing = self._firing[timer.name] = asyncio.create_task(self._fire(timer))
        firing.add_done_callback(lambda _: self._firing.pop(timer.name))

    async def _fire(self, timer: CodeTimer) -> None:
        if not (self._journal.stopped or self._pass.over):  # else the code only cleans up
            try:
                async with self.pausing.under_way():
                    fired = await self._named.store_fired(code=self._context.prefix + timer.name)
                    await self._pass.fire(timer, fired.seq, fired.at)
            except (Signal, JournalError):
                pass  # the run has ended here: the code's next call is told why
            return
        timer.fire()
        self.pausing.changed()

    async def _halt(self, halted: tuple[Halted, ...], why: BaseException | None) -> None:
        """Wait until a person has said how some calls ended.

        Raises:
            ResumeHalt: in a cell and in a tool; elsewhere if nobody keeps the code.
        """
        nested = bool(running_steps(self._journal))
        if self._waits.mode == "pauses" and not nested:
            await self.pausing.wait(*(unpaused_halt(each, brief=True) for each in halted))
            return
        if self._waits.mode == "pauses":
            for each in halted:
                self.pausing.add_nested_halt(each)
        raise unpaused_halt(halted[0], book=self._journal.writer.book) from why
