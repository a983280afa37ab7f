"""Which recorded steps a block must match before an unsafe call starts (see `replay_catch_up.py`).

A block is only part of a program. Its new step waits only for recorded steps with the same name, or the same function
and arguments, for those that started while the block was waiting for a call that it has now made again, and for the
block's own steps if it was edited (`own_steps.py`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping

from agentbook.blocks.own_steps import OwnSteps
from agentbook.durable.calls.named.step_tasks import InFlightStep
from agentbook.durable.calls.replay.replay_catch_up import StepLike, UnmatchedCalls
from agentbook.durable.calls.step_identity import identity
from agentbook.durable.journal.fold import Facts, Fold, NamedStep
from agentbook.durable.journal.records import StepAttempt, StepError

_ANY_AGENT = object()
"""Relates `run.agent`, under any name, to the agents without an id that version 0.1.0 has recorded."""


class UnmatchedInBlock(UnmatchedCalls):
    """The started unsafe steps that one block has not matched.

    Attributes:
        own: set for a `book.run` block. `book.once` and `journaled` have no steps that the user writes in a block.
        left_running: the safe steps that an interrupted block has left running, which have no record yet.
    """

    def __init__(self, facts: Facts, steps: Mapping[str, NamedStep], turn: int) -> None:
        super().__init__(facts, steps, turn)
        self.own: OwnSteps | None = None
        self.left_running: dict[str, InFlightStep] = {}
        self._unknown = [name for name in self._started if steps[name].outcome_unknown]
        self._matched: set[str | None] = set()
        self._index: _BlockIndex | None = None

    def match(self, name: str) -> None:
        super().match(name)
        self.left_running.pop(name, None)
        if self._started:
            self._matched.add(name)

    def note_ended(self, facts: Facts) -> None:
        """Count the steps of `left_running` that have ended as effects."""
        ended = [name for name, running in self.left_running.items() if running.outcome is not None]
        for name in ended:
            del self.left_running[name]
            start = facts.steps[name].effect_start if name in facts.steps else None
            if start is not None:
                self._started[name] = start
                self._index = None

    def was_unsafe(self, facts: Facts, call: StepLike) -> bool:
        return False  # the user has just declared that very step safe

    def unresolved(self, fold: Fold) -> str | None:
        """Return a step of another block that has halted the run. A model is told about its own calls instead."""
        for name in self._unknown:
            step = fold.facts.steps[name]
            marker = step.marker
            if marker is None or name not in self._started or not step.outcome_unknown or step.interruption:
                continue
            is_in_flight = step.error is None and marker.claim == fold.fence
            halts = marker.role is None or marker.role.on_unknown in (None, "halt")
            if halts and not is_in_flight:
                return name
        return None

    def any_between(self, first: int | None, seq: int) -> bool:
        """Return whether an unmatched step started before sequence `seq` and after sequence `first`."""
        after = first or seq
        for marker in self._started.values():
            if marker.seq > after or marker.beside in self._matched:
                return marker.seq < seq
        return False

    def _related(self, facts: Facts, call: StepLike | None, first: int | None) -> Iterable[StepAttempt]:
        """Return the unmatched steps that a block's new call may repeat or replace, in order."""
        if call is None:
            return self._started.values()
        if self._index is None or self._index.overrides != len(facts.rulings):
            self._index = _BlockIndex(facts, self._started.values())
        names = self._index.alike(call, first) | self._index.started_beside(self._matched)
        if self.own is not None:
            names.update(self.own.dropped(facts, call, self._started))
            names.update(self._index.safe_effects(call.digest, self.own.function_of(call)))
        failed_at = self._index.first_error(call.asked)
        if failed_at is not None:
            # Any later call may have been the fallback for the failed step, even in another block.
            names.update(name for name, marker in self._started.items() if marker.seq > failed_at)
        for failed, succeeded in self._index.outages(self._matched):
            names.update(name for name, marker in self._started.items() if failed < marker.seq < succeeded)
        return sorted((self._started[name] for name in names if name in self._started), key=lambda marker: marker.seq)


class _BlockIndex:
    """Finds the steps that are related to a block's call, without reading all the steps of the run for each call."""

    def __init__(self, facts: Facts, markers: Iterable[StepAttempt]) -> None:
        self.overrides = len(facts.rulings)  # another override may rename a step, which makes the index stale
        # The user edits a step's arguments or its name, and runs the block again.
        self._by_feature: defaultdict[object, list[StepAttempt]] = defaultdict(list)
        # `asyncio.wait([quote], timeout=1)` chose the list price, and a rerun gets the quote at once.
        self._beside: defaultdict[str | None, list[str]] = defaultdict(list)
        # A charge failed, the next block sent an invoice, and the user runs the first block again.
        self._failed: defaultdict[str, list[NamedStep]] = defaultdict(list)
        # The same for a safe step, which has succeeded since.
        self._failed_reads: list[NamedStep] = []
        for marker in markers:
            step = facts.steps[marker.name]
            features: set[object] = {step.asked, marker.asked or marker.name, step.work}
            if marker.role is not None:
                features.add(("tool", marker.role.name))
            if step.invokes_adapter:
                features.add(_ANY_AGENT)
            if marker.is_effect and marker.block is not None:
                features.add((marker.args, marker.block.function))
            for feature in features:
                self._by_feature[feature].append(marker)
            # A block that gets a reservation from the journal must also reach the step that has released it.
            self._beside[marker.cleans_up_after or marker.beside].append(marker.name)
        for step in facts.steps.values():
            if step.error is not None:
                self._failed[step.asked].append(step)
                if step.marker is None and step.error.seq not in facts.pinned_errors:
                    self._failed_reads.append(step)

    def alike(self, call: StepLike, first: int | None) -> set[str]:
        """Return the steps that a new call may be. An adapter's call is new until the block has replayed one."""
        markers: list[StepAttempt] = []
        for feature in _features(call):
            markers.extend(self._by_feature.get(feature, ()))
        if call.attached:
            markers = [marker for marker in markers if first and marker.seq > first]
        return {marker.name for marker in markers}

    def safe_effects(self, digest: str, function: str) -> list[str]:
        """Return the safe effects with these arguments. They store their function only as `BlockSite.function`."""
        return [marker.name for marker in self._by_feature.get((digest, function), ())]

    def started_beside(self, calls: set[str | None]) -> set[str]:
        """Return the steps that started while the block was waiting for one of `calls`."""
        started: set[str] = set()
        for awaited, names in self._beside.items():
            if awaited in calls:
                started.update(names)
        return started

    def outages(self, calls: set[str | None]) -> Iterator[tuple[int, int]]:
        """Yield the sequences of the error and the later value of each safe step in `calls` that was retried."""
        for step in self._failed_reads:
            if step.error and step.value and step.value.name in calls:
                yield step.error.seq, step.value.seq

    def first_error(self, asked: str) -> int | None:
        """Return the sequence of the first error that the code has received from a step with this name."""
        errors = (step.error for step in self._failed.get(asked, ()))
        return min((error.seq for error in errors if error and _was_received(error)), default=None)


def _was_received(error: StepError) -> bool:
    return error.outcome == "failed" or error.raised is not None


def _features(call: StepLike) -> list[object]:
    """Return the keys under which `_BlockIndex` has the steps that a call may be."""
    role = call.described.role if call.described else None
    if role and role.kind != "tool":
        return []
    if role and call.attached:
        return [("tool", role.name)]
    features: list[object] = [call.asked, (call.digest, identity(call.function))]
    return [*features, _ANY_AGENT] if call.agent else features
