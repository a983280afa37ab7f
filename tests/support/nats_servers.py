"""nats-servers without a supervisor, for tests that configure, kill or stop their own."""

from __future__ import annotations

import itertools
import json
import math
import random
import signal
import socket
import subprocess
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from unittest.mock import patch
from urllib.request import urlopen

from agentbook.jetstream.client.messages import Target
from agentbook.jetstream.client.requests import RequestAttempts
from agentbook.jetstream.server.nats_server import find_server
from support.deadlines import DEADLINE
from support.links import Link


class NatsServer:
    """A server on loopback, with a configuration of the test's choice. It keeps its port over restarts."""

    def __init__(
        self, folder: Path, extra: str = "", *, jetstream: str = "", enabled: bool = True, ipv6: bool = False
    ) -> None:
        self.folder = folder
        self.extra = extra
        self.store = f'jetstream {{ store_dir: "{folder.as_posix()}", {jetstream} }}' if enabled else ""
        self.host = "::1" if ipv6 else "127.0.0.1"
        self.port = 0  # until the first start
        self._process: subprocess.Popen | None = None
        folder.mkdir(parents=True, exist_ok=True)

    @property
    def target(self) -> Target:
        return Target(f"nats://127.0.0.1:{self.port}", embedded=True)

    @property
    def pid(self) -> int:
        return self._process.pid

    def start(self) -> NatsServer:
        config = self.folder / "server.conf"
        config.write_text(f'ports_file_dir: "{self.folder.as_posix()}"\n{self.store}\n{self.extra}\n')
        log = self.folder / "server.log"
        # Any socket may get a port of the system's choice while the server is down. Routes have a range of their own.
        self.port = self.port or free_ports(1, among=range(10_000, 20_000))[0]
        # Arguments win over the file, so no configuration can move the server off loopback.
        address = ["--addr", self.host, "--port", str(self.port)]
        self._process = subprocess.Popen([find_server(), "-c", config, "-l", log, *address])
        ports = self.folder / f"{find_server().name}_{self.pid}.ports"
        end = time.monotonic() + DEADLINE
        while time.monotonic() < end and self._process.poll() is None:
            with suppress(OSError, ValueError):
                self.listening = json.loads(ports.read_text())
                return self
            time.sleep(0.005)
        raise AssertionError(log.read_text())

    def monitor(self, page: str) -> dict:
        """Return a page of the server's monitoring endpoint, which a cluster's servers have."""
        with urlopen(f"{self.listening['monitoring'][0]}/{page}") as response:
            return json.load(response)

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        self._process.send_signal(how)
        self._process.wait()


class Cluster:
    """Three servers on loopback that hold each stream together. The first `founders` of them begin the cluster."""

    def __init__(self, folder: Path, founders: int = 3) -> None:
        ports = free_ports(3)
        routes = ", ".join(f'"nats://127.0.0.1:{port}"' for port in ports[:founders])
        self.servers = [
            NatsServer(
                folder / f"n{number}",
                f"""
                server_name: n{number}
                http: "127.0.0.1:-1"
                cluster {{ name: c, host: "127.0.0.1", port: {port}, routes: [{routes}] }}""",
            )
            for number, port in enumerate(ports)
        ]

    def start(self) -> Cluster:
        for server in self.servers:
            server.start()
        end = time.monotonic() + DEADLINE
        while not any("metadata leader" in (each.folder / "server.log").read_text() for each in self.servers):
            assert time.monotonic() < end, "the servers found no leader"
            time.sleep(0.05)
        return self

    def kill(self) -> None:
        for server in self.servers:
            server.kill()

    def url(self, first: int = 0) -> str:
        """All of them, beginning with one: where a client connects."""
        return ",".join(self.servers[(first + number) % 3].target.url for number in range(3))


class LinkedCluster(Cluster):
    """A cluster whose routes pass through proxies, so that a server can lose its peers and keep its clients."""

    def __init__(self, folder: Path) -> None:
        self._links = {
            (source, peer): Link(lambda peer=peer: self._route_ports[peer])
            for source, peer in itertools.permutations(range(3), 2)
        }
        self._route_ports = free_ports(3)
        self.servers = [NatsServer(folder / f"n{number}", self._configuration(number)) for number in range(3)]

    def _configuration(self, number: int) -> str:
        own = self._route_ports[number]
        ports = [own, *(link.port for (source, _), link in self._links.items() if source == number)]
        routes = ", ".join(f'"nats://127.0.0.1:{port}"' for port in ports)
        # Servers also dial the addresses that they hear from each other, which would bypass the proxies. So each
        # advertises a closed port. The pings are those of docs/operations/cluster.md.
        return f"""
            server_name: n{number}
            http: "127.0.0.1:-1"
            cluster {{
              name: c, host: "127.0.0.1", port: {own}, routes: [{routes}]
              advertise: "127.0.0.1:1", ping_interval: "3s", ping_max: 2
            }}"""

    def kill(self) -> None:
        super().kill()
        for link in self._links.values():
            link.close()

    def url_without(self, number: int) -> str:
        return self.url(number).partition(",")[2]

    @contextmanager
    def isolated(self, number: int, *, silently: bool):
        """Cut a server off from its peers within the block. Its routes are closed, or stay open and carry nothing."""
        with ExitStack() as stack:
            for ends, link in self._links.items():
                if number in ends:
                    stack.enter_context(link.silent() if silently else link.cut())
            yield


@contextmanager
def deadlines_expire(on: str = ""):
    """Within the block, a request's deadline expires as soon as an attempt fails with `on` in its error.

    Unlike a short `append_deadline`, this does not hurry a request that succeeds. Requests without a deadline continue.
    """
    seconds_left = RequestAttempts._left

    def expiring(tries: RequestAttempts) -> float:
        left = seconds_left(tries)
        return 0.0 if left < math.inf and on in str(tries.error) else left

    with patch.object(RequestAttempts, "_left", expiring):
        yield


def free_ports(count: int, among: range = range(20_000, 32_000)) -> list[int]:
    """Return unused ports below the range from which the system assigns them, so that no socket gets one by chance."""
    ports: list[int] = []
    for port in random.SystemRandom().sample(among, 100):
        with socket.socket() as probe, suppress(OSError):  # it is in use
            probe.bind(("127.0.0.1", port))
            ports.append(port)
        if len(ports) == count:
            return ports
    raise AssertionError("no free ports")
