"""The control flow of a run: which calls followed each other, and which ran side by side.

A `Flow` is a sequence of stages. A stage is one `Item`, or a `Fan` of concurrent flows.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from agentbook.durable.journal.records import SagaCompensated, SagaFailed
from agentbook.history.calls import PROMPT, Call
from agentbook.history.positions import without_approval
from agentbook.history.run_history import History
from agentbook.history.story import Moment, compensated_call, story_of
from agentbook.views import words
from agentbook.views.timeline.run_timeline import Timeline
from agentbook.views.untrusted_text import sentence, visible
from agentbook.views.values import written

LABEL_LENGTH = 60


@dataclass(slots=True, eq=False)
class Item:
    """A call, the start of a rollback, or a compensation.

    Attributes:
        name: what equal items have in common, by which they are counted.
        states: what is unusual about the item, such as ``failed``.
        crossings: the label and the tone of each fence or fork point that lies just before the item.
        agent: the name of the sub-agent whose calls are `inner`. It has `returned` once it has answered.
    """

    kind: str
    name: str
    title: str
    detail: str = ""
    states: list[str] = field(default_factory=list[str])
    tone: str = "ok"
    unsafe: bool = False
    position: str | None = None
    crossings: dict[str, str] = field(default_factory=dict[str, str])
    agent: str = ""
    inner: Flow = ()
    returned: bool = False

    @property
    def family(self) -> str:
        """The name without the numbers that tell the steps of a loop apart: ``fetch-*``."""
        if self.kind == "tool":
            return self.name
        return re.sub(r"\d+", "*", self.name)


class Fan(NamedTuple):
    lanes: list[Flow]


Flow = Sequence[Item | Fan]


class _Branch(NamedTuple):
    """Identifies a fan-out, and one of its lanes."""

    fan: object
    lane: object


class _Placed(NamedTuple):
    """An item, the nested lanes that it is in, and the sequences of its first record and its outcome."""

    item: Item
    path: tuple[_Branch, ...]
    start: int
    end: int


def items_in(flow: Flow) -> Iterator[Item]:
    """Yield the items of all lanes, without those of sub-agents."""
    for stage in flow:
        if isinstance(stage, Item):
            yield stage
            continue
        for lane in stage.lanes:
            yield from items_in(lane)


def flow_of(timeline: Timeline) -> Flow:
    """Return the flow of a run and its sub-agents. The last item is the run's status."""
    return _Reader(timeline).read()


class _Reader:
    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self._parts = {part.history: part for part in timeline.tree()}
        self._outer: list[_Placed] = []
        self._inner: dict[Item, list[_Placed]] = {}
        self._below: dict[Call | None, list[_Placed]] = {None: self._outer}

    def read(self) -> Flow:
        root = self._timeline.history
        crossings: dict[str, str] = {}
        fork = self._timeline.facts.fork
        original = fork.of if fork else None
        for moment in story_of(root):
            if moment.handover and moment.handover.is_takeover:
                crossings[f"fence: process {moment.handover.after.number}"] = "bad"
            item = self._add(moment) if moment.history in self._parts else None
            if item is None or item.kind == "input":
                continue
            if original and moment.call and moment.history is root and not moment.call.is_copied:
                crossings[f"fork: leaves {visible(original, 20)}"] = "replayed"
                original = None
            item.crossings = crossings
            crossings = {}
        for item, placed in self._inner.items():
            item.inner = _arrange(placed, 0)
        end = _status(self._timeline)
        end.crossings = crossings
        return [*_arrange(self._outer, 0), end]

    def _add(self, moment: Moment) -> Item | None:
        siblings = self._below[moment.under]
        call = moment.call
        seq = moment.event.seq
        if call is None:
            item = _rollback_item(moment)
            if item is not None:
                siblings.append(_Placed(item, (), seq, seq))
            return item
        self._below[call] = siblings  # only a sub-agent has a frame
        if call.kind == "input" and call.own_position.endswith(f".{PROMPT}"):
            return None
        part = self._parts[moment.history]
        item = _call_item(call, no_holder=part.facts.no_holder)
        end = next((outcome.seq for outcome in call.events if outcome.is_outcome), seq)
        if call.kind == "tool" and call.origin == "started":
            end = moment.history.events[-1].seq
        siblings.append(_Placed(item, _path(call, moment.history), seq, end))
        sub_agent = part.children.get(call.child or "")
        if sub_agent is not None:
            item.agent = visible(sub_agent.head.agent or call.name, LABEL_LENGTH)
            item.returned = call.status == "completed"
            self._below[call] = self._inner[item] = []
        return item


def _rollback_item(moment: Moment) -> Item | None:
    record = moment.event.record
    if isinstance(record, SagaFailed):
        cause = sentence(f"{record.cause.type}: {record.cause.message}", LABEL_LENGTH)
        return Item("rollback", "rollback", "rollback", cause, tone="bad")
    call = compensated_call(moment)
    if call is None or not isinstance(record, SagaCompensated):
        return None
    undone = _call_item(call)
    flags = {"failed": record.error, "partial": record.partial, "skipped": record.skipped}
    return Item(
        "compensation",
        f"compensate {undone.name}",
        f"compensate {undone.title}",
        states=[state for state, applies in flags.items() if applies],
        tone="bad" if record.error else "compensated",
        position=undone.position,
    )


def _path(call: Call, history: History) -> tuple[_Branch, ...]:
    outer = _path(call.within, history) if call.within else ()
    position = call.own_position
    is_approval = call.kind == "question" and position != without_approval(position)
    if is_approval:
        position = without_approval(position)
        approved = history.call_at(position)
        if approved is not None:
            return _path(approved, history)
    if call.kind == "tool" or is_approval:
        # The tools of one reply fan out. Those that code calls directly do so only if they overlap.
        reply = position.rpartition(".")[0], call.attempt
        fan = reply if call.call_id or is_approval else position
        return *outer, _Branch(fan, position)
    if call.kind == "model" and position != call.step:
        return outer  # the tasks in which a library makes its requests are not the user's
    return *outer, *_task_branches(call)


def _task_branches(call: Call) -> Iterator[_Branch]:
    """Yield a lane for each asyncio task around a call, and one for its place in `run.parallel`."""
    record = call.events[0].record
    fan_outs: Sequence[str] = getattr(record, "fan_outs", None) or ()
    yield from map(_Branch, fan_outs, getattr(record, "branch", ()))
    group = getattr(record, "parallel", None)
    if group is not None:
        yield _Branch(group, call.own_position)


def _arrange(placed: Sequence[_Placed], depth: int) -> Flow:
    """Arrange the items of one lane. Whatever starts before a fan-out has ended runs beside it."""
    ends: dict[object, int] = {}
    last_members: dict[object, int] = {}  # safe steps may share a record, and so a sequence
    for index, member in enumerate(placed):
        if depth < len(member.path):
            fan = member.path[depth].fan
            ends[fan] = max(member.end, ends.get(fan, 0))
            last_members[fan] = index
    if not ends:
        return [member.item for member in placed]

    stages: list[dict[_Branch | None, list[_Placed]]] = []
    end = last_member = -1
    for index, member in enumerate(placed):
        if index > last_member and member.start >= end:
            stages.append({})
        branch = member.path[depth] if depth < len(member.path) else None
        stages[-1].setdefault(branch, []).append(member)
        if branch is not None:
            end = max(end, ends[branch.fan])
            last_member = max(last_member, last_members[branch.fan])

    flow: list[Item | Fan] = []
    for stage in stages:
        lanes = [_arrange(members, depth + 1) for members in stage.values()]
        if len(lanes) == 1:
            flow += lanes[0]
        else:
            flow.append(Fan(lanes))
    return flow


def _call_item(call: Call, *, no_holder: bool = False) -> Item:
    if call.kind == "input":
        mode = call.own_position if call.name == PROMPT else call.name.replace("_", "-")
        name = visible(mode, LABEL_LENGTH)
        title = sentence(f"{name}: {_message(call)}", LABEL_LENGTH)
        return Item("input", name, title, tone="input", position=call.position)

    title = visible(call.position, LABEL_LENGTH)
    approval = words.approval(call)
    if approval:
        name = title = approval
    elif call.kind in ("model", "tool"):
        name = "model" if call.kind == "model" else visible(call.name, LABEL_LENGTH)
        title = f"{title} {name}"
    else:
        without_turn = re.sub(r"^(.*/)?\d+\.\d+(·\d+)?/|·\d+$", "", call.own_position)
        name = visible(without_turn, LABEL_LENGTH)
    origin = call.origin
    if no_holder and origin == "started" and call.kind not in ("question", "sleep"):
        origin = "interrupted"
    word = words.ORIGINS[origin]
    item = Item(call.kind, name, title, tone=word.tone, unsafe=call.replay == "unsafe", position=call.position)
    if call.kind in ("question", "sleep") and not approval:
        item.detail = call.kind
    if call.kind == "question" and call.status == "open":
        item.states.append("not answered")
    elif origin != "ran":
        item.states.append(words.origin(call, origin))
    if call.status in ("failed", "unanswered") and origin not in ("stopped", "skipped"):
        item.states.append(call.status)
        retried = words.retried(call, origin)
        item.tone = retried[0] if retried else "bad"
    return item


def _message(call: Call) -> str:
    return " ".join(written(call.events[-1].value).split())


def _status(timeline: Timeline) -> Item:
    status = timeline.head.status
    label = timeline.head.word
    tone = "bad" if status in ("failed", "aborted", "halted") else "quiet"
    item = Item("status", label, label, tone=tone)
    if timeline.facts.cause:
        item.detail = sentence(timeline.facts.cause, LABEL_LENGTH)
    if timeline.facts.step.unjournaled:
        item.states.append("not journaled")
    return item
