"""`RunServices`: the services that the worker provides to the steps and waits of a run's code."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Protocol, runtime_checkable

from agentbook.base.clock import Clock, SystemClock
from agentbook.base.settings import Settings
from agentbook.durable.calls.tool_call_types import Answers, no_answers
from agentbook.durable.journal.records import ErrorInfo, Question
from agentbook.durable.journal.saga_compensation import RollbackSummary


@runtime_checkable
class AgentLike(Protocol):
    """The part of an `Agent` that a step uses."""

    @property
    def name(self) -> str: ...

    @property
    def model_name(self) -> str: ...

    @property
    def returns(self) -> object: ...

    @property
    def read_only(self) -> bool: ...

    @property
    def uses_state(self) -> bool: ...


class SagaPort(Protocol):
    """Tells the engine whether the run has an open saga, which a failure or cancellation must roll back."""

    async def entered(self) -> None: ...
    async def left(self) -> None: ...


class AgentsPort(Protocol):
    """Runs the agents of `run.agent`, each as a child run."""

    def prepare(self, agent: AgentLike) -> None:
        """Check that the agent's models can be called."""
        ...

    async def run(self, run: str, agent: AgentLike, run_input: object) -> object:
        """Return a child's answer. Raise `RunFailed` if it fails, or `Paused` if it has to wait."""
        ...

    async def try_again(self, run: str) -> None:
        """Restart the last turn of a failed or cancelled child."""
        ...

    async def drain(self, run: str) -> None:
        """Let a child start no further call, and wait for its unsafe calls in flight."""
        ...

    async def cancel(self, run: str, reason: str) -> None: ...

    async def roll_back(self, run: str, agent: AgentLike, cause: ErrorInfo) -> None:
        """Compensate the calls of a child, however it ended. Raises `Paused` if that needs an operator."""
        ...

    async def summaries(self, run: str, position: str) -> list[RollbackSummary]:
        """Return the summaries of the rollbacks of a child and its sub-agents, naming calls below `position`."""
        ...


class TurnPort(Protocol):
    """Connects a run's code with its viewers and its queued inputs."""

    def preview(self, text: str, name: str) -> None:
        """Stream text from the step `name`, or from the code itself if the name is empty."""
        ...

    async def place_before(self, name: str, modes: Sequence[str]) -> None:
        """Record that the step `name` consumes the queued user messages of `modes`, such as ``steer``."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class RunServices:
    """The services and options that the holder of a run passes to its `WorkflowRuntime`.

    Attributes:
        answers: looks up the answer to a question. `answer_so_far` does so without waiting.
        last_answer: closes a question to further answers, and returns the one that arrived before.
        deliver_early: turns an answer that was kept for a recorded question into its answer.
        sagas: None for a run that only its holder can end.
        agents: returns the runner of child agents. Like `turn`, it is None if no new call can start.
        on_agent: called with the step's name and the agent of each `run.agent`, also in a replay.
        on_earlier_agent: awaited with the child's id and the agent, if an earlier execution has started that child.
        undoing: the reason if the run is being rolled back. No new call starts then.
        prefix: prepended to the name of each step, sleep and question: in a tool, its call's key and a slash.
        unsafe_tool: the name of the enclosing unsafe tool, in which waits and unsafe steps are not allowed.
        ended: the run's final status, if it has ended.
        with_globals: whether the globals that a lambda reads identify its step.
        shows_output: whether the output of a step is displayed as well as recorded.
    """

    clock: Clock = field(default_factory=SystemClock)
    settings: Settings = field(default_factory=Settings)
    answers: Answers = no_answers
    last_answer: Answers = no_answers
    answer_so_far: Answers = no_answers
    deliver_early: Callable[[Question], Awaitable[None]] | None = None
    sagas: SagaPort | None = None
    agents: Callable[[], AgentsPort] | None = None
    on_agent: Callable[[str, AgentLike], None] = lambda _name, _agent: None
    on_earlier_agent: Callable[[str, AgentLike], Awaitable[None]] | None = None
    turn: TurnPort | None = None
    undoing: ErrorInfo | None = None
    prefix: str = ""
    unsafe_tool: str = ""
    ended: str = ""
    with_globals: bool = False
    shows_output: bool = False


NO_SERVICES = RunServices()
"""The default. It is shared, because every turn starts with it and validating its settings takes time."""
