"""`WorkflowContext`: the durable calls that the code of a cell, a workflow or a handler can make.

A step is identified here, and then takes the path in `call_path.py`. Other calls go to `parallel.py`, `saga.py` or
`questions_and_sleeps.py`. A blocked call waits in place or the run pauses (internals/calls.md, Waiting).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from contextvars import Context
from datetime import datetime, timedelta
from typing import Any, TypeVar, cast, overload

from agentbook.base import codec
from agentbook.base.errors import (
    AlreadyDone,
    ConfigError,
    HaltSignal,
    JournalError,
    ResumeHalt,
    RunCancelledError,
    RunFailed,
    RunHalted,
    SagaAborted,
    Signal,
    StepMismatch,
)
from agentbook.base.ids import step_key
from agentbook.base.wrappers import ForeignAgent
from agentbook.durable.calls.effect_keys import Busy
from agentbook.durable.calls.effect_naming import Once
from agentbook.durable.calls.gate import ForkDiverged
from agentbook.durable.calls.named import agent_calls, parallel, reruns
from agentbook.durable.calls.named.parallel import Completed
from agentbook.durable.calls.named.questions_and_sleeps import (
    QuestionsAndSleeps,
    checked_instant,
    instant_after,
    seconds_of,
)
from agentbook.durable.calls.named.saga import Saga, Sagas
from agentbook.durable.calls.named.step_functions import (
    Reconcile,
    StepCall,
    StepOnUnknown,
    StepOptions,
    Task,
    check_name,
    check_unique,
    editable,
    named_arguments,
    step_call,
)
from agentbook.durable.calls.named.step_matching import StepMatcher, take_back
from agentbook.durable.calls.named.step_tasks import HeldStep, StepOutcome
from agentbook.durable.calls.named.steps import Steps
from agentbook.durable.calls.pausing import PauseCoordinator, UsageChecks
from agentbook.durable.calls.positional.turn_journal import TurnJournal
from agentbook.durable.calls.provenance import ChangeWarnings
from agentbook.durable.calls.replay.code_execution import (
    CodeExecution,
    RaisedError,
    calling_code,
    execution_behind,
    execution_of,
)
from agentbook.durable.calls.replay.code_tasks import CodeTask, active_task, logical_time, running_steps
from agentbook.durable.calls.replay.code_timers import CodeTimer
from agentbook.durable.calls.run_services import NO_SERVICES, AgentLike, RunServices
from agentbook.durable.calls.tool_call_types import halt_for_other_run
from agentbook.durable.journal.approval_requests import approval_id, approval_prompt
from agentbook.durable.journal.error_locations import remember_user_line
from agentbook.durable.journal.error_outcomes import ErrorTypes
from agentbook.durable.journal.fold import NamedStep
from agentbook.durable.journal.records import Answer, Mismatch, Observed, Replay, StepAbandoned
from agentbook.durable.journal.unknown_outcomes import Halted, unpaused_halt
from agentbook.durable.journal.workflow_records import Metadata, NamedRecords

T = TypeVar("T")

RUN_ENDINGS = (RunFailed, SagaAborted, RunCancelledError)
"""The errors of a wait for a run that has ended."""

_OVERDUE = 0.05
"""The delay, in seconds, of a timeout that has already expired. Without one, asyncio sets no timer to record."""


class WorkflowContext:
    """The first argument of a `workflow`: durable steps, sleeps and questions for plain Python code.

    Each call is recorded under its name. After a crash the code is replayed from its first line, and recorded calls
    return their recorded results. Code outside steps must therefore be deterministic. Calls may run concurrently.

    Attributes:
        id: The run id.
        iteration: The index of the turn, from 0. It changes only in a handler.
        attempt: The number of the attempt within the turn, from 1.

    Example:
        >>> from agentbook import workflow
        >>> @workflow("refund")
        ... async def refund(run: WorkflowContext, cents: int) -> str:
        ...     if not await run.ask("approved", f"Refund {cents} cents?", bool):
        ...         return "Declined."
        ...     return await run.step("pay", lambda: f"Paid {cents} cents.")
    """

    def __init__(self, journal: TurnJournal, services: RunServices | None = None) -> None:
        place = journal.writer.place
        self.id = place.run
        self._step_id = place.step
        self.iteration = place.iteration
        self.attempt = place.attempt
        self._journal = journal
        self._loop = asyncio.get_running_loop()
        self._services = services or NO_SERVICES
        self._checks = UsageChecks(journal, self._services)
        self._named = NamedRecords(journal.writer)
        self._steps = Steps(journal, self._named, self._services)
        self._changes = ChangeWarnings()
        self._firing: dict[str, asyncio.Task[None]] = {}
        self._in_cell = self._services.waiting == "in_place"
        self._matcher = StepMatcher(self._named, self._services.prefix, in_cell=self._in_cell)
        self._refused: CodeTask | None = None
        self._blocks: list[CodeExecution] = []
        self._main = CodeExecution(journal.writer, self._services)
        self._main.run = self
        self._main.timers.expired = self._expired
        outer = journal.shared if self._services.prefix else None
        self._pausing = PauseCoordinator(journal, self._steps.in_flight, self._main.timers, outer)
        self._steps.on_end = self._main.timers.changed = self._pausing.changed
        if self._services.waiting == "pauses" and not self._services.prefix:
            journal.shared = self._pausing
            journal.execution = self._main
        self._waits = QuestionsAndSleeps(
            journal, self._named, self._services, self._pausing, self._checks, self._caller
        )
        self._lazy_sagas: Sagas | None = None

    @property
    def _sagas(self) -> Sagas:
        # Created lazily: most runs have no saga.
        if self._lazy_sagas is None:
            self._lazy_sagas = Sagas(
                self._journal,
                self._named,
                self._steps,
                self._pausing,
                self._services,
                self._checks,
                self._identify,
                self._perform,
                self._halt,
            )
            if not self._services.prefix:
                self._journal.check_unsafe_tool = self._lazy_sagas.check_outside
        return self._lazy_sagas

    @property
    def _execution(self) -> CodeExecution:
        """The execution that is making a call. In a cell, each block has its own."""
        caller = active_task.get()
        return self._main if caller is None else execution_of(caller)

    def now(self) -> datetime:
        """Return the deterministic time, in UTC: the time at which the code's latest result was recorded.

        A replay sees the same value, so use this instead of `datetime.now` in workflow code.
        """
        return self._execution.now

    def _caller(self) -> CodeTask:
        """Return the task that is making a call. Call it before entering `active_call`."""
        if not self._in_cell and asyncio._get_running_loop() is not self._loop:  # pyright: ignore[reportPrivateUsage]
            raise ConfigError(
                f"Cannot make a call of run {self.id} on another event loop, such as that of asyncio.run or run_sync "
                "in a thread. Await it in the run's own code."
            )
        inside = running_steps(self._journal)
        if inside:
            return self._execution.task_within(inside[-1])
        return active_task.get() or self._main.root

    def key(self, name: str) -> str:
        """Return the idempotency key of a step. It is unique across runs and books, and survives retries and renames.

        Inside the function of a step with this name, this is that step's key. Elsewhere it is the key of the first step
        with this name, and a second such step with different arguments then raises `ConfigError`.

        A step with a key may be a fallback. So the steps whose errors the caller has seen are no longer retried.
        """
        for execution, _ in calling_code():
            if execution.raised and not self._in_unsafe_step():
                execution.has_key = True
            if execution.run is not self:
                continue
            after = execution.unpinned_errors(self._named.facts)
            if after:
                self._loop.call_soon_threadsafe(self._pin, after, context=Context())
        asked = self._services.prefix + name
        facts = self._named.facts
        renamings = [override for override in facts.rulings if override.ruling == "renamed"]
        renamed = [override.was for override in renamings if override.was and override.name == asked]
        for running in reversed(running_steps(self._journal)):
            if running in renamed or asked in (running, running.rpartition("·")[0]):
                return self._steps.started_key(running)
        self._matcher.keys_taken.add(asked)
        if renamed and asked not in facts.steps:
            return self._steps.key(renamed[0])
        return self._steps.key(asked)

    def _in_unsafe_step(self) -> bool:
        steps = self._named.facts.steps
        return any(name in steps and steps[name].marker for name in running_steps(self._journal))

    def _pin(self, errors: list[int]) -> None:
        if not (self._checks.ended or self._journal.stopped):
            self._journal.writer.append_soon(Observed(after=errors))

    def stream(self, text: str) -> None:
        """Show text to everyone who is watching the run. The text is a preview: it may be lost, and is not replayed.

        Raises:
            UsageError: `text` is not a string.
        """
        if self._services.turn is not None:
            inside = running_steps(self._journal)
            step = inside[-1] if inside else ""
            self._services.turn.preview(text, step)

    @property
    def fencing_token(self) -> int:
        """See `ToolCall.fencing_token`. Read it inside a step's function, because a replay has a higher token."""
        return self._journal.writer.claimed_at

    @overload
    async def step(
        self,
        name: str,
        fn: Callable[..., Awaitable[T]],
        *args: object,
        replay: Replay = "unsafe",
        timeout: float | None = None,
        reconcile: Reconcile | None = None,
        unknown_on: ErrorTypes | None = None,
        failed_on: ErrorTypes | None = None,
        read_only: bool = False,
        once: Once | None = None,
        repeat: bool = False,
        on_unknown: StepOnUnknown = "halt",
        **kwargs: object,
    ) -> T: ...
    @overload
    async def step(
        self,
        name: str,
        fn: Callable[..., T],
        *args: object,
        replay: Replay = "unsafe",
        timeout: float | None = None,
        reconcile: Reconcile | None = None,
        unknown_on: ErrorTypes | None = None,
        failed_on: ErrorTypes | None = None,
        read_only: bool = False,
        once: Once | None = None,
        repeat: bool = False,
        on_unknown: StepOnUnknown = "halt",
        **kwargs: object,
    ) -> T: ...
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
        read_only: bool = False,
        once: Once | None = None,
        repeat: bool = False,
        on_unknown: StepOnUnknown = "halt",
        **kwargs: object,
    ) -> object:
        """Call a function durably, and return its result. If a result is recorded, the function is not called again.

        Args:
            name: The name of the step, 1 to 200 characters. The same name with different arguments is another step.
            fn: An async function, or a regular one, which runs in a thread. Its return annotation types the result.
            args: The positional arguments of `fn`. `kwargs` are its keyword arguments.
            replay: ``unsafe`` (at-most-once): never restarted if it may have had an effect. ``safe`` (idempotent,
                at-least-once): restarted after a crash.
            timeout: Seconds until `fn` is cancelled. A safe step then raises `TimeoutError`; the outcome of an unsafe
                step is unknown.
            reconcile: ``reconcile(input, key)`` looks up an unknown outcome before an operator is asked.
            unknown_on: Exception types after which the effect may or may not have happened.
            failed_on: Exception types after which the effect certainly did not happen.
            read_only: True if `fn` has no effects. The step is then safe, and runs in a fork without an approval.
            once: The effect key. At most one call with it takes effect in the whole book. The others get its result.
                A template over the arguments and captured values of `fn`, such as ``"refund:{order}"``, or a function
                of them, as for `agentbook.tool`. A finished key is refused if it has a segment such as ``None``,
                ``nan`` or ``42.0``.
            repeat: True if each call with this name and these arguments is new work, as in a monthly charge.
            on_unknown: ``raise`` raises `OutcomeUnknown` instead of halting the run, also after a crash.

        Raises:
            ConfigError: An argument is invalid. Nothing was written.
            ResumeHalt: The outcome is unknown. Raised only in a ``book.run`` block; a workflow waits for `Run.resolve`.
            ToolError: An operator has resolved the step as failed.
            Exception: Whatever `fn` raised. A replay raises it again; a retry calls `fn` again.

        Example:
            >>> async def bill(run, shop):
            ...     invoice = await run.step("fetch", shop.fetch_invoice, 42, read_only=True)
            ...     await run.step("send", shop.send, invoice)
        """
        options = StepOptions(
            replay=replay,
            timeout=timeout,
            reconcile=reconcile,
            unknown_on=unknown_on,
            failed_on=failed_on,
            read_only=read_only,
            once=once,
            repeat=repeat,
            on_unknown=on_unknown,
        )
        call = self._identify(name, fn, args, kwargs, options)
        return await self._perform(call)

    async def agent(
        self,
        name: str,
        agent: AgentLike | ForeignAgent,
        input: object = None,  # noqa: A002 - as in `Book.start`
        *,
        repeat: bool = False,
    ) -> Any:
        """Run an agent as a child run, and return its final answer: a string, or a value of its ``output`` type.

        The child is cancelled with this run, and is part of its costs and views. Its questions, approvals and halts are
        settled on this run's handle. A timeout around the call cancels the child, but lets its unsafe tools finish.

        Args:
            name: The name of the call, 1 to 200 characters. Equal calls share one run, unless the agent only reads.
            agent: An `Agent`, or an agent of Pydantic AI. Its own limits and budget apply.
            input: The agent's first message. Any serializable value.
            repeat: As for `step`.

        Raises:
            ConfigError: An argument is invalid. Nothing was written.
            RunFailed: The child run has failed.
            Exception: Whatever the agent raised, such as `ModelError`. A retry continues it where it stopped.
            ResumeHalt, RunHalted: The child is halted. Raised only in a ``book.run`` block; a workflow waits.
        """
        self._checks.not_inside("agent", name)
        call = agent_calls.agent_call(name, agent, input, repeat=repeat)
        return await self._perform(self._matched(call))

    def saga(self, name: str = "saga") -> Saga:
        """Return a block whose steps are compensated in reverse order if an exception leaves it.

        Every unsafe call in the block belongs to the saga: `agent` is compensated through its tools' ``compensate``,
        and `step` is reported as uncompensated. A saga that ends normally is never compensated. One that is left by a
        halt, a cancellation or an interrupt continues when it is entered again.

        Args:
            name: The name of the saga. A second call with the same name starts another saga.

        Raises:
            SagaAborted: When the block exits after a rollback. ``__cause__`` is the original error.

        Example:
            >>> async def book_trip(run, airline, hotel):
            ...     async with run.saga() as trip:
            ...         flight = await trip.do("flight", airline.book, undo=airline.cancel)
            ...         await trip.do("hotel", hotel.book, flight, undo=hotel.cancel)
        """
        asked = check_name("saga", name)
        earlier_sagas = self._execution.current_task.count(("saga", asked))
        if earlier_sagas:
            return Saga(self._sagas, f"{asked}·{earlier_sagas + 1}")
        return Saga(self._sagas, asked)

    async def parallel(self, *tasks: Task, limit: int | None = None, return_exceptions: bool = False) -> list[object]:
        """Run steps concurrently, wait for all of them, and return their results in the order of `tasks`.

        Args:
            tasks: The steps, with unique names.
            limit: The maximum number of steps in flight. None, or less than 1, means no limit.
            return_exceptions: Return the exception of a failed step in place of its result, instead of raising.

        Raises:
            ConfigError: Two tasks have the same name. Nothing was written.
            ResumeHalt: The outcome of a step is unknown. Raised only in a ``book.run`` block; a workflow waits.
            TasksFailed: At least one step failed. This `ExceptionGroup` has `failed` and the other steps' `values`.

        Example:
            >>> async def screen(run, checks, customer):
            ...     return await run.parallel(*(Task(c.__name__, c, customer, read_only=True) for c in checks))
        """
        calls = self._calls(tasks)
        caller = self._caller()
        async with self._pausing.active_call():
            ends = await self._outcomes(caller, calls, lambda: parallel.run_all(self._steps, calls, limit))
            if not return_exceptions or not all(isinstance(end.error, Exception | None) for end in ends):
                parallel.raise_failures(self._steps, calls, ends, self._services.prefix)
            results: list[object] = []
            for call, end in zip(calls, ends, strict=True):
                if end.error is None:
                    results.append(self._steps.value(call))
                else:
                    results.append(end.error)
            return results

    async def first_completed(self, name: str, *tasks: Task) -> Completed:
        """Run steps concurrently, and return the `name` and `value` of the first to succeed.

        The winner is recorded under `name`, so a replay sees the same one. Safe steps that lose are cancelled. Unsafe
        steps that lose are awaited and recorded. If one of them has lost to a safe step, such as a timer, and has not
        failed, the run halts before its next unsafe call, which may be a fallback.

        Raises:
            ConfigError: There are no tasks, or two have the same name. Nothing was written.
            ResumeHalt: The outcome of a step is unknown. Raised only in a ``book.run`` block; a workflow waits.
            TasksFailed: Every step failed.
        """
        calls = self._calls(tasks, name)
        caller = self._caller()
        asked = self._services.prefix + check_name("race", name)
        group = self._matcher.match_group(asked, calls, caller)
        race, metadata = group
        async with self._pausing.active_call():
            ends = await self._outcomes(
                caller, calls, lambda: parallel.race(self._steps, self._named, race, calls, metadata), group
            )
            winner = parallel.winner_of(self._steps, race)
            if winner is None:
                parallel.raise_failures(self._steps, calls, ends, self._services.prefix)
            call = next((call for call in calls if call.name == winner), None)
            known = self._named.facts.steps.get(str(winner))
            if known is None or known.final_record is None:
                raise ConfigError(f"{name!r} is the name of a recorded step. Give the race another name.")
            if call is None:  # the code no longer has the task that won
                value = codec.decode(known.final_record.value)
                return Completed(str(winner).removeprefix(self._services.prefix), value)
            if call.options.replay == "safe":
                execution_of(caller).abandoned.abandon(loser.name for loser in calls if loser.replay == "unsafe")
            value = codec.decode(known.final_record.value, call.returns)
            return Completed(call.asked.removeprefix(self._services.prefix), value)

    def as_completed(self, name: str, *tasks: Task) -> AsyncIterator[Completed]:
        """Run steps concurrently, and yield the `name` and `value` of each as it finishes.

        The order is recorded under `name`, so a replay sees the same order.

        Raises:
            ConfigError: There are no tasks, or two have the same name. Nothing was written.
            TasksFailed: After the last result, if any step failed.

        Example:
            >>> async def collect(run, tasks):
            ...     return [done.value async for done in run.as_completed("offers", *tasks)]
        """
        calls = self._calls(tasks, name)
        caller = self._caller()
        order, metadata = self._matcher.match_group(self._services.prefix + check_name("order", name), calls, caller)
        return self._in_order(order, calls, metadata, caller)

    async def sleep(self, name: str, seconds: float | timedelta) -> None:
        """Sleep durably. The wake-up time is recorded, so a resumed run sleeps only for the remaining time.

        A sleeping workflow occupies no worker.

        Raises:
            ConfigError: `seconds` is not a duration of at most ten years. Nothing was written.
        """
        now = self._services.clock.now()
        await self._waits.sleep(name, instant_after(name, seconds, now), now)

    async def sleep_until(self, name: str, when: datetime) -> None:
        """Sleep durably until a timezone-aware time. See `sleep`."""
        now = self._services.clock.now()
        await self._waits.sleep(name, checked_instant(name, when, now), now)

    @overload
    async def ask(self, name: str, prompt: str, schema: type[T], *, timeout: float | timedelta | None = ...) -> T: ...
    @overload
    async def ask(
        self, name: str, prompt: str, schema: object = None, *, timeout: float | timedelta | None = ...
    ) -> object: ...
    def ask(
        self, name: str, prompt: str, schema: object = None, *, timeout: float | timedelta | None = None
    ) -> Coroutine[Any, Any, object]:
        """Ask a user a question, and return the first valid answer. A waiting workflow occupies no worker.

        Args:
            name: The id of the question, for `Run.answer`.
            prompt: The text of the question.
            schema: The type or JSON Schema of the answer. None accepts any value.
            timeout: Seconds to wait, or None for no limit. A later answer is rejected.

        Raises:
            ConfigError: An argument is invalid. Nothing was written.
            TimeoutError: No answer arrived in time.
            ValueError: The recorded answer does not match `schema`.
        """
        # Not a coroutine function: the extra frame would cost memory in thousands of suspended runs.
        if timeout is None:
            return self._waits.ask(name, prompt, schema)
        return self._ask_within(timeout, name, prompt, schema)

    async def _ask_within(self, timeout: float | timedelta, name: str, prompt: str, schema: object) -> object:
        limit = asyncio.timeout(seconds_of(f"timeout for question {name!r}", timeout))
        try:
            async with limit:
                return await self._waits.ask(name, prompt, schema)
        except TimeoutError:
            if not limit.expired():
                raise
            raise TimeoutError(f"Question {name!r} was not answered in time.") from None

    @asynccontextmanager
    async def timeout(
        self, name: str, seconds: float = 0, *, minutes: float = 0, hours: float = 0, days: float = 0
    ) -> AsyncGenerator[None]:
        """Limit the duration of a block. The deadline is recorded on entry, so it survives a crash.

        Raises:
            ConfigError: The duration is invalid, or longer than ten years.
            TimeoutError: The deadline has passed.

        Example:
            >>> async def decide(run):
            ...     async with run.timeout("decide", days=3):
            ...         return await run.ask("agreed", "Refund it?", bool)
        """
        length = timedelta(seconds=seconds, minutes=minutes, hours=hours, days=days)
        seconds_of(f"timeout {name!r}", length)
        left = await self._waits.set_limit(self._caller(), name, length)
        async with asyncio.timeout(max(left, _OVERDUE)):
            yield

    async def _perform(self, call: StepCall) -> object:
        """Run an identified step, wait through any halt, and return its value or raise its error."""
        caller = call.caller
        assert caller is not None, "the call has been matched"
        execution = execution_of(caller)

        async def run() -> list[StepOutcome]:
            if call.agent is not None:
                self._services.on_agent(call.name, call.agent)
                return [await agent_calls.outcome(self._steps, self._pausing, call, caller, self._waits.mode)]
            return [await self._steps.run(call)]

        entered = False
        received = False
        execution.awaited[call.name] = None
        try:
            async with self._pausing.active_call():
                entered = True
                (ended,) = await self._outcomes(caller, [call], run)
                received = True
                if ended.error is not None:
                    raise ended.error
                return self._steps.value(call)
        except asyncio.CancelledError:
            if call.options.replay == "safe":
                may_be_unrecorded = not self._in_cell
            else:
                may_be_unrecorded = call.options.repeat and not (entered and call.agent)
            if may_be_unrecorded and not received:
                # A repetition must reuse the step's name, or a replay would confuse the two.
                take_back([call], caller)
            raise
        finally:
            execution.awaited.pop(call.name, None)

    async def _outcomes(
        self,
        caller: CodeTask,
        calls: Sequence[StepCall],
        run: Callable[[], Awaitable[list[StepOutcome]]],
        group: tuple[str, Metadata] | None = None,
    ) -> list[StepOutcome]:
        """Run steps and return their outcomes in replay order. After a halt, try again once the run resumes."""
        execution = execution_of(caller)
        task = asyncio.current_task()
        assert task is not None, "a coroutine runs in a task"
        unsafe = [call.name for call in calls if call.options.replay == "unsafe"]
        shielded = len(unsafe) == len(calls) and group is None and not (calls and calls[0].agent)
        cancellations = task.cancelling()
        returned = False
        effects = [call.name for call in calls if call.has_effects]
        execution.abandoned.started(effects, caller)
        try:
            follows_timeout = execution.cancelled_calls and unsafe
            is_keyed = any(call.effect for call in calls)
            if follows_timeout and not execution.abandoned.blocking(self._named.facts, caller, is_keyed=is_keyed):
                await self._waits.pin_cancelled_calls(caller)
            if calls and self._named.facts.fired:
                was_shielded = shielded and not any(map(self._steps.waits_for_key, calls))
                await self._waits.replay_timeout(calls[0].name, caller=caller, shielded=was_shielded)
            ends = await run()
            while await self._wait_if_blocked(caller, calls, ends, group):
                ends = await run()
            await self._deliver(caller, calls, ends, shielded=shielded)
            returned = True
            execution.abandoned.returned(effects)
            if is_keyed:
                execution.abandoned.abandon(self._already_done(calls))
            return ends
        except BaseException as error:
            execution.abandoned.abandon(effects, is_halt=not isinstance(error, asyncio.CancelledError))
            raise
        finally:
            cancelled = task.cancelling() > cancellations
            if cancelled and calls and self._in_cell:
                safe_step = calls[0].what if calls[0].replay == "safe" else None
                self._waits.note_cancelled(caller, calls[0].name, safe_step)
            caller.overdue = returned and cancelled  # the timeout ends the code's next call instead

    def _already_done(self, calls: Sequence[StepCall]) -> list[str]:
        """Return the steps that have raised ``AlreadyDone`` in the code. An adapter's error goes to its model."""
        steps = self._named.facts.steps
        names = [call.name for call in calls if not call.is_adapter_call]
        return [name for name in names if name in steps and steps[name].is_unserved_duplicate]

    async def _wait_if_blocked(
        self,
        caller: CodeTask,
        calls: Sequence[StepCall],
        ends: Sequence[StepOutcome],
        group: tuple[str, Metadata] | None,
    ) -> bool:
        """Halt the run if a step has no outcome. Return True when the run resumes, or False if nothing was blocked.

        If the code cannot be suspended, as in a cell, raise `ResumeHalt` or `StepMismatch` instead.
        """
        if len(ends) == 1 and ends[0].record is not None:
            return False  # fast path
        over_budget = [end.error for end in ends if isinstance(end.error, HaltSignal) and end.error.over is not None]
        if over_budget and self._waits.mode == "pauses":
            await self._pausing.wait(over_budget[0])
            return True
        if calls and calls[0].waits_for_run and await self._halt_with_other_run(ends[0].error):
            return True
        parallel.failures(ends)
        halted = tuple(end.halted for end in ends if end.halted is not None)
        refused = [end.refused for end in ends if end.refused is not None]
        held = [end.held for end in ends if end.held is not None]
        try:
            if halted:
                cause = next(end.error for end in ends if end.halted is halted[0])
                await self._halt(halted, cause)
            elif refused:
                await self._refuse(refused[0], caller)
            elif held:
                await self._ask_about(held[0])
            else:
                return False
        except (ResumeHalt, StepMismatch, ForkDiverged):
            take_back(calls, caller, group)
            raise
        return True

    async def _halt_with_other_run(self, error: BaseException | None) -> bool:
        """Halt this run if the run that it awaits has an unknown outcome. Return True when this run resumes.

        The code is suspended if possible, because an exception would cancel sibling tasks and run ``finally`` blocks.
        """
        if error is None or self._waits.mode != "pauses" or self._journal.host is None:
            return False
        halt = halt_for_other_run(error, self.id)
        if halt is None:
            return False
        await self._pausing.wait(halt)
        return True

    async def _ask_about(self, held: HeldStep) -> None:
        """Wait until the user has approved or denied a step, or has resumed a fork that has diverged."""
        call, why = held
        if isinstance(why, Busy):
            await self._wait_for_key(call, why)
            return
        if isinstance(why, ForkDiverged):
            if self._waits.mode != "pauses":
                raise why
            await self._pausing.wait(HaltSignal(self.id, str(why)))
            return
        name = call.for_gate(self._services.prefix).name
        self._checks.not_inside("a step that needs an approval, such as", name)
        prompt = approval_prompt(name, named_arguments(call, self._journal.writer.redactor), why.reason)
        id_ = approval_id(step_key(self.id, self._step_id, call.name))
        offer = editable(call, self._journal.writer.redactor)
        answer = cast("Answer", await self._waits.ask(id_, prompt, bool, raw=True, step=call, editable=offer))
        # The prompt omits captured values. If they have changed since the answer, the step is held again.
        if self._named.facts.questions[answer.id].digest == call.digest:
            self._steps.decisions[call.name, call.digest] = answer

    async def _wait_for_key(self, call: StepCall, busy: Busy) -> None:
        """Wait until a step should ask for its effect key again."""
        if busy.sleep is None:
            return
        # The code's own timeout takes precedence, because it would not fire in a halted run.
        timers = execution_behind(call).timers
        has_timeout = call.caller is not None and any(map(timers.due_for, call.caller.lineage()))
        signal = busy.sleep if busy.halt is None or has_timeout else busy.halt
        if self._waits.mode == "raises":
            raise signal
        if not self._in_cell:
            await self._pausing.wait(signal)
        elif busy.halt is not None:
            raise RunHalted(self.id, busy.halt.cause, None)
        else:
            await self._services.clock.wait_until(datetime.fromisoformat(busy.sleep.until))

    async def _refuse(self, mismatch: StepMismatch, caller: CodeTask) -> None:
        """Halt the run for a call that the gate has refused. Raise `mismatch` if the code cannot be suspended."""
        if self._waits.mode != "pauses" or self._journal.host is None:
            execution_of(caller).refusal = mismatch
            self._refused = caller
            if mismatch.abandoned and self._named.facts.refused_fallbacks.get(mismatch.attempted) != mismatch.recorded:
                await self._journal.writer.append(StepAbandoned(name=mismatch.recorded, fallback=mismatch.attempted))
            raise mismatch
        after = execution_of(caller).visible_errors() if mismatch.abandoned else []
        details = Mismatch.of(mismatch).model_copy(update={"after": after})
        await self._pausing.wait(HaltSignal(self.id, f"{type(mismatch).__name__}: {mismatch}", mismatch=details))

    def _delivers_results(self) -> bool:
        return not (self._journal.stopped or self._main.over)

    async def _deliver(
        self, caller: CodeTask, calls: Sequence[StepCall], ends: Sequence[StepOutcome], *, shielded: bool = False
    ) -> None:
        """Wait until the steps' outcomes are released to their caller, and record which errors it has observed.

        If `shielded`, keep waiting even if a timeout or a sibling cancels the caller.
        """
        execution = execution_of(caller)
        last = ends[0] if len(ends) == 1 else max(ends, key=lambda end: end.seq, default=StepOutcome())
        if self._in_cell and calls and calls[0].blocks_caller:
            execution.order.release(last.seq)  # the cell's other tasks cannot run first
        elif last.seq:
            keeps_waiting = self._delivers_results if shielded else None
            await execution.receive(last.seq, last.at, keeps_waiting)
        for call in calls:
            if call.options.replay == "unsafe":
                self._note_finished(execution, call)
        failed = [end for end in ends if end.error is not None and end.seq]
        if failed:
            self._note_errors(execution, calls, failed)

    def _note_finished(self, execution: CodeExecution, call: StepCall) -> None:
        """Note that the code receives the outcome of an unsafe step, and report a call that only shares a result."""
        finished = execution.matched.finished
        is_first = call.name not in finished
        if is_first:
            finished[call.name] = logical_time()
        step = self._named.facts.steps.get(call.name)
        if step is not None and call.effect:
            execution.abandoned.received_by_key(self._named.facts, step)
            return
        if (is_first and self.iteration == 0) or call.role not in (None, "tool"):
            return
        if step is None or step.final_record is None or step.interruption:
            return
        if is_first and step.final_record.iteration == self.iteration:
            return  # otherwise an earlier turn of a handler has made the call
        name = call.asked.removeprefix(self._services.prefix)
        try:
            reruns.note_equal_call(self._journal, call, name, has_ended=self._checks.ended)
        except Warning as error:  # a filter may raise warnings
            execution.withhold(self._named.facts, call, error)
            raise

    def _note_errors(self, execution: CodeExecution, calls: Sequence[StepCall], failed: Sequence[StepOutcome]) -> None:
        by_name = {call.name: call for call in calls}
        for end in failed:
            assert end.error is not None, "the step has failed"
            call = by_name.get(end.name, calls[0])  # only the outcomes of a group have names
            execution.mark_observed(end.seq)
            execution.raised[id(end.error)] = RaisedError(end.error, end.seq, call)
            is_final = isinstance(end.error, AlreadyDone) or (call.waits_for_run and isinstance(end.error, RUN_ENDINGS))
            is_users = call.described is None or call.waits_for_run
            if is_users and not is_final and self._services.undoing is None:
                reruns.warn_of_old_error(self._journal, call, end.seq, has_ended=self._checks.ended)

    def _identify(
        self,
        name: str,
        fn: Callable[..., object],
        args: tuple[object, ...],
        kwargs: dict[str, object],
        options: StepOptions,
        *,
        saga: str | None = None,
        is_event: bool = False,
        may_rerun: bool = True,
    ) -> StepCall:
        """Validate a step, and find its name in the journal."""
        call = step_call(name, fn, args, kwargs, options, prefix=self._services.prefix, in_cell=self._in_cell)
        if saga is not None or is_event:
            call = call._replace(saga=saga, is_event=is_event)
        if call.options.replay == "unsafe":
            self._checks.not_inside("unsafe step", name)
        return self._matched(call, may_rerun=may_rerun)

    def _matched(self, call: StepCall, *, may_rerun: bool = True) -> StepCall:
        """Return a call under its name in the journal. Raise ConfigError or RunEnded if it cannot be made."""
        remember_user_line()
        caller = self._caller()
        facts = self._named.facts
        name = call.asked.removeprefix(self._services.prefix)
        try:
            call = self._matcher.match(call, caller)
            step = facts.steps.get(call.name)
            if step is not None and not call.is_event:  # `Book.once` warns itself
                call = self._check_for_edits(call, step, name, may_rerun=may_rerun)
        except (ConfigError, Warning) as error:  # a filter may raise warnings
            execution_of(caller).withhold(facts, call, error)
            raise
        if self._lazy_sagas is not None:
            call = self._lazy_sagas.enlist(call)
        if call.name in running_steps(self._journal):
            raise ConfigError(
                f"Step {name!r} is called inside its own function, and would wait for itself. Give the inner step "
                "another name."
            )
        if step is not None and (step.final_record or facts.seen_error(call.name, call.since, call.pinned_before)):
            return call
        if facts.fired and call.options.replay == "safe" and self._waits.has_timed_out(call.name):
            return call  # it times out again, and never starts
        if not facts.failed or facts.failed.keys().isdisjoint(call.sagas):
            self._checks.not_ended()
        if step is None and self._is_prevented(call):
            reruns.note_prevented(self._journal, call)
        return call

    def _is_prevented(self, call: StepCall) -> bool:
        """Return whether a step without records is skipped. In a rollback, a safe one may have started before."""
        if call.described is not None:
            return False
        if self._services.undoing is not None:
            return call.options.replay == "unsafe" and not call.sagas
        return self._journal.cancelled

    def _check_for_edits(self, call: StepCall, step: NamedStep, name: str, *, may_rerun: bool) -> StepCall:
        """Let a cell's safe step run again if its function was edited. Warn if a value of other code must stay."""
        is_open = not self._checks.ended and self._services.undoing is None
        value = None
        if self._in_cell and is_open and may_rerun:
            value = reruns.replaceable_value(call, step)
        why = ""
        if value is not None:
            later = reruns.call_after(value, call, self._named.facts)
            if later is None:
                return call.with_metadata(replaces=value.seq)
            why = f"It does not run again, because {later} followed it. "
        self._changes.check_step(name, call.made_by, step.value, why)
        return call

    def _calls(self, tasks: Sequence[Task], *others: str) -> list[StepCall]:
        if others and not tasks:
            raise ConfigError(f"{others[0]!r} needs at least one task.")
        check_unique([*(task.name for task in tasks), *others])
        may_rerun = not others  # a recorded winner or order depends on the recorded values
        calls = [
            self._identify(task.name, task.function, task.args, task.kwargs, task.options, may_rerun=may_rerun)
            for task in tasks
        ]
        return [call.with_metadata(parallel=calls[0].name) for call in calls]

    async def _in_order(
        self, name: str, calls: list[StepCall], metadata: Metadata, caller: CodeTask
    ) -> AsyncIterator[Completed]:
        ends: list[StepOutcome] = []
        yielded: set[str] = set()
        order = parallel.in_order(self._steps, self._named, name, calls, ends, metadata)
        try:
            while True:
                # The call is not active between items, because the caller may stop iterating.
                async with self._pausing.active_call():
                    done = await anext(order, None)
                    if done is None and await self._wait_if_blocked(caller, calls, ends, (name, metadata)):
                        ends.clear()
                        order = parallel.in_order(self._steps, self._named, name, calls, ends, metadata)
                        continue
                    if done is None:
                        await self._deliver(caller, calls, ends)
                        execution_of(caller).abandoned.abandon(self._already_done(calls))
                        parallel.raise_failures(self._steps, calls, ends, self._services.prefix)
                        return
                    if done.name in yielded:
                        continue
                    yielded.add(done.name)
                    record = self._named.facts.steps[done.name].final_record
                    assert record is not None, "it has a value"
                    await execution_of(caller).receive(record.seq, record.at)
                yield Completed(done.asked.removeprefix(self._services.prefix), self._steps.value(done))
        except asyncio.CancelledError:
            execution_of(caller).abandoned.abandon(call.name for call in calls if call.name not in yielded)
            raise

    def _expired(self, timer: CodeTimer) -> None:
        """Fire a timer of the code that is due. Record the firing first if other work could race with it."""
        if timer.name in self._firing:
            return  # it expired while the run was pausing, and again after the run resumed
        execution = self._main
        alone = len(execution.tasks) == len(execution.timers) == 1 and self._pausing.quiet
        is_due = execution.caught_up or self._pausing.live or (alone and timer.sleeps)
        if not is_due and execution.timers.postpone(timer):
            return
        if alone:
            timer.fire()
            return
        firing = asyncio.create_task(self._fire(timer))
        self._firing[timer.name] = firing
        firing.add_done_callback(lambda _: self._firing.pop(timer.name))

    async def _fire(self, timer: CodeTimer) -> None:
        if not (self._journal.stopped or self._main.over):  # else the code only cleans up
            try:
                async with self._pausing.active_call():
                    fired = await self._named.store_fired(code=self._services.prefix + timer.name)
                    await self._main.fire(timer, fired.seq, fired.at)
            except (Signal, JournalError):
                pass  # the run has ended here, and the code's next call raises the reason
            return
        timer.fire()
        self._pausing.changed()

    async def _halt(self, halted: tuple[Halted, ...], why: BaseException | None) -> None:
        """Wait until an operator has resolved some calls. Raise `ResumeHalt` if the code cannot be suspended."""
        nested = bool(running_steps(self._journal))
        if self._waits.mode == "pauses" and not nested:
            await self._pausing.wait(*(unpaused_halt(call, brief=True) for call in halted))
            return
        if self._waits.mode == "pauses":
            for call in halted:
                self._pausing.add_nested_halt(call)
        raise unpaused_halt(halted[0], book=self._journal.writer.book) from why
