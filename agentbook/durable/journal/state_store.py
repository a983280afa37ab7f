"""Stores and fetches the objects of a run's state. The root run owns them, also those of its sub-agents."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from functools import partial
from weakref import WeakKeyDictionary

from pydantic import TypeAdapter, ValidationError

from agentbook.base import codec
from agentbook.base.concurrency import for_each
from agentbook.base.errors import JournalError, JournalTruncated, JournalUnavailable, ValueNotJournalable
from agentbook.base.ids import root_of
from agentbook.base.state import folders
from agentbook.base.state.values import Objects, Packed, StoredValue, Values, digest_of, parts_of
from agentbook.durable.journal.redaction import Redactor
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.refusals import StreamFull, Undecided
from agentbook.jetstream.client.shared_objects import AT_ONCE, SharedObjects

Read = Callable[[str], Awaitable[bytes]]
"""Returns the object with a digest."""

_CACHED_BYTES = 128 * 2**20
"""What a cache holds besides the values that were fetched last, and the objects that were added last."""

_LISTING: TypeAdapter[Values] = TypeAdapter(Values, config={"defer_build": codec.DEFER_BUILD})


class _Cache:
    """The objects that a book has used last, so that a call does not fetch a table again. Thread-safe.

    It serves only reads. Whether an object must be stored is always the server's answer, because any process may purge.

    Attributes:
        reserved: the size of the values that were fetched last. The next call probably needs them again.
    """

    def __init__(self) -> None:
        self.reserved = 0
        self._objects: OrderedDict[str, bytes] = OrderedDict()
        self._bytes = 0
        self._lock = threading.Lock()

    def get(self, digest: str) -> bytes | None:
        with self._lock:
            if digest in self._objects:
                self._objects.move_to_end(digest)
            return self._objects.get(digest)

    def add(self, objects: Objects) -> None:
        """Add objects of any size, and evict older ones."""
        with self._lock:
            for digest, data in objects.items():
                if digest not in self._objects:
                    self._objects[digest] = data
                    self._bytes += len(data) + len(digest)
                self._objects.move_to_end(digest)
            limit = _CACHED_BYTES + self.reserved + sum(map(len, objects.values()))
            while self._bytes > limit:
                oldest, evicted = self._objects.popitem(last=False)
                self._bytes -= len(evicted) + len(oldest)


_caches: WeakKeyDictionary[Connection, _Cache] = WeakKeyDictionary()


def _cache_of(connection: Connection) -> _Cache:
    return _caches.setdefault(connection, _Cache())


def share_cache(connection: Connection, other: Connection) -> None:
    """Let another connection to the same book use this one's cache."""
    _caches[other] = _cache_of(connection)


async def fetch(connection: Connection, digest: str) -> bytes:
    """Return an object. Raises `JournalTruncated` if it is missing or damaged."""
    cache = _cache_of(connection)
    data = cache.get(digest)
    if data is not None:
        return data
    data = await SharedObjects(connection).get(digest)
    if data is None:
        raise JournalTruncated(
            f"A value of a run's state (object {digest}) is missing from the object store or damaged. Unless the "
            "run was purged, restore a backup. If it is an old try of a cell, agentbook 0.3.0 or older may have "
            "deleted the value: to compute it again, undo your edits and run the cell."
        )
    cache.add({digest: data})
    return data


async def fetch_values(connection: Connection, values: Iterable[StoredValue]) -> dict[str, bytes]:
    """Return all objects of some values. Raises as `fetch`."""
    objects: dict[str, bytes] = {}
    distinct = {value.sha256: value for value in values}.values()
    _cache_of(connection).reserved = sum(value.size for value in distinct)

    async def add(digest: str) -> None:
        objects[digest] = await fetch(connection, digest)

    await for_each(await digests_of(distinct, partial(fetch, connection)), AT_ONCE, add)
    return objects


async def digests_of(values: Iterable[StoredValue], read: Read) -> set[str]:
    """Return the digests of all objects of some values."""
    digests: set[str] = set()
    for value in values:
        digests.add(value.sha256)
        if value.form != "file":
            digests.update(parts_of(value, await read(value.sha256)))
    return digests


async def store(connection: Connection, run: str, objects: Objects) -> None:
    """Store objects for a run. Raises as `keep`."""

    async def read(digest: str) -> bytes:
        return objects[digest]

    await _own(connection, run, objects.keys(), read)
    _cache_of(connection).add(objects)


async def keep(connection: Connection, run: str, values: Iterable[StoredValue], read: Read | None = None) -> None:
    """Let a run own another run's values, so that the other may be purged. `read` is needed if that is in a file.

    Raises:
        ValueNotJournalable: The object store is full.
        JournalUnavailable: The server did not confirm the write before the append deadline.
        JournalTruncated: A value is missing.
    """
    read = read or partial(fetch, connection)
    await _own(connection, run, await digests_of(values, read), read)


async def _own(connection: Connection, run: str, digests: Collection[str], read: Read) -> None:
    if not digests:
        return
    try:
        await SharedObjects(connection).keep(root_of(run), digests, read)
    except StreamFull as error:
        advice = "purge ended runs (`agentbook control purge RUN`) or raise its limit"
        raise ValueNotJournalable("The state", f"the object store is full ({error}); {advice}") from None
    except Undecided as error:
        raise JournalUnavailable(f"The server did not confirm the state of run {run} in time: {error}") from None


def listing_of(values: Mapping[str, StoredValue]) -> bytes:
    """Serialize the names of a state as an object, whose digest is a `RunSnapshot.initial_state`."""
    return _LISTING.dump_json(dict(sorted(values.items())), exclude_defaults=True)


def values_of(listing: bytes) -> Values:
    """Reverse `listing_of`. Raises `JournalError` if the object is malformed."""
    try:
        return _LISTING.validate_json(listing)
    except ValidationError as error:
        fault = error.errors()[0]["msg"]
        raise JournalError(f"The list of a run's initial values is malformed: {fault}") from None


async def store_listing(connection: Connection, run: str, values: Values) -> str | None:
    """Return the `RunSnapshot.initial_state` of a run that starts with values that its root already owns."""
    if not values:
        return None
    listing = listing_of(values)
    digest = digest_of(listing)
    await store(connection, run, {digest: listing})
    return digest


async def initial_values(connection: Connection, initial_state: str | None) -> Values:
    """Return the values that a `RunSnapshot.initial_state` lists. Raises as `fetch`."""
    return {} if initial_state is None else values_of(await fetch(connection, initial_state))


async def keep_initial(connection: Connection, run: str, initial_state: str | None, read: Read | None = None) -> None:
    """Let a run own the values of another run's `RunSnapshot.initial_state`. See `keep`."""
    if initial_state is None:
        return
    read = read or partial(fetch, connection)
    digests = await digests_of(values_of(await read(initial_state)).values(), read)
    await _own(connection, run, {initial_state, *digests}, read)


def check_storable(name: str, packed: Packed, redactor: Redactor, known: Collection[str] = ()) -> None:
    """Raise `ValueNotJournalable` if a value is too large or holds a secret. `known` objects have passed before."""
    folders.check_size(name, packed.stored.size)
    # Redaction would corrupt data that tools continue to work with.
    new = [data for digest, data in packed.objects.items() if digest not in known]
    secret = redactor.secret_in([name.encode(), *new])
    if secret is not None:
        raise ValueNotJournalable(
            f"state[{redactor.text(name)!r}]",
            f"it contains the secret {secret}; read that from the environment where it is needed",
        )
