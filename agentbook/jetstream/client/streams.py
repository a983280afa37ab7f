"""A book's streams: names, subjects, configuration, provisioning, and the object store.

State that a run needs never expires, and a full stream rejects new messages instead of discarding old ones
(internals/storage.md, What is stored in JetStream).

Large values use the standard NATS object store layout: chunks under ``$O.{bucket}.C.{id}``, and metadata under
``$O.{bucket}.M.{name in base64}``. The metadata is written last, which makes a write atomic.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import json
import logging
import math
import secrets
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from typing import Protocol, cast

from agentbook.base.errors import NEW_BOOK_FORGETS, ConfigError, ServerError
from agentbook.base.ids import FORMAT_VERSION, other_format, text_token, this_version
from agentbook.base.notices import notify
from agentbook.base.settings import Settings
from agentbook.jetstream.client.refusals import (
    MORE_SERVERS,
    NO_PEERS,
    STREAM_EXISTS,
    STREAM_NOT_FOUND,
    ApiError,
    Json,
    Stored,
)
from agentbook.jetstream.client.requests import Api

log = logging.getLogger(__name__)

JOURNAL = "AGENT_JOURNAL"
HISTORY = "AGENT_HISTORY"
MEMO = "AGENT_MEMO"
TASKS = "AGENT_TASKS"
TIMERS = "SLEEP_TIMERS"
INPUTS = "AGENT_INPUTS"
RUNS = "AGENT_RUNS"
DEAD = "AGENT_DEAD"
ACCESS = "AGENT_ACCESS"
PAYLOADS = "agent-payloads"

BOOK_ID = "agentbook.id"
"""The metadata key (`notes`) for the id of a book that was created as a copy."""

RESTORING = "agentbook.restoring"
"""The metadata key that marks an unfinished restore."""

REPLICAS = 3
"""The default number of replicas: the fewest that survive the loss of a server."""

_FORMAT = "agentbook.format"
_WRITER = "agentbook.writer"

REPLACE = {"Nats-Rollup": "sub"}
"""The header of a message that deletes the earlier ones on its subject, also from the server's files."""

_DAY = 86_400 * 10**9

# This limit only hides the earlier messages. A killed server brings them back if the newest is gone, so that one must
# not expire or be deleted (internals/storage.md, Replaced entries).
_NEWEST: Json = {"max_msgs_per_subject": 1}
# For state that a run needs: messages never expire and are never evicted by newer ones.
_KEPT: Json = {"max_age": 0, "discard": "new"}

_CHUNK = 128 * 1024


@dataclass(frozen=True, slots=True)
class Names:
    namespace: str | None = None

    def stream(self, base: str) -> str:
        """Return the name of a stream or consumer. The stream of an object store has a prefix."""
        name = base if self.namespace is None else f"{self.namespace}_{base}"
        return f"OBJ_{name}" if base == PAYLOADS else name

    @property
    def bucket(self) -> str:
        return self.stream(PAYLOADS).removeprefix("OBJ_")

    def subject(self, *tokens: str | int) -> str:
        path = ".".join(map(str, tokens))
        return path if self.namespace is None else f"{self.namespace}.{path}"

    def journal(self, run: str, step: str) -> str:
        return self.subject("journal", run, step)

    def once(self, token: str) -> str:
        return self.subject("once", token)

    def history(self, run: str) -> str:
        """Return the filter for all events of a run."""
        return self.subject("history", run, "*")

    def event(self, run: str, *, applied: bool = False) -> str:
        """Return the subject of an event. Engines consume it, unless it is already `applied` to the run's snapshot."""
        return self.subject("history", run, "applied" if applied else "new")

    def memo(self, run: str, step: str) -> str:
        return self.subject("memo", run, step)

    def task(self, kind: str, run: str, step: str, dispatch: int | str) -> str:
        return self.subject("task", kind, run, step, dispatch)

    def run(self, run: str) -> str:
        return self.subject("run", run)

    def input(self, run: str, step: str, request_id: str) -> str:
        return self.subject("input", run, step, text_token(request_id))

    def timer(self, run: str, step: str, purpose: str, dispatch: int) -> str:
        return self.subject("timer", run, step, purpose, dispatch)

    def wake(self, run: str, step: str) -> str:
        return self.subject("wake", run, step)

    def dead(self, run: str) -> str:
        return self.subject("dead", run)

    def revoked(self) -> str:
        return self.subject("agent", "revoked")

    def holder(self, run: str, step: str) -> str:
        return self.subject("agent", "holder", run, step)

    def executions(self, process: str) -> str:
        """Return the subject for asking a process whether it is still executing a call."""
        return self.subject("agent", "executions", text_token(process))

    def refused(self, run: str) -> str:
        return self.subject("agent", "refused", run)

    def owner(self, book: str) -> str:
        """Return the subject for asking the process that started a run whether it is still executing that run."""
        return f"{self.book(book)}.owns"

    def serving(self, name: str, code: str | None) -> str:
        """Return the subject on which the workers answer that serve `name` with this code digest or version."""
        return self.owner(text_token(f"{name} {code}"))

    def any_book(self) -> str:
        """Return the subject for asking all open books whether one of them has the code to execute a run."""
        return self.book("any")

    def book(self, book: str) -> str:
        return self.subject("agent", "book", book)

    def cancel(self, run: str) -> str:
        return self.subject("agent", "cancel", run)

    def tokens(self, run: str, step: str) -> str:
        return self.subject("agent", "tokens", run, step)


class StreamClient(Protocol):
    api: Api
    names: Names
    settings: Settings

    @property
    def server_info(self) -> Mapping[str, object]: ...
    async def info(self, stream: str) -> Json: ...
    async def last(self, stream: str, subject: str) -> Stored | None: ...
    def read(self, stream: str, subject: str) -> AsyncIterator[Stored]: ...
    async def subjects(self, stream: str, subject: str) -> dict[str, int]: ...
    async def purge(self, stream: str, subject: str) -> int: ...
    async def publish_decided(
        self, subject: str, data: bytes, *, msg_id: str | None = None, headers: Mapping[str, str] | None = None
    ) -> object: ...


def layout(book: Names) -> dict[str, Json]:
    """Return the configuration that agentbook requires of each stream, by base name."""
    return {
        JOURNAL: {
            "subjects": [book.subject("journal", "*", "*"), book.once("*")],
            **_KEPT,
            "allow_direct": True,
            "allow_atomic": True,
            "allow_msg_ttl": True,
            "deny_delete": True,
        },
        HISTORY: {"subjects": [book.history("*")], **_KEPT, "allow_direct": True},
        # A cache: evicting the oldest memo is better than rejecting a new one.
        MEMO: {
            "subjects": [book.subject("memo", "*", "*")],
            "max_age": 0,
            "discard": "old",
            "max_msgs_per_subject": 2,  # with 1, the limit would hide the earlier memo before `REPLACE` deletes it
            "allow_direct": True,
            "allow_rollup_hdrs": True,
        },
        TASKS: {
            "subjects": [book.subject("task", ">")],
            "retention": "workqueue",
            **_KEPT,
            **_NEWEST,
            "discard_new_per_subject": True,
        },
        # The server does not allow schedules with `discard: new`. Without limits, nothing is discarded.
        TIMERS: {
            "subjects": [book.subject("timer", ">"), book.subject("wake", ">")],
            "retention": "workqueue",
            "max_age": 0,
            "discard": "old",
            "max_msgs": -1,
            "max_bytes": -1,
            "allow_msg_schedules": True,
            "allow_msg_ttl": True,
        },
        INPUTS: {
            "subjects": [book.subject("input", "*", "*", "*")],
            **_KEPT,
            "max_msgs_per_subject": -1,
            "allow_direct": True,
            "allow_msg_ttl": True,
            "allow_rollup_hdrs": True,
        },
        RUNS: {"subjects": [book.subject("run", "*")], **_KEPT, **_NEWEST, "allow_direct": True},
        DEAD: {
            "subjects": [book.subject("dead", ">")],
            "max_age": 30 * _DAY,
            "discard": "old",
            "allow_direct": True,
        },
        # The standard object store layout, which any NATS client can read.
        PAYLOADS: {
            "subjects": [f"$O.{book.bucket}.C.>", f"$O.{book.bucket}.M.>"],
            **_KEPT,
            "allow_direct": True,
            "allow_rollup_hdrs": True,
        },
    }


def _properties(book: Names, base: str) -> Json:
    """Return a stream's required configuration. ACCESS is not in `layout`, because most books never need it."""
    if base != ACCESS:
        return layout(book)[base]
    return {"subjects": [book.subject("access", ">")], **_KEPT, **_NEWEST, "allow_direct": True, "allow_msg_ttl": True}


async def provision(connection: StreamClient) -> None:
    """Create any missing streams. Several books may call this concurrently.

    Existing streams keep the limits and replica count that their operator chose.

    Raises:
        FormatVersion: The book uses another storage format. No stream was created.
        ConfigError: An existing stream has an incompatible configuration.
        ServerError: The cluster still had fewer servers than replicas at the append deadline.
        JournalUnavailable: JetStream did not respond before the append deadline.
    """
    journal = await _info(connection, JOURNAL)
    if journal is not None:
        await check_format(connection, journal)
    else:
        await ensure(connection, JOURNAL)  # first, because the other streams take its replica count
    tasks = [ensure(connection, base) for base in layout(connection.names)]
    for outcome in await asyncio.gather(*tasks, return_exceptions=True):
        if outcome is not None:
            raise outcome
    if journal is not None and _FORMAT not in _notes_in(cast("Json", journal["config"])):
        await note(connection, format_note())  # an operator created the streams, and they are still empty


def format_note() -> dict[str, str]:
    """Return the metadata of a new or restored book: its format, and the version of agentbook that gave it that format.

    Opening a book does not update the version, because every version that can open it writes the same format.
    """
    return {_FORMAT: str(FORMAT_VERSION), _WRITER: this_version()}


async def check_format(connection: StreamClient, journal: Json) -> None:
    """Raise `FormatVersion` if the book uses another storage format. `journal` is the journal stream's info."""
    metadata = _notes_in(cast("Json", journal["config"]))
    found = metadata.get(_FORMAT)
    if found is None:
        infos = (journal, await _info(connection, RUNS))
        if any(info is not None and cast("Json", info["state"])["messages"] for info in infos):
            raise other_format("this book", None)
    elif found != str(FORMAT_VERSION):
        raise other_format("this book", int(found) if found.isdecimal() else found, metadata.get(_WRITER))


def configuration(connection: StreamClient, base: str) -> Json:
    # With `sync_interval: always`, a replica truncates its stream after a crash. nats-server 2.15.1 may then append
    # plain records to a block that it has compressed, which makes the replica unreadable.
    # Reading a table from compressed blocks costs the server ten times as much CPU time.
    is_compressed = "cluster" not in connection.server_info and base != PAYLOADS
    return {
        "name": connection.names.stream(base),
        "retention": "limits",
        "storage": "file",
        "compression": "s2" if is_compressed else "none",
        "num_replicas": connection.settings.replicas or 1,
        "metadata": format_note() if base == JOURNAL else {},
        **_properties(connection.names, base),
    }


async def stored_bytes(connection: StreamClient) -> int:
    """Return the size of the book as the server counts it: before compression, and for one replica."""
    infos = await asyncio.gather(*(connection.info(base) for base in layout(connection.names)))
    return sum(cast("dict[str, int]", info["state"])["bytes"] for info in infos)


async def read_book_id(connection: StreamClient) -> str:
    """Return the book's recorded id, or derive one from the creation time of its journal stream."""
    info = await connection.info(JOURNAL)
    config = cast("Json", info["config"])
    return _notes_in(config).get(BOOK_ID) or text_token(f"{config['name']} {info['created']}")[:16]


async def notes(connection: StreamClient) -> dict[str, str]:
    return _notes_in(await _config(connection, JOURNAL) or {})


def _notes_in(config: Json) -> dict[str, str]:
    return cast("dict[str, str]", config.get("metadata", {}))


async def note(connection: StreamClient, more: dict[str, str]) -> None:
    """Add to the book's metadata, and reapply the journal stream's required configuration."""
    info = await connection.info(JOURNAL)
    config = cast("Json", info["config"])
    config |= layout(connection.names)[JOURNAL]
    config["metadata"] = _notes_in(config) | more
    await connection.api.call(f"STREAM.UPDATE.{config['name']}", config)


async def ensure(connection: StreamClient, base: str) -> None:
    existing = await _config(connection, base) or await _create(connection, base)
    if existing is None:
        return
    if _notes_in(existing).get(RESTORING):
        raise ConfigError(
            "This book is only partly restored. Wait for `agentbook server restore` to finish, or run it again."
        )
    differences = mismatches(existing, _properties(connection.names, base))
    if differences:
        raise ConfigError(
            f"Stream {connection.names.stream(base)} has an incompatible configuration: {'; '.join(differences)}. "
            f"Change it with `nats stream edit`, or choose another namespace ({NEW_BOOK_FORGETS})."
        )


async def _create(connection: StreamClient, base: str) -> Json | None:
    """Create a stream. If another book created it first, return the existing configuration.

    Without the `replicas` setting, a stream gets as many replicas as the journal. The journal gets `REPLICAS`, or one
    if the server refuses that many.
    """
    replicas = connection.settings.replicas
    if replicas:
        return await _create_with(connection, base, replicas)
    journal = await _config(connection, JOURNAL)
    if journal:
        return await _create_with(connection, base, cast("int", journal["num_replicas"]))
    try:
        return await _create_with(connection, base, REPLICAS)
    except (ConfigError, ServerError) as refusal:
        existing = await _create_with(connection, base, 1)
        if existing is None and "cluster" in connection.server_info:
            notify(log, f"The new book has one replica instead of {REPLICAS}; see `agentbook doctor`. {refusal}.")
        return existing


async def _create_with(connection: StreamClient, base: str, replicas: int) -> Json | None:
    """Retry "no peers" errors, because a starting cluster elects a leader before all servers have joined."""
    config = configuration(connection, base) | {"num_replicas": replicas}
    stream = connection.names.stream(base)
    tries = connection.api.tries(connection.settings.append_deadline)
    async for _ in tries:
        try:
            await connection.api.call(f"STREAM.CREATE.{stream}", config, timeout=30.0)
        except ApiError as error:
            if error.code == STREAM_EXISTS:
                return await _config(connection, base)
            if error.code != NO_PEERS:
                raise ConfigError(f"Cannot create stream {stream}: {error}") from None
            tries.error = error
        else:
            return None
    raise ServerError(f"Cannot create stream {stream}: {tries.error}: {MORE_SERVERS}")


async def exists(connection: StreamClient, base: str) -> bool:
    return await _info(connection, base) is not None


async def _config(connection: StreamClient, base: str) -> Json | None:
    info = await _info(connection, base)
    return None if info is None else cast("Json", info["config"])


async def _info(connection: StreamClient, base: str) -> Json | None:
    stream = connection.names.stream(base)
    try:
        return await connection.api.find(f"STREAM.INFO.{stream}", missing=STREAM_NOT_FOUND)
    except ApiError as error:
        raise not_served(stream, error) from None


def not_served(stream: str, error: ApiError) -> ServerError:
    return ServerError(
        f"The server cannot load stream {stream}: {error}. Check its log. If the log names a consumer, stop the "
        f"server, delete that consumer's folder in streams/{stream}/obs, and restart. No runs will be lost.",
        "store_unavailable",
    )


def mismatches(existing: Json, required: Json) -> list[str]:
    found: list[str] = []
    for name, value in required.items():
        # The server omits values that are false, zero or empty.
        actual = existing.get(name, type(value)())
        if actual != value:
            found.append(f"{name} is {actual!r}, not {value!r}")
    return found


class Blobs:
    def __init__(self, connection: StreamClient) -> None:
        self._connection = connection
        self._bucket = connection.names.bucket

    async def put(self, name: str, data: bytes) -> None:
        """Store an object, replacing any object of the same name.

        Raises:
            StreamFull: The store has reached a storage limit.
            Undecided: The outcome was still unknown at the append deadline.
        """
        old = await self._read_metadata(name)
        identity = await self._put_chunks(data)
        digest = base64.urlsafe_b64encode(hashlib.sha256(data).digest()).decode()
        description: Json = {
            "name": name,
            "bucket": self._bucket,
            "nuid": identity,
            "size": len(data),
            "chunks": math.ceil(len(data) / _CHUNK),
            "digest": f"SHA-256={digest}",
            "options": {"max_chunk_size": _CHUNK},
        }
        await self._connection.publish_decided(
            self._metadata_subject(name), json.dumps(description).encode(), headers=REPLACE
        )
        if old is not None:
            await self._connection.purge(PAYLOADS, self._chunks_subject(old["nuid"]))

    async def _put_chunks(self, data: bytes) -> str:
        starts = range(0, len(data), _CHUNK)
        while True:
            identity = secrets.token_hex(11)
            chunks = self._chunks_subject(identity)
            for start in starts:
                await self._connection.publish_decided(
                    chunks, data[start : start + _CHUNK], msg_id=f"{identity}.{start}"
                )
            # The server deduplicates for only two minutes, so a longer outage can leave a chunk stored twice.
            if not data or await self._connection.subjects(PAYLOADS, chunks) == {chunks: len(starts)}:
                return identity
            await self._connection.purge(PAYLOADS, chunks)

    async def size(self, name: str) -> int | None:
        metadata = await self._read_metadata(name)
        return None if metadata is None else cast("int", metadata["size"])

    async def get(self, name: str) -> bytes | None:
        """Return an object's bytes, or None if it is missing or incomplete."""
        metadata = await self._read_metadata(name)
        if metadata is None:
            return None
        chunks = self._connection.read(PAYLOADS, self._chunks_subject(metadata["nuid"]))
        data = b"".join([chunk.data async for chunk in chunks])
        return data if len(data) == metadata["size"] else None

    async def remove(self, prefix: str) -> None:
        async for stored in self._connection.read(PAYLOADS, f"$O.{self._bucket}.M.>"):
            metadata = cast("Json", json.loads(stored.data))
            if str(metadata.get("name", "")).startswith(prefix):
                await self._connection.purge(PAYLOADS, self._chunks_subject(metadata["nuid"]))
                await self._connection.purge(PAYLOADS, stored.subject)

    async def stored(self) -> AsyncIterator[tuple[str, str]]:
        """Yield the name and timestamp (RFC 3339, UTC) of each object."""
        async for stored in self._connection.read(PAYLOADS, f"$O.{self._bucket}.M.>"):
            metadata = cast("Json", json.loads(stored.data))
            yield str(metadata.get("name", "")), stored.time

    def _chunks_subject(self, identity: object) -> str:
        return f"$O.{self._bucket}.C.{identity}"

    def _metadata_subject(self, name: str) -> str:
        return f"$O.{self._bucket}.M.{base64.urlsafe_b64encode(name.encode()).decode()}"

    async def _read_metadata(self, name: str) -> Json | None:
        found = await self._connection.last(PAYLOADS, self._metadata_subject(name))
        if found is None:
            return None
        metadata = cast("Json", json.loads(found.data))
        return None if metadata.get("deleted") else metadata
