"""A request whose tools the provider runs is sent again only if the provider has turned it away."""

import socket
from contextlib import closing, suppress

import httpx2
import openai
import pytest
from pydantic_ai import Agent, ModelHTTPError, ModelResponse, TextPart
from pydantic_ai.capabilities import ModelFallback, NativeTool, RetryOnModelErrors
from pydantic_ai.messages import NativeToolCallPart
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.google_interactions import GoogleInteractionsModel
from pydantic_ai.models.openai import OpenAIResponsesModel
from pydantic_ai.models.wrapper import WrapperModel
from pydantic_ai.native_tools import MCPServerTool
from pydantic_ai.providers.openai import OpenAIProvider
from support.providers.script import Answer, Cut, Refusal
from support.providers.server import ModelServer

from agentbook import ConfigError, Durable, ProviderModel, PydanticAgent, ResumeHalt, RetryPolicy, RunHalted, journaled

pytestmark = [pytest.mark.anyio, pytest.mark.rule("unsafe-request-sent-once")]

SERVER = {"type": "mcp", "server_label": "shop", "server_url": "http://127.0.0.1/mcp"}
SHOP = NativeTool(MCPServerTool(id="shop", url=SERVER["server_url"]))
OPENAI = "openai-responses:gpt-6.1-terra"
ANTHROPIC = "anthropic:claude-sonnet-5-5"
ORDERED = Answer("Ordered.")
UNKNOWN = "may or may not have happened"


@pytest.fixture(scope="module")
def _provider():
    with closing(ModelServer(keeps_alive=False)) as server:  # nothing closes the clients of a FallbackModel
        yield server


class Retrying(httpx2.AsyncHTTPTransport):
    async def handle_async_request(self, request):
        with suppress(httpx2.TransportError):
            response = await super().handle_async_request(request)
            if response.status_code == 200:
                return response
            await response.aclose()
        return await super().handle_async_request(request)


def with_client(**options):
    return OpenAIResponsesModel("gpt-6.1-terra", provider=OpenAIProvider(openai_client=openai.AsyncOpenAI(**options)))


def with_transport():
    return with_client(max_retries=0, http_client=httpx2.AsyncClient(transport=Retrying()))


def without_retries(*capabilities, model=OPENAI):
    return Agent(model, capabilities=[SHOP, *capabilities], model_settings={"max_retries": 0})


REPEATERS = {
    "OpenAI's SDK": lambda: Agent(OPENAI, capabilities=[SHOP]),
    "Anthropic's SDK": lambda: Agent(ANTHROPIC, capabilities=[SHOP]),
    "max_retries": lambda: Agent(OPENAI, capabilities=[SHOP], model_settings={"max_retries": 3}),
    "native tools in the settings": lambda: Agent(OPENAI, model_settings={"openai_native_tools": [SERVER]}),
    "extra_body": lambda: Agent(ANTHROPIC, model_settings={"extra_body": {"mcp_servers": [SERVER]}}),
    "a transport": lambda: Agent(with_transport(), capabilities=[SHOP]),
    "FallbackModel": lambda: without_retries(model=FallbackModel(OPENAI, ANTHROPIC)),
    "a wrapped FallbackModel": lambda: without_retries(model=WrapperModel(FallbackModel(OPENAI, ANTHROPIC))),
    "ModelFallback": lambda: without_retries(ModelFallback(ANTHROPIC)),
    "RetryOnModelErrors": lambda: without_retries(RetryOnModelErrors()),
    "a retry policy": lambda: PydanticAgent(without_retries(), retry=RetryPolicy(delay=0)),
}


def hang_up(_):
    raise ConnectionResetError


async def drain(ctx, events):
    async for _ in events:
        pass


@pytest.mark.sampled
@pytest.mark.parametrize("fault", ["500", "409", "no reply"])
@pytest.mark.parametrize("repeater", REPEATERS)
def test_a_request_that_may_have_run_its_tools_is_not_sent_again(book, provider, monkeypatch, repeater, fault):
    provider.say(ORDERED if fault == "no reply" else Refusal(int(fault), retry_after=0), ORDERED)
    if fault == "no reply":
        monkeypatch.setattr(provider, "routes", dict.fromkeys(["/v1/responses", "/v1/messages"], hang_up))
    with pytest.raises(RunHalted, match=UNKNOWN):
        book.start(REPEATERS[repeater](), "go").wait()
    assert len(provider.asked) == 1


@pytest.mark.sampled
@pytest.mark.parametrize("status", [429, 503])
@pytest.mark.parametrize("repeater", REPEATERS)
def test_a_request_that_was_turned_away_keeps_its_retries(book, provider, repeater, status):
    provider.say(Refusal(status, retry_after=0), ORDERED)
    assert book.start(REPEATERS[repeater](), "go").wait() == "Ordered."
    assert len(provider.asked) == 2


@pytest.mark.parametrize(("status", "sent"), [(500, 1), (429, 2)])
def test_googles_sdk_repeats_only_a_request_that_was_turned_away(book, provider, monkeypatch, status, sent):
    statuses = [status]

    def fail(_):
        return statuses.pop() if statuses else 500, {"error": {"message": "no"}}

    provider.say()
    monkeypatch.setattr(provider, "routes", {"/v1beta/interactions": fail})
    with pytest.raises(RunHalted, match=UNKNOWN):
        book.start(Agent(GoogleInteractionsModel("gemini-3.5-flash"), capabilities=[SHOP]), "go").wait()
    assert len(provider.asked) == sent


@pytest.mark.parametrize("fault", [Refusal(500, retry_after=0), Cut(ORDERED, 0), Cut(ORDERED, 4)], ids=repr)
def test_a_stream_that_the_caller_reads_does_not_fall_back(book, provider, fault):
    provider.say(fault, ORDERED)
    agent = Agent(FallbackModel(OPENAI, ANTHROPIC), capabilities=[SHOP])
    with pytest.raises(RunHalted, match=UNKNOWN):
        book.start(PydanticAgent(agent, event_stream_handler=drain), "go").wait()
    assert len(provider.asked) == 1


def test_a_model_that_refuses_every_connection_is_followed_by_its_fallback(book, provider):
    provider.say(ORDERED)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        down = with_client(base_url=f"http://127.0.0.1:{closed.getsockname()[1]}", max_retries=1)
        assert book.start(Agent(FallbackModel(down, ANTHROPIC), capabilities=[SHOP]), "go").wait() == "Ordered."
        assert book.start(Agent(down, capabilities=[SHOP, ModelFallback(ANTHROPIC)]), "go").wait() == "Ordered."


async def test_other_callers_of_the_client_keep_their_retries(book, provider):
    async with with_client() as model, model.client:
        provider.say(Refusal(500, retry_after=0), ORDERED)
        with pytest.raises(ResumeHalt):
            await Agent(model, capabilities=[SHOP]).run("go", capabilities=[Durable("unsafe")])
        for capabilities in ([SHOP], [Durable("plain")], [SHOP, Durable("safe", replay="safe")]):
            provider.say(Refusal(500, retry_after=0), ORDERED)
            assert (await Agent(model).run("go", capabilities=capabilities)).output == "Ordered."


def scripted(outcome, requests):
    def reply(messages, info):
        requests.append(outcome)
        if isinstance(outcome, Exception):
            raise outcome
        return ModelResponse([*outcome, TextPart("Ordered.")])

    return FunctionModel(reply)


@pytest.mark.parametrize("error", [ModelHTTPError(500, "model"), KeyError("id")], ids=repr)
def test_a_model_without_an_http_client_does_not_fall_back_after_a_doubtful_error(book, error):
    requests = []
    model = FallbackModel(scripted(error, requests), scripted([], requests), fallback_on=(Exception,))
    with pytest.raises(RunHalted, match=UNKNOWN):
        book.start(Agent(model, capabilities=[SHOP]), "go").wait()
    assert requests == [error]


@pytest.mark.parametrize("action", ["list_tools", "call_tool"])
@pytest.mark.parametrize("as_capability", [False, True])
def test_a_rejected_reply_is_requested_again_only_if_it_has_called_no_tool(book, as_capability, action):
    def rejects(response: ModelResponse) -> bool:
        return len(response.parts) > 1

    requests = []
    first = scripted([NativeToolCallPart("mcp_server:shop", {"action": action})], requests)
    second = scripted([], requests)
    agent = Agent(FallbackModel(first, second, fallback_on=rejects), capabilities=[SHOP])
    if as_capability:
        agent = Agent(first, capabilities=[SHOP, ModelFallback(second, fallback_on=rejects)])
    run = book.start(agent, "go")
    if action == "list_tools":
        assert run.wait() == "Ordered."
        return
    with pytest.raises(RunHalted, match="has rejected"):
        run.wait()
    assert len(requests) == 1


@pytest.mark.parametrize(("status", "sent"), [(500, 1), (408, 1), (429, 2), (503, 2)])
def test_another_librarys_client_repeats_only_a_request_that_was_turned_away(book, provider, status, sent):
    provider.say(Refusal(status, retry_after=0.001), ORDERED)
    for _ in range(2):
        with suppress(ResumeHalt), journaled("order"), openai.OpenAI() as client:
            client.responses.create(model="gpt-6.1-terra", input=[{"role": "user", "content": "go"}], tools=[SERVER])
    assert len(provider.asked) == sent


@pytest.mark.parametrize("settings", [{"openai_native_tools": [SERVER]}, {"extra_body": {"mcp_servers": [SERVER]}}])
def test_agentbooks_own_model_refuses_a_server_that_the_provider_would_call(provider, settings):
    with pytest.raises(ConfigError, match="mcp_tools"):
        ProviderModel(OPENAI, settings=settings)
    with pytest.raises(ConfigError, match="mcp_tools"):
        ProviderModel(FallbackModel(ANTHROPIC, OpenAIResponsesModel("gpt-6.1-terra", settings=settings)))
