"""`TurnJournal`: the journal under one claim, through which a turn makes its model and tool calls, commits and pauses.

Each call takes the next position in the turn. If a result is recorded at that position, it is returned. Otherwise the
call runs and is recorded (internals/journal.md, Replay rules).
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable, Collection, Generator, Sequence
from contextlib import contextmanager
from functools import cached_property, partial
from typing import Literal, NamedTuple, Protocol, TypeVar, cast

from pydantic import JsonValue

from agentbook.base import codec, tracing
from agentbook.base.codec.exceptions import error_from_stored, error_to_stored
from agentbook.base.errors import (
    CancelSignal,
    Committed,
    ConfigError,
    Fenced,
    JournalError,
    Paused,
    RestartLimit,
    RollingBack,
    Signal,
    Stale,
    StepMismatch,
)
from agentbook.base.failpoints import failpoint
from agentbook.base.ids import call_key
from agentbook.base.usage import Spent
from agentbook.durable.calls import gate
from agentbook.durable.calls.call_path import ms_since
from agentbook.durable.calls.effect_naming import effect_of_input
from agentbook.durable.calls.holds import Hold, pause_of
from agentbook.durable.calls.journal_port import MakeToolContext
from agentbook.durable.calls.pausing import PauseCoordinator
from agentbook.durable.calls.positional.approvals import Settled
from agentbook.durable.calls.positional.model_concurrency import ModelSlots
from agentbook.durable.calls.positional.tool_calls import ToolRunner
from agentbook.durable.calls.replay.code_execution import CodeExecution
from agentbook.durable.calls.replay.code_tasks import library
from agentbook.durable.calls.replay.replay_check import ReplayCheck
from agentbook.durable.calls.run_services import AgentsPort
from agentbook.durable.calls.step_roles import TallyPort
from agentbook.durable.calls.tool_call_types import (
    Answers,
    Approve,
    CallProgress,
    CodeHost,
    PreparedCall,
    Reconcile,
    ToolCall,
    ToolOutcome,
    no_answers,
)
from agentbook.durable.journal import replay_by_position
from agentbook.durable.journal.checkpoints import copied
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.fold import Fold
from agentbook.durable.journal.model_requests import RequestPart, credentials_of, digest_of, parts_of
from agentbook.durable.journal.records import (
    Action,
    Commit,
    ErrorInfo,
    FailedRequest,
    ModelResponse,
    OnUnknown,
    Pause,
    Replay,
    StepAttempt,
    StepSkipped,
    ToolIntent,
    Wait,
)
from agentbook.durable.journal.repeated_calls import EarlierCall
from agentbook.durable.journal.tool_results import error_info
from agentbook.durable.journal.unknown_outcomes import may_have_happened_in

Response = TypeVar("Response")

_EMPTY_FOLD = Fold()
"""Replaces the fold of a suspended run, to save memory."""

_UNLIMITED = ModelSlots({})

_WAITING = Paused("the run is suspended")
"""Replaces the signal of a suspended run, to save memory."""

_CLAIM_LOST = (Fenced, Stale, Committed, RestartLimit, JournalError)
"""The errors that mean that another worker has the run, that the turn has ended, or that the journal has failed."""

_MISMATCH_REASONS = ("replay_mismatch", "call_limit")
"""The reasons of errors that changed code causes. The run halts until the code matches its journal again."""


class LateResult(NamedTuple):
    """The return value of an unsafe call that arrived too late for its turn to record it.

    Attributes:
        start: the intent of the call.
        in_flight: returns whether that turn is still recording the call's outcome.
    """

    start: ToolIntent | StepAttempt
    value: object
    writer: Writer
    in_flight: Callable[[], bool]


class _NewRequest(NamedTuple):
    """A model request for which the journal has no response."""

    position: int
    model: str
    parts: Sequence[RequestPart]
    digest: str


class SubAgentsPort(AgentsPort, Protocol):
    """The sub-agents of a turn. `SubAgents` implements it, and executes each of their turns as another `Turn`."""

    async def claim_open(self, journal: TurnJournal) -> None: ...
    async def end_left(self, journal: TurnJournal) -> None: ...
    async def close_interrupted_calls(self) -> None: ...
    async def record_known(self, *, by_stop: bool = False) -> None: ...
    def stop(self, signal: Signal | None) -> None: ...
    def writers(self) -> list[Writer]: ...


class TurnJournal:
    """The journal under one claim: positional calls, the gate, the commit and pauses. Handlers get a `Journal`.

    Attributes:
        position: the position of the next call.
        replayed: the number of calls whose recorded result was returned. `ran` counts those that were executed.
        tally: checks model steps against the budget; None if there can be no budget.
        slots: limits the concurrent requests to each model.
        observe: called at the start and end of each call. It must not block.
        inside: creates the context of a running tool from the call's key, the tool's name and its replay policy.
        shared: the coordinator that pauses for both steps and tool calls.
        execution: the execution of the workflow or handler, once it has steps.
        host: keeps the code suspended while the run waits. If None, signals are raised through the code instead.
        fork: the first of the `interceptors` if the run is a fork. It also decides about questions and sleeps.
        holds: the `interceptors` that hold calls for an approval: the `fork`, and that of ``step=True``.
        record_late: records a late result in the background; None without a worker.
        earlier_calls: returns the calls in this run's tree that a new call could repeat.
        skipped: the skipped steps that the worker has yet to report (`agents/worker/run_warnings.py`).
        unknown_below: the names of sub-agents' calls with an unknown outcome, which the commit also reports.
        tool_names: the agent's current tools; None for a handler.
        check_unsafe_tool: raises if a saga forbids an unsafe tool call here; None until the code uses a saga.
        stopped: True once the run has ended here or is being released, so that nothing is waited for any more.
    """

    def __init__(self, writer: Writer, *, max_calls: int = 256, unknown_errors: Collection[str] = ()) -> None:
        self.writer = writer
        self.replayed = 0
        self.ran = 0
        self.tally: TallyPort | None = None
        self.slots = _UNLIMITED
        self.observe: Callable[[CallProgress], None] | None = None
        self.answers: Answers = no_answers
        self.inside: MakeToolContext | None = None
        self.shared: PauseCoordinator | None = None
        self.execution: CodeExecution | None = None
        self.host: CodeHost | None = None
        self.interceptors: Callable[[], tuple[gate.Interceptor, ...]] = tuple
        self.fork: gate.Interceptor | None = None
        self.holds: tuple[gate.Interceptor, ...] = ()
        self.record_late: Callable[[LateResult], None] | None = None
        self.earlier_calls: Callable[[], Awaitable[list[EarlierCall]]] | None = None
        self.skipped: tuple[StepSkipped, ...] = ()
        self.unknown_below: Sequence[str] = ()
        self.tool_names: Collection[str] | None = None
        self.check_unsafe_tool: Callable[[str], None] | None = None
        self._max_calls = max_calls
        self.position = 0
        self._busy = False
        self._undoing = False
        self._unanswered: FailedRequest | None = None
        self._cancelled_requests: list[tuple[FailedRequest, Sequence[RequestPart]]] = []
        self._tools = False
        self._working = 0
        self._saga_failed: Callable[[], bool] | None = None
        self._unknown_errors = unknown_errors
        self._mismatch: JournalError | None = None
        self._stopped: Signal | None = None
        self.stopped = False

    @cached_property
    def runner(self) -> ToolRunner:
        """The runner of tool calls. It is created lazily, because a workflow needs none."""
        return ToolRunner(self, self._unknown_errors)

    @property
    def current_position(self) -> int:
        """The position of the call in flight (the last one, if there are several), or else of the next call."""
        return self.position - 1 if self._busy and self.position else self.position

    @property
    def busy(self) -> bool:
        """True while a positional call is in flight and not blocked."""
        if self._saga_failed is not None and self._saga_failed():
            return True  # the run must not pause for a sibling that is about to be cancelled
        return self._busy and (not self._tools or self._tools_running)

    @property
    def _tools_running(self) -> bool:
        return self._working > self.runner.waiting_tools

    @property
    def state(self) -> JsonValue:
        """A copy of the state of the last commit; None before the first."""
        return copied(self.writer.fold.state)

    async def gate_state(self, call: gate.NewCall) -> gate.GateState:
        earlier: Sequence[EarlierCall] = ()
        if self.earlier_calls is not None and gate.needs_earlier_calls(call):
            earlier = await self.earlier_calls()
        removed = self._removed_tools(earlier) if earlier else ()
        return gate.GateState(self.interceptors(), earlier, removed, run=self.writer.place.run)

    def _removed_tools(self, earlier: Sequence[EarlierCall]) -> set[str]:
        run = self.writer.place.run
        own = [(call.intent, call.status) for call in earlier if call.intent and call.intent.run == run]
        if self.tool_names is None:  # a handler lists no tools: one that a new attempt has dropped may be gone
            return {intent.name for intent, status in own if status == "unmatched"}
        return {intent.name for intent, _ in own}.difference(self.tool_names)

    async def admit(self, call: gate.NewCall, replay: Callable[[], gate.ReplayState] | None = None) -> gate.Admission:
        """Pass a call through the gate: wait while the gate says so, and raise the reason of a `Halt`.

        An unsafe step passes `replay`, which returns the state of its execution, and handles a `StepMismatch` itself.
        """
        handled: tuple[type[JournalError], ...] = (gate.ForkDiverged,)
        if replay is not None:
            handled += (StepMismatch,)
        elif call.replay == "unsafe":
            replay = self._replay_state(call.name)
        while True:
            state = await self.gate_state(call)
            if replay is not None:
                state = state._replace(replay=replay())
            decision = gate.admit(call, state)
            if not isinstance(decision, gate.WaitForReplay):
                break
            await asyncio.sleep(gate.POLL)
            self.check()
        if self.writer.before_call and isinstance(decision, gate.Execute) and call.kind != "agent":
            await self.writer.before_call(call.name, call.key)
        if not isinstance(decision, gate.Halt):
            return decision
        if isinstance(decision.reason, JournalError) and not isinstance(decision.reason, handled):
            self._mismatch = self._mismatch or decision.reason
        raise decision.reason

    def _replay_state(self, tool: str) -> Callable[[], gate.ReplayState] | None:
        if self.execution is not None:
            return ReplayCheck(self.execution, self, tool).state
        foreign = self._call_of_other_library(tool)
        if foreign is None:
            return None
        return partial(gate.ReplayState, tool, unmatched=foreign, stalled=True)

    def _call_of_other_library(self, tool: str) -> str | None:
        """Return an unsafe call that another library's agent has made, before an `Agent` replaced it under its name."""
        if self.tool_names is None:
            return None
        facts = self.writer.fold.facts
        within_tool = f"{self.writer.place.run}."
        for name, step in facts.steps.items():
            marker = step.marker
            if marker is None or marker.role is None or not marker.role.form or name.startswith(within_tool):
                continue
            if not facts.is_removed(name) and marker.seq >= facts.excused_before(tool):
                return name
        return None

    def unmatched_tool(self, step: str) -> str | None:
        """Return an unsafe tool call of this turn that the code has not made yet, and that `step` must wait for."""
        fold = self.writer.fold
        attempt = fold.attempt(self.writer.place.attempt)
        calls = [call for call in attempt.tool_calls() if call.position >= self.position]
        # A new attempt may make other calls. But changed code may also have turned a tool call into this step.
        calls += [call for call in fold.unmatched_calls() if call.intent and call.intent.seq < fold.facts.code_changed]
        for call in calls:
            intent = call.intent
            has_failed = not call.outcome_unknown and call.result and call.result.error
            if intent is None or intent.replay == "safe" or has_failed or intent.iteration != fold.iteration:
                continue
            if intent.seq > fold.facts.excused_before(step):
                return intent.name
        return None

    async def admit_without_approval(
        self, call: gate.NewCall, replay: Callable[[], gate.ReplayState] | None = None
    ) -> gate.Use | None:
        """Admit a call that cannot wait for an approval. Return the outcome to use, or None to execute the call."""
        decision = await self.admit(call, replay)
        if isinstance(decision, gate.AskApproval):
            raise JournalError(f"{call.name!r} was not started: it cannot wait for an approval ({decision.reason}).")
        return decision if isinstance(decision, gate.Use) else None

    @library
    async def model(
        self,
        request: Callable[[], Awaitable[Response]],
        *,
        name: str = "model",
        sent: object = None,
        usage: Callable[[Response], dict[str, JsonValue] | None] | None = None,
    ) -> Response:
        """Return the model response that is recorded at this position, or send the request and record its response.

        A request that raises does not use up its position. If the handler catches the error and calls a tool next, the
        error is recorded, and a replay raises it again.

        Args:
            request: An async function that sends the request. It is called only if no response is recorded.
            name: The name of the model.
            sent: What `request` sends, for `Call.request`: the keyword arguments of a client library, a list of
                messages, a prompt, or a `ModelRequest`. A different request on replay is not a mismatch.
            usage: A function that extracts the provider's usage figures from a response.

        Raises:
            ReplayMismatch: A tool call is recorded at this position.
            Fenced: Another worker has claimed the run.
        """
        self.writer.redactor.learn(credentials_of(sent))
        with self._using():
            position = self._take()
            past = replay_by_position.decide_model_call(self.writer.fold, self.writer.place.attempt, position)
            if isinstance(past, replay_by_position.Recorded):
                assert isinstance(past.record, ModelResponse)
                self.report(CallProgress(position, "model", past.record.model, "replayed"))
                return cast("Response", codec.decode(copied(past.record.response)))
            if isinstance(past, replay_by_position.FailedBefore):
                self.position = position
                raise error_from_stored(past.record.raised)
            try:
                parts = parts_of(sent)
                new = _NewRequest(position, name, parts, digest_of(parts))
                use = await self._admit_request(new)
            except BaseException:
                self.position = position
                raise
            self.report(CallProgress(position, "model", name, "started"))
            if use is None:
                response = await self._execute_request(new, partial(self._send_in_slot, new, request), usage)
            else:
                response = await self._execute_request(new, use.outcome, None)
                response = response.model_copy(update={"source": use.source})
            record = await self.writer.append(response, what=f"the response of {name}")
            failpoint("after_model", record.iteration, name)
            self.report(CallProgress(position, "model", name, "ran"))
            return cast("Response", codec.decode(copied(record.response)))

    async def _admit_request(self, new: _NewRequest) -> gate.Use | None:
        place = self.writer.place
        key = call_key(place.run, place.step, place.iteration, new.position)
        use = await self.admit_without_approval(gate.NewCall("model", new.model, "safe", new.digest, key))
        if use is None:
            await self.writer.confirm_held()
        return use

    async def _execute_request(
        self,
        new: _NewRequest,
        send: Callable[[], Awaitable[Response]],
        usage: Callable[[Response], dict[str, JsonValue] | None] | None,
    ) -> ModelResponse:
        started = time.perf_counter()
        with tracing.model_span(new.model, {"agentbook.position": new.position}, self.writer.redactor.text) as span:
            try:
                answer = await send()
            except BaseException as error:
                self.position = new.position  # nothing is recorded there, so the next call takes its place
                self._unanswered = FailedRequest(
                    position=new.position,
                    model=new.model,
                    error=error_info(error),
                    retriable=False,
                    raised=error_to_stored(error),
                    ms=ms_since(started),
                    **self.writer.fold.request_fields(new.parts),
                )
                raise
            failpoint("inside_model", self.writer.place.iteration, new.model)
            cost = None if usage is None else usage(answer)
            tracing.used(span, cost)
        return ModelResponse(
            position=new.position,
            model=new.model,
            request=new.digest,
            response=codec.encode(answer, "response"),
            usage=cost,
            ms=ms_since(started),
            **self.writer.fold.request_fields(new.parts),
        )

    async def _send_in_slot(self, new: _NewRequest, request: Callable[[], Awaitable[Response]]) -> Response:
        if not self.slots.limit(new.model):
            return await self._send(new, request)
        async with self.slots.held(new.model):
            await self.writer.confirm_held()  # another worker may have taken over during the wait
            return await self._send(new, request)

    async def _send(self, new: _NewRequest, request: Callable[[], Awaitable[Response]]) -> Response:
        started = time.perf_counter()
        try:
            return await request()
        except asyncio.CancelledError:
            self.note_cancelled_request(new.model, new.parts, ms_since(started), position=new.position)
            raise

    def note_cancelled_request(self, model: str, parts: Sequence[RequestPart], ms: float, **place: object) -> None:
        """Keep a request that was in flight when the run was released, because a stop may be the reason.

        Args:
            place: the record's `position`, or its `name` and `role`.
        """
        if not self.stopped:
            return
        error = ErrorInfo(type="Stopped", message="the user stopped the answer before this request finished")
        record = FailedRequest(position=0, model=model, error=error, retriable=True, stopped=True, ms=ms)
        self._cancelled_requests.append((record.model_copy(update=place), parts))

    def failed_requests(self) -> list[FailedRequest]:
        """Return the failed requests of the current call since the run last halted; none once it has a response."""
        past = self.writer.fold.attempt(self.writer.place.attempt)
        position = self.current_position
        if position in past.calls:
            return []
        return [failure for failure in past.failed if failure.position == position]

    @library
    async def request_failed(self, failure: FailedRequest) -> None:
        """Record that the model request for the next position has failed. Raises `Fenced` after a newer claim."""
        with self._using():
            await self.writer.append(failure, what=f"a failed request of {failure.model}")

    @library
    async def tool(
        self,
        call: ToolCall,
        replay: Replay,
        run: Callable[[ToolCall], object],
        *,
        on_unknown: OnUnknown = "ask",
        approve: Approve = False,
        reconcile: Reconcile | None = None,
        once: str | None = None,
    ) -> ToolOutcome:
        """Execute one tool call durably: record its intent, run it, and record its result.

        Args:
            call: The name and input of the tool.
            replay: ``safe`` if the call is idempotent (at-least-once), otherwise ``unsafe`` (at-most-once).
            run: The tool's function, async or not. It runs on the event loop, and receives the call with its key.
            on_unknown: What to do if the outcome is unknown; see `agentbook.tool`.
            approve: True if the call needs an approval, or a function of the input that decides.
            reconcile: ``reconcile(input, key)`` looks up an unknown outcome before an operator is asked.
            once: The effect key of an unsafe call, or a template over its input; see `agentbook.tool`.

        Returns:
            The outcome, with one of `output`, `error` (the tool raised; the exception is not raised here) and
            `interrupted` (an unsafe call may or may not have happened, for example after a timeout).

        Raises:
            ReplayMismatch: A different call is recorded at this position.
            Fenced: Another worker has claimed the run.
        """

        async def awaited(bound: ToolCall) -> object:
            result = run(bound)
            return await result if inspect.isawaitable(result) else result

        if once is not None and replay == "safe":
            raise ConfigError(f"Tool {call.name}: a call with once= is unsafe. Pass replay='unsafe'.")
        effect = None
        if once is not None:
            effect = partial(effect_of_input, once, call.name)
            effect(codec.plain(codec.encode(call.input, "input")))  # an invalid key is the handler's error
        prepared = PreparedCall(call, replay, awaited, on_unknown, approve=approve, reconcile=reconcile, effect=effect)
        return (await self.tools([prepared]))[0]

    @library
    async def tools(
        self, calls: Sequence[PreparedCall], *, limit: int | None = None, failed: Callable[[], bool] | None = None
    ) -> list[ToolOutcome]:
        """Run the tool calls of one response concurrently, and return their outcomes in call order.

        Args:
            limit: the maximum number of calls in flight; None for no limit.
            failed: returns whether a call has failed the run's saga. Once the calls with effects have finished, the
                others are cancelled and have no outcome.

        Raises:
            Paused: some calls are blocked, and the code cannot be suspended. The other calls are recorded by then.
        """
        if self.check_unsafe_tool is not None:
            for prepared in calls:
                if prepared.replay != "safe":
                    self.check_unsafe_tool(prepared.call.name)
        with self._using(tools=True):
            places = [(self._take(), prepared) for prepared in calls]
            if self._unanswered is not None and places and self._unanswered.position == places[0][0]:
                await self.writer.append(self._unanswered, what="a failed request whose error the code has caught")
            self._unanswered = None
            decisions = await self.runner.decide(places)
            while isinstance(decisions, Hold):
                await self._wait_for(decisions)
                decisions = await self.runner.decide(places)
            if len(places) == 1:
                return [await self._outcome(*places[0], decisions[0], asyncio.Semaphore())]
            return await self._run_together(places, decisions, limit, failed)

    async def _run_together(
        self,
        places: Sequence[tuple[int, PreparedCall]],
        decisions: Sequence[Settled],
        limit: int | None,
        failed: Callable[[], bool] | None,
    ) -> list[ToolOutcome]:
        running: dict[asyncio.Task[ToolOutcome], PreparedCall] = {}
        slots = asyncio.Semaphore(limit or len(places) or 1)
        self._saga_failed = failed
        try:
            async with asyncio.TaskGroup() as group:
                for (position, prepared), decision in zip(places, decisions, strict=True):
                    task = group.create_task(self._outcome(position, prepared, decision, slots))
                    running[task] = prepared
                if failed is not None:
                    await self._cancel_on_failure(failed, running)
        except BaseExceptionGroup as errors:
            # A signal outranks what it caused in the siblings; either way the caller sees one cause.
            signals = [error for error in errors.exceptions if isinstance(error, Signal)]
            raise (signals or errors.exceptions)[0] from errors
        finally:
            self._saga_failed = None
        return [task.result() for task in running if failed is None or not task.cancelled()]

    async def _cancel_on_failure(
        self, failed: Callable[[], bool], calls: dict[asyncio.Task[ToolOutcome], PreparedCall]
    ) -> None:
        """Wait for the calls. After a failure, cancel those that only wait or have no effect: they delay a rollback."""
        assert self.shared is not None, "every open journal has a coordinator"
        await asyncio.sleep(0)  # let the calls start
        while True:
            pending = [call for task, call in calls.items() if not task.done()]
            if not pending:
                return
            has_effects = any(call.transactional or call.child for call in pending)
            if failed() and not (self._tools_running and has_effects):
                for task in calls:
                    task.cancel()
                return
            await self.shared.next_change()

    async def _outcome(
        self, position: int, prepared: PreparedCall, decision: Settled, slots: asyncio.Semaphore
    ) -> ToolOutcome:
        self._working += 1
        try:
            while True:
                async with slots:
                    result = await self.runner.run(position, prepared, decision, slots)
                if not isinstance(result, Hold):
                    return result
                while isinstance(result, Hold):
                    self._working -= 1
                    try:
                        await self._wait_for(result)
                    finally:
                        self._working += 1
                    result = await self.runner.decide([(position, prepared)])
                (decision,) = result
        finally:
            self._working -= 1
            if self.shared is not None:
                self.shared.changed()

    @library
    async def commit(
        self,
        action: Action,
        *,
        state: JsonValue = None,
        output: JsonValue = None,
        error: ErrorInfo | None = None,
        retriable: bool | None = None,
        retry_after: float | None = None,
        reason: str | None = None,
        wait: Wait | None = None,
        inputs: Sequence[str] = (),
        below: Spent | None = None,
    ) -> Commit:
        """End the turn with the record that holds the next action and the state.

        Raises:
            ReplayMismatch: the journal holds a call that the handler has not made in this execution.
            JournalError: a call is still in flight (reason ``concurrent_use``).
        """
        fold = self.writer.fold
        with self._using():
            if action not in ("fail", "abort"):
                replay_by_position.refuse_missing_calls(fold, self.writer.place.attempt, self.position)
                # No call is in flight, so an open intent belongs to a call that the handler has cancelled itself.
                if fold.intents:
                    await self.runner.close_interrupted_calls("its handler")
        fields: dict[str, object] = {"action": action, "inputs": list(inputs), "head": fold.head or 0}
        if action in ("continue", "complete"):
            kept = fold.stored_state(state)
            fields |= {"state": kept.state, "snapshot": kept.snapshot}
        if action == "complete" or output is not None:
            fields["output"] = output
        if action == "complete" or reason == "answered":
            unknown_calls = [*may_have_happened_in(fold), *self.unknown_below]
            if unknown_calls:
                fields["doubts"] = unknown_calls
        optional = {
            "error": error,
            "retriable": retriable,
            "retry_after": retry_after,
            "reason": reason,
            "wait": wait,
            "below": below,
        }
        fields |= {name: value for name, value in optional.items() if value is not None}
        record = await self.writer.append(Commit.model_validate(fields), what="the state of the turn")
        failpoint("after_commit", record.iteration)
        return record

    @library
    async def pause(
        self,
        reason: Literal["sleep", "question", "halt", "parked", "requested", "left"],
        *,
        wait: Wait | None = None,
        cause: str | None = None,
        error: ErrorInfo | None = None,
    ) -> Pause:
        """Pause within the turn. The pause is the holder's last record."""
        head = self.writer.fold.head or 0
        pause = Pause(reason=reason, wait=wait, subjects=[], cause=cause, error=error, head=head)
        return await self._pause(pause)

    async def admitted(self) -> None:
        """Wait until the run is not paused. Nothing may be written before that."""
        if self.shared is not None:
            await self.shared.admitted()

    def suspend(self, signal: Signal, *, early: bool = False) -> Awaitable[None]:
        """End the turn and suspend the calling code, without running its `finally` blocks.

        Return once the run continues with this code. That never happens if another process or other code takes over.

        Args:
            early: continue the run before its wait is over, because the code has work to do.

        Raises:
            Signal: `signal` itself, if there is no `host` to keep the code suspended.
        """
        if self.host is None:
            raise signal
        return self.host.suspend(signal, early=early)

    def release_memory(self) -> None:
        """Drop the state that suspended code does not need: one process may host thousands of runs."""
        if self.writer.before_call:
            return  # a dry run has yet to inspect the fold
        self.writer.fold = _EMPTY_FOLD
        self.writer.ended_by = _WAITING
        if self.shared is not None:
            self.shared.release_memory(_WAITING)

    def unlink(self) -> None:
        """Drop the helpers that refer back to this journal or its turn. After the commit, no call can need them."""
        self.shared = self.inside = self.earlier_calls = self.observe = None
        vars(self).pop("runner", None)

    async def return_to_code(self, raised: BaseException | None) -> None:
        """Let user code resume only if this worker holds the run and can write. `raised` is the call's exception.

        Otherwise suspend the code forever: if it caught such an error, it might repeat the work in a fallback.
        """
        if self.host is None or not (self.host.gone or isinstance(raised, _CLAIM_LOST)):
            return
        while True:
            await self.host.suspend(raised or Signal("the turn has ended"), early=False)

    def resume(self) -> None:
        self._stopped = None
        self.stopped = False
        if self.shared is not None:
            self.shared.resume()

    def stop(self, signal: Signal | None) -> None:
        """Make every later call, commit and pause raise `signal`, which is None if the run is only being released.

        Calls in flight may still be recorded.
        """
        self.stopped = True
        self._stopped = self._stopped or signal

    def late_result(self, start: ToolIntent | StepAttempt, value: object, in_flight: Callable[[], bool] = bool) -> None:
        """Hand over the value of a call that this turn can no longer record. Safe to call from any thread.

        A worker that was fenced by a takeover writes nothing: only the successor decides about its calls.
        """
        if self.record_late is not None and not isinstance(self._stopped or self.writer.ended_by, Fenced):
            self.record_late(LateResult(start, value, self.writer, in_flight))

    async def close_interrupted_calls(self) -> None:
        """Record the outcomes of cancelled calls: a ``Cancelled`` error for a safe call, unknown for an unsafe one."""
        await self.runner.close_interrupted_calls()

    async def record_known(self, *, by_stop: bool = False) -> None:
        """Before the run is released, record what only this holder knows: results, and calls that never started.

        If it is released `by_stop`, that includes the cancelled model requests, which the provider may bill.
        """
        if self.writer.ended_by is not None:
            return
        await self.runner.record_known()
        while by_stop and self._cancelled_requests and self.writer.fold.closed_by is None:
            record, parts = self._cancelled_requests.pop(0)
            record = record.model_copy(update=self.writer.fold.request_fields(parts))
            await self.writer.append(record, what=f"a stopped request of {record.model}")

    async def block(self, signals: Sequence[Paused]) -> Paused:
        """Record one pause for the signals of blocked calls. Return the strongest signal, linked to that pause."""
        pause, strongest = pause_of(signals, self.writer.fold)
        strongest.seq = (await self._pause(pause)).seq
        strongest.together = tuple(signals)
        return strongest

    async def _wait_for(self, hold: Hold) -> None:
        """Pause for a blocked call once all other calls have finished or are blocked. Return when the run resumes."""
        assert self.shared is not None, "every open journal has a coordinator"
        signal = await self.shared.pause_for(hold.as_signals(self.writer.place.run))
        if signal is not None:
            await self.suspend(signal)

    async def _pause(self, pause: Pause) -> Pause:
        signal = self.writer.ended_by or self._stopped
        if signal is not None:
            raise signal
        record = await self.writer.append(pause)
        failpoint("after_pause", record.iteration)
        return record

    def report(self, progress: CallProgress) -> None:
        if progress.how in ("ran", "re-ran"):
            self.ran += 1
        elif progress.how != "started":
            self.replayed += progress.how in ("replayed", "reused")
            tracing.answered(progress.how, {"agentbook.position": progress.position, "agentbook.call": progress.name})
        if self.observe is not None:
            self.observe(progress)

    def seek(self, position: int, count: int = 0) -> None:
        """Move to a position that a remote worker has chosen. Raise if `count` calls from there exceed `max_calls`."""
        self.position = position
        for _ in range(count):
            self._take()
        self.position = position

    def _take(self) -> int:
        if self.position >= self._max_calls:
            raise JournalError(
                f"This turn has made more than {self._max_calls} calls. Continue in a new turn, or raise max_calls "
                "(AGENTBOOK_MAX_CALLS).",
                "call_limit",
            )
        self.position += 1
        return self.position - 1

    @property
    def stop_reason(self) -> Signal | JournalError | None:
        """The reason why no further call may start, or None."""
        return self.writer.ended_by or self._stopped or self._mismatch

    @property
    def cancelled(self) -> bool:
        return isinstance(self._stopped, CancelSignal)

    def check(self) -> None:
        reason = self.stop_reason
        if reason is not None:
            raise reason

    @contextmanager
    def replay_only(self) -> Generator[None]:
        """Reject new calls and commits while the code is replayed for a rollback."""
        self._undoing = True
        try:
            yield
        finally:
            self._undoing = False

    @contextmanager
    def _using(self, *, tools: bool = False) -> Generator[None]:
        self.check()
        if self._undoing:
            raise RollingBack(f"Run {self.writer.place.run} is being rolled back, so no new call can start.")
        if self._busy:
            raise JournalError(
                "Two calls are using one journal at the same time, so their positions would depend on timing. Await "
                "them one after the other, or use named steps from `await ctx.workflow()`.",
                "concurrent_use",
            )
        self._busy = True
        self._tools = tools
        try:
            yield
        except Signal as signal:
            self.writer.end(signal)
            raise
        except JournalError as error:
            if error.reason in _MISMATCH_REASONS:  # later calls raise it again, in case the caller swallows it
                self._mismatch = self._mismatch or error
            raise
        finally:
            self._busy = False
            if self.shared is not None:
                self.shared.changed()
