"""The storage of a dry run: the part of `Connection` that a turn uses, with every write kept in memory.

A second server could not hold the copy, because records refer to each other by their sequence in the original stream.
"""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from types import SimpleNamespace
from typing import cast

from agentbook.base.clock import Clock, ServerClock
from agentbook.base.settings import Settings
from agentbook.durable.journal.state_store import share_cache
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.refusals import Ack, Stored, WrongLastSequence
from agentbook.jetstream.client.streams import PAYLOADS, RUNS, Names

FIRST_WRITE = 2**50
"""The sequence of a scratch book's first write, which is above any real one."""


class ScratchBook:
    """A book in memory. `copied` holds its initial messages, by subject.

    Attributes:
        allowed_hosts: the hosts to which a replay may send a write that no tool wraps.
        misses: for each block that has made another request than the recorded one, the first field that differs.
    """

    max_payload = 2**20
    server_instance = ""

    def __init__(
        self,
        settings: Settings,
        clock: Clock,
        copied: Mapping[str, Sequence[Stored]],
        allowed_hosts: Collection[str] = (),
    ) -> None:
        self.allowed_hosts = allowed_hosts
        self.misses: list[str] = []
        self.settings = settings
        self.names = Names(settings.namespace)
        self.clock = clock
        self.server_clock = ServerClock()
        self.effect_salt = b""
        self.notebook = ""
        self.api = SimpleNamespace(tries=_one_try)
        self.blobs = SimpleNamespace(get=self._get_value, put=self._put_value, size=self._ignore)
        self.send = self.purge = self.request = self._ignore
        self.publish_decided = self.publish
        self._copied = copied
        self._written: list[Stored] = []
        self._by_subject: dict[str, list[Stored]] = {}
        self._values: dict[str, bytes] = {}

    @property
    def connection(self) -> Connection:
        """This book, for code that expects a server."""
        return cast("Connection", self)

    async def book_id(self) -> str:
        return "0" * 16

    async def copy_id(self) -> str:
        return ""

    async def publish(self, subject: str, data: bytes, *, expect: int | None = None, **_: object) -> Ack:
        creates_run = expect == 0 and subject.startswith(self.names.run(""))
        if creates_run and await self.last(RUNS, subject) is not None:
            raise WrongLastSequence("the run exists")
        seq = FIRST_WRITE + len(self._written)
        self._written.append(Stored(seq, subject, data))
        self._by_subject.setdefault(subject, []).append(self._written[-1])
        return Ack(seq)

    async def last(self, stream: str, subject: str, *, rare: bool = False) -> Stored | None:
        del stream, rare
        messages = self._messages(subject)
        return messages[-1] if messages else None

    async def at(self, stream: str, seq: int) -> Stored | None:
        del stream
        messages = itertools.chain(self._written, *self._copied.values())
        return next((stored for stored in messages if stored.seq == seq), None)

    async def read(
        self,
        stream: str,
        subject: str,
        *,
        start: int = 1,
        upto: int | None = None,
        size: int | None = None,
        **_: object,
    ) -> AsyncIterator[Stored]:
        del stream, size
        for stored in self._messages(subject):
            if stored.seq >= start and (upto is None or stored.seq <= upto):
                yield stored

    async def count(self, stream: str, subject: str) -> int:
        del stream
        return len(self._messages(subject))

    async def subjects(self, stream: str, subject: str) -> dict[str, int]:
        """Find no shared object, so that one that is needed is stored in memory."""
        del stream, subject
        return {}

    def _messages(self, subject: str) -> list[Stored]:
        written = self._by_subject.get(subject, [])
        if subject.endswith(("*", ">")):
            matching = (messages for name, messages in self._by_subject.items() if name.startswith(subject[:-1]))
            written = sorted(itertools.chain(*matching), key=lambda stored: stored.seq)
        return [*self._copied.get(subject, ()), *written]

    async def _get_value(self, name: str) -> bytes | None:
        return self._values.get(name)

    async def _put_value(self, name: str, value: bytes) -> None:
        self._values[name] = value

    async def _ignore(self, *_: object, **__: object) -> None:
        pass


class Overlay(ScratchBook):
    """A scratch book that also reads the stored values of a live book, but of its journals only what is `copied`."""

    def __init__(self, live: Connection, copied: Mapping[str, Sequence[Stored]]) -> None:
        super().__init__(live.settings, live.clock, copied)
        self._live = live
        share_cache(live, self.connection)

    async def book_id(self) -> str:
        return await self._live.book_id()

    async def last(self, stream: str, subject: str, *, rare: bool = False) -> Stored | None:
        written = await super().last(stream, subject)
        if written is not None or stream != PAYLOADS:
            return written
        return await self._live.last(stream, subject, rare=rare)

    async def next(self, stream: str, subject: str, seq: int) -> Stored | None:
        return await self._live.next(stream, subject, seq)

    async def read(
        self,
        stream: str,
        subject: str,
        *,
        start: int = 1,
        upto: int | None = None,
        size: int | None = None,
        **_: object,
    ) -> AsyncIterator[Stored]:
        if stream == PAYLOADS:
            async for stored in self._live.read(stream, subject, start=start, upto=upto, size=size):
                yield stored
        async for stored in super().read(stream, subject, start=start, upto=upto):
            yield stored

    async def _get_value(self, name: str) -> bytes | None:
        return await super()._get_value(name) or await self._live.blobs.get(name)


async def _one_try(deadline: float) -> AsyncIterator[float]:
    yield deadline
