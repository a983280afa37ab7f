"""A permanent provider error halts a run. After the fix, the run resumes without repeating any call."""

import os
import re
from datetime import timedelta

import openai
import pydantic_ai
import pytest
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider
from support.library_loops import Setup, openai_loop
from support.processes import wait_until
from support.providers.script import Answer, Call, Refusal
from support.providers.server import KEY

from agentbook import (
    Agent,
    FunctionAgent,
    ProviderModel,
    PydanticAgent,
    RetryPolicy,
    ScriptedModel,
    ToolCall,
    compare,
    sub_agent,
    tool,
    workflow,
)
from agentbook.base.errors import AgentbookError, RunFailed, RunHalted, SagaAborted

CHAT, ANTHROPIC, GOOGLE = "openai-chat:some-local-model", "anthropic:claude-sonnet-5-5", "google:gemini-3.8-flash"
PAYS = Answer(calls=(Call("pay", {"cents": 5}),))
NO_KEY = Refusal(401, "invalid x-api-key")
AWAY = Refusal(503)

paid: list[int] = []


@pytest.fixture(autouse=True)
def _unpaid():
    paid.clear()


@tool(replay="unsafe", compensate=lambda result: paid.remove(result))
async def pay(cents: int) -> int:
    """Pay."""
    paid.append(cents)
    return cents


def clerk(name, **more):
    """An agent that pays, and whose model is asked three times for one answer."""
    return Agent("clerk", model=ProviderModel(name, retry=RetryPolicy(max_attempts=3, delay=0.01)), tools=[pay], **more)


@pytest.mark.parametrize(
    ("name", "refusal", "said"),
    [
        (ANTHROPIC, NO_KEY, "rejected (401). Set a valid key, or use another model. Provider message: inv"),
        (CHAT, Refusal(429, "You exceeded your current quota"), "no quota or credit left (429). Add credit, or use"),
        (GOOGLE, Refusal(404, "models/x is not found"), "(404). Check the model name. Provider message: mod"),
        (CHAT, Refusal(400, "maximum context length is 9"), "context window (400). Trim the conversation"),
        (CHAT, Refusal(400, "request (9 tokens) exceeds the available context size"), "Agent.keep_recent"),
        (CHAT, Refusal(500, "image input is not supported - hint: provide the mmproj"), "call.show"),
        (ANTHROPIC, Refusal(400, "temperature: range: 0..1"), "request was rejected (400): temperature: range: 0..1"),
    ],
)
def test_a_run_resumes_with_the_fixed_definition_and_pays_once(book, provider, name, refusal, said):
    provider.say(PAYS, refusal, Answer("Paid."))
    with pytest.raises(RunHalted) as halted:
        book.start(clerk(name), "pay", run_id="r").wait()
    assert said in halted.value.cause
    assert "rerun its script with the same run_id" in str(halted.value)
    run = book.start(clerk(ANTHROPIC if name == CHAT else CHAT), "pay", run_id="r")
    assert run.wait() == "Paid."
    assert paid == [5]
    assert provider.replies() == [0, 1, 1]
    assert {record.attempt for record in run.journal()} == {1}


def test_a_new_api_key_is_used_on_resume_and_never_written(book, provider, monkeypatch):
    @tool(replay="safe")
    async def environment() -> dict[str, str]:
        """All variables."""
        return dict(os.environ)

    provider.say(NO_KEY, Answer(calls=(Call("environment", {}),)), Answer("I see."))
    run = book.start(Agent("clerk", model=ANTHROPIC, tools=[environment]), "look")
    with pytest.raises(RunHalted, match="Set a valid key"):
        run.wait()
    mended = "sk-test-which-is-accepted"
    monkeypatch.setenv("ANTHROPIC_API_KEY", mended)
    run.resume()
    assert run.wait() == "I see."
    assert [asked.key for asked in provider.asked] == [KEY, mended, mended]
    assert not any(mended in str(record) for record in run.journal())


def own_agent(provider, retry):
    return Agent("clerk", model=ProviderModel(CHAT, retry=RetryPolicy(max_attempts=1)), retry=retry)


def pydantic_ai_agent(provider, retry):
    headers = {"Connection": "close"}  # nothing closes this client
    client = openai.AsyncOpenAI(base_url=f"{provider.url}/v1", api_key=KEY, max_retries=0, default_headers=headers)
    model = OpenAIChatModel("some-local-model", provider=OpenAIProvider(openai_client=client))
    return PydanticAgent(
        pydantic_ai.Agent(model, name="clerk", tools=[pay.with_options(compensate=None)]), retry=retry, stream=False
    )


def function_agent(provider, retry):
    def clerk(prompt, history):
        return openai_loop(prompt, Setup([], provider.url), history)

    return FunctionAgent(clerk, retry=retry)


@pytest.mark.sampled
@pytest.mark.rule("an-outage-ends-no-conversation")
@pytest.mark.parametrize("kind", [own_agent, pydantic_ai_agent, function_agent])
@pytest.mark.parametrize(
    ("attempts", "refusal", "asked"), [(3, Refusal(429), 3), (3, Refusal(400), 1), (3, NO_KEY, 1), (1, NO_KEY, 1)]
)
def test_an_agent_halts_after_its_last_attempt_and_a_refusal_is_not_retried(
    book, provider, kind, attempts, refusal, asked
):
    provider.say(Answer("Hello."), *[refusal] * asked, Answer("Tomorrow."), Answer("Bye."))
    run = book.start(kind(provider, RetryPolicy(max_attempts=attempts, delay=0)), "Hi.", conversation=True)
    run.wait()
    run.follow_up("When?")
    with pytest.raises(AgentbookError) as raised:
        run.wait()
    assert (raised.type, provider.replies()) == (RunHalted, [0, *[1] * asked])
    assert ("Wait until the provider" in str(raised.value)) == (refusal.status == 429)
    book.resume_all()
    assert run.wait() == "Tomorrow."
    run.follow_up("Thanks.")
    assert run.wait() == "Bye."
    assert str(provider.asked[-1].body).count("When?") == 1


def test_the_views_count_the_turns_of_a_retried_answer_and_keep_its_message(book, provider):
    provider.say(PAYS, Answer("Paid."), *[AWAY] * 2, Answer("Tomorrow."))
    run = book.start(pydantic_ai_agent(provider, RetryPolicy(max_attempts=2, delay=0)), "Pay.", conversation=True)
    run.wait()
    run.follow_up("When?")
    with pytest.raises(RunHalted):
        run.wait()
    run.follow_up("Hello?")
    run.resume()
    run.wait()
    assert re.findall(r"you · (.*)", str(run.chat)) == ["turn 3 · follow-up", "turn 3 · attempt 2 · follow-up"]
    assert re.findall(r"(turn \d) · attempt \d of", str(run.timeline)) == ["turn 3", "turn 3"]


@pytest.mark.parametrize("has_policy", [True, False])
def test_a_failed_request_that_another_process_sends_again_is_not_shown_as_replayed(
    new_book, clock, provider, has_policy
):
    provider.say(AWAY, Answer("Hello."))
    agent = pydantic_ai_agent(provider, RetryPolicy(delay=60) if has_policy else None)
    with new_book(clock=clock) as old:
        run = old.start(agent, "Hi.", run_id="r")
        wait_until(lambda: run.status in ("waiting", "halted"))
    clock.advance(timedelta(minutes=2))
    run = new_book(clock=clock).start(agent, "Hi.", run_id="r")
    assert run.wait() == "Hello."
    assert "from the journal" not in str(run.timeline)


@pytest.mark.parametrize(("status", "ending", "asked"), [(429, RunFailed, 3), (400, RunHalted, 1)])
def test_a_workflow_fails_after_its_last_attempt_and_does_not_retry_a_refusal(book, provider, status, ending, asked):
    @workflow(retry=RetryPolicy(max_attempts=3, delay=0))
    async def summarize(run, text):
        return await run.step("ask", lambda: openai_loop(text, Setup([], provider.url)), read_only=True)

    provider.say(*[Refusal(status)] * 3, Answer("Hello."))
    with pytest.raises(AgentbookError) as raised:
        book.start(summarize, "Hi.").wait()
    assert (raised.type, len(provider.asked)) == (ending, asked)


def test_a_saga_is_rolled_back(book, provider):
    provider.say(PAYS, NO_KEY)
    with pytest.raises(SagaAborted, match="API key was rejected"):
        book.start(clerk(ANTHROPIC), "pay", saga=True).wait()
    assert paid == []


def test_a_rejected_sub_agent_request_halts_the_tree_and_can_be_resumed(book, provider):
    def desk(name):
        model = ScriptedModel([ToolCall("clerk", {"input": "pay"}), "All done."])
        return Agent("desk", model=model, tools=[sub_agent("clerk", "Pays.", clerk(name))])

    provider.say(PAYS, NO_KEY, Answer("Paid."))
    with pytest.raises(RunHalted, match="API key was rejected"):
        book.start(desk(ANTHROPIC), "go", run_id="r").wait()
    assert book.start(desk(CHAT), "go", run_id="r").wait() == "All done."
    assert paid == [5]
    assert provider.replies() == [0, 1, 1]


def test_a_model_whose_server_is_not_running_halts_with_that_advice(book):
    client = openai.AsyncOpenAI(base_url="http://127.0.0.1:1/v1", api_key=KEY, max_retries=0)
    clerk = pydantic_ai.Agent(OpenAIChatModel("local", provider=OpenAIProvider(openai_client=client)), name="clerk")
    with pytest.raises(RunHalted, match="Check that the model's server is running"):
        book.start(clerk, "Hi.").wait()


def test_a_reply_that_is_requested_again_after_invalid_answers_leaves_no_internal_row(book):
    replies = iter(["Many.", "Several.", '{"response": 3}'])
    model = FunctionModel(lambda *_: pydantic_ai.ModelResponse([pydantic_ai.TextPart(next(replies))]))
    run = book.start(pydantic_ai.Agent(model, name="counter", output_type=pydantic_ai.PromptedOutput(int)), "How many?")
    with pytest.raises(RunHalted, match="The model gave no valid answer"):
        run.wait()
    run.resume()
    assert run.wait() == 3
    views = [run.chat, run.timeline, run.graph().to_mermaid(), compare(run, run)]
    assert [view for view in map(str, views) if "failed-2" in view] == []
