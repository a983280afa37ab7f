"""Two writers with one expectation, thousands of times: of each round exactly one record may be stored.

`python -m soak.faults.races --rounds 10000 [--cluster]`; on a cluster the stream's leader is killed, or steps down,
all the while. Each writer sends its record once and believes what it is told; who is told nothing believes nothing.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from support.nats_servers import Cluster, NatsServer

from agentbook.base.errors import JournalUnavailable
from agentbook.base.settings import Settings
from agentbook.jetstream.client.connection import Connection, connect, parse
from agentbook.jetstream.client.refusals import PublishError, Undecided
from agentbook.jetstream.client.streams import JOURNAL

WIDTH = 32
"""Subjects that are raced for at once."""


class Races:
    """What the writers were told, and what is stored."""

    def __init__(self, writers: list[Connection]) -> None:
        self.rounds = 0
        self.told: Counter[str] = Counter()
        self.stored_twice: list[str] = []
        self.lost: list[str] = []
        self._writers = writers

    async def on(self, subject: str, rounds: int) -> None:
        """Race for one subject, round after round; the tail is read from the leader between them."""
        tail = 0
        for number in range(rounds):
            answers = await asyncio.gather(
                *(self._write(each, subject, f"{number} {who}", tail) for who, each in enumerate(self._writers))
            )
            self.rounds += 1
            stored = [stored async for stored in self._writers[0].read(JOURNAL, subject, start=tail + 1)]
            newest = await self._writers[0].last(JOURNAL, subject)
            if newest is not None and (not stored or stored[-1].seq < newest.seq):
                # A follower answered late.
                found = self._writers[0].read(JOURNAL, subject, start=tail + 1, upto=newest.seq)
                stored = [stored async for stored in found]
            if len(stored) > 1:
                self.stored_twice.append(f"{subject} round {number}: {[each.data for each in stored]}")
            there = {each.data.decode() for each in stored}
            self.lost += [f"{subject}: {told}" for told in answers if told is not None and told not in there]
            tail = newest.seq if newest is not None else tail

    async def _write(self, connection: Connection, subject: str, text: str, tail: int) -> str | None:
        """The record's text if it was acknowledged."""
        try:
            await connection.publish(subject, text.encode(), expect=tail, timeout=3.0)
        except Undecided as error:
            self.told[f"undecided {error.code or ''}".strip()] += 1
            return None
        except PublishError as error:
            self.told[str(error.code)] += 1
            return None
        self.told["stored"] += 1
        return text


async def race(servers: NatsServer | Cluster, rounds: int) -> dict[str, object]:
    """Race on a server, or on a cluster whose leaders fall."""
    cluster = isinstance(servers, Cluster)
    settings = Settings(namespace="races", replicas=3 if cluster else 1, append_deadline=180.0)
    urls = [servers.url(first) for first in (0, 1)] if cluster else [servers.target.url] * 2
    writers = [await connect(parse(url), settings, provision=True) for url in urls]
    races = Races(writers)
    subjects = [writers[0].names.journal(f"r{number}", "main") for number in range(WIDTH)]
    falls = asyncio.create_task(_topple(servers, writers[0])) if cluster else None
    begun = time.monotonic()
    try:
        await asyncio.gather(*(races.on(subject, rounds // WIDTH + 1) for subject in subjects))
    finally:
        fallen = 0
        if falls is not None:
            falls.cancel()
            fallen = (await asyncio.gather(falls, return_exceptions=True))[0]
        for writer in writers:
            await writer.close()
    return {
        "cluster": cluster,
        "rounds": races.rounds,
        "told": races.told,
        "leaders fallen": fallen,
        "stored twice": races.stored_twice,
        "acknowledged and lost": races.lost,
        "seconds": round(time.monotonic() - begun),
    }


async def _topple(servers: Cluster, connection: Connection) -> int:
    """Kill the server that leads the journal, begin it again once another leads, and so on until cancelled."""
    fallen = 0
    try:
        while True:
            await asyncio.sleep(0.5)
            try:
                cluster = (await connection.info(JOURNAL))["cluster"]
            except JournalUnavailable:
                continue
            if "leader" in cluster and all(each["current"] for each in cluster["replicas"]):
                server = servers.servers[int(cluster["leader"][1:])]
                await asyncio.to_thread(server.kill)
                fallen += 1
                await asyncio.sleep(1)
                await asyncio.to_thread(server.start)
    except asyncio.CancelledError:
        return fallen


def main() -> int:
    """One line of JSON says what came of it; 1 if a round was stored twice, or an acknowledged record is gone."""
    parser = argparse.ArgumentParser(prog="python -m soak.faults.races")
    parser.add_argument("--rounds", type=int, default=10_000)
    parser.add_argument("--cluster", action="store_true")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="races.") as folder:
        servers = Cluster(Path(folder)) if given.cluster else NatsServer(Path(folder))
        try:
            report = asyncio.run(race(servers.start(), given.rounds))
        finally:
            servers.kill()
    print(json.dumps(report), flush=True)
    return 1 if report["stored twice"] or report["acknowledged and lost"] else 0


if __name__ == "__main__":
    sys.exit(main())
