"""JavaScript workers, gateways, and a proxy between them that chooses where a worker stops: it has no hooks itself."""

from __future__ import annotations

import http.client
import json
import os
import re
import selectors
import subprocess
import sys
import threading
from contextlib import closing, contextmanager, redirect_stdout, suppress
from dataclasses import asdict, dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from support.processes import ROOT, environment, wait_until

from agentbook import cli
from agentbook.crashlab import Fault, HolderProcess
from agentbook.crashlab.faults import install
from agentbook.crashlab.fork_server import fork, send_json

POINTS = {
    "before_claim": ("request", "inputs"),
    "after_claim": ("answer", "inputs"),
    "inside_model": ("request", "calls/0/result"),
    "after_model": ("answer", "calls/0/result"),
    "after_intent": ("answer", "calls/1/tools"),
    "inside_tool": ("request", "calls/1/result"),
    "after_result": ("answer", "calls/1/result"),
    "after_commit": ("answer", "continue"),
}
"""What is on its way when a worker is at a failpoint. The others lie within one request: only a gateway stops there."""


@dataclass(frozen=True)
class Passing:
    """A request or its answer at the proxy; `what` is the path after the task's id, or ``poll``."""

    way: str
    what: str
    turn: int | None


class Proxy(ThreadingHTTPServer):
    """A reverse proxy for one worker.

    Attributes:
        route: gives the port of the gateway for the next request. Who waits for a port in `given_up` is cut off.
        watch: is shown all that passes, and may hold it up, or lose it by raising ConnectionError.
        statuses: of all answers that a gateway gave.
    """

    request_queue_size = 128

    def __init__(self, route, watch) -> None:
        super().__init__(("127.0.0.1", 0), _Forward)
        self.route, self.watch = route, watch
        self.turns: dict[str, int] = {}
        self.statuses: list[int] = []
        self.given_up: set[int] = set()


class _Forward(BaseHTTPRequestHandler):
    def forward(self) -> None:
        proxy = self.server
        task, what = re.match(r"/tasks/([^/?]+)/?([^?]*)", self.path).groups()
        what, turn = what or task, proxy.turns.get(task)
        # Whatever breaks, the worker's connection is closed without an answer.
        with suppress(OSError, http.client.HTTPException):
            body = self.rfile.read(int(self.headers.get("content-length", 0)))
            proxy.watch(Passing("request", what, turn))
            status, body = self.ask(proxy.route(), body)
            proxy.statuses.append(status)
            if (what, status) == ("poll", 200):
                told = json.loads(body)
                proxy.turns[told["id"]] = told["iteration"]
            proxy.watch(Passing("answer", what, turn))
            self.wfile.write(b"HTTP/1.0 %d -\r\ncontent-length: %d\r\n\r\n%s" % (status, len(body), body))

    def ask(self, port: int, body: bytes) -> tuple[int, bytes]:
        headers = {name: value for name, value in self.headers.items() if name.lower() != "host"}
        with closing(http.client.HTTPConnection("127.0.0.1", port)) as gateway, selectors.DefaultSelector() as ends:
            gateway.request(self.command, self.path, body, headers)
            ends.register(gateway.sock, selectors.EVENT_READ)
            ends.register(self.connection, selectors.EVENT_READ)
            while not (ready := ends.select(0.1)) and port not in self.server.given_up:
                pass
            if [key.fileobj for key, _ in ready] != [gateway.sock]:
                raise ConnectionError("the worker has hung up, or the gateway is given up")
            answer = gateway.getresponse()
            return answer.status, answer.read()

    do_GET = do_PUT = do_POST = forward  # noqa: N815 - the standard library's names


@contextmanager
def javascript_worker(route, watch, variables):
    """The shipped worker with the agent `billing`, and its proxy. No gateway may answer it with a 500."""
    with Proxy(route, watch) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.05,), daemon=True).start()
        variables = os.environ | variables | {"GATEWAY": f"http://127.0.0.1:{proxy.server_port}"}
        command = ["node", ROOT / "tests/support/agents/billing.mjs"]
        try:
            with HolderProcess(subprocess.Popen(command, env=variables, stdin=subprocess.PIPE)) as worker:
                yield worker, proxy
                assert worker.state != "ended"
        finally:
            proxy.shutdown()
    assert 500 not in proxy.statuses


@contextmanager
def gateway_process(place, fault: Fault | None = None):
    """`agentbook serve` in a process to which a fault happens, and its port."""
    said = place.folder / f"serve-{os.urandom(4).hex()}"
    said.touch()
    with HolderProcess(fork(environment(place.settings), __name__)) as child:
        send_json(child.process, {"said": str(said), "fault": fault and asdict(fault)})
        wait_until(lambda: "token is in" in said.read_text() or child.state != "running")
        yield child, int(re.search(r":(\d+) ", said.read_text())[1])


def main() -> None:
    """Be the process of `gateway_process`, for no longer than its parent lives."""
    order = json.loads(sys.stdin.readline())
    threading.Thread(target=lambda: os.read(0, 1) or os._exit(0), daemon=True).start()
    if order["fault"]:
        install(Fault(**order["fault"]))
    sys.argv = ["agentbook", "serve", "--port", "0"]
    with Path(order["said"]).open("w", buffering=1) as said, redirect_stdout(said):
        cli.main()
