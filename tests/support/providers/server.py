"""`ModelServer`: answers like providers do, over HTTP, and counts what it is asked."""

from __future__ import annotations

import json
import ssl
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from support.deadlines import DEADLINE
from support.providers import hosts
from support.providers.gemini import read
from support.providers.script import Answer, Cut, Held, Item, Refusal
from support.providers.wire import Malformed

KEY = "sk-test-0123456789abcdef0123456789"


@dataclass(frozen=True)
class Asked:
    """A request as it came.

    Attributes:
        reply: how many answers of the model its conversation holds: it asks for the one after those.
        key: what it brings to prove who asks.
    """

    path: str
    body: dict
    reply: int
    key: str
    at: float = field(default_factory=time.monotonic)


class ModelServer:
    """Holds a conversation that is written down.

    The answer is chosen by the request, as `ScriptedModel` does it: one whose conversation holds n answers gets the
    n-th. What goes wrong stands before the answer that it delays, and happens once. So a process that takes a run over
    gets what comes next, and `asked` says what was sent, whoever has sent it.

    Args:
        respond: chooses each answer from the request's path and body instead.
        keeps_alive: False ends each connection with its reply, for a client that nothing closes.

    Attributes:
        routes: by path, a function of the request's bytes that answers anything but a conversation. It returns a dict,
            or a status, a body and headers.
        tunnels: the hosts that clients with `real_hosts` have connected to. Only those of providers are answered.
    """

    def __init__(self, respond: Callable[[str, dict], Item] | None = None, *, keeps_alive: bool = True) -> None:
        self._respond = respond
        self.asked: list[Asked] = []
        self.routes: dict[str, Callable[[bytes], dict | tuple]] = {}
        self.tunnels: set[str] = set()
        self._answers: list[Answer | Callable[[list[str]], Answer]] = []
        self._before: dict[int, list[Item]] = {}
        server = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def handle(self) -> None:
                with suppress(BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):  # its client was killed
                    super().handle()

            def end_headers(self) -> None:
                if not keeps_alive:
                    self.send_header("Connection", "close")
                super().end_headers()

            def do_CONNECT(self) -> None:
                host = self.path.rpartition(":")[0]
                server.tunnels.add(host)
                if host not in hosts.HOSTS:
                    self.send_error(403)
                    return
                self.send_response(200)
                self.end_headers()
                self.close_connection = True
                with hosts.server_context().wrap_socket(self.connection, server_side=True) as inside:
                    Handler(inside, self.client_address, self.server)

            def do_POST(self) -> None:
                server._answer(self)

            def do_GET(self) -> None:
                server._answer(self)

            def do_DELETE(self) -> None:
                server._answer(self)

            def log_message(self, *_: object) -> None:
                pass

        self._http = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._http.daemon_threads = True
        self._http.socket.listen(128)
        self.url = f"http://127.0.0.1:{self._http.server_port}"
        threading.Thread(target=self._http.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True).start()

    @property
    def environment(self) -> dict[str, str]:
        """What makes the official clients come here."""
        return {
            "OPENAI_BASE_URL": f"{self.url}/v1",
            "OPENAI_API_KEY": KEY,
            "ANTHROPIC_BASE_URL": self.url,
            "ANTHROPIC_API_KEY": KEY,
            "OLLAMA_BASE_URL": f"{self.url}/v1",
            "GOOGLE_GEMINI_BASE_URL": self.url,
            "GOOGLE_API_KEY": KEY,
            "OLLAMA_HOST": self.url,
        }

    @property
    def real_hosts(self) -> dict[str, str]:
        """Like `environment`, but the clients keep their default addresses, and come here through a proxy."""
        keys = ("OPENAI_API_KEY", "ANTHROPIC_API_KEY", "GOOGLE_API_KEY", "OPENROUTER_API_KEY")
        return {**hosts.proxy_environment(self.url), **dict.fromkeys(keys, KEY), "OLLAMA_HOST": self.url}

    def say(self, *items: Item | Callable[[list[str]], Answer]) -> None:
        """Write the conversation down, and forget what was asked.

        Args:
            items: answers in their order, with what goes wrong before them; a function of what the tools returned.
        """
        self.asked, self._answers, self._before = [], [], {}
        for item in items:
            if isinstance(item, Refusal | Cut | Held):
                self._before.setdefault(len(self._answers), []).append(item)
            else:
                self._answers.append(item)

    def replies(self) -> list[int]:
        """Which answer each request asked for, in the order of the requests."""
        return [each.reply for each in self.asked]

    def replies_of(self, run: str) -> list[int]:
        """The same of the conversation that began with this text."""
        return [each.reply for each in self.asked if json.dumps(run) in json.dumps(each.body)]

    def close(self) -> None:
        self._http.shutdown()
        self._http.server_close()

    def _answer(self, http: BaseHTTPRequestHandler) -> None:
        size = int(http.headers.get("Content-Length", 0))
        if len(sent := http.rfile.read(size)) < size:
            raise ConnectionResetError("the client was killed while it sent its request")
        given = map(http.headers.get, ("Authorization", "x-api-key", "x-goog-api-key"))
        key = next(filter(None, given), "").removeprefix("Bearer ")
        if http.path == "/v1/traces/ingest":  # the Agents SDK exports traces by default, at any time
            return _send(http, 200, {})
        route = self.routes.get(http.path.partition("?")[0])
        if route is not None:
            self.asked.append(Asked(http.path, {}, -1, key))
            reply = route(sent)
            return _send(http, *reply) if isinstance(reply, tuple) else _send(http, 200, reply)
        if http.command != "POST":
            return _send(http, 404, {"error": "not found"})
        path = http.path.replace("/api/v1/", "/v1/")  # OpenRouter's prefix
        wire, body = read(path, json.loads(sent))
        try:
            index = wire.replies(body)
        except Malformed as error:
            self.asked.append(Asked(http.path, body, -1, key))
            return _send(http, 400, wire.error(400, str(error)))
        self.asked.append(Asked(http.path, body, index, key))
        waiting = self._before.get(index)
        item = waiting.pop(0) if waiting else self._respond(http.path, body) if self._respond else self._answers[index]
        if isinstance(item, Refusal):
            more = {} if item.retry_after is None else {"retry-after-ms": str(item.retry_after * 1000)}
            return _send(http, item.status, wire.error(item.status, item.message.format(key=key)), more)
        answer = item.answer if isinstance(item, Cut | Held) else item
        answer = answer if isinstance(answer, Answer) else answer(wire.results(body))
        if not body.get("stream"):
            time.sleep(answer.pace)
            return _send(http, 200, wire.whole(body, answer, index))
        http.send_response(200)
        http.send_header("Content-Type", getattr(wire, "stream_type", "text/event-stream"))
        return self._stream(http, wire.events(body, answer, index), item, answer.pace)

    def _stream(self, http: BaseHTTPRequestHandler, events: Sequence[str], item: Item, pace: float) -> None:
        http.send_header("Transfer-Encoding", "chunked")
        http.end_headers()
        for number, event in enumerate(events):
            if isinstance(item, Cut) and number == item.after:
                break
            if isinstance(item, Held) and (
                item.after in event if isinstance(item.after, str) else number == item.after
            ):
                item.reached.set()
                item.released.wait(DEADLINE)
            data = event.encode()
            http.wfile.write(f"{len(data):x}\r\n".encode() + data + b"\r\n")
            http.wfile.flush()
            time.sleep(pace)
        if isinstance(item, Cut) and not item.politely:
            http.close_connection = True
            return
        http.wfile.write(b"0\r\n\r\n")


def _send(http: BaseHTTPRequestHandler, status: int, body: dict | bytes, more: dict[str, str] | None = None) -> None:
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    http.send_response(status)
    http.send_header("Content-Length", str(len(data)))
    for name, value in {"Content-Type": "application/json", **(more or {})}.items():
        http.send_header(name, value)
    http.end_headers()
    http.wfile.write(data)
