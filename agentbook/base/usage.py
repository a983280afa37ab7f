"""Token usage and cost of model replies.

Each reply is journaled with the usage that its model reported, under the provider's own key names. Only this module
interprets those keys. Every total is a sum of `Usage`, and `records.paid_usage` decides what a record adds to it.

prices.py counts and prices a provider's reply. If its price is unknown, a reply has no `cost`. A custom model can
report its own: ``ModelReply(…, usage={"input_tokens": 12, "output_tokens": 3, "cost": 0.001})``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from pydantic import BaseModel, ConfigDict, JsonValue

_INPUT_TOKENS = ("input_tokens", "prompt_tokens")
_OUTPUT_TOKENS = ("output_tokens", "completion_tokens")
_TOTAL_TOKENS = "total_tokens"

AUXILIARY = "auxiliary"
"""Marks the usage of a request that is no model call, such as embeddings. Only what it reports is counted."""


@dataclass(frozen=True, slots=True)
class Usage:
    """The usage of any number of replies, independent of the providers' key names. An unreported amount is None.

    Attributes:
        model_calls: The number of replies, without those that are `AUXILIARY`.
        tokens: `input` plus `output` tokens, or the total of a reply that does not separate them.
        cost: The cost, in the currency that the models report.
        tokens_untold: The number of model calls that reported no token count.
        cost_untold: The number of model calls that reported no cost.
        reported: All amounts, under the providers' own names.
    """

    model_calls: int = 0
    input: float | None = None
    output: float | None = None
    tokens: float | None = None
    cost: float | None = None
    tokens_untold: int = 0
    cost_untold: int = 0
    reported: dict[str, float] = field(default_factory=dict[str, float])

    def __add__(self, more: Usage) -> Usage:
        reported = dict(self.reported)
        for name, amount in more.reported.items():
            reported[name] = reported.get(name, 0) + amount
        return Usage(
            model_calls=self.model_calls + more.model_calls,
            input=_plus(self.input, more.input),
            output=_plus(self.output, more.output),
            tokens=_plus(self.tokens, more.tokens),
            cost=_plus(self.cost, more.cost),
            tokens_untold=self.tokens_untold + more.tokens_untold,
            cost_untold=self.cost_untold + more.cost_untold,
            reported=reported,
        )

    @property
    def whole_tokens(self) -> int | None:
        """`tokens` as an integer, for a table."""
        return None if self.tokens is None else int(self.tokens)

    @property
    def other(self) -> dict[str, float]:
        """The reported amounts that `input`, `output` and `cost` do not show."""
        shown = {*_INPUT_TOKENS, *_OUTPUT_TOKENS, *_costs_in(self.reported)}
        if self.input is not None or self.output is not None:
            shown.add(_TOTAL_TOKENS)
        return {name: amount for name, amount in self.reported.items() if name not in shown}


NO_USAGE = Usage()


def total_usage(parts: Iterable[Usage | None]) -> Usage:
    return sum(filter(None, parts), NO_USAGE)


def read_usage(usage: Mapping[str, JsonValue] | None) -> Usage:
    """Interpret what one reply has reported. A reply without a report still counts as a model call."""
    reported = amounts(usage)
    sent = _first(reported, _INPUT_TOKENS)
    received = _first(reported, _OUTPUT_TOKENS)
    tokens = _plus(sent, received)
    if tokens is None:
        tokens = reported.get(_TOTAL_TOKENS)
    cost = _first(reported, _costs_in(reported))
    is_model_call = not is_auxiliary(usage)
    return Usage(
        model_calls=int(is_model_call),
        input=sent,
        output=received,
        tokens=tokens,
        cost=cost,
        tokens_untold=int(is_model_call and tokens is None),
        cost_untold=int(is_model_call and cost is None),
        reported=reported,
    )


def is_auxiliary(usage: Mapping[str, JsonValue] | None) -> bool:
    return usage is not None and usage.get(AUXILIARY) is True


def amounts(usage: Mapping[str, JsonValue] | None) -> dict[str, float]:
    """Return the numeric usage values, except those too large to sum as floats."""
    numbers: dict[str, float] = {}
    for name, amount in (usage or {}).items():
        if isinstance(amount, int | float) and not isinstance(amount, bool) and abs(amount) < 1e100:
            numbers[name] = amount
    return numbers


def _first(reported: Mapping[str, float], names: Iterable[str]) -> float | None:
    return next((reported[name] for name in names if name in reported), None)


def _costs_in(reported: Mapping[str, float]) -> list[str]:
    return sorted(name for name in reported if "cost" in name.split("_"))


def _plus(one: float | None, other: float | None) -> float | None:
    if one is None:
        return other
    if other is None:
        return one
    return one + other


class Spent(BaseModel, frozen=True):
    """A `Usage` as a commit stores it. It has only the amounts that a budget checks."""

    # The schema is built lazily, because most processes never read one.
    model_config = ConfigDict(extra="forbid", ser_json_inf_nan="constants")

    model_calls: int = 0
    tokens: float = 0
    cost: float = 0
    tokens_untold: int = 0
    cost_untold: int = 0

    @classmethod
    def of(cls, usage: Usage) -> Spent:
        return cls(**{name: getattr(usage, name) or 0 for name in cls.model_fields})

    def as_usage(self) -> Usage:
        return Usage(**self.model_dump())
