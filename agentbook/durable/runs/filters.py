"""The filters with which a user selects runs, in Python, the CLI and the gateway."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Protocol

from agentbook.base.errors import UsageError
from agentbook.base.times import When, parse_time
from agentbook.durable.journal.records import timestamp
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.durable.runs.status_words import FINISHED, GROUPS, STOPPED, WORDS, is_stopped

_SPECIAL = dict.fromkeys(word for words in WORDS.values() for word in words[1:])
STATUSES = (*(words[0] for words in WORDS.values()), *_SPECIAL, *GROUPS)
"""The words by which runs can be selected. Underscores and a stored status, such as ``completed``, are accepted too."""


class Named(Protocol):
    """An agent, workflow or handler."""

    @property
    def name(self) -> str: ...


@dataclass(frozen=True, slots=True)
class RunFilter:
    """Conditions that a run must all meet. None means any value. A sub-agent never matches.

    Attributes:
        statuses: the stored statuses that can match. A purged run matches only ``purged``.
        words: if not empty, the special cases that match. Some need a probe, so the reader of the runs checks them.
        stopped: whether the latest answer was stopped, which the stored status does not tell.
        label: ``name`` or ``name=value``.
        batch: selects the newest run of each of its rows.
        since: the earliest start, inclusive (RFC 3339 UTC).
        until: the latest start, exclusive.
        after: the `place_of` the last run on the previous page.
    """

    statuses: tuple[str, ...] | None = None
    words: tuple[str, ...] = ()
    label: str | None = None
    agent: str | None = None
    batch: str | None = None
    since: str | None = None
    until: str | None = None
    after: tuple[str, str] | None = None
    stopped: bool | None = None

    @classmethod
    def of(
        cls,
        now: datetime,
        *,
        status: str | None = None,
        label: str | None = None,
        agent: str | Named | None = None,
        batch: str | None = None,
        since: When | None = None,
        until: When | None = None,
    ) -> RunFilter:
        """Build a filter from a user's arguments, or raise `UsageError`."""
        statuses, words = (None, ()) if status is None else _selected_by(status)
        start = _timestamp(since, "since", now)
        end = _timestamp(until, "until", now)
        if start and end and start >= end:
            raise UsageError(f"The period from {start} to {end} is empty: `since` must be earlier than `until`.")
        agent_name = _name(getattr(agent, "name", agent), "agent")
        stopped = status == STOPPED if status in (STOPPED, FINISHED) else None
        return cls(
            statuses, words, _name(label, "label"), agent_name, _name(batch, "batch"), start, end, stopped=stopped
        )

    def matches(self, run: RunSnapshot) -> bool:
        if run.parent is not None or not self._has_label(run):
            return False
        if self.batch is not None and run.superseded:
            return False
        if self.stopped is not None and self.stopped != is_stopped(run):
            return False
        if self.after is not None and place_of(run) >= self.after:
            return False
        return self.overlaps(run.created, run.created) and self.accepts(run.shown.status, run.shown_type, run.batch)

    def accepts(self, status: str, agent: str, batch: str) -> bool:
        """Return whether a run with these properties can match."""
        has_status = status != "purged" if self.statuses is None else status in self.statuses
        return has_status and self.agent in (None, agent) and self.batch in (None, batch)

    def overlaps(self, oldest: str, newest: str) -> bool:
        """Return whether a run that started between these times can match."""
        too_old = self.since is not None and newest < self.since
        too_new = self.until is not None and oldest >= self.until
        on_earlier_page = self.after is not None and oldest > self.after[0]
        return not (too_old or too_new or on_earlier_page)

    def _has_label(self, run: RunSnapshot) -> bool:
        if self.label is None:
            return True
        name, has_value, value = self.label.partition("=")
        return name in run.labels and (not has_value or run.labels[name] == value)


def _selected_by(status: object) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the stored statuses and the special cases that a user's word selects."""
    word = str(status).replace("_", " ")
    for stored, words in WORDS.items():
        if status == stored or word == words[0]:
            return (stored,), ()
    if word not in STATUSES:
        raise UsageError(f"Invalid status {status!r}: expected one of {', '.join(STATUSES)}.")
    wanted = GROUPS.get(word, (word,))
    return tuple(stored for stored, words in WORDS.items() if set(words) & set(wanted)), wanted


def place_of(run: RunSnapshot) -> tuple[str, str]:
    """Return the key by which listings sort their runs."""
    return run.created, run.run


def _timestamp(value: When | None, parameter: str, now: datetime) -> str | None:
    if value is None:
        return None
    return timestamp(parse_time(value, parameter, now))


def _name(value: object, parameter: str) -> str | None:
    if value is None or isinstance(value, str):
        return value
    raise UsageError(f"Invalid {parameter} of type {type(value).__name__}: expected its name, as a string.")
