"""The status line of a run, which all its views share."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from html import escape

from agentbook.base.notices import what_happened
from agentbook.base.usage import Spent, spent_by
from agentbook.durable.journal.records import Claim, Commit, Pause, Redactions, Stopped, merged_redactions
from agentbook.history.calls import Call, Event
from agentbook.history.run_history import History
from agentbook.models.messages import FINAL_ANSWER
from agentbook.views import words
from agentbook.views.run_facts import RunFacts
from agentbook.views.untrusted_text import sentence, visible
from agentbook.views.words import Tone, plural

AT_WORK = ("running", "rolling_back")

_AFTER_COMMIT = {"continue": "running", "complete": "completed", "abort": "aborted", "fail": "failed"}
_NOT_JOURNALED = "not journaled: a crash repeats the whole turn"


@dataclass(frozen=True, slots=True)
class Head:
    """The status line of a run.

    Attributes:
        headline: the status in words, with what is running or awaited.
        detail: the totals: ``3 turns · 2 tools · 11 ms``.
        check: a warning about skipped steps, redacted values and, once the run has answered, unknown outcomes.
        since: when the current activity started (RFC 3339); None unless the run is running.
        journal: the number of records.
        spent: the tokens and cost of the run's own model requests, if any were reported.
        held: what a held call of a paused run waits for; empty if none does.
        seconds: the time for which processes have worked on the run, without its waits.
    """

    run: str
    agent: str | None
    status: str
    headline: str
    detail: str
    check: str | None = None
    tone: Tone = "quiet"
    since: str | None = None
    journal: str = ""
    spent: str | None = None
    title: str = ""
    seconds: float = 0.0
    held: str = ""

    def to_html(self) -> str:
        name = f"<b><bdi>{escape(self.title or self.run)}</bdi></b>"
        if self.agent is not None:
            name += f' <span class="ab-dim"><bdi>{escape(self.agent)}</bdi></span>'
        state = escape(self.headline)
        if self.check:
            state += f" · {escape(self.check)}"
        return f'<div class="ab-head">{name} <span class="ab-state ab-tone-{self.tone}">● {state}</span></div>'


class HeadBuilder:
    """Builds the status line of a growing history, and reads each event only once."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._read = 0
        self._turns = 0
        self._has_model = False
        self._steps: set[str] = set()
        self._tools: set[str] = set()  # by key, which a call that ran again keeps
        self._skipped: dict[str, str | None] = {}
        self._redacted: Redactions = {}
        self._open: dict[Call, Event] = {}
        self._spent = Spent()
        self._worked_ms = 0.0
        self._last_write: dict[str, datetime] = {}
        self._ending: Commit | Pause | Stopped | None = None

    def build(self, facts: RunFacts) -> Head:
        """Return the status line for the records so far."""
        history = self._history
        events = history.events
        for event in events[self._read :]:
            self._add(event)
        self._read = len(events)
        status = facts.status or self._status()
        is_held = bool(history.claims.by_id) and self._ending is None and status in AT_WORK
        is_deserted = is_held and (facts.no_holder or facts.silent)
        label = words.status(status, facts.step.wait)
        # A cell keeps its claim while it waits for an answer.
        if facts.in_cell and is_held and not facts.no_holder and self._only_asks():
            label = words.NEEDS_ANSWER
        since = None
        if label == "running" and events and not is_deserted:
            since = min((start.at for start in self._running()), default=events[-1].at)
        headline = self._activity(label, facts) if is_held else self._reason(status, label, facts)
        check = self._check(status, label, facts)
        tone = "you" if is_deserted or check else words.TONES.get(label, "quiet")
        tokens = f"{self._spent.tokens:,.0f}" if self._spent.tokens else ""
        title = visible(facts.title, 600) if facts.title else ""
        return Head(
            run=visible(self._run_id(facts), 600),
            agent=self._agent(facts),
            status=status,
            headline=headline,
            detail=self._detail(label, facts),
            check=check,
            tone=tone,
            since=since,
            journal=self._journal(facts),
            spent=words.spent(tokens, self._spent.cost) or None,
            title=title,
            seconds=self._worked_ms / 1000,
            held=_held(facts) if status == "waiting" else "",
        )

    def _run_id(self, facts: RunFacts) -> str:
        if not facts.run and self._history.events:
            return self._history.events[0].record.run
        return facts.run

    def _agent(self, facts: RunFacts) -> str | None:
        agent = facts.agent
        if facts.in_cell and self._history.agents:
            agent = ", ".join(dict.fromkeys(name for _, name in self._history.agents))
        return visible(agent) if agent else agent

    def _journal(self, facts: RunFacts) -> str:
        if facts.step.unjournaled and not self._history.events:
            return _NOT_JOURNALED
        return plural(len(self._history.records), "record")

    def _add(self, event: Event) -> None:
        record = event.record
        if event.usage:
            self._spent += spent_by(event.usage)
        self._add_time(event)
        if record.redacted:
            self._redacted = merged_redactions(self._redacted, record.redacted)
        if isinstance(record, Commit | Pause | Stopped):
            self._ending = record
        elif isinstance(record, Claim):
            self._ending = None
            self._turns = max(self._turns, record.iteration + 1)
            self._open = {call: start for call, start in self._open.items() if start.turn == event.turn}
        call = event.call
        if call is None or event.hidden:
            return
        self._turns = max(self._turns, call.turn)
        self._has_model |= call.kind == "model"
        if event.kind == "started" and call.kind != "sleep":
            self._open[call] = event
        elif event.kind != "emitted":
            self._open.pop(call, None)
        if event.kind == "skipped":
            self._skipped[event.name] = call.source
        elif call.kind == "tool" and event.name != FINAL_ANSWER:
            self._tools.add(call.key)
        elif call.kind == "step":
            self._steps.add(call.key)

    def _add_time(self, event: Event) -> None:
        stored = self._history.records[event.seq]
        if not stored.at or event.resolution or stored.kind == "step.ruling":
            return
        at = datetime.fromisoformat(stored.at)
        if stored.kind != "answer":
            elapsed = at - self._last_write.get(event.claim, at)
            self._worked_ms += max(0.0, elapsed.total_seconds()) * 1000
        self._last_write[event.claim] = at

    def _running(self) -> list[Event]:
        return [start for call, start in self._open.items() if call.kind != "question"]

    def _only_asks(self) -> bool:
        return bool(self._open) and not self._running()

    def _status(self) -> str:
        events = self._history.events
        if events and events[-1].record.kind == "purged":
            return "purged"
        if isinstance(self._ending, Pause):
            return "halted" if self._ending.reason in ("halt", "parked") else "waiting"
        if isinstance(self._ending, Commit):
            return _AFTER_COMMIT[self._ending.action]
        return "running"

    def _activity(self, label: str, facts: RunFacts) -> str:
        if facts.no_holder:
            return f"interrupted · {words.NO_HOLDER}"
        process = self._history.process_of(next(reversed(self._history.claims.by_id)))
        if facts.silent and process is not None:
            return f"{label} · process {process.number} is not responding"
        return f"{label} {words.counted(visible(start.name) for start in self._running())}".rstrip()

    def _reason(self, status: str, label: str, facts: RunFacts) -> str:
        wait = facts.step.wait
        if label == words.NEEDS_ANSWER and wait and wait.reason:
            return words.joined(label, _held(facts))
        if label == words.NEEDS_ANSWER and wait and wait.until:
            return f"{label} · until {words.instant(wait.until)}"
        if label == "waiting":
            return words.joined(label, words.waiting(facts.step, in_cell=facts.in_cell))
        if status == "halted" == self._status() and isinstance(self._ending, Pause):
            error = self._ending.error
            reason = visible(error.type) if error else paused(self._ending, self._history)
            return f"{label} · {reason.removeprefix('halted: ')}"
        if facts.replaced and status == "cancelled":
            return "replaced"
        if facts.cause and status in ("halted", "failed", "cancelled", "aborted"):
            return f"{label} · {sentence(facts.cause, 200)}"
        return label

    def _detail(self, label: str, facts: RunFacts) -> str:
        parts: list[str] = []
        if facts.fork:
            parts.append(words.fork(facts.fork.of, facts.fork.at))
        turns = self._turns or facts.step.turns
        if turns and (facts.listens or self._has_model):
            parts.append(plural(turns, "turn"))
        if self._steps and not facts.listens:
            parts.append(plural(len(self._steps), "step"))
        if label == "failed" and facts.step.attempt > 1:  # an attempt that no process has claimed has no row
            parts.append(words.attempt(facts.step.attempt, facts.step.max_attempts))
        if self._tools:
            parts.append(plural(len(self._tools), "tool"))
        if self._worked_ms and label != "running":
            parts.append(words.duration(self._worked_ms))
        return words.joined(*parts)

    def _check(self, status: str, label: str, facts: RunFacts) -> str | None:
        unknown = None
        if label in (words.FINISHED, words.YOUR_TURN, "cancelled") or (facts.in_cell and status == "waiting"):
            unknown = words.calls_to_check(self._history.unknown_calls())
        redacted = words.redactions(merged_redactions(facts.redacted, self._redacted))
        return words.joined(unknown, words.skipped_steps(self._skipped), redacted) or None


def _held(facts: RunFacts) -> str:
    wait = facts.step.wait
    if wait is None or not wait.reason:
        return ""
    return f"a call waits for {visible(wait.reason, 300)}"


def paused(pause: Pause, history: History) -> str:
    """Explain why a process stopped within its turn."""
    match pause.reason:
        case "halt":
            subjects = set(pause.subjects)
            named = [call for call in history.calls if call.step in subjects]
            keyed = [call for part in history.tree() for call in part.calls if call.key in subjects]
            names = {call.key: call.name for call in (*named, *keyed)}
            calls = words.counted(map(visible, names.values())) or "a call"
            cause = ""
            if pause.cause and len(pause.subjects) == 1:
                cause = pause.cause.partition("): ")[2]
            return f"halted: {calls} {what_happened(cause)}"
        case "parked":
            return words.halted(pause.cause, 120)
        case "left":
            return "released by its cell or script"
        case _:
            return f"paused {words.waits_for(pause.wait) or 'on request'}"
