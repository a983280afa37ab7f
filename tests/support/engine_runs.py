"""Runs, and what happens to them, for the tests of the pure engine."""

from datetime import datetime, timedelta

from agentbook.durable.journal.records import ErrorInfo
from agentbook.durable.runs.events import StepEvent
from agentbook.durable.runs.snapshots import RunSnapshot, StepSnapshot
from agentbook.durable.runs.transitions import Accepted, Dropped, advance, with_clocks_started
from agentbook.durable.runs.wake_conditions import timers_of

AT = "2026-01-01T00:00:00.000Z"


def after(seconds):
    text = (datetime.fromisoformat(AT) + timedelta(seconds=seconds)).isoformat(timespec="milliseconds")
    return text.replace("+00:00", "Z")


def a_run(saga=False, **step):
    """A run that has begun at `AT`."""
    return with_clocks_started(
        RunSnapshot(run="r", what="agent", type="clerk", created=AT, saga=saga, step=StepSnapshot(**step))
    )


def event(kind, seq=None, *, iteration=0, attempt=1, step="agent", **more):
    return StepEvent(type=kind, run="r", step=step, iteration=iteration, attempt=attempt, journal_seq=seq, **more)


def failing(seq, attempt=1, iteration=0, **more):
    error = ErrorInfo(type="ValueError", message="no")
    return event("step.failed", seq, attempt=attempt, iteration=iteration, error=error, **({"retriable": True} | more))


def fired(run, purpose):
    """The timer of this purpose that the run has armed."""
    return next(wake for wake in timers_of(run) if wake.purpose == purpose)


def accept(run, happened, seconds=0.0, **more):
    outcome = advance(run, happened, at=after(seconds), **more)
    assert isinstance(outcome, Accepted), outcome
    return outcome.snapshot


def refuse(run, happened, seconds=0.0, **more):
    outcome = advance(run, happened, at=after(seconds), **more)
    assert isinstance(outcome, Dropped), outcome
    return outcome.reason


def ignored(run, happened, seconds=0.0):
    """Nothing comes of it but, at the most, effects that were missing."""
    return not isinstance(advance(run, happened, at=after(seconds)), Accepted)
