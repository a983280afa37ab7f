"""The health of a book's replicas, for `agentbook doctor`, `agentbook server status`, `Book.status` and the metrics.

The server's own flags do not suffice. It marks a dead peer as ``offline`` only after minutes, and on a busy cluster a
healthy peer is often not ``current``. So a fault counts only if two readings show it.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal, cast

from pydantic import BaseModel

from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.refusals import STREAM_NOT_FOUND, ApiError, Json, Undecided
from agentbook.jetstream.client.streams import ACCESS, layout

FaultKind = Literal["no_leader", "offline", "lagging", "missing"]

_REPLY_SECONDS = 2.0
_SECONDS_BETWEEN_READINGS = 2.0
_SILENCE_NANOSECONDS = 3e9  # a peer answers its leader's heartbeat every second


@dataclass(frozen=True, slots=True)
class ReplicaFault:
    """A fault that some of a book's streams share. `server` is empty for ``no_leader`` and ``missing``."""

    kind: FaultKind
    server: str
    streams: tuple[str, ...]

    @property
    def problem(self) -> str:
        streams = self.streams[0] if len(self.streams) == 1 else f"{len(self.streams)} streams"
        return {
            "no_leader": f"no leader for {streams}, so runs cannot continue",
            "offline": f"server {self.server} is offline or frozen, and holds a replica of {streams}",
            "lagging": f"server {self.server} lags behind on {streams}",
            "missing": f"no server holds one of the replicas of {streams}",
        }[self.kind]

    @property
    def advice(self) -> str:
        return {
            "no_leader": "start every server that is down, and check their logs and the routes between them",
            "offline": "start or restart it before you stop another server. One more failure can stop every run",
            "lagging": "stop no other server until it has caught up. If this lasts, check its disk, network and log",
            "missing": "add a server with JetStream and free storage to the cluster",
        }[self.kind]

    def __str__(self) -> str:
        return f"{self.problem}: {self.advice}"


class _Peer(BaseModel):
    """A follower, as its leader sees it. `active` is the nanoseconds since its last reply, or 0 if there was none."""

    name: str
    current: bool = False
    offline: bool = False
    active: int = 0
    lag: int = 0

    @property
    def is_silent(self) -> bool:
        has_never_replied = self.active == 0 and not self.current
        return self.offline or has_never_replied or self.active > _SILENCE_NANOSECONDS


class _Group(BaseModel):
    """The servers of one stream. `replicas` omits the leader, and `wanted` includes it."""

    leader: str = ""
    replicas: list[_Peer] = []
    wanted: int = 0
    last_seq: int = 0


async def replica_faults(connection: Connection) -> list[ReplicaFault]:
    """Return the faults of all the book's streams. If one is suspected, this takes between two and six seconds."""
    if not connection.outages.clustered:
        return []
    streams = [connection.names.stream(base) for base in (*layout(connection.names), ACCESS)]
    found = await asyncio.gather(*(_confirmed_faults(connection, stream) for stream in streams))
    affected: defaultdict[tuple[FaultKind, str], list[str]] = defaultdict(list)
    for stream, faults in zip(streams, found, strict=True):
        for fault in faults:
            affected[fault].append(stream)
    return [ReplicaFault(kind, server, tuple(names)) for (kind, server), names in sorted(affected.items())]


async def _confirmed_faults(connection: Connection, stream: str) -> list[tuple[FaultKind, str]]:
    first = await _read_group(connection, stream)
    if first is None:
        return []
    suspects = {server for _, server in _faults_of(first, stored_since=0)}
    if not suspects:
        return []
    await asyncio.sleep(_SECONDS_BETWEEN_READINGS)
    second = await _read_group(connection, stream)
    if second is None:
        return []
    faults = _faults_of(second, stored_since=max(0, second.last_seq - first.last_seq))
    return [(kind, server) for kind, server in faults if server in suspects]


def _faults_of(group: _Group, stored_since: int) -> Iterator[tuple[FaultKind, str]]:
    """Yield each fault with its server. A peer may lack the `stored_since` newest messages without lagging."""
    if not group.leader:
        yield "no_leader", ""  # only a leader knows the state of the peers
        return
    if len(group.replicas) + 1 < group.wanted:
        yield "missing", ""
    for peer in group.replicas:
        if peer.is_silent:
            yield "offline", peer.name
        elif not peer.current and peer.lag > stored_since:
            yield "lagging", peer.name


async def _read_group(connection: Connection, stream: str) -> _Group | None:
    """Return None if the stream does not exist. `ACCESS`, for example, is created with the first token."""
    try:
        info = cast("dict[str, Json]", await connection.api.once(f"STREAM.INFO.{stream}", timeout=_REPLY_SECONDS))
    except Undecided:
        return _Group()  # a leader would have replied
    except ApiError as error:
        return None if error.code == STREAM_NOT_FOUND else _Group()
    sizes = {"wanted": info["config"]["num_replicas"], "last_seq": info["state"]["last_seq"]}
    return _Group.model_validate(info.get("cluster", {}) | sizes)
