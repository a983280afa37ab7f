"""What a handler receives: `TaskContext` and `Journal`, the public parts of a `Turn` and a `TurnJournal`."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, Concatenate, Literal

from agentbook.agents.worker.turn import Turn
from agentbook.durable.calls.named.workflow_context import WorkflowContext
from agentbook.durable.calls.positional.turn_journal import TurnJournal
from agentbook.durable.runs.inputs import Placed


def _forward[**P, T](method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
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
        self.step = turn.task.place.step
        self.iteration = turn.iteration
        self.attempt = turn.attempt
        self.input = turn.task.input
        self.woken = turn.task.woken
        self.conversation = turn.task.snapshot.conversation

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
        return self._target.state.answered

    @answered.setter
    def answered(self, value: bool) -> None:
        self._target.state.answered = value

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

    def checkpoint(self, state: object) -> None:
        """Set the state for the next turn. It is stored when this turn ends.

        Raises:
            ValueNotJournalable: The state cannot be serialized.
        """
        self._target.state.set(state)

    async def place_inputs(
        self, mode: Literal["steer", "follow_up"], *more: Literal["steer", "follow_up"]
    ) -> list[Placed]:
        """Take the queued inputs of one or both modes, oldest first, and record that this turn has read them.

        Call this at the same points in every turn: before a model call, or after a final answer. A replay returns the
        inputs that were placed here before, so the conversation is deterministic.

        Returns:
            The inputs. Each has `request_id`, `mode`, `content` and `by` (the sender, or None for the run's owner).

        Raises:
            ConfigError: The mode is invalid.
            Fenced: Another worker has claimed the run.
        """
        inputs = await self._target.inputs()
        return await inputs.place(mode, *more)

    async def left_inputs(self) -> list[Placed]:
        """Return the inputs that earlier attempts of this turn placed, but this attempt has not received.

        A retry may take a path that skips a `place_inputs` call. Its commit still marks those inputs as read, so call
        this before you end the turn.
        """
        inputs = await self._target.inputs()
        return inputs.left()

    def stream(self, text: str) -> None:
        """Show text to everyone who is watching the run. The text is a preview: it may be lost, and is not replayed.

        Raises:
            UsageError: `text` is not a string.
        """
        self._target.preview(text)

    load_checkpoint = _forward(Turn.load_checkpoint)
    heartbeat = _forward(Turn.heartbeat)
    complete = _forward(Turn.complete)
    continue_ = _forward(Turn.continue_)
    pause = _forward(Turn.pause)
    fail = _forward(Turn.fail)
