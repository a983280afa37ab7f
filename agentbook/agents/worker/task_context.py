"""What a handler receives: `TaskContext` and `Journal`, the public parts of a `Turn` and a `TurnJournal`."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, Concatenate, ParamSpec, TypeVar

from agentbook.agents.worker.turn import Turn
from agentbook.durable.calls.named.workflow_context import WorkflowContext
from agentbook.durable.calls.positional.turn_journal import TurnJournal

P = ParamSpec("P")
T = TypeVar("T")


def _forward(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    @functools.wraps(method)
    def call(self: Any, *args: P.args, **kwargs: P.kwargs) -> T:
        # By name, because a subclass may override the method.
        return getattr(self._target, method.__name__)(*args, **kwargs)

    return call


class Journal:
    """The durable model and tool calls of a handler's turn: ``journal = await ctx.journal()``.

    Each call takes the next `position`. After a crash the handler is replayed from its first line, and recorded calls
    return their recorded results. The handler must therefore be deterministic, and await one call at a time.

    Example:
        >>> from agentbook import ToolCall, handler
        >>> @handler("refunds")
        ... async def refunds(ctx: TaskContext) -> None:
        ...     journal = await ctx.journal()
        ...     outcome = await journal.tool(ToolCall("refund", {"order": 42}), "unsafe", lambda call: "refunded")
        ...     await ctx.complete(outcome.output)
    """

    def __init__(self, journal: TurnJournal) -> None:
        self._target = journal

    @property
    def position(self) -> int:
        """The position of the next call within the turn, from 0."""
        return self._target.position

    model = _forward(TurnJournal.model)
    tool = _forward(TurnJournal.tool)


class TaskContext:
    """The argument of a `handler`: the run's input, its journal, and the ways to end the turn.

    A handler must call one of `complete`, `continue_`, `pause` and `fail`, and then return.

    Attributes:
        run: The run id.
        step: The ``{step}`` part of the run's subjects, keys and URLs.
        iteration: The index of the turn, from 0.
        attempt: The number of the attempt within the turn, from 1.
        input: The run's input.
        woken: ``timer`` or ``input`` if the turn follows a wait. Otherwise None.
        conversation: True if the run was started with ``conversation=True``.

    Example:
        >>> from agentbook import handler
        >>> @handler("countdown")
        ... async def countdown(ctx: TaskContext) -> None:
        ...     left = await ctx.load_checkpoint() or ctx.input
        ...     ctx.checkpoint(left - 1)
        ...     await (ctx.continue_(delay=1) if left > 1 else ctx.complete("Lift-off"))
    """

    def __init__(self, turn: Turn) -> None:
        self._target = turn
        self._journal: Journal | None = None
        self._workflow: WorkflowContext | None = None
        self.run = turn.run
        self.step = turn.step
        self.iteration = turn.iteration
        self.attempt = turn.attempt
        self.input = turn.input
        self.woken = turn.woken
        self.conversation = turn.conversation

    @property
    def cancelled(self) -> bool:
        """True once the run has been cancelled."""
        return self._target.cancelled

    @property
    def ended(self) -> bool:
        """True once this turn has ended."""
        return self._target.ended

    @property
    def answered(self) -> bool:
        """Set this to True when the turn gives a final answer. The count for ``max_iterations`` then restarts."""
        return self._target.answered

    @answered.setter
    def answered(self, value: bool) -> None:
        self._target.answered = value

    async def journal(self) -> Journal:
        """Claim the run's journal, and return it. Later calls return the same journal.

        Raises:
            Signal: The task is obsolete, already committed or halted. Let the signal propagate.
            UsageError: Earlier turns of this run did not use a journal.
            JournalError: Records of the run are missing, or the server is unavailable.
        """
        claimed = await self._target.journal()
        if self._journal is None:
            self._journal = Journal(claimed)
            if self._has_unsafe_steps(claimed):
                await self._target.durable_run()  # an unsafe tool call must wait until the replay has matched them
        return self._journal

    def _has_unsafe_steps(self, journal: TurnJournal) -> bool:
        """Return True if the handler itself, not one of its tools, has started an unsafe step in this turn."""
        steps = journal.writer.fold.facts.steps
        of_tools = f"{self.run}.{self.step}."
        markers = (step.marker for name, step in steps.items() if not name.startswith(of_tools))
        return any(marker is not None and marker.iteration == self.iteration for marker in markers)

    async def workflow(self) -> WorkflowContext:
        """Return the named steps, sleeps and questions of a workflow, for use in this handler.

        A name identifies a step for the whole run, whereas a position identifies a `Journal` call within one turn.
        A handler may use both. The turn ends only after all of its steps have ended.
        """
        run = await self._target.durable_run()
        run.track_current_task()
        self._workflow = self._workflow or WorkflowContext(run)
        return self._workflow

    load_checkpoint = _forward(Turn.load_checkpoint)
    checkpoint = _forward(Turn.checkpoint)
    place_inputs = _forward(Turn.place_inputs)
    left_inputs = _forward(Turn.left_inputs)
    stream = _forward(Turn.stream)
    heartbeat = _forward(Turn.heartbeat)
    complete = _forward(Turn.complete)
    continue_ = _forward(Turn.continue_)
    pause = _forward(Turn.pause)
    fail = _forward(Turn.fail)
