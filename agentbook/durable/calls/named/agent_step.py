"""How the step of `run.agent` differs from one that calls a function."""

from __future__ import annotations

from agentbook.base.errors import (
    HaltSignal,
    RunFailed,
)
from agentbook.durable.calls import mismatches
from agentbook.durable.calls.call_path import FunctionResult
from agentbook.durable.calls.holds import Hold
from agentbook.durable.calls.named.durable_step import DurableStep
from agentbook.durable.calls.named.step_tasks import StepOutcome
from agentbook.durable.calls.run_services import AgentsPort


class AgentStep(DurableStep):
    """The step of `run.agent`. It starts or resumes a child run, and executes it until it ends or pauses."""

    def _agents(self) -> AgentsPort:
        assert self._services.agents is not None, "every active run can start agents"
        return self._services.agents()

    async def recorded_outcome(self) -> StepOutcome | Hold | None:
        outcome = await super().recorded_outcome()
        call = self.call
        step = self._facts.steps.get(call.name)
        assert call.agent is not None
        if step is None or not step.has_other_model(call.agent.model_name):
            return outcome
        if self._services.undoing is not None or self._facts.is_rolling_back(call.sagas):
            return outcome  # a rollback must reach the agent, whatever has changed
        run = self.writer.place.run
        mismatch = mismatches.mismatch_of_model(run, step, call.agent.model_name)
        return Hold(signals=(HaltSignal(run, f"StepMismatch: {mismatch}"),), error=mismatch)

    def was_interrupted(self) -> bool:
        return False  # the child's journal says what has happened

    async def start(self) -> None:
        call = self.call
        assert call.agent is not None
        await self.writer.confirm_held()
        self._agents().prepare(call.agent)
        step = self._facts.steps.get(call.name)
        if step is not None and step.open_child is not None:
            return
        fields = {**call.metadata, "replay": "safe", "model": call.agent.model_name}
        if not call.is_answered:
            child = self._steps.child_id(call)
            fields["child"] = child
            if step is not None:
                await self._agents().try_again(child)
        await self._named.mark_started(call.name, fields)

    async def execute(self) -> FunctionResult:
        call = self.call
        if call.is_answered:
            return await self._running.call(call.function, (), {})
        _, message = call.args
        return await self._running.call(self._agents().run, (self._steps.child_id(call), call.agent, message), {})

    async def record_value(self, value: object) -> StepOutcome:
        return await self._store_value(value)

    async def record_error(self, error: BaseException, result: FunctionResult) -> StepOutcome:
        failure = _error_of_agent(error)
        if self._running.cancelled or failure is None:
            return StepOutcome(error=error)  # paused or cancelled: the child's journal has its state
        return await self._store_failure(failure, "failed", {})


def _error_of_agent(raised: BaseException) -> BaseException | None:
    """Return the error for the caller of an agent. None if the agent waits, has a limit or an unknown outcome."""
    if isinstance(raised, RunFailed):
        return raised
    if not isinstance(raised, HaltSignal):
        return None
    if all(isinstance(signal, HaltSignal) and signal.error for signal in raised.together):
        return raised.error
    return None
