"""Objects that are named by their digests, stored once, and shared by all runs that own them (internals/state.md).

A writer records its ownership first, and stores the object afterwards. A sweep announces itself, reads the ownerships
that precede its announcement, and deletes only messages that precede it too. So a writer that comes later and sees the
announcement stores older objects again, and one that sees no announcement can rely on the objects that it finds.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import secrets
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection
from contextlib import nullcontext, suppress

from agentbook.base.concurrency import for_each
from agentbook.base.failpoints import failpoint
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.refusals import ApiError, Stored, StreamFull
from agentbook.jetstream.client.streams import PAYLOADS, REPLACE

AT_ONCE = 16
"""How many objects are stored, fetched or deleted concurrently."""

_CHUNK = 512 * 1024
"""The server syncs each message, so large chunks are faster. A server with a low `max_payload` gets smaller ones."""

_CHUNKS_AT_ONCE = 4
"""How many chunks of large objects are in flight. Records of other runs wait behind them."""

_PAGE = 2**20
"""The size of one read. `AT_ONCE` reads run together, and the server drops a client once it buffers 64 MB for it."""

_DIGESTS_PER_MESSAGE = 1000
_DELETED_SINGLY = 32
_READS = 3


class SharedObjects:
    """The shared objects of a book. They are in the stream of its object store, and so in its backups."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._objects = f"$O.{connection.names.bucket}.C.shared"
        self._uses = f"$O.{connection.names.bucket}.C.use"
        self._chunk_slots = asyncio.Semaphore(_CHUNKS_AT_ONCE)

    async def keep(self, owner: str, digests: Collection[str], read: Callable[[str], Awaitable[bytes]]) -> None:
        """Keep objects until their owner is released. `read` returns the content of one that must be stored.

        Raises:
            StreamFull: The store has reached a storage limit.
            Undecided: The outcome was still unknown at the append deadline.
        """
        ordered = sorted(digests)
        for start in range(0, len(ordered), _DIGESTS_PER_MESSAGE):
            listed = " ".join(ordered[start : start + _DIGESTS_PER_MESSAGE])
            await self._connection.publish_decided(f"{self._uses}.owner.{owner}", listed.encode())
        sweep = await self._connection.last(PAYLOADS, f"{self._uses}.sweep.*", rare=True)

        async def store(digest: str) -> None:
            is_at_risk = sweep is not None and await self._precedes(digest, sweep.seq)
            if is_at_risk or not await self._is_complete(digest):
                await self._put(digest, await read(digest))

        await for_each(ordered, AT_ONCE, store)

    async def _precedes(self, digest: str, seq: int) -> bool:
        oldest = await self._connection.next(PAYLOADS, f"{self._objects}.{digest}.>", 1)
        return oldest is not None and oldest.seq < seq

    async def _is_complete(self, digest: str) -> bool:
        chunks = await self._connection.subjects(PAYLOADS, f"{self._objects}.{digest}.>")
        found = Counter(_place_of(subject)[0] for subject in chunks)
        return any(count == present for count, present in found.items())

    async def _put(self, digest: str, data: bytes) -> None:
        count = math.ceil(len(data) / min(_CHUNK, self._connection.max_payload // 2)) or 1
        size = math.ceil(len(data) / count)  # so a subject has one content, whichever server limit the writer had

        async def put(index: int) -> None:
            subject = f"{self._objects}.{digest}.{count}.{index}"
            async with self._chunk_slots if count > 1 else nullcontext():
                await self._connection.publish_decided(
                    subject, data[index * size : (index + 1) * size], headers=REPLACE
                )

        await for_each(range(count), _CHUNKS_AT_ONCE, put)

    async def get(self, digest: str) -> bytes | None:
        """Return an object's content, or None if it is missing or damaged."""
        subject = f"{self._objects}.{digest}.>"
        for _ in range(_READS):  # a writer may replace a chunk during the read, and a replica may lag
            last = await self._connection.last(PAYLOADS, subject)
            if last is None:
                return None
            if _place_of(last.subject)[0] == 1 and hashlib.sha256(last.data).hexdigest() == digest:
                return last.data
            copies: dict[int, dict[int, bytes]] = defaultdict(dict)  # by their numbers of chunks
            async for stored in self._connection.read(PAYLOADS, subject, size=_PAGE):
                count, index = _place_of(stored.subject)
                copies[count][index] = stored.data
            count, index = _place_of(last.subject)
            copies[count][index] = last.data
            for chunks in copies.values():
                data = await asyncio.to_thread(_joined, chunks, digest)
                if data is not None:
                    return data
        return None

    async def release(self, owner: str, *, upto: int | None = None) -> None:
        """End an owner's ownerships, or only those up to a sequence. The next `sweep` deletes its objects."""
        await self._connection.purge(PAYLOADS, f"{self._uses}.*.{owner}", before=0 if upto is None else upto + 1)

    async def sweep(self) -> None:
        """Delete every object that has no owner. Any number of processes may do so at any time."""
        unowned = await self.digests()
        if not unowned:
            return
        announcement = f"{self._uses}.sweep.{secrets.token_hex(8)}"
        started, removed = await self._announce(announcement, unowned)
        owned = await self._owned(upto=started)
        for digest in owned & removed.keys():  # a writer has come between the read and the deletion
            await self._put(digest, removed[digest])
        unowned -= owned
        failpoint("before_sweep")
        await self._delete(unowned, before=started)
        await self._connection.purge(PAYLOADS, announcement)

    async def _delete(self, digests: set[str], *, before: int) -> None:
        """Delete the large objects first, and then some small ones by sequence, so that the disk is freed at once.

        After a purge, the server shrinks its files only every two minutes, and a script may not live that long. After
        a deletion it shrinks that message's file, which is where the ownerships and other small survivors are.
        """
        connection = self._connection
        whole = await connection.subjects(PAYLOADS, f"{self._objects}.*.1.0")
        small = sorted(digests.intersection(map(_digest_in, whole)))[:_DELETED_SINGLY]

        async def purge(digest: str) -> None:
            await connection.purge(PAYLOADS, f"{self._objects}.{digest}.>", before=before)

        await for_each(digests.difference(small), AT_ONCE, purge)
        for digest in small:
            stored = await connection.last(PAYLOADS, f"{self._objects}.{digest}.1.0")
            if stored is not None and stored.seq < before:
                with suppress(ApiError):  # another sweep was faster. In any case, the purge follows
                    await connection.delete(PAYLOADS, stored.seq, erase=False)
            await purge(digest)

    async def _announce(self, announcement: str, digests: set[str]) -> tuple[int, dict[str, bytes]]:
        """Return the announcement's sequence, and the unowned objects that had to make room for it in a full store."""
        removed: dict[str, bytes] = {}
        left = set(digests)
        while True:
            try:
                return (await self._connection.publish_decided(announcement, b"")).seq, removed
            except StreamFull:
                left -= await self._owned()
                if not left:
                    raise
            digest = left.pop()
            data = await self.get(digest)
            if data is not None:
                removed[digest] = data
            await self._connection.purge(PAYLOADS, f"{self._objects}.{digest}.>")

    async def has_unowned(self) -> bool:
        """Return whether a sweep seems to have anything to delete. This writes nothing."""
        digests = await self.digests()
        return bool(digests and digests - await self._owned())

    async def _owned(self, upto: int | None = None) -> set[str]:
        owned: set[str] = set()
        async for stored in self._connection.read(PAYLOADS, f"{self._uses}.>", upto=upto):
            owned.update(stored.data.decode().split())
        return owned

    async def digests(self) -> set[str]:
        """Return the digests of all stored objects, including incomplete ones."""
        chunks = await self._connection.subjects(PAYLOADS, f"{self._objects}.>")
        return set(map(_digest_in, chunks))

    async def owners(self) -> dict[str, Stored]:
        """Return each owner with its latest ownership."""
        return await self._latest("owner")

    async def sweeps(self) -> dict[str, Stored]:
        """Return the announcement of each sweep that has not finished, by its name."""
        return await self._latest("sweep")

    async def finish_sweep(self, name: str) -> None:
        """Do the work of a sweep whose process has died."""
        await self.sweep()
        await self._connection.purge(PAYLOADS, f"{self._uses}.sweep.{name}")

    async def _latest(self, kind: str) -> dict[str, Stored]:
        messages = self._connection.read(PAYLOADS, f"{self._uses}.{kind}.*")
        return {stored.subject.rpartition(".")[2]: stored._replace(data=b"") async for stored in messages}


def _joined(chunks: dict[int, bytes], digest: str) -> bytes | None:
    data = b"".join(chunks[index] for index in sorted(chunks))
    return data if hashlib.sha256(data).hexdigest() == digest else None


def _digest_in(subject: str) -> str:
    return subject.split(".")[-3]


def _place_of(subject: str) -> tuple[int, int]:
    """Return the number of an object's chunks, and the index of the chunk with this subject."""
    *_, count, index = subject.split(".")
    return int(count), int(index)
