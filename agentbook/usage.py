"""What a reply of a model cost: its tokens and its price.

Each reply is journaled with the usage that its model reported, under the names that the model's provider uses. This
module says what is written there for a model of a provider, and is the only place where it is read: by budgets
(`Spent`), by `run.costs()` and by the table of records (`read_usage`).

Where a token's price comes from: `usage_of` takes the price that the provider reports with its reply. If there is none,
it is computed from the price list of the package genai-prices, which is installed with pydantic-ai. A model that is
missing there has no price, and then a reply has tokens but no `cost`. A model of your own reports what it likes:
``ModelReply(…, usage={"input_tokens": 12, "output_tokens": 3, "cost": 0.001})``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from pydantic import BaseModel, ConfigDict, JsonValue

if TYPE_CHECKING:
    from pydantic_ai.messages import ModelResponse

_INPUT_TOKENS = ("input_tokens", "prompt_tokens")
_OUTPUT_TOKENS = ("output_tokens", "completion_tokens")
_TOTAL_TOKENS = "total_tokens"

_DETAILS = ("cache_read_tokens", "cache_write_tokens", "output_reasoning_tokens")
"""Counts that are part of the others, kept where a provider reports them."""


def usage_of(response: ModelResponse) -> dict[str, JsonValue]:
    """Return what a provider's reply cost: tokens as it counts them, and the price in US dollars where it is known."""
    counted = response.usage
    used: dict[str, JsonValue] = {"input_tokens": counted.input_tokens, "output_tokens": counted.output_tokens}
    for name in _DETAILS:
        if amount := getattr(counted, name, 0):
            used[name] = amount
    cost = counted.cost
    if cost is None:
        try:
            cost = response.cost().total_price
        except (LookupError, ValueError):
            return used  # the price list does not know the model
    return {**used, "cost": float(cost)}


@dataclass(frozen=True, slots=True)
class Usage:
    """The usage of one reply, whatever names its provider has for it.

    Attributes:
        input: tokens sent; None if they were not reported.
        output: tokens received; None if they were not reported.
        tokens: all tokens; None if none were reported.
        cost: money, in whatever currency the model reports it; None if it was not reported.
        other: every other number, by its name.
    """

    input: float | None
    output: float | None
    tokens: float | None
    cost: float | None
    other: dict[str, float]


def read_usage(usage: Mapping[str, JsonValue] | None) -> Usage:
    reported = amounts(usage)
    money = sorted(name for name in reported if "cost" in name.split("_"))
    sent, received = _first(reported, _INPUT_TOKENS), _first(reported, _OUTPUT_TOKENS)
    known = {*_INPUT_TOKENS, *_OUTPUT_TOKENS, *money}
    if sent is None and received is None:
        tokens = reported.get(_TOTAL_TOKENS)
    else:
        tokens = (sent or 0) + (received or 0)
        known.add(_TOTAL_TOKENS)
    other = {name: amount for name, amount in reported.items() if name not in known}
    return Usage(sent, received, tokens, _first(reported, money), other)


def amounts(usage: Mapping[str, JsonValue] | None) -> dict[str, float]:
    """Return the numbers among what a model reported, without those too large to be summed as floats."""
    return {
        name: amount
        for name, amount in (usage or {}).items()
        if isinstance(amount, int | float) and not isinstance(amount, bool) and abs(amount) < 1e100
    }


def _first(reported: Mapping[str, float], names: Iterable[str]) -> float | None:
    return next((reported[name] for name in names if name in reported), None)


class Spent(BaseModel, frozen=True):
    """The sum of what several replies cost: what a budget bounds.

    Attributes:
        tokens: tokens sent and received, as the providers count them.
        cost: money, in whatever currency the models report it.
        tokens_untold: replies without a count of tokens.
        cost_untold: replies without a cost.
    """

    # It is part of records: commits hold what sub-agents have spent. Deferred, since most processes read none.
    model_config = ConfigDict(extra="forbid", ser_json_inf_nan="constants", defer_build=True)

    model_calls: int = 0
    tokens: float = 0
    cost: float = 0
    tokens_untold: int = 0
    cost_untold: int = 0

    def __add__(self, more: Spent) -> Spent:
        return Spent(
            model_calls=self.model_calls + more.model_calls, tokens=self.tokens + more.tokens,
            cost=self.cost + more.cost, tokens_untold=self.tokens_untold + more.tokens_untold,
            cost_untold=self.cost_untold + more.cost_untold,
        )  # fmt: skip


def spent_by(usage: Mapping[str, JsonValue] | None) -> Spent:
    read = read_usage(usage)
    return Spent(
        model_calls=1, tokens=read.tokens or 0, cost=read.cost or 0, tokens_untold=int(read.tokens is None),
        cost_untold=int(read.cost is None),
    )  # fmt: skip
