"""The price of a reply: what it reports, or else the price list's entry of the provider that has served it."""

import pytest
from genai_prices import Usage, calc_price

from agentbook.base.prices import usage_of_reply

LOCAL = "https://127.0.0.1/v1/chat/completions"
CHAT = {"prompt_tokens": 1000, "completion_tokens": 100}


def cost_of(reply, model="gpt-4o", url=LOCAL, **headers):
    return usage_of_reply([reply], headers, model=model, url=url).get("cost")


def listed(model, provider, context=None, **more):
    usage = Usage(**{"input_tokens": 1000, "output_tokens": 100, **more})
    return pytest.approx(float(calc_price(usage, model, provider_id=provider, price_context=context).total_price))


@pytest.mark.parametrize(
    "reply",
    [
        {"usage": {**CHAT, "cost": 0.25, "is_byok": False, "cost_details": {"upstream_inference_cost": 0.25}}},
        {"usage": {**CHAT, "cost": {"total_cost": 0.25}}},
        {"usage": {**CHAT, "cost_in_usd_ticks": 2_500_000_000}},
        {"usage": {**CHAT, "logfire_ai_gateway": {"cost": "0.25"}}},
        {"usage": CHAT, "provider_metadata": {"gateway": {"cost": "0", "marketCost": "0.25"}}},
    ],
)
def test_a_reported_cost_comes_first(reply):
    assert cost_of(reply) == 0.25


def test_litellms_header_counts_unless_it_is_zero():
    assert cost_of({"usage": CHAT}, **{"x-litellm-response-cost": "0.25"}) == 0.25
    assert cost_of({"usage": CHAT}, **{"x-litellm-response-cost": "0.0"}) == listed("gpt-4o", "openai")


@pytest.mark.parametrize("cost", [-1, "NaN", "free", [], 10**400])
def test_a_cost_that_is_no_amount_is_ignored(cost):
    assert cost_of({"usage": {**CHAT, "cost": cost}}) == listed("gpt-4o", "openai")


@pytest.mark.parametrize(
    ("url", "provider"), [("https://api.groq.com/openai/v1/chat", "groq"), ("https://openrouter.ai/api", "openrouter")]
)
def test_a_model_has_the_price_of_its_host(url, provider):
    assert cost_of({"usage": CHAT}, "openai/gpt-oss-120b", url) == listed("openai/gpt-oss-120b", provider)


@pytest.mark.parametrize("model", ["gpt-oss:20b", "openai/gpt-oss-120b", "deepseek-r1", "mistral-small:latest"])
def test_a_model_with_open_weights_has_no_price_at_an_unknown_address(model):
    assert cost_of({"usage": CHAT}, model) is None


def test_ollama_has_no_price_whatever_its_model_is_called():
    usage = usage_of_reply([{"prompt_eval_count": 9, "eval_count": 2}], {}, model="gpt-4o", url=LOCAL)
    assert usage == {"input_tokens": 9, "output_tokens": 2}


@pytest.mark.parametrize(
    ("usage", "model", "maker", "units"),
    [
        ({"prompt_cache_hit_tokens": 900}, "deepseek-chat", "deepseek", {"cache_read_tokens": 900}),
        ({"cache_creation_input_tokens": 900}, "claude-sonnet-4-5", "anthropic", {"cache_write_tokens": 900}),
        ({"prompt_tokens_details": {"audio_tokens": 900}}, "gpt-audio", "openai", {"input_audio_tokens": 900}),
        ({"total_tokens": 1500}, "gemini-2.5-flash", "google", {"output_tokens": 500}),
    ],
)
def test_the_fields_that_a_provider_adds_to_chat_completions_are_priced(usage, model, maker, units):
    assert cost_of({"usage": CHAT | usage}, model) == listed(model, maker, **units)


def test_searches_and_the_service_tier_are_priced():
    reply = {"usage": CHAT, "service_tier": "flex", "output": [{"action": {"type": "search"}}, {"type": "message"}]}
    assert cost_of(reply, "gpt-5") == listed("gpt-5", "openai", {"service_tier": "flex"}, web_searches=1)


@pytest.mark.parametrize(("queries", "searches"), [(["hours", "prices"], 1), ([], 0)])
def test_gemini_2_bills_one_search_for_a_prompt_and_none_for_a_fetched_page(queries, searches):
    grounding = {"groundingChunks": [{"web": {"uri": "https://museum.example"}}], "webSearchQueries": queries}
    reply = {"usage": CHAT, "modelVersion": "gemini-2.5-pro", "candidates": [{"groundingMetadata": grounding}]}
    assert cost_of(reply, "gemini-2.5-pro") == listed("gemini-2.5-pro", "google", web_searches=searches)


@pytest.mark.parametrize("usage", [None, "many", [1], {"prompt_tokens": "9", "iterations": 1}])
def test_a_reply_without_counts_has_no_usage(usage):
    assert usage_of_reply([{"usage": usage}], {}, model="gpt-4o", url=LOCAL) == {}
