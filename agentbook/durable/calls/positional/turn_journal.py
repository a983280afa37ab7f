"""`TurnJournal`: the journal under one claim, through which a turn makes its model and tool calls, commits and pauses.

Each call takes the next position in the turn. If a result is recorded at that position, it is returned. Otherwise the
call runs and is recorded (internals/journal.md, Replay rules).

A turn ends with one *commit*, which holds both the state and the next action. With two records, a crash between them
could repeat a turn on its own result, or continue without that result. The next turn starts from the committed state,
so a replay never executes more than one turn.

Read `model`, `tools` and `commit`. The rest lets code pause, and stop when the run is taken away.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Generator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from typing import Literal, Protocol

from pydantic import JsonValue

from agentbook.base.errors import (
    CancelSignal,
    Committed,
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
from agentbook.base.halt_messages import WithoutMessages
from agentbook.base.usage import Spent
from agentbook.durable.calls import gate
from agentbook.durable.calls.call_policy import Approve, CallPolicy, Reconcile, refusing_other_options
from agentbook.durable.calls.call_progress import CallCounts, Positions
from agentbook.durable.calls.executions import note_returned
from agentbook.durable.calls.holds import pause_of
from agentbook.durable.calls.journal_services import WITHOUT_WORKER, JournalServices, LateResult
from agentbook.durable.calls.pausing import PauseCoordinator
from agentbook.durable.calls.positional.model_calls import ModelCalls
from agentbook.durable.calls.positional.tool_batch import ToolBatch
from agentbook.durable.calls.positional.tool_calls import ToolRunner
from agentbook.durable.calls.replay.code_execution import CodeExecution
from agentbook.durable.calls.replay.code_tasks import library
from agentbook.durable.calls.replay.replay_check import ReplayCheck
from agentbook.durable.calls.run_services import AgentsPort
from agentbook.durable.calls.tool_call_types import PreparedCall, ToolCall, ToolOutcome, prepare_for_handler
from agentbook.durable.journal import replay_by_position
from agentbook.durable.journal.approval_reasons import reason_text
from agentbook.durable.journal.checkpoints import copied
from agentbook.durable.journal.error_outcomes import ErrorTypes
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.fold import Fold
from agentbook.durable.journal.model_requests import credentials_of
from agentbook.durable.journal.record_drafts import draft
from agentbook.durable.journal.records import (
    Action,
    Commit,
    ErrorInfo,
    FailedRequest,
    Mismatch,
    OnUnknown,
    Pause,
    Replay,
    StepAttempt,
    ToolIntent,
    Wait,
)
from agentbook.durable.journal.repeated_calls import EarlierCall
from agentbook.durable.journal.unknown_outcomes import may_have_happened_in

_EMPTY_FOLD = Fold()
"""Replaces the fold of a suspended run, to save memory."""

_WAITING = Paused("the run is suspended")
"""Replaces the signal of a suspended run, to save memory."""

_CLAIM_LOST = (Fenced, Stale, Committed, RestartLimit, JournalError)
"""The errors that mean that another worker has the run, that the turn has ended, or that the journal has failed."""

_MISMATCH_REASONS = ("replay_mismatch", "call_limit")
"""The reasons of errors that changed code causes. The run halts until the code matches its journal again."""


UserAction = Literal["stop", "pause"]
"""What a user has done to make a holder release its run."""


class SubAgentsPort(AgentsPort, Protocol):
    """The sub-agents of a turn. `SubAgents` implements it, and executes each of their turns as another `Turn`."""

    async def claim_open(self, journal: TurnJournal) -> None: ...
    async def end_left(self, journal: TurnJournal) -> None: ...
    async def close_interrupted_calls(self) -> None: ...
    async def record_known(self, *, by: UserAction | None = None) -> None: ...
    def stop(self, signal: Signal | None) -> None: ...
    def writers(self) -> list[Writer]: ...


class TurnJournal:
    """The journal under one claim: positional calls, the gate, the commit and pauses. Handlers get a `Journal`.

    Attributes:
        execution: the execution of the workflow or handler, once it has steps.
        stopped: True once the run has ended here or is being released, so that nothing is waited for any more.
    """

    def __init__(self, writer: Writer, services: JournalServices = WITHOUT_WORKER, *, max_calls: int = 256) -> None:
        self.writer = writer
        self.services = services
        self.positions = Positions(writer, max_calls)
        self.counts = CallCounts()
        self.execution: CodeExecution | None = None
        self.stopped = False
        self._check_unsafe_tool: Callable[[str], None] | None = None
        self._batch: ToolBatch | None = None
        self._is_replay_only = False
        self._mismatch: JournalError | None = None
        self._stop_signal: Signal | None = None

    @cached_property
    def runner(self) -> ToolRunner:
        """The runner of tool calls. It is created lazily, like `requests`, because a workflow needs neither."""
        return ToolRunner(self, self.writer.connection.settings.unknown_errors)

    @cached_property
    def requests(self) -> ModelCalls:
        return ModelCalls(self)

    @cached_property
    def pauses(self) -> PauseCoordinator:
        """The coordinator that pauses for both steps and tool calls. A workflow brings its own."""
        return PauseCoordinator(self)

    def join_workflow(
        self, pauses: PauseCoordinator, execution: CodeExecution, check_unsafe_tool: Callable[[str], None]
    ) -> None:
        """Coordinate positional calls with the steps of the run's own code, which a handler may start at any time.

        Args:
            check_unsafe_tool: raises if a saga forbids an unsafe tool call at this place in the code.
        """
        self.pauses = pauses
        self.execution = execution
        self._check_unsafe_tool = check_unsafe_tool

    @property
    def position(self) -> int:
        """The position of the next call."""
        return self.positions.next

    @property
    def busy(self) -> bool:
        """True while a positional call is in flight and not blocked."""
        return self.positions.in_use if self._batch is None else self._batch.busy

    @property
    def state(self) -> JsonValue:
        """A copy of the state of the last commit; None before the first."""
        return copied(self.writer.fold.state)

    @property
    def _offered_tools(self) -> Collection[str] | None:
        return None if self._batch is None else self._batch.offered

    async def gate_state(self, call: gate.NewCall) -> gate.GateState:
        run = self.writer.place.run
        earlier: Sequence[EarlierCall] = ()
        if self.services.earlier_calls is not None and gate.needs_earlier_calls(call):
            earlier = await self.services.earlier_calls()
        removed = _removed_tools(run, earlier, self._offered_tools) if earlier else ()
        other_books = self.services.other_books
        other_book = None if other_books is None else await other_books.reason_for(call)
        return gate.GateState(self.services.interceptors(), earlier, removed, run=run, other_book=other_book)

    async def admit(self, call: gate.NewCall, replay: Callable[[], gate.ReplayState] | None = None) -> gate.Admission:
        """Pass a call through the gate: wait while the gate says so, and raise the reason of a `Halt`.

        An unsafe step passes `replay`, which returns the state of its execution, and handles a `StepMismatch` itself.
        """
        handled: tuple[type[JournalError], ...] = (gate.Diverged,)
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
        # Remember the error, so that `check` raises it at every later call. User code often catches all exceptions.
        if isinstance(decision.reason, JournalError) and not isinstance(decision.reason, handled):
            self._mismatch = self._mismatch or decision.reason
        raise decision.reason

    def _replay_state(self, tool: str) -> Callable[[], gate.ReplayState] | None:
        if self.execution is not None:
            return ReplayCheck(self.execution, self, tool).state
        foreign = None if self._offered_tools is None else _call_of_other_library(self.writer, tool)
        if foreign is None:
            return None
        return partial(gate.ReplayState, tool, unmatched=foreign, stalled=True)

    async def admit_without_approval(
        self, call: gate.NewCall, replay: Callable[[], gate.ReplayState] | None = None
    ) -> gate.Use | None:
        """Admit a call that cannot wait for an approval. Return the outcome to use, or None to execute the call."""
        decision = await self.admit(call, replay)
        if isinstance(decision, gate.AskApproval):
            why = reason_text(call.name, decision.reasons)
            raise JournalError(f"{call.name!r} was not started: it cannot wait for an approval ({why}).")
        return decision if isinstance(decision, gate.Use) else None

    @library
    async def model[Response](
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
        with self._positional_call():
            return await self.requests.respond(request, name, sent, usage)

    @library
    async def request_failed(self, failure: FailedRequest) -> None:
        """Record that the model request for the next position has failed. Raises `Fenced` after a newer claim."""
        with self._positional_call():
            await self.writer.append(failure, what=f"a failed request of {failure.model}")

    @library
    @refusing_other_options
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
        failed_on: ErrorTypes | None = None,
    ) -> ToolOutcome:
        """Execute one tool call durably: record its intent, run it, and record its result.

        Args:
            call: The name and input of the tool.
            replay: ``safe`` if the call is idempotent (at-least-once), otherwise ``unsafe`` (at-most-once).
            run: The tool's function, async or not. It runs on the event loop, and receives the call with its key.
                Or a `Tool`, which runs as in an `Agent`, and keeps the options that this call does not give.
            on_unknown: What to do if the outcome is unknown; see `agentbook.tool`.
            approve: True if the call needs an approval, or a function of the input that decides.
            reconcile: ``reconcile(input, key)`` looks up an unknown outcome before an operator is asked.
            once: The effect key of an unsafe call, or a template over its input; see `agentbook.tool`.
            failed_on: Exception types after which the effect certainly did not happen.

        Returns:
            The outcome, with one of `output`, `error` (the tool raised; the exception is not raised here) and
            `interrupted` (an unsafe call may or may not have happened, for example after a timeout).

        Raises:
            ReplayMismatch: A different call is recorded at this position.
            Fenced: Another worker has claimed the run.
        """
        policy = CallPolicy(
            replay=replay, on_unknown=on_unknown, approve=approve, reconcile=reconcile, once=once, failed_on=failed_on
        )
        prepared = prepare_for_handler(call, policy, run)
        return (await self.tools([prepared]))[0]

    @library
    async def tools(
        self,
        calls: Sequence[PreparedCall],
        *,
        limit: int | None = None,
        failed: Callable[[], bool] | None = None,
        offered: Collection[str] | None = None,
    ) -> list[ToolOutcome]:
        """Run the tool calls of one response concurrently, and return their outcomes in call order.

        Args:
            limit: the maximum number of calls in flight; None for no limit.
            failed: returns whether a call has failed the run's saga. Once the calls with effects have finished, the
                others are cancelled and have no outcome.
            offered: the names of the agent's current tools; None for a handler.

        Raises:
            Paused: some calls are blocked, and the code cannot be suspended. The other calls are recorded by then.
        """
        if self._check_unsafe_tool is not None:
            for prepared in calls:
                if prepared.policy.replay != "safe":
                    self._check_unsafe_tool(prepared.call.name)
        with self._positional_call():
            # All positions are taken before any call starts. They then follow the model's reply, and not the order in
            # which concurrent calls happen to finish, which a replay could not reproduce.
            places = [(self.positions.take(), prepared) for prepared in calls]
            self._batch = ToolBatch(self.runner, lambda: self.pauses, limit, failed, offered)
            try:
                await self.requests.record_caught(places[0][0] if places else None)
                return await self._batch.run(places)
            finally:
                self._batch = None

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
        unknown_below: Sequence[str] = (),
        stopped: bool = False,
    ) -> Commit:
        """End the turn with the record that holds the next action and the state.

        Args:
            unknown_below: the names of sub-agents' calls with an unknown outcome, which an answer also reports.
            stopped: whether a stop has ended the answer.

        Raises:
            ReplayMismatch: the journal holds a call that the handler has not made in this execution.
            JournalError: a call is still in flight (reason ``concurrent_use``).
        """
        fold = self.writer.fold
        with self._positional_call():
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
            unknown_calls = [*may_have_happened_in(fold), *unknown_below]
            if unknown_calls:
                fields["doubts"] = unknown_calls
        if stopped:
            fields["stopped"] = True
        optional = {
            "error": error,
            "retriable": retriable,
            "retry_after": retry_after,
            "reason": reason,
            "wait": wait,
            "below": below,
        }
        fields |= {name: value for name, value in optional.items() if value is not None}
        # This append decides the turn. Before it, a successor replays the turn. After it, `check_delivery` refuses
        # every claim for this attempt. It is fenced like any other, so two holders cannot both commit.
        record = await self.writer.append(draft(Commit, fields), what="the state of the turn")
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
        problem: str | None = None,
        without: WithoutMessages | None = None,
        refused: bool = False,
        mismatch: Mismatch | None = None,
        in_doubt: str | None = None,
    ) -> Pause:
        """Pause within the turn. The pause is the holder's last record."""
        head = self.writer.fold.head or 0
        pause = Pause(reason=reason, wait=wait, subjects=[], cause=cause, error=error, head=head)
        details = {
            "problem": problem,
            "without": without,
            "refused": refused,
            "mismatch": mismatch,
            "in_doubt": in_doubt,
        }
        return await self._pause(pause.model_copy(update={name: value for name, value in details.items() if value}))

    async def admitted(self) -> None:
        """Wait until the run is not paused. Nothing may be written before that."""
        await self.pauses.admitted()

    def suspend(self, signal: Signal, *, early: bool = False) -> Awaitable[None]:
        """End the turn and suspend the calling code, without running its `finally` blocks.

        Return once the run continues with this code. That never happens if another process or other code takes over.

        Args:
            early: continue the run before its wait is over, because the code has work to do.

        Raises:
            Signal: `signal` itself, if there is no `host` to keep the code suspended.
        """
        if self.services.host is None:
            raise signal
        return self.services.host.suspend(signal, early=early)

    def release_memory(self) -> None:
        """Drop the state that suspended code does not need: one process may host thousands of runs."""
        self.writer.fold = _EMPTY_FOLD
        self.writer.ended_by = _WAITING
        self.pauses.release_memory(_WAITING)

    def unlink(self) -> None:
        """Drop the helpers that refer back to this journal or its turn. After the commit, no call can need them."""
        self.services = JournalServices(host=self.services.host, record_late=self.services.record_late)
        for helper in ("runner", "requests", "pauses"):
            vars(self).pop(helper, None)

    async def return_to_code(self, raised: BaseException | None) -> None:
        """Let user code resume only if this worker holds the run and can write. `raised` is the call's exception.

        Otherwise suspend the code forever: if it caught such an error, it might repeat the work in a fallback.
        """
        host = self.services.host
        if host is None or not (host.gone or isinstance(raised, _CLAIM_LOST)):
            return
        while True:
            await host.suspend(raised or Signal("the turn has ended"), early=False)

    def resume(self) -> None:
        self._stop_signal = None
        self.stopped = False
        self.counts.claimed_again()
        self.pauses.resume()

    def stop(self, signal: Signal | None) -> None:
        """Make every later call, commit and pause raise `signal`, which is None if the run is only being released.

        Calls in flight may still be recorded.
        """
        self.stopped = True
        self._stop_signal = self._stop_signal or signal

    def late_result(
        self, start: ToolIntent | StepAttempt, value: object, in_flight: Callable[[], bool] = lambda: False
    ) -> None:
        """Hand over the value of a call that this turn can no longer record. Safe to call from any thread.

        A worker that was fenced by a takeover writes nothing: only the successor decides about its calls. If it
        does not know of the takeover yet, `late_results.py` finds that out from the journal.
        """
        note_returned(start)
        record_late = self.services.record_late
        if record_late is not None and not isinstance(self._stop_signal or self.writer.ended_by, Fenced):
            record_late(LateResult(start, value, self.writer, in_flight))

    async def close_interrupted_calls(self) -> None:
        """Record the outcomes of cancelled calls: a ``Cancelled`` error for a safe call, unknown for an unsafe one."""
        await self.runner.close_interrupted_calls()
        if self.cancelled:
            with suppress(Fenced):  # by a newer run or a purge. No replay needs these records
                await self.requests.record_cancelled()

    async def record_known(self, *, by: UserAction | None = None) -> None:
        """Before the run is released, record what only this holder knows: results, and calls that never started.

        If it is released `by` the user, that includes the cancelled model requests, which the provider may bill.
        """
        if self.writer.ended_by is not None:
            return
        await self.runner.record_known()
        if by is not None:
            await self.requests.record_cancelled(paused=by == "pause")

    async def block(self, signals: Sequence[Paused]) -> Paused:
        """Record one pause for the signals of blocked calls. Return the strongest signal, linked to that pause."""
        pause, strongest = pause_of(signals, self.writer.fold)
        strongest.seq = (await self._pause(pause)).seq
        strongest.together = tuple(signals)
        return strongest

    async def _pause(self, pause: Pause) -> Pause:
        signal = self.writer.ended_by or self._stop_signal
        if signal is not None:
            raise signal
        record = await self.writer.append(pause)
        failpoint("after_pause", record.iteration)
        return record

    @property
    def stop_reason(self) -> Signal | JournalError | None:
        """The reason why no further call may start, or None."""
        return self.writer.ended_by or self._stop_signal or self._mismatch

    @property
    def cancelled(self) -> bool:
        return isinstance(self._stop_signal, CancelSignal)

    def check(self) -> None:
        reason = self.stop_reason
        if reason is not None:
            raise reason

    @contextmanager
    def replay_only(self) -> Generator[None]:
        """Reject new calls and commits while the code is replayed for a rollback."""
        self._is_replay_only = True
        try:
            yield
        finally:
            self._is_replay_only = False

    @contextmanager
    def _positional_call(self) -> Generator[None]:
        """Reserve the positions for one call or commit, and remember an error that must also stop all later ones."""
        self.check()
        if self._is_replay_only:
            raise RollingBack(f"Run {self.writer.place.run} is being rolled back, so no new call can start.")
        self.positions.acquire()
        try:
            yield
        except Signal as signal:
            # A signal ends this holder's work, even if user code catches it.
            self.writer.end(signal)
            raise
        except JournalError as error:
            if error.reason in _MISMATCH_REASONS:  # later calls raise it again, in case the caller swallows it
                self._mismatch = self._mismatch or error
            raise
        finally:
            self.positions.release()
            self.pauses.changed()


def _removed_tools(run: str, earlier: Sequence[EarlierCall], offered: Collection[str] | None) -> set[str]:
    own = [(call.intent, call.status) for call in earlier if call.intent and call.intent.run == run]
    if offered is None:  # a handler lists no tools: one that a new attempt has dropped may be gone
        return {intent.name for intent, status in own if status == "unmatched"}
    return {intent.name for intent, _ in own}.difference(offered)


def _call_of_other_library(writer: Writer, tool: str) -> str | None:
    """Return an unsafe call that another library's agent has made, before an `Agent` replaced it under its name."""
    facts = writer.fold.facts
    within_tool = f"{writer.place.run}."
    for name, step in facts.steps.items():
        marker = step.marker
        if marker is None or marker.role is None or not marker.role.form or name.startswith(within_tool):
            continue
        if not facts.is_removed(name) and marker.seq >= facts.excused_before(tool):
            return name
    return None
