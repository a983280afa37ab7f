"""Track a run's model usage, and check it against the budget before each request."""

from __future__ import annotations

import math
from collections.abc import Generator, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace

from agentbook.base.errors import HaltSignal
from agentbook.base.usage import Spent, Usage
from agentbook.durable.calls.model_concurrency import ModelSlots
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.fold import Fold
from agentbook.durable.journal.records import Record, paid_usage
from agentbook.durable.runs.budgets import Budget
from agentbook.durable.runs.children import usage_below
from agentbook.durable.runs.snapshots import RunSnapshot


class Tally:
    """The usage of a run while a worker executes one of its turns.

    One worker executes a run and all its sub-agents, so they add their usage here. Earlier usage comes from the
    journals, so a restart neither loses nor double-counts anything.

    Attributes:
        below: The usage of the run's sub-agents.
    """

    def __init__(self, run: RunSnapshot, budget: Budget | None, fold: Fold, below: Usage, above: Tally | None) -> None:
        self.run = run.run
        self._owner = run.in_words
        self.budget = budget
        self.below = below
        self._fold = fold
        self._above = above
        self._in_flight = 0

    @contextmanager
    def request(self, *, is_model_call: bool = True) -> Generator[None]:
        """Reserve one model call. Raises `HaltSignal` if the budget of this run or an ancestor is exhausted."""
        tree = list(self._tree())
        for tally in reversed(tree):
            tally._check(is_model_call=is_model_call)
        for tally in tree:
            tally._in_flight += is_model_call
        try:
            yield
        finally:
            for tally in tree:
                tally._in_flight -= is_model_call

    def add(self, record: Record) -> None:
        """Add the usage of a new record to the parent runs. This run's own fold already has it."""
        if self._above is None:
            return
        paid = paid_usage(record)
        if paid is not None:
            for tally in self._above._tree():
                tally.below += paid

    def _tree(self) -> Iterator[Tally]:
        yield self
        if self._above is not None:
            yield from self._above._tree()

    def _check(self, *, is_model_call: bool) -> None:
        if self.budget is None:
            return
        in_flight = Usage(model_calls=self._in_flight)
        budget = self.budget if is_model_call else replace(self.budget, max_model_calls=math.inf)
        exceeded = budget.exceeded(self.run, self._fold.spent + self.below + in_flight, self._owner)
        if exceeded is not None:
            over, cause = exceeded
            raise HaltSignal(self.run, cause, over=over)


class TurnBudget:
    """The limits on a turn's model requests: `slots` for the concurrent ones, and a `Tally` once it is loaded."""

    __slots__ = ("_above", "_tally", "slots")

    def __init__(self, concurrency: Mapping[str, int], above: TurnBudget | None) -> None:
        self.slots: ModelSlots = ModelSlots(concurrency, None if above is None else above.slots)
        self._above = above
        self._tally: Tally | None = None

    async def load(self, writer: Writer, run: RunSnapshot, declared: Budget | None) -> Tally:
        """Return the usage of the run and its sub-agents. A budget passed at start overrides the `declared` one."""
        if self._tally is None:
            fold = writer.fold
            limits = declared if run.budget is None else run.budget.over(declared)
            # The last commit has the sub-agents of earlier turns. Those of this turn are read from their journals.
            children = {call.intent.child for call in fold.intents.values() if call.intent and call.intent.child}
            below = fold.below.as_usage()
            if children:
                below += await usage_below(writer.connection, children)
            above = None if self._above is None else self._above.loaded()
            self._tally = Tally(run, limits, fold, below, above)
            writer.on_stored = self._tally.add
        return self._tally

    def loaded(self) -> Tally | None:
        return self._tally

    def changed_below(self, fold: Fold) -> Spent | None:
        """Return the usage of the sub-agents if the next commit must store it."""
        if self._tally is None or not fold.children:
            return None
        below = Spent.of(self._tally.below)
        return None if below == fold.below else below
