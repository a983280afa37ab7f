"""A provider's reply costs the same for an `Agent`, a Pydantic AI agent and a block."""

import asyncio

import anthropic
import openai
import pydantic_ai
import pytest
from genai_prices import Usage, calc_price
from google import genai
from support.providers.script import Answer

from agentbook import Agent, Budget, Durable, FunctionAgent, ProviderModel, RunHalted, journaled

HELLO = [{"role": "user", "content": "Hello."}]
SONNET = "claude-sonnet-4-5"


def listed(model, **units):
    return float(calc_price(Usage(**units), model).total_price)


def chat(**more):
    return {"prompt_tokens": 1000, "completion_tokens": 100, "total_tokens": 1100, **more}


def messages(**more):
    return {"input_tokens": 1000, "output_tokens": 100, "cache_read_input_tokens": 0, **more}


def iteration(kind, **more):
    return messages(type=kind, cache_creation_input_tokens=0, **more)


TOKENS = {"input_tokens": 1000, "output_tokens": 100}
REPLIES = {
    "router": (f"openai-chat:anthropic/{SONNET}", chat(cost=0.25), 1100, 0.25),
    "own key": (
        "openai-chat:qwen/qwen3-32b",
        chat(cost=0.25, is_byok=True, cost_details={"upstream_inference_cost": 5}),
        1100,
        5.25,
    ),
    "free": ("openai-chat:gpt-4o", chat(cost=0), 1100, 0),
    "router of responses": ("openai:gpt-4o", {**TOKENS, "cost": 0.25}, 1100, 0.25),
    "router of messages": (f"anthropic:{SONNET}", messages(cost=0.25), 1100, 0.25),
    "vendor and model": (
        "openai-chat:anthropic/claude-sonnet-4.5",
        chat(prompt_tokens_details={"cached_tokens": 600, "cache_write_tokens": 300}),
        1100,
        listed(SONNET, **TOKENS, cache_read_tokens=600, cache_write_tokens=300),
    ),
    "cache for an hour": (
        f"anthropic:{SONNET}",
        messages(
            cache_read_input_tokens=2000,
            cache_creation_input_tokens=3000,
            cache_creation={"ephemeral_5m_input_tokens": 500, "ephemeral_1h_input_tokens": 2500},
        ),
        6100,
        listed(
            SONNET,
            input_tokens=6000,
            output_tokens=100,
            cache_read_tokens=2000,
            cache_write_tokens=3000,
            cache_write_1h_tokens=2500,
        ),
    ),
    "compaction and advisor": (
        f"anthropic:{SONNET}",
        messages(
            iterations=[
                iteration("compaction"),
                iteration("advisor_message", model="claude-opus-4-1"),
                iteration("message", model=SONNET),
            ]
        ),
        3300,
        2 * listed(SONNET, **TOKENS) + listed("claude-opus-4-1", **TOKENS),
    ),
    "cached audio": (
        "google:gemini-2.5-flash",
        {
            "promptTokenCount": 1000,
            "candidatesTokenCount": 60,
            "thoughtsTokenCount": 40,
            "cachedContentTokenCount": 300,
            "promptTokensDetails": [{"modality": "AUDIO", "tokenCount": 800}],
            "cacheTokensDetails": [{"modality": "AUDIO", "tokenCount": 300}],
        },
        1100,
        listed(
            "gemini-2.5-flash", **TOKENS, cache_read_tokens=300, input_audio_tokens=800, cache_audio_read_tokens=300
        ),
    ),
    "local": ("openai-chat:gpt-oss-20b", chat(), 1100, None),
}


async def ask_with_pydantic_ai(name, *, stream):
    async with pydantic_ai.Agent(name, name="theirs") as agent:
        await agent.run("Hello.", capabilities=[Durable("theirs", stream=stream)])


def ask_with_own_client(name, *, stream):
    api, _, model = name.partition(":")
    if api == "google":
        with genai.Client() as client:
            generate = client.models.generate_content_stream if stream else client.models.generate_content
            list(generate(model=model, contents="Hello."))
    elif api == "anthropic":
        with anthropic.Anthropic() as client:
            list(client.messages.create(model=model, messages=HELLO, max_tokens=100, stream=stream))
    elif api == "openai":
        with openai.OpenAI() as client:
            list(client.responses.create(model=model, input=HELLO, stream=stream))
    else:
        options = {"stream": True, "stream_options": {"include_usage": True}} if stream else {}
        with openai.OpenAI() as client:
            list(client.chat.completions.create(model=model, messages=HELLO, **options))


@pytest.mark.sampled
@pytest.mark.rule("one-price")
@pytest.mark.filterwarnings("ignore:.* is deprecated")  # old models have stable prices
@pytest.mark.parametrize("stream", [True, False])
@pytest.mark.parametrize("case", REPLIES)
def test_a_reply_costs_the_same_whichever_loop_asks(book, provider, case, stream):
    name, usage, tokens, cost = REPLIES[case]
    provider.say(Answer("Hello.", usage=usage))
    book.start(Agent("ours", model=ProviderModel(name, stream=stream)), "Hello.", run_id="ours").wait()
    asyncio.run(ask_with_pydantic_ai(name, stream=stream))
    with journaled("block"):
        ask_with_own_client(name, stream=stream)

    for run in ("ours", "theirs", "block"):
        total = book.get(run).costs().total
        assert (run, total.input + total.output, total.cost) == (run, tokens, pytest.approx(cost))


def test_a_routers_cost_counts_when_the_caller_reads_pydantic_ais_stream(book, provider):
    agent = pydantic_ai.Agent("openai-chat:gpt-4o", name="theirs", capabilities=[Durable("r")])

    async def read():
        async with agent, agent.run_stream("Hello.") as result:
            await result.get_output()

    provider.say(Answer("Hello.", usage=chat(cost=0.25)))
    asyncio.run(read())
    assert book.get("r").costs().total.cost == 0.25


def test_a_summary_that_the_provider_writes_counts_in_the_budget(book, provider):
    def converse(_):
        with openai.OpenAI() as client:
            client.responses.compact(model="gpt-4o", input=HELLO)
            return client.responses.create(model="gpt-4o", input=HELLO).output_text

    usage = {**TOKENS, "input_tokens_details": {"cached_tokens": 600}}
    provider.routes["/v1/responses/compact"] = lambda _: {"object": "response.compaction", "output": [], "usage": usage}
    provider.say(Answer("Hello."))
    run = book.start(FunctionAgent(converse, budget=Budget(max_cost=0.001)), "Go.")
    with pytest.raises(RunHalted, match="max_cost"):
        run.wait()
    assert run.costs().total.cost == pytest.approx(listed("gpt-4o", **TOKENS, cache_read_tokens=600))
    assert len(provider.asked) == 1
