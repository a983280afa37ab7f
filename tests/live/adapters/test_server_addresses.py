"""A request's identity includes its server's address, and can be computed without an API key."""

import asyncio
from contextlib import closing

import openai
import pydantic_ai
import pytest
import requests
from pydantic_ai.capabilities import ResolveModelId
from pydantic_ai.models.test import TestModel
from support.providers.script import Answer
from support.providers.server import KEY, ModelServer

import agentbook
from agentbook import Agent, ConfigError, Durable, FunctionAgent, ProviderModel, RunHalted, journaled, tool
from agentbook.durable.calls.gate import Halt
from agentbook.models import ModelRequest, UserMessage

pytestmark = pytest.mark.filterwarnings("ignore:Fork .* made no new call")

CHAT = "openai-chat:local"


@pytest.fixture
def servers(book, monkeypatch):
    """Two servers whose models have one name. The providers' clients find the first."""
    with (
        closing(ModelServer(lambda *_: Answer("base"))) as base,
        closing(ModelServer(lambda *_: Answer("tuned"))) as tuned,
    ):
        use(base, monkeypatch)
        yield base, tuned


def use(server, monkeypatch):
    for name, value in server.environment.items():
        monkeypatch.setenv(name, value)


@tool(read_only=True)
def search(query: str, limit: int = 3) -> str:
    """Find orders."""
    return query


def own_agent(model=CHAT):
    return Agent("clerk", model=model, tools=[search])


class UncheckedModel(ProviderModel):
    """Lets a run start without an API key, as the check of a finished cell does."""

    def check(self):
        pass


def unchecked_agent(model):
    return own_agent(UncheckedModel(model))


def pydantic_agent(model=CHAT):
    return pydantic_ai.Agent(model, name="clerk", tools=[search.function], defer_model_check=True)


def function_agent():
    def clerk(question):
        with openai.OpenAI() as client:
            reply = client.chat.completions.create(model="local", messages=[{"role": "user", "content": question}])
        return reply.choices[0].message.content

    return FunctionAgent(clerk)


def ask(url):
    body = {"model": "local", "messages": [{"role": "user", "content": "Who?"}]}
    return requests.post(f"{url}/v1/chat/completions", json=body).json()["choices"][0]["message"]["content"]


@pytest.mark.rule("server-identifies-request")
@pytest.mark.parametrize("build", [own_agent, pydantic_agent, function_agent])
def test_a_request_to_another_server_is_new(book, servers, monkeypatch, build):
    base, tuned = servers
    run = book.start(build(), "Who?")
    assert run.wait() == run.fork().wait() == "base"
    assert len(base.asked) == 1
    use(tuned, monkeypatch)
    fork = run.fork()
    assert fork.wait() == "tuned"
    [request] = [call.request for call in fork.calls() if call.kind == "model"]
    assert dict(request.sections())["server"] == f"{tuned.url.removeprefix('http://')}/v1"


@pytest.mark.parametrize("build", [own_agent, pydantic_agent, function_agent])
def test_a_recording_has_no_address_and_answers_for_any(book, servers, monkeypatch, tmp_path, build):
    base, _ = servers
    file = tmp_path / "answers.jsonl"
    try:
        agentbook.record(file)
        book.start(build(), "Who?").wait()
        monkeypatch.delenv("OPENAI_BASE_URL")
        agentbook.record(file, recorded=True)
        assert book.start(build(), "Who?").wait() == "base"
    finally:
        agentbook.record(None)
    assert base.url.removeprefix("http://") not in file.read_text(encoding="utf-8")


@pytest.mark.rule("server-identifies-request")
def test_a_block_replays_through_a_new_port(servers):
    base, tuned = servers
    with pytest.raises(ConnectionError), journaled("r"):  # noqa: PT012
        ask(base.url)
        raise ConnectionError
    for _ in ("unfinished", "finished"):
        with journaled("r"):
            assert ask(tuned.url) == "base"
    assert not tuned.asked


def test_a_block_that_asks_two_servers_gets_the_reply_of_each(servers):
    base, tuned = servers
    with journaled("r"):
        assert [ask(base.url), ask(tuned.url)] == ["base", "tuned"]
    with journaled("r"):
        assert [ask(tuned.url), ask(base.url)] == ["tuned", "base"]
    assert len(base.asked) == len(tuned.asked) == 1


@pytest.mark.rule("request-identity-needs-no-key")
@pytest.mark.parametrize("build", [unchecked_agent, pydantic_agent])
@pytest.mark.parametrize("model", ["openai:gpt-5", "anthropic:claude-sonnet-5-5", "google:gemini-3.8-flash"])
def test_a_request_has_the_same_identity_without_a_key(book, servers, monkeypatch, intercept, build, model):
    monkeypatch.delenv("OPENAI_BASE_URL")  # with it, OpenAI's client needs no key
    asked = intercept(model, Halt(ConfigError("at the gate")))

    def digest_at_the_gate():
        with pytest.raises(RunHalted, match="at the gate"):
            book.start(build(model), "Who?").wait()
        return asked[-1].role.request if build is pydantic_agent else asked[-1].input

    with_key = digest_at_the_gate()
    remove_keys(servers[0], monkeypatch)
    assert digest_at_the_gate() == with_key


def remove_keys(server, monkeypatch):
    monkeypatch.delenv("GEMINI_API_KEY", raising=False)
    for name, value in server.environment.items():
        if value == KEY:
            monkeypatch.delenv(name)


@pytest.mark.parametrize("stream", [False, True])
def test_nothing_is_sent_without_a_key(book, servers, monkeypatch, stream):
    base, _ = servers
    remove_keys(base, monkeypatch)
    name = "anthropic:claude-sonnet-5-5"
    model = ProviderModel(name)
    request = ModelRequest(messages=[UserMessage(content="Who?")])
    asyncio.run(model.as_sent(request))
    with pytest.raises(ConfigError, match="needs ANTHROPIC_API_KEY, which is not set"):
        asyncio.run(model.respond(request))
    with pytest.raises(RunHalted, match="UserError: Set the `ANTHROPIC_API_KEY` environment variable"):
        book.start(agentbook.PydanticAgent(pydantic_agent(name), stream=stream), "Who?").wait()
    assert not base.asked


def test_the_users_own_resolver_needs_no_key_in_the_environment(book, servers, monkeypatch):
    remove_keys(servers[0], monkeypatch)
    resolver = ResolveModelId(lambda *_: TestModel(custom_output_text="own"))
    agent = pydantic_ai.Agent("anthropic:claude-sonnet-5-5", name="clerk", capabilities=[Durable(), resolver])
    assert book.start(agent, "Who?").wait() == "own"


@pytest.mark.rule("server-identifies-request")
def test_a_block_that_reads_again_asks_the_new_server_once(servers, caplog):
    base, tuned = servers
    with pytest.raises(requests.ConnectionError), journaled("r"):
        ask("http://127.0.0.1:1")
    with journaled("r"):
        ask(base.url)
    for server, answer in [(base, "base"), (tuned, "tuned"), (tuned, "tuned")]:
        with journaled("r", reread=True):
            assert ask(server.url) == answer
    assert "differs from the recorded one in server" in caplog.text
    with journaled("r"):
        assert ask("http://127.0.0.1:2") == "tuned"
    assert len(base.asked) == len(tuned.asked) == 1
