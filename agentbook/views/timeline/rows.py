"""The rows of a timeline: each execution of a call with its words in each process, and the records without a call.

The text is free of control characters, but not escaped for HTML.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from dataclasses import dataclass, field

from agentbook.base.ids import root_of, try_number
from agentbook.durable.journal.approval_requests import key_of_approval
from agentbook.durable.journal.call_sources import read_source
from agentbook.durable.journal.error_locations import place_in_user_code
from agentbook.durable.journal.records import (
    TERMINAL,
    Answer,
    Claim,
    Commit,
    FailedRequest,
    KeyRevoked,
    Pause,
    QuestionClosed,
    Replaced,
    SagaCompensated,
    SagaFailed,
    StepRuling,
    Stopped,
)
from agentbook.durable.journal.unknown_outcomes import LATE_RESULT
from agentbook.history.calls import Call
from agentbook.history.processes import Handover
from agentbook.history.run_history import History
from agentbook.views import model_activity, words
from agentbook.views.call_words import FAILED, Mark, activity_of, describe, is_in_flight
from agentbook.views.listings import returned_by
from agentbook.views.run_head import paused
from agentbook.views.timeline.bars import Bar
from agentbook.views.timeline.outline import Line
from agentbook.views.untrusted_text import gist, sentence, visible


@dataclass(slots=True)
class Row:
    """A row of the timeline's table.

    Attributes:
        position: the call's position; empty if the row is a heading or a remark.
        order: the rank of a call whose position is a name.
        cells: what happened in each process, by its number.
        notes: errors, decisions and other details, which appear below the row.
        command: the shell command that answers an open question.
        is_current: whether the slider is at one of this row's records.
        rendered: the row's HTML in each layout so far, because the slider shows one row in many tables.
    """

    label: str
    position: str = ""
    order: int | None = None
    result: str = ""
    unsafe: bool = False
    cells: dict[int, Mark] = field(default_factory=dict[int, Mark])
    notes: list[Mark] = field(default_factory=list[Mark])
    took: str = ""
    bars: list[Bar] = field(default_factory=list[Bar])
    command: str = ""
    depth: int = 0
    turn: int = 1
    is_input: bool = False
    is_current: bool = False
    rendered: dict[str, str] = field(default_factory=dict[str, str], compare=False, repr=False)


def row_of(line: Line) -> Row:
    """Describe a line of the outline."""
    if line.execution is None:
        row = _remark(line)
    else:
        call = line.execution.as_call()
        row = call_row(call, line.failures)
        is_from_original = call.is_copied and try_number(root_of(call.run)) == 1
        if is_from_original and read_source(call.source).position == call.position:
            row.notes.remove(Mark(words.source(call)))  # the totals name the original, and the position is the same
        if call.status == "open" and line.execution.is_latest:
            _show_progress(row, call, line)
    row.depth = line.depth
    row.turn = line.turn
    return row


def call_row(call: Call, failures: int = 0) -> Row:
    """Describe a call, as far as its own records tell. `failures` is as for `describe`."""
    described = describe(call)
    row = Row(
        label=f"sub-agent {described.label}" if call.child else described.label,
        position=call.position,
        result=_result(call),
        unsafe=described.is_unsafe,
        cells={process: describe(call, origin, failures=failures).status for process, origin in call.origins.items()},
        notes=[*described.marks, *_notes(call, is_folded=bool(failures))],
        is_input=call.kind == "input",
        depth=call.depth,
        turn=call.turn,
    )
    if _has_returned_late(call):
        row.cells |= {
            process: described.status for process, origin in call.origins.items() if origin == "outcome unknown"
        }
    if call.kind in ("step", "question", "sleep") and call.within is None:
        row.order = call.order
    if call.ms is not None and not call.source:
        row.took = words.duration(call.ms)
        if call.kind in ("question", "sleep"):  # the run's time leaves these out
            row.took = f"waited {row.took}"
    return row


def _has_returned_late(call: Call) -> bool:
    return any(event.resolution and event.resolution.by == LATE_RESULT for event in call.events)


def _result(call: Call) -> str:
    end = call.end
    if end is None or end.kind != "returned" or call.kind in ("input", "question"):
        return ""
    if call.kind == "model" and isinstance(end.value, dict):
        text = end.value.get("text")
        if isinstance(text, str):
            text = " ".join(text.split())
        return words.brief(text) if text else ""
    return returned_by(call)


def _notes(call: Call, *, is_folded: bool) -> Iterator[Mark]:
    """Yield the details that only a timeline shows, such as the error of each execution."""
    source = words.source(call)
    # A mark or the status already names these sources.
    is_worded = call.source_kind in words.SOURCES or "from an earlier try" in call.origins.values()
    if source and not is_worded:
        yield Mark(source)
    activity = call.events[-1].activity
    did = model_activity.summary(activity)
    if did and (activity.provider_calls or activity.sources):  # most models think at every request
        yield Mark(did)
    for event in call.events:
        record = event.record
        if event.resolution:
            yield Mark(words.resolved(event.resolution), "again")
        elif event.reuses or (event.error and call.is_denied):
            continue  # the row of the earlier attempt has its error, and that of the approval has the denial
        elif event.kind == "interrupted":
            if (call.replay == "unsafe" or event.reports_unknown) and not _has_returned_late(call):
                yield Mark("may have happened: not run again", "bad")
        elif event.error and "stopped" not in (call.origin, event.kind):
            failure = (
                words.last_error(words.in_short(event.error)) if is_folded else words.failed(event.error, event.kind)
            )
            tone, retry = words.RETRIES[event.retry] if event.retry else ("bad", "")
            if event.retry == "due" and isinstance(record, FailedRequest):
                retry += f" at {words.instant(visible(record.again or '', 40))}"
            yield Mark(words.joined(failure, retry), tone)
            place = place_in_user_code(event.error)
            if place:
                yield Mark(sentence(place, 200))
            if getattr(record, "doubt", None):
                yield Mark(words.IN_DOUBT, "bad")
        elif isinstance(record, Answer):
            yield from map(Mark, filter(None, [_answered(record)]))
        elif isinstance(record, QuestionClosed):
            yield Mark(words.unanswered(record.at))
    pieces = sum(event.kind == "emitted" for event in call.events)
    if pieces and call.status != "completed":
        yield Mark(words.plural(pieces, "partial output"))


def _answered(answer: Answer) -> str:
    if key_of_approval(answer.id):
        text = words.decision(answer)
        if text == "denied":  # which is the row's status
            return words.denial_details(answer)
    else:
        value = words.yes_or_no(answer.value) or words.brief(answer.value)
        text = f"answered {value}"
    if answer.by:
        text += f" by {visible(answer.by, 30)}"
    return text


def _show_progress(row: Row, call: Call, line: Line) -> None:
    """Add what the journal cannot tell about an open call: whether anything is still working on it."""
    status = line.timeline.head.status
    process = next(reversed(row.cells), None)
    if process is None:
        return
    if call.kind == "question" and status not in TERMINAL:
        row.notes.append(Mark(words.NEEDS_ANSWER, "again"))
        row.command = _how_to_answer(call)
    activity = activity_of(status, line.timeline.head.word, no_holder=line.timeline.facts.no_holder)
    row.cells[process] = describe(call, call.origins[process], activity=activity).status
    if activity in ("running", *words.IN_GRACE_PERIOD) and is_in_flight(call, call.origin, call.events[-1]):
        row.took = activity


def _how_to_answer(question: Call) -> str:
    if key_of_approval(question.key) is not None:
        return "agentbook pending"  # which shows the arguments in full, and the answers that are permitted now
    return visible(shlex.join(["agentbook", "answer", root_of(question.run), question.key, "VALUE"]), 400)


def _remark(line: Line) -> Row:
    record = line.event.record
    facts = line.timeline.facts
    match line.kind:
        case "parallel":
            return Row("in parallel")
        case "saga":
            name = visible(str(line.group), 60)
            return Row(name if name == "saga" else f"saga {name}")
        case "attempt":
            limit = facts.step.max_attempts
            if limit is not None and record.attempt > limit:
                limit = None  # a manual retry or a rollback can exceed the policy's limit
            # One attempt of another library's agent covers a whole answer, so only its calls know their turn.
            turn = next((below.call.turn for below in line.below if below.call), record.iteration + 1)
            return Row(f"turn {turn} · {words.attempt(record.attempt, limit)}")
        case "fence" if line.handover:
            return _fence(line.handover, line)
        case "refused":
            return _refused(line)
        case _:
            return _record(line)


def _refused(line: Line) -> Row:
    refused = next(refused for refused in line.timeline.facts.refused if refused.claim == line.event.claim)
    said = words.refusal(refused, line.timeline.history)
    notes = [Mark("it is unknown when this happened")] if refused.after is None else []
    notes += [Mark(text, "bad") for text in (said.outcome, said.reason) if text]
    notes.append(Mark(words.UNRECORDED))
    return Row(said.label, cells=_own_cell(line, Mark(said.state, "bad")), notes=notes)


def _own_cell(line: Line, mark: Mark) -> dict[int, Mark]:
    process = line.timeline.history.process_of(line.event.claim)
    return {process.number: mark} if process else {}


def _fence(handover: Handover, line: Line) -> Row:
    facts = line.timeline.facts
    row = Row(words.fence(handover, line.timeline.history))
    if handover.before is handover.after:
        row.cells = _own_cell(line, Mark("claimed again"))
    else:
        row.cells = {handover.before.number: Mark("fenced", "bad"), **_own_cell(line, Mark("took over"))}
    if handover.ended == "lost":
        row.notes.append(Mark(words.unrecorded_work(handover)))
    if handover.ended == "abandoned":
        reason = "was abandoned"
        if facts.step.timeout and not facts.saga:
            reason = f"timed out after {facts.step.timeout:g} s"
        row.notes.append(Mark(f"attempt {handover.fenced.attempt} {reason}", "bad"))
    return row


def _record(line: Line) -> Row:
    history = line.timeline.history
    record = line.event.record
    match record:
        case Claim():
            before = history.claims.claim_before(record) or record
            waited = words.after_wait(history.claims.endings.get(before.claim), record)
            return Row(words.joined(waited, _code_change(record, line)) or "resumed")
        case Commit(action="fail"):
            label = f"the last of {line.failures:,} failed attempts ended" if line.failures else "the attempt ended"
            return Row(label, notes=[] if _repeats_error(record, history) else [Mark(words.failure(record), "bad")])
        case Commit(action="abort"):
            return Row("rolled back")
        case Commit():
            return Row(f"waiting {words.waits_for(record.wait)}")
        case Pause() if record.error is not None:
            return Row("halted", notes=[Mark(gist(record.cause or words.in_short(record.error), 400), "bad")])
        case Pause():
            return Row(paused(record, history))
        case Stopped():
            return Row(words.stopped(record.by))
        case SagaFailed():
            return Row(f"{words.rollback(record.saga)} after {words.in_short(record.cause)}")
        case SagaCompensated():
            return _compensation(record, line)
        case KeyRevoked():
            return Row("another call took the effect key", notes=[Mark("this run's call had not started")])
        case Replaced():
            return Row("the next try replaced this one")
        case StepRuling():
            return Row(words.override(record))
        case _:
            return Row("a timer in the code fired")


def _repeats_error(failure: Commit, history: History) -> bool:
    """Return whether the error of an attempt is that of the step before it, whose row shows it."""
    before = history.events[history.number_of(failure.seq) - 2]
    if before.call is None or before.of != "step" or history.is_quoted_by_halt(before.call):
        return False
    if before.error is None or failure.error is None:
        return False
    return (before.error.type, before.error.message) == (failure.error.type, failure.error.message)


def _code_change(claim: Claim, line: Line) -> str:
    facts = line.timeline.facts
    if claim.claim not in line.timeline.history.claims.changed_code:
        return ""
    agent = visible(facts.agent or "the agent")
    notebook = facts.taken_by.get(claim.code)
    if notebook:
        return f"continued by {visible(notebook, 80)}, which has different code for `{agent}`"
    return f"the code of {agent} has changed"


def _compensation(record: SagaCompensated, line: Line) -> Row:
    label = f"compensate {words.compensated(record, line.timeline.history)}"
    if record.skipped:
        return Row(label, notes=[Mark("skipped: the call was not executed")])
    if record.error:
        error = Mark(words.failed(record.error), "bad")
        return Row(label, cells=_own_cell(line, FAILED), notes=[error])
    notes = [Mark(words.PARTLY_COMPENSATED, "bad")] if record.partial else []
    return Row(label, cells=_own_cell(line, Mark("● ran", "compensated")), notes=notes)
