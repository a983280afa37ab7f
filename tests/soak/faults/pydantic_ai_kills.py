"""An agent of Pydantic AI, killed at random in a script, while it streams, and on workers.

Run with `make soak NAME=endurance`.

All is counted outside the process that dies: payments in a file, requests by the server that stands in for the
provider. As a real one does, it never gives the same reply twice, so the journal shows which replies it has kept.
"""

from __future__ import annotations

import argparse
import json
import random
import re
import tempfile
import time
import uuid
from collections import Counter
from contextlib import closing
from functools import partial
from itertools import cycle
from pathlib import Path

from support.agents.program import SLOW_TO_LOAD, program
from support.deadlines import DEADLINE
from support.processes import ROOT, environment, wait_until
from support.providers.script import Answer, Call
from support.providers.server import ModelServer

import agentbook
from agentbook.crashlab import fork_server
from agentbook.jetstream.server import embedded

PAYER = ROOT / "tests" / "support/agents" / "payer.py"
WAYS = ("script", "stream", "worker")
ROUNDS = 6
"""Replies that ask for two payments each. One more is the answer."""


def _reply(number: int, _: list[str]) -> Answer:
    mark = f"reply-{number}-{uuid.uuid4().hex[:8]}"
    if number == ROUNDS:
        return Answer(mark, pace=0.005)
    calls = (Call(tool, {"order": 2 * number + n}, f"{mark}-{n}") for n, tool in enumerate(("pay", "wire")))
    return Answer(calls=tuple(calls), pace=0.005)


class Trial:
    """One run, and what the world has seen of it."""

    def __init__(self, book: agentbook.Book, server: ModelServer, folder: Path, way: str) -> None:
        self.book, self.server, self.way = book, server, way
        self.id = f"{way.replace('+', '-')}-{uuid.uuid4().hex[:8]}"
        self.ledger, self.output = folder / f"{self.id}.ledger", folder / f"{self.id}.out"
        self.ledger.touch()
        self.kills: list[tuple[int, set[int]]] = []
        """At each kill: how many requests had come, and which replies the journal held."""
        self.start_up = 0.0
        server.say(*(partial(_reply, number) for number in range(ROUNDS + 1)))

    def process(self):
        on_worker = self.way == "worker" and self.kills
        worker = (ROOT / "agentbook" / "__main__.py", "worker", PAYER)
        command = worker if on_worker else (PAYER, self.way, self.id)
        variables = {**environment(self.book.settings), **self.server.environment, "LEDGER": str(self.ledger)}
        return program(*command, environment=variables, output=self.output)

    def paid(self) -> list[int]:
        return [int(line) for line in self.ledger.read_text().split()]

    def events(self) -> int:
        return len(self.server.asked) + len(self.paid())

    def held(self) -> set[int]:
        journal = " ".join(record.model_dump_json() for record in self.book.get(self.id).journal())
        marks = set(re.findall(r"reply-(\d+)-(\w{8})", journal))
        assert len(marks) == len(dict(marks)), f"{self.id} holds two replies to one request"
        return {int(number) for number, _ in marks}

    def kill(self, chance: random.Random) -> bool:
        """Begin a process and kill it: mostly at new work, else while it replays. Return whether work is left."""
        before, begun = self.events(), time.monotonic()
        with self.process() as child:
            if self.kills and chance.random() < 0.2:
                time.sleep(chance.uniform(0.5, 1) * self.start_up)
            else:
                wait_until(lambda: self.events() > before or child.poll() is not None)
                self.start_up = time.monotonic() - begun
                # By events: by time alone, most kills would hit the first request of a process, which is slow.
                due = before + chance.randint(1, 7)
                wait_until(lambda: self.events() >= due or ROUNDS in self.server.replies() or child.poll() is not None)
                time.sleep(chance.uniform(0, 0.03))
        if child.returncode == 0:
            return False
        assert child.returncode == -9
        held = self.held()
        used = {order // 2 for order in self.paid()} | set(range(max(self.server.replies())))
        assert used <= held, f"{self.id} has acted on a reply that is not in its journal"
        if self.book.get(self.id).status != "completed":
            self.kills.append((len(self.server.asked), held))
        return ROUNDS not in held

    def finish(self) -> Counter[str]:
        """Let it come to its end, check it, and return what was counted."""
        run = self.book.get(self.id)
        with self.process() as child:
            if self.way != "worker":
                assert child.wait(DEADLINE) == 0
                assert self.output.read_text().strip() == run.wait(DEADLINE)
            assert run.wait(DEADLINE).startswith(f"reply-{ROUNDS}-")
        paid, asked = self.paid(), self.server.replies()
        assert len(paid) == len(set(paid)), f"{self.id} has paid twice: {paid}"
        for requests, held in self.kills:
            assert held.isdisjoint(asked[requests:]), f"{self.id} has asked for a reply that it held: {asked}"
        again = len(asked) - len(self.held())
        assert again <= len(self.kills)
        told = re.findall(r'"(paid \d+|[^"]*Outcome unknown[^"]*)"', json.dumps(self.server.asked[-1].body))
        assert len(told) == 2 * ROUNDS
        unknown = [order for order, said in enumerate(told) if "Outcome unknown" in said]
        for order, said in enumerate(told):
            assert order in unknown or (said == f"paid {order}" and order in paid), f"{self.id} was told: {said}"
        assert run.check(), f"{run.check()}\n{run.timeline}"
        assert run.costs().total.requests == ROUNDS + 1
        return Counter(
            {
                "runs": 1,
                "kills": len(self.kills),
                f"kills ({self.way})": len(self.kills),
                "payments": len(paid),
                "calls told as unknown": len(unknown),
                "replies": ROUNDS + 1,
                "requests cut and sent again": again,
            }
        )


def storm(book, server, folder: Path, kills: int, seed: int, ways=WAYS, kind=Trial) -> Counter[str]:
    """Run the agent until it was killed so often. Return what was counted."""
    counted, chance, way = Counter(), random.Random(seed), cycle(ways)
    while counted["kills"] < kills:
        trial = kind(book, server, folder, next(way))
        while len(trial.kills) < min(4, kills - counted["kills"]) and trial.kill(chance):
            pass
        counted += trial.finish()
    return counted


def main(description: str, kind: type[Trial], ways, slow_imports) -> None:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--kills", type=int, default=200)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    parser.add_argument("--ways", nargs="+", choices=ways, default=ways)
    print(given := vars(parser.parse_args()))
    fork_server.preload(*slow_imports)
    with tempfile.TemporaryDirectory() as made, closing(ModelServer()) as provider:
        settings = agentbook.Settings(dir=Path(made) / "store", ack_wait=1)
        try:
            with agentbook.open(settings=settings) as reader:
                print(dict(storm(reader, provider, Path(made), kind=kind, **given)))
        finally:
            embedded.down(settings, force=True)
    print("Nothing was paid twice, and no reply that a journal held was asked for again.")


if __name__ == "__main__":
    main(__doc__, Trial, WAYS, SLOW_TO_LOAD)
