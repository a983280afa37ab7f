"""Store run snapshots: created once, read from the stream leader, and updated by compare-and-swap."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Generator, Mapping
from contextlib import aclosing, contextmanager
from dataclasses import dataclass

from pydantic import JsonValue
from pydantic_core import from_json

from agentbook.base import codec, tracing
from agentbook.base.errors import (
    ConfigError,
    JournalError,
    JournalFull,
    JournalTruncated,
    JournalUnavailable,
    PayloadTooLarge,
    RunNotFound,
)
from agentbook.base.ids import AGENT_STEP, FORMAT_VERSION, other_format, run_of
from agentbook.durable.journal.approval_requests import APPROVAL_PREFIX
from agentbook.durable.journal.block_steps import answers_in
from agentbook.durable.journal.checkpoints import copied
from agentbook.durable.journal.fold import Facts, Fold
from agentbook.durable.journal.payloads import filled, spilled, unspilled
from agentbook.durable.journal.reader import look_at_fold
from agentbook.durable.journal.records import Commit, Pause, Record, Redactions, decode, merged_redactions
from agentbook.durable.runs.events import StepEvent, event_of
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.jetstream.client.connection import QUIET, Connection
from agentbook.jetstream.client.refusals import (
    Ack,
    PermissionDenied,
    Stored,
    StreamFull,
    TooLarge,
    Undecided,
    WrongLastSequence,
)
from agentbook.jetstream.client.streams import ACCESS, JOURNAL, RUNS, exists

log = logging.getLogger(__name__)

NOTEBOOK_LABEL = "notebook"
"""The label that tells the retention of a notebook's run that has no `Origin`, as in marimo or with `book.once`."""

Read = Callable[[JsonValue], object]

_WRITE = "Agentbook-Write"
"""Header with a unique id per write. Two writers may save identical bytes, and each must recognize its own."""

_RETRY_SECONDS = (0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 4.0, 4.0, 4.0)
"""Delays in seconds between attempts of a compare-and-swap whose outcome is still undecided."""


@dataclass(frozen=True, slots=True)
class Versioned:
    """A snapshot and its stream sequence, which the next compare-and-swap expects."""

    snapshot: RunSnapshot
    seq: int


_saving: dict[tuple[Connection, str], asyncio.Future[Versioned | None]] = {}
"""The saves in flight, by connection and run id."""

_commits: dict[tuple[Connection, int], Commit] = {}
"""The last commits of the runs that are being completed, by connection and sequence."""


async def create(connection: Connection, snapshot: RunSnapshot) -> Versioned | None:
    """Store a run's first snapshot, which reserves its id. Return None if the id is taken."""
    value = await spilled(connection, snapshot.run, snapshot.input, "the input")
    labels = snapshot.labels
    if connection.notebook and not (snapshot.origin or snapshot.parent or snapshot.in_batch):
        labels = {NOTEBOOK_LABEL: connection.notebook, **labels}
    return await save(connection, snapshot.model_copy(update={"input": value, "labels": labels}), 0)


async def with_input(connection: Connection, run: RunSnapshot) -> RunSnapshot:
    """Return the snapshot with a large input loaded, or raise `JournalTruncated`. Never save the result."""
    value = await unspilled(connection, run.run, run.input)
    if value is run.input:
        return run
    return run.model_copy(update={"input": value})


async def input_of(connection: Connection, run: RunSnapshot) -> object:
    return codec.decode(await unspilled(connection, run.run, run.input))


async def load(connection: Connection, run: str) -> Versioned | None:
    """Read a run's snapshot from the stream leader, or return None. Raises `FormatVersion` for another version."""
    stored = await connection.last(RUNS, connection.names.run(run))
    if stored is None:
        return None
    return Versioned(decode_snapshot(stored.data, run), stored.seq)


async def require(connection: Connection, run: str) -> Versioned:
    current = await load(connection, run)
    if current is None:
        raise RunNotFound(f"there is no run {run!r} in this book")
    return current


async def change(connection: Connection, run: str, changed: Callable[[RunSnapshot], RunSnapshot]) -> Versioned | None:
    """Update a snapshot without dispatching or arming timers. Return None if the run is unchanged, ended or missing."""
    while True:
        current = await load(connection, run)
        if current is None or current.snapshot.ended:
            return None
        updated = changed(current.snapshot)
        if updated == current.snapshot:
            return None
        saved = await save(connection, updated, current.seq)
        if saved is not None:
            return saved


async def amend(connection: Connection, run: str, changed: Callable[[RunSnapshot], RunSnapshot]) -> None:
    """Like `change`, even if the run has ended. A purged run stays empty."""
    while True:
        current = await load(connection, run)
        if current is None or current.snapshot.status == "purged":
            return
        updated = changed(current.snapshot)
        if updated == current.snapshot or await save(connection, updated, current.seq):
            return


async def note_redactions(connection: Connection, run: str, new: Redactions) -> Redactions:
    """Add redactions to a run's snapshot, even if the run has ended. Return those that it had before."""
    while True:
        current = await load(connection, run)
        if current is None or current.snapshot.status == "purged":
            return {}
        known = current.snapshot.redacted
        both = merged_redactions(known, new)
        if both == known:
            return known
        if await save(connection, current.snapshot.model_copy(update={"redacted": both}), current.seq) is not None:
            return known


async def fold_of(connection: Connection, run: RunSnapshot) -> Fold:
    """Read a run's journal, at least up to the last record that the snapshot accepted. Raises as `read_fold` does."""
    return await look_at_fold(connection, run.run, run.step_name, run.step.head, run.step.accepted_seq)


async def facts_asking(connection: Connection, run: RunSnapshot, question: str) -> Facts:
    """Return the facts of the run that asks a question: `run` itself, or one of its sub-agents."""
    return (await fold_with(connection, run, question.removeprefix(APPROVAL_PREFIX))).facts


async def fold_with(connection: Connection, run: RunSnapshot, key: str) -> Fold:
    """Return the fold of the run that has made the call `key`: `run` itself, or one of its sub-agents."""
    caller = run_of(key)
    if caller.startswith(f"{run.run}~"):
        return await look_at_fold(connection, caller, AGENT_STEP, None)
    return await fold_of(connection, run)


async def last_record(connection: Connection, run: str, step: str) -> Record | None:
    stored = await connection.last(JOURNAL, connection.names.journal(run, step))
    return None if stored is None else decode(stored.data, stored.seq)


async def unaccepted_event(connection: Connection, run: RunSnapshot) -> StepEvent | None:
    """Return the event of a turn that has ended in the journal but not in the snapshot, or None."""
    record = await last_record(connection, run.run, run.step_name)
    if isinstance(record, Commit | Pause) and record.seq > (run.step.accepted_seq or 0):
        return event_of(record)
    return None


@contextmanager
def unless_unreadable(run: str, found: dict[str, JournalError] | None = None) -> Generator[None]:
    """Suppress the error of a damaged or incompatible run, so that one such run does not break a scan of many.

    Errors are collected in `found` by run id, or logged if it is omitted.
    """
    try:
        yield
    except (JournalUnavailable, JournalFull):
        raise  # server errors affect every run
    except JournalError as error:
        if found is None:
            log.warning("Skipping unreadable run %s: %s", run, error)
        else:
            found[run] = error


async def every(connection: Connection, after: int = 0) -> AsyncIterator[RunSnapshot]:
    """Yield the latest snapshot of each run or sub-agent saved after sequence `after`.

    Unreadable runs are skipped; see `unless_unreadable`.
    """
    for stored in await newest(connection, after):
        run = stored.subject.rpartition(".")[2]
        with unless_unreadable(run):
            yield decode_snapshot(stored.data, run)


async def newest(connection: Connection, after: int = 0) -> list[Stored]:
    found = {stored.subject: stored async for stored in saves(connection, after)}
    return list(found.values())


async def saves(connection: Connection, after: int = 0) -> AsyncIterator[Stored]:
    """Yield the stored snapshots without collecting them. A run that is saved during the read appears again."""
    subject = connection.names.run("*")
    last = await connection.last(RUNS, subject)
    if last is None:
        return
    async for stored in scan(connection, subject, after + 1, last.seq):
        yield stored


async def scan(
    connection: Connection, subject: str, start: int, reach: int, *, batch: int | None = None
) -> AsyncGenerator[Stored]:
    """Yield the snapshots from sequence `start` to the end of the stream.

    Any replica can serve a read. If a lagging one ends before sequence `reach`, the leader supplies what is missing.
    """
    while True:
        async with aclosing(connection.read(RUNS, subject, start=start, batch=batch)) as messages:
            async for stored in messages:
                start = stored.seq + 1
                yield stored
        if start > reach:
            return
        following = await connection.next(RUNS, subject, start)
        if following is None:
            return
        start = following.seq + 1
        yield following


async def ids(connection: Connection) -> list[str]:
    return [subject.rpartition(".")[2] for subject in await connection.subjects(RUNS, connection.names.run("*"))]


def decode_snapshot(data: bytes, run: str) -> RunSnapshot:
    try:
        fields = from_json(data)
        if fields.get("v") == FORMAT_VERSION:
            return RunSnapshot.model_validate(fields)
    except (ValueError, AttributeError) as error:
        raise JournalError(
            f"The snapshot of run {run} cannot be read. Upgrade agentbook if a newer version wrote it, or restore a "
            "backup."
        ) from error
    raise other_format(f"run {run}", fields.get("v"))


async def save(connection: Connection, snapshot: RunSnapshot, expect: int, *, quiet: bool = False) -> Versioned | None:
    """Store a run's next snapshot, or return None on a conflict.

    Args:
        quiet: spare those who wait for the run from decoding it. They see it only when they poll.
    """
    subject = connection.names.run(snapshot.run)
    what = f"the snapshot of run {snapshot.run}"
    data = snapshot.encode()
    key = (connection, snapshot.run)
    outcome = _saving[key] = asyncio.get_running_loop().create_future()
    headers = {QUIET: "1"} if quiet else None
    saved = None
    try:
        seq = await compare_and_swap(connection, RUNS, subject, data, expect, what=what, headers=headers)
        if seq is not None:
            saved = Versioned(snapshot, seq)
        return saved
    finally:
        outcome.set_result(saved)
        _saving.pop(key, None)


async def being_saved(connection: Connection, run: str, timeout: float) -> Versioned | None:
    """Return the snapshot that this connection is saving, once it is stored.

    Returns None if there is no such save, if it fails, or after `timeout` seconds.
    """
    outcome = _saving.get((connection, run))
    if outcome is None:
        return None
    await asyncio.wait([outcome], timeout=timeout)
    return outcome.result() if outcome.done() else None


async def compare_and_swap(
    connection: Connection,
    stream: str,
    subject: str,
    data: bytes,
    expect: int,
    *,
    what: str,
    ttl: str | None = None,
    headers: Mapping[str, str] | None = None,
) -> int | None:
    """Write to a subject if its last sequence is `expect` (0: the subject is empty).

    If several writers have read the same state, the server accepts only one, so no update is lost or based on stale
    data.

    Returns:
        The new sequence, or None if another writer won.

    Raises:
        JournalUnavailable: the outcome stayed undecided. Also raises the errors of `store`.
    """
    write = os.urandom(8).hex()
    headers = {**(headers or {}), _WRITE: write}
    for pause in _RETRY_SECONDS:
        try:
            ack = await store(connection, subject, data, what=what, expect=expect, ttl=ttl, headers=headers)
            return ack.seq
        except WrongLastSequence:
            stored = await connection.last(stream, subject)
            # A lost ack also ends up here (internals/journal.md, Append). If the tail is our write, we won.
            if stored is not None and stored.headers.get(_WRITE) == write:
                return stored.seq
            tail = 0 if stored is None else stored.seq
            if tail != expect:
                return None
        # With replication, a competing write can be proposed but not yet applied, so the winner is undecided.
        await asyncio.sleep(pause)
    raise JournalUnavailable(f"The server has not confirmed or rejected {what}. Try again.")


async def note_remote_agent(connection: Connection, name: str) -> None:
    """Register an agent that a remote worker has polled for, so that it can be started by name."""
    subject = connection.names.subject("access", "agent", name)
    if await connection.last(ACCESS, subject) is None:
        await store(connection, subject, name.encode(), what=f"the name of agent {name}")


async def remote_agents(connection: Connection) -> list[str]:
    if not await exists(connection, ACCESS):
        return []
    entries = connection.read(ACCESS, connection.names.subject("access", "agent", "*"))
    return [stored.data.decode() async for stored in entries]


async def note_gateway_address(connection: Connection, url: str) -> None:
    """Store the gateway's URL, for links that are created later."""
    subject = connection.names.subject("access", await connection.book_id(), "address")
    await store(connection, subject, url.encode(), what="the gateway's address")


async def gateway_address(connection: Connection) -> str:
    subject = connection.names.subject("access", await connection.book_id(), "address")
    if not await exists(connection, ACCESS):
        return ""
    stored = await connection.last(ACCESS, subject)
    return stored.data.decode() if stored else ""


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
    """Publish a message, retrying until the server confirms or rejects it.

    Raises:
        WrongLastSequence: another writer won.
        SubjectFull: the subject already holds its one message.
        JournalUnavailable: the outcome was still unknown at the append deadline.
        JournalFull: the stream is full.
        PayloadTooLarge: the message exceeds the server's size limit.
        ConfigError: the connection has no permission to publish to the subject.
    """
    try:
        return await connection.publish_decided(subject, data, expect=expect, msg_id=msg_id, ttl=ttl, headers=headers)
    except Undecided as error:
        raise JournalUnavailable(
            f"The server did not confirm {what} in time: {error}. Try again when the server is available."
        ) from error
    except StreamFull as error:
        raise JournalFull(
            f"No room for {what} ({len(data):,} bytes). Purge ended runs or raise the stream's limit. Server error: "
            f"{error}"
        ) from error
    except TooLarge as error:
        raise PayloadTooLarge(what, error.size, error.limit) from error
    except PermissionDenied as error:
        raise ConfigError(
            f"This connection may not publish to {subject}. Grant its NATS user that permission. {error}"
        ) from error


async def publish_event(
    connection: Connection, event: StepEvent, trace: str | None = None, *, applied: bool = False
) -> None:
    """Add an event to its run's history. Pass `applied` if the snapshot reflects it, so that no engine receives it."""
    subject = connection.names.event(event.run, applied=applied)
    what = f"the event {event.type} of run {event.run}"
    await store(connection, subject, event.encode(), what=what, msg_id=event.message_id, headers=tracing.headers(trace))


@contextmanager
def sharing_commit(connection: Connection, commit: Commit) -> Generator[None]:
    """Within this block, let `output_of` use a stored commit without reading it."""
    _commits[connection, commit.seq] = commit
    try:
        yield
    finally:
        _commits.pop((connection, commit.seq), None)


async def output_of(connection: Connection, run: RunSnapshot, read: Read = codec.decode) -> object:
    """Return the output of a completed run, decoded by `read`. Raises `JournalTruncated` if its commit is missing."""
    step = run.step
    if step.accepted_seq is None:
        return read(step.output)
    shared = _commits.get((connection, step.accepted_seq))
    if shared is not None and shared.output is not None:  # a commit that comes from a fold has lost its output
        return read(copied(shared.output))
    stored = await connection.at(JOURNAL, step.accepted_seq)
    record = None
    if stored is not None:
        record = await filled(connection, decode(stored.data, stored.seq))
    if isinstance(record, Pause) and run.finished_at:  # a `journaled` block, which writes no commit
        fold = await fold_of(connection, run)
        return read(answers_in(fold.facts.records())[-1].value)
    if not isinstance(record, Commit):
        raise JournalTruncated(f"The commit that ended run {run.run} (record {step.accepted_seq}) is missing.")
    return read(record.output)
