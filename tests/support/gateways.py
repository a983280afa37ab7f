"""Real gateways on loopback: in a thread of the test's process, or as `agentbook serve`."""

import os
import re
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx2
import uvicorn

from agentbook import gateway
from agentbook.gateway import tokens
from agentbook.gateway.server import listen
from support.deadlines import DEADLINE, NEVER


class Gateway(ExitStack):
    """A gateway at `url`. `http` is a client with `token`, which has every right.

    Clients reuse an idle connection for `keep_alive` seconds. uvicorn closes it after 5 by default, so with the equal
    default of httpx, a request could meet a closing connection.
    """

    def __init__(self, book, port, keep_alive=1):
        super().__init__()
        self._limits = httpx2.Limits(keepalive_expiry=keep_alive)
        self.book, self.port, self.url = book, port, f"http://127.0.0.1:{port}"
        self.token = self.issue(f"tester-{os.urandom(4).hex()}", "all")
        self.http = self.client(self.token)

    def issue(self, name, right, **more):
        return self.book.core.call(tokens.issue, tokens.Grant(name=name, right=right, **more))

    def client(self, token=None):
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        client = httpx2.Client(
            base_url=self.url, headers=headers, timeout=DEADLINE, limits=self._limits, trust_env=False, verify=False
        )
        return self.enter_context(client)


@contextmanager
def serving(book, app=None):
    """Serve a book, or an app that is made of it, from a thread."""
    config = uvicorn.Config(
        app or gateway.app(book), log_config=None, timeout_graceful_shutdown=1, timeout_keep_alive=NEVER
    )
    server = uvicorn.Server(config)
    with listen("127.0.0.1", 0) as listener:
        thread = threading.Thread(target=server.run, args=([listener],), daemon=True)
        thread.start()
        try:
            with Gateway(book, listener.getsockname()[1], keep_alive=NEVER) as served:
                yield served
        finally:
            server.should_exit = True
            thread.join(DEADLINE)


def environment_of(book):
    """The environment in which a command opens the same book."""
    names = ("dir", "namespace", "durability", "ack_wait", "server_grace")
    return os.environ | {f"AGENTBOOK_{name.upper()}": str(getattr(book.settings, name)) for name in names}


@contextmanager
def serve_command(book, *arguments, port=0, env=None, cwd=None, python=sys.executable, stderr=None):
    """Run `agentbook serve` on the same book. The gateway also has the `process`, and the owner's `link`."""
    command = [python, "-m", "agentbook", "serve", "--port", str(port), *map(str, arguments)]
    env = environment_of(book) | (env or {})
    with subprocess.Popen(
        command, env=env, cwd=cwd, stdout=subprocess.PIPE, stderr=stderr, encoding="utf-8"
    ) as process:
        try:
            addresses = (re.search(r"^serving .* on (http\S+:(\d+))", line) for line in process.stdout)
            address = next(filter(None, addresses), None)
            assert address, "`agentbook serve` ended without an address"
            token = Path(cwd or "", re.search(r"token is in (.*)\. For", next(process.stdout))[1]).read_text()
            with Gateway(book, int(address[2])) as served:
                served.process, served.link = process, f"{address[1]}/#token={token}"
                yield served
        finally:
            process.kill()
