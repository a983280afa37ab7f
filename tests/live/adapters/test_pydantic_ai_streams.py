"""The stream that a book adds to a Pydantic AI agent's request costs no robustness."""

import pytest
from pydantic_ai import Agent, ModelHTTPError, ModelResponse, TextPart, Tool, ToolCallPart
from pydantic_ai.capabilities import NativeTool
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.native_tools import MCPServerTool
from support.deadlines import DEADLINE
from support.providers.script import Answer, Call, Cut, Refusal

from agentbook import AgentbookWarning, PydanticAgent, RunHalted

pytestmark = pytest.mark.anyio

ANSWER = Answer("Take two tablets only if the fever is high.")


def failing_stream(error, requests):
    """Return a model whose streams raise `error` after their first word, and whose whole replies work."""

    async def stream(messages, info):
        requests.append("stream")
        if getattr(error, "in_stream", True):
            yield "Good"
        raise error

    def whole(messages, info):
        requests.append("whole")
        return ModelResponse([TextPart("Hello.")])

    return FunctionModel(whole, stream_function=stream)


@pytest.mark.rule("as-robust-as-plain")
@pytest.mark.parametrize("politely", [False, True])
@pytest.mark.parametrize(
    "model", ["openai-chat:local", "openai-responses:local", "anthropic:claude-sonnet-5-5", "google:gemini-3.5-flash"]
)
def test_a_request_whose_stream_breaks_off_is_sent_once_more_as_a_whole(book, provider, model, politely):
    provider.say(Cut(ANSWER, 3, politely), ANSWER)
    agent = Agent(model, model_settings={"max_tokens": 1000})  # without a limit, the library streams Claude itself
    assert book.start(agent, "go").wait() == ANSWER.text
    assert [bool(asked.body.get("stream")) for asked in provider.asked] == [True, False]


async def test_viewers_are_told_to_discard_the_preview_of_a_broken_stream(book):
    run = await book.astart(Agent(failing_stream(ModelHTTPError(529, "model", in_stream=True), [])), "go")
    events = [event async for event in run.stream() if event.kind.startswith("model_")]
    assert [(event.kind, event.text) for event in events] == [("model_failed", ""), ("model_ended", "Hello.")]


def test_a_replay_passes_a_broken_stream_and_later_requests_are_streamed(new_book, provider):
    def desk():
        return Agent("openai-chat:local", name="desk", tools=[Tool(lambda: "paid", name="pay", requires_approval=True)])

    paying = Answer("I will pay now.", (Call("pay", {}),))
    provider.say(Cut(paying, 3), paying, ANSWER)
    with new_book() as book:
        (approval,) = book.start(desk(), "go", run_id="order").pending(DEADLINE)
    book = new_book()
    book.register(desk())
    book.get("order").approve(approval.subject)
    assert book.get("order").wait() == ANSWER.text
    assert [bool(asked.body.get("stream")) for asked in provider.asked] == [True, False, True]


@pytest.fixture
def retried(book, provider):
    """A run in which both requests have broken off once. Its model then rewords its replies."""
    looking = Answer("I will look.", (Call("look", {}),))
    provider.say(Cut(looking, 3), looking, Cut(ANSWER, 3), ANSWER)
    look = Tool(lambda: "found", name="look", metadata={"agentbook": {"read_only": True}})
    run = book.start(Agent("openai-chat:local", name="desk", tools=[look]), "go")
    run.wait()
    provider.say(Answer("Let me see.", looking.calls), Cut(ANSWER, 3), Answer("Another answer."))
    return run


@pytest.mark.parametrize("at", ["1.1", "2.0", "2.0·2"])
def test_a_fork_copies_the_requests_before_its_point_that_were_sent_twice(retried, provider, at):
    change = {"value": "lost"} if at == "1.1" else {}
    assert retried.fork(at=at, **change).wait() == "Another answer."
    assert provider.replies() == [1, 1]


@pytest.mark.parametrize("at", ["2.0", "2.0·2"])
def test_a_fork_edits_the_reply_to_a_request_that_was_sent_twice(retried, provider, at):
    assert retried.fork(at=at, value="Edited.").wait() == "Edited."
    assert provider.asked == []


@pytest.mark.parametrize(("status", "sent"), [(400, ["stream", "whole"]), (401, ["stream"]), (529, ["stream"])])
def test_a_stream_that_does_not_open_is_replaced_only_if_the_provider_may_refuse_streams(book, status, sent):
    requests = []
    run = book.start(Agent(failing_stream(ModelHTTPError(status, "model"), requests)), "go")
    if "whole" in sent:
        assert run.wait() == "Hello."
    else:
        with pytest.raises(RunHalted, match=str(status)):
            run.wait()
    assert requests == sent


def test_the_error_of_the_whole_request_halts_the_run_and_a_resume_streams_again(book, provider):
    provider.say(Cut(ANSWER, 3), Refusal(401, "the key has expired"), ANSWER)
    run = book.start(Agent("openai-chat:local"), "go")
    with pytest.raises(RunHalted, match="the key has expired"):
        run.wait()
    run.resume()
    assert run.wait() == ANSWER.text
    with pytest.warns(AgentbookWarning, match="made no new call"):
        assert run.fork().wait() == ANSWER.text
    assert [bool(asked.body.get("stream")) for asked in provider.asked] == [True, False, True]


async def drain(ctx, events):
    async for _ in events:
        pass


@pytest.mark.parametrize(
    ("error", "options"),
    [
        (ModelHTTPError(400, "model", in_stream=True), {}),
        (NotImplementedError("a new kind of item"), {}),
        (ModelHTTPError(529, "model", in_stream=True), {"event_stream_handler": drain}),
    ],
)
def test_an_error_inside_the_stream_of_an_unsafe_request_leaves_its_outcome_unknown(book, error, options):
    requests = []
    model = failing_stream(error, requests)
    agent = Agent(model, capabilities=[NativeTool(MCPServerTool(id="shop", url="https://shop.test"))])
    run = book.start(PydanticAgent(agent, **options), "go")
    with pytest.raises(RunHalted, match="may or may not have happened"):
        run.wait()
    assert requests == ["stream"]


def test_half_a_text_leaves_the_outcome_of_an_unsafe_request_unknown(book):
    half = ModelResponse([TextPart("I have ord")], provider_details={"finish_reason": "error"})
    shop = NativeTool(MCPServerTool(id="shop", url="https://shop.test"))
    with pytest.raises(RunHalted, match="may or may not have happened"):
        book.start(Agent(FunctionModel(lambda *_: half), capabilities=[shop]), "go").wait()


def test_half_a_text_does_not_become_the_answer(book, provider):
    provider.say(Answer("Take two tablets", finish="insufficient_system_resource"))
    with pytest.raises(RunHalted, match="insufficient_system_resource"):
        book.start(Agent("openai-chat:local"), "go").wait()
    assert len(provider.asked) == 2


@pytest.mark.parametrize(
    ("parts", "details"),
    [
        ([ToolCallPart("final_result", {"wrong": 1})], None),  # as for Groq's `tool_use_failed`
        ([], {"finish_reason": "MALFORMED_FUNCTION_CALL"}),
        ([TextPart("Let me count.")], {"finish_reason": "MALFORMED_FUNCTION_CALL"}),
    ],
)
def test_a_failed_reply_from_which_the_library_recovers_reaches_it(book, parts, details):
    def reply(messages, info):
        if len(messages) == 1:
            return ModelResponse(parts, finish_reason="error", provider_details=details)
        return ModelResponse([ToolCallPart("final_result", {"response": 3})])

    assert book.start(Agent(FunctionModel(reply), output_type=int), "How many?").wait() == 3
