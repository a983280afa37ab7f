"""Run snapshots in their stream: created once, read from the leader, moved by compare-and-swap."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Callable, Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import cast

from pydantic import JsonValue
from pydantic_core import from_json

from agentbook import codec
from agentbook.errors import (
    ConfigError,
    JournalError,
    JournalFull,
    JournalTruncated,
    JournalUnavailable,
    PayloadTooLarge,
    RunNotFound,
)
from agentbook.ids import FORMAT_VERSION, other_format
from agentbook.jetstream.connection import Connection
from agentbook.jetstream.refusals import (
    Ack,
    PermissionDenied,
    Stored,
    StreamFull,
    TooLarge,
    Undecided,
    WrongLastSequence,
)
from agentbook.jetstream.streams import ACCESS, JOURNAL, RUNS, exists
from agentbook.journal.fold import Fold
from agentbook.journal.payloads import filled, spilled, unspilled
from agentbook.journal.reader import look_at_fold
from agentbook.journal.records import Commit, Pause, Record, decode
from agentbook.runs.events import StepEvent, event_of
from agentbook.runs.snapshots import RunSnapshot

log = logging.getLogger(__name__)

Read = Callable[[JsonValue], object]

_WRITE = "Agentbook-Write"
"""Names one write, so that its writer knows it again: two writers may save the same bytes."""

_BEHIND = (0.01, 0.02, 0.05, 0.1, 0.2, 0.5)
"""Seconds between two looks at a replica that is behind."""

_RETRY_SECONDS = (0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 4.0, 4.0, 4.0)
"""Pauses between the attempts of a write of which the server has not decided whether it came first."""


@dataclass(frozen=True, slots=True)
class Versioned:
    """A snapshot and the sequence it is stored at: the expectation of the next save."""

    snapshot: RunSnapshot
    seq: int


async def create(connection: Connection, snapshot: RunSnapshot) -> Versioned | None:
    """Store a run's first snapshot; None if the id is taken. This write is the claim on the id."""
    given = await spilled(connection, snapshot.run, snapshot.input, "the input")
    return await save(connection, snapshot.model_copy(update={"input": given}), 0)


async def with_input(connection: Connection, run: RunSnapshot) -> RunSnapshot:
    """Return a snapshot with its input in place, though that is large and lies in the object store: not to be saved.

    Raises:
        JournalTruncated: it is missing there.
    """
    given = await unspilled(connection, run.run, run.input)
    return run if given is run.input else run.model_copy(update={"input": given})


async def input_of(connection: Connection, run: RunSnapshot) -> object:
    """Return what a run was started with, decoded. Raises as `with_input`."""
    return codec.decode(await unspilled(connection, run.run, run.input))


async def load(connection: Connection, run: str) -> Versioned | None:
    """Read a run's snapshot from the stream's leader; None if there is no such run.

    Raises:
        FormatVersion: it was written by another version.
    """
    stored = await connection.last(RUNS, connection.names.run(run))
    return None if stored is None else Versioned(decode_snapshot(stored.data, run), stored.seq)


async def require(connection: Connection, run: str) -> Versioned:
    """Read a run's snapshot like `load`, but raise `RunNotFound` if there is no such run."""
    if (current := await load(connection, run)) is None:
        raise RunNotFound(f"there is no run {run!r} in this book")
    return current


async def change(connection: Connection, run: str, changed: Callable[[RunSnapshot], RunSnapshot]) -> Versioned | None:
    """Change what a snapshot notes, without any effect. Returns None if it is as it was, has ended or is not there."""
    while (current := await load(connection, run)) is not None and not current.snapshot.ended:
        following = changed(current.snapshot)
        if following == current.snapshot:
            break
        if (saved := await save(connection, following, current.seq)) is not None:
            return saved
    return None


async def fold_of(connection: Connection, run: RunSnapshot) -> Fold:
    """Read the journal of a run, which must hold all that its snapshot knows of. Raises as `read_fold`."""
    return await look_at_fold(connection, run.run, run.step_name, run.step.head, run.step.accepted_seq)


async def last_record(connection: Connection, run: str, step: str) -> Record | None:
    """Read the last record of a journal from the stream's leader; None if it is empty."""
    stored = await connection.last(JOURNAL, connection.names.journal(run, step))
    return None if stored is None else decode(stored.data, stored.seq)


async def unaccepted_event(connection: Connection, run: RunSnapshot) -> StepEvent | None:
    """Return the event of a turn that has ended in the journal but not in the snapshot: its holder may have died."""
    record = await last_record(connection, run.run, run.step_name)
    if isinstance(record, Commit | Pause) and record.seq > (run.step.accepted_seq or 0):
        return event_of(record)
    return None


@contextmanager
def unless_unreadable(run: str, found: dict[str, JournalError] | None = None) -> Generator[None]:
    """Leave a block about one run of many if that run is damaged, or of another version: it must hide no other.

    Args:
        found: gets the error, by run; without it, the log does.
    """
    try:
        yield
    except (JournalUnavailable, JournalFull):
        raise  # they are the server's, and would meet each run
    except JournalError as error:
        if found is None:
            log.warning("run %s is left out: %s", run, error)
        else:
            found[run] = error


async def every(
    connection: Connection, after: int = 0, unreadable: dict[str, JournalError] | None = None
) -> AsyncIterator[RunSnapshot]:
    """Each run that was saved `after` a sequence, once, as its newest snapshot has it; those of sub-agents too.

    One that cannot be read is left out, as by `unless_unreadable`.
    """
    for stored in await newest(connection, after):
        with unless_unreadable(run := stored.subject.rpartition(".")[2], unreadable):
            yield decode_snapshot(stored.data, run)


async def newest(connection: Connection, after: int = 0) -> list[Stored]:
    """Return the same as it is stored."""
    subject = connection.names.run("*")
    last = await connection.last(RUNS, subject)
    found: dict[str, Stored] = {}
    reached = after
    for pause in _BEHIND:
        async for stored in connection.read(RUNS, subject, start=reached + 1):
            # One that is saved while we read comes again.
            found[stored.subject], reached = stored, stored.seq
        if last is None or reached >= last.seq:
            break
        # Any replica answers a read, and one may be behind: a run that was begun just now must be there.
        await asyncio.sleep(pause)
    return list(found.values())


async def ids(connection: Connection) -> list[str]:
    found: list[str] = []
    while True:
        body: dict[str, object] = {"subjects_filter": connection.names.run("*"), "offset": len(found)}
        info = await connection.api.call(f"STREAM.INFO.{connection.names.stream(RUNS)}", body)
        subjects = cast("dict[str, dict[str, int] | None]", info["state"]).get("subjects") or {}
        found += [subject.rpartition(".")[2] for subject in subjects]
        if not subjects or len(found) >= cast("int", info["total"]):
            return found


def decode_snapshot(data: bytes, run: str) -> RunSnapshot:
    """Read a stored snapshot.

    Raises:
        FormatVersion: it was written by another version.
        JournalError: it is no snapshot.
    """
    try:
        fields = from_json(data)
        if fields.get("v") == FORMAT_VERSION:
            return RunSnapshot.model_validate(fields)
    except (ValueError, AttributeError) as error:
        raise JournalError(
            f"the snapshot of run {run} cannot be read: upgrade agentbook if a newer one wrote it, or restore a backup."
        ) from error
    raise other_format(f"run {run}", repr(fields.get("v")))


async def save(
    connection: Connection, snapshot: RunSnapshot, expect: int, *, ttl: str | None = None
) -> Versioned | None:
    """Store a run's next snapshot; None if another writer came first.

    Args:
        ttl: for how long it is kept; None for ever.
    """
    subject, what = connection.names.run(snapshot.run), f"the snapshot of run {snapshot.run}"
    seq = await compare_and_swap(connection, RUNS, subject, snapshot.encode(), expect, what=what, ttl=ttl)
    return None if seq is None else Versioned(snapshot, seq)


async def compare_and_swap(
    connection: Connection, stream: str, subject: str, data: bytes, expect: int, *, what: str, ttl: str | None = None
) -> int | None:
    """Store the next state of what a subject holds, unless another writer came first.

    Of several writers that have read the same state, the server accepts one. So no change is lost, and none is made on
    the ground of a state that is over.

    Args:
        expect: the sequence of the state that this one follows; 0 if the subject must be empty.
        what: what it is, for the text of an error.
        ttl: for how long it is kept; None for ever.

    Returns:
        The sequence that it is stored at; None if another writer came first.

    Raises:
        JournalUnavailable: the server does not decide who came first. And as `store`.
    """
    write = os.urandom(8).hex()
    for pause in _RETRY_SECONDS:
        try:
            ack = await store(connection, subject, data, what=what, expect=expect, ttl=ttl, headers={_WRITE: write})
            return ack.seq
        except WrongLastSequence:
            stored = await connection.last(stream, subject)
            # A lost ack looks the same (journal/README.md, Append): our own write at the tail means that we won.
            if stored is not None and stored.headers.get(_WRITE) == write:
                return stored.seq
            if (stored.seq if stored is not None else 0) != expect:
                return None
        # On R3 another write can be proposed and not yet applied: who won is not decided.
        await asyncio.sleep(pause)
    raise JournalUnavailable(f"{what} is still undecided: try again")


async def note_remote_agent(connection: Connection, name: str) -> None:
    """Note that a remote worker has polled for an agent: from now on it can be started by its name."""
    subject = connection.names.subject("access", "agent", name)
    if await connection.last(ACCESS, subject) is None:
        await store(connection, subject, name.encode(), what=f"the name of agent {name}")


async def remote_agents(connection: Connection) -> list[str]:
    if not await exists(connection, ACCESS):
        return []
    noted = connection.read(ACCESS, connection.names.subject("access", "agent", "*"))
    return [each.data.decode() async for each in noted]


async def store(
    connection: Connection,
    subject: str,
    data: bytes,
    *,
    what: str,
    expect: int | None = None,
    msg_id: str | None = None,
    ttl: str | None = None,
    headers: Mapping[str, str] | None = None,
) -> Ack:
    """Publish one message, again while the server has not decided.

    Args:
        what: what it is, for the text of an error: ``the snapshot of run order-42``.
        ttl: for how long it is kept; None for ever.

    Raises:
        WrongLastSequence: another message came first.
        SubjectFull: the subject already holds its message.
        JournalUnavailable: the server did not decide before the append deadline.
        JournalFull: the stream has no room.
        PayloadTooLarge: the server does not accept a message of that size.
        ConfigError: the connection may not publish there.
    """
    try:
        return await connection.publish_decided(subject, data, expect=expect, msg_id=msg_id, ttl=ttl, headers=headers)
    except Undecided as error:
        raise JournalUnavailable(
            f"the server did not decide {what} in time: {error}. Nothing is guessed; try again when it answers."
        ) from error
    except StreamFull as error:
        raise JournalFull(
            f"no room for {what} ({len(data):,} bytes): purge ended runs or raise the stream's limit. "
            f"The server said: {error}"
        ) from error
    except TooLarge as error:
        raise PayloadTooLarge(what, error.size, error.limit) from error
    except PermissionDenied as error:
        raise ConfigError(
            f"this connection may not publish to {subject}: give its user that permission. {error}"
        ) from error


async def output_of(connection: Connection, run: RunSnapshot, read: Read = codec.decode) -> object:
    """Return the output of a completed run, decoded by `read`.

    Raises:
        JournalTruncated: the commit that holds it is gone.
    """
    step = run.step
    if step.accepted_seq is None:
        return read(step.output)
    stored = await connection.at(JOURNAL, step.accepted_seq)
    record = await filled(connection, decode(stored.data, stored.seq)) if stored else None
    if not isinstance(record, Commit):
        raise JournalTruncated(f"the commit that ended run {run.run} (record {step.accepted_seq}) is gone")
    return read(record.output)
