"""The lanes of a turn: what each holder wrote, how it got the run, and how it ended. A lane is a timeline row."""

from __future__ import annotations

from collections.abc import Sequence

from agentbook.history.run_history import History
from agentbook.journal.records import Claim, Commit, Pause, Record, Resolution, StepRuling, Stopped
from agentbook.notices import what_happened
from agentbook.runs.snapshots import TERMINAL
from agentbook.views import words
from agentbook.views.run_facts import RunFacts
from agentbook.views.timeline_types import Chip, Fence, Mark, Outcome, RowState
from agentbook.views.untrusted_text import visible

_COMMITTED = {"continue": "✓ commit", "complete": "✓ commit: final answer", "abort": "✓ commit: rolled back"}
_OF_COMMIT: dict[str, Outcome] = {
    "continue": "committed", "complete": "completed", "abort": "aborted", "fail": "failed"
}  # fmt: skip
_OF_STATE: dict[RowState, Outcome] = {"operator": "settled", "live": "running", "dead": "lost"}


class Lane:
    """The records that one holder wrote in a turn under a single claim.

    Attributes:
        taken: the claim record; None for a resolution or an override.
        decision: the resolution or override, if an operator wrote it without holding the run.
        ending: the commit or pause with which the holder ended. `pause` is the same if it is a pause.
        lost_to: the record that fenced the holder before it ended.
        in_place: whether the code continued after a wait without a replay.
        halted: whether the holder paused for an unknown outcome.
        asleep: whether the holder paused for a timer, an answer or a budget.
        over: whether the run has ended.
        cursor: the position of the replay cursor, if this is the live holder.
    """

    def __init__(self, claim: str, records: Sequence[Record], history: History, facts: RunFacts) -> None:
        self.claim, self.records, self.history, self.facts = claim, records, history, facts
        self.taken = taken = history.claims.get(claim)
        self.seq, self.claimed_at = (taken or records[0]).seq, records[0].at
        self.decision = records[0] if taken is None and isinstance(records[0], Resolution | StepRuling) else None
        self.holder = visible(self.decision.by, 40) if self.decision else _holder(taken)
        # An operator's resolution does not change how the claim ended.
        newest = next((record for record in reversed(records) if not isinstance(record, Resolution)), None)
        self.ending = newest if isinstance(newest, Commit | Pause) else None
        self.pause = pause = newest if isinstance(newest, Pause) else None
        released = isinstance(newest, Stopped)
        self.lost_to = None if self.ending or self.decision or released else history.fence_after(records[-1].seq)
        self.state: RowState = "done" if released else self._state()
        self.live = self.state == "live"
        self.in_place = taken is not None and taken.in_place
        self.halted = pause is not None and pause.reason == "halt"
        self.asleep = pause is not None and (pause.over is not None or pause.reason in ("sleep", "question"))
        self.over = facts.status in TERMINAL
        self.cursor = facts.live.position if self.live and facts.live and facts.live.claim == claim else None

    def _state(self) -> RowState:
        if self.decision is not None:
            return "operator"
        if self.ending is not None:
            return "paused" if self.pause else "done"
        if self.lost_to is not None:
            return "dead"
        if self.facts.status not in (None, "running", "rolling_back"):
            return "ended"
        return "dead" if self.facts.no_holder else "live"

    @property
    def may_replay(self) -> bool:
        """Whether the row may show replayed calls. A holder that waited without suspending replays none."""
        return self.decision is None and (not self.in_place or self.halted or self.live)

    @property
    def only_decides(self) -> bool:
        """Whether the claim was made only to record resolutions or overrides."""
        written = [record for record in self.records if not isinstance(record, Claim | Pause)]
        return bool(written) and all(isinstance(record, Resolution | StepRuling) for record in written)

    @property
    def _was_abandoned(self) -> bool:
        """Whether the engine started a new attempt while the holder, which may be alive, was working."""
        return self.lost_to is not None and self.lost_to.attempt > self.records[0].attempt

    def outcome(self, *, superseded: bool) -> Outcome:
        if isinstance(self.ending, Commit):
            return _OF_COMMIT[self.ending.action]
        if superseded:
            return "given up"
        if self.pause is not None:
            return "halted" if self.pause.reason in ("halt", "parked") else "waiting"
        return _OF_STATE.get(self.state, "cut")

    def note(self) -> str:
        """Return the text beside the holder's name."""
        if self.decision is not None:
            return f"{'resolution' if isinstance(self.decision, Resolution) else 'override'} · record {self.seq}"
        facts = self.facts
        activity = "now" if facts.live is not None else "not responding" if facts.silent else "newest"
        condition = {"live": activity, "dead": "dead", "paused": "paused"}.get(self.state)
        if self._was_abandoned:
            condition = "abandoned"
        if any(refused.claim == self.claim for refused in facts.refused):
            condition = "stalled"
        code = ""
        if self.claim in self.history.changed_code:
            code = f"the code of {visible(facts.agent or 'the agent')} has changed"
            if notebook := facts.taken_by.get(self.history.claims[self.claim].code or ""):
                code = f"by {visible(notebook, 80)}, which has different code for `{visible(facts.agent or 'agent')}`"
        return words.joined(f"claim {self.claim[:4]}", f"record {self.seq}", code, condition)

    def mark(self, chips: Sequence[Chip]) -> Mark | None:
        """Return the marker after the row's `chips`; None while the holder is working."""
        column, facts = chips[-1].column + 1 if chips else 0, self.facts
        if (ending := self.ending) is not None:
            if isinstance(ending, Pause):
                # The other reasons already name what they wait for.
                waits = words.and_waits(ending.wait) if ending.reason == "requested" else ""
                kind, text = "paused", f"‖ {paused(ending, chips)}{waits}"
            else:
                if facts.finishes and ending.wait is not None:
                    ending = ending.model_copy(update={"action": "complete", "wait": None})
                kind = "failed" if ending.action == "fail" else "commit"
                text = (_COMMITTED.get(ending.action) or f"✗ {words.failure(ending)}") + words.and_waits(ending.wait)
            awaited = words.waits_for(ending.wait, times=False) or None
            return Mark(column, kind, f"{text} · record {ending.seq}", ending.seq, awaited, words.remark(ending))
        if isinstance(stopped := self.records[-1], Stopped):
            return Mark(column, "ended", f"■ {words.stopped(stopped.by)} · record {stopped.seq}", stopped.seq)
        for refused in facts.refused:
            if refused.claim == self.claim:
                what = f": {visible(refused.what, 60)} rejected by the fence" if refused.what else ", already fenced"
                return Mark(column, "fenced", f"⊘ woke up{what}")
        if self._was_abandoned:
            timeout = None if facts.saga else facts.step.timeout
            text = f"✗ timed out after {timeout:g} s" if timeout else "✗ abandoned for a new attempt"
            return Mark(column, "cut", text)
        if self.state == "dead":
            # The same task was delivered again: its holder died, or returned it on shutdown.
            successor = self.lost_to
            redelivered = self.taken and isinstance(successor, Claim) and successor.dispatch == self.taken.dispatch
            text = f"† {'left or died' if redelivered else 'died'} {'here' if column else 'before recording anything'}"
            text += "" if successor else ": the run has no holder"
            return Mark(column, "gone" if redelivered else "died", text)
        return Mark(column, "ended", f"‖ ended: the run is {facts.status}") if self.state == "ended" else None

    def fence(self, above: Lane | None) -> Fence | None:
        """Return the separator between this row and the row `above` it, or the previous turn."""
        if (taken := self.taken) is None or taken.seq != self.records[0].seq:
            return None
        direct = self.history.claim_before(taken)
        waited = words.after_wait(self.history.endings.get(direct.claim), taken) if direct is not None else ""
        claimed = f"claim {self.claim[:4]} at record {self.seq}"
        if above is not None and above.lost_to is None:
            return Fence(True, words.joined(waited, f"{claimed}: {self.holder} continues"), self.seq)
        if above is None and (direct is None or direct.claim in self.history.endings):
            return Fence(True, waited, self.seq) if waited else None
        claim = above.claim if above is not None else direct.claim if direct is not None else ""
        older = _holder(self.history.claims.get(claim))
        if older == self.holder:
            older = f"its older claim {claim[:4]}"
        text = f"fence · {claimed}: {older} can no longer write to this run, even if it wakes up"
        return Fence(False, text, self.seq)


def _holder(claim: Claim | None) -> str:
    return "unknown holder" if claim is None else visible(claim.worker, 40)


def paused(pause: Pause, chips: Sequence[Chip]) -> str:
    """Explain why a holder stopped within its turn, given the chips of its row."""
    match pause.reason:
        case "sleep":
            return words.sleeps_until(pause.wait and pause.wait.until)
        case "question":
            is_timed = pause.wait is not None and pause.wait.until is not None
            return f"waiting {words.waits_for(pause.wait)}" if is_timed else words.WAITS_FOR_ANSWER
        case "halt":
            unknown = ", ".join(chip.name for chip in chips if chip.state == "unknown")
            cause = (pause.cause or "").partition("): ")[2] if len(pause.subjects) == 1 else ""
            return f"halted: {unknown or 'a call'} {what_happened(cause)}"
        case "parked":
            return words.halted(pause.cause, 120)
        case "requested":
            return "paused on request"
        case "left":
            return "released by its cell or script"
