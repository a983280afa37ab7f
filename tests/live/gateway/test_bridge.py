"""The bridge, request by request, as a remote worker uses it. Real workers are killed in crash/test_bridge.py."""

import itertools
import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta

import httpx2
import pytest
from support.deadlines import DEADLINE, NEVER
from support.gateways import serving
from support.nats_servers import deadlines_expire
from support.processes import wait_until

import agentbook
from agentbook.base import codec
from agentbook.base.errors import JournalError, LimitReached, RunFailed, RunHalted
from agentbook.base.settings import Settings
from agentbook.durable.calls.gate import Halt, Use
from agentbook.durable.runs.storage import note_remote_agent
from agentbook.jetstream.client.streams import JOURNAL, TASKS
from agentbook.testing import audit

ASK = {"request": {"messages": [{"role": "user", "content": "refund order 42"}]}}
REPLY = {"output": {"text": "at once", "usage": {"input_tokens": 7, "output_tokens": 3}}}
FIND = {"name": "find", "input": {"order": 42}, "replay": "safe"}
PAY = {"name": "pay", "input": {"order": 42}, "replay": "unsafe"}
ERROR = {"type": "Error", "message": "the bank says no"}
REQUESTS = [
    ("PUT", "calls/0/model", ASK),
    ("PUT", "calls/0/tools", [PAY]),
    ("PUT", "calls/0/partial/0", {"output": "late"}),
    ("PUT", "calls/0/result", {"output": "late"}),
    ("POST", "inputs", {"mode": "steer", "n": 0}),
    ("POST", "heartbeat", {}),
    ("GET", "journal", None),
    ("PUT", "journal/1", {"kind": "tool.intent", "position": 0, **PAY}),
    ("POST", "complete", {"output": "late"}),
    ("POST", "continue", {"state": "late"}),
    ("POST", "fail", {"error": {"type": "Error", "message": "late"}}),
    ("POST", "pause", {"delay": 77}),
]
"""All requests that a worker can make under its claim."""

numbers = itertools.count()


@contextmanager
def served(settings):
    with agentbook.open(settings=settings) as book, serving(book) as gateway:
        yield gateway


@pytest.fixture(scope="module")
def gateway(server):
    """A gateway whose tasks are never redelivered, however slow the machine is."""
    namespace = f"t{os.urandom(4).hex()}"
    settings = Settings(dir=server.dir, durability="process", server_grace=2.0, ack_wait=NEVER, namespace=namespace)
    with served(settings) as first:
        yield first
    audit(settings)


@pytest.fixture(scope="module")
def second(gateway):
    """Another gateway of the same book, which knows nothing of the first one's tasks."""
    with served(gateway.book.settings) as other:
        yield other


class Worker:
    """A client for an agent of its own.

    It takes the first answer to each request of a task for lost and asks again, at its gateways in turn.
    """

    def __init__(self, *gateways):
        self.book, self.agent = gateways[0].book, f"agent{next(numbers)}"
        token = gateways[0].issue(self.agent, "work", agents=[self.agent])
        self.clients = [each.client(token) for each in gateways]

    def poll(self, wait, **more):
        return self.clients[0].post(f"/tasks/poll?wait={wait}", json={"agents": [self.agent]}, **more)

    def start(self, **more):
        # As a first poll does, which takes a tenth of a second.
        self.book.core.call(note_remote_agent, self.agent)
        self.run = self.book.start(self.agent, "refund order 42", **more)
        return self.take()

    def take(self):
        answer = self.poll("50s")
        assert answer.status_code == 200, answer.text
        return Task(self.clients, answer.json())

    def take_over(self):
        self.run.resume(force=True)
        return self.take()

    def kinds(self):
        return [record.kind for record in self.run.journal() if record.kind != "claim"]


class Task(dict):
    """A polled task. A request returns the response body, 204, or the status and code of the error."""

    def __init__(self, clients, told):
        super().__init__(told)
        self.clients = clients

    def once(self, method, path, body=None, at=0):
        answer = self.clients[at].request(method, f"/tasks/{self['id']}/{path}", json=body)
        if answer.is_success:
            return answer.json() if answer.status_code == 200 else answer.status_code
        assert answer.headers["content-type"] == "application/problem+json"
        return answer.status_code, answer.json()["code"]

    def twice(self, method, path, body):
        lost = self.once(method, path, body)
        assert self.once(method, path, body, at=-1) == lost
        return lost

    def put(self, path, body):
        return self.twice("PUT", path, body)

    def post(self, path, **body):
        return self.twice("POST", path, body)

    def assert_all_refused(self, *refusal):
        answers = {request[1]: self.once(*request, at=-1) for request in REQUESTS}
        assert answers == dict.fromkeys(answers, refusal)


@pytest.fixture
def alone(gateway):
    return Worker(gateway)


@pytest.fixture(params=["one gateway", "two gateways"])
def worker(request, gateway, second):
    return Worker(gateway) if request.param == "one gateway" else Worker(gateway, second)


def test_an_agent_can_be_started_from_its_first_poll_on(gateway, alone):
    assert alone.poll("0s").status_code == 204
    unknown = gateway.http.post("/runs", json={"run_id": "named", "agent": "nobody", "input": 1})
    assert unknown.status_code == 404
    assert alone.agent in unknown.text
    assert gateway.http.post("/runs", json={"run_id": "named", "agent": alone.agent, "input": [1]}).status_code == 201
    told = {"run": "named", "step": "agent", "iteration": 0, "attempt": 1, "input": [1], "state": None, "woken": None}
    task = alone.take()
    assert {name: task[name] for name in told} == told
    assert alone.poll("0s").status_code == 204


def test_a_poll_whose_consumer_is_deleted_ends_empty_and_the_next_recreates_it(gateway, alone):
    service = gateway.book.core.service
    connection = gateway.book.core.connection
    durable = f"w-{alone.agent}"
    consumer = f"{connection.names.stream(TASKS)}.{connection.names.stream(durable)}"
    with ThreadPoolExecutor() as threads:
        poll = threads.submit(alone.poll, "50s")
        wait_until(lambda: service.call(connection.fetching, TASKS, durable))
        service.call(connection.api.call, f"CONSUMER.DELETE.{consumer}")
        assert poll.result().status_code == 204
    assert alone.start()["run"] == alone.run.id


def test_a_poll_whose_caller_has_hung_up_keeps_no_task(alone):
    with pytest.raises(httpx2.TimeoutException):
        alone.poll("50s", timeout=0.2)
    assert alone.start()["run"] == alone.run.id


@pytest.mark.parametrize("first", [REQUESTS[0], REQUESTS[4], REQUESTS[6]], ids=lambda request: request[1])
def test_the_first_call_input_or_journal_request_claims(alone, first):
    task = alone.start()
    assert task.post("heartbeat") == 204
    assert task.once("GET", "checkpoint")["source"] == "none"
    assert alone.run.journal() == []
    task.twice(*first)
    assert [record.kind for record in alone.run.journal()] == ["claim"]


def test_each_request_of_a_turn_is_recorded_once_and_the_next_turn_has_its_state(worker):
    task = worker.start()
    assert task.put("calls/0/model", ASK) == {"do": "run"}
    assert task.put("calls/0/result", REPLY) == 204
    told = task.put("calls/1/tools", [FIND, PAY, PAY])
    assert [each["do"] for each in told] == ["run"] * 3
    assert len({each["key"] for each in told}) == 3
    assert task.put("calls/2/partial/0", {"output": "sent"}) == 204
    for n in (3, 1, 2):
        assert task.put(f"calls/{n}/result", {"output": n}) == 204
    assert task.post("continue", state={"paid": True}) == 204
    assert worker.kinds() == ["model", *["tool.intent"] * 3, "tool.partial", *["tool.result"] * 3, "commit"]
    assert [(r.position, r.output) for r in worker.run.journal() if r.kind == "tool.result"] == [(3, 3), (1, 1), (2, 2)]
    if len(worker.clients) == 1:  # another gateway does not know the request whose result it records
        assert worker.run.calls()[0].request.body == ASK["request"]

    task = worker.take()
    assert (task["iteration"], task["state"]) == (1, {"paid": True})
    commit = worker.run.journal()[-1]
    assert task.once("GET", "checkpoint") == {"state": {"paid": True}, "source": "journal", "seq": commit.seq}
    assert task.post("complete", output="done") == 204
    assert worker.run.wait() == "done"
    assert task.post("complete", output="done") == 204


@pytest.mark.rule("a-fork-survives-crashes")
def test_a_request_that_is_repeated_late_does_not_end_the_next_turn(worker):
    first = worker.start()
    assert first.once("POST", "continue", {"state": 1}) == 204
    second = worker.take()
    assert first.once("POST", "continue", {"state": 1}, at=-1) == 204
    assert first.once("PUT", "calls/0/tools", [PAY], at=-1) == (410, "committed")
    assert worker.kinds() == ["commit"]
    assert second.post("complete", output="done") == 204
    assert worker.run.wait() == "done"


@pytest.mark.parametrize(
    ("kind", "message", "is_unknown"),
    [
        ("ReadTimeout", "no answer", True),
        ("ETIMEDOUT", "no answer", True),
        ("Error", "read: connection reset by peer", True),
        ("ConnectionRefusedError", "no answer", False),
    ],
)
def test_a_reported_timeout_leaves_the_outcome_of_an_unsafe_call_unknown(alone, kind, message, is_unknown):
    task = alone.start()
    task.put("calls/0/tools", [PAY, FIND])
    for n in (0, 1):
        assert task.put(f"calls/{n}/result", {"error": {"type": kind, "message": message}}) == 204
    results = [record for record in alone.run.journal() if record.kind == "tool.result"]
    assert [record.interrupted is not None for record in results] == [is_unknown, False]


@pytest.mark.rule("no-credential-in-an-error")
def test_the_errors_of_a_remote_worker_have_no_credential(alone):
    message = "No answer from https://bank.example/?api_key=made-up-5c1d9e07"
    error = {"type": "TimeoutError", "message": message}
    task = alone.start()
    task.put("calls/0/tools", [PAY, FIND, PAY | {"name": "send"}])
    for n, result in enumerate([{"error": error}, {"error": error}, {"interrupted": {"cause": message}}]):
        assert task.put(f"calls/{n}/result", result) == 204
    task.post("pause", error=error)
    assert "made-up" not in str(alone.run.journal())


def test_the_calls_of_a_remote_worker_pass_the_gate(alone, intercept):
    task = alone.start()
    intercept("model", Use(REPLY["output"]))
    for _ in range(2):
        told = task.once("PUT", "calls/0/model", ASK)
        assert (told["do"], told["result"]["output"]["text"]) == ("use", "at once")
    intercept("pay", Use("supplied"))
    found, paid = task.put("calls/1/tools", [FIND, PAY])
    assert (found["do"], paid["do"], paid["result"]["output"]) == ("run", "use", "supplied")
    assert task.put("calls/1/result", {"output": 1}) == 204
    intercept("pay", Halt(JournalError("not this one")))
    task.once("PUT", "calls/3/tools", [PAY])
    with pytest.raises(RunHalted, match="not this one"):
        alone.run.wait()
    assert alone.kinds().count("tool.intent") == 2


def test_requests_that_meet_their_own_repeats_are_recorded_once(worker):
    task = worker.start()

    def answered(request, at):
        while (answer := task.once(*request, at=at)) == (503, "unavailable"):
            pass
        return answer

    with ThreadPoolExecutor(4) as pool:
        for request in (*REQUESTS[1:4], ("POST", "complete", {"output": "done"})):
            first, *others = pool.map(answered, [request] * 4, [0, -1, 0, -1])
            assert others == [first] * 3
    assert worker.run.wait() == "done"
    assert worker.kinds() == ["tool.intent", "tool.partial", "tool.result", "commit"]


def test_a_request_that_arrives_after_later_ones_changes_nothing(worker):
    task = worker.start()
    requests = [
        ("POST", "inputs", {"mode": "steer", "n": 0}),
        ("PUT", "calls/0/model", ASK),
        ("PUT", "calls/0/result", REPLY),
        ("PUT", "calls/1/tools", [PAY]),
        ("PUT", "calls/1/partial/0", {"output": "sent"}),
        ("PUT", "calls/1/result", {"output": "paid"}),
    ]
    for request in requests:
        task.once(*request)
    task.once("PUT", "calls/2/tools", [PAY])
    worker.run.steer("too late for call 0")
    before = worker.kinds()
    for request in requests:
        task.once(*request, at=-1)
    assert worker.kinds() == before
    assert task.put("calls/2/result", {"output": "paid too"}) == 204
    assert [r.output for r in worker.run.journal() if r.kind == "tool.result"] == ["paid", "paid too"]


def test_changing_gateways_is_no_restart(gateway, second):
    worker = Worker(gateway, second)
    task = worker.start()
    for _ in range(gateway.book.settings.restart_limit):
        assert task.put("calls/0/model", ASK) == {"do": "run"}
        assert task.post("heartbeat") == 204
    assert task.put("calls/0/result", REPLY) == 204
    assert worker.kinds() == ["model"]


def test_another_clients_open_call_is_not_adopted_at_the_next_gateway(gateway, second):
    worker = Worker(gateway, second)
    worker.start().put("calls/0/tools", [PAY])
    task = worker.take_over()
    task.once("GET", "journal")
    assert [each["do"] for each in task.once("PUT", "calls/0/tools", [PAY], at=1)] == ["use"]


def test_replay_mismatch_halts_the_run(worker):
    first = worker.start()
    first.put("calls/0/tools", [PAY])
    first.put("calls/0/result", {"output": "paid"})
    assert worker.take_over().put("calls/0/tools", [PAY | {"input": {"order": 43}}]) == (409, "waiting")
    with pytest.raises(RunHalted, match="43"):
        worker.run.wait()


def test_another_call_under_the_number_of_an_open_one_is_not_run(worker):
    task = worker.start()
    task.put("calls/0/tools", [FIND])
    assert task.once("PUT", "calls/0/tools", [PAY], at=-1)[0] == 409


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("calls/5/tools", [PAY]),
        ("calls/1/model", ASK),
        ("calls/1/result", {"output": "unasked"}),
        ("calls/0/partial/1", {"output": "a gap"}),
    ],
)
def test_a_request_out_of_order_is_refused(worker, path, body):
    task = worker.start()
    task.put("calls/0/tools", [FIND])
    assert task.put(path, body) == (409, "out_of_order")
    assert worker.kinds() == ["tool.intent"]


def test_a_turn_does_not_complete_over_an_open_call(worker):
    task = worker.start()
    task.put("calls/0/tools", [PAY])
    assert task.post("complete", output="early") == (409, "out_of_order")


@pytest.mark.parametrize("approved", [True, False])
def test_a_call_that_needs_approval_waits_for_it(worker, approved):
    calls = [PAY | {"approve": True}]
    assert worker.start().put("calls/0/tools", calls) == (409, "waiting")
    (question,) = worker.run.pending(DEADLINE)
    (worker.run.approve if approved else worker.run.deny)(question.subject)
    (told,) = worker.take().put("calls/0/tools", calls)
    assert (told["do"], told.get("why")) == (("run", None) if approved else ("use", "denied"))
    assert worker.take_over().put("calls/0/tools", calls)[0]["why"] == ("interrupted" if approved else "denied")


@pytest.mark.parametrize("happened", [True, False])
def test_halted_call_resumes_according_to_its_resolution(worker, happened):
    calls = [PAY | {"on_unknown": "halt"}]
    (first,) = worker.start().put("calls/0/tools", calls)
    assert worker.take_over().put("calls/0/tools", calls) == (409, "waiting")
    with pytest.raises(RunHalted) as halted:
        worker.run.wait()
    worker.run.resolve(halted.value.halt.subject, **({"value": "paid"} if happened else {"did_not_happen": True}))
    (told,) = worker.take().put("calls/0/tools", calls)
    assert told == ({"do": "use", "why": "resolved", "result": {"output": "paid"}} if happened else first)
    if not happened:
        assert worker.take_over().put("calls/0/tools", calls) == (409, "waiting")


@pytest.mark.parametrize("on_unknown", ["ask", "refuse"])
def test_a_remote_worker_cannot_repeat_a_call_whose_outcome_is_unknown(worker, on_unknown):
    calls = [PAY | {"on_unknown": on_unknown}]
    worker.start().put("calls/0/tools", calls)
    task = worker.take_over()
    assert task.put("calls/0/tools", calls)[0]["why"] == "interrupted"
    if on_unknown == "refuse":
        assert task.put("calls/1/tools", calls)[0]["why"] == "denied"
        return
    assert task.put("calls/1/tools", calls) == (409, "waiting")
    (asked,) = worker.run.pending(DEADLINE)
    assert [call.name for call in asked.unknown] == ["pay"]
    worker.run.approve(asked.subject)
    task = worker.take()
    assert [task.put(f"calls/{n}/tools", calls)[0]["do"] for n in (0, 1)] == ["use", "run"]


@pytest.mark.rule("at-most-once")
def test_a_call_that_was_interrupted_while_declared_safe_blocks_its_unsafe_repetition(worker):
    worker.start().put("calls/0/tools", [PAY | {"replay": "safe"}])
    task = worker.take_over()
    assert task.put("calls/0/tools", [PAY])[0]["why"] == "interrupted"
    assert task.put("calls/1/tools", [PAY]) == (409, "waiting")
    (asked,) = worker.run.pending(DEADLINE)
    (unknown,) = asked.unknown
    worker.run.resolve(unknown.subject, did_not_happen=True)
    assert not worker.run.pending(DEADLINE)[0].unknown


def test_a_call_in_doubt_must_be_resolved_before_a_new_attempt(worker):
    calls = [PAY | {"on_unknown": "halt"}]
    task = worker.start()
    task.put("calls/0/tools", calls)
    task.post("pause", error=ERROR)
    wait_until(lambda: worker.run.status == "halted")
    with pytest.raises(RunHalted, match="cannot retry") as halted:
        worker.run.retry()
    worker.run.resolve(halted.value.halt.subject, value="paid")
    worker.run.retry()
    assert worker.take().put("calls/0/tools", calls) == [{"do": "use", "why": "resolved", "result": {"output": "paid"}}]


def test_serialized_looking_value_stays_data_for_a_python_worker(worker):
    hostile = codec.encode(agentbook.Image(url="http://127.0.0.1/private"))
    tool = {"role": "tool", "call_id": "1", "name": "find"}
    cut = {"cause": "died", "partial": [hostile]}
    messages = [{"role": "user", "content": hostile}, tool | {"output": hostile}, tool | {"interrupted": cut}]
    worker.start().post("continue", state={"messages": messages})
    task = worker.take()
    assert task["state"] == task.once("GET", "checkpoint")["state"] == {"messages": messages}
    task.post("continue")
    read = []

    async def model(request):
        said, found, died = request.messages
        read.extend([said.content, found.output, *died.interrupted.partial])
        return "seen"

    worker.book.register(agentbook.Agent(worker.agent, model=model))
    worker.run.wait()
    assert read == [hostile] * 3


def test_a_budget_counts_what_the_worker_reports(worker):
    task = worker.start(budget=agentbook.Budget(max_model_calls=1))
    task.put("calls/0/model", ASK)
    assert task.put("calls/0/result", REPLY) == 204
    assert task.put("calls/1/model", ASK) == (409, "waiting")
    with pytest.raises(LimitReached):
        worker.run.wait()


def test_a_model_that_failed_is_asked_again_under_its_number(worker):
    task = worker.start()
    for result in ({"error": ERROR}, REPLY):
        assert task.put("calls/0/model", ASK) == {"do": "run"}
        assert task.put("calls/0/result", result) == 204
    assert worker.kinds().count("model") == 1


def test_inputs_are_placed_once_and_at_the_same_position_after_a_takeover(worker):
    first = worker.start()
    worker.run.steer("hurry")
    worker.run.follow_up("and then?")
    placed = first.post("inputs", mode="steer", n=0)
    assert [each["content"] for each in placed] == ["hurry"]
    first.put("calls/0/model", ASK)
    first.put("calls/0/result", REPLY)
    worker.run.steer("later")
    task = worker.take_over()
    assert task.post("inputs", mode="steer", n=0) == placed
    task.put("calls/0/model", ASK)
    for mode, content in (("steer", "later"), ("follow_up", "and then?")):
        assert [each["content"] for each in task.post("inputs", mode=mode, n=1)] == [content]
    assert worker.kinds().count("input.placed") == 3


@pytest.mark.parametrize("queued", [True, False])
def test_a_turn_that_waits_for_an_input_is_followed_by_one_that_reads_it(worker, queued):
    task = worker.start(conversation=True)
    if queued:
        worker.run.follow_up("more")
    assert task.post("continue", state=1, until_input=True, answer="so far") == 204
    if not queued:
        assert worker.run.wait() == "so far"
        assert worker.poll("0s").status_code == 204
        worker.run.follow_up("more")
    assert [each["content"] for each in worker.take().post("inputs", mode="follow_up", n=0)] == ["more"]


def test_paused_turn_is_replayed(worker):
    task = worker.start()
    task.put("calls/0/tools", [PAY])
    task.put("calls/0/result", {"output": "paid"})
    assert task.post("pause", delay=0.05) == 204
    woken = worker.take()
    assert (woken["iteration"], bool(woken["woken"])) == (0, True)
    assert woken.put("calls/0/tools", [PAY])[0]["result"] == {"output": "paid"}


@pytest.mark.parametrize("ended", [True, False])
def test_a_retry_of_a_halted_turn_does_not_pay_again(worker, ended):
    task = worker.start()
    task.put("calls/0/tools", [PAY])
    if ended:
        task.put("calls/0/result", {"output": "paid"})
    assert task.post("pause", error=ERROR) == 204
    with pytest.raises(RunHalted, match="the bank says no"):
        worker.run.wait()
    if not ended:
        with pytest.raises(RunHalted, match="cannot retry") as refused:
            worker.run.retry()
        worker.run.resolve(refused.value.halt.subject, value="paid")
    worker.run.retry()
    again = worker.take()
    assert again["attempt"] == 2
    assert again.put("calls/0/tools", [PAY])[0]["do"] == "use"


def test_a_retry_is_given_the_inputs_of_the_attempt_before(worker):
    task = worker.start()
    task.put("calls/0/model", ASK)
    task.put("calls/0/result", REPLY)
    worker.run.steer("hurry")
    placed = task.post("inputs", mode="steer", n=1)
    task.post("pause", error=ERROR)
    with pytest.raises(RunHalted):
        worker.run.wait()
    worker.run.retry()
    again = worker.take()
    assert again["inputs"] == placed != []
    assert again.post("inputs", mode="steer", n=0) == []
    again.put("calls/0/model", ASK)
    again.put("calls/0/result", REPLY)
    assert again.post("inputs", mode="steer", n=1) == []


def test_a_task_that_fails_ends_its_run(worker):
    assert worker.start().post("fail", error=ERROR) == 204
    with pytest.raises(RunFailed, match="the bank says no"):
        worker.run.wait()


def test_a_raw_record_is_stored_once_and_only_after_the_tail(worker):
    task = worker.start()
    tail = task.once("GET", "journal")["tail"]
    intent = task.put(f"journal/{tail}", {"kind": "tool.intent", "position": 0, **PAY})
    result = {"kind": "tool.result", "intent": intent["seq"], "output": "paid"}
    assert task.put(f"journal/{tail}", result) == (409, "moved_on")
    stored = task.put(f"journal/{intent['seq']}", result)
    assert task.once("GET", f"journal?from={stored['seq']}")["records"][0] == stored
    for wrong in (result, result | {"intent": tail}, {"kind": "commit", "action": "complete"}):
        assert task.put(f"journal/{stored['seq']}", wrong)[0] in (409, 422)
    assert worker.kinds() == ["tool.intent", "tool.result"]
    assert worker.take_over().put("calls/0/tools", [PAY])[0]["result"] == {"output": "paid"}


@pytest.mark.parametrize(
    "value",
    ["." * 300_000, {"$type": "os:system", "value": "id"}, {"$blob": {"name": "x"}}, "\x00<b>é😀"],
    ids=["large", "tagged", "reference", "odd"],
)
def test_a_value_comes_back_as_it_was_sent(worker, value):
    calls = [PAY | {"input": {"note": value}}]
    task = worker.start()
    task.put("calls/0/tools", calls)
    task.put("calls/0/result", {"output": value})
    task = worker.take_over()
    assert task.put("calls/0/tools", calls)[0]["result"] == {"output": value}
    assert task.post("continue", state=value) == 204
    task = worker.take()
    assert task["state"] == value
    assert task.post("complete", output=value) == 204
    assert worker.run.wait() == value


def test_heartbeat_text_reaches_observers(gateway, alone):
    task = alone.start()
    task.put("calls/0/model", ASK)

    def watch():
        with gateway.http.stream("GET", f"/runs/{alone.run.id}/events") as events:
            return any("thinking" in line for line in events.iter_lines())

    with ThreadPoolExecutor(1) as pool:
        seen = pool.submit(watch)
        try:
            wait_until(lambda: task.post("heartbeat", text="thinking ") == 204 and seen.done())
        finally:
            alone.run.cancel()
    assert seen.result()


def test_a_task_stays_by_heartbeats_and_without_them_goes_to_a_client_that_fences_the_first(settings):
    with served(settings.replace(ack_wait=1.5)) as gateway:
        worker = Worker(gateway)
        moments = [time.monotonic()]  # a heartbeat or the first call lies between any two
        first = worker.start()
        first.put("calls/0/tools", [PAY])
        moments.append(time.monotonic())
        successor = None
        while successor is None and moments[-1] < moments[1] + 2:
            assert first.post("heartbeat") == 204
            answer = worker.poll("0.1s")
            moments.append(time.monotonic())
            if answer.status_code != 204:
                successor = Task(worker.clients, answer.json())
        longest_silence = max(end - start for start, end in zip(moments, moments[2:], strict=False))
        assert successor is None or longest_silence > 1.3, "the task was redelivered although no heartbeat was late"
        successor = successor or worker.take()
        assert successor.put("calls/0/tools", [PAY])[0]["why"] == "interrupted"
        before = worker.run.journal()
        first.assert_all_refused(409, "fenced")
        assert worker.run.journal() == before


def test_a_task_of_a_cancelled_run_is_refused(worker):
    task = worker.start()
    task.once("GET", "journal")
    worker.run.cancel()
    task.assert_all_refused(409, "cancelled")


@pytest.mark.rule("at-most-once")
def test_a_result_that_arrives_after_a_cancellation_resolves_its_call(worker):
    task = worker.start()
    task.put("calls/0/tools", [PAY])
    worker.run.cancel()
    assert task.put("calls/0/result", {"output": "paid"}) == (409, "cancelled")
    wait_until(lambda: "resolution" in worker.kinds())
    assert [(each.value, each.by) for each in worker.run.journal() if each.kind == "resolution"] == [
        ("paid", "late result")
    ]


def test_a_task_that_has_committed_is_gone(worker):
    task = worker.start()
    task.post("complete", output="done")
    assert worker.run.wait() == "done"
    task.assert_all_refused(410, "committed")


def test_a_task_that_a_later_one_has_replaced_is_stale(worker):
    task = worker.start()
    worker.take_over().put("calls/0/tools", [FIND])
    task.assert_all_refused(410, "stale")


def test_a_task_of_a_purged_run_is_stale(worker):
    task = worker.start()
    worker.run.cancel()
    worker.book.purge(worker.run.id)
    task.assert_all_refused(410, "stale")


def test_a_task_is_for_the_token_that_polled_it(gateway, alone):
    task, other = alone.start(), Worker(gateway)
    assert other.clients[0].post("/tasks/poll", json={"agents": [alone.agent]}).status_code == 403
    Task(other.clients, task).assert_all_refused(404, "no_task")
    Task(alone.clients, {"id": task["id"].swapcase()}).assert_all_refused(404, "no_task")
    Task([gateway.client(gateway.issue("ada", "run"))], task).assert_all_refused(403, "forbidden")
    assert alone.run.journal() == []


def test_missing_journal_stream_returns_503(settings):
    with served(settings) as gateway:
        task, connection = Worker(gateway).start(), gateway.book.core.connection
        gateway.book.core.service.call(connection.api.once, f"STREAM.DELETE.{connection.names.stream(JOURNAL)}")
        with deadlines_expire():
            assert task.once("PUT", "calls/0/tools", [PAY]) == (503, "not_provisioned")


def keyed(worker, **options):
    return {**PAY, "once": f"pay:{worker.agent}", **options}


def verbs(instructions):
    return [instruction["do"] for instruction in instructions]


@pytest.mark.rule("one-effect-per-key")
def test_a_duplicate_waits_for_its_sibling_and_python_shares_their_key(worker):
    task = worker.start()
    calls = [keyed(worker), keyed(worker), FIND]
    assert verbs(task.put("calls/0/tools", calls)) == ["run", "wait", "run"]
    task.put("calls/0/result", {"output": "paid"})
    task.put("calls/2/result", {"output": "found"})
    assert task.put("calls/0/tools", calls)[1] == {"do": "use", "why": "duplicate", "result": {"output": "paid"}}
    assert task.post("complete") == 204

    @agentbook.workflow()
    async def in_python(run, key):
        return await run.step("pay", lambda order: "paid again", 42, once=key)

    assert worker.book.start(in_python, calls[0]["once"]).wait() == "paid"


def test_a_duplicate_sleeps_without_its_worker_and_takes_the_key_of_a_failed_call(new_book, clock):
    with serving(new_book(clock=clock, ack_wait=NEVER)) as own:
        first, second = Worker(own), Worker(own)
        calls = [keyed(first)]
        owner = first.start()
        (started,) = owner.put("calls/0/tools", calls)
        clock.advance(timedelta(minutes=5))
        assert second.start().once("PUT", "calls/0/tools", calls) == (409, "waiting")
        owner.put("calls/0/result", {"error": {**ERROR, "failed": True}})
        wait_until(lambda: second.run.status == "waiting")
        clock.advance(timedelta(minutes=2))
        assert second.take().put("calls/0/tools", calls) == [started]


@pytest.mark.rule("one-effect-per-key")
def test_the_duplicate_of_an_unknown_call_halts_after_its_siblings_have_run(gateway, worker):
    owner = Worker(gateway).start()
    owner.put("calls/0/tools", [keyed(worker)])
    owner.put("calls/0/result", {"interrupted": {"cause": "timeout"}})
    owner.post("complete")
    task = worker.start()
    calls = [keyed(worker, on_unknown="halt"), {**PAY, "name": "mail"}]
    assert verbs(task.put("calls/0/tools", calls)) == ["wait", "run"]
    task.put("calls/1/result", {"output": "sent"})
    assert task.once("PUT", "calls/0/tools", calls) == (409, "waiting")
    with pytest.raises(RunHalted) as halted:
        worker.run.wait()
    worker.run.resolve(halted.value.halt.subject, value="paid")
    assert [each["result"]["output"] for each in worker.take().put("calls/0/tools", calls)] == ["paid", "sent"]


def test_a_key_that_cannot_be_honored_is_refused(alone):
    task = alone.start()
    assert task.put("calls/0/tools", [keyed(alone, replay="safe")])[0] == 422
    assert task.put("journal/1", keyed(alone, kind="tool.intent", position=0))[0] == 422
    (instruction,) = task.put("calls/0/tools", [keyed(alone, once="pay:undefined")])
    assert "'undefined' is a missing value" in instruction["result"]["error"]["message"]
