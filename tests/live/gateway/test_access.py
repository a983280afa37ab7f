"""Authentication and authorization, across all routes."""

import http.client
import re
import shutil
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
from fastapi import APIRouter, FastAPI
from support.deadlines import DEADLINE, NEVER
from support.gateways import serving

import agentbook
from agentbook import Agent, ScriptedModel
from agentbook.base.errors import ConfigError
from agentbook.gateway import agui, api, app, page, streams, tokens
from agentbook.gateway.authorization import check_closed
from agentbook.gateway.bridge import routes as bridge
from agentbook.jetstream.client.streams import ACCESS
from agentbook.jetstream.server import embedded

MARKUP = "<img src=x onerror=alert(1)>"
ROUTES = [
    (method, route.path)
    for topic in (agui, api, bridge, page, streams)
    for route in topic.router.routes
    for method in route.methods
]
PUBLIC = {"/", "/healthz", "/page/files/{name}"}
CLOSED = {each for each in ROUTES if each[1] not in PUBLIC}


@agentbook.workflow()
async def asking(run, prompt):
    return await run.ask("ok", prompt)


@agentbook.workflow()
async def sleeping(run, _):
    await run.sleep("long", NEVER)


@pytest.fixture
def no_periodic_check(monkeypatch):
    """Keep the periodic check of a token from ending a request that something else must end."""
    monkeypatch.setattr("agentbook.gateway.tokens._RECHECK_SECONDS", NEVER)


def let_in(client, refusal):
    """Return the routes that respond with a different status."""

    def status(method, path):
        with client.stream(method, re.sub(r"{.*?}", "0", path), json={}) as answer:
            return answer.status_code

    return {each for each in ROUTES if status(*each) != refusal}


def refusal(answer):
    assert answer.headers["content-type"] == "application/problem+json"
    return answer.status_code, answer.json()["code"]


def call(book, function, *args):
    return book.core.call(function, *args)


@pytest.mark.rule("a-route-needs-its-right")
def test_without_a_token_only_the_pages_own_files_are_served(gateway):
    assert {path for _, path in let_in(gateway.client(), 401)} == PUBLIC


@pytest.mark.rule("a-route-needs-its-right")
def test_a_wrong_token_opens_nothing(gateway):
    assert not let_in(gateway.client(gateway.token[:-1]), 401)
    for odd in (b"*", b">", b"\xff", b"a b"):
        assert refusal(gateway.http.get("/runs", headers={"Authorization": b"Bearer " + odd})) == (401, "invalid_token")


def test_a_token_counts_neither_in_a_cookie_nor_in_the_address(gateway):
    answer = gateway.client().get(f"/runs?token={gateway.token}", headers={"Cookie": f"token={gateway.token}"})
    assert refusal(answer) == (401, "unauthorized")
    assert answer.headers["www-authenticate"] == "Bearer"


@pytest.mark.rule("a-route-needs-its-right")
def test_a_route_that_names_no_right_is_not_served():
    router = APIRouter()
    router.get("/forgotten")(lambda: None)
    with pytest.raises(TypeError, match="forgotten"):
        check_closed(router)


@pytest.mark.rule("a-route-needs-its-right")
def test_each_right_opens_its_routes_and_no_others(gateway):
    read, talk, run, work = (
        let_in(gateway.client(gateway.issue("ada", right)), 403) & CLOSED for right in ("read", "talk", "run", "work")
    )
    assert work == {each for each in CLOSED if each[1].startswith("/tasks/")}
    assert run == CLOSED - work
    assert read < talk
    # The required right of these depends on the body.
    assert {path for method, path in read if method != "GET"} == {
        "/agui/{agent}",
        "/page/runs/{run}/messages",
    }
    assert all(re.search("/(inputs|answers|approvals|stop)", path) for _, path in talk - read)


@pytest.mark.rule("a-route-needs-its-right")
def test_a_chat_token_opens_no_route_but_its_thread(gateway):
    gateway.book.register(Agent("0", model=ScriptedModel([])))
    wanted = {"customer": "ada", "thread": "0", "agent": "0"}
    ada = gateway.client(gateway.http.post("/chat-tokens", json=wanted).json()["token"])
    assert {path for _, path in let_in(ada, 403)} == PUBLIC | {"/agui/{agent}"}
    assert "agentbook" not in ada.get("/runs/0/export").text
    staff = gateway.client(gateway.issue("ada", "read"))
    assert gateway.http.delete("/chat-tokens/ada").status_code == 204
    assert [each.get("/runs").status_code for each in (ada, staff)] == [401, 200]


def test_a_chat_token_needs_an_agent_that_is_known_or_already_has_the_thread(gateway):
    gateway.book.start(Agent("unlisted", model=ScriptedModel(["Hello."])), "Hi.", run_id="started").wait()
    expected = {("new", "unlisted"): 404, ("started", "mistyped"): 404, ("started", "unlisted"): 201}
    for (thread, agent), status in expected.items():
        issued = gateway.http.post("/chat-tokens", json={"customer": "ada", "thread": thread, "agent": agent})
        assert issued.status_code == status


def test_a_chat_token_does_not_exceed_the_token_that_creates_it(gateway):
    expires = datetime.now(UTC) + timedelta(seconds=300)
    back_end = gateway.client(gateway.issue("shop", "run", run="hers", expires=expires))
    gateway.book.register(Agent("support", model=ScriptedModel([])))
    wanted = {"customer": "ada", "thread": "hers", "agent": "support"}
    assert datetime.fromisoformat(back_end.post("/chat-tokens", json=wanted).json()["expires"]) == expires
    assert back_end.post("/chat-tokens", json=wanted | {"thread": "his"}).status_code == 403
    with pytest.raises(ConfigError):
        gateway.issue("ada", "chat")


@pytest.mark.rule("a-route-needs-its-right")
def test_a_token_for_one_run_opens_no_route_of_another(gateway):
    ada = gateway.client(gateway.issue("ada", "run", run="00"))
    assert not [path for _, path in let_in(ada, 403) if "{run}" in path]


def test_a_token_for_one_run_reaches_no_other_by_lists_wildcards_or_numbers(gateway):
    for run, prompt in (("hers", "fine?"), ("hers-not", "SECRET")):
        gateway.book.start(asking, prompt, run_id=run)
        assert prompt in gateway.http.get(f"/runs/{run}?wait=50s").text
    ada = gateway.client(gateway.issue("ada", "run", run="hers"))
    paths = ["/runs", "/pending", "/runs/*", "/runs/hers~.>/export", "/runs/hers/steps/>/journal", "/page/stream"]
    answers = [ada.get(path) for path in [*paths, "/page/stream?run=hers-not"]]
    for record in gateway.http.get("/runs/hers-not/steps/main/journal").json()["records"]:
        message = {"type": "panel", "id": "1", "position": str(record["seq"])}
        answers.append(ada.post("/page/runs/hers/messages", json=message))
    assert not [each.url for each in answers if re.search("SECRET|hers-not", each.text) or each.is_server_error]
    assert ada.post("/runs", json={"run_id": "new", "agent": "asking"}).status_code == 403


@pytest.mark.parametrize("host", ["evil.example", "127.0.0.1.evil.example", "evil@localhost", "[", "", "10.1.2.3"])
def test_another_host_is_refused(gateway, host):
    assert refusal(gateway.http.get("/runs", headers={"Host": host})) == (400, "unknown_host")
    assert gateway.client().get("/healthz", headers={"Host": host}).status_code == 200


@pytest.mark.parametrize("host", ["localhost:9", "[::1]:9", "127.0.0.1"])
def test_a_tunnel_to_loopback_is_served(gateway, host):
    assert gateway.http.get("/runs", headers={"Host": host, "Origin": f"http://{host}"}).status_code == 200


@pytest.mark.parametrize("origin", ["https://evil.example", "null", "http://127.0.0.1:8888", "http://127.0.0.1"])
def test_a_page_of_another_site_or_port_is_refused_even_with_a_token(gateway, origin):
    for method in ("GET", "POST", "OPTIONS"):
        answer = gateway.http.request(method, "/runs", headers={"Origin": origin})
        assert "access-control-allow-origin" not in answer.headers
        assert answer.status_code == 403


def test_mounted_in_another_app_it_serves_the_sites_that_are_named_and_guards_only_itself(gateway):
    theirs, front = FastAPI(), {"Origin": "http://localhost:3000"}
    theirs.post("/own")(lambda: "theirs")
    named = {"public_urls": ["https://Example.com:443/agents"], "allow_origins": ["http://localhost:3000/"]}
    theirs.mount("/agents", app(gateway.book, **named))
    with serving(gateway.book, theirs) as served:
        stranger = served.client()
        assert stranger.post("/own").json() == "theirs"
        for headers in ({"Host": "example.com"}, {"Origin": "https://example.com"}, front):
            assert served.http.get("/agents/runs", headers=headers).status_code == 200
        asks = {"Access-Control-Request-Method": "POST", "Access-Control-Request-Headers": "authorization"}
        assert stranger.options("/agents/runs", headers=front | asks).status_code == 200
        refused = stranger.get("/agents/runs", headers=front)
        assert (refused.status_code, refused.headers["access-control-allow-origin"]) == (401, front["Origin"])
        assert stranger.get("/agents/openapi.json").json()["servers"] == [{"url": "/agents"}]


@pytest.mark.parametrize("path", ["/runs", "/agui/a", "/tasks/poll", "/page/runs/a/messages"])
@pytest.mark.parametrize(("token", "chunked", "status"), [(True, False, 413), (True, True, 413), (False, True, 401)])
def test_a_body_of_a_gigabyte_is_refused_long_before_its_end(gateway, path, token, chunked, status):
    headers = {"Content-Type": "application/json", "Accept": "application/json, text/event-stream"}
    headers |= {"Authorization": f"Bearer {gateway.token}"} if token else {}
    headers |= {"Transfer-Encoding": "chunked"} if chunked else {"Content-Length": str(2**30)}
    with closing(http.client.HTTPConnection("127.0.0.1", gateway.port, timeout=DEADLINE)) as connection:
        connection.request("POST", path, headers=headers)
        if chunked and token:
            connection.send(b"%x\r\n" % 2**30 + b" " * 17 * 2**20)
        answer = connection.getresponse()
        limit = "too large" if path.startswith("/agui/") else "16,777,216 bytes"
        assert (answer.status, limit in answer.read().decode()) == (status, status == 413)


@pytest.mark.rule("untrusted-text-is-not-markup")
def test_markup_in_a_run_is_never_served_as_executable_content(gateway):
    gateway.book.start(asking, MARKUP, run_id="marked", title=MARKUP, labels={MARKUP: MARKUP})
    assert MARKUP in gateway.http.get("/runs/marked?wait=50s").text
    of_the_run = [f"/runs/marked/{each}" for each in ("steps/main/journal", "graph", "check", "costs", "export")]
    for path in (
        "/runs",
        "/pending",
        f"/runs/{MARKUP}",
        f"/page/files/{MARKUP}",
        f"/runs?status={MARKUP}",
        *of_the_run,
    ):
        answer = gateway.http.get(path)
        assert MARKUP not in answer.text or not re.search("html|xml", answer.headers["content-type"])
        assert answer.headers.get("x-content-type-options") == "nosniff"
        assert answer.headers["content-security-policy"].startswith("default-src 'self';")


@pytest.mark.usefixtures("no_periodic_check")
def test_revoking_a_name_ends_only_its_tokens_and_streams(gateway):
    gateway.book.start(sleeping, run_id="watched")
    first, second = (gateway.client(gateway.issue("eve", right)) for right in ("read", "talk"))
    with first.stream("GET", "/runs/watched/steps/main/journal?follow=1") as stream:
        assert stream.status_code == 200
        assert second.get("/runs/watched?wait=1s").status_code == 200
        call(gateway.book, tokens.revoke, "eve")
        assert b"event: end" not in stream.read()
    assert [each.get("/runs").status_code for each in (first, second, gateway.http)] == [401, 401, 200]


@pytest.mark.usefixtures("no_periodic_check")
def test_a_token_that_expires_ends_its_wait(gateway):
    gateway.book.start(sleeping, run_id="watched")
    brief = gateway.client(gateway.issue("brief", "read", expires=datetime.now(UTC) + timedelta(seconds=0.7)))
    assert brief.get("/runs/watched?wait=50s").status_code == 401
    assert "brief" not in [each.name for each in call(gateway.book, tokens.grants)]


@pytest.mark.usefixtures("no_periodic_check")
def test_a_closed_book_ends_its_streams_and_says_to_try_again(book):
    book.start(sleeping, run_id="watched")
    with serving(book) as served:
        with served.http.stream("GET", "/runs/watched/steps/main/journal?follow=1") as stream:
            book.close()
            stream.read()
        assert refusal(served.http.get("/runs")) == (503, "unavailable")


def test_the_book_does_not_hold_its_tokens(gateway):
    async def stored(connection):
        return repr([each async for each in connection.read(ACCESS, ">")])

    held = call(gateway.book, stored)
    assert "tester" in held
    assert gateway.token[-16:] not in held


def test_a_token_outlives_the_nats_server_and_is_not_good_for_a_copy_of_the_folder(settings, tmp_path):
    def in_folder(name, function, given):
        there = settings.replace(dir=tmp_path / name, namespace=None)
        try:
            with agentbook.open(settings=there) as book:
                return call(book, function, given)
        finally:
            embedded.down(there, force=True)

    token = in_folder("own", tokens.issue, tokens.Grant(name="ada", right="read"))
    shutil.copytree(tmp_path / "own", tmp_path / "copy")
    assert in_folder("own", tokens.verify, token).name == "ada"
    assert in_folder("copy", tokens.verify, token) is None


def test_a_fork_is_started_once_and_only_by_a_token_that_sees_both_runs(gateway):
    run = gateway.book.start(asking, "fine?", run_id="hers")
    assert run.pending(DEADLINE)
    body = {"run_id": "what-if", "at": "ok", "value": None}
    limited = gateway.client(gateway.issue("ada", "run", run="hers"))
    assert refusal(limited.post("/runs/hers/forks", json=body)) == (403, "forbidden")
    assert [gateway.http.post("/runs/hers/forks", json=body).status_code for _ in range(2)] == [201, 200]
    assert gateway.http.get("/runs/what-if?wait=50s").json()["status"] == "completed"
    assert refusal(gateway.http.post("/runs/hers/forks", json={**body, "value": 1})) == (409, "run_conflict")
    assert gateway.http.post("/runs/hers/forks", json={"run_id": "other", "at": 99}).status_code == 409


@agentbook.workflow()
async def paying(run, order):
    def pay(order):
        raise TimeoutError("The bank did not respond.")

    return await run.step("card", pay, order, once="pay:{order}")


@pytest.mark.rule("a-run-token-changes-only-its-run")
def test_a_token_for_one_run_cannot_resolve_a_key_that_another_run_shares(gateway):
    orders = {"owner": 7, "duplicate": 7, "alone": 8}
    for run, order in orders.items():
        with pytest.raises(agentbook.RunHalted):
            gateway.book.start(paying, order, run_id=run).wait()
    clients = {run: gateway.client(gateway.issue("ada", "run", run=run)) for run in orders}
    for run in ("owner", "duplicate"):
        for outcome in ("happened", "failed", "did_not_happen"):
            body = {"outcome": outcome, "revision": gateway.book.get(run).revision}
            answer = clients[run].post(f"/runs/{run}/resolutions/card", json=body)
            assert refusal(answer) == (403, "shared_key")
            message = {"type": "resolve", "id": "1", "subject": "card", "outcome": outcome}
            assert refusal(clients[run].post(f"/page/runs/{run}/messages", json=message)) == (403, "shared_key")
    found = {"outcome": "happened", "value": "found"}
    assert clients["alone"].post("/runs/alone/resolutions/card", json=found).is_success
    assert gateway.book.effects("pay:7")[0].state == "unknown"
    assert gateway.http.post("/runs/duplicate/resolutions/card", json=found).is_success
    assert [gateway.book.get(run).wait() for run in orders] == ["found"] * 3
