"""Agents that are started by name, and the documented JavaScript worker as users run it."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from support.deadlines import DEADLINE, NEVER
from support.gateways import serving
from support.prerequisites import require_node
from support.processes import wait_until

import agentbook
from agentbook import Agent, ScriptedModel
from agentbook.base.errors import RunHalted, UsageError
from agentbook.base.settings import Settings
from agentbook.testing import audit

FOLDER = Path(agentbook.__file__).parent / "gateway"
OTHERS = """
let asked = 0, paid = 0;
const run = async () => { throw new DOMException("the bank is silent", "TimeoutError"); };
const lost = Object.assign(new Error("other side closed"), { code: "UND_ERR_SOCKET" });
const errors = {
  wrapped: new Error("payment failed", { cause: new TypeError("terminated", { cause: lost }) }),
  raced: new AggregateError([new Error("declined"), lost]),
  proxied: Object.assign(new Error("bad gateway"), { status: 502 }),
  ...Object.fromEntries([504, 520, 524, 599].map((status) => [`http${status}`, { response: { status } }])),
  killed: Object.assign(new Error("Command failed: curl"), { killed: true, signal: "SIGTERM" }),
  declined: new Error("payment failed", { cause: Object.assign(new Error("no funds"), { status: 402 }) }),
};
const answers = {
  typo: { run: async () => undefined.id },
  rejected: { run: () => Promise.reject(Object.assign(new Error("no funds"), { status: 402 })) },
  declared: { run: async () => undefined.id, failed_on: (error) => error instanceof TypeError },
};
const insisting = async ({ messages: [first, ...others] }) =>
  others.length < 4 ? { tool_calls: [{ id: `${others.length}`, name: first.content }] } : { text: "tried twice" };
const failing = Object.entries(errors).map(([name, error]) => [name, { run: () => Promise.reject(error) }]);
const calling = async ({ messages: [first, , result] }) =>
  result ? { text: JSON.stringify(result) } : { tool_calls: [{ id: "1", name: first.content }] };
const paying = async ({ messages: [, , ...results] }) => results.length
  ? { text: results.map(({ output, error }) => output ?? error.type).join() }
  : { tool_calls: ["a", "a", null].map((order, i) => ({ id: `${i}`, name: "pay", input: { order } })) };
work({ url: process.env.GATEWAY, token: process.env.TOKEN, agents: {
  echo: { model: async ({ messages }) => ({ text: messages.flatMap((each) => each.content ?? []).join() }) },
  flaky: { model: async () => { if (!asked++) throw new Error("no key"); return { text: "mended" }; } },
  keyed: { model: paying, tools: { pay: { once: ({ order }) => order, run: async () => ++paid } } },
  insisting: { model: insisting, tools: answers },
  client: { model: calling, tools: Object.fromEntries(failing) },
  bank: { model: calling, tools: { pay: { run }, wire: { run, on_unknown: "halt" }, find: { run, replay: "safe" } } },
} });
"""


@pytest.fixture(scope="module")
def gateway(server):
    """With an ack wait longer than any test waits: a task that is taken and forgotten does not come again."""
    namespace = f"t{os.urandom(4).hex()}"
    settings = Settings(dir=server.dir, durability="process", server_grace=2.0, ack_wait=NEVER, namespace=namespace)
    with agentbook.open(settings=settings) as book, serving(book) as served:
        yield served
    audit(settings)


@pytest.fixture(scope="module")
def remote(gateway, tmp_path_factory):
    """The book, with a process that runs the documented example, and some more agents."""
    require_node()
    page = (Path(__file__).parents[3] / "docs/reference/gateway.md").read_text("utf-8")
    example = re.search(r"## The bridge.*?```js\n(.*?)```", page, re.DOTALL)[1]
    folder = tmp_path_factory.mktemp("node")
    shutil.copy(FOLDER / "worker.mjs", folder)
    (folder / "billing.mjs").write_text(OTHERS + example, "utf-8")
    env = os.environ | {"GATEWAY": gateway.url, "TOKEN": gateway.issue("node", "work")}
    with subprocess.Popen(["node", "billing.mjs"], cwd=folder, env=env) as process:
        try:
            wait_until(lambda: {"billing", "bank", "client", "keyed"} <= set(gateway.book.agents()))
            yield gateway.book
        finally:
            process.kill()


def test_the_documented_worker_has_approvals_a_chat_and_costs(remote):
    run = remote.start("billing", "Refund order 42")
    run.approve(run.pending(DEADLINE)[0].subject)
    assert run.wait() == "Refunded order 42."
    assert "Refunded order 42." in run.chat._repr_mimebundle_()["text/plain"]
    assert "24" in run.costs()._repr_mimebundle_()["text/plain"].split()
    assert not remote.start("billing", "Refund order 42", run_id=run.id).is_new


def test_the_documented_worker_refunds_once_when_it_is_steered(remote):
    run = remote.start("billing", "Refund order 42")
    (asked,) = run.pending(DEADLINE)
    run.steer("Only half of it")
    run.approve(asked.subject)
    assert run.wait(until="pause") == "Refunded order 42."


def test_conversation_with_a_remote_agent_continues(remote):
    run = remote.start("echo", "one", conversation=True)
    assert run.wait() == "one"
    run.follow_up("two")
    assert run.wait() == "one,two"


def test_an_error_in_a_remote_worker_halts_its_run_until_it_is_resumed(remote):
    run = remote.start("flaky", "hi")
    with pytest.raises(RunHalted, match="no key"):
        run.wait()
    run.resume()
    assert run.wait() == "mended"


def test_a_time_out_leaves_an_unsafe_call_in_doubt(remote):
    pay, find, wire = (remote.start("bank", tool) for tool in ("pay", "find", "wire"))
    assert '"interrupted"' in pay.wait()
    assert '"error"' in find.wait()
    with pytest.raises(RunHalted) as halted:
        wire.wait()
    wire.resolve(halted.value.halt.subject, value="wired")
    assert "wired" in wire.wait()


@pytest.mark.parametrize(
    "tool", ["wrapped", "raced", "proxied", "http504", "http520", "http524", "http599", "killed", "declined"]
)
def test_a_lost_connection_anywhere_in_an_errors_chain_leaves_the_outcome_unknown(remote, tool):
    assert ('"interrupted"' in remote.start("client", tool).wait()) == (tool != "declined")


@pytest.mark.rule("an-error-repeats-no-effect")
@pytest.mark.parametrize(
    ("tool", "status"), [("typo", "waiting"), ("rejected", "completed"), ("declared", "completed")]
)
def test_a_model_repeats_a_call_unasked_only_after_a_known_failure(remote, tool, status):
    run = remote.start("insisting", tool)
    wait_until(lambda: run.status in ("waiting", "completed"))
    assert run.status == status


def test_poll_for_several_agents_releases_extra_tasks(gateway):
    def poll(wait):
        return gateway.http.post(f"/tasks/poll?wait={wait}", json={"agents": ["a", "b", "c"]})

    poll("0s")
    runs = {gateway.book.start(agent).id for agent in "abcabc"}
    answers = [poll("50s") for _ in runs]
    assert {each.json()["run"] for each in answers if each.status_code == 200} == runs


def test_a_worker_whose_gateway_has_stopped_is_not_shown_as_dead(gateway):
    with agentbook.open(settings=gateway.book.settings) as book, serving(book) as first:
        http = first.client(gateway.token)
        http.post("/tasks/poll", json={"agents": ["moving"]})
        run = gateway.book.start("moving")
        task = "/tasks/" + http.post("/tasks/poll?wait=50s", json={"agents": ["moving"]}).json()["id"]
        http.put(f"{task}/calls/0/tools", json=[{"name": "pay"}])
    gateway.http.put(f"{task}/calls/0/result", json={"output": "paid"})
    gateway.http.post(f"{task}/complete", json={"output": "done"})
    assert run.wait() == "done"
    assert [record.kind for record in run.journal()].count("claim") == 2
    assert "fence" not in str(run.timeline)


def test_a_run_of_a_python_object_does_not_go_to_a_remote_worker(remote):
    ours = Agent("echo", model=ScriptedModel(["from Python"]))
    assert {remote.start(ours, "hi").wait() for _ in range(2)} == {"from Python"}
    assert {remote.start("echo", "hi").wait() for _ in range(2)} == {"hi"}
    remote.unregister(ours)


def test_name_starts_the_registered_agent(book):
    book.register(agent := Agent("greeter", model=ScriptedModel(["Hello."])))
    assert book.agents() == {"greeter": "agent"}
    assert book.start("greeter", "hi").wait() == "Hello."
    book.unregister(agent)
    with pytest.raises(UsageError, match="Unknown agent 'greeter'"):
        book.start("greeter", "hi")


def test_a_tool_with_a_key_runs_once(remote):
    assert [remote.start("keyed", "Pay.").wait() for _ in range(2)] == ["1,1,ConfigError"] * 2
