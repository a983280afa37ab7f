"""Budgets: the usage of a reply, which limit is exhausted, and how raising one affects the others."""

import math

import pytest

from agentbook import Budget
from agentbook.base.errors import ConfigError, LimitReached
from agentbook.base.usage import Spent, Usage, read_usage
from agentbook.book.commands.options import ResumeFilters
from agentbook.durable.journal.records import Overrun
from agentbook.durable.runs.limits import bounds_in
from agentbook.durable.runs.snapshots import RunSnapshot, StepSnapshot


@pytest.mark.parametrize(
    ("usage", "spent"),
    [
        ({"input_tokens": 10, "output_tokens": 5, "cost": 0.5}, {"tokens": 15, "cost": 0.5}),
        ({"prompt_tokens": 10, "completion_tokens": 5, "total_tokens": 15}, {"tokens": 15, "cost_untold": 1}),
        ({"total_tokens": 7, "total_cost": 1}, {"tokens": 7, "cost": 1}),
        ({"output_tokens": 5, "cached": True, "note": "x"}, {"tokens": 5, "cost_untold": 1}),
        (None, {"tokens_untold": 1, "cost_untold": 1}),
    ],
)
def test_usage_comes_from_the_models_report(usage, spent):
    assert Spent.of(read_usage(usage)) == Spent(model_calls=1, **spent)


SPENT = Usage(model_calls=3, tokens=1240, cost=0.5123)


@pytest.mark.parametrize(
    ("budget", "over", "told"),
    [
        (Budget(max_model_calls=3), Overrun(run="r", bound="max_model_calls", limit=3, reached=3),
         "max_model_calls of run r is 3, and it has made 3 model calls"),
        (Budget(max_tokens=1000), Overrun(run="r", bound="max_tokens", limit=1000, reached=1240),
         "max_tokens of run r is 1,000, and it has spent 1,240"),
        (Budget(max_tokens=5000, max_cost=0.5), Overrun(run="r", bound="max_cost", limit=0.5, reached=0.5123),
         "max_cost of run r is 0.5000, and it has spent 0.5123"),
    ],
)  # fmt: skip
def test_an_exhausted_budget_names_the_limit_and_the_usage(budget, over, told):
    assert budget.exceeded("r", SPENT) == (over, told)


def test_a_budget_allows_exactly_its_limit():
    assert Budget(max_model_calls=4, max_tokens=1241, max_cost=0.52).exceeded("r", SPENT) is None
    assert Budget(max_tokens=math.inf, max_cost=math.inf).exceeded("r", SPENT) is None


def test_unknown_usage_does_not_count_as_within_budget():
    over, told = Budget(max_cost=1).exceeded("r", Usage(model_calls=3, cost=0.1, cost_untold=2))
    assert over == Overrun(run="r", bound="max_cost", limit=1)
    assert "2 of 3 responses" in told
    halted = str(LimitReached("r", told, over.bound, over.limit, over.reached, over.run))
    assert ".resume(max_cost=float('inf'), max_model_calls=…)" in halted
    assert ".resume(max_cost=…)" not in halted
    assert Budget(max_tokens=10).exceeded("r", Usage(model_calls=3, cost_untold=2)) is None
    assert Budget(max_cost=math.inf).exceeded("r", Usage(model_calls=3, cost_untold=2)) is None


def test_omitted_limits_are_kept_and_attaching_never_lowers_one():
    kept = Budget(max_tokens=1000, max_cost=5)
    assert Budget(max_tokens=2000).over(kept) == Budget(max_tokens=2000, max_cost=5)
    assert Budget(max_tokens=500, max_cost=9).raised(kept) == Budget(max_tokens=1000, max_cost=9)


@pytest.mark.parametrize("wrong", [{}, {"max_tokens": 0}, {"max_cost": -1}, {"max_model_calls": math.nan}])
def test_a_budget_needs_a_positive_limit(wrong):
    with pytest.raises(ConfigError, match=r"at least one of|expected a positive number"):
        Budget(**wrong)


def test_typed_limits_are_parsed_as_numbers():
    assert bounds_in({"max_tokens": "1e6", "max_cost": None, "force": True}) == {"max_tokens": 1_000_000}
    assert bounds_in({"max_cost": "inf"}) == {"max_cost": math.inf}
    assert bounds_in({"force": True}) == {}
    with pytest.raises(ConfigError, match="max_cost 'much'"):
        bounds_in({"max_cost": "much"})
    for read in (bounds_in, ResumeFilters.parse):
        with pytest.raises(ConfigError, match=r"Write 100000\."):
            read({"max_tokens": "100.000"})


def test_a_removed_limit_stays_removed_in_the_snapshot():
    run = RunSnapshot(
        run="r", what="agent", type="a", created="", step=StepSnapshot(), budget=Budget(max_cost=math.inf)
    )
    assert RunSnapshot.model_validate_json(run.encode()) == run
