"""The frame of the card that displays a run below a cell: its title, its status, a notice and the footer.

The notice reports what this execution of the cell did, and which calls were not repeated after a crash.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Literal

from agentbook.journal.fenced_writer import GROUP
from agentbook.runs.snapshots import TERMINAL
from agentbook.views import words
from agentbook.views.cell_changes import CellFacts
from agentbook.views.timeline import Timeline
from agentbook.views.timeline_types import Block, Chip

Found = Literal["new", "taken_up", "finished", "purged"]
"""The state in which an execution of a cell found its run."""

CALLS = ("model", "tool", "agent", "step")


@dataclass(frozen=True, slots=True)
class Frame:
    """The parts of a card above and below the conversation.

    Attributes:
        since: when the run entered its state (RFC 3339); None unless it is running.
        ended: the time of the last record; None unless the run has ended.
        lead: the notice's first sentence, shown in bold.
        news: the rest of the notice.
        summary: the footer, which expands to the timeline.
        unfolded: whether the timeline is initially open. It is closed unless the user asks for it.
        eventful: whether the run was taken over, halted or failed. The plain-text copy then includes the timeline.
        stop: whether to offer the "Stop" button, which ends the answer and keeps the conversation.
        cancel: whether to offer the "Cancel run" button.
        recorded: whether the run had ended before this execution of the cell, and nothing has run since.
        new_run: whether to offer the "New run" button.
        fork: says of which run this one is a fork. `original` is that run's id, and `experiment` the notice.
        cell: the other runs of the card's ``%%turn`` cell, and the changes to its agent.
    """

    title: str = ""
    state: str = ""
    tone: words.Tone = "quiet"
    since: str | None = None
    ended: str | None = None
    lead: str = ""
    news: str = ""
    summary: str = ""
    unfolded: bool = False
    eventful: bool = False
    stop: bool = False
    cancel: bool = False
    recorded: bool = False
    new_run: bool = False
    halted: bool = False
    fork: str | None = None
    original: str | None = None
    experiment: str | None = None
    cell: CellFacts | None = None


def frame_of(timeline: Timeline, *, asks: Sequence[str], explained: bool, last: str) -> Frame:
    """Build the title, status and footer of a run's card, before `for_execution` adapts them to a cell.

    Args:
        asks: the kinds of the pending requests.
        explained: whether the conversation ends with an error, which the status then does not repeat.
        last: the time of the last record.
    """
    head = timeline.head
    over = head.status in TERMINAL
    short = head.tone == "busy" or (explained and over)
    state = "needs you" if asks else head.headline.partition(" · ")[0] if short else head.headline
    takeovers = [(block, at) for block in timeline.blocks for at, row in enumerate(block.rows) if row.takeover]
    lead, news = _after(takeovers, timeline.blocks) if takeovers else ("", "")
    return Frame(
        title=head.title or head.run,
        state=words.joined(state, head.check),
        tone="you" if asks else head.tone,
        since=None if asks else head.since,
        ended=last if over else None,
        lead=lead,
        news=news,
        summary=words.joined(head.detail, head.spent, "taken over" if takeovers else "", "Timeline"),
        eventful=bool(takeovers or head.check) or "halt" in asks or head.status in ("failed", "aborted"),
        cancel=head.status in ("running", "waiting", "halted") and head.tone != "ok",
        halted=head.status == "halted",
    )


def for_execution(frame: Frame, found: Found | None, at: str, *, timeline: bool, new_run: bool) -> Frame:
    """Adapt a card's notice and buttons to the state in which the cell `found` the run, such as finished.

    Args:
        at: when the cell was executed (RFC 3339).
        timeline: whether the cell asked for the timeline to be expanded.
        new_run: whether the cell can start a new run.
    """
    if found == "purged":
        return replace(frame, lead="", news=f"{words.PURGED} {words.NEW_RUN_WARNING}", new_run=new_run)
    frame = replace(frame, unfolded=frame.unfolded or timeline)
    if found == "finished" and frame.ended is not None and frame.ended <= at:
        news = f"{words.RECORDED_RESULT} {words.NEW_RUN_WARNING}" if new_run else words.RECORDED_RESULT
        return replace(frame, lead="", news=news, recorded=bool(frame.ended), new_run=new_run)
    if found == "taken_up" and not frame.lead:
        frame = replace(frame, lead="Resumed.", news="This run was started earlier. Completed calls are not repeated.")
    unsuccessful = frame.halted or (frame.ended is not None and frame.tone != "ok")
    if new_run and unsuccessful:
        frame = replace(frame, news=f"{frame.news} {words.NEW_RUN_WARNING}".lstrip(), new_run=True)
    return frame


def _after(takeovers: Sequence[tuple[Block, int]], blocks: Sequence[Block]) -> tuple[str, str]:
    newest = max((block.rows[at] for block, at in takeovers), key=lambda row: row.seq)
    calls = [chip for block in blocks for row in block.rows for chip in row.executed if chip.kind in CALLS]
    completed = [chip for chip in calls if chip.state == "ran" and (chip.seq or 0) < newest.seq]
    unknown, repeated, unrecorded = list[Chip](), list[Chip](), list[Chip]()
    for block, at in takeovers:
        interrupted = {chip.column for row in block.rows[:at] for chip in row.chips if chip.state == "unknown"}
        since = {chip.column: chip for row in block.rows[at:] for chip in row.executed}
        revisited = [chip for column, chip in since.items() if column in interrupted]
        unknown += [chip for chip in revisited if chip.state == "interrupted" and chip not in unknown]
        repeated += [chip for chip in revisited if chip.state in ("reran", "running") and chip not in repeated]
        # Model requests and safe steps record no intent, so the first one after a takeover may have been in flight.
        first = [] if interrupted else [chip for chip in since.values() if chip.kind in CALLS][:1]
        unrecorded += [chip for chip in first if chip.kind == "model" or _safe_step(chip)]
        if first and at and block.rows[at - 1].write_behind:
            unrecorded += list(takewhile(_safe_step, since.values()))[1:GROUP]
    # A model that is told about an unknown outcome may make a new call to the same tool.
    later = [
        chip
        for chip in calls
        if any(chip.name == lost.name and (chip.began or chip.seq or 0) > (lost.seq or 0) for lost in unknown)
    ]
    groups = {
        "Outcome unknown, not run again:": unknown,
        "However, the run later made a new call to": later,
        "Not repeated:": completed,
        "Ran again:": repeated,
        "Repeated if it was in flight:": unrecorded,
    }
    news = " ".join(f"{label} {_named(chips)}." for label, chips in groups.items() if chips)
    return f"Resumed in {newest.holder}.", news


def _safe_step(chip: Chip) -> bool:
    return chip.kind == "step" and chip.declared != "unsafe"


def _named(chips: Sequence[Chip]) -> str:
    """List calls with the unsafe ones first, because a long list is truncated."""
    answers = sum(chip.kind == "model" for chip in chips)
    unsafe = words.counted(chip.name for chip in chips if chip.declared == "unsafe")
    others = words.counted(chip.name for chip in chips if chip.declared != "unsafe" and chip.kind != "model")
    return ", ".join(filter(None, (unsafe, others, words.plural(answers, "model response") * bool(answers))))
