"""`BlockRuntime`: how a block's named calls differ from a workflow's (internals/calls.md, Calls in a block)."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import cast, override

from agentbook.base import codec
from agentbook.base.errors import HaltSignal, LimitReached, Paused, ResumeHalt, RunHalted, StepMismatch
from agentbook.base.ids import KeyPrefix, outside_key, subject_of
from agentbook.blocks.catch_up import UnmatchedInBlock
from agentbook.blocks.own_steps import Block, OwnSteps, SeenStep
from agentbook.durable.calls import mismatches
from agentbook.durable.calls.bytecode import compiled
from agentbook.durable.calls.call_policy import CallPolicy
from agentbook.durable.calls.holds import Hold
from agentbook.durable.calls.named.agent_calls import halt_in
from agentbook.durable.calls.named.changed_arguments import is_lost
from agentbook.durable.calls.named.other_runs import NOT_RECORDED, Work, on_loop
from agentbook.durable.calls.named.questions_and_sleeps import QuestionsAndSleeps, wake_instant
from agentbook.durable.calls.named.saga import RollbackResult, Sagas
from agentbook.durable.calls.named.step_functions import StepCall, effect_of_event, routine_of
from agentbook.durable.calls.named.step_matching import StepMatcher, take_back
from agentbook.durable.calls.named.step_runner import StepRunner
from agentbook.durable.calls.named.step_tasks import InFlightStep, StepOutcome
from agentbook.durable.calls.named.steps import Steps
from agentbook.durable.calls.named.workflow_runtime import WorkflowRuntime
from agentbook.durable.calls.positional.turn_journal import TurnJournal
from agentbook.durable.calls.replay.code_execution import CancelledCall, CodeExecution, execution_behind, execution_of
from agentbook.durable.calls.replay.code_tasks import CodeTask
from agentbook.durable.calls.run_services import RunServices
from agentbook.durable.calls.step_identity import ARGUMENT, identity, stable_parts
from agentbook.durable.calls.tool_call_types import SubmittedAnswer
from agentbook.durable.journal.fold import Facts, NamedStep
from agentbook.durable.journal.records import Observed, Overrun, Question, Replay, StepRuling, StepValue, Timer
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.journal.resolutions import StatedOutcome, named_in, resolve_as_holder

_POLL = 0.2
"""Seconds between a block's checks of whether a waiting agent can continue."""


class _BlockWaits(QuestionsAndSleeps):
    """Waits under the run's claim. The code's timers belong to the kernel, so only their cancellations are seen."""

    @property
    def can_pause(self) -> bool:
        return False

    @override
    async def _sleep_until(self, timer: Timer, name: str, caller: CodeTask) -> None:
        instant = wake_instant(timer)
        while self._services.clock.now() < instant:
            self._checks.not_rolling_back("sleep", name)
            await self._services.clock.wait_until(instant)
            self._journal.check()

    @override
    async def _stop_asking(self, id_: str) -> SubmittedAnswer | None:
        return await self._services.answer_so_far(id_)  # `pin_cancelled_calls` closes the question later

    @override
    async def _observe_cancellation(self, id_: str, caller: CodeTask, execution: CodeExecution) -> None:
        self.note_cancelled(caller, id_)

    def note_cancelled(self, caller: CodeTask, name: str, step: tuple[str, str] | None = None) -> None:
        """Remember that a call was cancelled. A rerun waits for it again, unless `pin_cancelled_calls` ran."""
        execution = execution_of(caller)
        execution.cancelled_calls += (CancelledCall(name, caller, execution.clock.age, step),)


class _BlockRunner(StepRunner):
    """Waits in place for a blocked step, and raises a halt as an error for the user."""

    _refused: CodeTask | None = None

    async def perform(self, call: StepCall) -> object:
        if not call.waits_for_run:
            return await super().perform(call)
        value = NOT_RECORDED  # another block may wait for a later answer of a conversation

        async def outcome(_: str) -> None:
            nonlocal value
            value = await cast("Awaitable[object]", call.function(*call.args))

        await super().perform(call._replace(function=outcome))
        return value

    @override
    def _may_be_unrecorded(self, call: StepCall, *, entered: bool) -> bool:
        # A safe step outlives its cancelled caller, and is recorded.
        return call.policy.replay != "safe" and super()._may_be_unrecorded(call, entered=entered)

    @override
    async def _wait_for_hold(self, call: StepCall, hold: Hold) -> None:
        if hold.until is not None and not hold.signals:
            await self._wait_in_place(call, hold.until, hold.reason)
        elif hold.error is None and isinstance(hold.signals[0], HaltSignal):
            raise RunHalted(self._place.run, hold.signals[0].cause, None)
        else:
            raise hold.error or hold.signals[0]

    @override
    async def _wait_for_agent(self, call: StepCall, caller: CodeTask, signal: Paused) -> None:
        halt = halt_in(signal)
        if halt is not None:
            take_back([call], caller)
            raise _error_for_user(halt, self._journal.writer.book)
        await asyncio.sleep(_POLL)

    @override
    async def _deliver(
        self, caller: CodeTask, calls: Sequence[StepCall], ends: Sequence[StepOutcome], *, shielded: bool = False
    ) -> None:
        if calls and calls[0].blocks_caller:
            execution_of(caller).order.release(ends[0].seq)  # the block's other tasks cannot run first
            self._note_received(execution_of(caller), calls, ends)
        else:
            await super()._deliver(caller, calls, ends, shielded=shielded)

    async def refuse(self, mismatch: StepMismatch, caller: CodeTask) -> None:
        self._refused = caller
        await super().refuse(mismatch, caller)

    async def note_override(self, override: StepRuling) -> None:
        """Lift the latest refusal that `refuse` has raised, because the user has decided about the call."""
        refused = self._refused
        self._refused = None
        if refused is None:
            return
        execution = execution_of(refused)
        refusal = execution.refusals.mismatch
        execution.refusals.mismatch = None
        if refusal is None or not refusal.abandoned:
            return
        if (override.ruling, override.name) == ("added", refusal.attempted):
            # so that the block times out or fails again, and reaches the call
            await self._waits.pin_cancelled_calls(refused)
            errors = execution.errors.unpinned(self._steps.facts)
            if errors:
                await self._journal.writer.append(Observed(after=errors))


class _BlockSteps(Steps):
    @override
    async def outlast_earlier(self, call: StepCall) -> None:
        """Keep a step that the stop button has left running, and its edited version, from both using a key."""
        execution = execution_behind(call)
        unmatched = cast("UnmatchedInBlock", execution.unmatched)
        if not unmatched.left_running or call.policy.read_only:
            return
        work = call.digest, identity(call.function)
        for running in list(unmatched.left_running.values()):
            earlier = running.step
            is_alike = earlier.asked == call.asked or (earlier.digest, identity(earlier.function)) == work
            if running.outcome is not None or not is_alike:
                continue
            if self.safe_effects.counts(earlier):
                execution.warn(
                    f"Step {call.asked!r} waits for the interrupted step {earlier.name!r}, which is still running with "
                    "another idempotency key."
                )
                await running.wait_ended()
            else:
                self.safe_effects.deny_key(running.name)
        unmatched.note_ended(self.facts)

    async def settle_overrides(self) -> None:
        await self.writer.flush()  # `_limit_overrides` of the previous block may still be writing

    @override
    async def _leave(self, call: StepCall, running: InFlightStep) -> None:
        """Let a step continue when its caller is cancelled, as by the stop button, unless it runs in the caller."""
        if call.attached:
            await super()._leave(call, running)


class _BlockSagas(Sagas):
    @override
    async def _pause_if_blocked(self, result: RollbackResult) -> bool:
        return False  # `SagaAborted` tells the user what blocks the rollback


class _BlockMatcher(StepMatcher):
    @override
    def match(self, call: StepCall, task: CodeTask) -> StepCall:
        call = super().match(call, task)
        if _has_only_objects(call):
            call = call.with_metadata(objects=_digest_of_objects(call, self._named.writer.redactor))
        own = cast("UnmatchedInBlock", execution_of(task).unmatched).own
        if own is None or call.role not in (None, "tool"):
            return call
        return call.with_metadata(block=own.note(self._named.facts, call))

    @override
    def _is_overtaken(self, call: StepCall, name: str, execution: CodeExecution) -> bool:
        unmatched = cast("UnmatchedInBlock", execution.unmatched)
        has_ended = not execution.since  # the run can then take no answer, and no new call
        if unmatched.own is None or has_ended:
            return False
        return unmatched.own.is_overtaken(self._named.facts, call, name, unmatched.match)

    @override
    def _intent_fields(self, call: StepCall, name: str, function: str, execution: CodeExecution) -> dict[str, object]:
        """Add the fields by which `UnmatchedInBlock` relates a later block's calls to this step."""
        fields = super()._intent_fields(call, name, function, execution)
        fields["function"] = function
        beside = next(iter(execution.matched.awaited), name)
        if call.described is None and beside != name:
            fields["beside"] = beside
        return fields


class BlockRuntime(WorkflowRuntime):
    """The named calls of a series of blocks, which the user edits and executes in any order and any number of times."""

    steps_class = _BlockSteps
    matcher_class = _BlockMatcher
    unmatched_class = UnmatchedInBlock
    waits_class = _BlockWaits
    runner_class = _BlockRunner
    sagas_class = _BlockSagas

    def __init__(self, journal: TurnJournal, services: RunServices) -> None:
        # A block's loop variables are globals, and the user watches its output.
        super().__init__(journal, replace(services, with_globals=True, shows_output=True))
        self._blocks: list[CodeExecution] = []
        self._seen: dict[str, SeenStep] = {}
        self._owners: dict[str, SeenStep] = {}

    @override
    def _join_turn(self) -> None:
        """Do nothing, because a block makes no positional calls."""

    @override
    def _check_loop(self) -> None:
        """Accept any loop, because a block's code has its own."""

    async def try_call(self, execution: CodeExecution, call: Work) -> bool:
        await on_loop(self, call)
        return True

    async def idle(self, *, ends: bool = True, then: str = "") -> None:
        await super().idle(ends=False, then=then)  # a block need not reach every recorded call

    @override
    def _check_for_edits(self, call: StepCall, step: NamedStep, name: str, *, may_rerun: bool) -> StepCall:
        """Let a safe step run again if its value may be outdated. Ask where a recorded result must stay for now."""
        value = _earlier_safe_value(call, step) if self.services.undoing is None else None
        is_replaceable = may_rerun and not (self.checks.ended or step.saga or call.saga)
        is_uncomparable = _has_only_objects(call)
        if value is not None:
            is_outdated = is_uncomparable or is_lost(value)
            if is_replaceable and is_outdated and _call_after(value, call, self.facts) is None:
                return call.with_metadata(replaces=value.seq)
            is_edited = call.made_by is not None and call.made_by.changes(value.made_by, with_containers=True)
            if is_edited and is_replaceable:
                return self._with_edit(call, value)
            # A rollback must finish. A value without a site is one of version 0.3.0, whose runs continue as before.
            if is_edited and value.block is not None and not self._is_rolled_back(call):
                if not (may_rerun or self.checks.ended):
                    raise mismatches.mismatch_of_edited_task(call.name, call.asked)
                is_kept = _answer_about_edit(call, value, self.facts) == "renamed"
                return call if is_kept else self._refused(call, mismatches.mismatch_of_fixed_edit)
        execution = execution_behind(call)
        result = None if step.interruption or call.effect else step.final_record
        if is_uncomparable and result is not None and call.name not in execution.matched.finished:
            is_other = step.first_record.objects not in (None, call.metadata.get("objects"))
            if is_other and not (self._is_rolled_back(call) or self.facts.is_kept(call.asked, result.seq)):
                return self._refused(call, mismatches.mismatch_of_objects)
            execution.warn(
                f"Step {name!r} returns its recorded result, but its arguments cannot be compared. "
                "Pass an id with them."
            )
        # Data is often corrected to retry a failed effect. That does not outdate the effects that have happened.
        self._changes.check_step(name, call.made_by, step.value, with_containers=call.replay == "safe")
        return call

    def _is_rolled_back(self, call: StepCall) -> bool:
        if self.checks.ended:
            return bool(self.facts.failed)  # a fork would not replay its compensations
        return self.services.undoing is not None or self.facts.is_rolling_back(self.facts.steps[call.name].sagas)

    def _refused(self, call: StepCall, describe: Callable[..., StepMismatch]) -> StepCall:
        mismatch = describe(self.id, call.name, call.asked, has_ended=self.checks.ended)
        if self.checks.ended:
            raise mismatch  # the run can take no override, so no card offers one
        return call._replace(refusal=mismatch)

    def _with_edit(self, call: StepCall, value: StepValue) -> StepCall:
        later = _call_after(value, call, self.facts)
        answer = _answer_about_edit(call, value, self.facts)
        if later is None or answer == "added":
            return call.with_metadata(replaces=value.seq)
        if answer == "renamed":
            return call
        return call._replace(refusal=mismatches.mismatch_of_edit(self.id, call.name, call.asked, later))

    def new_try(self, code: Block | None = None) -> CodeExecution:
        """Start a new execution for a block, under the same claim. Failed steps are tried again.

        The exception is a step that a block which is still running has called: that block may be about to fall back.
        """
        self._changes.reset()
        writer = self.journal.writer
        steps = self.facts.steps
        running = [block for block in self._blocks if not block.left or len(block.tasks) > 1]
        self._blocks = running
        errors: list[int] = []
        for block in running:
            for name in block.matched.requests:
                step = steps.get(name)
                if step is not None and step.error is not None:
                    errors.append(step.error.seq)
        if self.checks.ended:
            since = 0  # a run that has ended retries nothing, so its code receives the recorded errors
        elif errors:
            since = min(errors) - 1
        else:
            since = writer.fold.upto
        execution = CodeExecution(writer, self.services, self.unmatched_class, since=since)
        unmatched = cast("UnmatchedInBlock", execution.unmatched)
        left = (each for each in self.steps.in_flight.values() if not each.callers)
        unmatched.left_running = {each.name: each for each in left if each.step.may_be_safe_effect}
        if code is not None:
            unmatched.own = OwnSteps(code, self._seen, self._owners)
        running.append(execution)
        execution.run = self
        return execution

    async def handle_event(
        self, key: str, fn: Callable[..., object], args: tuple[object, ...], *, replay: Replay, timeout: float | None
    ) -> tuple[object, NamedStep]:
        """Run the only step of a `book.once` run with this delivery's arguments. Return its value and its records."""
        call = self.identify("event", fn, args, {}, CallPolicy(replay=replay, timeout=timeout), is_event=True)
        if call.replay == "unsafe":
            effect = call.effect or effect_of_event(key, fn, args)  # a tool keeps its own key
            call = call._replace(effect=effect._replace(any_arguments=True))
        return await self.runner.perform(call), self.facts.steps[call.name]

    async def resolve(self, subject: str, outcome: StatedOutcome, *, min_age: float | None = None) -> None:
        """Resolve a step, given by its key or name, under the current claim. Raises as `Run.resolve`."""
        subject = subject_of(subject, self.id)
        name = next((name for name, step in self.facts.steps.items() if step.marker and step.key == subject), "")
        name = name or self.services.prefix + subject
        key = self.step_key(name)
        in_flight = name in self.steps.in_flight
        await resolve_as_holder(self.journal.writer, key, outcome, in_flight=in_flight, min_age=min_age)

    async def record_override(self, override: StepRuling) -> None:
        """Record the user's decision about a changed step, under the current claim."""
        writer = self.journal.writer
        await writer.append(named_in(writer.fold, override))
        self.matcher.read_journal()
        await cast("_BlockRunner", self.runner).note_override(override)


def _earlier_safe_value(call: StepCall, step: NamedStep) -> StepValue | None:
    """Return the value that an earlier block has recorded for a plain safe step."""
    value = step.value
    if value is None:
        return None
    if call.replay != "safe" or step.marker or value.is_effect:
        return None
    if call.attached or value.source:
        return None
    is_of_earlier_block = value.seq <= execution_behind(call).earlier.upto
    return value if is_of_earlier_block else None


def _call_after(value: StepValue, call: StepCall, facts: Facts) -> str | None:
    """Describe the last unsafe call or question after `value`. It may depend on that value, which must then stay."""
    last = execution_behind(call).earlier.last_effect(facts)
    if last is None or last.seq < value.seq:
        return None
    if isinstance(last, Question):
        return f"the question {last.id!r}"
    return f"the unsafe step {last.name!r}"


def _answer_about_edit(call: StepCall, value: StepValue, facts: Facts) -> str | None:
    """Return the user's override for edited steps of this name: ``added`` replaces a value, ``renamed`` keeps it."""
    about_step = (each for each in reversed(facts.rulings) if each.name == call.asked and each.seq > value.seq)
    ruling = next((each for each in about_step if each.ruling in ("added", "renamed")), None)
    if ruling is None:
        return None
    # A value is kept only for the code that has first received it after the override, so another edit asks again.
    received = facts.matched.get(ruling.was or "")
    if (
        received
        and received.seq > ruling.seq
        and call.made_by
        and call.made_by.changes(received.made_by, with_containers=True)
    ):
        return None
    return ruling.ruling


def _has_only_objects(call: StepCall) -> bool:
    names = [f"{ARGUMENT}{label}" for label in (*range(1, len(call.args) + 1), *call.kwargs)]
    return bool(names) and all(name in call.mutable for name in names)


def _digest_of_objects(call: StepCall, redactor: Redactor) -> str:
    """Digest the public attributes of a call's objects, except those that a method or the step's function assigns."""
    attributes: dict[str, object] = {}
    for name, value in call.mutable.items():
        if not name.startswith(ARGUMENT):
            continue
        members = (member for base in type(value).__mro__ for member in vars(base).items())
        methods = [member for label, member in members if label not in ("__init__", "__post_init__")]
        functions = (each for each in (routine_of(call.function), *methods) if inspect.isroutine(each))
        codes = (getattr(inspect.unwrap(function), "__code__", None) for function in functions)
        assigned = {field for code in codes if code for field in compiled(code).attributes}
        for field, held in getattr(value, "__dict__", {}).items():
            if field not in assigned and not field.startswith("_"):
                attributes.update(stable_parts(f"{name}.{field}", held))
    return codec.digest(redactor.value(codec.encode(attributes, stable=True)))[:16]


def _error_for_user(halt: ResumeHalt | HaltSignal, book: KeyPrefix) -> ResumeHalt | RunHalted:
    """Turn a child's signal into an exception for the user. The signal's key lacks the book's id."""
    if isinstance(halt, ResumeHalt):
        key = outside_key(book, halt.subject) if halt.key == halt.subject else halt.key
        return ResumeHalt(
            halt.run,
            halt.subject,
            halt.name,
            halt.cause,
            input=halt.input,
            attempted_at=halt.attempted_at,
            partial=halt.partial,
            key=key,
            known=halt.known,
        )
    over = halt.over
    if isinstance(over, Overrun):
        return LimitReached(halt.run, halt.cause, over.bound, over.limit, over.reached, over.run)
    return RunHalted(halt.run, halt.cause)
