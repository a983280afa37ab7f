"""A network between a holder and a real nats-server that does to each journal record what a schedule says."""

from __future__ import annotations

import asyncio
import contextlib
import random
import re
from collections import Counter
from dataclasses import replace

from agentbook.jetstream.client.connection import connect
from support.journal_steps import Proxy

FATES = ("refused", "dropped", "ack lost", "ack cut", "delayed", "sent twice", "answered twice", "overtaken")
"""What can become of a record on its way, beside being stored and acknowledged:

- ``refused``: the server is said not to take it now; it never saw it. ``dropped``: the connection breaks before it.
- ``ack lost``, ``ack cut``: it is stored, and the holder hears "not now", or the connection breaks.
- ``delayed``, ``overtaken``: its acknowledgement comes late, or after the answer to what was asked next.
- ``sent twice``: the server gets it once more; the holder hears the second answer first. ``answered twice``: the same
  acknowledgement comes again.
"""

_NOT_NOW = b'{"error":{"code":503,"err_code":10008,"description":"JetStream system temporarily unavailable"}}'
_SIZED = re.compile(rb"(?:H?PUB) (\S+) .*?(\d+)\r\n")


class Network(Proxy):
    """A way to the server, with a schedule of its own.

    Attributes:
        sent: the message id of each journal record that a client handed over, in order, repeats too.
        met: how often each fate was dealt.
    """

    def __init__(self, target, rng: random.Random, share: float) -> None:
        super().__init__(target)
        self.sent: list[str] = []
        self.met: Counter[str] = Counter()
        self._rng = rng
        self._share = share
        self._fates: dict[bytes, str] = {}
        self._held: list[bytes] = []
        self._inboxes: dict[bytes, bytes] = {}

    async def _upstream(self, reader, writer):
        while True:
            line = await reader.readuntil(b"\r\n")
            verb, *words = line.split()
            if verb == b"SUB":
                self._inboxes[words[0].removesuffix(b"*")] = words[-1]
            sized = _SIZED.match(line)
            if sized is None:
                writer.write(line)
                continue
            frame = line + await reader.readexactly(int(sized[2]) + 2)
            if b"journal." in sized[1] and b"Nats-Msg-Id" in frame:
                self.sent.append(re.search(rb"Nats-Msg-Id: ?(\S+)", frame)[1].decode())
                fate = self._rng.choice(FATES) if self._rng.random() < self._share else "stored"
                self.met[fate] += 1
                reply = words[1]
                if fate == "refused":
                    await self._tell(reply, _NOT_NOW)
                    continue
                if fate == "dropped":
                    raise ConnectionResetError
                self._fates[reply] = fate
                if fate == "sent twice":
                    writer.write(frame)
            writer.write(frame)
            await writer.drain()

    async def _downstream(self, reader, writer):
        self._down = writer
        while True:
            line = await reader.readuntil(b"\r\n")
            if not line.startswith((b"MSG ", b"HMSG ")):
                writer.write(line)
                continue
            frame = line + await reader.readexactly(int(line.split()[-1]) + 2)
            subject = line.split()[1]
            match self._fates.pop(subject, None):
                case "ack lost":
                    await self._tell(subject, _NOT_NOW)
                    continue
                case "ack cut":
                    raise ConnectionResetError
                case "delayed":
                    await asyncio.sleep(self._rng.random() * 0.05)
                case "answered twice":
                    writer.write(frame)
                case "sent twice":
                    # The second answer, a refusal, takes the place of the first.
                    self._fates[subject] = "stored"
                    continue
                case "overtaken":
                    self._held.append(frame)
                    asyncio.get_running_loop().call_later(0.05, self._let_go)
                    continue
                case _:
                    pass
            writer.write(frame)
            self._let_go()
            await writer.drain()

    def _let_go(self) -> None:
        """Pass on what was overtaken."""
        if not self._down.is_closing():
            for frame in self._held:
                self._down.write(frame)
        self._held.clear()

    async def _tell(self, subject: bytes, answer: bytes) -> None:
        inbox = next(sid for prefix, sid in self._inboxes.items() if subject.startswith(prefix))
        self._down.write(b"MSG %s %s %d\r\n%s\r\n" % (subject, inbox, len(answer), answer))
        await self._down.drain()


@contextlib.asynccontextmanager
async def faulty(server, settings, rng: random.Random, share: float = 0.4):
    """A network, and a connection that goes through it."""
    async with Network(server.target, rng, share) as network:
        connection = await connect(replace(server.target, url=network.url, lease=None, fingerprint=None), settings)
        try:
            yield network, connection
        finally:
            await connection.close()
