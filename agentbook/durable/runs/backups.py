"""Back up a book to a file, or restore it (internals/runs.md, Copies).

A backup is a zip file. Journal records are identified by their stream sequence, so the journal and the large values are
saved as JetStream stream snapshots. Run snapshots, inputs and dead letters are saved as messages. Tasks, timers, events
and memos are derived data and are recreated.

JetStream cannot snapshot several streams atomically, and the book stays in use during a backup. Each run tree therefore
gets its own consistent cut (`_cut`), and a restore drops the records and effect keys written after that cut.
"""

from __future__ import annotations

import asyncio
import re
import secrets
from collections import defaultdict
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO
from zipfile import ZIP_DEFLATED, BadZipFile, ZipFile
from zlib import error as zlib_error

from pydantic import BaseModel, ConfigDict

from agentbook.base import codec
from agentbook.base.errors import JournalError, ServerError, UsageError
from agentbook.base.failpoints import failpoint
from agentbook.base.file_writing import FileKind, user_file
from agentbook.base.ids import FORMAT_VERSION, SEAL_OBJECT, other_format, root_of, this_version
from agentbook.durable.journal import effect_ledger
from agentbook.durable.runs import storage
from agentbook.durable.runs.inputs import StoredInput
from agentbook.durable.runs.liveness import SILENCE
from agentbook.durable.runs.suspended_copies import in_a_copy, suspended, warning_of
from agentbook.jetstream.client import stream_backups, streams
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.refusals import (
    MORE_SERVERS,
    NO_PEERS,
    STREAM_NOT_FOUND,
    ApiError,
    Json,
    PublishError,
    Stored,
)
from agentbook.jetstream.client.streams import BOOK_ID, DEAD, INPUTS, JOURNAL, MEMO, PAYLOADS, RESTORING, RUNS

_CONTENTS = "book.json"
_BACKUP = FileKind("an empty file", is_private=True)  # an earlier backup may be the only one that has a run
_HEADERS = ("Agentbook-", "Nats-TTL")
_CONCURRENCY = 32
_NOT_RESTORED = "The book was not restored. Fix the problem and run the command again."


class _Part(BaseModel):
    model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64", defer_build=codec.DEFER_BUILD)


class _Entry(_Part):
    subject: str
    data: bytes
    seq: int
    headers: dict[str, str]

    @classmethod
    def of(cls, stored: Stored) -> _Entry:
        headers = {name: text for name, text in stored.headers.items() if name.startswith(_HEADERS)}
        return cls(subject=stored.subject, data=stored.data, seq=stored.seq, headers=headers)

    def is_confined_to(self, prefix: str) -> bool:
        """Return whether the subject is under `prefix` and the headers are known, so it cannot be an API request."""
        known = all(name.startswith(_HEADERS) and name.isprintable() for name in self.headers)
        one_line = not re.search(r"[\r\n]", "".join(self.headers.values()))
        return known and one_line and re.fullmatch(rf"{re.escape(prefix)}\.\S+", self.subject) is not None


class _TreeAtCut(_Part):
    """A run and its sub-agents at the moment when the journal stream was at sequence `upto`."""

    upto: int = 0
    runs: dict[str, _Entry] = {}
    inputs: dict[str, _Entry] = {}


class _Header(_Part):
    """The fields that a backup of any format has. `writer` is the version of agentbook that made it."""

    v: int = FORMAT_VERSION
    writer: str | None = None


class Contents(_Header):
    """The contents of a backup, other than the stream snapshots.

    Attributes:
        upto: the journal's last sequence when the backup started.
        states: the server-reported state of each stream that has a snapshot.
    """

    made: str
    place: str
    namespace: str | None
    book_id: str
    upto: int
    trees: dict[str, _TreeAtCut]
    dead: list[_Entry]
    states: dict[str, Json]


async def check_book(connection: Connection, place: str) -> None:
    if not await _state(connection, JOURNAL):
        raise UsageError(f"No book found in {place}. Pass its folder with --dir, or set AGENTBOOK_NAMESPACE.")
    await streams.provision(connection)


async def backup(connection: Connection, path: Path, place: str) -> Contents:
    """Write a book to a file that only the current user can read.

    Raises `UsageError` if the file exists or cannot be written, and `ServerError` if a request to the server fails.
    """
    with user_file(path, _BACKUP) as file:
        return await _write(connection, file, place)


async def _write(connection: Connection, file: IO[bytes], place: str) -> Contents:
    with _server_errors("No backup was made"), ZipFile(file, "w") as archive:
        made = await _now(connection)
        upto = await _last(connection, JOURNAL)
        changes = _Changes(connection)
        trees = await _cut(connection, changes)
        failpoint("after_backup_cut")
        states: dict[str, Json] = {}
        for base in (JOURNAL, PAYLOADS):  # order matters: a value is stored before the record that refers to it
            with archive.open(base, mode="w", force_zip64=True) as member:
                states[base] = await stream_backups.download(connection, connection.names.stream(base), member)
        await changes.read()
        end = await _last(connection, JOURNAL)
        for root, tree in trees.items():
            latest = changes.trees[root]
            if _is_purged(latest):  # if it was purged during the backup, its records are gone
                tree.runs = latest.runs
                tree.inputs = {}
                tree.upto = end  # only the ledger still knows what it has done
        dead = [_Entry.of(stored) async for stored in connection.read(DEAD, connection.names.dead("*"))]
        contents = Contents(
            writer=this_version(),
            made=made,
            place=place,
            namespace=connection.names.namespace,
            book_id=await connection.book_id(),
            upto=upto,
            trees=trees,
            dead=dead,
            states=states,
        )
        archive.writestr(_CONTENTS, contents.model_dump_json(), ZIP_DEFLATED)
    return contents


def _is_purged(tree: _TreeAtCut) -> bool:
    for subject, entry in tree.runs.items():
        with suppress(JournalError):  # an unreadable snapshot is no tombstone
            if storage.decode_snapshot(entry.data, subject.rpartition(".")[2]).status == "purged":
                return True
    return False


class _Changes:
    def __init__(self, connection: Connection) -> None:
        self.trees: defaultdict[str, _TreeAtCut] = defaultdict(_TreeAtCut)
        self._connection = connection
        self._reached = {RUNS: 0, INPUTS: 0}

    async def read(self) -> set[str]:
        """Read the messages stored since the last call, and return the ids of the affected root runs."""
        names = self._connection.names
        changed = await self._read_stream(RUNS, names.run("*"), run_token=-1)
        changed |= await self._read_stream(INPUTS, names.subject("input", ">"), run_token=-3)
        return changed

    async def _read_stream(self, base: str, subject: str, *, run_token: int) -> set[str]:
        changed: set[str] = set()
        while True:
            last = await self._connection.last(base, subject)
            if last is None or last.seq <= self._reached[base]:
                return changed
            async for stored in self._connection.read(base, subject, start=self._reached[base] + 1):
                root = root_of(stored.subject.split(".")[run_token])
                changed.add(root)
                tree = self.trees[root]
                entries = tree.runs if base == RUNS else tree.inputs
                entries[stored.subject] = _Entry.of(stored)
                self._reached[base] = stored.seq
            if self._reached[base] >= last.seq:  # otherwise a lagging replica answered
                return changed


async def _cut(connection: Connection, changes: _Changes) -> dict[str, _TreeAtCut]:
    """Capture each run tree's snapshots and inputs with a journal sequence, retrying trees that change meanwhile."""
    trees: dict[str, _TreeAtCut] = {}
    remaining = await changes.read()
    while remaining:
        upto = await _last(connection, JOURNAL)
        changed = await changes.read()
        for root in remaining - changed:
            trees[root] = _TreeAtCut(
                upto=upto, runs={**changes.trees[root].runs}, inputs={**changes.trees[root].inputs}
            )
        remaining &= changed
    return trees


def contents_of(file: Path) -> Contents:
    """Verify a backup and return its contents. Raises `UsageError` if it is invalid, or `FormatVersion`."""
    try:
        with ZipFile(file) as archive:
            damaged = archive.testzip()
            if damaged is not None:
                raise BadZipFile(damaged)
            data = archive.read(_CONTENTS).decode("utf-8-sig")
            header = _Header.model_validate_json(data)
            if header.v != FORMAT_VERSION:
                raise other_format(f"the backup {file}", header.v, header.writer)
            contents = Contents.model_validate_json(data)
            if not _is_a_book(contents) or contents.states.keys() - archive.namelist():
                raise BadZipFile(_CONTENTS)
            return contents
    except OSError as error:
        raise UsageError(f"Cannot read {file}: {error.strerror}") from error
    except (BadZipFile, zlib_error, KeyError, ValueError) as error:
        raise UsageError(
            f"{file} is damaged, or was not made by `agentbook server backup`. Nothing was changed."
        ) from error


def _is_a_book(contents: Contents) -> bool:
    names = streams.Names(contents.namespace)
    if list(contents.states) != [JOURNAL, PAYLOADS]:
        return False
    for tree in contents.trees.values():
        if not all(entry.is_confined_to(names.subject("run")) for entry in tree.runs.values()):
            return False
        if not all(entry.is_confined_to(names.subject("input")) for entry in tree.inputs.values()):
            return False
    return all(entry.is_confined_to(names.subject("dead")) for entry in contents.dead)


async def begin_restore(connection: Connection, *, replace: bool) -> None:
    """Empty the destination, and keep books from opening it. `upload_streams` and `finish_restore` must follow.

    Args:
        connection: a connection to the backup's namespace.
        replace: delete an existing book first.

    Raises:
        UsageError: a book already exists, or a process has it open. Nothing was changed.
        ServerError: a request to the server failed, in any phase. The partly restored book cannot be opened.
    """
    with _server_errors(_NOT_RESTORED):
        await _clear_destination(connection, replace)


async def upload_streams(connection: Connection, file: Path, contents: Contents) -> None:
    """Restore the journal and the large values."""
    with _server_errors(_NOT_RESTORED), ZipFile(file) as archive:
        for base, state in contents.states.items():
            config = streams.configuration(connection, base)
            if base == JOURNAL:
                config |= {"deny_delete": False, "metadata": streams.format_note() | {RESTORING: "yes"}}
            with archive.open(base) as member:
                await stream_backups.upload(connection, config, state, member)


async def finish_restore(connection: Connection, contents: Contents) -> list[str]:
    """Restore the runs, and give the book a new id. Return the ids of its unfinished runs, which are suspended."""
    with _server_errors(_NOT_RESTORED):
        await _delete(connection, MEMO)  # the journal now carries the RESTORING marker
        for base in streams.layout(connection.names).keys() - contents.states.keys():
            await streams.ensure(connection, base)
        await _drop_after_cut(connection, contents)
        trees = list(contents.trees.values())
        for first in range(0, len(trees), _CONCURRENCY):
            batch = trees[first : first + _CONCURRENCY]
            await asyncio.gather(*(_put_tree(connection, tree, contents) for tree in batch))
        for letter in contents.dead:
            await _put(connection, letter, letter.data)
        await streams.note(connection, {RESTORING: "", BOOK_ID: secrets.token_hex(8)})
        return await suspended(connection)


async def _drop_after_cut(connection: Connection, contents: Contents) -> None:
    """Delete the records that each run wrote after its cut, and the ledger entries that refer to those records."""
    names = connection.names
    for subject, writer_of in ((names.journal("*", "*"), _run_of_record), (names.once("*"), _run_of_entry)):
        seq = contents.upto
        while stored := await connection.next(JOURNAL, subject, seq + 1):
            seq = stored.seq
            run = writer_of(stored)
            if run is None:
                continue
            tree = contents.trees.get(root_of(run))
            if tree is None or seq > tree.upto:
                await connection.delete(JOURNAL, seq)


def _run_of_record(stored: Stored) -> str:
    return stored.subject.split(".")[-2]


def _run_of_entry(stored: Stored) -> str | None:
    entry = effect_ledger.entry_in(stored)
    return None if entry is None else entry.run


async def _clear_destination(connection: Connection, replace: bool) -> None:
    await _refuse_if_open(connection)
    runs = (await _state(connection, RUNS)).get("messages")
    if runs and not replace and not (await streams.notes(connection)).get(RESTORING):
        raise UsageError(
            "The destination already has a book with runs. Choose another folder or server, or add --replace to "
            "delete that book permanently. A once= payment that is not in the backup can then be made again."
        )
    # While there is no journal, the memo stream carries the marker that keeps books from opening. Creating it first
    # also shows, before any data is deleted, whether the server can create such a stream.
    await _delete(connection, MEMO)
    config = streams.configuration(connection, MEMO) | {"metadata": {RESTORING: "yes"}}
    await connection.api.call(f"STREAM.CREATE.{config['name']}", config, timeout=30.0)
    # Delete the runs first, so that no run is left without its journal.
    for base in dict.fromkeys([RUNS, *streams.layout(connection.names)]):
        if base != MEMO:
            await _delete(connection, base)


async def _delete(connection: Connection, base: str) -> None:
    if await _state(connection, base):
        await connection.api.call(f"STREAM.DELETE.{connection.names.stream(base)}", timeout=30.0)


async def _put_tree(connection: Connection, tree: _TreeAtCut, contents: Contents) -> None:
    """Store a run tree's inputs and snapshots under new sequences. Unreadable ones are copied unchanged."""
    inputs: list[tuple[int, _Entry, bytes]] = []
    for entry in tree.inputs.values():
        order = entry.seq
        data = entry.data
        with suppress(JournalError):
            stored_input = StoredInput.decode(data, entry.seq)
            data = stored_input.model_copy(update={"first": None}).encode()
            order = stored_input.order
        inputs.append((order, entry, data))
    for _, entry, data in sorted(inputs, key=lambda item: item[0]):
        await _put(connection, entry, data)
    reason = warning_of(f"a copy made on {contents.made} of {contents.place}")
    for entry in tree.runs.values():
        data = entry.data
        name = entry.subject.rpartition(".")[2]
        with storage.unless_unreadable(name):
            run = storage.decode_snapshot(data, name)
            if run.starts_from is not None:
                run = run.model_copy(update={"starts_from": 0})
            copied = await in_a_copy(connection, run, reason, contents.book_id)
            data = copied.encode()
            seal = f"{name}/{SEAL_OBJECT}"
            if not run.ended and await connection.blobs.size(seal) is not None:
                await connection.blobs.remove(seal)  # it may cover records after the cut, which would look removed
        await _put(connection, entry, data)


async def _put(connection: Connection, entry: _Entry, data: bytes) -> None:
    await storage.store(connection, entry.subject, data, what=entry.subject, headers=entry.headers)


async def _refuse_if_open(connection: Connection) -> None:
    with suppress(TimeoutError):  # every open book subscribes to this subject, and none replies for this run id
        if await connection.request(connection.names.any_book(), b"~.~", SILENCE / 4) is None:
            return
    raise UsageError(
        "The book at the destination is open. Stop its workers, scripts and notebooks (`%agentbook down`) first."
    )


async def _state(connection: Connection, base: str) -> dict[str, int]:
    try:
        return await connection.state(base)
    except ApiError as error:
        if error.code != STREAM_NOT_FOUND:
            raise
        return {}


async def _last(connection: Connection, base: str) -> int:
    return (await _state(connection, base)).get("last_seq", 0)


async def _now(connection: Connection) -> str:
    return f"{await connection.read_clock():%Y-%m-%d %H:%M} UTC"


@contextmanager
def _server_errors(outcome: str) -> Generator[None]:
    try:
        yield
    except (ApiError, PublishError, ServerError, TimeoutError) as error:
        reason = str(error) or "The server did not respond"
        if isinstance(error, ApiError) and error.code == NO_PEERS:
            reason += f": {MORE_SERVERS} (--replicas)"
        raise ServerError(f"{reason}. {outcome}") from error
