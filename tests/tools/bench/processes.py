"""The servers and processes of a benchmark."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path

from support.nats_servers import NatsServer
from tools.bench.libraries.servers import INSTALLED

PEERS = {
    "floor": ("floor", ""),
    "unsafe": ("peer", "unsafe"),
    "safe": ("peer", "safe"),
    "agent": ("peer_agent", "safe"),
    "openai": ("peer_openai", "safe"),
    "ours": ("ours", "unsafe"),
}
"""The module of each of our own peers, and how it stores its steps."""

SYNC = {"process": "", "disk": "sync_interval: always"}


class Peer:
    """A process of a peer.

    Args:
        name: A key of `PEERS`, or the module of another library, which runs in the libraries' environment.
        url: The server's address. Empty if the peer starts its own server, or needs none.
        environment: Further environment variables.
    """

    def __init__(self, name: str, folder: Path, url: str = "", environment: Mapping[str, str] = {}) -> None:
        module, replay = PEERS.get(name, (name, ""))
        python = sys.executable if name in PEERS else INSTALLED / "bin" / "python"
        self.spawned = time.monotonic()
        self._process = subprocess.Popen(
            [python, str(Path(__file__).with_name("worker.py")), module, str(folder), url],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, **environment, "AGENTBOOK_BENCH_REPLAY": replay, "LANGSMITH_TRACING": "false"},
        )

    @property
    def pid(self) -> int:
        return self._process.pid

    def __enter__(self) -> Peer:
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(BrokenPipeError):  # the process has died before it read its job
            self._process.stdin.close()
        try:
            self._process.wait(20)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._process.stdout.close()

    def do(self, job: str, **arguments: object) -> dict[str, float]:
        """The figures of a job; none if it was to die of it and did."""
        print(json.dumps([job, arguments]), file=self._process.stdin, flush=True)
        answer = self._process.stdout.readline()
        if not answer and job != "die":
            raise RuntimeError(f"{self._process.args[2:4]} ended in {job}: see above")
        return json.loads(answer) if answer else {}


class Bench:
    """A server and, on it, one process of each peer that is asked for, so that they are measured in turn."""

    def __init__(self, folder: Path, durability: str) -> None:
        self._stack = ExitStack()
        self._peers: dict[str, Peer] = {}
        self.server = NatsServer(folder, jetstream=SYNC[durability]).start()
        self._stack.callback(self.server.stop)

    def __enter__(self) -> Bench:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def peer(self, name: str) -> Peer:
        """The process of a peer that stays."""
        if name not in self._peers:
            self._peers[name] = self._stack.enter_context(self.new(name))
        return self._peers[name]

    def new(self, name: str) -> Peer:
        """One of its own, for who starts or dies."""
        return Peer(name, self.server.folder, self.server.target.url)


@contextmanager
def nats(durability: str, home: Path) -> Iterator[str]:
    with Bench(home, durability) as bench:
        yield bench.server.target.url


@dataclass(frozen=True)
class Row:
    """One library in one configuration.

    Attributes:
        peer: A key of `PEERS`, or a module in `libraries`.
        server: Serves a folder and yields its address. The default is for libraries without a server.
    """

    peer: str
    server: Callable[[Path], AbstractContextManager[str]] = lambda home: nullcontext("")
