"""The items of a run's graph: what the node of each call says, and what a node says that stands for several.

Items have the intervals of `history/intervals.py`, from which `order.py` derives the arrows.
"""

from __future__ import annotations

import math
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise, repeat
from typing import NamedTuple

from agentbook.durable.journal.records import TERMINAL, Answer, SagaCompensated, SagaFailed
from agentbook.history.calls import PROMPT, Call
from agentbook.history.intervals import Interval, Tenure, tenures_of
from agentbook.history.processes import Handover
from agentbook.history.run_history import History
from agentbook.history.story import Moment, compensated_call
from agentbook.views import words
from agentbook.views.call_words import FAILED, LABEL_LENGTH, SHORT_VALUE, describe, is_time_limit
from agentbook.views.run_head import AT_WORK
from agentbook.views.timeline.run_timeline import Timeline
from agentbook.views.untrusted_text import sentence, visible

TaskPath = tuple[tuple[str, int], ...]
"""Identifies an asyncio task like `Call.branch`. Each cell numbers its tasks from 1, so each number comes with the name
of the outermost fan-out."""

_LISTED_NAMES = 3
_REJECTION_LENGTH = 40
_DEEPEST_TASK = 20  # tasks may start each other without end, and each level is a recursion
_TONES = ("fence", "bad", "again", "compensated", "replayed", "quiet", "input", "ok")
"""From the most notable to the least."""
_REPLAYED = "↺ from the journal"
_UNSAFE = "unsafe"
_NUMBER = re.compile(r"\d+")
_TURN_OR_REPEAT = re.compile(r"^(.*/)?\d+\.\d+(·\d+)?/|·\d+$")


@dataclass(slots=True, eq=False)
class Item:
    """A call in one process, a compensation, a fence, the start or the status of a run, or several such items.

    Attributes:
        name: what equal items have in common, by which they are counted.
        start: with `end` and `is_replay`, as in `Interval`.
        call: the call that its node opens.
        states: whatever is unusual about it, such as ``✕ failed``. A merged node names all states of its members.
        details: further lines, such as an error's message, which only a node of its own shows.
        agent: the name of the sub-agent whose calls are `inner`.
        members: the items that it stands for, if it is `merged` or has `chains`.
        task: the task that has made the call.
        parallel: identifies the `run.parallel`, `first_completed` or `as_completed` that has made a step.
        chains: the items of each task, if it stands for parallel tasks. It then has no node of its own.
    """

    kind: str
    name: str
    start: float = 0
    end: float = 0
    tone: str = "ok"
    unsafe: bool = False
    is_replay: bool = False
    call: Call | None = None
    states: tuple[str, ...] = ()
    details: Sequence[str] = ()
    agent: str = ""
    inner: Sequence[Item] = ()
    members: Sequence[Item] = ()
    task: TaskPath = ()
    parallel: str | None = None
    chains: Sequence[Sequence[Item]] = ()
    _family: str = field(default="", init=False)

    @property
    def family(self) -> str:
        """The name without the numbers that tell the steps of a loop apart: ``fetch-*``."""
        if not self._family:
            self._family = self.name if self.kind in ("model", "tool") else _NUMBER.sub("*", self.name)
        return self._family

    def mark(self, state: str, tone: str) -> None:
        self.states += (state,)
        self.tone = min(self.tone, tone, key=_TONES.index)


class TenureItems(NamedTuple):
    """The items of a `Tenure`. `frame` names its process, and is empty if no other process has taken the run over."""

    fence: Item | None
    frame: str
    items: list[Item]
    refusals: list[Item]


class Flow(NamedTuple):
    """All items of a run and its sub-agents. `lacks_starts` is as in `Tenure`."""

    start: Item
    parts: list[TenureItems]
    status: Item
    lacks_starts: bool


def flow_of(timeline: Timeline) -> Flow:
    """Read the items of a run from the story that its timeline shows."""
    root = timeline.history
    tenures = tenures_of(root, timeline.story())
    reader = _ItemReader(timeline, tenures)
    has_frames = any(handover.ended != "released" for handover in root.handovers)
    parts: list[TenureItems] = []
    for tenure in tenures:
        fence = _fence(tenure.handover, root) if tenure.handover else None
        if fence and fence.tone == "fence" and parts:
            fence.details = [*_still_running(parts[-1].items), *fence.details]
        noun = "process" if len(tenure.processes) == 1 else "processes"
        frame = f"{noun} {words.spans(tenure.processes)}" if has_frames else ""
        parts.append(
            TenureItems(fence, frame, reader.items(tenure.intervals), list(map(reader.refusal, tenure.refusals)))
        )
    fork = timeline.facts.fork
    if fork and fork.of:
        _mark_fork_point(parts, fork.of)
    start = Item("start", sentence(timeline.head.title or timeline.head.run, LABEL_LENGTH), tone="quiet")
    return Flow(start, parts, _status(timeline), any(tenure.lacks_starts for tenure in tenures))


class _ItemReader:
    def __init__(self, timeline: Timeline, tenures: list[Tenure]) -> None:
        self._timelines = {part.history: part for part in timeline.tree()}
        self._interrupted: set[Tenure] = set()  # those whose calls in flight will not end in them
        for tenure, following in pairwise(tenures):
            if following.handover and following.handover.ended != "released":
                self._interrupted.add(tenure)
        if timeline.facts.no_holder or timeline.head.status in TERMINAL:
            self._interrupted.add(tenures[-1])

    def items(self, intervals: Iterable[Interval]) -> list[Item]:
        items: list[Item] = []
        saga_ends: dict[Item, str] = {}
        for interval in intervals:
            event = interval.moment.event
            call = event.call
            if interval.moment.history not in self._timelines or (call and _is_implicit(call)):
                continue
            if call and interval.moment.history.is_quoted_by_halt(call):
                continue
            item = self._call_item(interval, call) if call else _record_item(interval.moment)
            item.start = interval.start
            item.end = interval.end
            items.append(item)
            if call is None and isinstance(event.record, SagaFailed) and event.record.saga:
                saga_ends[item] = event.record.saga
            elif call and call.saga and call.saga == call.name:
                saga_ends[item] = call.saga
        items.sort(key=lambda item: (item.start, item.end))
        if saga_ends:
            _assign_saga_ends(items, saga_ends)
        return items

    def _call_item(self, interval: Interval, call: Call) -> Item:
        event = interval.moment.event
        activity = "interrupted" if interval.tenure in self._interrupted else "running"
        if event.execution is not None:
            call = event.execution.as_call()
        described = describe(call, interval.origin, event, activity, interval.moment.failures)
        item = Item(call.kind, _name(call), call=call, unsafe=described.is_unsafe, is_replay=interval.is_replay)
        if call.branch:
            item.task = _task_path(call)
        if call.step is not None:
            item.parallel = getattr(call.events[0].record, "parallel", None)
        if interval.inner:
            item.inner = self.items(interval.inner)
        sub_agent = self._timelines[interval.moment.history].children.get(call.child or "")
        if sub_agent is not None:
            item.agent = visible(sub_agent.head.agent or call.name, LABEL_LENGTH)
        if call.kind == "input":
            item.tone = "input"

        # An ordinary call has no state, and an open question has only that of its outcome.
        is_open_question = interval.origin == "started" and call.kind == "question"
        is_folded = bool(interval.moment.failures) and not interval.is_replay  # it includes the first execution
        if interval.origin != "ran" and not (is_open_question or is_folded):
            item.mark(*described.origin)
        if described.outcome:
            item.mark(*described.outcome)
        for text, tone in described.marks:
            item.mark(text, "ok" if tone == "quiet" else tone)  # a quiet mark would dim the whole node
        _add_details(item, interval, call)
        if interval.origin == "from the journal" and interval.is_replay:
            item.tone = "replayed"  # even for an error, which is red in the process that has raised it
        if len(interval.tenure.processes) > 1 and event is call.end and not interval.is_replay:
            replayers = {number for number, later in call.origins.items() if later == "from the journal"}
            if replayers & interval.tenure.processes:  # these have no frames of their own
                item.mark(f"replayed by process {words.spans(replayers & interval.tenure.processes)}", "ok")
        return item

    def refusal(self, moment: Moment) -> Item:
        claim = moment.event.claim
        refused = next(refused for refused in self._timelines[moment.history].facts.refused if refused.claim == claim)
        process = moment.history.process_of(claim)
        assert process is not None, "the story has only the refusals of known claims"
        said = words.refusal(refused, moment.history)
        item = Item("refusal", f"process {process.number} {said.label}", moment.place, moment.place)
        if said.outcome:
            item.mark(said.outcome, "bad")
        item.mark(said.verdict, "bad")
        item.details = [words.UNRECORDED]
        return item


def _task_path(call: Call) -> TaskPath:
    fan_out = _fan_out_of(call)
    return tuple(zip(repeat(fan_out), call.branch[:_DEEPEST_TASK]))


def _fan_out_of(call: Call) -> str:
    fan_outs: list[str] = getattr(call.events[0].record, "fan_outs", None) or [""]
    return fan_outs[0]


def _assign_saga_ends(items: list[Item], saga_ends: dict[Item, str]) -> None:
    """Put a saga's completion, or its rollback and compensations, into the task of its steps. No record names it.

    A saga of the main task may also have made its steps in one task of a `gather`. So the end of a fan-out's only saga
    stays in the main task if it follows all of that fan-out's calls.
    """
    owners: dict[str, TaskPath] = {}
    busy_until: dict[str, float] = defaultdict(float)
    for item in items:
        if item.call and item.kind != "compensation" and item not in saga_ends:
            fan_out = _fan_out_of(item.call)
            busy_until[fan_out] = max(busy_until[fan_out], item.end)
            for saga in _sagas_of(item.call):
                owners[saga] = _common_ancestor(owners.get(saga, item.task), item.task)

    fan_outs = {saga: owner[0][0] for saga, owner in owners.items() if owner}
    saga_counts = Counter(fan_outs.values())
    rollbacks: dict[str, Item] = {}
    for item in items:
        saga = saga_ends.get(item, "")
        if saga in fan_outs and (saga_counts[fan_outs[saga]] > 1 or item.start < busy_until[fan_outs[saga]]):
            item.task = owners[saga]
        if item.kind == "rollback":
            rollbacks[saga] = item
        elif item.call and item.kind == "compensation":
            item.task = next((rollbacks[name].task for name in _sagas_of(item.call) if name in rollbacks), ())


def _sagas_of(call: Call) -> list[str]:
    """Return the sagas whose rollbacks cover a step, outermost first."""
    enclosing: list[str] = getattr(call.events[0].record, "within", None) or []
    return [*enclosing, call.saga] if call.saga else enclosing


def _common_ancestor(one: TaskPath, other: TaskPath) -> TaskPath:
    while one != other[: len(one)]:
        one = one[:-1]
    return one


def _is_implicit(call: Call) -> bool:
    """Return True for the run's own prompt, which is its start, and for a time limit that has not expired."""
    if call.kind == "input":
        return call.own_position == f"1.{PROMPT}"
    return is_time_limit(call) and call.end is None


def _name(call: Call) -> str:
    if call.kind == "model":
        return "model"
    if call.kind == "tool":
        return visible(call.name, LABEL_LENGTH)
    if call.kind == "input":
        return visible(call.name, LABEL_LENGTH).replace("_", "-")
    name = call.own_position
    if "/" in name or "·" in name:  # much faster than the pattern
        name = _TURN_OR_REPEAT.sub("", name)
    return words.approval(call) or visible(name, LABEL_LENGTH)


def _add_details(item: Item, interval: Interval, call: Call) -> None:
    """Add the error, the resolution or the answer with which one execution of a call has ended."""
    event = interval.moment.event
    if interval.origin == "stopped" or call.is_denied:
        return
    if isinstance(event.record, Answer) and words.approval(call) and words.decision(event.record) == "denied":
        item.details = list(filter(None, [words.denial_details(event.record)]))
    # The error of a replay is in an earlier node, and that of a sub-agent in the last node inside it.
    is_explained = interval.is_replay or (bool(item.inner) and item.inner[-1].tone == "bad")
    is_failure = event.kind in ("failed", "unknown") and not is_explained
    if event.error and call.is_rejected:
        # Its state already names the error's type, and the message is advice for the model.
        item.details = [sentence(event.error.message, _REJECTION_LENGTH)] if event.error.message else []
    elif event.error and (is_failure or interval.origin == "skipped"):
        error = words.in_short(event.error)
        item.details = [words.last_error(error) if interval.moment.failures else error]
    if interval.resolution:
        item.mark(words.resolved(interval.resolution), "bad" if interval.resolution.outcome == "failed" else "again")
    if call.kind == "question" and event.kind == "returned" and not words.approval(call):
        item.details = [f"answered {words.yes_or_no(event.value) or words.brief(event.value, SHORT_VALUE)}"]


def _record_item(moment: Moment) -> Item:
    record = moment.event.record
    if moment.handover is not None:
        return _fence(moment.handover, moment.history)
    if isinstance(record, SagaFailed):
        return Item("rollback", words.rollback(record.saga), tone="bad", details=[words.in_short(record.cause)])
    assert isinstance(record, SagaCompensated), "no other record without a call has an interval"
    call = compensated_call(moment)
    name = _name(call) if call else words.compensated(record, moment.history)
    item = Item("compensation", f"↩ compensate {name}", tone="compensated", call=call)
    if record.error:
        item.mark(*FAILED)
        item.details = [words.in_short(record.error)]
    if record.partial:
        item.mark(words.PARTLY_COMPENSATED, "bad")
    if record.skipped:
        item.mark("∅ skipped", "quiet")
    return item


def _fence(handover: Handover, history: History) -> Item:
    seq = handover.claim.seq
    item = Item("fence", words.fence(handover, history), seq, seq, tone="fence")
    if handover.ended == "released":
        item.tone = "quiet"
        item.details = [f"process {handover.before.number} had released the run"]
    elif handover.ended == "abandoned":
        item.mark(f"attempt {handover.fenced.attempt} was abandoned", "fence")
    elif not handover.is_takeover:
        item.mark(f"process {handover.after.number} claimed again", "fence")
    if handover.ended == "lost":
        item.details = [words.unrecorded_work(handover)]
    return item


def _still_running(fenced: list[Item]) -> list[str]:
    """Name the calls that were in flight at a fence. It stops only writes, and a lost process need not be dead."""
    calls = [item for item in with_inner(fenced) if item.end == math.inf and item.kind in ("model", "tool", "step")]
    names = [item.name for item in calls if not (item.call and item.call.child)]
    return [f"{words.counted(names, _LISTED_NAMES)} may still be running"] if names else []


def _mark_fork_point(parts: list[TenureItems], original: str) -> None:
    for part in parts:
        for item in part.items:
            if item.call and item.kind != "input" and not item.call.is_copied:
                item.details = [*item.details, f"the fork leaves {visible(original, 20)} here"]
                return


def _status(timeline: Timeline) -> Item:
    head = timeline.head
    item = Item("status", head.word, tone="bad" if head.status in ("failed", "aborted", "halted") else "quiet")
    if head.status not in AT_WORK:
        item.start = math.inf  # which makes it the newest node
    if timeline.facts.cause:
        item.details = [sentence(timeline.facts.cause, LABEL_LENGTH)]
    if head.check:
        item.mark(head.check, "again")
    if timeline.facts.step.unjournaled:
        item.mark("not journaled", "quiet")
    return item


def notability(item: Item) -> tuple[int, bool]:
    """Return a key that sorts the items first which a reader would least like to miss."""
    return _TONES.index(item.tone), not item.unsafe


def merged(items: Sequence[Item]) -> Item:
    """Return one item for several. Its interval covers all of theirs, so its arrows are true of each."""
    if len(items) == 1:
        return items[0]
    members = [member for item in items for member in item.members or [item]]
    covered = list(with_inner(members))
    notable = min(covered, key=notability)
    is_trouble = notable.tone in ("fence", "bad", "again")
    is_replay = all(member.is_replay for member in members)
    return Item(
        kind=members[0].kind if len({member.kind for member in members}) == 1 else "calls",
        name=members[0].name,
        start=min(item.start for item in items),
        end=max(item.end for item in items),
        tone=notable.tone if is_trouble or all(item.tone == notable.tone for item in members) else "ok",
        unsafe=not is_replay and any(item.unsafe for item in covered),
        is_replay=is_replay,
        call=notable.call,
        members=members,
    )


def with_inner(items: Iterable[Item]) -> Iterator[Item]:
    """Yield items, and those inside them at every depth."""
    for item in items:
        yield item
        if item.inner:
            yield from with_inner(item.inner)


def label_of(item: Item, *, by_name: bool = False) -> list[str]:
    """Return the lines of an item's node. `by_name` leaves out positions and arguments, as a folded graph does."""
    members = item.members
    if not members:
        return [item.name if by_name else _title(item), *item.states, *item.details]
    if item.is_replay:
        # The frame of the process that ran these calls shows which of them are unsafe.
        lines = [f"↺ {words.plural(len(members), 'call')} from the journal"]
        for state, names in _names_by_state(with_inner(members)).items():
            if state not in (_UNSAFE, _REPLAYED):
                lines.append(f"{state}: {_listed(names)}")
        return [*lines, *item.details]

    lines = _counted_names(members)
    has_one_name = len({member.name for member in members}) == 1
    border_suffices = len(lines) == 1 and all(member.unsafe for member in members)
    if has_one_name and not by_name:
        lines[0] = f"{_range_of(members)} {lines[0]}".strip()
    for state, names in _names_by_state(members).items():
        if state != _UNSAFE or not border_suffices:
            lines.append(f"{state} ×{len(names):,}" if has_one_name else f"{state}: {_listed(names)}")
    inside = [inner for member in members for inner in with_inner(member.inner)]
    lines += [f"{state} inside: {_listed(names)}" for state, names in _names_by_state(inside).items()]
    return [*lines, *item.details]


def _title(item: Item) -> str:
    call = item.call
    if call is None:
        return item.name
    if item.kind != "compensation":
        return describe(call).short_label
    position = visible(call.position, LABEL_LENGTH)
    return f"↩ compensate {position} {_name(call)}" if call.kind == "tool" else f"↩ compensate {position}"


def _listed(names: list[str]) -> str:
    """List all names if they are few, and otherwise count their families."""
    if len(set(names)) > words.NAMES_OF_TROUBLE:
        names = [_NUMBER.sub("*", name) for name in names]
    return words.counted(names, words.NAMES_OF_TROUBLE)


def _counted_names(items: Sequence[Item]) -> list[str]:
    names = Counter(item.name for item in items)
    if len(names) > _LISTED_NAMES:
        names = Counter(item.family for item in items)
    lines = [name if count == 1 else f"{name} ×{count:,}" for name, count in names.most_common(_LISTED_NAMES)]
    if len(names) > _LISTED_NAMES:
        lines.append(f"and {words.plural(len(names) - _LISTED_NAMES, 'other name')}")
    if len(names) > 1:
        lines.insert(0, words.plural(len(items), "call"))
    return lines


def _range_of(items: Sequence[Item]) -> str:
    """Return the first and the last position of some tool calls, such as ``2.1–2.5``."""
    first = items[0].call
    last = items[-1].call
    if first is None or last is None or items[0].kind != "tool":
        return ""
    return f"{visible(first.position, LABEL_LENGTH)}–{visible(last.position.rpartition('/')[2])}"


def _names_by_state(items: Iterable[Item]) -> dict[str, list[str]]:
    names: dict[str, list[str]] = defaultdict(list)
    for item in items:
        for state in item.states:
            names[state].append(item.name)
        if item.unsafe:
            names[_UNSAFE].append(item.name)
    return names
