"""Steers and follow-ups reach the loop of any library, through its requests (internals/any-library.md#steers)."""

import asyncio
import json
import uuid

import aiohttp
import openai
import pytest
import requests
from providers.script import Answer, Call, Held, Refusal
from providers.server import ModelServer
from support.deadlines import DEADLINE
from support.library_loops import LOOPS, Setup, openai_loop
from support.library_shop import Crash
from support.steered_loops import LOOPS_BY_FORMAT, outline
from support.tiers import slow

from agentbook import FunctionAgent, RunHalted, journaled, journaled_tools
from agentbook.adapters.api import AnswerStopped
from agentbook.views.chat import transcript
from agentbook.views.run_facts import RunFacts

ASK, HALF = "Refund order 42.", "Only half."
STEERED = [ASK, "lookup()", "lost", HALF, "refund()", "paid 50"]


class Desk:
    """A provider whose model looks an order up and refunds it, and a user who steers during the lookup."""

    def __init__(self, book):
        self.book = book
        self.paid = []
        self.steers = [HALF]
        self.failures = []
        self.server = ModelServer(self.respond)

    def respond(self, path, body):
        said = outline(body)
        if not body.get("tools"):
            return Answer("A summary.")
        if "Thanks." in said[-1] or "paid" in str(said[-2:]):
            return self.failures.pop() if self.failures else Answer("Done.")
        if "lost" in said:
            return Answer(calls=(_call("refund", cents=50 if HALF in said else 100),))
        return Answer(calls=(_call("lookup", order=42),))

    def setup(self, loop=None, **options):
        def lookup(order: int) -> str:
            """Find an order."""
            while self.steers:
                self.book.get(journaled.key().split(".")[1]).steer(self.steers.pop(0))
            return "lost"

        def refund(cents: int) -> str:
            """Pay an order back."""
            self.paid.append(cents)
            return f"paid {cents}"

        tools = [lookup, refund] if loop is None else map(loop.as_tool, [lookup, refund])
        return Setup(journaled_tools(tools, read_only=["lookup"]), self.server.url, **options)

    def start(self, function, **options):
        agent = FunctionAgent(function, name="support", **options)
        return self.book.start(agent, ASK, run_id="r", conversation=True)

    @property
    def told(self):
        return [outline(asked.body) for asked in self.server.asked]


def _call(name, **arguments):
    return Call(name, arguments, f"call_{uuid.uuid4().hex}")


@pytest.fixture
def desk(book):
    desk = Desk(book)
    yield desk
    desk.server.close()


ALL_LOOPS = LOOPS | LOOPS_BY_FORMAT


@pytest.mark.parametrize("stream", [False, slow(True)])
@pytest.mark.parametrize("loop", [name for name in ALL_LOOPS if "checkpoint" not in name])
def test_a_steer_keeps_its_place_and_a_follow_up_has_the_whole_history(desk, loop, stream):
    setup = desk.setup(ALL_LOOPS[loop], stream=stream)
    run = desk.start(lambda message: ALL_LOOPS[loop](message, setup))
    assert (run.wait(), desk.paid, desk.told[1:]) == ("Done.", [50], [STEERED[:4], STEERED])
    run.follow_up("Thanks.")
    assert (run.wait(), desk.told[3:]) == ("Done.", [[*STEERED, "Done.", "Thanks."]])
    last = [call for call in run.calls() if call.kind == "model"][-1]
    assert [message.role for message in last.request.messages].count("user") == 3


def test_a_block_keeps_a_steer_after_a_crash_even_if_no_request_is_equal(desk):
    setup = desk.setup()
    desk.failures.append(Refusal(400))
    with pytest.raises(openai.BadRequestError), journaled("r"):
        openai_loop(ASK, setup)
    with journaled("r"):
        assert openai_loop(ASK, setup) == "Done."
    assert (desk.paid, desk.told[2:]) == ([50], [STEERED, STEERED])
    setup.instructions = "It is 9:01."
    with pytest.warns(match="is not repeated"), journaled("r"):
        openai_loop(ASK, setup)
    assert (desk.paid, desk.told[-1]) == ([50], [ASK, HALF, "lookup()", "lost", "refund()", "paid 50"])


def _loop(setup, messages, before_request=lambda messages, client: messages):
    """A loop whose `before_request` may rewrite the history, or make a request of its own."""
    tools = {tool.__name__: tool for tool in setup.tools}
    offered = [{"type": "function", "function": {"name": name, "parameters": {"type": "object"}}} for name in tools]
    with setup.client(openai.OpenAI) as client:
        while True:
            sent = before_request(messages, client)
            reply = client.chat.completions.create(model="gpt-5", messages=sent, tools=offered).choices[0].message
            messages.append(reply.model_dump(exclude_none=True))
            if not reply.tool_calls:
                return reply.content
            for call in reply.tool_calls:
                output = tools[call.function.name](**json.loads(call.function.arguments))
                messages.append({"role": "tool", "tool_call_id": call.id, "content": output})


def _user(text):
    return {"role": "user", "content": text}


def test_a_side_request_neither_takes_a_steer_nor_gets_the_history(desk):
    def summarize(messages, client):
        if len(messages) > 1 or "Thanks." in messages[0]["content"]:
            client.chat.completions.create(model="gpt-5", messages=[_user("Summarize: Thanks.")])
        return messages

    setup = desk.setup()
    run = desk.start(lambda message: _loop(setup, [_user(message)], summarize))
    run.wait()
    run.follow_up("Thanks.")
    run.wait()
    side = ["Summarize: Thanks."]
    assert desk.told[1:] == [side, STEERED[:4], side, STEERED, side, [*STEERED, "Done.", "Thanks."]]


def test_a_steer_stays_before_its_reply_when_the_library_trims_the_history(desk):
    setup = desk.setup()
    run = desk.start(lambda message: _loop(setup, [_user(message)], lambda all_, _: [all_[0], *all_[1:][-2:]]))
    assert (run.wait(), desk.told[-1]) == ("Done.", [ASK, HALF, "refund()", "paid 50"])


def test_an_inner_agent_and_the_outer_one_both_get_a_steer(desk):
    def delegate(messages, client):
        if len(messages) == 3:
            _loop(setup, [_user("Pay it."), *messages[1:]])
            messages[-1]["content"] = "paid by the clerk"
        return messages

    setup = desk.setup()
    run = desk.start(lambda message: _loop(setup, [_user(message)], delegate))
    assert (run.wait(), desk.paid) == ("Done.", [50])
    assert desk.told[2:] == [["Pay it.", *STEERED[1:]], [ASK, "lookup()", "paid by the clerk", HALF]]


@pytest.mark.parametrize("memory", ["history", "its own", "a template"])
def test_a_follow_up_gets_only_what_the_function_has_not_passed_on(desk, memory):
    setup, kept = desk.setup(), []

    def with_history(message, history):
        return _loop(setup, [*history, _user(message)])

    def with_memory(message):
        kept.append(_user(message if memory == "its own" else f"Customer: {message}"))
        return _loop(setup, kept).upper()

    run = desk.start(with_history if memory == "history" else with_memory)
    run.wait()
    run.follow_up("Thanks.")
    run.wait()
    assert [text.removeprefix("Customer: ") for text in desk.told[-1]] == [*STEERED, "Done.", "Thanks."]


def test_a_follow_up_does_not_reveal_what_the_function_has_kept_from_the_provider(desk):
    def support(message):
        _with_requests(f"{setup.url}/v1/chat/completions", {"model": "gpt-5", "messages": [_user("Sum up the rules.")]})
        return _loop(setup, [_user(message.replace("42", "[ORDER]"))]) + " (order 42)"

    setup = desk.setup()
    run = desk.start(support)
    run.wait()
    run.follow_up("Thanks.")
    run.wait()
    assert desk.told[-1] == ["Refund order [ORDER].", *STEERED[1:], "Done.", "Thanks."]


def test_without_steering_each_message_passes_through_the_function(desk):
    def support(message):
        checked.append(message)
        return _loop(setup, [_user(message)])

    setup, checked = desk.setup(), []
    run = desk.start(support, steerable=False)
    run.wait()
    box = transcript.build(run.journal(), RunFacts(status="running")).box
    assert (checked, desk.told[1], box.mode) == ([ASK, HALF], STEERED[:3], "follow_up")


def test_a_function_that_takes_the_history_can_leave_it_out(desk):
    setup = desk.setup()
    run = desk.start(lambda message, history: _loop(setup, [_user(message)]))
    run.wait()
    run.follow_up("Thanks.")
    assert (run.wait(), desk.told[-1]) == ("Done.", ["Thanks."])


def test_a_follow_up_to_another_provider_is_told_of_the_calls(desk):
    setup = desk.setup()
    run = desk.start(lambda message: LOOPS["openai" if message == ASK else "anthropic"](message, setup))
    run.wait()
    run.follow_up("Thanks.")
    run.wait()
    ask, note, *rest = desk.told[-1]
    assert (ask, rest) == (ASK, ["Done.", "Thanks."])
    assert note.splitlines()[3:] == [
        f"I wrote: {HALF}",
        'You called refund with {"cents": 50}.',
        "The tool returned: paid 50",
    ]


def test_a_provider_that_holds_the_history_gets_a_steer_once(book, provider):
    def lookup(order: int) -> str:
        book.get("r").steer(HALF, request_id="half")
        return "lost"

    [lookup], sent = journaled_tools([lookup], read_only=["lookup"]), []

    def respond(content):
        sent.append(outline(json.loads(content)))
        call = {"type": "function_call", "call_id": f"c{len(sent)}", "name": "lookup", "arguments": '{"order": 42}'}
        return {"id": f"resp_{len(sent)}", "model": "gpt-5", "output": [call] if len(sent) < 3 else []}

    def support(message):
        request, tools = {"input": message}, [{"type": "function", "name": "lookup"}]
        with Setup([], provider.url).client(openai.OpenAI) as client:
            while True:
                reply = client.responses.create(model="gpt-5", tools=tools, **request)
                if not reply.output:
                    return "Done."
                result = {"type": "function_call_output", "call_id": reply.output[0].call_id, "output": lookup(42)}
                request = {"input": [result], "previous_response_id": reply.id}

    provider.routes["/v1/responses"] = respond
    run = book.start(FunctionAgent(support), ASK, run_id="r", conversation=True)
    assert (run.wait(), sent) == ("Done.", [[ASK], ["lost", HALF], ["lost"]])
    run.follow_up("Thanks.")
    run.wait()
    assert sent[-1][:2] + sent[-1][3:] == [ASK, HALF, "Done.", "Thanks."]
    assert sent[-1][2].count("The tool returned: lost") == 2


def test_a_follow_up_knows_of_a_call_whose_result_the_model_has_not_read(desk):
    def support(message):
        if message != ASK:
            return _loop(setup, [_user(message)])
        with pytest.raises(Crash):
            _loop(setup, [_user(message)], end_after_refund)
        return "Refunded."

    def end_after_refund(messages, client):
        if desk.paid:
            raise Crash
        return messages

    setup = desk.setup()
    run = desk.start(support)
    run.wait()
    run.follow_up("Thanks.")
    run.wait()
    assert desk.told[-1][:4] == STEERED[:4]
    assert desk.told[-1][4].endswith("The tool returned: paid 50")


def test_a_fork_reuses_the_replies_after_a_steer(desk):
    setup = desk.setup()
    run = desk.book.start(FunctionAgent(lambda message: openai_loop(message, setup), name="support"), ASK, run_id="r")
    run.wait()
    assert (run.fork("same", at="refund", pretend={"refund": "paid 50"}).wait(), len(desk.told)) == ("Done.", 3)
    run.fork("other", at="2.steer", value="All of it.", pretend={"refund": "paid 100"}).wait()
    assert desk.told[3:] == [[*STEERED[:3], "All of it."], [*STEERED[:3], "All of it.", "refund()", "paid 100"]]


def test_a_try_repeats_a_steer_with_the_replies_that_it_reuses(desk):
    setup = desk.setup()

    def start(function):
        return desk.book.start(FunctionAgent(function, name="support"), ASK, cell="r")

    start(lambda message: openai_loop(message, setup)).wait()
    edited = start(lambda message: openai_loop(message, setup).upper())
    assert (edited.wait(), desk.paid, len(desk.told)) == ("DONE.", [50], 3)


def test_a_follow_up_after_a_stop_has_the_calls_before_the_stop(desk):
    desk.failures.append(held := Held(Answer("Done."), after=1))
    setup = desk.setup(stream=True)
    run = desk.start(lambda message: openai_loop(message, setup))
    assert held.reached.wait(DEADLINE)
    run.stop()
    run.wait()
    held.released.set()
    run.follow_up("Thanks.")
    assert (run.wait(), desk.told[-1]) == ("Done.", [*STEERED, AnswerStopped.note, "Thanks."])


def _with_aiohttp(url, body):
    async def post():
        async with aiohttp.ClientSession() as session, session.post(url, json=body) as response:
            return await response.json()

    return asyncio.run(post())


def _with_requests(url, body):
    return requests.post(url, json=body, timeout=DEADLINE).json()


def _signed(url, body):
    return requests.post(url, json=body, headers={"Authorization": "AWS4-HMAC-SHA256 x"}, timeout=DEADLINE).json()


@pytest.mark.parametrize(("post", "read"), [(_with_aiohttp, [HALF]), (_with_requests, [HALF]), (_signed, [])])
def test_each_http_library_sends_a_steer_with_the_credentials_unless_the_body_is_signed(desk, post, read):
    body = {"model": "gpt-5", "messages": [_user(ASK)], "api_key": "correct-horse-battery-9"}
    with journaled("r"):
        post(f"{desk.server.url}/v1/chat/completions", body)
        desk.book.get("r").steer(HALF)
        post(f"{desk.server.url}/v1/chat/completions", body)
    assert (desk.told[1], desk.server.asked[1].body["api_key"]) == ([ASK, *read], body["api_key"])


@pytest.mark.parametrize(("path", "mode"), [("/v1/completions", "follow_up"), ("/v1/chat/completions", "steer")])
def test_the_card_offers_steer_only_if_a_request_can_take_one(book, provider, path, mode):
    boxes = []

    def respond(_):
        boxes.append(transcript.build(book.get("r").journal(), RunFacts(status="running")).box.mode)
        return {"choices": [{"text": "Hello.", "message": {"content": "Hello."}}]}

    def support(message):
        _with_requests(f"{provider.url}/v1/embeddings", {"model": "embedder", "input": message})
        _with_requests(provider.url + path, {"model": "gpt-5", "prompt": message, "messages": [_user(message)]})

    provider.routes |= {path: respond, "/v1/embeddings": lambda _: {"data": []}}
    book.start(FunctionAgent(support), ASK, run_id="r").wait()
    assert boxes == [mode]


def test_a_halt_explains_a_saved_call_without_a_result_and_an_empty_history_resumes(desk):
    setup = desk.setup()
    desk.steers.clear()
    call = {"id": "call_1", "type": "function", "function": {"name": "refund", "arguments": "{}"}}
    saved = [{"role": "user", "content": ASK}, {"role": "assistant", "tool_calls": [call]}]
    with pytest.raises(openai.BadRequestError, match="a call of refund has no result"), journaled("block"):
        openai_loop(ASK, setup, list(saved))
    run = desk.start(lambda message: openai_loop(message, setup, list(saved)))
    with pytest.raises(RunHalted, match=r"(?s)a call of refund has no result.*uuid"):
        run.wait()
    saved.clear()
    run.resume()
    assert (run.wait(), desk.paid) == ("Done.", [100])
