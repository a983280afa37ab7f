"""Token usage and cost of model replies.

Each reply is journaled with the usage that its model reported, under the provider's own key names. Only this module
interprets those keys: for budgets (`Spent`), and for `run.costs()` and the record table (`read_usage`).

prices.py counts and prices a provider's reply. If its price is unknown, a reply has no `cost`. A custom model can
report its own: ``ModelReply(…, usage={"input_tokens": 12, "output_tokens": 3, "cost": 0.001})``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from pydantic import BaseModel, ConfigDict, JsonValue

_INPUT_TOKENS = ("input_tokens", "prompt_tokens")
_OUTPUT_TOKENS = ("output_tokens", "completion_tokens")
_TOTAL_TOKENS = "total_tokens"

AUXILIARY = "auxiliary"
"""Marks the usage of a request that is no model call, such as embeddings. Only what it reports is counted."""


@dataclass(frozen=True, slots=True)
class Usage:
    """The usage of one reply, independent of the provider's key names. Unreported values are None.

    `input`, `output` and their total `tokens` are token counts. `cost` is in the currency that the model reports.
    """

    input: float | None
    output: float | None
    tokens: float | None
    cost: float | None
    other: dict[str, float]


def read_usage(usage: Mapping[str, JsonValue] | None) -> Usage:
    reported = amounts(usage)
    money = sorted(name for name in reported if "cost" in name.split("_"))
    sent = _first(reported, _INPUT_TOKENS)
    received = _first(reported, _OUTPUT_TOKENS)
    known = {*_INPUT_TOKENS, *_OUTPUT_TOKENS, *money}
    if sent is None and received is None:
        tokens = reported.get(_TOTAL_TOKENS)
    else:
        tokens = (sent or 0) + (received or 0)
        known.add(_TOTAL_TOKENS)
    other = {name: amount for name, amount in reported.items() if name not in known}
    return Usage(sent, received, tokens, _first(reported, money), other)


def amounts(usage: Mapping[str, JsonValue] | None) -> dict[str, float]:
    """Return the numeric usage values, except those too large to sum as floats."""
    numbers: dict[str, float] = {}
    for name, amount in (usage or {}).items():
        if isinstance(amount, int | float) and not isinstance(amount, bool) and abs(amount) < 1e100:
            numbers[name] = amount
    return numbers


def _first(reported: Mapping[str, float], names: Iterable[str]) -> float | None:
    return next((reported[name] for name in names if name in reported), None)


class Spent(BaseModel, frozen=True):
    """The total usage of several replies, which is checked against a budget.

    Attributes:
        tokens: Input plus output tokens.
        cost: The cost, in the currency that the models report.
        tokens_untold: The number of replies that reported no token count.
        cost_untold: The number of replies that reported no cost.
    """

    # Commit records store this for sub-agents. The schema is built lazily, because most processes never read one.
    model_config = ConfigDict(extra="forbid", ser_json_inf_nan="constants")

    model_calls: int = 0
    tokens: float = 0
    cost: float = 0
    tokens_untold: int = 0
    cost_untold: int = 0

    def __add__(self, more: Spent) -> Spent:
        return Spent(
            model_calls=self.model_calls + more.model_calls,
            tokens=self.tokens + more.tokens,
            cost=self.cost + more.cost,
            tokens_untold=self.tokens_untold + more.tokens_untold,
            cost_untold=self.cost_untold + more.cost_untold,
        )


def is_auxiliary(usage: Mapping[str, JsonValue] | None) -> bool:
    return usage is not None and usage.get(AUXILIARY) is True


def spent_by(usage: Mapping[str, JsonValue] | None) -> Spent:
    read = read_usage(usage)
    if is_auxiliary(usage):
        return Spent(tokens=read.tokens or 0, cost=read.cost or 0)
    return Spent(
        model_calls=1,
        tokens=read.tokens or 0,
        cost=read.cost or 0,
        tokens_untold=int(read.tokens is None),
        cost_untold=int(read.cost is None),
    )
