"""What a provider's reply has used and cost, for `Agent`, Pydantic AI agents and blocks alike.

`_priced` decides every price. A cost that the reply reports comes first, and then the price list of genai-prices, which
is installed with pydantic-ai. Tokens are counted here, because a block's budget must work without that package.
"""

# pyright: basic

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from pydantic import JsonValue

if TYPE_CHECKING:
    from pydantic_ai.messages import ModelResponse

Json = dict[str, Any]
Counts = dict[str, float]

_UNITS = {
    "input_tokens": (
        "input_tokens",
        "prompt_tokens",
        "promptTokenCount",
        "inputTokens",
        "total_input_tokens",
        "billed_units.input_tokens",
        "prompt_eval_count",
    ),
    "output_tokens": (
        "output_tokens",
        "completion_tokens",
        "candidatesTokenCount",
        "outputTokens",
        "total_output_tokens",
        "billed_units.output_tokens",
        "eval_count",
    ),
    "cache_read_tokens": (
        "cache_read_input_tokens",
        "prompt_tokens_details.cached_tokens",
        "input_tokens_details.cached_tokens",
        "prompt_cache_hit_tokens",
        "cached_tokens",
        "cachedContentTokenCount",
        "cacheReadInputTokens",
        "total_cached_tokens",
    ),
    "cache_write_tokens": (
        "cache_creation_input_tokens",
        "prompt_tokens_details.cache_write_tokens",
        "input_tokens_details.cache_write_tokens",
        "cacheWriteInputTokens",
    ),
    "cache_write_1h_tokens": ("cache_creation.ephemeral_1h_input_tokens",),
    "cache_audio_read_tokens": ("cacheTokensDetails.AUDIO",),
    "input_audio_tokens": (
        "prompt_tokens_details.audio_tokens",
        "input_token_details.audio_tokens",
        "promptTokensDetails.AUDIO",
    ),
    "input_image_tokens": ("input_tokens_details.image_tokens",),
    "output_audio_tokens": ("completion_tokens_details.audio_tokens", "candidatesTokensDetails.AUDIO"),
    "output_image_tokens": ("output_tokens_details.image_tokens", "candidatesTokensDetails.IMAGE"),
    "output_reasoning_tokens": (
        "completion_tokens_details.reasoning_tokens",
        "output_tokens_details.reasoning_tokens",
        "output_tokens_details.thinking_tokens",
        "thoughtsTokenCount",
        "total_thought_tokens",
    ),
    "audio_seconds": ("seconds",),
    "web_searches": ("server_tool_use.web_search_requests",),
}
"""The units of the price list, and where the providers' `usage` objects have them."""

_ANTHROPIC_CACHE = ("cache_read_input_tokens", "cache_creation_input_tokens")
_OTHER_INPUT = ("cacheReadInputTokens", "cacheWriteInputTokens", "toolUsePromptTokenCount")
_OTHER_OUTPUT = ("thoughtsTokenCount", "total_thought_tokens")

_TOTALS = ("input_tokens", "output_tokens")
_SUBTOTALS = ("cache_read_tokens", "cache_write_tokens", "output_reasoning_tokens")

_REPORTED_COSTS = (
    "usage.cost",  # OpenRouter, Vercel, and LiteLLM in a stream
    "usage.cost.total_cost",  # Perplexity
    "usage.estimated_cost",  # DeepInfra
    "usage.logfire_ai_gateway.cost",
    "usage.pydantic_ai_gateway.cost_estimate",
    "provider_metadata.gateway.marketCost",  # Vercel, whose `cost` is 0 with the user's own key
    "provider_metadata.gateway.cost",
)
_XAI_TICKS_PER_DOLLAR = 1e10

_LOCAL_SERVERS = ("ollama", "vllm")
_ONLY_HOSTED = {
    "openai": r"(ft:|chat)?gpt-(?!oss)|o\d|codex-|text-embedding-(3|ada)|tts-1|whisper-1",
    "anthropic": r".*claude",
    "google": r"gemini",
    "x-ai": r"grok",
    "deepseek": r"deepseek-(chat|reasoner)$",
    "mistral": r"\w+[sx]tral-.*latest$",
    "perplexity": r"sonar",
}
"""The names of models that cannot run on a local machine, by maker. An unknown address with one is a proxy."""


@dataclass(frozen=True, slots=True)
class _BilledRequest:
    """One request that a provider bills.

    Attributes:
        models: the model's names, the most exact first.
        context: what selects a variant of the price, such as ``service_tier``.
    """

    counts: Counts
    models: tuple[str, ...]
    url: str
    provider: str
    context: Mapping[str, Any] = field(default_factory=dict)


def usage_of(response: ModelResponse) -> dict[str, JsonValue]:
    """Return the token counts of a response of Pydantic AI, and its cost in US dollars if known."""
    usage = response.usage
    counts: Counts = {unit: getattr(usage, unit, 0) for unit in _UNITS}
    url = "" if response.pricing_provider else response.provider_url or ""
    provider = response.pricing_provider or response.provider_name or ""
    models = () if usage.unmeasured_requests else (response.model_name or "",)
    requests = [_BilledRequest(counts, models, url, provider, response.provider_details or {})]
    advice = {name.removeprefix("advisor_"): count for name, count in usage.details.items() if "advisor_" in name}
    if advice:  # the library leaves these tokens out of its totals
        requests.append(replace(requests[0], counts=_counts(advice)))
    return _priced(requests, None if usage.cost is None else float(usage.cost))


def usage_of_reply(
    parts: Iterable[Json], headers: Mapping[str, str], *, model: str, url: str, provider: str = ""
) -> dict[str, JsonValue]:
    """Return the token counts in a provider's reply, and its cost in US dollars if known. Empty if it has neither.

    Args:
        parts: the reply's JSON body, or the events of its stream.
        headers: the response's headers, which finds names in lower case.
        model: the model that was requested. The name in the reply comes first.
        url: the address of the request, without credentials.
        provider: the provider's name, for an address that the price list does not know.
    """
    reply = _merged(parts)
    usage = reply["usage"]
    if "prompt_eval_count" in usage or "eval_count" in usage:
        provider = "ollama"
    names = (reply.get("model"), reply.get("modelVersion"), model)
    models = tuple(name for name in names if isinstance(name, str))
    context = {"service_tier": reply.get("service_tier"), "speed": usage.get("speed")}
    if reply.get("object") == "batch":
        context["processing"] = "batch"
    counts = _counts(usage)
    searches = _searches(reply)
    if searches:
        counts["web_searches"] = searches
    request = _BilledRequest(counts, models, url, provider, context)
    requests = [request, *_inner_requests(request, usage)] if counts else []
    return _priced(requests, _reported_cost(reply, headers))


def _priced(requests: list[_BilledRequest], reported: float | None) -> dict[str, JsonValue]:
    """Sum the tokens of the requests behind one reply, and add their cost."""
    total = Counter[str]()
    for request in requests:
        total.update(request.counts)
    used: dict[str, JsonValue] = {unit: total[unit] for unit in _TOTALS if unit in total}
    used |= {unit: total[unit] for unit in _SUBTOTALS if total[unit]}
    if reported is not None:
        return {**used, "cost": reported}
    prices = [_list_price(request) for request in requests]
    if not prices or prices[0] is None:
        return used
    return {**used, "cost": sum(price or 0 for price in prices)}


def _list_price(request: _BilledRequest) -> float | None:
    try:
        from genai_prices import Usage, calc_price
    except ImportError:
        return None
    counts = {unit: count for unit, count in request.counts.items() if count}
    # The list rejects counts that may overlap, such as audio and cached tokens, unless the overlap is reported too.
    plain = {unit: count for unit, count in counts.items() if unit in _TOTALS + _SUBTOTALS}
    candidates = [counts] if plain == counts else [counts, plain]
    for model, seller in _entries(request):
        for units in candidates:
            with suppress(LookupError, ValueError):
                price = calc_price(Usage(**units), model, price_context=request.context, **seller)
                return float(price.total_price)
    return None


def _entries(request: _BilledRequest) -> Iterator[tuple[str, Json]]:
    """Yield where the price list may have a request's model: under its address, its provider, or its maker."""
    if request.provider in _LOCAL_SERVERS:
        return
    for model in dict.fromkeys(request.models):
        if request.url:
            yield model, {"provider_api_url": request.url}
        if request.provider not in ("", "openai", "litellm"):  # these name an API that any server may offer
            yield model, {"provider_id": request.provider}
        name = model.rpartition("/")[2].lower()  # a router writes vendor/model
        for maker, pattern in _ONLY_HOSTED.items():
            if re.match(pattern, name):
                yield name, {"provider_id": maker}


def _merged(parts: Iterable[Json]) -> Json:
    """Merge the events of a stream. Their counts are cumulative, and some events repeat only what has changed."""
    reply: Json = {}
    usage: Json = {}
    for part in parts:
        nested = (part.get(name) for name in ("response", "message", "interaction"))
        fields = next((value for value in nested if isinstance(value, dict) and "usage" in value), part)
        reply |= {name: value for name, value in fields.items() if value}
        usage |= {name: fields[name] for name in ("prompt_eval_count", "eval_count") if name in fields}
        reported = fields.get("usage") or fields.get("usageMetadata") or _at(fields, "x_groq.usage")
        if isinstance(reported, dict):
            usage |= {name: value for name, value in reported.items() if value is not None}
    return {**reply, "usage": usage}


def _counts(usage: Json) -> Counts:
    """Return a `usage` object in the units of the price list, where a total includes its subtotals."""
    counts: Counts = {}
    for unit, paths in _UNITS.items():
        found = [number for number in (_number(usage, path) for path in paths) if number is not None]
        if found:
            counts[unit] = max(found)

    # LiteLLM adds Anthropic's fields to `prompt_tokens`, which already includes them.
    uncounted = _OTHER_INPUT if "prompt_tokens" in usage else _OTHER_INPUT + _ANTHROPIC_CACHE
    for unit, names in (("input_tokens", uncounted), ("output_tokens", _OTHER_OUTPUT)):
        more = sum(_number(usage, name) or 0 for name in names)
        if more:
            counts[unit] = counts.get(unit, 0) + more
    if "completion_tokens" in usage and "output_tokens" in counts:  # Google and xAI count reasoning only in the total
        rest = (_number(usage, "total_tokens") or 0) - counts.get("input_tokens", 0)
        counts["output_tokens"] = max(counts["output_tokens"], rest)
    if "cache_write_1h_tokens" in counts:  # a stream's last event lowers the total after a compaction, but not this
        counts["cache_write_1h_tokens"] = min(counts["cache_write_1h_tokens"], counts.get("cache_write_tokens", 0))
    return counts


def _inner_requests(outer: _BilledRequest, usage: Json) -> Iterator[_BilledRequest]:
    """Yield the requests that Anthropic made while it answered, and has left out of the reply's totals."""
    for iteration in _objects(usage.get("iterations")):
        if iteration.get("type") in ("compaction", "advisor_message"):
            models = (str(iteration["model"]),) if iteration.get("model") else outer.models
            yield replace(outer, counts=_counts(iteration), models=models)


def _searches(reply: Json) -> float:
    """Return the billed web searches of OpenAI and Google, which are not in `usage`."""
    reported = _number(reply, "tool_usage.web_search.num_requests")
    if reported is not None:
        return reported
    searches = sum(_at(item, "action.type") == "search" for item in _objects(reply.get("output")))
    for candidate in _objects(reply.get("candidates")):
        queries = _at(candidate, "groundingMetadata.webSearchQueries") or ()
        sources = _at(candidate, "groundingMetadata.groundingChunks")  # a fetched page or a file is a source too
        if str(reply.get("modelVersion")).startswith("gemini-2"):  # it bills a search with sources, not each query
            searches += bool(queries and sources)
        else:
            searches += len(queries)
    return searches


def _reported_cost(reply: Json, headers: Mapping[str, str]) -> float | None:
    for path in _REPORTED_COSTS:
        cost = _dollars(_at(reply, path))
        if cost is None:
            continue
        if path == "usage.cost" and _at(reply, "usage.is_byok"):  # the provider bills the rest to the user's own key
            cost += _dollars(_at(reply, "usage.cost_details.upstream_inference_cost")) or 0
        return cost
    ticks = _number(reply, "usage.cost_in_usd_ticks")
    if ticks is not None:
        return ticks / _XAI_TICKS_PER_DOLLAR
    # LiteLLM's header is 0 before a stream, and for a model whose price it does not know.
    return _dollars(headers.get("x-litellm-response-cost")) or None


def _dollars(value: Any) -> float | None:
    """Parse an amount. A negative one or NaN would let a run exceed its budget."""
    with suppress(TypeError, ValueError, OverflowError):
        amount = float(value)
        if math.isfinite(amount) and amount >= 0:
            return amount
    return None


def _number(value: Json, path: str) -> float | None:
    found = _at(value, path)
    is_count = type(found) in (int, float) and 0 <= found < 1e15
    return found if is_count else None


def _at(value: Any, path: str) -> Any:
    """Return the value at a dotted path, or None. In one of Google's lists, a name selects a modality's count."""
    for name in path.split("."):
        if isinstance(value, list):
            value = {str(item.get("modality")): item.get("tokenCount") for item in _objects(value)}
        if not isinstance(value, dict):
            return None
        value = value.get(name)
    return value


def _objects(value: Any) -> list[Json]:
    return [item for item in value if isinstance(item, dict)] if isinstance(value, list) else []
