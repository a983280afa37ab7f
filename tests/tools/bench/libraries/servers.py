"""The servers of Restate and Temporal, on loopback. Each context manager yields the address for its `Peer`."""

from __future__ import annotations

import os
import shutil
import subprocess
import time
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from support.nats_servers import free_ports

INSTALLED = Path(__file__).parents[4] / "build" / "peers"
"""Where `make bench-peers` installs the libraries and their servers."""


@contextmanager
def restate(home: Path) -> Iterator[str]:
    ingress, admin, node, service = free_ports(4)
    (program,) = INSTALLED.glob("node_modules/@restatedev/restate-server-*/bin/restate-server")
    environment = {
        "RESTATE_LISTEN_MODE": "tcp",
        "RESTATE_INGRESS__BIND_ADDRESS": f"127.0.0.1:{ingress}",
        "RESTATE_ADMIN__BIND_ADDRESS": f"127.0.0.1:{admin}",
        "RESTATE_BIND_ADDRESS": f"127.0.0.1:{node}",
        "RESTATE_DISABLE_TELEMETRY": "true",
        "RESTATE_LOG_FILTER": "warn",
    }
    probes = [f"http://127.0.0.1:{ingress}/restate/health", f"http://127.0.0.1:{admin}/health"]
    with _serving([program, "--base-dir", home / "restate", "--node-name", "bench"], home, probes, environment):
        yield f"{ingress},{admin},{service}"


@contextmanager
def temporal(home: Path) -> Iterator[str]:
    port, http, metrics = map(str, free_ports(3))
    program = shutil.which("temporal", path=INSTALLED / "bin") or shutil.which("temporal")
    if program is None:
        raise RuntimeError(f"Temporal's CLI is missing. Put `temporal` on the PATH, or in {INSTALLED / 'bin'}.")
    command = [program, "server", "start-dev", "--headless", "--log-level", "error"]
    command += ["--ip", "127.0.0.1", "--port", port, "--http-port", http, "--metrics-port", metrics]
    command += ["--db-filename", home / "temporal.sqlite"]
    # By default a shard reads its queue 20 times a second, which would add 50 ms to each activity.
    command += ["--dynamic-config-value", "history.transferProcessorMaxPollRPS=2000"]
    with _serving(command, home, [f"http://127.0.0.1:{http}/api/v1/namespaces/default"], {}):
        yield f"127.0.0.1:{port}"


@contextmanager
def _serving(command: Sequence[object], home: Path, probes: Sequence[str], environment: Mapping[str, str]):
    log, deadline = home / "server.log", time.monotonic() + 60
    with log.open("wb") as output:
        server = subprocess.Popen(command, cwd=home, env={**os.environ, **environment}, stdout=output, stderr=output)
    try:
        while not all(map(_answers, probes)):
            if server.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"{command[0]} did not start: {log.read_text()[-2000:]}")
            time.sleep(0.01)
        yield
    finally:
        server.kill()
        server.wait()


def _answers(url: str) -> bool:
    try:
        urllib.request.urlopen(url, timeout=1).close()
    except OSError:
        return False
    return True
