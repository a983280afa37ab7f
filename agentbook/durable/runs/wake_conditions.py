"""Decide whether a message or timer wakes a waiting run. Pure: no clock or network.

A waiting run occupies no worker. Its snapshot lists the conditions that end the wait: a deadline, messages of certain
modes, or answers to certain questions. The first one wins. `transitions.py` then advances the run, and `timers.py`
fires the timers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta

from agentbook.base.clock import LONGEST_WAIT
from agentbook.base.errors import ConfigError
from agentbook.base.ids import listed_names
from agentbook.durable.journal.records import timestamp
from agentbook.durable.runs.events import RunMessage
from agentbook.durable.runs.limits import LONGEST_SECONDS
from agentbook.durable.runs.snapshots import Purpose, RunSnapshot, StepSnapshot

MODES = ("steer", "follow_up")
"""The input modes that end a wait for input by default."""


class Wake(RunMessage):
    """A fired timer: the end of a wait, or a deadline.

    Attributes:
        purpose: ``wait`` (requested by the run's code), ``retry`` (backoff), ``delay`` (between turns), ``timeout`` (of
            the attempt) or ``duration`` (of the run).
        dispatch: the dispatch that armed the timer. Together with `purpose`, it identifies the timer.
        until: the deadline (RFC 3339 UTC). A timer with the same identity and another deadline is stale.
    """

    noun = "a timer"

    purpose: Purpose
    dispatch: int
    until: str


@dataclass(frozen=True, slots=True)
class Arrival:
    """A queued input that may end a run's wait. An answer's `request_id` contains the question's id."""

    run: str
    step: str
    mode: str
    request_id: str


def message_wakes(step: StepSnapshot, message: Arrival) -> bool:
    """Return whether the run is waiting for this message's mode or question.

    Any other message does not wake the run, and stays queued until a turn reads it. So does an answer during a pause,
    because the run's other questions must stay open.
    """
    wait = step.wait
    if step.status != "waiting" or step.waits_for != "wait" or wait is None:
        return False
    if message.mode == "answer":
        return not step.paused and message.request_id.removeprefix("answer:") in (wait.questions or ())
    return message.mode in (wait.modes or ())


def timer_is_due(run: RunSnapshot, timer: Wake) -> bool:
    """Return whether a fired timer matches the run's current wait or one of its deadlines.

    A timer can fire late or twice, and a timer from an earlier wait must not shorten a later one. Both its dispatch and
    its deadline must therefore match the snapshot.
    """
    step = run.step
    if step.status not in ("running", "waiting"):
        # Halted and ended runs have no deadlines.
        return False
    match timer.purpose:
        case "timeout":
            clock = step.times_out
            return clock is not None and (clock.until, clock.dispatch) == (timer.until, timer.dispatch)
        case "duration":
            left_to_holder = step.self_timed and step.status == "running"
            return not run.rolling_back and not left_to_holder and timer.until == lasts_until(step)
        case _:
            if step.status != "waiting" or step.waits_for != timer.purpose or step.wait is None:
                return False
            return step.dispatch == timer.dispatch and step.wait.until == timer.until


def timers_of(run: RunSnapshot, *, earlier: bool = False) -> Iterator[Wake]:
    """Yield the timers for a run's wait and limits. With `earlier`, include those armed by earlier dispatches."""
    step = run.step
    name = run.step_name
    if step.status == "waiting" and step.waits_for is not None and step.wait is not None and step.wait.until:
        yield Wake(run=run.run, step=name, purpose=step.waits_for, dispatch=step.dispatch, until=step.wait.until)
    if step.status not in ("running", "waiting"):
        return

    clock = step.times_out
    if clock is not None and (earlier or clock.dispatch >= step.dispatch):
        yield Wake(run=run.run, step=name, purpose="timeout", dispatch=clock.dispatch, until=clock.until)

    until = lasts_until(step)
    arms_duration = earlier or step.dispatch == 1 or run.finishes
    if until is not None and arms_duration and not run.rolling_back:
        yield Wake(run=run.run, step=name, purpose="duration", dispatch=1, until=until)


def lasts_until(step: StepSnapshot) -> str | None:
    if step.loop is None or step.loop.max_duration is None or step.first_dispatch is None or step.paused:
        return None
    return later(step.first_dispatch, step.loop.max_duration)


def time_limit(run: RunSnapshot, claimed: str) -> tuple[datetime, str] | None:
    """Return the earliest deadline that a worker must enforce itself, with its limit's name. `claimed` is its start."""
    step = run.step
    if not step.self_timed or run.rolling_back or step.stop is not None:
        return None
    deadlines: list[tuple[datetime, str]] = []
    if step.timeout:
        times_out = later(claimed, step.timeout)
        deadlines.append((datetime.fromisoformat(times_out), "timeout"))
    end = lasts_until(step)
    if end:
        deadlines.append((datetime.fromisoformat(end), "max_duration"))
    return min(deadlines, default=None)


def later(at: str, seconds: float) -> str:
    return timestamp(datetime.fromisoformat(at) + timedelta(seconds=seconds))


def instant(now: datetime, *, delay: float | timedelta | None = None, until: datetime | None = None) -> str | None:
    """Return the timestamp at which a wait ends, or None if it has passed or none was given.

    `delay` is in seconds. If `until` is also given, the earlier one applies.

    Raises:
        ConfigError: `until` has no time zone, `delay` is not finite, or the wait is longer than ten years.
    """
    ends: list[datetime] = []
    if delay is not None:
        seconds = delay.total_seconds() if isinstance(delay, timedelta) else delay
        if not abs(seconds) <= LONGEST_SECONDS:
            raise ConfigError(f"a wait of {seconds:,} s is longer than ten years: delay is in seconds")
        ends.append(now + timedelta(seconds=seconds))
    if until is not None:
        if until.tzinfo is None:
            raise ConfigError(f"a wait until {until} has no time zone. Use datetime.now(UTC) + …, or add tzinfo=.")
        if until - now > LONGEST_WAIT:
            raise ConfigError(f"a wait until {until} is longer than ten years")
        ends.append(until)
    end = min(ends, default=None)
    if end is None or end <= now:
        return None
    return timestamp(end)


def modes_of(until_input: bool | str | Collection[str]) -> list[str] | None:
    """Return the modes that end a wait for input, or None for no such wait. Raises `ConfigError` for a bad mode."""
    if isinstance(until_input, bool):
        return list(MODES) if until_input else None
    modes = list(listed_names("until_input", until_input, accepts_one=True))
    unknown = [mode for mode in modes if mode not in MODES]
    if unknown or not modes:
        raise ConfigError(f"Invalid until_input {until_input!r}: expected True, or one or more of {', '.join(MODES)}.")
    return modes
