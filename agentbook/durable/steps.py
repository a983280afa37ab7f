"""The named steps of a run: when a step's function runs, and when it does not (durable/README.md, step).

A step is known by its name and arguments. If its value is recorded, that is returned, and its function is not called.

An unsafe step writes a marker before its function starts. **If the marker is there and no outcome, the step is not
started again**: its effect may have happened, for example if the process died right after it. The step's reconciler is
asked then, or the run halts until a person says how the step ended. A safe step writes no marker, and runs again.
"""

from __future__ import annotations

import asyncio
import contextlib
import warnings
from collections.abc import Callable
from time import perf_counter
from typing import NamedTuple

from agentbook import codec, tracing
from agentbook.codec.exceptions import error_to_stored
from agentbook.durable.abandoned_calls import TimedOutInUnsafeCall
from agentbook.durable.call_types import fence_argument, verdict_of
from agentbook.durable.execution_context import ExecutionContext, StepProgress, StepProgressKind
from agentbook.durable.functions import (
    OnLate,
    StepCall,
    has_filled,
    name_of,
    shown_input,
)
from agentbook.durable.in_flight import FunctionResult, InFlightStep, running_steps
from agentbook.durable.journal import Journal
from agentbook.durable.reconciling import record_verdict
from agentbook.durable.step_roles import step_span
from agentbook.durable.tool_calls import ms_since
from agentbook.errors import (
    JournalError,
    Parked,
    PayloadTooLarge,
    RollingBack,
    RunFailed,
    Signal,
    StepMismatch,
    ToolError,
    ValueNotJournalable,
)
from agentbook.failpoints import failpoint
from agentbook.ids import named_child_id, outside_key, step_key
from agentbook.journal.error_outcomes import classify
from agentbook.journal.fold import Facts, NamedStep
from agentbook.journal.halts import Halted
from agentbook.journal.named_records import NamedRecords, as_recorded, recorded_error
from agentbook.journal.records import Record, Resolution, Role, StepValue, usage_in
from agentbook.journal.tool_results import loop_advice
from agentbook.notices import AgentbookWarning


class Steps:
    """The named steps of one claim.

    Attributes:
        in_flight: the steps whose functions run now, by name.
    """

    __slots__ = ("_context", "_detach", "_journal", "_named", "_on_end", "in_flight")

    def __init__(
        self, journal: Journal, named: NamedRecords, context: ExecutionContext, on_end: Callable[[], None]
    ) -> None:
        """Make the steps of a claim.

        Args:
            on_end: called each time that a step has ended.
        """
        self.in_flight: dict[str, InFlightStep] = {}
        self._journal = journal
        self._named = named
        self._context = context
        self._on_end = on_end
        # In a cell, an interrupted caller leaves its step running.
        self._detach = context.waiting == "in_place"

    @property
    def facts(self) -> Facts:
        """What the journal holds now."""
        return self._named.facts

    def key(self, name: str) -> str:
        """Return the idempotency key of the step that has this name in the journal."""
        writer = self._journal.writer
        return outside_key(writer.book, step_key(writer.place.run, writer.place.step, name))

    async def run(self, call: StepCall, *, behind: bool = False) -> StepOutcome:
        """Return the recorded outcome of a step, wait for the step if it is running, or run it.

        What the function raises is part of the outcome. Raised are only signals, cancellation and the journal's own
        errors.

        Args:
            behind: whether the value of a plain safe step may be stored behind the run (journal/README.md, Groups).
        """
        if self._named.writer.behind and (step := self.facts.steps.get(call.name)) and step.value:
            await self._named.writer.decide_pending()  # a second caller is answered in the order of the journal
        self._journal.check()
        detach = (self._detach and not call.attached) or call.agent is not None  # an agent is ended by `give_up`
        running = self.in_flight.get(call.name)
        if running is not None:
            self._report(call.name, "joined")
            return await running.join(detach=detach, unsafe=lambda: self.is_whole(call))
        recorded = self._recorded(call)
        if recorded is not None:
            self._journal.replayed += 1
            tracing.answered("replayed", {"agentbook.call": call.name})
            self._report(call.name, "replayed")
            return recorded
        if self._context.undoing is not None or not self.facts.failed.keys().isdisjoint(call.sagas):
            raise RollingBack(f"step {call.name!r} is not recorded, and nothing new begins in a rollback")
        try:
            call = await self._admit(call)
        except StepMismatch as mismatch:
            if self.is_unknown(call):  # it has to be resolved in any case
                return StepOutcome(halted=self.halted(call, self.facts.steps[call.name]))
            return StepOutcome(refused=mismatch)
        except asyncio.CancelledError:
            if not (self.is_unknown(call) and self.is_whole(call)):
                raise
            return await self.run(call)  # it has started before, so its caller must learn how it ended
        if call.name in self.in_flight or self._recorded(call) is not None:
            return await self.run(call)  # another task started it while this one waited at the gate
        running = self.in_flight[call.name] = InFlightStep(self._journal, call.name)
        running.behind = behind and call.replay == "safe" and call.described is None and call.saga is None
        run = self._run_agent if call.agent is not None else self._run_request if call.role == "model" else self._run
        running.start(run(call, running), self._ended)
        return await running.join(detach=detach, unsafe=lambda: self.is_whole(call))

    async def _admit(self, call: StepCall) -> StepCall:
        """Pass a call through the gate. Return it, with an interceptor's outcome in place of its function if need be.

        Raises:
            StepMismatch: it is unsafe, and might repeat or replace a recorded call.
        """
        assert call.caller is not None, "it has been matched"
        unsafe = call.replay == "unsafe"
        replay = call.caller.execution.replay_state(self._journal, call.asked, call) if unsafe else None
        use = await self._journal.admit_without_approval(call.for_gate(self._context.prefix), replay)
        if use is None:
            return call
        use = use if call.described is None else call.described.convert(use)
        return call._replace(function=use.outcome, told={**call.told, "source": use.source} if unsafe else call.told)

    def is_unknown(self, call: StepCall) -> bool:
        """Return whether a step has started and its outcome is unknown."""
        step = self.facts.steps.get(call.name)
        return step is not None and step.outcome_unknown

    def is_whole(self, call: StepCall) -> bool:
        """True if a step must not be cut by its caller."""
        return call.replay == "unsafe" and call.agent is None and not self._journal.stopped

    def _recorded(self, call: StepCall) -> StepOutcome | None:
        """Return what the code was given for this call before: a value or an error. None if the step is to run."""
        step = self.facts.steps.get(call.name)
        if step is not None and step.final_record is not None:
            return recorded_outcome(step.final_record)
        error = self.facts.seen_error(call.name, call.since, call.went_on)
        return None if error is None else StepOutcome(error=recorded_error(error), seq=error.seq, at=error.at)

    async def reconcile(self, call: StepCall) -> Record | None:
        """Ask the reconciler of a step whose outcome is unknown, and which is not running.

        Returns:
            The record of what it said; None if the step has no reconciler, or that does not know.
        """
        step = self.facts.steps[call.name]
        await self._ask_reconciler(call, InFlightStep(self._journal, call.name), step)
        return step.resolution

    async def cut(self) -> None:
        """Stop every function that is running, and wait until what is known of each step is recorded."""
        in_flight = list(self.in_flight.values())
        for running in in_flight:
            running.cut()
        for running in in_flight:
            await running.wait_ended()

    def halted(self, call: StepCall, step: NamedStep, reason: str = "") -> Halted:
        """Describe a step that halts the run to a person.

        Args:
            reason: why the reconciler does not know either.
        """
        why = step.why_unknown
        shown = self._named.writer.redactor.value(shown_input(call))
        return Halted(step, f"{why}; {reason}" if reason else why, shown)

    async def _run(self, call: StepCall, running: InFlightStep) -> StepOutcome:
        """Run a step that has no final record: marker, function, outcome."""
        step = self.facts.steps.get(call.name)
        if step is not None and step.outcome_unknown:
            # A record that this holder has sent may be stored by now, though its caller was cancelled.
            await self._named.writer.decide_pending()
            # Not started again: it may have happened.
            known = await self._settle(call, running, step) if step.outcome_unknown else None
            if known is not None:
                return known
            if step.final_record is not None:
                return recorded_outcome(step.final_record)
        described = call.described
        stopped = self._why_stopped(running)
        if stopped is None and call.replay == "unsafe":
            told = call.told if described is None else {**call.told, **described.start}
            await self._named.mark_started(call.name, told, call.saga)
            stopped = self._why_stopped(running)
            if stopped is not None:
                await self._named.store_error(call.name, stopped, "not_started")
        elif stopped is None and described is not None and call.role == "tool":
            await running.unless_cut(self._named.announce(call.name, described.start))
            stopped = self._why_stopped(running)
        elif stopped is None:
            # A safe step writes no marker, so nothing else would tell that a newer claim has taken the run over.
            writer = self._named.writer
            await running.unless_cut(writer.confirm_soon() if running.behind else writer.confirm_held())
            stopped = self._why_stopped(running)
        if stopped is not None:
            return StepOutcome(error=stopped)
        self._report(call.name, "started")
        if described is not None:
            self._reach(described.role, tool="after_intent")
        on_late = self._late_result_handler(call)
        redact = self._named.writer.redactor.text
        with step_span(call.name, described, call.replay, redact) as opened:
            begun = perf_counter()
            result = await running.call(call.function, call.args, call.kwargs, call.timeout, on_late)
            if described is not None and call.role != "tool":
                role = described.ended(result.value, result.error, ms_since(begun))
                call = call._replace(told={**call.told, "role": role})
                tracing.used(opened, role.usage)
            if result.error is not None:
                tracing.failed(opened, result.error, redact)
        running.ends_alone = call.replay == "safe" and not running.is_cut
        failpoint("inside_step", self._named.writer.place.iteration, call.name)
        if described is not None:
            self._reach(described.role, tool="inside_tool", model="inside_model")
        if result.error is not None:
            return await self._store_error(call, running, result, result.error)
        filled = has_filled(call, result.value)
        try:
            outcome = await self._store_value(call, result.value, behind=running.behind and not running.is_cut)
        except Signal:
            if on_late is not None:
                on_late(result.value)
            raise
        if described is not None:
            self._reach(described.role, tool="after_result", model="after_model")
        if filled:
            warnings.warn(
                f"step {call.asked.removeprefix(self._context.prefix)!r}: {name_of(call.function)} has changed one of "
                "its arguments. Only what a step returns is recorded, so the change will be missing when the code runs "
                "again, as after a crash. Let the function return the data, and use that: `data = await run.step(…)`",
                AgentbookWarning,
                stacklevel=1,
            )
        return outcome

    def _late_result_handler(self, call: StepCall) -> OnLate | None:
        """Return the callback for a value that arrives after an unsafe step was interrupted; None for a safe step."""
        if call.replay == "safe" or (marker := self.facts.steps[call.name].marker) is None:
            return None
        return lambda value: self._journal.late_result(marker, value, lambda: call.name in self.in_flight)

    def _reach(self, role: Role, **by_kind: str) -> None:
        """Reach the failpoint that the same call has in an `Agent`."""
        if role.kind in by_kind:
            failpoint(by_kind[role.kind], self._named.writer.place.iteration, role.name)

    async def _run_request(self, call: StepCall, running: InFlightStep) -> StepOutcome:
        """Run a step that asks a model, if the budgets cover it. Where nothing can wait, it is only counted."""
        tally, can_wait = self._journal.tally, not (self._context.unsafe_tool or running_steps(self._journal))
        try:
            with tally.request() if tally is not None and can_wait else contextlib.nullcontext():
                outcome = await self._run(call, running)
        except Parked as used_up:
            return StepOutcome(error=used_up)
        if tally is not None and outcome.record is not None:
            tally.add(usage_in(outcome.record))
        return outcome

    async def _run_agent(self, call: StepCall, running: InFlightStep) -> StepOutcome:
        """Begin the run of an agent or go on with it, until it ends or waits."""
        await self._named.writer.confirm_held()
        assert call.agent is not None
        assert self._context.agents is not None, "whoever holds a run gives it them"
        agents, place, step = self._context.agents(), self._named.writer.place, self.facts.steps.get(call.name)
        child = named_child_id(place.run, place.step, call.name)
        intercepted = "source" in call.told
        agents.prepare(call.agent)
        if step is None or step.open_child is None:
            if step is not None:
                await agents.try_again(child)
            runs = {} if intercepted else {"child": child}
            await self._named.mark_started(call.name, {**call.told, "replay": "safe", **runs})
        self._report(call.name, "started")
        result = await running.call(call.function if intercepted else agents.run, (child, call.agent, call.args[1]), {})
        if result.error is None:
            return await self._store_value(call, result.value)
        if isinstance(result.error, RunFailed):
            return await self._store_error(call._replace(failed_on=RunFailed), running, result, result.error)
        return StepOutcome(error=result.error)  # it waits, or was cut: its own journal says where it stands

    async def give_up(self, call: StepCall) -> None:
        """Cancel the agent of a call that the code waits for no longer, once its unsafe calls have ended."""
        if self._context.agents is None:
            return
        agents, place = self._context.agents(), self._named.writer.place
        child = named_child_id(place.run, place.step, call.name)
        error = asyncio.CancelledError
        if (running := self.in_flight.get(call.name)) is not None:
            if await agents.land(child):
                error = TimedOutInUnsafeCall
            running.cut()
            await running.wait_ended()
        if (step := self.facts.steps.get(call.name)) is not None and step.open_child is not None:
            why = f"run {place.run} has given up waiting for it"
            await agents.cancel(child, why)
            await self._named.store_error(call.name, error(why), "failed")

    async def _store_value(self, call: StepCall, value: object, *, behind: bool = False) -> StepOutcome:
        try:
            stored = codec.encode(value, f"the value of step {call.name}")
            told = dict(call.told) if call.replay == "safe" else {}
            if call.made_by is not None:
                told["made_by"] = call.made_by.stored
            record = await self._named.store_value(call.name, stored, call.saga, told, behind=behind)
        except (ValueNotJournalable, PayloadTooLarge) as error:
            if call.replay == "unsafe":
                # It happened, so it must not run again: a person gives it a value that can be stored. The code sees no
                # error, or it might have the same done elsewhere.
                error.args = (f"{error}. So it did happen: resolve it with value=…, and mend what it returns",)
                await self._named.store_error(call.name, error, "unknown")
                return StepOutcome(error=error, halted=self.halted(call, self.facts.steps[call.name]))
            return StepOutcome(error=error)
        self._journal.ran += 1
        self._report(call.name, "ran")
        return StepOutcome(record, seq=record.seq, at=record.at)

    async def _store_error(
        self, call: StepCall, running: InFlightStep, result: FunctionResult, error: BaseException
    ) -> StepOutcome:
        """Record what a step raised, and whether its effect failed, did not start, or may have happened."""
        if advice := loop_advice(error):
            error.args = (f"{advice}{error}",)  # in a cell, the error itself is all that a person reads
        outcome = "failed" if call.replay == "safe" else "not_started"
        if call.replay == "safe" and running.is_cut:
            self._report(call.name, "failed")
            return StepOutcome(error=error)
        if result.began and call.replay == "unsafe":
            outcome = classify(
                error,
                unknown_errors=self._context.settings.unknown_errors,
                unknown_on=call.unknown_on,
                failed_on=call.failed_on,
            )
            cut = running.is_cut or result.late
            if cut and outcome == "failed" and not isinstance(error, call.failed_on or ()):
                outcome = "unknown"  # what code raises because it was stopped says nothing of its effect
        given = None if outcome == "unknown" or running.is_cut else error_to_stored(error)
        told = call.told if call.replay == "safe" else None
        record = await self._named.store_error(call.name, error, outcome, raised=given, asked=told)
        self._report(call.name, "unknown" if outcome == "unknown" else "failed")
        if given is not None:
            return StepOutcome(error=as_recorded(error, record), seq=record.seq, at=record.at)
        if outcome != "unknown" or running.is_cut:
            return StepOutcome(error=error)
        known = await self._settle(call, running, self.facts.steps[call.name], live=True)
        assert known is not None, "what may still be on its way is not started again"
        return known if known.halted is None else known._replace(error=error)

    async def _settle(
        self, call: StepCall, running: InFlightStep, step: NamedStep, *, live: bool = False
    ) -> StepOutcome | None:
        """Ask the reconciler of a step that may have happened; then halt, or tell its caller. As `_ask_reconciler`."""
        known = await self._ask_reconciler(call, running, step, live=live)
        if known is None or known.halted is None or call.on_unknown == "halt":
            return known
        return recorded_outcome(await self._named.store_unknown(step.start_record.seq, known.halted.why))

    async def _ask_reconciler(
        self, call: StepCall, running: InFlightStep, step: NamedStep, *, live: bool = False
    ) -> StepOutcome | None:
        """Find out how a step ended whose outcome is unknown; `live` as for `record_verdict`.

        Returns:
            Its outcome: what the reconciler says, or a halt. None if it did not happen, so that it may run now.
        """
        assert step.marker is not None, "an unknown outcome is that of a marker"
        if call.reconcile is None or step.marker.source is not None:
            return StepOutcome(halted=self.halted(call, step))
        fence = fence_argument(call.reconcile, self._named.writer.claimed_at)
        result = await running.call(call.reconcile, (call.input, self.key(call.name)), fence)
        if running.is_cut:
            return StepOutcome(error=asyncio.CancelledError(f"step {call.name} was cancelled"))
        verdict = verdict_of(result.value, result.error)
        said = await record_verdict(self._named, step.marker.seq, f"step {call.name}", verdict, live=live)
        if isinstance(said, str):
            return StepOutcome(halted=self.halted(call, step, said))
        self._report(call.name, "resolved")
        return recorded_outcome(said) if said.outcome == "happened" else None

    def _why_stopped(self, running: InFlightStep) -> BaseException | None:
        """Return why the function may not start any more; None if it may."""
        if running.is_cut:
            return asyncio.CancelledError(f"step {running.name} was cancelled")
        try:
            self._journal.check()
        except (Signal, JournalError) as stopped:
            return stopped
        return None

    def _ended(self, running: InFlightStep) -> None:
        del self.in_flight[running.name]
        self._on_end()

    def _report(self, name: str, how: StepProgressKind) -> None:
        self._context.observe(StepProgress(name, how))


class StepOutcome(NamedTuple):
    """How a step ended, for its callers.

    Attributes:
        record: its final record, if it has one: its value, or what a person said of it.
        error: what it raised.
        halted: set if it may or may not have happened, and a person must say which.
        refused: set if the gate did not let it start.
        seq: the sequence of the record that its callers are answered with; 0 if none is stored.
        at: when that was written.
        name: the step's name in the journal, where it is one of several.
    """

    record: StepValue | Resolution | None = None
    error: BaseException | None = None
    halted: Halted | None = None
    refused: StepMismatch | None = None
    seq: int = 0
    at: str = ""
    name: str = ""


def recorded_outcome(record: StepValue | Resolution) -> StepOutcome:
    """Return the outcome that a final record holds. A failure that a person stated is raised as a `ToolError`."""
    if isinstance(record, Resolution) and record.outcome in ("failed", "unknown"):
        error = record.error
        stated = ("Failed", f"said by {record.by}") if error is None else (error.type, error.message)
        return StepOutcome(error=ToolError(*stated), seq=record.seq, at=record.at)
    return StepOutcome(record, seq=record.seq, at=record.at)
