"""How a step takes the path of a call (`call_path.py`).

An unsafe step records an intent (its `marker`) before its function starts. A safe step runs again after a crash. It
records an intent only if it calls a tool, whose declaration may be corrected meanwhile (internals/calls.md, step).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from time import perf_counter

from pydantic import JsonValue

from agentbook.base import codec, tracing
from agentbook.base.deferred_code import unfinished_work
from agentbook.base.errors import (
    ConfigError,
    HaltSignal,
    InvalidInput,
    OutcomeUnknown,
    PayloadTooLarge,
    RollingBack,
    Signal,
    StepMismatch,
    ToolError,
    ValueNotJournalable,
)
from agentbook.base.failpoints import failpoint, substituted
from agentbook.base.halt_messages import DETAIL
from agentbook.base.ids import step_key
from agentbook.base.usage import is_auxiliary
from agentbook.durable.calls import effect_keys, gate, mismatches
from agentbook.durable.calls.answer_checks import result_schema
from agentbook.durable.calls.approval_decision import decide_approval
from agentbook.durable.calls.call_output import CallOutput
from agentbook.durable.calls.call_path import DurableCall, FunctionResult, ms_since
from agentbook.durable.calls.call_previews import RequestPreview
from agentbook.durable.calls.effect_naming import Effect
from agentbook.durable.calls.holds import Hold
from agentbook.durable.calls.named import equal_steps
from agentbook.durable.calls.named.changed_arguments import Given, Mutation
from agentbook.durable.calls.named.safe_effects import KeyNotAdmitted
from agentbook.durable.calls.named.step_functions import (
    Function,
    OnLate,
    StepCall,
    approval_request,
    edited,
    shown_arguments,
    tool_input,
)
from agentbook.durable.calls.named.step_tasks import InFlightStep, StepOutcome, recorded_outcome
from agentbook.durable.calls.named.steps import Steps
from agentbook.durable.calls.reconcilers import Verdict, fence_argument, resolve, verdict_of
from agentbook.durable.calls.replay.code_execution import execution_behind
from agentbook.durable.calls.replay.code_tasks import running_steps
from agentbook.durable.calls.replay.escaped_errors import how_to_settle, make_unknown
from agentbook.durable.calls.replay.replay_check import ReplayCheck
from agentbook.durable.calls.step_roles import step_span
from agentbook.durable.calls.tool_call_types import function_name, tool_of
from agentbook.durable.calls.watched_data import Watch, reach_of, watch_of_call
from agentbook.durable.journal.approval_requests import changed_arguments, verdict
from agentbook.durable.journal.effect_ledger import digest_of_error
from agentbook.durable.journal.error_origins import home_of, package_of
from agentbook.durable.journal.error_outcomes import classify, doubt_about
from agentbook.durable.journal.fenced_writer import Before
from agentbook.durable.journal.fold import Facts
from agentbook.durable.journal.model_requests import RequestPart
from agentbook.durable.journal.records import (
    Doubt,
    ErrorOutcome,
    Interruption,
    Observed,
    Resolution,
    Role,
    StepAttempt,
    StepError,
)
from agentbook.durable.journal.saga_compensation import saga_has_ended
from agentbook.durable.journal.tool_results import denial_text, error_info, sharing_advice
from agentbook.durable.journal.unknown_outcomes import Halted
from agentbook.durable.journal.workflow_records import as_recorded
from agentbook.durable.journal.wrapped_errors import serialized_error

_WAS_SAFE = "it was interrupted while it was declared safe, and it is unsafe now"


class DurableStep(DurableCall[StepOutcome]):
    """The phases of a step, in the order of `run` and `DurableCall.perform`.

    Attributes:
        call: the step as it will run. An approval may change its arguments, and an interceptor its function.
    """

    _has_intent = False
    _is_gated_as_unsafe = False
    _is_unrepeatable = False
    _copied_doubt: Doubt | None = None
    _copied_interruption: Interruption | None = None
    _output: CallOutput | None = None

    def __init__(self, steps: Steps, call: StepCall) -> None:
        self.call = call
        self.writer = steps.writer
        self.is_draining = steps.journal.services.is_draining
        tool = tool_of(call.function)
        self.name = call.name_for_user(steps.services.prefix) if tool is None else tool.name
        self.policy = call.policy
        self.is_answered = call.is_answered
        self._duplicate = call.duplicate
        if call.described is not None and call.described.role.runs_code:
            self.code_key = step_key(steps.writer.place.run, steps.writer.place.step, call.name)
        self._steps = steps
        self._journal = steps.journal
        self._named = steps.named
        self._services = steps.services
        self._running = InFlightStep(steps.journal, call)
        self._timing: dict[str, object] = {}  # for the outcome of a safe step, which may be its only record

    @property
    def _facts(self) -> Facts:
        return self.writer.fold.facts

    async def run(self) -> StepOutcome:
        """Return the outcome of an identified step: from the journal, from the gate, or by executing the step."""
        outcome = await self.recorded_outcome()
        if outcome is None:
            outcome = await self.admit()
        if outcome is None:
            outcome = await self.perform_in_own_task()
        return StepOutcome(hold=outcome) if isinstance(outcome, Hold) else outcome

    async def _run_anew(self) -> StepOutcome:
        return await type(self)(self._steps, self.call).run()

    async def recorded_outcome(self) -> StepOutcome | Hold | None:
        """Return the outcome that the journal holds for the step, or that an equal step in flight will record."""
        call = self.call
        if call.effect and self._steps.waits_for_key(call):
            await execution_behind(call).order.replayed()  # a recorded timeout or result may cancel the wait again
        self._journal.check()
        running = self._steps.in_flight.get(call.name)
        if running is not None:
            return await self._steps.join(call, running)
        facts = self._facts
        if call.name not in facts.steps:
            return None
        if call.refusal is not None:
            return StepOutcome(refused=call.refusal)
        recorded = self._read_outcome()
        if facts.rulings and not self._services.ended:
            self._limit_overrides(is_replayed=recorded is not None)
        if recorded is not None:
            self._journal.counts.step_replayed(call.name)
        return recorded

    def _read_outcome(self) -> StepOutcome | None:
        call = self.call
        record = self._facts.replayed_outcome(call.name, call.since, call.pinned_before)
        if record is None or record.seq == call.metadata.get("replaces"):
            return None
        return recorded_outcome(record, call)

    def _limit_overrides(self, *, is_replayed: bool) -> None:
        """Record that the code makes a step that was declared renamed or removed, so that a later edit halts."""
        call = self.call
        step = self._facts.steps[call.name]
        if step.renamed and step.args is None:
            made_by = {"made_by": call.made_by.stored} if call.made_by and step.marker is None else {}
            self.writer.append_soon(Observed.model_validate({"matched": call.name, "args": call.digest, **made_by}))
        if is_replayed and step.marker and self._facts.is_removed(call.name):
            self.writer.append_soon(Observed(matched=call.name, args=call.digest))

    async def admit(self) -> StepOutcome | Hold | None:
        """Apply the gate's decision: refuse the step, replace its function with a given outcome, or let it pass."""
        call = self.call
        await self._steps.outlast_earlier(call)
        facts = self._facts
        if self._services.undoing is not None or (facts.failed and facts.is_rolling_back(call.sagas)):
            raise RollingBack(f"Cannot start step {call.name!r}: no new step starts during a rollback")
        if call.policy.replay == "safe":
            self._is_gated_as_unsafe = self._steps.safe_effects.needs_gate(self.writer, call)
            if not self._is_gated_as_unsafe and await self._may_be_in_other_book():
                self._is_gated_as_unsafe = self._steps.safe_effects.hold_key(call)
        if self._needs_gate():
            refusal = await self._pass_gate()
            if refusal is not None:
                return refusal
            if call.name in self._steps.in_flight or self._read_outcome() is not None:
                return await self._run_anew()  # another task started it while this one waited at the gate
        # This comes after the gate, which explains changed code better.
        if call.saga is not None and saga_has_ended(self._facts, call.saga):
            raise ConfigError(
                f"Saga {call.saga!r} has ended, so it cannot compensate {call.name!r}. Put the step into a saga with "
                "another name: run.saga(name)"
            )
        if any(name != call.name for name in call.equals) and not (self.is_answered or self._may_have_been_executed()):
            return await self._apply_rule_of_equals()
        return None

    async def _may_be_in_other_book(self) -> bool:
        other_books = self._journal.services.other_books
        if other_books is None or not self.call.may_be_safe_effect or self.call.cleans_up:
            return False
        return await other_books.may_ask(step_key(self.writer.place.run, self.writer.place.step, self.call.name))

    def _may_have_been_executed(self) -> bool:
        """Return whether the step was interrupted, unless that was while it took the result of an equal step."""
        intent = self.recorded_intent()
        return self._steps.is_unknown(self.call) and (intent is None or intent.source != "equal")

    async def _apply_rule_of_equals(self) -> StepOutcome | None:
        name = self.call.name_for_user(self._services.prefix)
        decision = await equal_steps.decide(self.writer, self._steps.in_flight, self.call, name)
        if not isinstance(decision, gate.Use):
            return decision
        self.answer_with(decision)
        return None

    def _needs_gate(self) -> bool:
        """Return False if the gate would certainly admit the call. Skipping the gate makes a step 10% faster."""
        call = self.call
        services = self._journal.services
        if call.decision or services.interceptors() or services.other_books or self.writer.before_call:
            return True
        code = execution_behind(call)
        if call.policy.replay == "safe":
            return self._is_gated_as_unsafe
        may_repeat_a_call = code.unmatched or code.abandoned or code.refusals.error or self._facts.refused_fallbacks
        return bool(may_repeat_a_call or len(code.tasks) > 1 or self._steps.has_tool_calls)

    async def _pass_gate(self) -> StepOutcome | Hold | None:
        try:
            return await self._apply_decision(await self._ask_gate())
        except InvalidInput as invalid:
            return StepOutcome(error=invalid)
        except gate.Diverged as diverged:
            return Hold(signals=(HaltSignal(self.writer.place.run, str(diverged)),), error=diverged)
        except gate.UnknownToolCallError as error:
            return StepOutcome(halted=error.earlier.halted)
        except StepMismatch as mismatch:
            return self._refused(mismatch)
        except asyncio.CancelledError:
            if self._steps.is_unknown(self.call) and self._steps.is_shielded(self.call):
                return await self._run_anew()  # it has started before, so its caller must learn how it ended
            raise

    async def _ask_gate(self) -> gate.Admission:
        """Return the user's denial or supplied value, if there is one, and otherwise the gate's decision."""
        call = self.call
        answer = call.decision or self._steps.decisions.get((call.name, call.digest))
        if answer is not None and verdict(answer.value) == "denied":
            self._steps.decisions.pop((call.name, call.digest), None)  # a retry may ask again (`approval_to_ask`)
            return gate.Use(error=ToolError("Denied", denial_text(answer)), source="denial")
        if answer is not None and verdict(answer.value) == "supplied":
            return gate.supplied(answer, self._steps.for_gate(call), self._journal.services.copies)
        if self._facts.rulings:
            await self._steps.settle_overrides()
        new = self._steps.for_gate(call)
        if answer is not None:
            new = replace(new, approved=True, approved_by=answer.by)
        execution = execution_behind(call)
        if call.policy.replay == "safe":
            if not self._is_gated_as_unsafe:
                return await self._journal.admit(new)
            new = replace(new, replay="unsafe")
        replay_state = ReplayCheck(execution, self._journal, call.asked, call).state
        return await self._journal.admit(new, replay_state)

    async def _apply_decision(self, decision: gate.Admission) -> Hold | None:
        if isinstance(decision, gate.Use):
            self.answer_with(decision)
            return None
        if isinstance(decision, gate.Reread):
            self.reread = decision
        call = self.call
        execution = execution_behind(call)
        if call.policy.replay == "unsafe" and execution.unmatched:
            markers = execution.unmatched.relevant_to(self.writer, call.asked, call, execution.order.first_released)
            newest = max((marker.seq for marker in markers), default=None)
            self.call = call.with_metadata(unmatched=newest)
        self._apply_approved_edits()
        if isinstance(decision, gate.AskApproval):
            return await self._hold_for_approval(decision)
        return None

    async def _hold_for_approval(self, held: gate.AskApproval) -> Hold | None:
        """Return the hold of a step that must ask, or None if the step receives an earlier call's outcome instead."""
        if self._duplicate is not None:
            return None
        call = self.call
        key = step_key(self.writer.place.run, self.writer.place.step, call.name)
        request = approval_request(call, call.name_for_user(self._services.prefix), self.writer.redactor)
        decided = await decide_approval(self._journal, key, request, held, lambda: call.effect)
        if isinstance(decided, effect_keys.Duplicate):
            self._duplicate = decided
            return None
        return Hold(approval=decided)

    def _apply_approved_edits(self) -> None:
        answer = self._steps.decisions.get((self.call.name, self.call.digest))
        changes = changed_arguments(answer)
        if changes:
            self.call = edited(self.call, changes, with_globals=self._steps.services.with_globals)

    def answer_with(self, use: gate.Use) -> None:
        """Replace the step's function with one that only delivers a given outcome."""
        steps = self._steps
        call = self.call
        self.is_answered = True
        self._running.order = use.order
        self._copied_interruption = use.interruption
        self._copied_doubt = use.doubt
        if call.described is not None:
            use = call.described.convert(use)

        async def deliver(*_: object, **__: object) -> object:
            if use.order:  # only after the intent, because intents must keep the order of the code
                await steps.wait_for_turn(call, use.order)
            return await use.outcome()

        is_failure = use.error is not None and not isinstance(use.error, OutcomeUnknown)
        failed_on = BaseException if is_failure else None
        call = call.with_options(timeout=None, unknown_on=None, failed_on=failed_on)
        if use.source:
            call = call.with_metadata(source=use.source)
        if use.original is not None and call.policy.replay == "unsafe":
            call = call.with_metadata(original=use.original)
        if use.overlapped:
            call = call.with_metadata(overlapped=True)
        self.call = call._replace(function=deliver)

    def as_use(self, result: FunctionResult) -> gate.Use:
        stored = codec.encode(result.value)
        return gate.Use(codec.Encoded(stored), result.error, report=self._output_fields(stored))

    def _refused(self, mismatch: StepMismatch) -> StepOutcome:
        """Return the outcome of a step that the gate has refused. An unknown outcome is reported before a mismatch."""
        if self._steps.is_unknown(self.call):  # it has to be resolved in any case
            self._apply_approved_edits()
            return StepOutcome(halted=self._steps.halted(self.call))
        step = self._facts.steps.get(mismatch.recorded)
        is_abandoned = mismatch.abandoned and mismatch.recorded not in self._steps.in_flight
        if is_abandoned and step and step.outcome_unknown and step.interruption is None:
            return StepOutcome(halted=Halted(step, step.why_unknown))
        if mismatch is execution_behind(self.call).refusals.mismatch:  # it describes an earlier call
            return StepOutcome(refused=mismatch)
        is_plain_step = step and step.marker and not (step.marker.child or step.invokes_adapter)
        if self.call.agent and is_plain_step and not mismatch.abandoned:
            step = None  # so that the advice does not offer a payment's result as the agent's answer
        detailed = mismatches.mismatch(
            self.writer.place.run,
            mismatch.recorded,
            self.call.asked,
            abandoned=mismatch.abandoned,
            arguments=shown_arguments(self.call, self.writer.redactor),
            step=step,
        )
        return StepOutcome(refused=detailed)

    def perform_in_own_task(self) -> Awaitable[StepOutcome | Hold]:
        """Give the step its own task, so that its outcome is recorded even if its caller is cancelled."""
        sends_request = self.call.role == "model" and not self.call.is_answered
        work = self._perform_within_budget() if sends_request else self.perform()
        self._steps.launch(self._running, work)
        return self._steps.join(self.call, self._running)

    async def _perform_within_budget(self) -> StepOutcome | Hold:
        """Execute a model request if the budgets cover it. Where the run cannot pause, only count the request."""
        tally = self._journal.services.tally()
        can_wait = not (self._services.unsafe_tool or running_steps(self._journal))
        described = self.call.described
        is_model_call = described is None or not is_auxiliary(described.role.usage)
        try:
            with contextlib.ExitStack() as stack:
                if tally is not None and can_wait:
                    stack.enter_context(tally.request(is_model_call=is_model_call))
                return await self.perform()
        except HaltSignal as over_budget:
            return StepOutcome(error=over_budget)

    def watch(self) -> Watch:
        call = self.call
        if call.made_by is None:
            return Watch() if call.role == "model" else watch_of_call()
        if call.role == "model":  # its provenance is that of the agent, whose tools are not running
            return Watch(call.made_by.reach.of_others)
        given = [*call.args, *call.kwargs.values(), getattr(call.function, "__self__", None)]
        return watch_of_call(call.made_by.reach.whole | reach_of(given))

    def was_interrupted(self) -> bool:
        return self._steps.is_unknown(self.call) or self._was_interrupted_as_safe()

    def _was_interrupted_as_safe(self) -> bool:
        """Return whether an unsafe call would repeat an execution that started as safe, and has no outcome."""
        if self.policy.replay == "safe" or self.is_answered:
            return False
        start = self._facts.safe_starts.get(self.call.name)
        return start is not None and start.source is None

    async def recover(self) -> StepOutcome | Hold | None:
        if self._was_interrupted_as_safe():
            # With these records it is an interrupted unsafe step, which reconcilers, operators and rollbacks know.
            await self._append_intent()
            await self._named.store_error(self.call.name, OutcomeUnknown(_WAS_SAFE), "unknown")
        step = self._facts.steps[self.call.name]
        await self.writer.flush()  # a record whose caller was cancelled may be stored by now
        if step.outcome_unknown:
            outcome = await self._settle_unknown(None)
            if outcome is not None:
                return outcome
        if step.final_record is None:
            return None
        return recorded_outcome(step.final_record, self.call)

    async def record_intent(self) -> StepOutcome | Hold | None:
        if self._duplicate is not None and not self.is_answered:
            return await self.start_as_duplicate(self._duplicate)
        return await super().record_intent()

    def effect_to_take(self) -> Effect | None:
        if self.call.effect is None or self._stop_reason():
            return None
        return self.call.effect

    async def write_intent(self, once: object = None, before: Before = None) -> int:
        seq = await self._append_intent(once, before)
        self._has_intent = True
        return seq

    async def _append_intent(self, once: object = None, before: Before = None) -> int:
        fields = self._intent_fields()
        if once is not None:
            fields["once"] = once
        returns = result_schema(self.call.returns) if self.call.described is None else None
        if returns is not None:
            fields["returns"] = returns
        interrupted = self._facts.safe_starts.get(self.call.name)
        if interrupted and interrupted.idempotency_key:
            fields["idempotency_key"] = interrupted.idempotency_key
        intent = await self._named.mark_started(self.call.name, fields, self.call.saga, before)
        return intent.seq

    def _intent_fields(self) -> dict[str, object]:
        fields = dict(self.call.metadata)
        if self.call.described is not None:
            fields |= self.call.described.start
            key_name = self.call.described.role.key
            if key_name is not None and not self.is_answered:
                fields["idempotency_key"] = self._steps.key_to_store(self.call.name, key_name)
        return fields

    async def record_key_wait(self, duplicate: effect_keys.Duplicate) -> None:
        """Record the step as not started, so that a replay knows what a timeout has cancelled."""
        call = self.call
        if self._steps.waits_for_key(call) or call.is_adapter_call:
            return
        use, once = duplicate
        assert use.error is not None, "it says what the call waits for"
        self.call = call.with_metadata(source=use.source)
        await self.write_intent(once)
        await self._named.store_error(call.name, use.error, "not_started")

    async def start_as_duplicate(self, duplicate: effect_keys.Duplicate) -> StepOutcome | None:
        use, once = duplicate
        already_done = self._already_done(once["entry"])
        if already_done is not None:
            return recorded_outcome(already_done)  # a new record would void an `added` override
        if once.get("other_arguments") and not self.call.is_event:  # `Book.once` warns itself
            execution_behind(self.call).warn(
                f"Step {self.call.asked!r} captures other values than when it did {once['key']!r} in this run. It "
                "returns its first result. If it is other work now, put those values into its key."
            )
        if self.call.is_adapter_call:  # to an adapter, `Encoded` is its own stored form
            use = replace(use, value=codec.decode(codec.encode(use.value)))
        self.call = self.call.with_metadata(once=once)
        self.answer_with(use)
        return await self.start()

    def _already_done(self, entry: object) -> StepError | None:
        """Return the step's recorded ``AlreadyDone``, if it is about this entry of the ledger."""
        step = self._facts.steps.get(self.call.name)
        if step is None or step.error is None or step.error.outcome != "failed" or not step.is_unserved_duplicate:
            return None
        if step.effect_key is None or step.effect_key.entry != entry:
            return None
        return step.error

    async def start(self) -> StepOutcome | None:
        call = self.call
        if not (self._has_intent or self._stop_reason()):
            if call.policy.replay == "unsafe":
                await self.write_intent()
            elif call.cleans_up:
                await self._running.unless_cancelled(self._start_cleanup())
            elif call.role == "tool" or tool_of(call.function) is not None:
                await self._running.unless_cancelled(self._named.mark_safe_start(call.name, self._intent_fields()))
            else:
                # No record is written, so only a read can reveal that another worker has claimed the run.
                await self._running.unless_cancelled(self.writer.confirm_held())
        stopped = self._stop_reason()
        if stopped is not None:
            if self._has_intent:
                await self._named.store_error(call.name, stopped, "not_started")
            return StepOutcome(error=stopped)
        return None

    async def _start_cleanup(self) -> None:
        """Pin the errors that the step follows, because it may undo what a retry would rely on."""
        call = self.call
        await self.writer.append(Observed(after=execution_behind(call).errors.unpinned(self._facts)))
        if tool_of(call.function) is not None:
            await self._named.mark_safe_start(call.name, self._intent_fields())

    def _stop_reason(self) -> BaseException | None:
        if self._running.cancelled:
            return self._running.cancellation()
        return self._journal.stop_reason

    def recorded_intent(self) -> StepAttempt | None:
        step = self._facts.steps.get(self.call.name)
        return None if step is None else step.marker

    async def execute(self) -> FunctionResult:
        call = self.call
        if call.policy.replay == "unsafe":
            self.on_late = self._late_result_handler()
        if call.given is not None and not self.is_answered:
            call.given.pass_to_function()
        previews = self._journal.services.previews
        if call.described is not None and call.role != "tool":
            with RequestPreview(previews if call.role == "model" else None, call.name):
                return await self._call_in_span()
        with CallOutput(self.writer.redactor, previews, call.name, is_shown=self._services.shows_output) as output:
            self._output = output
            result = await self._call_in_span()
        if call.given is not None and result.error is None and not self.is_answered:
            output.report["mutated"] = self._mutation(call.given, result.value)
        return result

    def _mutation(self, given: Given, returned: object) -> Mutation:
        others = (each.step.given for each in self._steps.in_flight.values() if each is not self._running)
        mutation = given.mutation(returned, filter(None, others), self.writer.redactor)
        self._is_unrepeatable = "lost" in mutation or "own_fields" in mutation
        if mutation:
            mutation["execution"] = f"{self.writer.place.run}#{execution_behind(self.call).earlier.upto}"
        return mutation

    def _late_result_handler(self) -> OnLate:
        name = self.call.name
        in_flight = self._steps.in_flight
        marker = self._facts.steps[name].marker
        assert marker is not None, "its intent is recorded"
        return partial(self._journal.late_result, marker, in_flight=lambda: name in in_flight)

    async def _call_in_span(self) -> FunctionResult:
        call = self.call
        redact = self.writer.redactor.report
        request = ()
        if call.described is not None:
            self._role_failpoint(call.described.role, tool="after_intent")
            request = call.described.request_parts(call.args, call.kwargs)
        with step_span(call.name, call.described, call.policy.replay, redact) as span:
            started_after = self.writer.tail
            started = perf_counter()
            function = substituted(self._steps.function_of(call), call, self._services.prefix)
            result = await self._running.call(function, call.args, call.kwargs, call.policy.timeout, self.on_late)
            ms = ms_since(started)
            if not self._timing:  # after a try has read again, a second pass only delivers the outcome
                self._timing = {"started_after": started_after, "ms": ms}
            if call.described is not None and call.role != "tool":
                role = call.described.with_request(request).ended(result.value, result.error, ms)
                tracing.used(span, role.usage)
                self._note_request(role, request, result)
            if result.error is not None:
                tracing.failed(span, result.error, redact)
        self._running.storing_outcome = call.policy.replay == "safe" and not self._running.cancelled
        failpoint("inside_step", self.writer.place.iteration, call.name)
        if call.described is not None:
            self._role_failpoint(call.described.role, tool="inside_tool", model="inside_model")
        return result

    def _note_request(self, role: Role, request: Sequence[RequestPart], result: FunctionResult) -> None:
        """Keep a model's request and usage for the step's last record."""
        call = self.call
        self.call = call.with_metadata(role=role, **self.writer.fold.request_fields(request))
        is_cancelled = self._running.cancelled and result.started and result.error is not None
        if is_cancelled and role.kind == "model" and call.policy.replay == "safe" and not call.is_answered:
            self._journal.requests.note_cancelled(role.name, request, name=call.name, role=role, **self._timing)

    def _role_failpoint(self, role: Role, **by_kind: str) -> None:
        """Trigger the failpoint that an `Agent` would trigger for the same model request or tool call."""
        if role.kind in by_kind and self.call.metadata.get("source") != "denial":
            failpoint(by_kind[role.kind], self.writer.place.iteration, role.name)

    async def record_outcome(self, result: FunctionResult) -> StepOutcome | Hold:
        if self._steps.safe_effects.was_stopped(self.call):
            return Hold()
        if isinstance(result.error, KeyNotAdmitted):  # of the step around this one
            return StepOutcome(error=result.error)
        return await super().record_outcome(result)

    async def record_value(self, value: object) -> StepOutcome:
        call = self.call
        outcome = await self._store_value(value)
        if call.described is not None:
            self._role_failpoint(call.described.role, tool="after_result", model="after_model")
        if self._is_unrepeatable:
            self._warn_of_mutation()
        return outcome

    async def _store_value(self, value: object) -> StepOutcome:
        call = self.call
        try:
            stored = codec.encode(value, f"the value of step {call.name}")
            record = await self._named.store_value(call.name, stored, call.saga, self._value_fields(stored))
        except (ValueNotJournalable, PayloadTooLarge) as error:
            if call.policy.replay == "safe":
                return StepOutcome(error=error)
            unfinished = unfinished_work(value)
            if unfinished is not None:
                await self._named.store_error(call.name, unfinished, "unknown")
                return StepOutcome(error=unfinished, halted=self._steps.halted(call))
            # The effect happened, so the step must not run again, and an operator supplies a value. The code must not
            # see an error, or it might repeat the effect in a fallback.
            advice = "Fix its return value, and resolve it with value=…."
            error.args = (f"{error}{DETAIL}{advice}",)
            await self._named.store_error(call.name, error, "unknown", metadata={"returned": True})
            return StepOutcome(error=error, halted=self._steps.halted(call))
        self._journal.counts.step_ran()
        return StepOutcome(record, seq=record.seq, at=record.at)

    def _value_fields(self, stored: JsonValue) -> dict[str, object]:
        call = self.call
        fields: dict[str, object] = {}
        if call.policy.replay == "safe":  # a replay reads them from its outcome
            fields.update(call.metadata, **self._timing)
            if self._is_safe_effect:
                fields["is_effect"] = True
        elif call.role == "model":  # the reply's record has the request, and all that `paid_usage` reads
            names = ("role", "parts", "sent", "source")
            fields = {name: call.metadata[name] for name in names if name in call.metadata}
        if call.made_by is not None:
            fields["made_by"] = call.made_by.stored
        return fields | self._output_fields(stored)

    @property
    def _is_safe_effect(self) -> bool:
        return not self.is_answered and self._steps.safe_effects.counts(self.call)

    def _output_fields(self, stored: JsonValue) -> dict[str, object]:
        if self._output is None:
            return {}
        if self.call.is_adapter_call and isinstance(stored, dict):
            stored = stored.get("output")  # views read only this part of an adapter's value
        return self._output.fields(stored)

    def _warn_of_mutation(self) -> None:
        call = self.call
        execution_behind(call).warn(
            f"step {call.asked.removeprefix(self._services.prefix)!r}: {function_name(call.function)} has changed one "
            "of its arguments or its `self` in a way that a replay cannot repeat, so the run would halt there after a "
            "crash. Return the data from the function instead: `data = await run.step(…)`"
        )

    async def record_error(self, error: BaseException, result: FunctionResult) -> StepOutcome:
        call = self.call
        advice = sharing_advice(error)
        if advice:
            error.args = (f"{advice}{error}",)  # in a block, the user sees only the exception
        is_own_signal = call.role == "internal" and isinstance(error, Signal)
        if call.policy.replay == "safe" and (self._running.cancelled or is_own_signal):
            return StepOutcome(error=error)
        outcome = self._classify(error, result)
        fields: dict[str, object] = {}
        if call.policy.replay == "safe":
            fields.update(call.metadata, **self._timing)
            if self._is_safe_effect and (result.timed_out or not self._is_known_failure(error)):
                fields["is_effect"] = True
        elif outcome == "failed":
            doubt = self._doubt(error)
            if doubt is not None:
                fields["doubt"] = doubt
                outcome = "failed" if self._passes_on_doubt else "unknown"
        if self._output is not None:
            fields.update(self._output.fields())
            fields.pop("changed", None)  # the state of a run follows only the values of its steps
        if call.made_by is not None and call.policy.read_only and call.role == "tool":
            fields["made_by"] = call.made_by.stored
        if outcome == "unknown" and isinstance(error, OutcomeUnknown) and error.returned:
            fields["returned"] = True
        if outcome == "failed" and "doubt" in fields and not self._running.cancelled:
            return await self._store_doubt(error, fields)
        if outcome != "unknown" and not self._running.cancelled:
            return await self._store_failure(error, outcome, fields)
        await self._named.store_error(call.name, error, outcome, metadata=fields)
        if self._running.cancelled:
            return StepOutcome(error=error)
        settled = await self._settle_unknown(error)
        assert settled is not None, "a call that may still be in flight is not started again"
        return settled

    @property
    def _passes_on_doubt(self) -> bool:
        """False if a doubtful error counts as an unknown outcome: no code could handle it, or no model should."""
        call = self.call
        if call.is_adapter_call and call.role == "tool":
            # A key blocks other runs without halting them, so the call must be pending.
            return self.is_answered or not (call.effect or call.policy.on_unknown == "halt")
        return call.role in (None, "tool") or call.blocks_caller

    def _doubt(self, error: BaseException) -> Doubt | None:
        if self.is_answered:
            return self._copied_doubt
        function = self.call.function
        home = self._running.home or (package_of(function) if tool_of(function) else home_of(function))
        doubt = doubt_about(error, home, self.call.policy.failed_on)
        intent = self.recorded_intent()
        harmless = intent and intent.once and intent.once.harmless
        return None if harmless and harmless == digest_of_error(error_info(error)) else doubt

    async def _store_doubt(self, error: BaseException, fields: Mapping[str, object]) -> StepOutcome:
        call = self.call
        if call.is_adapter_call and call.policy.reconcile is not None:
            found = await self.reconcile(live=True)
            if isinstance(found, Resolution):
                return recorded_outcome(found)
        failure = await self._store_failure(error, "failed", fields)
        if call.is_event and failure.error is not None:  # the run has no code that could handle the error
            step = self._facts.steps[call.name]
            await make_unknown(self.writer, step)
            failure.error.add_note(how_to_settle(self.writer.place.run, step))
        return failure

    async def _store_failure(
        self, error: BaseException, outcome: ErrorOutcome, fields: Mapping[str, object]
    ) -> StepOutcome:
        """Record an error that the code receives, in the form in which a replay will raise it."""
        raised = serialized_error(error)
        record = await self._named.store_error(self.call.name, error, outcome, raised=raised, metadata=fields)
        return StepOutcome(error=as_recorded(error, record), seq=record.seq, at=record.at)

    def _classify(self, error: BaseException, result: FunctionResult) -> ErrorOutcome:
        policy = self.call.policy
        if policy.replay == "safe":
            return "failed"
        if not result.started:
            return "not_started"
        outcome = self._outcome_of(error)
        interrupted = self._running.cancelled or result.timed_out
        if interrupted and outcome == "failed" and not isinstance(error, policy.failed_on or ()):
            return "unknown"  # an error caused by the interruption says nothing about the effect
        return outcome

    def _is_known_failure(self, error: BaseException) -> bool:
        return self._outcome_of(error) != "unknown" and self._doubt(error) is None

    def _outcome_of(self, error: BaseException) -> ErrorOutcome:
        policy = self.call.policy
        unknown_errors = self._services.settings.unknown_errors
        return classify(error, unknown_errors=unknown_errors, unknown_on=policy.unknown_on, failed_on=policy.failed_on)

    async def _settle_unknown(self, error: BaseException | None) -> StepOutcome | None:
        """Ask the reconciler about an unknown outcome. Return None if the step did not happen.

        `error` is what the function has raised in this pass.
        """
        resolution = await self.reconcile(live=error is not None)
        if isinstance(resolution, str):
            return await self._report_unknown(resolution, error)
        if resolution.outcome == "did_not_happen":
            return None
        return recorded_outcome(resolution)

    async def reconcile(self, *, live: bool) -> Resolution | str:
        step = self._facts.steps[self.call.name]
        assert step.marker is not None, "only a step with an intent can be unknown"
        ask = None
        if self.call.policy.reconcile is not None:
            ask = partial(self._ask_reconciler, self.call.policy.reconcile)
        return await resolve(self.writer, step.marker, ask, is_unexecuted=step.is_unexecuted(live=live), live=live)

    async def _ask_reconciler(self, reconcile: Function) -> Verdict | str:
        call = self.call
        arguments: object = call.input
        timeout = None
        tool = tool_of(call.function)
        if tool is not None and reconcile is tool.policy.reconcile:
            arguments = tool_input(call, tool)
            timeout = tool.policy.timeout
        reconcile = substituted(reconcile, call, self._services.prefix, "reconcile")
        key = self._steps.started_key(call.name)
        fence = fence_argument(reconcile, self.writer.claimed_at)
        result = await self._running.call(reconcile, (arguments, key), fence, timeout)
        if self._running.cancelled:
            return "reconcile was cancelled"
        return verdict_of(result.value, result.error)

    async def _report_unknown(self, reason: str, error: BaseException | None) -> StepOutcome:
        """Halt the run or inform the caller, as `on_unknown` says. `reason` is why the reconciler could not decide."""
        call = self.call
        if reason and self._running.cancelled:  # the reconciler may still decide when it is asked again
            return StepOutcome(error=self._running.cancellation())
        halted = self._steps.halted(call, reason)
        if call.policy.on_unknown == "halt":
            return StepOutcome(error=error, halted=halted)
        start = self._facts.steps[call.name].start_record
        why = halted.why if self._copied_interruption is None else self._copied_interruption.cause
        resolution = await self._named.store_unknown(start.seq, why)
        return recorded_outcome(resolution, call)
