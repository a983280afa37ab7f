"""The REST API: each route and its status codes, all of which must appear in the OpenAPI document."""

import asyncio
import re
from concurrent.futures import ThreadPoolExecutor

import jsonschema_rs
import pydantic_ai
import pytest
from pydantic_ai.models.test import TestModel
from support import api_agents
from support.code_agents import coder
from support.deadlines import DEADLINE
from support.reasons import raises_reason

import agentbook
from agentbook import workflow
from agentbook.base.errors import OperationRejected
from agentbook.durable.runs import control
from agentbook.gateway.bodies import seconds


@pytest.fixture(scope="module")
def http(gateway):
    """A client that validates each response against the OpenAPI document."""
    gateway.book.register(*api_agents.ALL)
    document = gateway.http.get("/openapi.json").json()

    def as_documented(answer):
        asked = answer.url.raw_path.decode().partition("?")[0]
        (path,) = [each for each in document["paths"] if re.fullmatch(re.sub(r"{\w+}", "[^/]+", each), asked)]
        told = document["paths"][path][answer.request.method.lower()]["responses"][str(answer.status_code)]
        if answer.read():
            schema = told["content"][kind := answer.headers["content-type"].partition(";")[0]]["schema"]
            if kind.endswith("json"):
                jsonschema_rs.validate(schema | {"components": document["components"]}, answer.json())

    client = gateway.client(gateway.issue("ada", "run"))
    client.event_hooks = {"response": [as_documented]}
    return client


def settled(http, run):
    return http.get(f"/runs/{run}?wait=50s", timeout=DEADLINE).json()


def started(http, run, agent, given="hi", **more):
    answer = http.post("/runs", json={"run_id": run, "agent": agent, "input": given, **more})
    assert answer.status_code == 201, answer.text
    return settled(http, run)


def refusal(answer):
    return answer.status_code, answer.json().get("code")


def at_once(http, path, body):
    with ThreadPoolExecutor(5) as pool:
        return sorted(pool.map(lambda _: http.post(path, json=body).status_code, range(5)))


def say(http, run, request_id, content="more", mode="steer"):
    return http.post(
        f"/runs/{run}/steps/agent/inputs", json={"request_id": request_id, "mode": mode, "content": content}
    )


def test_a_run_is_started_once_for_its_id(http):
    body = {"run_id": "once", "agent": "echo", "input": "hi", "labels": {"shop": "x"}}
    assert at_once(http, "/runs", body) == [200, 200, 200, 200, 201]
    assert refusal(http.post("/runs", json=body | {"input": "ho"})) == (409, "run_conflict")
    run = settled(http, "once")
    assert (run["status"], run["output"], run["labels"]) == ("completed", "heard hi", {"shop": "x"})
    unknown = http.post("/runs", json=body | {"run_id": "nobody", "agent": "os"})
    assert (unknown.status_code, "payer" in unknown.json()["detail"]) == (404, True)


@pytest.mark.parametrize(
    ("rest", "status", "named"),
    [
        ('"inptu": 1', 422, "body.inptu"),
        ('"budget": {"max_cost": 0}', 422, "body.budget.max_cost"),
        ('"input": NaN', 400, "not JSON"),
        ('"input": "\\ud800"', 400, "not JSON"),
        pytest.param('"input": ' + "[" * 5000 + "]" * 5000, 400, "not JSON", id="deep"),
        pytest.param('"labels": {"' + "k" * 5000 + '": ""}', 422, "body.labels", id="label"),
        pytest.param('"input": {"' + '\\"' * 1001 + '" : []}', 413, "1,000 bytes", id="key"),
    ],
)
def test_a_wrong_body_is_refused_with_its_fault(http, rest, status, named):
    as_curl = {"content-type": "application/x-www-form-urlencoded"}
    answer = http.post("/runs", content=f'{{"run_id": "wrong", "agent": "echo", {rest}}}', headers=as_curl)
    assert (answer.status_code, named in answer.json()["detail"]) == (status, True)
    assert refusal(http.get("/runs/wrong?wait=1s")) == (404, "run_not_found")


def test_every_endpoint_limits_the_number_of_json_values(http, gateway):
    many = [0] * 100_001
    started(http, "many", "sizes")
    start = {"run_id": "too-many", "agent": "identity", "input": ['"\\', many]}
    answer = {"run_id": "many", "subject": "size/eu", "value": str(many)}
    for path, body in [
        ("/runs", start),
        ("/page/runs/many/messages", {"type": "answer", "id": "1", **answer}),
    ]:
        assert "100,000 values" in gateway.http.post(path, json=body).text[:500], path
    assert http.post("/runs", json=start | {"input": f'"{many}'}).status_code == 201


def test_an_inputs_many_faults_are_not_all_listed(http, gateway):
    @workflow()
    async def total(run, numbers: list[int]):
        return sum(numbers)

    gateway.book.register(total)
    refused = http.post("/runs", json={"run_id": "faults", "agent": "total", "input": ["a"] * 1000})
    assert refused.status_code == 422
    assert len(refused.content) < 3000


def test_serialized_looking_value_stays_data(http, gateway):
    given = [{"$type": "dataclass", "class": "support.api_agents:Order", "fields": {}}, {"$blob": {"sha256": "0"}}]
    run = started(http, "tagged", "identity", given)
    assert run["input"] == run["output"] == gateway.book.get("tagged").wait() == given


def test_a_workflow_is_given_the_type_that_its_input_is_annotated_with(http):
    assert {"name": "due", "kind": "workflow"} in http.get("/agents").json()["agents"]
    for day, fault in (("soon", "due: "), ("2027-01-31", "non-deterministic default")):
        answer = http.post("/runs", json={"run_id": "typed", "agent": "due", "input": {"number": 7, "due": day}})
        assert (answer.status_code, fault in answer.text) == (422, True)
    assert started(http, "typed", "due", {"number": 7, "due": "2027-01-31", "id": "0" * 32})["output"] == 2027


def test_a_typed_input_is_read_or_refused_with_its_spelling(http):
    def start(text):
        return http.post("/runs", json={"run_id": "as-typed", "agent": "identity", "input": text, "typed": True})

    refused = start("{'id': True}")
    assert (refusal(refused), "true}" in refused.text) == ((422, "invalid_input"), True)
    assert start('{"id": 12345678901234567890123}').json()["input"] == {"id": 12345678901234567890123}


def test_an_agent_of_pydantic_ai_is_started_approved_and_asked_again(http, gateway):
    agent = pydantic_ai.Agent(TestModel(custom_output_text="paid"), name="theirs")
    agent.tool_plain(requires_approval=True)(api_agents.pay.function)
    gateway.book.register(agent)
    http.post(started(http, "pai", "theirs", conversation=True)["pending"][0]["path"], json={"approved": True})
    assert settled(http, "pai")["output"] == "paid"
    say(http, "pai", "m", {"text": "and?"}, "follow_up")
    run = settled(http, "pai")
    assert (run["output"], run["turns"]) == ("paid", 2)


def test_pages_of_runs_are_not_shifted_by_a_new_run(http):
    for name in "abc":
        started(http, f"paged-{name}", "identity", labels={"paged": ""})
    asked = {"label": "paged", "agent": "identity", "status": "completed", "limit": 2}
    first = http.get("/runs", params=asked).json()
    started(http, "paged-d", "identity", labels={"paged": ""})
    second = http.get("/runs", params=asked | {"after": first["next"]}).json()
    assert [each["run_id"] for each in first["runs"] + second["runs"]] == ["paged-c", "paged-b", "paged-a"]
    assert second["next"] is None
    for excluding in ({"agent": "echo"}, {"batch": "other"}, {"until": "1d"}, {"since": "2999-01-01"}):
        assert http.get("/runs", params=asked | excluding).json()["runs"] == []
    assert http.get("/runs", params={"since": "last week"}).status_code == 422


def test_wait_on_a_conversation_returns_the_latest_answer(http):
    assert started(http, "talk", "echo", conversation=True)["output"] == "heard hi"
    for n in range(5):
        say(http, "talk", f"m{n}", str(n), "follow_up")
        assert settled(http, "talk")["output"] == f"heard {n}"
    assert [seconds(each) for each in ("250ms", "30", "1.5s", "2m")] == [0.25, 30, 1.5, 50]


def test_a_run_is_deleted_only_once_it_has_ended(http):
    http.post("/runs", json={"run_id": "asleep", "agent": "sleeper"})
    assert http.get("/runs/asleep?wait=50ms").json()["ended"] is None
    assert http.delete("/runs/asleep").status_code == 409
    assert refusal(http.post("/runs/asleep/cancel", json={"revision": 0})) == (409, "moved_on")
    for _ in range(2):
        answer = http.post("/runs/asleep/cancel")
        assert (answer.status_code, answer.json()["cause"]) == (202, "stopped by ada")
    assert [http.delete("/runs/asleep").status_code for _ in range(2)] == [204, 204]
    for rest in ("", "/graph", "/check", "/costs", "/export", "/proof", "/steps/main/journal"):
        assert http.get(f"/runs/asleep{rest}").status_code == 404


@pytest.mark.parametrize(("how", "attempts"), [("retry", [1, 2]), ("resume", [1, 1])])
def test_a_repeated_request_with_a_revision_does_nothing_twice(http, gateway, how, attempts):
    book, body = gateway.book, {"revision": started(http, how, "broken")["revision"]}
    seen = book.core.call(control.as_seen, how, book.get(how).revision)
    assert at_once(http, f"/runs/{how}/{how}", body) == [202, 409, 409, 409, 409]
    assert settled(http, how)["status"] == "halted"
    assert refusal(http.post(f"/runs/{how}/{how}", json=body)) == (409, "moved_on")
    with raises_reason(OperationRejected, "moved_on"):  # a request that stalled after its revision was compared
        book.core.call(getattr(control, how), how, seen=seen)
    assert api_agents.attempts[how] == attempts


def test_approved_run_halts_at_its_budget_and_resume_raises_it(http):
    path = started(http, "budget", "payer", budget={"max_model_calls": 1})["pending"][0]["path"]
    assert at_once(http, path, {"approved": True}) == [200] * 5
    assert refusal(http.post(path, json={"approved": False})) == (409, "already_answered")
    run = settled(http, "budget")
    http.post(run["pending"][0]["path"], json={"revision": run["revision"], run["pending"][0]["subject"]: 2})
    run = settled(http, "budget")
    assert run["output"] == "paid"
    assert refusal(http.post("/runs/budget/resume", json={"revision": run["revision"]})) == (409, "ended")


def test_changing_an_approval_needs_the_right_to_run(http, gateway):
    (asked,) = started(http, "edited", "payer")["pending"]
    talker, supplied = gateway.client(gateway.issue("editor", "talk")), {"approved": True, "value": None}
    assert asked["input"].keys() <= asked["parameters"]["properties"].keys()
    assert talker.post(asked["path"], json=supplied).status_code == 403
    as_answer = talker.post(f"/runs/edited/answers/approve:{asked['subject']}", json={"value": {"value": 1}})
    assert refusal(as_answer) == (422, "wrong_answer")
    assert refusal(http.post(asked["path"], json={"approved": True, "arguments": {"no": 1}})) == (422, "wrong_answer")
    assert http.post(asked["path"], json=supplied).json()["content"] == {"value": None}


def test_allowing_code_for_a_run_needs_the_right_to_run(http, gateway):
    gateway.book.start(coder("code a", "code b"), "go", run_id="allowed")
    (asked,) = settled(http, "allowed")["pending"]
    talker = gateway.client(gateway.issue("permitter", "talk"))
    permission = {"approved": True, "for_run": True}
    assert asked["runs_code"]
    assert talker.post(asked["path"], json=permission).status_code == 403
    as_answer = talker.post(f"/runs/allowed/answers/approve:{asked['subject']}", json={"value": {"for_run": True}})
    assert refusal(as_answer) == (422, "wrong_answer")
    assert http.post(asked["path"], json=permission).status_code == 200
    assert settled(http, "allowed")["output"] == "ran a; ran b"


def test_non_object_body_error_lists_the_fields(http):
    assert "a JSON object with `approved`" in http.post("/runs/any/approvals/any", json=True).json()["detail"]


def test_an_input_is_placed_once_or_withdrawn(http):
    approval, inputs = started(http, "said", "payer")["pending"][0]["path"], "/runs/said/steps/agent/inputs"
    answers = [say(http, "said", "m/1", text) for text in ("first", "first", "other")]
    assert [(each.status_code, each.json()["content"], each.json()["differs"]) for each in answers] == [
        (201, "first", False),
        (200, "first", False),
        (200, "first", True),
    ]
    say(http, "said", "m2")
    assert [http.delete(f"{inputs}/{each}").status_code for each in ("m2", "m2", "m3")] == [204, 204, 404]
    http.post(approval, json={"approved": True})
    done = http.get(f"{inputs}/m%2F1?wait=50s").json()
    assert (done["state"], done["by"], done["iteration"], done["position"]) == ("done", "ada", 1, 0)
    assert refusal(http.delete(f"{inputs}/m%2F1")) == (409, "placed")
    settled(http, "said")
    assert refusal(say(http, "said", "late")) == (409, "ended")
    assert say(http, "said", "m2").json()["state"] == "withdrawn"
    assert http.get("/runs/said/steps/*/inputs/m2").status_code == 404


def test_first_valid_answer_is_final(http):
    (size,) = started(http, "asks", "sizes")["pending"]
    assert size in http.get("/pending").json()["pending"]
    assert refusal(http.post(size["path"], json={"value": "big"})) == (422, "wrong_answer")
    assert http.post("/runs/asks/answers/colour", json={"value": 1}).status_code == 404
    assert http.post(size["path"], json={"value": 42}).json()["by"] == "ada"
    order = {"number": 7, "due": "2027-01-31"}
    http.post(settled(http, "asks")["pending"][0]["path"], json={"value": order})
    assert settled(http, "asks")["output"] == [42, order]
    assert [http.post(size["path"], json={"value": each}).status_code for each in (42, 43)] == [200, 409]


def test_an_early_answer_is_kept_or_refused(http):
    started(http, "early", "sizes")
    event = {"value": "big", "early": True, "request_id": "e1"}
    assert refusal(http.post("/runs/early/answers/size%2Feu", json=event)) == (422, "wrong_answer")
    assert http.get("/runs/early/steps/main/inputs/early:e1").json()["refusal"]
    kept = http.post("/runs/early/answers/colour", json={**event, "request_id": "e2"}).json()
    assert (kept["mode"], kept["state"], kept["by"]) == ("early", "queued", "ada")
    assert http.post("/runs/missing/answers/size", json=event).status_code == 404


@pytest.mark.anyio
async def test_a_wait_ends_when_the_run_of_a_cell_asks(http, gateway):
    def colleague():
        http.post(settled(http, "cell")["pending"][0]["path"], json={"value": 3})

    async with gateway.book.run("cell") as run:
        answering = asyncio.create_task(asyncio.to_thread(colleague))
        assert await run.ask("size", "Which size?", int) == 3
    await answering


def test_first_resolution_is_final_and_repeating_it_does_not_restart_the_call(http, gateway):
    run = started(http, "halts", "wirer")
    path, again = run["pending"][0]["path"], {"outcome": "did_not_happen", "revision": run["revision"]}
    assert http.post(path, json={"outcome": "did_not_happen"}).status_code == 422
    assert http.post(path, json=again).status_code == 200
    assert settled(http, "halts")["pending"][0]["input"] == {"amount": 5}
    assert refusal(http.post(path, json=again)) == (409, "moved_on")
    assert [http.post(path, json={"outcome": "happened", "value": n}).status_code for n in (7, 7, 8)] == [200, 200, 409]
    assert settled(http, "halts")["output"] == "wired"
    assert [each.by for each in gateway.book.get("halts").journal() if each.kind == "resolution"] == ["ada", "ada"]


def test_pages_of_a_journal_hold_each_record_once_with_its_large_values(http, gateway):
    large = "x" * 300_000
    started(http, "read", "echo", large)
    page, records = {"next": 0, "ended": False}, []
    while not page["ended"]:
        page = http.get(f"/runs/read/steps/agent/journal?from={page['next']}&limit=1").json()
        (record,) = page["records"]
        records.append(record)
    assert [each["seq"] for each in records] == [each.seq for each in gateway.book.get("read").journal()]
    assert records[-1]["output"] == f"heard {large}"
    assert http.get(f"/runs/read/steps/agent/journal?from={page['next']}").json() == page | {"records": []}


def test_the_views_of_a_run_are_those_of_python(http, gateway, tmp_path):
    started(http, "views", "echo")
    assert http.get("/runs/views/graph").text == gateway.book.get("views").graph().to_mermaid()
    assert http.get("/runs/views/check").json() == {"ok": True, "records": 3, "violations": [], "seal": None}
    assert http.get("/runs/views/costs").json()["total"]["requests"] == 1
    (tmp_path / "run").write_bytes(http.get("/runs/views/export").content)
    assert agentbook.load(tmp_path / "run").output() == "heard hi"
    assert gateway.client().get("/healthz").json() == {"ok": True}
    assert gateway.client().head("/healthz").status_code == 200


def test_usage_that_overflows_a_float_counts_as_unreported(http, gateway):
    reply = agentbook.ModelReply(text="hi", usage={"cost": 10**400})
    gateway.book.register(agentbook.Agent("dear", model=agentbook.ScriptedModel([reply])))
    assert started(http, "dear", "dear")["output"] == "hi"
    assert http.get("/runs/dear/costs").json()["total"]["cost"] is None


def test_sub_agent_does_not_list_answers_to_its_root(http, gateway):
    @agentbook.workflow()
    async def above(run, given):
        return await run.agent("below", api_agents.payer, given)

    gateway.book.register(above)
    child = started(http, "above", "above")["pending"][0]["subject"].partition(".")[0]
    gateway.book.unregister(above)
    assert http.post(settled(http, child)["pending"][0]["path"], json={"approved": False}).status_code == 200
    assert http.get(f"/runs/{child}").json()["pending"] == []


def test_a_token_for_one_run_lists_and_starts_no_other(http, gateway):
    started(http, "mine", "payer")
    theirs = started(http, "theirs", "payer")["pending"]
    guest = gateway.client(gateway.issue("guest", "run", run="mine"))
    for what in ("runs", "pending"):
        assert [each["run_id"] for each in guest.get(f"/{what}").json()[what]] == ["mine"]
    assert guest.post("/runs", json={"run_id": "theirs", "agent": "echo"}).status_code == 403
    assert guest.post(f"/runs/mine/approvals/{theirs[0]['subject']}", json={"approved": True}).status_code == 404


def test_resume_all_needs_the_right_to_run_every_run(http, gateway):
    started(http, "all-bug", "broken")
    started(http, "all-unknown", "wirer")
    for token in (gateway.issue("talker", "talk"), gateway.issue("one", "run", run="all-bug")):
        for path, body in {"/resume-all": {}, "/page/messages": {"type": "resume_all", "id": "1"}}.items():
            assert gateway.client(token).post(path, json=body).status_code == 403
    assert refusal(http.post("/resume-all", json={"agents": "broken"})) == (422, "invalid_request")
    page = gateway.client(gateway.token)  # its routes are not in the OpenAPI document
    for invalid in ({"type": "resume_all", "agents": "broken"}, {"type": "resume"}):
        assert refusal(page.post("/page/messages", json={"id": "1", **invalid})) == (422, "invalid_request")
    report = page.post("/page/messages", json={"type": "resume_all", "id": "1", "agent": "wirer"}).json()["report"]
    assert ("all-unknown" in report, "all-bug" in report) == (True, False)
    skipped = http.post("/resume-all", json={"agent": "wirer"}).json()["skipped"]
    assert ("all-unknown", "halt") in [(each["run"], each["reason"]) for each in skipped]
    resumed = http.post("/resume-all", json={"agent": "broken", "reason": "error"}).json()["resumed"]
    assert "all-bug" in [each["run"] for each in resumed]
    settled(http, "all-bug")
    assert api_agents.attempts["all-bug"] == [1, 1]
