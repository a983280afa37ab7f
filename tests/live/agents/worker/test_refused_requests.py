"""A permanent provider error halts a run. After the fix, the run resumes without repeating any call."""

import os

import pytest
from support.providers.script import Answer, Call, Refusal
from support.providers.server import KEY

from agentbook import Agent, ProviderModel, RetryPolicy, ScriptedModel, ToolCall, sub_agent, tool
from agentbook.base.errors import RunFailed, RunHalted, SagaAborted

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


@pytest.mark.parametrize(
    ("attempts", "refusal", "ends", "asked"),
    [(None, AWAY, RunHalted, 3), (2, AWAY, RunFailed, 6), (2, NO_KEY, RunHalted, 1), (1, NO_KEY, RunFailed, 1)],
)
def test_retries_come_first_and_a_run_fails_only_where_a_policy_is_used_up(
    book, provider, attempts, refusal, ends, asked
):
    provider.say(*[refusal] * asked, Answer("Hello."))
    retry = None if attempts is None else RetryPolicy(max_attempts=attempts, delay=0)
    run = book.start(clerk(CHAT, retry=retry), "hi")
    with pytest.raises(ends, match=r"Request to .* failed"):
        run.wait()
    assert len(provider.asked) == asked
    if ends is RunHalted:
        run.resume()
        assert run.wait() == "Hello."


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
