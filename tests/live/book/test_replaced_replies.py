"""A reply that a retry or "Run it again" has replaced answers no later try, check or fork."""

from collections import UserList

import openai
import pydantic_ai
import pytest
from pydantic_ai.models.function import FunctionModel
from support import planned_agents
from support.deadlines import DEADLINE
from support.library_loops import Setup, openai_loop
from support.planned_agents import logged, mail
from support.providers.script import Answer, Call
from support.providers.server import ModelServer

from agentbook import Agent, FunctionAgent, RunHalted, ToolCall, UsageError, journaled_tools, tool
from agentbook.base.ids import CELL_REQUEST
from agentbook.base.wrappers import wrap_foreign
from agentbook.book.starting import Starter

replies = UserList[str]()  # a change of a plain list would be an edit of the model
"""What the model says next, whatever it is asked: a text, or a call such as ``mail a``."""


def next_reply():
    text = replies.pop(0)
    return Answer(calls=(Call("mail", {"text": text[5:]}),)) if text.startswith("mail ") else Answer(text)


@pytest.fixture
def book(new_book):
    planned_agents.reset()
    replies.clear()
    return new_book()


@pytest.fixture
def url():
    server = ModelServer(lambda path, body: next_reply(), keeps_alive=False)
    yield server.url
    server.close()


async def own_model(request):
    reply = next_reply()
    return [ToolCall(call.name, call.input) for call in reply.calls] or reply.text


def pydantic_model(messages, info):
    reply = next_reply()
    calls = [pydantic_ai.ToolCallPart(call.name, call.input) for call in reply.calls]
    answer = pydantic_ai.ToolCallPart("final_result", {"response": reply.text})
    return pydantic_ai.ModelResponse(calls or [answer])


@pytest.fixture(params=["Agent", "Pydantic AI", "FunctionAgent"])
def counter(request, url):
    """An agent that halts at the first answer that is no number."""

    def count(message, history):
        return int(openai_loop(message, Setup(journaled_tools([mail]), url), history))

    if request.param == "Agent":
        return Agent("counter", model=own_model, tools=[tool(replay="unsafe")(mail)], output=int, output_retries=0)
    if request.param == "Pydantic AI":
        return pydantic_ai.Agent(
            FunctionModel(pydantic_model), name="counter", tools=[mail], output_type=int, retries=0
        )
    return FunctionAgent(count, name="counter")


def start(book, agent, **options):
    return book.start(agent, "How many?", cell="count", **options)


def again(run, agent, position):
    return run.book.get(Starter(run.book.core).start_again(run.id, wrap_foreign(agent), position))


def requests_of(run):
    return [call.position for call in run.calls() if call.kind == "model"]


def retry_after_halt(run):
    with pytest.raises(RunHalted):
        run.wait()
    run.retry()
    return run.wait()


def test_a_check_a_try_and_a_fork_reuse_the_replies_with_which_the_run_continued(book, counter):
    replies[:] = ["many", "mail a", "some", "3"]
    first = start(book, counter)
    with pytest.raises(RunHalted):
        retry_after_halt(first)
    assert retry_after_halt(first) == 3

    assert start(book, counter).id == first.id
    assert [start(book, counter, reread=True).wait() for _ in range(2)] == [3, 3]
    replies[:] = ["4"]
    assert first.fork(at="2.0·2").wait() == 4
    assert logged("mail") == ["mail a"]


def test_a_reused_reply_that_a_later_try_has_overcome_is_not_reused_again(book, counter):
    replies[:] = ["many", "3"]
    with pytest.raises(RunHalted):
        start(book, counter).wait()
    book.get("count").cancel()

    assert retry_after_halt(start(book, counter, reread=True)) == 3

    assert [start(book, counter, reread=True).wait() for _ in range(2)] == [3, 3]


@pytest.mark.parametrize("counter", ["Agent", "Pydantic AI"], indirect=True)
def test_a_steer_that_has_overcome_a_reply_is_sent_again(book, counter):
    replies[:] = ["many", "3"]
    first = start(book, counter)
    with pytest.raises(RunHalted):
        first.wait()
    first.steer("In digits.")
    assert retry_after_halt(first) == 3

    assert start(book, counter, reread=True).wait() == 3


def test_a_retry_also_discards_what_a_delegate_has_answered(book):
    expert = pydantic_ai.Agent(FunctionModel(pydantic_model), name="expert", output_type=int)

    async def ask(text: str) -> int:
        number = (await expert.run(text)).output
        if number < 0:
            raise pydantic_ai.ModelRetry("It is negative.")
        return number

    delegate = pydantic_ai.Tool(ask, name="mail", durable=False, metadata={"agentbook": {"read_only": True}})
    lead = pydantic_ai.Agent(FunctionModel(pydantic_model), name="lead", tools=[delegate], output_type=int, retries=0)
    replies[:] = ["mail a", "-1", "mail a", "3", "3"]
    assert retry_after_halt(start(book, lead)) == 3

    assert start(book, lead, reread=True).wait() == 3


def test_a_try_passes_the_empty_replies_that_a_resume_has_overcome(book):
    replies[:] = ["", "Three."]
    agent = Agent("counter", model=own_model, output_retries=0)
    first = start(book, agent)
    with pytest.raises(RunHalted, match="empty reply"):
        first.wait()
    first.resume()
    first.wait()

    assert start(book, agent, reread=True).wait() == "Three."


@pytest.mark.rule("a-try-repeats-no-effect")
def test_run_it_again_sends_one_request_whose_reply_later_tries_keep(book, counter):
    replies[:] = ["mail a", "1", "2", "3"]
    first = start(book, counter)
    assert first.wait() == 1

    second = again(first, counter, "2.0")
    assert second.wait() == 2
    third = again(second, counter, "2.0")
    assert third.wait() == 3

    assert start(book, counter).id == third.id
    assert start(book, counter, reread=True).wait() == 3
    replies[:] = ["mail b"]
    changed = again(book.get("count--try4"), counter, "1.0")
    assert 'An earlier try has already called mail(text="a")' in changed.pending(DEADLINE)[0].prompt
    assert logged("mail") == ["mail a"]


def test_run_it_again_in_a_follow_up_copies_the_answer_that_a_retry_has_given(book, counter):
    replies[:] = ["many", "1", "2", "3"]
    first = start(book, counter, conversation=True)
    retry_after_halt(first)
    first.follow_up("And now?", request_id=f"{CELL_REQUEST}now")
    assert first.wait() == 2
    with pytest.raises(UsageError, match="a retry has replaced it"):
        again(first, counter, "1.0")

    assert again(first, counter, requests_of(first)[-1]).wait() == 3


def test_a_vote_keeps_one_reply_for_each_request_in_its_place(book, url):
    def vote(message):
        return [openai_loop(message, Setup([], url)) for _ in range(3)]

    voter = FunctionAgent(vote)
    replies[:] = ["a", "b", "c", "d"]
    first = start(book, voter)
    first.wait()

    assert again(first, voter, "2.0").wait() == ["a", "d", "c"]
    assert start(book, voter, reread=True).wait() == ["a", "d", "c"]


def test_a_request_with_remote_tools_cannot_be_run_again(book, url):
    def pay(message):
        bank = {"type": "mcp", "server_label": "bank", "server_url": "http://localhost"}
        with Setup([], url).client(openai.OpenAI) as client:
            return client.responses.create(
                model="gpt-5", input=[{"role": "user", "content": message}], tools=[bank]
            ).output_text

    payer = FunctionAgent(pay)
    replies[:] = ["Paid."]
    first = start(book, payer)
    first.wait()

    with pytest.raises(UsageError, match="remote tools, whose effects would be repeated"):
        again(first, payer, "1.0")
