"""The usage that a run's models reported. Replayed responses cost nothing."""

from __future__ import annotations

import pytest
from support import views_stories as stories
from support.views_stories import Story

from agentbook.book.reading.export import frame
from agentbook.durable.journal.fold import Fold
from agentbook.durable.journal.records import ErrorInfo, FailedRequest, ModelResponse, Role, StepValue
from agentbook.views.costs import Costs, RequestCosts, costs
from agentbook.views.timeline.run_timeline import build


def spent(story: Story, **usage: object) -> Costs:
    """The costs of a story whose models all report this."""
    records = [
        record.model_copy(update={"usage": usage}) if record.kind == "model" else record for record in story.records
    ]
    return costs(build(records))


def test_tokens_and_money_are_added_up_for_each_model_and_turn():
    found = spent(stories.many_turns(2), input_tokens=100, output_tokens=7, cost=0.5)
    assert found.total == RequestCosts("total", requests=4, input=400, output=28, cost=2.0)
    assert found.by_model == (RequestCosts("m", requests=4, input=400, output=28, cost=2.0),)
    assert [each.name for each in found.by_turn] == ["turn 1", "turn 2"]
    assert found.by_turn[0] == RequestCosts("turn 1", requests=2, input=200, output=14, cost=1.0)


def test_a_narrow_table_does_not_put_the_name_of_a_column_before_a_value_that_begins_with_it():
    html = spent(stories.many_turns(2), input_tokens=100)._repr_mimebundle_()["text/html"]
    assert "<td><bdi>turn 1<" in html
    assert '<td title="model"><bdi>m<' in html


def test_replayed_response_is_not_a_request_and_costs_nothing():
    found = spent(stories.killed_after_the_result(), input_tokens=100)
    assert (found.total.requests, found.total.replayed, found.total.input) == (2, 1, 200)
    assert "1 response replayed at no cost" in str(found)


@pytest.mark.parametrize(
    ("usage", "expected"),
    [
        ({"prompt_tokens": 3, "completion_tokens": 4, "total_tokens": 7}, (3, 4, None, {})),
        ({"total_tokens": 7}, (None, None, None, {"total_tokens": 7})),
        ({"cost_usd": 0.25, "seconds": 2.5}, (None, None, 0.25, {"seconds": 2.5})),
        ({"input_tokens": 3, "cached": True, "details": {"a": 1}, "note": "x"}, (3, None, None, {})),
        ({"costly": 1}, (None, None, None, {"costly": 1})),
    ],
)
def test_usage_names_of_providers_are_normalized(usage, expected):
    story = Story()
    story.claim("kernel 1", "aaaa")
    story.model(0)
    total = spent(story, **usage).total
    assert (total.input, total.output, total.cost, total.other) == expected


def test_missing_usage_is_reported():
    text = str(spent(stories.many_turns(1)))
    assert text.splitlines()[0] == "order-42 · 2 model requests · the model reports no usage"
    assert "tokens" not in text


def test_requests_of_a_sub_agent_are_counted_under_its_name():
    parent, child = Story("parent"), Story("child", first=10)
    parent.claim("kernel 1", "aaaa")
    parent.model(0)
    parent.intent(1, "file")
    parent.records[-1] = parent.records[-1].model_copy(update={"child": "child"})
    child.claim("kernel 1", "bbbb")
    child.model(0)
    found = costs(build(parent.records).adopt({"child": build(child.records)}.get))
    assert found.total.requests == 2
    assert [each.name for each in found.by_turn] == ["turn 1", "turn 1 · file · turn 1"]


def test_a_long_run_keeps_its_first_and_newest_turns_and_loses_no_request():
    found = spent(stories.many_turns(500), input_tokens=1)
    shown = str(found)
    assert "… 440 more …" in shown
    assert "turn 500" in shown
    assert sum(each.requests for each in found.by_turn) == 1000


def test_dataframe_has_holders_replays_and_tokens():
    story = stories.killed_after_the_result()
    used = {"usage": {"input_tokens": 5, "output_tokens": 2}}
    records = [record.model_copy(update=used) if record.kind == "model" else record for record in story.records]
    table = frame([build(records)])
    assert list(table["process"]) == [1, 1, 1, 1, 2, 2, 2]
    assert list(table["replayed"]) == [0, 1, 0, 1, 0, 0, 0]
    assert list(table["tokens"].dropna()) == [7, 7]
    assert list(table[table["kind"] == "tool.result"]["name"]) == ["charge"]
    assert set(table["run"]) == {"order-42"}


def test_a_request_that_may_have_been_in_flight_at_a_crash_is_counted():
    story = Story()
    story.claim("kernel 1", "a")
    story.claim("kernel 2", "b")
    story.model(0)
    found = costs(build(story.records))
    assert (found.total.requests, found.total.interrupted) == (1, 1)
    assert "interrupted" in str(found)
    assert spent(stories.killed_in_the_unsafe_tool()).total.interrupted == 0


def test_costs_and_the_budget_count_the_same_requests():
    """A budget reads the fold, which a worker has anyway, and the views read the history."""
    story, usage = Story(), {"input_tokens": 5, "output_tokens": 2, "cost": 0.5}
    failure = {"error": ErrorInfo(type="ModelError", message="no"), "retriable": True, "ms": 1}
    story.claim("kernel 1", "aaaa")
    story.add(FailedRequest(position=0, model="m", **failure))
    story.add(FailedRequest(position=0, model="m", **failure, response={"text": "trunc"}, usage=usage))
    story.add(ModelResponse(position=0, model="m", request="d", response=None, ms=1, usage=usage))
    story.claim("kernel 2", "bbbb")
    story.add(ModelResponse(position=1, model="m", request="d", response=None, ms=1, source="original#1"))
    story.add(StepValue(name="ask", value="yes", role=Role(kind="model", name="m", usage=usage)))
    fold = Fold()
    for record in story.records:
        fold.add(record)
    timeline = build(story.records)
    total = costs(timeline).total
    assert (fold.spent.model_calls, fold.spent.tokens, fold.spent.cost) == (3, 21, 1.5)
    assert (total.requests, total.input + total.output, total.cost) == (3, 21, 1.5)
    assert " · 21 tokens · $1.5000 · " in timeline.totals
