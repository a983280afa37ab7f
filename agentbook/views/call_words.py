"""`describe`: the label, the status and the marks of a call, for the chat, the timeline and the graph.

The views and their text forms decide only where these words stand:

    chat      2.1 refund(42) unsafe                   ✎ supplied · pretended
    timeline  2.1  refund(42) [unsafe]  ✎ supplied    and "pretended" below the row
    graph     2.1 refund(42) · ✎ supplied · pretended, in a thick border

To add a mark to all of them, yield it in `_marks`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import Literal, NamedTuple

from agentbook.durable.journal.approval_requests import prompt_of, verdict
from agentbook.durable.journal.payloads import is_blob
from agentbook.durable.journal.records import Question, Replay, Timer
from agentbook.history.calls import Call, Event, Execution, Origin
from agentbook.models.model import RECORDED
from agentbook.views import words
from agentbook.views.listings import excerpts_of, invocation_of
from agentbook.views.run_head import AT_WORK
from agentbook.views.untrusted_text import sentence, visible
from agentbook.views.values import written

MarkTone = Literal["ok", "replayed", "again", "compensated", "bad", "quiet", "running"]
RunActivity = Literal["running", "stopping", "pausing", "waiting", "interrupted"]
"""What has become of a run's calls that have no outcome. Their own records cannot tell."""

LABEL_LENGTH = 60
"""The number of characters of a name, a message or a question in a label."""
SHORT_VALUE = 18
"""The number of characters of a value in a node of the graph."""


class Mark(NamedTuple):
    """A text, and the suffix of the CSS class that colors it."""

    text: str
    tone: MarkTone = "quiet"


_RESOLVED_WITHOUT_EFFECT = {
    "did_not_happen": Mark("✕ resolved: did not happen", "again"),
    "failed": Mark("✕ resolved: failed", "bad"),
}
_REJECTIONS = {"Denied": "✕ denied", "Skipped": "✕ not run", "NotCalled": "✕ not called"}
FAILED = Mark("✕ failed", "bad")
RUNNING = Mark("⋯ running", "running")
RUNNING_AGAIN = Mark("↻ running again", "running")


@dataclass(frozen=True, slots=True)
class CallWords:
    """What the views say about a call. The labels are properties, because a large graph shows few of them.

    Attributes:
        origin: how a process got the outcome, or why it has none: ``↺ from the journal``.
        outcome: how the call has ended, if that is unusual: ``✕ failed``.
        status: the `outcome` of a call that the process has simply run, and otherwise its `origin`.
        long_status: the `status` for a view that has no other place for its reason: ``↻ ran again (safe)``. None if
            the call has simply run.
        declared: None for a sub-agent, whose own calls are safe or unsafe, and for a denied call.
        marks: whatever else a reader should know: ``pretended``.
    """

    call: Call
    origin: Mark
    outcome: Mark | None
    status: Mark
    long_status: Mark | None
    declared: Replay | None
    marks: tuple[Mark, ...]

    @property
    def is_unsafe(self) -> bool:
        return self.declared == "unsafe"

    @property
    def label(self) -> str:
        """The text beside the call's position: ``refund(order=42, cents=590)``. A step's position is its name."""
        call = self.call
        arguments = call.start.value if call.start else None
        first = call.events[0]
        if call.kind == "tool" or call.child is not None:
            return invocation_of(call)
        match call.kind:
            case "model" if first.is_auxiliary:
                return f"request to {visible(call.name)}"
            case "model" if call.name.endswith(RECORDED):
                return f"model{RECORDED}"
            case "model":
                return "model"
            case "input":
                return f"{visible(call.name).replace('_', '-')} {words.brief(first.value)}"
            case "question":
                settled = words.approval(call) if call.status == "completed" else None  # its call has the arguments
                if isinstance(first.record, Question) and first.record.tool and not settled:
                    arguments = prompt_of(first.record)
                return settled or f"question {words.brief(arguments or call.name, LABEL_LENGTH)}"
            case "sleep":
                kind = "time limit" if is_time_limit(call) else "sleep"
                if not isinstance(arguments, str):
                    return kind
                length = words.duration((datetime.fromisoformat(arguments) - call.at).total_seconds() * 1000)
                return f"{kind} {length}, until {words.instant(visible(arguments))}"
            case "step" if call.saga == call.name:
                return "saga completed"
            case "step" if arguments is None:
                return "step"
            case "step":
                return words.call("step", arguments)

    @property
    def short_label(self) -> str:
        """The position and the label in the width of a graph's node: ``2.1 refund(42, 590)``."""
        call = self.call
        position = visible(call.position, LABEL_LENGTH)
        match call.kind:
            case "input":
                message = " ".join(written(call.events[-1].value).split())
                return sentence(f"{visible(call.name).replace('_', '-')}: {message}", LABEL_LENGTH)
            case "model":
                return f"{position} {self.label}"
            case "tool":
                return f"{position} {visible(call.name, LABEL_LENGTH)}({_first_values(call)})"
            case "step" if call.saga == call.name:
                return f"{position} completed"
            case "step":
                arguments = _first_values(call)
                return f"{position}({arguments})" if arguments else position
            case "sleep" if is_time_limit(call):
                return f"time limit {position}"
            case _:
                return words.approval(call) or f"{call.kind} {position}"


def describe(
    call: Call,
    origin: Origin | None = None,
    event: Event | None = None,
    activity: RunActivity = "running",
    failures: int = 0,
) -> CallWords:
    """Return what the views say about a call.

    Args:
        origin: that in one of the processes that have met the call. Defaults to that in the latest.
        event: the last event of one execution of the call. Defaults to that of the latest.
        failures: the number of equal failures for which that execution stands, if they are folded.
    """
    origin = origin or call.origin
    event = event or call.events[-1]
    declared = None if call.child or call.is_denied else call.replay
    is_unfinished = is_in_flight(call, origin, event)
    if is_unfinished and activity == "interrupted":
        origin = "interrupted"

    origin_mark = _origin(call, origin)
    if origin == "resolved":
        origin_mark = _RESOLVED_WITHOUT_EFFECT.get(event.kind, origin_mark)
    outcome = None if origin in ("stopped", "skipped") else _outcome(call, event)
    if outcome and failures:
        outcome = failed_often(failures)
    status = origin_mark
    if outcome and origin in ("ran", "ran again"):
        status = outcome
    if is_unfinished:
        long_status = _progress(call, origin, declared, activity)
    elif call.kind == "sleep" and call.status == "open":
        long_status = Mark("waiting" if activity == "waiting" else "")
    elif origin == "ran" and outcome is None:
        long_status = None
    else:
        long_status = _with_reason(status, call, origin)
    return CallWords(call, origin_mark, outcome, status, long_status, declared, tuple(_marks(call, event)))


def failed_often(failures: int) -> Mark:
    return Mark(f"{FAILED.text} {failures:,} times", "bad")


def _marks(call: Call, event: Event) -> Iterator[Mark]:
    unfinished = event.activity.unfinished
    if unfinished is not None:
        yield Mark(words.unfinished(unfinished), "bad")
    if call.source_kind in words.SOURCES:
        yield Mark(words.SOURCES[call.source_kind])
    if call.permission is not None:
        yield Mark("allowed for this run")
    if event.reuses:
        yield Mark(f"reused from attempt {event.reuses.record.attempt}")


def _origin(call: Call, origin: Origin) -> Mark:
    if origin == "ran" and call.kind == "input":
        return Mark("✓ read")
    if origin == "ran" and call.kind == "question":
        return Mark("✓ answered")
    if origin == "skipped" and call.is_rejected and call.error:
        return Mark(_REJECTIONS.get(call.error.type, "✕ rejected"), "bad")
    word = words.ORIGINS[origin]
    text = words.source(call) if origin == "from an earlier try" else origin
    return Mark(f"{word.sign} {text}", word.tone)


def _outcome(call: Call, event: Event) -> Mark | None:
    if event.retry == "due":
        return Mark("↻ will be retried", "again")
    if event.retry == "succeeded":
        return Mark(f"{FAILED.text}, retried")
    if event.kind == "failed":
        return FAILED
    if is_time_limit(call) and event.is_outcome:
        return Mark("✕ expired", "bad")
    if call.kind != "question":
        return None
    if event.kind == "unanswered":
        return Mark("∅ no answer", "bad")
    if event.kind != "returned":
        return Mark("not answered", "again")
    is_denied = words.approval(call) and not is_blob(event.value) and verdict(event.value) == "denied"
    return Mark("✕ denied", "bad") if is_denied else None


def _progress(call: Call, origin: Origin, declared: Replay | None, activity: RunActivity) -> Mark:
    """Say what becomes of a call that is in flight. Nothing will start an unsafe one again."""
    if activity == "running":
        return RUNNING_AGAIN if origin == "ran again" else RUNNING
    if activity in words.IN_GRACE_PERIOD:
        return Mark(f"⋯ {activity}", "running")
    if declared == "unsafe":
        return _origin(call, "outcome unknown")
    return Mark("waiting") if activity == "waiting" else _origin(call, "interrupted")


def _with_reason(status: Mark, call: Call, origin: Origin) -> Mark:
    if call.status in ("open", "failed") and origin != "already done":  # the user may start an open call again
        return status
    if origin == "ran again" and call.replay == "safe":
        return Mark(f"{status.text} (safe)", status.tone)
    if origin == "ran again" and call.replay == "unsafe":
        return Mark(status.text + _why_repeated(call.executions[-1]), status.tone)
    if origin == "outcome unknown":
        return Mark(f"{status.text}, not started again", status.tone)
    if origin == "already done" and call.status == "completed":
        return Mark(f"✓ {words.source(call)}", status.tone)
    if origin == "already done":
        return Mark(f"✗ {words.source(call)}", "bad")
    return status


def _why_repeated(execution: Execution) -> str:
    """Explain why an unsafe call was allowed to start again. Otherwise its two rows would look like two effects."""
    before = execution.call.executions[execution.number - 2].events[-1]
    return {"did_not_happen": " (it had not happened)", "failed": " (it had failed)"}.get(before.kind, "")


def is_in_flight(call: Call, origin: Origin, event: Event) -> bool:
    """Return whether a process has started to execute a call, and has recorded no outcome as of `event`."""
    is_executed = call.kind not in ("question", "sleep")
    return is_executed and origin in ("started", "ran again", "continued") and not event.is_outcome


def activity_of(status: str, word: str, *, no_holder: bool) -> RunActivity:
    if status in ("waiting", "halted"):
        return "waiting"
    if status not in AT_WORK or no_holder:
        return "interrupted"
    return word if word in words.IN_GRACE_PERIOD else "running"


def is_time_limit(call: Call) -> bool:
    first = call.events[0].record
    return isinstance(first, Timer) and first.limit


def _first_values(call: Call) -> str:
    """Return the first values of a call's arguments. A plain step has none, because it stores only their digest."""
    stored = call.start.value if call.start else None
    if stored is None:
        return ""
    if not isinstance(stored, dict) or is_blob(stored) or "$type" in stored:
        return words.brief(stored, SHORT_VALUE)
    limit = 2 * SHORT_VALUE if len(stored) == 1 else SHORT_VALUE
    excerpts = excerpts_of(call, limit)
    texts: list[str] = []
    for name, value in stored.items():
        if sum(map(len, texts)) >= SHORT_VALUE:
            return ", ".join([*texts, "…"])
        texts.append(excerpts.get(name) or words.brief(value, limit))
    return ", ".join(texts)
