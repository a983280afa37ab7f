"""The documented compose file as plain processes, which are killed in turn under load: ``make soak NAME=outages``.

Commands, variables, signals, health checks and the NATS configuration come from docs/operations/service. Only addresses
and paths are replaced, so that everything runs on loopback in one folder.
"""

from __future__ import annotations

import argparse
import itertools
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx2
import yaml
from support.nats_servers import NatsServer, free_ports
from support.processes import wait_until

import agentbook

FILES = Path(__file__).parents[3] / "docs/operations/service"
SERVICES = yaml.safe_load((FILES / "compose.yaml").read_text())["services"]
PAYMENTS = ("deposit", "balance", "tip")
PATIENCE = 180.0

APP = """
import asyncio
from agentbook import workflow

async def pay(what):
    with open("ledger", "a") as ledger:
        ledger.write(what + "\\n")
    await asyncio.sleep(0.2)

@workflow()
async def order(run, name):
    await run.step("deposit", pay, f"{name}/deposit", replay="unsafe")
    answer = await run.ask("confirm", "Pay the rest?", str)
    await run.step("balance", pay, f"{name}/balance", replay="unsafe")
    await run.sleep("delivery", 0.5)
    await run.step("tip", pay, f"{name}/tip", replay="unsafe")
    return answer
"""


def say(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, flush=True)


def replaced(text: str, names: dict[str, str]) -> str:
    return re.sub("|".join(map(re.escape, names)), lambda found: names[found[0]], text)


class Node(NatsServer):
    """A NATS service. `addresses` maps the addresses in the compose network to those on loopback."""

    def __init__(self, folder: Path, name: str, addresses: dict[str, str]) -> None:
        self.name, self.service = name, SERVICES[name]
        self.monitor = addresses[f"{name}:8222"]
        own = {f"0.0.0.0:{port}": addresses[f"{name}:{port}"] for port in (4222, 6222)}
        own |= {"127.0.0.1:8222": self.monitor, "/var/lib/nats": str(folder / name)}
        own |= {f"${variable}": value for variable, value in self.service["environment"].items()}
        super().__init__(folder / name, replaced((FILES / "nats.conf").read_text(), own), enabled=False)
        (self.folder / "secrets.conf").write_text(replaced((folder / "secrets/nats.conf").read_text(), addresses))
        self.port = int(addresses[f"{name}:4222"].rpartition(":")[2])

    def is_healthy(self) -> bool:
        time.sleep(0.2)
        url = self.service["healthcheck"]["test"][-1].replace("127.0.0.1:8222", self.monitor)
        return status_of(url) == 200


class Program:
    """A gateway or a worker. Its output goes to a log, as under a service manager."""

    def __init__(self, folder: Path, name: str, number: int, port: int) -> None:
        self.name, self.service, self.folder = name, SERVICES[name], folder
        self.log, self.url = folder / f"{name}-{number}.log", f"http://127.0.0.1:{port}"
        self._names = {"0.0.0.0": "127.0.0.1", "8080": str(port), "/run/secrets": str(folder / "secrets")}
        self.process: subprocess.Popen | None = None

    def _local(self, text: str) -> str:
        return replaced(re.sub(r"\$\{\w+:-(.*)\}", r"\1", text), self._names)

    def start(self) -> None:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("AGENTBOOK_")}
        own = {name: self._local(value) for name, value in self.service["environment"].items()}
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", *map(self._local, self.service["command"])],
                cwd=self.folder,
                env=inherited | own | {"PYTHONUNBUFFERED": "1"},
                stdout=log,
                stderr=log,
            )

    def is_healthy(self) -> bool:
        assert self.process.poll() is None, self.log.read_text()
        time.sleep(0.5)
        _, _python, *check = map(self._local, self.service["healthcheck"]["test"])
        return subprocess.run([sys.executable, *check], capture_output=True, check=False).returncode == 0

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()


# A new connection for each request, as a probe makes: the server may close an idle one just as it is reused.
_http = httpx2.Client(trust_env=False, timeout=10, limits=httpx2.Limits(max_keepalive_connections=0))


def status_of(url: str) -> int | None:
    try:
        return _http.get(url, headers={"Host": "service-name"}).status_code
    except httpx2.TransportError:
        return None


class Site:
    """The services, with customers who place orders and a probe that polls each gateway."""

    def __init__(self, folder: Path) -> None:
        subprocess.run(["sh", FILES / "make-secrets.sh"], cwd=folder, check=True)
        (folder / "app.py").write_text(APP)
        self.folder, ports = folder, iter(free_ports(11))
        names = [name for name in SERVICES if name.startswith("nats")]
        addresses = {f"{name}:{port}": f"127.0.0.1:{next(ports)}" for name in names for port in (4222, 6222, 8222)}
        self.url = replaced((folder / "secrets/url").read_text(), addresses).strip()
        (folder / "secrets/url").write_text(self.url)
        self.nodes = [Node(folder, name, addresses) for name in names]
        self.gateways = [Program(folder, name, 1, next(ports)) for name in SERVICES if name.startswith("gateway")]
        self.workers = [Program(folder, "worker", n + 1, 0) for n in range(SERVICES["worker"]["deploy"]["replicas"])]
        self.finished: list[str] = []
        self.probes = Counter[int | None]()
        self.excused: list[Program] = []
        self.closing = threading.Event()
        self._numbers = itertools.count()

    def start(self, stack: ExitStack) -> None:
        for service in (*self.nodes, *self.gateways, *self.workers):
            stack.callback(service.kill)
        for node in self.nodes:
            node.start()
        wait_until(lambda: all(node.is_healthy() for node in self.nodes), PATIENCE)
        for program in (*self.workers, *self.gateways):
            program.start()
            if program in self.gateways:
                wait_until(program.is_healthy, PATIENCE)
        self.token = next((self.folder / ".agentbook").glob("token-*")).read_text()

    def request(self, method: str, path: str, body: object = None) -> dict:
        """Send a request as the API's documentation says: again, to any gateway, if it is lost or has status 503."""
        end = time.monotonic() + PATIENCE
        while time.monotonic() < end:
            gateway = self.gateways[next(self._numbers) % len(self.gateways)]
            with suppress(httpx2.TransportError):
                headers = {"Authorization": f"Bearer {self.token}"}
                response = _http.request(method, gateway.url + path, json=body, headers=headers, timeout=60)
                if response.status_code != 503:
                    assert response.is_success, (path, response.status_code, response.text)
                    return response.json()
            time.sleep(0.2)
        raise AssertionError(f"no gateway answered {method} {path}")

    def customer(self, number: int) -> None:
        for order in itertools.count():
            if self.closing.wait(1):
                return
            name, end = f"order-{number}-{order}", time.monotonic() + PATIENCE
            self.request("POST", "/runs", {"run_id": name, "agent": "order", "input": name})
            while (run := self.request("GET", f"/runs/{name}?wait=10s"))["status"] != "completed":
                assert run["status"] not in ("halted", "failed"), run
                assert time.monotonic() < end, run
                for question in run["pending"]:
                    self.request("POST", question["path"], {"value": name})
                time.sleep(0.2)
            assert run["output"] == name
            self.finished.append(name)

    def probe(self) -> None:
        while not self.closing.wait(0.25):
            for gateway in self.gateways:
                excused, status = gateway in self.excused, status_of(f"{gateway.url}/healthz")
                if not (excused or gateway in self.excused):
                    self.probes[status] += 1
                    if status != 200:
                        say(f"{gateway.name}: /healthz is {status}")

    @contextmanager
    def excusing(self, *gateways: Program):
        self.excused = list(gateways)
        yield
        for gateway in gateways:
            wait_until(gateway.is_healthy, PATIENCE)
        self.excused = []

    def await_orders(self, since: str) -> None:
        started, before = time.monotonic(), len(self.finished)
        wait_until(lambda: len(self.finished) >= before + 8 or self.closing.is_set(), PATIENCE)
        assert not self.closing.is_set(), "a customer gave up"
        say(f"{since}: 8 orders in {time.monotonic() - started:.0f} s")


def kill_nodes(site: Site) -> None:
    for node in site.nodes:
        node.kill()
        site.await_orders(f"{node.name} killed")
        wait_until(node.start().is_healthy, PATIENCE)


def freeze_node(site: Site) -> None:
    """A frozen or partitioned server keeps its connections open. This freezes the one with the most clients."""
    node = max(site.nodes, key=lambda node: _http.get(f"http://{node.monitor}/connz").json()["total"])
    os.kill(node.pid, signal.SIGSTOP)
    site.await_orders(f"{node.name} frozen")
    os.kill(node.pid, signal.SIGCONT)
    wait_until(node.is_healthy, PATIENCE)


def kill_gateways(site: Site) -> None:
    for gateway in site.gateways:
        with site.excusing(gateway):
            gateway.kill()
            site.await_orders(f"{gateway.name} killed")
            gateway.start()


def rolling_restart(site: Site) -> None:
    """Stop each service as compose does: with its signal, within its grace period."""
    for service in (*site.nodes, *site.gateways, *site.workers):
        how, started = signal.Signals[service.service.get("stop_signal", "SIGTERM")], time.monotonic()
        with site.excusing(*{service} & {*site.gateways}):
            if isinstance(service, Node):
                service.stop(how)
            else:
                service.process.send_signal(how)
                assert service.process.wait(PATIENCE) == 0, service.log.read_text()
            seconds = time.monotonic() - started
            assert seconds < int(service.service["stop_grace_period"].removesuffix("s"))
            service.start()
        if isinstance(service, Node):
            wait_until(service.is_healthy, PATIENCE)
        site.await_orders(f"{service.name} restarted ({how.name}, stopped in {seconds:.0f} s)")


def lose_quorum(site: Site) -> None:
    with site.excusing(*site.gateways):
        started = time.monotonic()
        for node in site.nodes[:2]:
            node.kill()
        while (statuses := {status_of(f"{gateway.url}/healthz") for gateway in site.gateways}) != {503}:
            assert time.monotonic() - started < 60, statuses
            time.sleep(0.5)
        say(f"two servers killed: /healthz is 503 after {time.monotonic() - started:.0f} s")
        for node in site.nodes[:2]:
            node.start()
        site.await_orders("the quorum is back")


PHASES = {phase.__name__: phase for phase in (kill_nodes, kill_gateways, rolling_restart, freeze_node, lose_quorum)}


def check(site: Site) -> None:
    paid = Counter((site.folder / "ledger").read_text().split())
    due = Counter(f"{name}/{payment}" for name in site.finished for payment in PAYMENTS)
    say(f"{len(site.finished)} orders, {paid.total()} of {due.total()} payments; /healthz: {dict(site.probes)}")
    assert paid == due, {"lost": due - paid, "repeated": paid - due}
    assert set(site.probes) == {200}
    with agentbook.open(site.url, engine=False) as book:
        assert all(book.get(name).check() for name in site.finished)
    secrets = [site.token, *re.findall(r'PASSWORD: "(\w+)"', (site.folder / "secrets/nats.conf").read_text())]
    for log in site.folder.glob("**/*.log"):
        assert not any(secret in log.read_text() for secret in secrets), f"{log} holds a secret"
    for program in (*site.gateways, *site.workers):
        assert "disk" not in program.log.read_text(), f"{program.log} blames the disk"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("phases", nargs="*", help=f"any of {', '.join(PHASES)}; all by default")
    parser.add_argument("--customers", type=int, default=4)
    given = parser.parse_args()
    phases = [PHASES[name] for name in given.phases or PHASES]
    site = Site(Path(tempfile.mkdtemp(prefix="topology-")))
    say(f"The logs are in {site.folder}, which is kept after a failure.")
    with ExitStack() as stack:
        site.start(stack)
        with ThreadPoolExecutor(given.customers + 1) as threads:
            tasks = [threads.submit(site.probe), *(threads.submit(site.customer, n) for n in range(given.customers))]
            for task in tasks:
                task.add_done_callback(lambda _: site.closing.set())
            try:
                site.await_orders("started")
                for phase in phases:
                    phase(site)
                wait_until(lambda: all(node.is_healthy() for node in site.nodes), PATIENCE)
            finally:
                site.closing.set()
                for task in tasks:
                    task.result()
        check(site)
    shutil.rmtree(site.folder)


if __name__ == "__main__":
    main()
