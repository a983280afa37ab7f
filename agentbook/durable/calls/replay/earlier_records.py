"""What earlier executions of a run's code have left in the journal."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Literal

from agentbook.durable.calls.replay.code_clock import TimeMark
from agentbook.durable.calls.replay.replay_catch_up import may_have_effect
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.fold import Facts
from agentbook.durable.journal.records import Question, Record, StepAttempt


class OwnRecords:
    """The records of one execution: of a workflow's code, or of a tool call, whose key prefixes their names.

    A journal holds the records of both, and an execution must not wait for those of another. This selection is needed
    only to set up an execution, which does not keep it.

    Attributes:
        steps: its steps, by name.
        fired: its own timers that fire again, by name.
        results: every record that it may receive as a result.
    """

    def __init__(self, writer: Writer, prefix: str, since: int) -> None:
        self._facts = facts = writer.fold.facts
        self._prefix = prefix
        self._keys = f"{writer.place.run}.{writer.place.step}."
        turn = writer.place.iteration
        self.steps = self._own(facts.steps)
        self.fired = {
            name: record for name, record in self._own(facts.fired).items() if facts.replays_timeout(record, turn)
        }
        outcomes = [step.final_record or facts.seen_error(name, since) for name, step in self.steps.items()]
        self.results: list[Record] = [
            *(record for record in outcomes if record is not None),
            *(record for record in self._own(facts.closed).values() if facts.replays_timeout(record, turn)),
            *self._own(facts.answers).values(),
            *self._own(facts.slept).values(),
            *self.fired.values(),
        ]

    def _own[T](self, named: Mapping[str, T]) -> dict[str, T]:
        return {name: value for name, value in named.items() if self._owns(name)}

    def _owns(self, name: str) -> bool:
        name = name.removeprefix(f"approve:{self._keys}@").removeprefix(f"{self._keys}@")  # named after a step's key
        if self._prefix:
            return name.startswith(self._prefix)
        return not name.startswith((self._keys, "approve:"))

    def marks(self, turn: int) -> Iterator[TimeMark]:
        """Yield the instants at which earlier executions of a turn started calls and received results."""
        facts = self._facts
        questions = self._own(facts.questions).values()
        timers = self._own(facts.timers).values()
        starts = (*(step.marker for step in self.steps.values()), *questions, *timers)
        marks: list[TimeMark] = []
        for starts_call, records in ((True, starts), (False, self.results)):
            for record in records:
                if record is not None and record.iteration == turn:
                    marks.append(TimeMark(datetime.fromisoformat(record.at), starts_call))
        if not marks:
            return
        yield from marks
        # The end of a sleep is a result too, although it has a record only if another task could race with it.
        yield from (TimeMark(datetime.fromisoformat(timer.wake_at), False) for timer in timers if not timer.limit)
        # Code that is still waiting has been waiting until now, so a replay has not caught up before it gets there.
        is_open = any(question.id not in facts.answers and question.id not in facts.closed for question in questions)
        if is_open or any(step.open_child or step.waits_for_key for step in self.steps.values()):
            yield TimeMark(datetime.max.replace(tzinfo=UTC), False)


class EarlierTries:
    """What a rerun of a block, or a new try of a workflow, needs to know about the tries before it (`reruns.py`).

    Each answer takes a pass over all steps, and a loop would ask once per step, so the first answer is kept.

    Attributes:
        upto: the sequence of the journal's last record when the execution started. Editing `f` in
            ``run.step("load", f, replay="safe")`` replaces only a value up to here, never one of the same block.
    """

    __slots__ = ("_failed_steps", "_last_effect", "upto")

    def __init__(self, upto: int) -> None:
        self.upto = upto
        self._last_effect: StepAttempt | Question | Literal[False] | None = None  # False if there is none
        self._failed_steps: set[str] | None = None

    def last_effect(self, facts: Facts) -> StepAttempt | Question | None:
        """Return the last unsafe call or question. It may depend on any value before it, which must therefore stay."""
        if self._last_effect is None:
            steps = facts.steps.items()
            markers = [step.marker for name, step in steps if step.marker and may_have_effect(facts, name)]
            records: list[StepAttempt | Question] = [*markers, *facts.questions.values()]
            self._last_effect = max(records, key=lambda record: record.seq, default=None) or False
        return self._last_effect or None

    def can_retry(self, facts: Facts, step: str) -> bool:
        """Return whether `Run.retry` applies to a failed step. It does not if the code has repeated the step itself."""
        if self._failed_steps is None:
            self._failed_steps = set(facts.failed_steps())
        return step in self._failed_steps
