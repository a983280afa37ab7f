"""Budgets: limits on model usage, which `agents/worker/usage_tally.py` checks before each request."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from agentbook.base.errors import ConfigError
from agentbook.base.usage import Usage
from agentbook.durable.journal.records import Overrun

BUDGET_BOUNDS = ("max_tokens", "max_cost", "max_model_calls")


@dataclass(frozen=True, slots=True, kw_only=True)
class Budget:
    """Limits on the model usage of a run, including its sub-agents. None means no limit.

    The budget is checked before each model request. Usage is counted from the journal, so it accumulates across
    restarts, retries and workers. A run that exhausts its budget halts, and resumes from the same point when the user
    raises the budget (`Run.resume`). Concurrent requests can together exceed it.

    Attributes:
        max_tokens: input plus output tokens, as reported by the providers.
        max_cost: cost as reported by the models. In US dollars if agentbook knows the price.
        max_model_calls: number of model responses.

    Raises:
        ConfigError: a limit is not positive, or no limit is set.

    Example:
        >>> Budget(max_cost=0.5, max_model_calls=40)
        Budget(max_tokens=None, max_cost=0.5, max_model_calls=40)
    """

    max_tokens: float | None = None
    max_cost: float | None = None
    max_model_calls: float | None = None

    def __post_init__(self) -> None:
        bounds = {name: getattr(self, name) for name in BUDGET_BOUNDS}
        if all(value is None for value in bounds.values()):
            raise ConfigError(f"A Budget needs at least one of {', '.join(BUDGET_BOUNDS)}.")
        for name, value in bounds.items():
            if value is not None and not value > 0:
                raise ConfigError(f"Invalid {name} {value}: expected a positive number, or math.inf for no limit.")

    def over(self, other: Budget | None) -> Budget:
        """Return this budget, with unset limits taken from `other`."""
        if other is None:
            return self
        return self._with(other, lambda own, theirs: theirs if own is None else own)

    def raised(self, other: Budget | None) -> Budget:
        """Return a budget with the higher of each limit in this budget and `other`."""
        if other is None:
            return self
        return self._with(other, lambda own, theirs: max(own or 0, theirs or 0) or None)

    def exceeded(self, run: str, spent: Usage, owner: str = "") -> tuple[Overrun, str] | None:
        """Return the first limit that another request would exceed, with a message, or None.

        Args:
            run: the id of the run that owns the budget.
            spent: the run's usage so far.
            owner: how the message names the run, if not by its id.
        """
        owner = owner or f"run {run}"
        calls = spent.model_calls
        limit = self.max_model_calls
        if limit is not None and calls >= limit:
            message = f"max_model_calls of {owner} is {_format_number(limit)}, and it has made {calls:,} model calls"
            return Overrun(run=run, bound="max_model_calls", limit=limit, reached=calls), message
        for bound, limit, reached, unreported in (
            ("max_tokens", self.max_tokens, spent.tokens or 0, spent.tokens_untold),
            ("max_cost", self.max_cost, spent.cost or 0, spent.cost_untold),
        ):
            if limit is None or limit == math.inf:
                continue
            if reached >= limit:
                message = f"{bound} of {owner} is {_format_number(limit)}, and it has spent {_format_number(reached)}"
                return Overrun(run=run, bound=bound, limit=limit, reached=reached), message
            if unreported:
                message = (
                    f"{bound} of {owner} is {_format_number(limit)}, but its usage is unknown. The models "
                    f"reported none for {unreported} of {calls} responses"
                )
                return Overrun(run=run, bound=bound, limit=limit), message
        return None

    def _with(self, other: Budget, choose: Callable[[float | None, float | None], float | None]) -> Budget:
        return Budget(**{name: choose(getattr(self, name), getattr(other, name)) for name in BUDGET_BOUNDS})


def _format_number(amount: float) -> str:
    return f"{amount:,.0f}" if float(amount).is_integer() else f"{amount:,.4f}"
