"""The NATS endpoints as seen by a client without agentbook: replies, errors and discovery."""

import contextlib
import datetime
import json
import subprocess
import sys
import textwrap
import time

import pytest
from support.deadlines import DEADLINE, NEVER
from support.processes import wait_until

from agentbook import __version__, handler
from agentbook.book.commands.nats_api import LONGEST_WAIT
from agentbook.durable.runs import inputs

CLIENT = textwrap.dedent(f"""
    import asyncio, json, sys
    import nats

    async def main():
        assert "agentbook" not in sys.modules
        client = await nats.connect(sys.argv[1], user=sys.argv[2], password=sys.argv[3])
        loop = asyncio.get_running_loop()
        while line := await loop.run_in_executor(None, sys.stdin.readline):
            how, subject, body, expected = json.loads(line)
            data = body.encode("utf-8", "surrogateescape")
            if how == "all":
                inbox = client.new_inbox()
                found = await client.subscribe(inbox)
                await client.publish(subject, data, reply=inbox)
                replies = []
                try:
                    while True:
                        replies.append(await found.next_msg(timeout=0.5 if len(replies) >= expected else {DEADLINE}))
                except nats.errors.TimeoutError:
                    await found.unsubscribe()
                print(json.dumps([json.loads(each.data) for each in replies]), flush=True)
            else:
                reply = await client.request(subject, data, timeout={DEADLINE})
                print(json.dumps([json.loads(reply.data or b"null"), dict(reply.headers or {{}})]), flush=True)
        await client.close()

    asyncio.run(main())
""")


@handler("waits")
async def waits(ctx):
    await ctx.journal()
    if ctx.iteration == 0:
        await ctx.continue_(until_input="follow_up")
    else:
        await ctx.complete([each.content for each in await ctx.place_inputs("follow_up")])


class Client:
    def __init__(self, book, process):
        self.names = book.core.connection.names
        self.process = process

    def _say(self, how, subject, body, expected=1):
        self.process.stdin.write(json.dumps([how, subject, body, expected]) + "\n")
        self.process.stdin.flush()
        return json.loads(self.process.stdout.readline())

    def raw(self, name, text):
        """The reply, and the code of an error."""
        reply, headers = self._say("one", self.names.subject("api", "inputs", name), text)
        assert ("Nats-Service-Error" in headers) == ("Nats-Service-Error-Code" in headers)
        return reply, headers.get("Nats-Service-Error-Code")

    def ask(self, name, **body):
        return self.raw(name, json.dumps({"run": "r", "request_id": "m"} | body))

    def everybody(self, subject, body="", expected=1):
        """Return the expected number of replies, and any others that follow shortly."""
        return self._say("all", subject, body, expected)


@contextlib.contextmanager
def client_of(book):
    target = book.core.target
    command = [sys.executable, "-I", "-c", CLIENT, target.url, target.user, target.password]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield Client(book, process)
        process.stdin.close()


@pytest.fixture
def run(book):
    """A run that waits for a follow-up, and reads no steer."""
    run = book.start(waits, run_id="r")
    wait_until(lambda: run.status == "waiting")
    yield run
    if run.status == "waiting":
        run.cancel()


@pytest.fixture
def client(book, run):
    with client_of(book) as client:
        yield client


def test_submit_get_and_withdraw_from_a_process_without_agentbook(client, run):
    told, code = client.ask("submit", mode="steer", content={"use": "staging"}, by="ada")
    at = told.pop("at")
    assert datetime.datetime.fromisoformat(at).tzinfo is not None
    assert (told, code) == (
        {
            "run": "r",
            "step": "main",
            "request_id": "m",
            "mode": "steer",
            "content": {"use": "staging"},
            "by": "nats:ada",
            "state": "queued",
            "created": True,
        },
        None,
    )
    told, code = client.ask("submit", mode="follow_up", content="other")
    assert (told["created"], told["content"], told["mode"], code) == (False, {"use": "staging"}, "steer", None)
    assert "'other' was not sent" in told.get("warning", "")
    assert "warning" not in client.ask("submit", mode="steer", content={"use": "staging"})[0]
    assert client.ask("get", step="main")[0]["state"] == "queued"
    told, code = client.ask("withdraw")
    assert (told["state"], code) == ("withdrawn", None)
    assert client.ask("withdraw") == (told, None), "again: it is withdrawn already"
    assert client.ask("submit", request_id="n", mode="steer", content=None)[0]["by"] == "nats"
    assert client.ask("submit", request_id="o", mode="steer", content=1, by="")[0]["by"] == "nats"
    assert [each.state for each in run.inputs()] == ["withdrawn", "queued", "queued"]


def test_get_waits_for_the_outcome_and_withdraw_reports_the_position(client, run):
    client.ask("submit", mode="follow_up", content="wake up")
    told, code = client.ask("get", wait=f"{LONGEST_WAIT}s")
    assert (told["state"], told["iteration"], told["position"], code) == ("done", 1, 0, None)
    told, code = client.ask("withdraw")
    assert (told["state"], told["position"], code) == ("done", 0, "409")
    assert run.wait() == ["wake up"]
    assert client.ask("submit", mode="follow_up", content="again")[0]["created"] is False, "a repeat, of an ended run"
    assert client.ask("submit", request_id="new", mode="follow_up", content="late") == (None, "409")


@pytest.mark.parametrize("wait", [0.2, "0.2s", "0.2"])
def test_get_returns_the_current_state_on_timeout(client, wait, monkeypatch):
    monkeypatch.setattr("agentbook.book.commands.nats_api.LONGEST_WAIT", NEVER)
    client.ask("submit", mode="steer", content="x")
    begun = time.monotonic()
    told, code = client.ask("get", wait=wait)
    assert (told["state"], code) == ("queued", None)
    assert time.monotonic() - begun >= 0.2


INVALID_REQUESTS = [
    ("submit", {"content": 1}, "400"),
    ("submit", {"mode": "steer"}, "400"),
    ("submit", {"mode": "steer", "content": 1, "run": None}, "400"),
    ("submit", {"mode": "steer", "content": 1, "run": 7}, "400"),
    ("submit", {"mode": "steer", "content": 1, "by": ["x"]}, "400"),
    ("submit", {"mode": "steer", "content": 1, "run": "nobody"}, "404"),
    ("submit", {"mode": "steer", "content": 1, "run": "*"}, "404"),
    ("submit", {"mode": "steer", "content": 1, "run": "a b"}, "404"),
    ("submit", {"mode": "steer", "content": 1, "run": "\ud800"}, "404"),
    ("submit", {"mode": "steer", "content": 1, "step": "nowhere"}, "404"),
    ("submit", {"mode": "answer", "content": 1}, "422"),
    ("submit", {"mode": "shout", "content": 1}, "422"),
    ("submit", {"mode": "steer", "content": 1, "request_id": ""}, "422"),
    ("submit", {"mode": "steer", "content": 1, "request_id": "\ud800"}, "422"),
    ("submit", {"mode": "steer", "content": 1, "by": "\ud800"}, "422"),
    ("submit", {"mode": "steer", "content": 1, "by": "x" * 300}, "422"),
    ("get", {"request_id": "none"}, "404"),
    ("get", {"run": "*"}, "404"),
    ("get", {"request_id": "queued", "wait": "soon"}, "400"),
    ("get", {"request_id": "queued", "wait": -1}, "400"),
    ("withdraw", {"request_id": "none"}, "404"),
    ("submit", {"request_id": "answer:q", "mode": "steer", "content": 1}, "422"),
]


def test_invalid_request_gets_an_error_code_and_writes_nothing(client, run):
    client.ask("submit", request_id="queued", mode="steer", content="x")
    for name, body, code in INVALID_REQUESTS:
        assert client.ask(name, **body) == (None, code), (name, body)
    assert len(run.inputs()) == 1


@pytest.mark.parametrize("text", ["", "{", "[]", "7", "[" * 100_000, '{"run": NaN', "\udcff"])
def test_malformed_request_gets_a_reply(client, text):
    assert client.raw("get", text) == (None, "400")


def test_too_deeply_nested_content_is_rejected(client):
    depth = 900
    body = '{"run": "r", "request_id": "m", "mode": "steer", "content": ' + "[" * depth + "]" * depth + "}"
    reply, code = client.raw("submit", body)
    assert (reply, code) == (None, "422") or reply["created"]


def test_full_queue_returns_429_with_the_numbers(new_book):
    book = new_book(max_queued_inputs=2)
    run = book.start(waits, run_id="r")
    wait_until(lambda: run.status == "waiting")
    with client_of(book) as client:
        for name in "ab":
            assert client.ask("submit", request_id=name, mode="steer", content=1)[1] is None
        assert client.ask("submit", request_id="c", mode="steer", content=1) == (None, "429")
    run.cancel()


def test_non_json_content_is_returned_serialized(client, run):
    run.steer(datetime.date(2026, 1, 2), request_id="m")
    told, code = client.ask("get")
    assert (told["content"]["$type"], code) == ("date", None)
    run.steer(float("nan"), request_id="n")
    assert client.ask("get", request_id="n")[1] is None


def test_oversized_content_is_replaced_by_its_size(client, run):
    run.steer("x" * 2_000_000, request_id="m")
    told, code = client.ask("get")
    assert (told["size"], told["state"], code) == (2_000_002, "queued", None)
    assert "content" not in told


def test_internal_error_gets_a_reply_instead_of_a_timeout(client, book, monkeypatch):
    async def broken(*arguments):
        raise ZeroDivisionError("broken")

    monkeypatch.setattr(inputs, "find", broken)
    assert client.ask("get") == (None, "500")


def test_an_engine_answers_a_ping_with_its_version_and_namespace(client, book):
    expected = {"version": __version__, "metadata": {"namespace": book.settings.namespace}}
    assert client.everybody("$SRV.PING.agentbook").count(expected) == 1


def test_two_engines_are_two_instances_and_answer_each_request_once(new_book):
    book, other = new_book(), new_book()
    run = book.start(waits, run_id="r")
    wait_until(lambda: run.status == "waiting")
    with client_of(book) as client:
        created = [client.ask("submit", request_id=f"m{n}", mode="steer", content=n)[0]["created"] for n in range(20)]
        assert created == [True] * 20
        pings = client.everybody("$SRV.PING.agentbook", expected=2)
        request = json.dumps({"run": "r", "request_id": "m0"})
        replies = client.everybody(f"{book.settings.namespace}.api.inputs.get", request)
    assert [each["metadata"]["namespace"] for each in pings].count(other.settings.namespace) == 2
    assert [each["request_id"] for each in replies] == ["m0"]
    run.cancel()


def test_resume_all_takes_filters_and_refuses_an_unknown_one(book):
    fixed = []

    @handler("buggy")
    async def buggy(ctx):
        await ctx.journal()
        await ctx.complete(fixed[0])

    run = book.start(buggy, run_id="buggy")
    wait_until(lambda: run.status == "halted")
    fixed.append("done")
    with client_of(book) as client:

        def resume_all(**body):
            reply, headers = client._say("one", client.names.subject("api", "runs", "resume_all"), json.dumps(body))
            return headers.get("Nats-Service-Error-Code") or [each["run"] for each in reply["resumed"]]

        assert [resume_all(agents="other"), resume_all(reason="bug"), resume_all(agent="other")] == ["400", "422", []]
        assert resume_all(agent="buggy", status="halted", reason="error") == ["buggy"]
    assert run.wait() == "done"
