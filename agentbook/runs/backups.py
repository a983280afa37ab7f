"""A book as one file and back, and its move to another server (BACKUP.md; runs/README.md, Copies).

A backup is a zip file. Records are known by their sequence, so the journal is in it as the server's own snapshot, and
so are the large values. Snapshots of runs, inputs and dead letters are in it as messages. Tasks, timers, events and
memos follow from these, and are made again.

JetStream has no snapshot of several streams at one instant, and the book goes on working. So each run, with its
sub-agents, is cut at an instant of its own (`_cut`), and a restore drops the records that came later.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import secrets
import tempfile
from collections import defaultdict
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, cast
from zipfile import ZIP_DEFLATED, BadZipFile, ZipFile
from zlib import error as zlib_error

from pydantic import BaseModel, ConfigDict

from agentbook import system
from agentbook.errors import JournalError, ServerError, UsageError
from agentbook.ids import FORMAT_VERSION, other_format, root_of
from agentbook.jetstream import streams, transfer
from agentbook.jetstream.connection import Connection
from agentbook.jetstream.refusals import MORE_SERVERS, NO_PEERS, STREAM_NOT_FOUND, ApiError, Json, PublishError, Stored
from agentbook.jetstream.streams import BOOK_ID, DEAD, INPUTS, JOURNAL, MEMO, PAYLOADS, RESTORING, RUNS, stream_name
from agentbook.notices import tell
from agentbook.runs import control, storage
from agentbook.runs.copies import in_a_copy, suspended, warning_of
from agentbook.runs.inputs import StoredInput
from agentbook.runs.liveness import SILENCE

log = logging.getLogger(__name__)

_CONTENTS = "book.json"
_HEADERS = ("Agentbook-", "Nats-TTL")
_MOVED_TO = "agentbook.moved-to"
"""The note with the id of the book in which the runs of this one may have gone on."""

_AT_ONCE = 32
"""Runs that are restored side by side."""


class _Part(BaseModel):
    model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64", defer_build=True)


class _Entry(_Part):
    subject: str
    data: bytes
    seq: int
    headers: dict[str, str]

    @classmethod
    def of(cls, stored: Stored) -> _Entry:
        kept = {name: text for name, text in stored.headers.items() if name.startswith(_HEADERS)}
        return cls(subject=stored.subject, data=stored.data, seq=stored.seq, headers=kept)

    def lies_under(self, prefix: str) -> bool:
        """False if publishing it could do more than store it there: the server takes its orders as messages too."""
        known = all(name.startswith(_HEADERS) and name.isprintable() for name in self.headers)
        one_line = not re.search(r"[\r\n]", "".join(self.headers.values()))
        return known and one_line and re.fullmatch(rf"{re.escape(prefix)}\.\S+", self.subject) is not None


class _Tree(_Part):
    """A run and its sub-agents, as they were when the journal's stream had reached the sequence `upto`."""

    upto: int = 0
    runs: dict[str, _Entry] = {}
    inputs: dict[str, _Entry] = {}


class Contents(_Part):
    """What a backup holds beside the server's snapshots.

    Attributes:
        made: when, for people.
        place: where the book was, for people.
        upto: the journal's last sequence when the backup began.
        states: what the server said of each stream that it made a snapshot of.
    """

    v: int = FORMAT_VERSION
    made: str
    place: str
    namespace: str | None
    book_id: str
    upto: int
    trees: dict[str, _Tree]
    dead: list[_Entry]
    states: dict[str, Json]


async def check_book(connection: Connection, place: str) -> None:
    """Raise UsageError if there is no book to back up or move, and ConfigError if it could not be opened."""
    if not await _state(connection, JOURNAL):
        raise UsageError(f"there is no book in {place}: name its folder with --dir, or set its AGENTBOOK_NAMESPACE")
    await streams.provision(connection)


async def backup(connection: Connection, path: Path, place: str) -> Contents:
    """Write a book to a file that only this user can read. It takes the place of an older one once it is whole.

    Raises:
        UsageError: the file cannot be written.
        ServerError: the server gave up.
    """
    try:
        handle = system.create_private(draft := path.parent / f".{path.name}.{secrets.token_hex(8)}")
        try:
            with os.fdopen(handle, "wb") as file:
                contents = await _write(connection, file, place)
                file.flush()
                os.fsync(handle)
            system.replace(draft, path)
        finally:
            draft.unlink(missing_ok=True)
    except OSError as error:
        raise UsageError(f"{path} cannot be written: {error.strerror}") from error
    return contents


async def _write(connection: Connection, file: IO[bytes], place: str) -> Contents:
    with _or_else("No backup was made"), ZipFile(file, "w") as archive:
        made, upto = await _now(connection), await _last(connection, JOURNAL)
        changes = _Changes(connection)
        trees = await _cut(connection, changes)
        states: dict[str, Json] = {}
        for base in (JOURNAL, PAYLOADS):  # in this order: a value is stored before the record that names it
            with archive.open(base, mode="w", force_zip64=True) as member:
                states[base] = await transfer.download(connection, stream_name(connection.names, base), member)
        await changes.read()
        for root, tree in trees.items():
            if _is_purged(now := changes.trees[root]):  # meanwhile, perhaps: then its records are gone
                tree.runs, tree.inputs = now.runs, {}
        dead = [_Entry.of(stored) async for stored in connection.read(DEAD, connection.names.dead("*"))]
        contents = Contents(
            made=made, place=place, namespace=connection.names.namespace, book_id=await connection.book_id(),
            upto=upto, trees=trees, dead=dead, states=states,
        )  # fmt: skip
        archive.writestr(_CONTENTS, contents.model_dump_json(), ZIP_DEFLATED)
    return contents


def _is_purged(tree: _Tree) -> bool:
    return any("Nats-TTL" in entry.headers for entry in tree.runs.values())


class _Changes:
    """Follows the snapshots and inputs of all runs."""

    def __init__(self, connection: Connection) -> None:
        self.trees: defaultdict[str, _Tree] = defaultdict(_Tree)
        self._connection = connection
        self._reached = {RUNS: 0, INPUTS: 0}

    async def read(self) -> set[str]:
        """Read what was stored since the last call. Return the roots of the runs that it belongs to."""
        names, changed = self._connection.names, set[str]()
        for base, subject, token in ((RUNS, names.run("*"), -1), (INPUTS, names.subject("input", ">"), -3)):
            while (last := await self._connection.last(base, subject)) and last.seq > self._reached[base]:
                async for stored in self._connection.read(base, subject, start=self._reached[base] + 1):
                    changed.add(root := root_of(stored.subject.split(".")[token]))
                    tree = self.trees[root]
                    (tree.runs if base == RUNS else tree.inputs)[stored.subject] = _Entry.of(stored)
                    self._reached[base] = stored.seq
                if self._reached[base] >= last.seq:  # else a replica has answered that is behind
                    break
        return changed


async def _cut(connection: Connection, changes: _Changes) -> dict[str, _Tree]:
    """Return each run as a crash could have left it: nothing else of it changed while the journal's end was read."""
    trees: dict[str, _Tree] = {}
    left = await changes.read()
    while left:
        upto = await _last(connection, JOURNAL)
        moving = await changes.read()
        for root in left - moving:
            trees[root] = _Tree(upto=upto, runs={**changes.trees[root].runs}, inputs={**changes.trees[root].inputs})
        left &= moving
    return trees


def contents_of(file: Path) -> Contents:
    """Check all of a backup, and return its contents.

    Raises:
        UsageError: it is no backup, or is damaged.
        FormatVersion: it has another format version.
    """
    try:
        with ZipFile(file) as archive:
            if (damaged := archive.testzip()) is not None:
                raise BadZipFile(damaged)
            contents = Contents.model_validate_json(archive.read(_CONTENTS))
            if contents.v != FORMAT_VERSION:
                raise other_format(f"the backup {file}", contents.v)
            if not _is_a_book(contents) or contents.states.keys() - archive.namelist():
                raise BadZipFile(_CONTENTS)
            return contents
    except OSError as error:
        raise UsageError(f"{file} cannot be read: {error.strerror}") from error
    except (BadZipFile, zlib_error, KeyError, ValueError) as error:
        raise UsageError(
            f"{file} is damaged, or was not made by `agentbook backup` of this version. Nothing was changed"
        ) from error


def _is_a_book(contents: Contents) -> bool:
    """True if it has a book's streams, and nothing that would be sent elsewhere."""
    under, trees = streams.Names(contents.namespace).subject, contents.trees.values()
    return (
        list(contents.states) == [JOURNAL, PAYLOADS]
        and all(entry.lies_under(under("run")) for tree in trees for entry in tree.runs.values())
        and all(entry.lies_under(under("input")) for tree in trees for entry in tree.inputs.values())
        and all(entry.lies_under(under("dead")) for entry in contents.dead)
    )


async def restore(connection: Connection, file: Path | IO[bytes], contents: Contents, *, replace: bool) -> list[str]:
    """Make a book of a backup, with an id of its own. Return its unfinished runs, which are suspended.

    Args:
        connection: in the namespace of the backup.
        replace: delete the book that is there.

    Raises:
        UsageError: a book is there, or a process has it open. Nothing was changed.
        ServerError: the server gave up. No book opens on what was restored so far.
    """
    with _or_else("The book was not restored: mend that, and give the command again"), ZipFile(file) as archive:
        await _make_room(connection, replace)
        for base, state in contents.states.items():
            config = streams.configuration(connection, base)
            if base == JOURNAL:
                config |= {"deny_delete": False, "metadata": streams.FORMAT_NOTE | {RESTORING: "yes"}}
            with archive.open(base) as member:
                await transfer.upload(connection, config, state, member)
        await _delete(connection, MEMO)  # now the journal has the note
        for base in streams.layout(connection.names).keys() - contents.states.keys():
            await streams.ensure(connection, base)
        seq, records = contents.upto, connection.names.journal("*", "*")
        while stored := await connection.next(JOURNAL, records, seq + 1):
            seq, tree = stored.seq, contents.trees.get(root_of(stored.subject.split(".")[-2]))
            if tree is None or seq > tree.upto:
                await connection.delete(JOURNAL, seq)
        trees = list(contents.trees.values())
        for first in range(0, len(trees), _AT_ONCE):
            await asyncio.gather(*(_put_tree(connection, tree, contents) for tree in trees[first : first + _AT_ONCE]))
        for letter in contents.dead:
            await _put(connection, letter, letter.data)
        await streams.note(connection, {RESTORING: "", BOOK_ID: secrets.token_hex(8)})
        return await suspended(connection)


async def _make_room(connection: Connection, replace: bool) -> None:
    await _refuse_if_open(connection, "that is to be replaced")
    runs = (await _state(connection, RUNS)).get("messages")
    if runs and not replace and not (await streams.notes(connection)).get(RESTORING):
        raise UsageError(
            "a book with runs is there already. Choose another folder or server, or add --replace, which "
            "deletes that book for good"
        )
    # The cache keeps books out while there is no journal to bear the note. And a server that cannot make such a stream
    # says so before anything is lost.
    await _delete(connection, MEMO)
    config = streams.configuration(connection, MEMO) | {"metadata": {RESTORING: "yes"}}
    await connection.api.call(f"STREAM.CREATE.{config['name']}", config, timeout=30.0)
    # The runs first: none may be left without its journal.
    for base in dict.fromkeys([RUNS, *streams.layout(connection.names)]):
        if base != MEMO:
            await _delete(connection, base)


async def _delete(connection: Connection, base: str) -> None:
    if await _state(connection, base):
        await connection.api.call(f"STREAM.DELETE.{stream_name(connection.names, base)}", timeout=30.0)


async def _put_tree(connection: Connection, tree: _Tree, contents: Contents) -> None:
    """Store the inputs and snapshots of a run. They get new sequences; what cannot be read is stored as it is."""
    inputs: list[tuple[int, _Entry, bytes]] = []
    for entry in tree.inputs.values():
        order, data = entry.seq, entry.data
        with suppress(JournalError):
            given = StoredInput.decode(data, entry.seq)
            order, data = given.order, given.model_copy(update={"first": None}).encode()
        inputs.append((order, entry, data))
    for _, entry, data in sorted(inputs, key=lambda each: each[0]):
        await _put(connection, entry, data)
    why = warning_of(f"a copy made on {contents.made} of {contents.place}")
    for entry in tree.runs.values():
        data = entry.data
        with storage.unless_unreadable(name := entry.subject.rpartition(".")[2]):
            run = storage.decode_snapshot(data, name)
            run = run.model_copy(update={"starts_from": None if run.starts_from is None else 0})
            data = (await in_a_copy(connection, run, why, contents.book_id)).encode()
        await _put(connection, entry, data)


async def _put(connection: Connection, entry: _Entry, data: bytes) -> None:
    await storage.store(connection, entry.subject, data, what=entry.subject, headers=entry.headers)


async def move(old: Connection, new: Connection, place: str, *, replace: bool) -> tuple[Contents, list[str]]:
    """Move a book that nobody has open. Return what was moved, and the runs that go on in the new one.

    Wherever this stops, no run goes on in both: it is resumed in the new book after it is suspended in the old one.

    Raises:
        UsageError, ServerError: as `backup` and `restore`.
    """
    await _refuse_if_open(old, f"in {place}")
    if await _state(new, JOURNAL) and await old.book_id() == await new.book_id():
        raise UsageError(f"the book is on {new.url} already. To move that of a folder, name it: --dir .agentbook")
    moved_to = (await streams.notes(old)).get(_MOVED_TO)
    if moved_to and moved_to == (await streams.notes(new)).get(BOOK_ID):
        raise UsageError(
            f"the book in {place} was moved to {new.url} already: after a second move, what its runs have done there "
            "would be done twice. If some stand still there, `agentbook resume --suspended` lets them go on"
        )
    before = [await _last(old, base) for base in (JOURNAL, RUNS, INPUTS)]
    with tempfile.TemporaryFile() as file:
        contents = await _write(old, file, place)
        unfinished = await restore(new, file, contents, replace=replace)
    await _refuse_if_open(old, f"in {place}")
    if before != [await _last(old, base) for base in (JOURNAL, RUNS, INPUTS)]:
        raise UsageError(f"the book in {place} was used meanwhile, and stays there: move it again with --replace")
    stay = set(await suspended(old))
    why = f"this book was moved to {new.url} on {await _now(new)}; runs that go on there would be done twice here"
    for run in unfinished:
        await storage.change(old, run, lambda there: there.model_copy(update={"suspended": why}))
    await streams.note(old, {_MOVED_TO: await streams.read_book_id(new)})
    going: list[str] = []
    for run in (run for run in unfinished if run not in stay):
        try:
            await control.release(new, run)
        except JournalError as error:
            tell(log, f"run {run} stays suspended: {error}")
        else:
            going.append(run)
    return contents, going


async def _refuse_if_open(connection: Connection, which: str) -> None:
    with suppress(TimeoutError):  # each open book listens there, and none has such a run
        if await connection.request(connection.names.heirs(), b"~.~", SILENCE / 4) is None:
            return
    raise UsageError(f"the book {which} is open: stop its workers, scripts and notebooks (`%agentbook down`) first")


async def _state(connection: Connection, base: str) -> dict[str, int]:
    try:
        info = await connection.api.call(f"STREAM.INFO.{stream_name(connection.names, base)}")
    except ApiError as error:
        if error.code != STREAM_NOT_FOUND:
            raise
        return {}
    return cast("dict[str, int]", info["state"])


async def _last(connection: Connection, base: str) -> int:
    return (await _state(connection, base)).get("last_seq", 0)


async def _now(connection: Connection) -> str:
    return f"{await connection.read_clock():%Y-%m-%d %H:%M} UTC"


@contextmanager
def _or_else(outcome: str) -> Generator[None]:
    try:
        yield
    except (ApiError, PublishError, ServerError, TimeoutError) as error:
        why = str(error) or "the server does not answer"
        if isinstance(error, ApiError) and error.code == NO_PEERS:
            why += f": {MORE_SERVERS} (--replicas)"
        raise ServerError(f"{why}. {outcome}") from error
