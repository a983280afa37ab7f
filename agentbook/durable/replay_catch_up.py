"""The rule that a replay catches up before any unsafe call starts (durable/README.md, Changed code).

**While the journal holds an unsafe call that this execution has not matched, no unsafe call starts**: the new call
might be the same work under another name, with other arguments, or in another task. The gate makes the call wait, and
halts the run if the replay does not catch up.

A cell is only part of a program, and never matches the calls of other cells. So in a cell only related calls count,
and those on a branch that the cell may have left: it has now made again a call that it was waiting for when they
started (`StepAttempt.beside`), or that it had given up (`StepAttempt.instead_of`), or it has received the result of a
safe step that had failed when they started.
"""

from __future__ import annotations

import re
from collections.abc import Hashable, Iterator, Mapping

from agentbook.durable.step_functions import StepCall, identity
from agentbook.journal.fenced_writer import Writer
from agentbook.journal.fold import Facts, NamedStep
from agentbook.journal.records import Resolution, Role, StepAttempt, StepError

_REPETITION = re.compile(r"·\d+")
_TOOL_CALL = re.compile(r".*?-\d+(r\d+)?\.\d+(?=/|$)")
"""Matches the name of an adapter's step up to its outermost tool call: the calls of nested agents belong to it."""


class UnmatchedCalls:
    """The started unsafe steps of the current turn that one execution has not matched, by name in the journal.

    Attributes:
        given_up: the names, in the code, of the calls that the execution has cancelled and of its agents that raised.
    """

    __slots__ = ("_asked", "_failed", "_in_cell", "_matched", "_started", "given_up")

    def __init__(self, facts: Facts, steps: Mapping[str, NamedStep], turn: int, *, in_cell: bool) -> None:
        failed = {step.error.seq: step for step in steps.values() if in_cell and step.error is not None}
        started = [
            (name, marker, _recorded_relations(step, failed) if in_cell else ())
            for name, step in steps.items()
            if (marker := step.marker) is not None and marker.iteration == turn and _counts(facts, name)
        ]
        started.sort(key=lambda entry: entry[1].seq)
        self._in_cell = in_cell
        self._failed = tuple(step.error.name for step in failed.values() if step.error and step.marker is None)
        self._matched: dict[str | None, None] = {}
        self._asked: set[str] = set()
        self.given_up: frozenset[str] = frozenset()
        self._started = {name: (marker, relations) for name, marker, relations in started}

    def __len__(self) -> int:
        return len(self._started)

    def __contains__(self, name: str) -> bool:
        return name in self._started

    def match(self, name: str) -> None:
        self._started.pop(name, None)
        if self._in_cell and self._started:
            self._matched[name] = None
            self._asked.add(_REPETITION.sub("", name))

    def give_up(self, name: str) -> None:
        """Note that the code continues without the result of a call. `name` is the call's name in the journal."""
        self.given_up |= {_REPETITION.sub("", name)}

    def any_between(self, first: int | None, seq: int) -> bool:
        """Return whether an unmatched step started before sequence `seq` and, in a cell, after sequence `first`."""
        after = (first or seq) if self._in_cell else 0
        markers = (marker for marker, _ in self._started.values())
        return next((each.seq for each in markers if each.seq > after or each.beside in self._matched), seq) < seq

    def was_unsafe(self, facts: Facts, call: StepCall) -> bool:
        """Return whether a new safe step has the name of an unmatched unsafe one.

        A deploy may have added the idempotency key that makes the step safe, and the recorded call had none. A cell is
        exempt: there the user has just declared that very step safe.
        """
        if not self._started or self._in_cell or call.name in facts.steps or call.described is not None:
            return False
        return any(facts.steps[name].asked == call.asked for name in self._started)

    def relevant_to(self, writer: Writer, name: str, call: StepCall | None, first: int | None) -> Iterator[StepAttempt]:
        """Yield the steps that an unsafe call, or the end of the code, must wait for, unless it is declared ``added``.

        `name` and `call` are as for `CodeExecution.replay_state`. `first` is the sequence of the first replayed record.
        """
        if not self._started:
            return
        facts = writer.fold.facts
        after, related, failed_at = 0, None, writer.fold.upto
        is_retry = call is not None and any(r.ruling == "retried" and r.name == call.name for r in facts.rulings)
        if self._in_cell and call is not None:
            role = call.described and call.described.role
            related = _relations(call.asked, call.digest, identity(call.function), call.metadata.get("work"), role)
            related.add(("renamed", identity(call.function)))
            if (role and role.form) or (call.agent and call.agent.read_only):
                # Until the block has replayed something, this is a new message to the agent and not a replay.
                after = first or writer.fold.upto
            elif (step := facts.steps.get(call.name)) and step.error and _was_received(step.error):
                failed_at = step.error.seq  # any later call may have been its fallback, even in another cell
        made_again = self._asked - self.given_up if related else set[str]()
        outages = [_outage(facts.steps[each]) for each in self._failed if each in self._matched] if related else ()
        for recorded, (marker, relations) in self._started.items():
            is_related = related is None or not related.isdisjoint(relations) or marker.seq > failed_at
            is_other_branch = marker.beside in self._matched or not made_again.isdisjoint(marker.instead_of or ())
            is_other_branch |= any(marker.seq in outage for outage in outages)
            if (marker.seq <= after or not is_related) and not is_other_branch:
                continue
            if (not name or is_retry) and not facts.retried.isdisjoint(marker.after):
                continue  # it followed an error that the user has retried: the code may take another path now
            is_yet_to_come = facts.code_changed < marker.seq and name != (marker.asked or marker.name)
            if name and call is None and marker.attempt != writer.place.attempt and is_yet_to_come:
                continue  # a new attempt asks the model again, whose tool calls may differ
            if _counts(facts, recorded):
                yield marker


def has_effects(facts: Facts) -> bool:
    """Return whether any unsafe step of a run may have taken effect. A prompt has none, nor has a call that raised."""
    for name, step in list(facts.steps.items()):
        if step.marker is None or (step.marker.replay == "safe" and not step.marker.child):
            continue
        has_failed = step.error and step.error.outcome != "unknown" and not (step.error.partial or step.final_record)
        if not (step.invokes_adapter or has_failed) and may_have_effect(facts, name):
            return True
    return False


def may_have_effect(facts: Facts, name: str) -> bool:
    """Return False if an unsafe step is known to have failed, not to have started, or to have been compensated."""
    step = facts.steps.get(name)
    if step is None or step.marker is None or not step.may_have_started:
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


def _outage(step: NamedStep) -> range:
    """Return the sequences between the first error of a safe step and its result; none while it has no result."""
    return range(step.error.first or step.error.seq, step.value.seq) if step.error and step.value else range(0)


def _counts(facts: Facts, name: str) -> bool:
    return not facts.is_removed(name) and may_have_effect(facts, name)


def _recorded_relations(step: NamedStep, failed: Mapping[int, NamedStep]) -> set[Hashable]:
    """Return the `_relations` of a recorded step, and of the failed steps for which it may have been a fallback."""
    assert step.marker is not None, "it was started"
    relations: set[Hashable] = set()
    for related in (step, *(failed[seq] for seq in step.marker.after if seq in failed)):
        if related.marker is not None:
            relations |= _relations(
                related.asked, related.args, related.marker.function, related.marker.work, related.marker.role
            )
            if related.renamed is not None:  # its arguments may have changed, so any may be the same work
                first = related.marker
                relations |= {("name", first.asked or first.name), ("renamed", first.function)}
    return relations


def _relations(name: str, digest: str | None, function: str | None, work: object, role: Role | None) -> set[Hashable]:
    """Return the keys by which a cell's calls are compared. Two calls that share a key may be the same work."""
    if role is not None and role.form:
        same_tool = "agent and tool", _REPETITION.sub("", name.rpartition("/")[0]), role.name
        return {same_tool, ("within a tool call", outer[0] if (outer := _TOOL_CALL.match(name)) else name)}
    if role is not None and role.kind != "tool":
        return set()  # an adapter's marker for a prompt, which has no effect of its own
    return {("name", name), ("function and arguments", function, digest), ("code and arguments", work or name)}
