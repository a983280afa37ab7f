"""A model asks for a call, and the loop does not make it: a guard refuses it, or it marks the end of the loop."""

import json
from contextlib import closing, suppress

import httpx2
import pytest
from support.deadlines import DEADLINE
from support.providers.script import Answer, Call
from support.providers.server import ModelServer

from agentbook import FunctionAgent, RunHalted, journaled, journaled_tools

pytestmark = pytest.mark.filterwarnings("ignore::agentbook.AgentbookWarning")

QUESTION = {"role": "user", "content": "Go."}


class GraphInterrupt(Exception):
    """Has the name of the exception that LangGraph's ``interrupt()`` raises."""


def respond(_, body):
    last = body["messages"][-1]
    return Answer(last["content"]) if last["role"] == "tool" else Answer(calls=(Call("finish", {}, "call_1"),))


@pytest.fixture
def ask():
    def ask(*messages):
        body = {"model": "m", "messages": messages, "tools": [{"type": "function", "function": {"name": "finish"}}]}
        return client.post("/v1/chat/completions", json=body).json()["choices"][0]["message"]

    with closing(ModelServer(respond)) as server, httpx2.Client(base_url=server.url) as client:
        yield ask


@pytest.mark.rule("a-recorded-effect-is-not-refused")
@pytest.mark.parametrize("guard", ["tells the model", "answers itself", "has cached the result"])
def test_a_guard_cannot_refuse_a_recorded_effect(book, ask, guard):
    paid = []
    guards = [guard]

    def finish():
        paid.append(42)
        return {"paid": True}

    def support(_):
        reply = ask(QUESTION)
        if not paid:
            wrapped()
            raise OSError("the disk is full")
        if guards == ["answers itself"]:
            return "refused"
        result = {"tells the model": "refused"}.get(guard, {"paid": True}) if guards else wrapped()
        return ask(QUESTION, reply, {"role": "tool", "tool_call_id": "call_1", "content": json.dumps(result)})[
            "content"
        ]

    [wrapped] = journaled_tools([finish])
    run = book.start(FunctionAgent(support), "")
    with pytest.raises(RunHalted, match="disk"):
        run.wait(DEADLINE)
    run.resume()
    if guard != "has cached the result":
        with pytest.raises(RunHalted, match=r"finish\(\).* is recorded"):
            run.wait(DEADLINE)
        guards.clear()
        run.resume()
    assert (run.wait(DEADLINE), paid) == ('{"paid": true}', [42])


@pytest.mark.parametrize(
    ("read_only", "interrupts", "status"),
    [(["finish"], False, "completed"), (["finish"], True, "waiting"), ([], False, "waiting")],
)
def test_a_block_finishes_at_its_last_call_unless_the_loop_may_yet_make_it(book, ask, read_only, interrupts, status):
    def finish():
        raise GraphInterrupt

    [wrapped] = journaled_tools([finish], read_only=read_only)
    with journaled("r", book=book), suppress(GraphInterrupt):
        ask(QUESTION)
        if interrupts:
            wrapped()
    assert book.get("r").status == status
