"""The check of a `FunctionAgent` whose tools and memory are inside another library's objects."""

from contextlib import closing

import openai
import pytest
from support.deadlines import DEADLINE
from support.providers.script import Answer, Call
from support.providers.server import ModelServer

from agentbook import FunctionAgent, journaled_tools


class Loop:
    """Stands for a library's agent. Its model looks up an order, refunds it, and answers with both results."""

    def __init__(self, server, lookup, *, remembers=False):
        self.remembers = remembers
        self.client = openai.OpenAI(base_url=server.environment["OPENAI_BASE_URL"], api_key="test")
        self.refunds = []
        self.memory = []

        def refund() -> str:
            self.refunds.append(42)
            return "paid"

        self.tools = dict(
            zip(["lookup", "refund"], journaled_tools([lookup, refund], read_only=["lookup"]), strict=True)
        )

    def ask(self, message):
        offered = [{"type": "function", "function": {"name": name}} for name in self.tools]
        if not self.remembers:
            self.memory.clear()
        self.memory.append({"role": "user", "content": message})
        while True:
            response = self.client.chat.completions.create(model="small", messages=self.memory, tools=offered)
            reply = response.choices[0].message
            self.memory.append(reply.model_dump(exclude_none=True))
            if not reply.tool_calls:
                return reply.content
            (call,) = reply.tool_calls
            self.memory.append({"role": "tool", "tool_call_id": call.id, "content": self.tools[call.function.name]()})


def respond(path, body):
    results = [message["content"] for message in body["messages"] if message["role"] == "tool"]
    if len(results) < 2:
        return Answer(calls=(Call(["lookup", "refund"][len(results)], {}, f"call_{len(results)}"),))
    return Answer(", ".join(results))


@pytest.fixture
def server():
    with closing(ModelServer(respond)) as server:
        yield server


def lookup() -> str:
    return "found"


def answer(book, loop):
    agent = FunctionAgent(lambda message: loop.ask(message), name="clerk")
    run = book.start(agent, "Refund it.", cell="ask")
    return run.wait(DEADLINE), run.id


def test_a_memory_that_outlives_the_function_starts_a_try_and_repeats_no_effect(book, server):
    loop = Loop(server, lookup, remembers=True)
    with loop.client:
        assert [answer(book, loop)[1] for _ in range(2)] == ["ask", "ask--try2"]
    assert loop.refunds == [42]


def test_an_edited_read_starts_one_try_although_an_effect_has_followed_it(book, server):
    def answer_with(result):
        module = {"__name__": __name__}
        exec(f"def lookup() -> str: return {result!r}", module)
        loop = Loop(server, module["lookup"])
        with loop.client:
            return *answer(book, loop), loop.refunds

    assert answer_with("found") == ("found, paid", "ask", [42])
    for _ in range(2):
        assert answer_with("fixed") == ("fixed, paid", "ask--try2", [])
