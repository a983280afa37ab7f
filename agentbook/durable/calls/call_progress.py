"""How far one execution of a turn has come: the positions that its calls have taken, and how its calls ended."""

from __future__ import annotations

from typing import Literal

from agentbook.base import tracing
from agentbook.base.errors import JournalError
from agentbook.durable.calls.tool_call_types import How
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.records import StepSkipped


class Positions:
    """Numbers the model and tool calls of a turn, in the order in which the code makes them.

    Attributes:
        next: the position of the next call.
    """

    __slots__ = ("_in_use", "_max_calls", "_writer", "next")

    def __init__(self, writer: Writer, max_calls: int) -> None:
        self.next = 0
        self._writer = writer
        self._max_calls = max_calls
        self._in_use = False

    @property
    def in_use(self) -> bool:
        """True while a model request or a batch of tool calls is in flight."""
        return self._in_use

    @property
    def current(self) -> int:
        """The position of the call in flight (the last one, if there are several), or else of the next call."""
        return self.next - 1 if self._in_use and self.next else self.next

    def acquire(self) -> None:
        if self._in_use:
            raise JournalError(
                "Two calls are using one journal at the same time, so their positions would depend on timing. Await "
                "them one after the other, or use named steps from `await ctx.workflow()`.",
                "concurrent_use",
            )
        self._in_use = True

    def release(self) -> None:
        self._in_use = False

    def seek(self, position: int, count: int = 0) -> None:
        """Make `position` the next one. Raise if `count` calls from there would exceed `max_calls`."""
        self.next = position
        for _ in range(count):
            self.take()
        self.next = position

    def take(self) -> int:
        if self.next >= self._max_calls:
            raise JournalError(
                f"This turn has made more than {self._max_calls} calls. Continue in a new turn, or raise max_calls "
                "(AGENTBOOK_MAX_CALLS).",
                "call_limit",
            )
        self.next += 1
        return self.next - 1

    def unmatched_tool(self, step: str) -> str | None:
        """Return an unsafe tool call of this turn that the code has not made yet, and that `step` must wait for."""
        fold = self._writer.fold
        attempt = fold.attempt(self._writer.place.attempt)
        calls = [call for call in attempt.tool_calls() if call.position >= self.next]
        # A new attempt may make other calls. But changed code may also have turned a tool call into this step.
        calls += [call for call in fold.unmatched_calls() if call.intent and call.intent.seq < fold.facts.code_changed]
        for call in calls:
            intent = call.intent
            has_failed = not (call.outcome_unknown or call.in_doubt) and call.result and call.result.error
            if intent is None or intent.replay == "safe" or has_failed or intent.iteration != fold.iteration:
                continue
            if intent.seq > fold.facts.excused_before(step):
                return intent.name
        return None


class CallCounts:
    """Counts how the calls of an execution ended.

    Attributes:
        replayed: the number of calls whose recorded result was returned. `ran` counts those that were executed.
        latest: the position of the call that last started or ended under the current claim, for liveness probes.
        skipped: the skipped steps that the worker has yet to report (`agents/worker/run_warnings.py`).
    """

    __slots__ = ("latest", "ran", "replayed", "skipped")

    def __init__(self) -> None:
        self.replayed = 0
        self.ran = 0
        self.latest = 0
        self.skipped: tuple[StepSkipped, ...] = ()

    def report(self, position: int, name: str, how: How | Literal["started"]) -> None:
        """Count the start or end of a positional call."""
        self.latest = position
        if how in ("ran", "re-ran"):
            self.ran += 1
        elif how != "started":
            self.replayed += how in ("replayed", "reused")
            tracing.answered(how, {"agentbook.position": position, "agentbook.call": name})

    def step_ran(self) -> None:
        self.ran += 1

    def step_replayed(self, name: str) -> None:
        self.replayed += 1
        tracing.answered("replayed", {"agentbook.call": name})

    def step_skipped(self, record: StepSkipped) -> None:
        self.skipped += (record,)

    def take_skipped(self) -> tuple[StepSkipped, ...]:
        skipped = self.skipped
        self.skipped = ()
        return skipped

    def claimed_again(self) -> None:
        self.latest = 0
