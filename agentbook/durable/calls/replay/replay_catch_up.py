"""The rule that a replay catches up before any unsafe call starts (internals/calls.md, Changed code).

**While the journal holds an unsafe call that this execution has not matched, no unsafe call starts**: the new call
might be the same work under another name, with other arguments, or in another task. The gate makes the call wait, and
halts the run if the replay does not catch up.

A cell is only part of a program. Its new step waits only for recorded steps with the same name, or the same function
and arguments, and for those that started while the cell was waiting for a call that it has now made again.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from operator import attrgetter
from typing import Protocol

from agentbook.durable.calls.code_modes import CodeMode
from agentbook.durable.calls.effect_naming import Effect
from agentbook.durable.calls.replay.code_tasks import CodeTask
from agentbook.durable.calls.step_identity import identity
from agentbook.durable.calls.step_roles import WithRole
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.fold import Facts, Fold, NamedStep
from agentbook.durable.journal.records import Replay, Resolution, StepAttempt, StepError

_SEQ = attrgetter("seq")


class StepLike(Protocol):
    """The part of a `StepCall` that the rules of replay read."""

    @property
    def name(self) -> str: ...
    @property
    def asked(self) -> str: ...
    @property
    def function(self) -> Callable[..., object]: ...
    @property
    def digest(self) -> str: ...
    @property
    def replay(self) -> Replay: ...
    @property
    def effect(self) -> Effect | None: ...
    @property
    def sagas(self) -> tuple[str, ...]: ...
    @property
    def described(self) -> WithRole[..., object] | None: ...
    @property
    def attached(self) -> bool: ...
    @property
    def caller(self) -> CodeTask | None: ...


class UnmatchedCalls:
    """The started unsafe steps of the current turn that one execution has not matched, by name in the journal."""

    __slots__ = ("_index", "_matched", "_mode", "_started", "_unknown")

    def __init__(self, facts: Facts, steps: Mapping[str, NamedStep], turn: int, mode: CodeMode) -> None:
        markers = sorted((step.marker for step in steps.values() if step.marker), key=_SEQ)
        self._mode = mode
        self._started = {
            marker.name: marker for marker in markers if marker.iteration == turn and _counts(facts, marker.name)
        }
        # These three serve cells, which wait only for related steps.
        self._unknown = [name for name in self._started if steps[name].outcome_unknown]
        self._matched: set[str | None] = set()
        self._index: _CellIndex | None = None

    def __len__(self) -> int:
        return len(self._started)

    def __iter__(self) -> Iterator[str]:
        return iter(self._started)

    def match(self, name: str) -> None:
        self._started.pop(name, None)
        if self._mode.runs_in_blocks and self._started:
            self._matched.add(name)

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
        """Return whether an unmatched step started before sequence `seq` and, in a cell, after sequence `first`."""
        after = (first or seq) if self._mode.runs_in_blocks else 0
        markers = self._started.values()
        for marker in markers:
            if marker.seq > after or marker.beside in self._matched:
                return marker.seq < seq
        return False

    def was_unsafe(self, facts: Facts, call: StepLike) -> bool:
        """Return whether a new safe step has the name of an unmatched unsafe one.

        A deploy may have added the idempotency key that makes the step safe, and the recorded call had none. A cell is
        exempt: there the user has just declared that very step safe.
        """
        if not self._started or self._mode.accepts_edits or call.name in facts.steps or call.described is not None:
            return False
        return any(facts.steps[name].asked == call.asked for name in self._started)

    def relevant_to(
        self, writer: Writer, name: str, call: StepLike | None, first: int | None = None
    ) -> Iterator[StepAttempt]:
        """Yield the steps that an unsafe call, or the end of the code, must wait for, unless it is declared ``added``.

        `name` and `call` are as for `ReplayCheck`. `first` is the sequence of the first replayed record.
        """
        if not self._started:
            return
        facts = writer.fold.facts
        is_retry = call is not None and any(call.name in override.steps for override in facts.rulings)
        markers = self._related(facts, call, first) if self._mode.runs_in_blocks and call else self._started.values()
        for marker in markers:
            if (not name or is_retry) and facts.follows_retried_error(marker):
                continue  # it followed an error that the user has retried: the code may take another path now
            is_yet_to_come = facts.code_changed < marker.seq and name != (marker.asked or marker.name)
            if name and call is None and marker.attempt != writer.place.attempt and is_yet_to_come:
                continue  # a new attempt asks the model again, whose tool calls may differ
            if _counts(facts, marker.name):
                yield marker

    def _related(self, facts: Facts, call: StepLike, first: int | None) -> list[StepAttempt]:
        """Return the unmatched steps that a cell's new call may repeat or replace, in order."""
        if self._index is None or self._index.overrides != len(facts.rulings):
            self._index = _CellIndex(facts, self._started.values())
        names = self._index.alike(call, first) | self._index.started_beside(self._matched)
        failed_at = self._index.first_error(call.asked)
        if failed_at is not None:
            # Any later call may have been the fallback for the failed step, even in another cell.
            names.update(name for name, marker in self._started.items() if marker.seq > failed_at)
        for failed, succeeded in self._index.outages(self._matched):
            names.update(name for name, marker in self._started.items() if failed < marker.seq < succeeded)
        return sorted((self._started[name] for name in names if name in self._started), key=_SEQ)


class _CellIndex:
    """Finds the steps that are related to a cell's call, without reading all the steps of the run for each call."""

    def __init__(self, facts: Facts, markers: Iterable[StepAttempt]) -> None:
        self.overrides = len(facts.rulings)  # another override may rename a step, which makes the index stale
        # The user edits a step's arguments or its name, and runs the cell again.
        self._by_feature: defaultdict[object, list[StepAttempt]] = defaultdict(list)
        # `asyncio.wait([quote], timeout=1)` chose the list price, and a rerun gets the quote at once.
        self._beside: defaultdict[str | None, list[str]] = defaultdict(list)
        # A charge failed, the next cell sent an invoice, and the user runs the first cell again.
        self._failed: defaultdict[str, list[NamedStep]] = defaultdict(list)
        # The same for a safe step, which has succeeded since.
        self._failed_reads: list[NamedStep] = []
        for marker in markers:
            step = facts.steps[marker.name]
            features: set[object] = {step.asked, marker.asked or marker.name, step.work}
            if marker.role is not None:
                features.add(("tool", marker.role.name))
            for feature in features:
                self._by_feature[feature].append(marker)
            self._beside[marker.beside].append(marker.name)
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

    def started_beside(self, calls: set[str | None]) -> set[str]:
        """Return the steps that started while the cell was waiting for one of `calls`."""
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


def may_have_effect(facts: Facts, name: str) -> bool:
    """Return False if an unsafe step is known to have failed, not to have started, or to have been compensated."""
    step = facts.steps.get(name)
    if step is None or step.marker is None or step.marker.read_only or not step.may_have_started:
        return False
    if facts.is_compensated(step.marker.seq):
        return False
    if any(entry.ruling == "undone" and entry.was == name for entry in facts.rulings):
        return False
    if isinstance(step.final_record, Resolution):
        return step.final_record.outcome != "failed"
    # An agent or an adapter's tool may have done part of its work before it raised.
    return step.value is not None or step.outcome_unknown or bool(step.marker.child or step.marker.role)


def _was_received(error: StepError) -> bool:
    return error.outcome == "failed" or error.raised is not None


def _counts(facts: Facts, name: str) -> bool:
    if facts.escaped:
        marker = facts.steps[name].marker
        if marker and facts.is_superseded(marker):
            return False
    return not facts.is_removed(name) and may_have_effect(facts, name)


def _features(call: StepLike) -> list[object]:
    """Return the keys under which `_CellIndex` has the steps that a call may be."""
    role = call.described.role if call.described else None
    if role and role.kind != "tool":
        return []
    if role and call.attached:
        return [("tool", role.name)]
    return [call.asked, (call.digest, identity(call.function))]
