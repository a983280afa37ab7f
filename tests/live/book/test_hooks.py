"""Hooks and the webhook (docs/operations/monitoring.md)."""

import asyncio
import base64
import hmac
import json
import queue
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from support.deadlines import DEADLINE
from support.gateways import environment_of
from support.processes import wait_until

from agentbook import Agent, ScriptedModel, ToolCall, sub_agent, tool, workflow
from agentbook.agents.hooks import Webhook
from agentbook.base.errors import ConfigError, OutcomeUnknown
from agentbook.jetstream.client.consumers import DurableConsumer
from agentbook.jetstream.client.streams import RUNS

KEY = b"0123456789abcdef0123456789abcdef"


@workflow("asks")
async def asks(run, names):
    return await asyncio.gather(*(run.ask(name, f"Which {name}?", str) for name in names))


@tool(replay="unsafe", on_unknown="halt")
def charge() -> str:
    """Charge a card."""
    raise OutcomeUnknown("the bank does not answer")


@tool(replay="unsafe", approve=True)
def send(to: str) -> str:
    """Send it."""
    return to


def agent(wanted, name, **arguments):
    return Agent(name, model=ScriptedModel([ToolCall(wanted.name, arguments), "done"]), tools=[wanted])


def consumer(book, name):
    """The server's information about a hook's consumer, or nothing before it exists."""
    connection = book.core.connection
    durable = DurableConsumer(connection.api, connection.names.stream(RUNS), connection.names.stream(f"hook-{name}"))
    return book.core.service.call(durable.info) or {}


def drained(book, name):
    wait_until(lambda: (info := consumer(book, name))["num_pending"] == info["num_ack_pending"] == 0)


@pytest.fixture
def receiver():
    """A web server that puts each request into `requests`, and responds with the next of `statuses`."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            server.requests.put((self.command, self.headers, body))
            self.send_response(server.statuses.get(timeout=DEADLINE))
            self.send_header("Location", "/elsewhere")
            self.end_headers()

        def do_GET(self):
            self.do_POST()

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.requests, server.statuses, server.handle_error = queue.Queue(), queue.Queue(), lambda *_: None
        server.url = f"http://ada:p%40ss@127.0.0.1:{server.server_port}/services/confidential"
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server
        server.shutdown()


def test_each_item_is_delivered_once_among_all_books_with_the_hook(book, new_book):
    seen = []

    async def hook(notification):
        seen.append(notification)

    book.start(agent(charge, "pays"), "hi", run_id="before-the-hook")
    wait_until(book.pending)
    for each in (book, new_book()):
        each.on_pending("ops", hook)
    questions = book.start(asks, ["colour", "size"], run_id="questions")
    delegate = sub_agent("delegate", "Delegate it.", agent(send, "sender", to="ada"))
    book.start(agent(delegate, "boss", input="go"), "hi", run_id="below")
    wait_until(lambda: len(seen) >= 4)
    drained(book, "ops")
    revision = questions.revision
    questions.answer("colour", "red")  # the other question stays open in the next snapshot
    wait_until(lambda: questions.revision > revision and questions.status == "waiting")
    drained(book, "ops")
    assert sorted((each.item.run, each.agent, each.item.kind) for each in seen) == [
        ("before-the-hook", "pays", "halt"),
        ("below", "boss", "approval"),
        ("questions", "asks", "question"),
        ("questions", "asks", "question"),
    ]
    assert len({each.id for each in seen}) == 4


def test_a_run_that_halts_again_is_a_new_item(book):
    @workflow("broken")
    async def broken(run, _):
        raise KeyError("bug")

    seen = queue.Queue()
    book.on_pending("ops", seen.put)
    run = book.start(broken)
    first = seen.get(timeout=DEADLINE)
    run.resume()
    second = seen.get(timeout=DEADLINE)
    assert (first.item.kind, second.item.kind) == ("error", "error")
    assert first.id != second.id


@pytest.mark.anyio
async def test_the_question_of_a_block_is_delivered(book):
    book.on_pending("answers", lambda notice: book.get(notice.item.run).answer(notice.item.subject, "red"))
    async with book.run("block") as run, asyncio.timeout(DEADLINE):
        await asyncio.to_thread(wait_until, lambda: consumer(book, "answers").get("num_ack_pending"))
        assert await run.ask("colour", "Which colour?", str) == "red"


def test_a_hook_that_exits_is_retried_and_harms_no_run(book):
    seen = queue.Queue()

    async def hook(notification):
        seen.put(notification.id)
        raise SystemExit

    book.on_pending("ops", hook)
    run = book.start(asks, ["colour"])
    assert seen.get(timeout=DEADLINE) == seen.get(timeout=DEADLINE)
    run.answer("colour", "red")
    assert run.wait() == ["red"]


def test_a_webhook_is_signed_and_redacted_and_a_redirect_is_no_delivery(book, receiver, caplog):
    book.redact("sk-12345678")
    for status in (302, 200):
        receiver.statuses.put(status)
    book.on_pending("chat", Webhook(receiver.url, "whsec_" + base64.b64encode(KEY).decode()))
    book.start(agent(send, "sender", to="<!channel> sk-12345678"), "hi", run_id="r")
    (_, _, refused), (method, headers, body) = (
        receiver.requests.get(timeout=DEADLINE),
        receiver.requests.get(timeout=DEADLINE),
    )
    assert (method, body) == ("POST", refused)
    signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + body
    assert headers["webhook-signature"] == "v1," + base64.b64encode(hmac.digest(KEY, signed, "sha256")).decode()
    assert headers["Authorization"] == "Basic " + base64.b64encode(b"ada:p@ss").decode()
    fields = json.loads(body)
    assert (fields["id"], fields["run_id"], fields["kind"]) == (headers["webhook-id"], "r", "approval")
    assert "<!channel>" in fields["prompt"]
    assert "<!channel>" not in fields["text"]
    assert b"sk-12345678" not in body
    assert "302" in caplog.text
    assert "confidential" not in caplog.text


def test_a_notification_survives_a_kill_of_the_gateway_that_is_sending_it(book, receiver):
    book.start(asks, ["colour"], run_id="r")
    command = [sys.executable, "-m", "agentbook", "serve", "--port", "0", "--public-url", "https://example.com/agents"]
    environment = environment_of(book) | {"AGENTBOOK_WEBHOOK_URL": receiver.url, "AGENTBOOK_ACK_WAIT": "1"}
    with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL) as process:
        try:
            _, _, unanswered = receiver.requests.get(timeout=DEADLINE)
        finally:
            process.kill()
    for _ in range(2):
        receiver.statuses.put(200)
    book.on_pending("webhook", Webhook(receiver.url))
    assert receiver.requests.get(timeout=DEADLINE)[2] == unanswered
    assert json.loads(unanswered)["url"] == "https://example.com/agents/#/runs/r"


@pytest.mark.parametrize("url", ["file:///confidential", "https://a:confidential/x", "https://a/confidential\n", "x"])
def test_an_invalid_url_is_refused_without_showing_it(url):
    with pytest.raises(ConfigError) as raised:
        Webhook(url)
    assert "confidential" not in f"{raised.value} {raised.value.__context__}"
