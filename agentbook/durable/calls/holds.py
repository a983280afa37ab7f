"""`Hold`: how a call says that it must wait, and the pause record that results (internals/calls.md, Waiting).

A hold becomes `Paused` signals whose `seq` is 0, because no pause is recorded yet. The run pauses after the call's
siblings have finished and are recorded, since a pause is the holder's last record.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime

from agentbook.base.errors import HaltSignal, Paused, QuestionPending, ResumeHalt, Sleeping
from agentbook.base.halt_messages import DETAIL, describe_unknown, handle_code, how_to_resolve
from agentbook.base.ids import root_of
from agentbook.durable.journal.approval_requests import CallToApprove
from agentbook.durable.journal.fold import Fold
from agentbook.durable.journal.records import BusyKey, Pause, Wait, timestamp
from agentbook.durable.journal.unknown_outcomes import pause_for


@dataclass(frozen=True, slots=True, kw_only=True)
class Hold:
    """A call cannot finish yet. Its caller waits, and then takes the call through `DurableCall.perform` again.

    Most holds are ``Hold(until=…, reason=…)``. A run may resume early, so each pass must check its condition again.
    A hold without any condition means that the call is to be tried again at once.

    Attributes:
        until: when to try again, by `Writer.clock`.
        reason: what the call waits for. Views print it after "waiting for". It is stored, so redact it.
        signals: the questions, halts or sleeps that the run pauses for. They take precedence over `until`.
        approval: the approval for which the caller of a step must first ask the user.
        error: what a step raises in place of `signals` where the run cannot pause.
        busy_key: the effect key that another call is using. The engine resumes a halted run when the key changes.
    """

    until: datetime | None = None
    reason: str = ""
    signals: tuple[Paused, ...] = ()
    approval: CallToApprove | None = None
    error: Exception | None = None
    busy_key: BusyKey | None = None

    @property
    def is_over(self) -> bool:
        """True if there is nothing to wait for."""
        return self.until is None and not self.signals and self.approval is None

    def as_signals(self, run: str) -> tuple[Paused, ...]:
        """Return the signals with which `run` pauses."""
        if self.signals or self.until is None:
            return self.signals
        return (_HeldUntil(run, self.until, self),)


class _HeldUntil(Sleeping):
    """Carries a hold to the pause record, also from inside a tool or a sub-agent."""

    def __init__(self, run: str, until: datetime, hold: Hold) -> None:
        super().__init__(run, f"for {hold.reason}", timestamp(until))
        self.hold = hold


class KeyHalt(HaltSignal):
    """Halts a run that has waited too long for an effect key."""

    def __init__(self, run: str, cause: str, busy_key: BusyKey) -> None:
        super().__init__(run, cause)
        self.busy_key = busy_key


def is_unpaused(signal: Paused) -> bool:
    return isinstance(signal, ResumeHalt | QuestionPending | Sleeping | HaltSignal) and not signal.seq


def halt_for_other_run(signal: BaseException, run: str) -> HaltSignal | None:
    """Return the halt of `run` if `signal` is the `ResumeHalt` of another run, such as that of `book.once`."""
    if not isinstance(signal, ResumeHalt) or root_of(signal.run) == root_of(run):
        return None
    what = f"it waits for run {root_of(signal.run)}{DETAIL}{describe_unknown(signal.name, signal.cause, signal.known)}"
    advice = how_to_resolve(signal.run, signal.subject, signal.key, signal.known)
    return HaltSignal(run, f"{what}\n{advice} Then call {handle_code(run)}.resume().")


def pause_of(signals: Sequence[Paused], fold: Fold) -> tuple[Pause, Paused]:
    """Merge the signals of blocked calls into one pause record. Also return the first signal of the highest rank.

    An unknown outcome outranks any other halt, a halt outranks a question, and a question outranks a sleep. Questions
    are listed in the order in which they were asked, followed by those of sub-agents.
    """
    head = fold.head or 0
    own = fold.facts.questions
    halts = {signal.subject: signal for signal in reversed(signals) if isinstance(signal, ResumeHalt)}
    pending = {signal.question: signal for signal in signals if isinstance(signal, QuestionPending)}
    questions = sorted(pending, key=lambda id_: own[id_].seq if id_ in own else math.inf)
    sleeps = sorted((signal for signal in signals if isinstance(signal, Sleeping)), key=lambda sleep: sleep.until)
    if halts:
        ordered = list(reversed(halts.values()))
        return pause_for(ordered, head), ordered[0]
    halt = next((signal for signal in signals if isinstance(signal, HaltSignal)), None)
    if halt is not None:
        pause = Pause(reason="parked", cause=halt.cause, head=head)
        busy_key = halt.busy_key if isinstance(halt, KeyHalt) else None
        details = {"over": halt.over, "mismatch": halt.mismatch, "busy_key": busy_key}
        return pause.model_copy(update={name: value for name, value in details.items() if value is not None}), halt
    wait: dict[str, object] = {"until": sleeps[0].until} if sleeps else {}
    holds = [sleep.hold for sleep in sleeps if isinstance(sleep, _HeldUntil)]
    if holds:
        wait["reason"] = holds[0].reason
    busy_keys = [hold.busy_key for hold in holds if hold.busy_key is not None]
    if busy_keys:
        wait["busy_key"] = busy_keys[0]
    if questions:
        wait["questions"] = questions
        return Pause(reason="question", wait=Wait.model_validate(wait), head=head), pending[questions[0]]
    return Pause(reason="sleep", wait=Wait.model_validate(wait), head=head), sleeps[0]
