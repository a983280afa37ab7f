"""The page's backend. The page itself is tested in tests/browser/test_page.py."""

import asyncio
import gc
import json
import sys
from contextlib import contextmanager

import pydantic_ai
import pytest
from pydantic_ai.models.test import TestModel
from support import api_agents
from support.deadlines import DEADLINE
from support.gateways import serving
from support.processes import wait_until

from agentbook import Agent, ScriptedModel, sub_agent, workflow
from agentbook.durable.runs import inputs
from agentbook.gateway import app, page


@workflow()
async def asking(run, _):
    return await run.ask("which", "Which?", schema={})


@contextmanager
def watching(http, **query):
    with http.stream("GET", "/page/stream", params=query) as response:
        assert response.status_code == 200
        yield (json.loads(line[5:])[1] for line in response.iter_lines() if line.startswith("data:"))


def first_ask(told):
    return next(ask for message in told for ask in message.get("chat", message).get("asks", ()))


def send(http, run, kind, **more):
    return http.post(f"/page/runs/{run}/messages", json={"type": kind, "id": "1", **more})


def test_a_message_needs_the_right_for_what_it_does(gateway):
    run = gateway.book.start(asking, None)
    reader, talker = (gateway.client(gateway.issue(right, right)) for right in ("read", "talk"))
    for kind in ("say", "withdraw", "withdraw_and_resume", "answer", "approve", "deny"):
        assert send(reader, run.id, kind).status_code == 403
    for kind in ("resolve", "rule", "raise", "resume", "retry", "cancel", "edit_arguments", "pretend", "edit", "fork"):
        assert send(talker, run.id, kind).status_code == 403
    assert send(talker, run.id, "dismiss").status_code == 403
    assert "no longer halted" in send(talker, run.id, "withdraw_and_resume").text
    assert send(gateway.http, run.id, "run_again").status_code == 422
    send(reader, run.id, "cancel", part="graph")  # a tab's message needs only the right to read, and is no command
    assert run.pending(DEADLINE)


def test_a_token_for_one_run_sees_no_other(gateway):
    mine, other = (gateway.book.start(asking, None) for _ in range(2))
    http = gateway.client(gateway.issue("one", "run", run=mine.id))
    for query in ({}, {"pending": True}, {"run": ""}, {"run": other.id}):
        with http.stream("GET", "/page/stream", params=query) as response:
            assert response.status_code == 403
    assert send(http, other.id, "earlier").status_code == 403
    assert send(http, other.id, "snapshot", part="timeline").status_code == 403


def test_the_page_compares_tries_unless_its_token_is_for_one_run(gateway):
    for instructions in ("Say hush.", "Say hello."):
        run = gateway.book.start(Agent("a", model=ScriptedModel(["ok"]), instructions=instructions), "go", cell="ask")
        run.wait(DEADLINE)

    with watching(gateway.http, run=run.id) as told:
        assert "<del>hush</del>" in next(told)["chat"]["frame"]["tries"]["html"]
    assert "<del>hush</del>" in send(gateway.http, run.id, "compare").json()["comparison"]
    assert "again" not in send(gateway.http, run.id, "panel", position="1.0").json()
    with watching(gateway.client(gateway.issue("one", "run", run=run.id)), run=run.id) as told:
        assert "hush" not in str(next(told))


def test_another_gateway_answers_a_page_in_its_readers_name(gateway):
    def pay() -> str:
        return "paid"

    agent = pydantic_ai.Agent(TestModel(), name="clerk", tools=[pydantic_ai.Tool(pay, requires_approval=True)])
    run = gateway.book.start(agent, "Pay.")
    with watching(gateway.http, run=run.id) as told, serving(gateway.book) as other:
        ada, subject = other.client(other.issue("ada", "talk")), first_ask(told)["subject"]
        assert send(ada, run.id, "panel", position="1.0").json()["type"] == "panel"
        assert send(ada, run.id, "say", mode="steer", text="Hurry.", request="r", by="eve").status_code == 200
        assert send(ada, run.id, "approve", subject=subject).json() == {"type": "done", "id": "1"}
        assert any("paid" in message.get("entry", {}).get("html", "") for message in told)
    assert {each.by for each in run.inputs()} == {"ada"}


def test_an_answer_is_plain_data(gateway):
    run, given = gateway.book.start(asking, None), {"$type": "dataclass", "class": "this:Order", "fields": {}}
    with watching(gateway.http, run=run.id) as told:
        send(gateway.http, run.id, "answer", subject=first_ask(told)["subject"], value=json.dumps(given))
    assert run.wait() == given
    assert "this" not in sys.modules


def followers(run):
    async def tasks():
        return [task.get_name() for task in asyncio.all_tasks()]

    return [
        name.split()[0] for name in run.book.core.service.call(tasks) if name in (f"view {run.id}", f"graph {run.id}")
    ]


def test_pages_share_one_follower_that_ends_with_the_last(gateway, monkeypatch):
    monkeypatch.setattr(page, "_LINGER_SECONDS", 0)
    run = gateway.book.start(asking, None)
    with watching(gateway.http, run=run.id) as one, watching(gateway.http, run=run.id) as two:
        assert first_ask(one) == first_ask(two)
        assert followers(run).count("view") == 1
    wait_until(lambda: not followers(run))


def test_a_stream_is_closed_when_its_client_disconnects_during_a_send(gateway, monkeypatch, request):
    monkeypatch.setattr(page, "_LINGER_SECONDS", 0)
    request.addfinalizer(gc.enable)
    gc.disable()  # a collection would close an abandoned stream too
    run, served = gateway.book.start(asking, None), app(gateway.book)
    run.pending(DEADLINE)

    async def never_delivering(scope, receive, send):
        async def stalled(message):
            await send(message)
            if message.get("body"):
                await asyncio.Event().wait()  # as when the socket's buffer is full

        await served(scope, receive, stalled if scope["type"] == "http" else send)

    with serving(gateway.book, never_delivering) as slow:
        with watching(slow.http, run=run.id) as told:
            next(told)
            with watching(gateway.http, run=run.id) as other:  # shows that events pile up behind the stalled one
                for number in range(8):
                    run.steer(f"message {number}")
                    assert any(f"message {number}" in json.dumps(message) for message in other)
            assert "view" in followers(run)
        wait_until(lambda: not followers(run))


@pytest.mark.parametrize("name", ["package.json", "..%2Fpyproject.toml", "tests%2Fpage.js", "%00.js"])
def test_only_the_pages_files_are_served(gateway, name):
    assert gateway.client().get(f"/page/files/{name}").status_code == 404


def test_a_dashboard_opens_with_its_questions_so_that_a_page_that_reconnects_keeps_them(gateway):
    run = gateway.book.start(asking, None)
    wait_until(lambda: run.status == "waiting")
    with watching(gateway.http, text=run.id) as told:
        (line,) = next(told)["dashboard"]["lines"]
    assert [ask["title"] for ask in line["asks"]] == ["Which?"]


def test_a_message_cannot_pass_for_an_answer(gateway):
    run = gateway.book.start(asking, None)
    wait_until(run.pending)
    (question,) = run.pending(DEADLINE)
    said = send(gateway.http, run.id, "say", mode="answer", text="x", request=inputs.ANSWER + question.subject)
    assert said.is_client_error
    assert run.pending()


@pytest.mark.parametrize(
    ("part", "field"), [("graph", "record"), ("graph", "folded"), ("timeline", "record"), ("timeline", "page")]
)
def test_a_tabs_invalid_field_is_a_client_error(gateway, part, field):
    run = gateway.book.start(asking, None)
    assert send(gateway.http, run.id, "table", part=part, **{field: "x"}).status_code == 422


@pytest.mark.parametrize("query", [{"tabs": "graph other"}, {"tabs": "graphgraph"}, {"text": "a " * 1001}])
def test_a_stream_refuses_a_query_that_would_multiply_its_work(gateway, query):
    with gateway.http.stream("GET", "/page/stream", params=query) as response:
        assert response.status_code == 422


@pytest.mark.parametrize("depth", [400, 5000])
def test_deeply_nested_input_is_handled(gateway, depth):
    run = gateway.book.start(asking, None)
    sent = send(gateway.http, run.id, "resolve", subject="none", outcome="happened", text="[" * depth + "]" * depth)
    assert sent.is_client_error


@pytest.mark.parametrize(("what", "kind"), [(api_agents.wirer, "resolve"), (api_agents.broken, "retry")])
def test_a_button_that_is_pressed_again_does_not_settle_the_next_halt(gateway, what, kind):
    run = gateway.book.start(what, "go")
    with watching(gateway.http, run=run.id) as told:
        ask = first_ask(told)
    (first,) = run.pending(DEADLINE)
    pressed = {"subject": ask["subject"], "since": ask.get("since"), "outcome": "did_not_happen"}
    assert send(gateway.http, run.id, kind, **pressed).status_code == 200
    wait_until(lambda: any(each.since != first.since for each in run.pending()))
    assert send(gateway.http, run.id, kind, **pressed).json().get("code") == "moved_on"


def test_a_call_whose_key_names_no_run_is_not_looked_up(gateway):
    run = gateway.book.start(asking, None)
    sent = send(gateway.http, run.id, "resolve", subject=f"{run.id}~{'x' * 2**21}.main.0.1", outcome="failed")
    assert sent.status_code == 422


def test_the_form_offers_no_sub_agent(gateway):
    helper = Agent("helper", model=ScriptedModel([]))
    lead = Agent("lead", model=ScriptedModel([]), tools=[sub_agent("delegate", "Helps.", helper)])
    gateway.book.register(helper, lead)
    assert gateway.http.get("/page/caller").json()["agents"].keys() & {"helper", "lead"} == {"lead"}
