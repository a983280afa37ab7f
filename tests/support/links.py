"""A network link that a test can cut or silence."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import contextmanager, suppress

from agentbook.book.runtime.loop_thread import LoopThread


class Link:
    """A TCP proxy on loopback. It listens on `port`, and forwards to the port that `destination` returns."""

    def __init__(self, destination: Callable[[], int]) -> None:
        self._destination = destination
        self._ends: set[asyncio.StreamWriter] = set()
        self._passing = asyncio.Event()
        self._passing.set()
        self._resetting = False
        self._thread = LoopThread("link")
        self._listener = self._thread.call(asyncio.start_server, self._serve, "127.0.0.1", 0)
        self.port = self._listener.sockets[0].getsockname()[1]

    def rewrite(self, data: bytes) -> bytes:
        """Return what arrives in place of `data`."""
        return data

    def close(self) -> None:
        self._thread.loop.call_soon_threadsafe(self._listener.close)
        self._thread.close()

    @contextmanager
    def cut(self):
        """Every connection is reset, and so is each new one."""
        self._resetting = True
        self._thread.loop.call_soon_threadsafe(lambda: [end.transport.abort() for end in self._ends])
        try:
            yield
        finally:
            self._resetting = False

    @contextmanager
    def silent(self):
        """Hold all data without closing a connection, and deliver it after the block."""
        self._thread.loop.call_soon_threadsafe(self._passing.clear)
        try:
            yield
        finally:
            self._thread.loop.call_soon_threadsafe(self._passing.set)

    async def _serve(self, reader, writer) -> None:
        ends = {writer}
        try:
            with suppress(OSError, asyncio.CancelledError):
                await self._passing.wait()
                from_server, to_server = await asyncio.open_connection("127.0.0.1", self._destination())
                ends.add(to_server)
                if not self._resetting:
                    self._ends |= ends
                    await asyncio.gather(self._pass_on(reader, to_server), self._pass_on(from_server, writer))
        finally:
            self._ends -= ends
            for end in ends:
                end.transport.abort()

    async def _pass_on(self, reader, writer) -> None:
        with suppress(OSError):
            while data := await reader.read(65536):
                await self._passing.wait()
                writer.write(self.rewrite(data))
                await writer.drain()
        await self._passing.wait()
        writer.close()
