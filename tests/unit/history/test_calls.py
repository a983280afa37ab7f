"""A journal is read as calls, whichever form it stores them in."""

import pytest
from support import views_stories as stories
from support.views_stories import Story

from agentbook import UsageError
from agentbook.durable.journal.records import (
    Answer,
    ErrorInfo,
    FailedRequest,
    Question,
    Resolution,
    Role,
    StepAttempt,
    StepError,
    StepValue,
    Timer,
    TimerFired,
    ToolIntent,
)
from agentbook.history.run_history import History
from agentbook.history.story import call_tree
from agentbook.views.call_list import CallList
from agentbook.views.costs import costs
from agentbook.views.timeline.run_timeline import build

BOOM = ErrorInfo(type="Boom", message="no")


def claimed(run="order-42", first=1):
    story = Story(run, first)
    story.claim("kernel 1", "aaaa")
    return story


def summary(story):
    return [(call.kind, call.name, call.input, call.status, call.output) for call in History(story.records).calls]


def test_calls_by_position_and_steps_with_a_role_read_the_same():
    by_position, by_name = claimed(), claimed()
    by_position.model(0, response={"text": "hi"})
    by_position.result(by_position.intent(1, "refund", "unsafe", {"order": 42}), "done")
    by_name.add(StepValue(name="setup", value=1, role=Role(kind="internal")))
    by_name.add(StepValue(name="model-1", value={"text": "hi"}, role=Role(kind="model", name="m")))
    tool = Role(kind="tool", name="refund")
    by_name.add(StepAttempt(name="refund-1.1", replay="unsafe", args="a", role=tool, input={"order": 42}))
    by_name.add(StepValue(name="refund-1.1", value="done"))
    expected = [
        ("model", "m", None, "completed", {"text": "hi"}),
        ("tool", "refund", {"order": 42}, "completed", "done"),
    ]
    assert summary(by_position) == summary(by_name) == expected


def test_questions_sleeps_and_inputs_are_calls():
    story = claimed()
    story.placed(0, "steer", "faster")
    story.add(Question.model_validate({"id": "size", "prompt": "Which size?", "schema": {}}))
    story.add(Timer(name="nap", wake_at="2026-01-02T00:00:00Z"))
    assert [call[3] for call in summary(story)] == ["completed", "open", "open"]
    story.add(Answer(id="size", value="L"))
    story.add(TimerFired(name="nap"))
    assert summary(story) == [
        ("input", "steer", None, "completed", "faster"),
        ("question", "size", "Which size?", "completed", "L"),
        ("sleep", "nap", "2026-01-02T00:00:00Z", "completed", None),
    ]


def test_a_sleep_without_a_recorded_end_is_completed_once_the_run_has_continued():
    story = claimed()
    story.add(Timer(name="short", wake_at="2025-12-31T00:00:00Z"))
    story.add(Timer(name="long", wake_at="2026-01-02T00:00:00Z"))
    story.model(0)
    assert [call[3] for call in summary(story)] == ["completed", "open", "completed"]


def test_a_step_stays_one_call_through_an_unknown_outcome_and_its_resolution():
    story = claimed()
    start = story.add(StepAttempt(name="pay", replay="unsafe", args="a"))
    story.add(StepError(name="pay", error=BOOM, outcome="unknown"))
    history = History(story.records)
    (call,) = history.calls
    assert (call.status, call.error) == ("unknown", BOOM)
    history.add(story.add(Resolution(of=start.seq, outcome="happened", value=7, by="ann"), claim="r"))
    assert (history.calls, call.status, call.output, call.seqs) == ([call], "completed", 7, [2, 3, 4])


def test_a_model_call_counts_the_usage_of_a_truncated_reply_and_is_named_after_the_model_that_answered():
    story = claimed()
    reply = {"response": {"text": "trunc"}, "usage": {"output_tokens": 9}}
    cut = FailedRequest(position=0, model="first", error=BOOM, retriable=True, ms=1, **reply)
    story.add(cut)
    story.model(0)
    (call,) = History(story.records).calls
    assert (call.name, call.status, call.usage) == ("m", "completed", {"output_tokens": 9})


def test_an_unsafe_model_step_is_one_call_with_the_usage_of_its_reply():
    story, role = claimed(), Role(kind="model", name="m")
    story.add(StepAttempt(name="draft", replay="unsafe", args="a", role=role))
    story.add(StepValue(name="draft", value="hi", role=role.model_copy(update={"usage": {"input_tokens": 3}})))
    story.commit("complete")
    timeline = build(story.records)
    assert [(row.label, row.cells[1].text) for row in timeline.rows()] == [("model", "● ran")]
    assert costs(timeline).total.input == 3


def test_a_result_that_a_new_attempt_reuses_has_the_input_and_output_of_the_original():
    story = claimed()
    paid = story.result(story.intent(0, "pay", "unsafe", {"cents": 5}), "paid")
    story.turn(0, 2).claim("kernel 1", "bbbb")
    story.reused(0, paid)
    assert summary(story) == [("tool", "pay", {"cents": 5}, "completed", "paid")] * 2


def test_calls_of_sub_agents_are_listed_in_recorded_order():
    parent, child = claimed(), claimed("child", first=10)
    start = parent.add(ToolIntent(position=0, name="clerk", input=None, replay="safe", key="k", child="child"))
    child.model(0)
    parent.next = 20
    parent.result(start)
    parent.model(1)
    calls = call_tree(History(parent.records), {"child": History(child.records)}.get)
    assert [(call.position, call.run, call.depth) for call in calls] == [
        ("1.0", "order-42", 0),
        ("1.0/1.0", "child", 1),
        ("1.1", "order-42", 0),
    ]
    assert calls[0].children == [calls[1]]


def test_a_call_is_found_by_position_key_or_unique_name():
    calls = CallList("order-42", History(stories.killed_in_the_unsafe_tool().records).calls)
    refund = calls.find("refund")
    assert refund is calls[4] is calls["2.2"] is calls.find("order-42.agent.1.2")
    assert refund.status == "unknown"
    for ambiguous_or_missing in ("m", "nothing", 99):
        with pytest.raises(UsageError):
            calls.find(ambiguous_or_missing)
    assert calls.to_frame().loc["2.2", ["replay", "origin"]].tolist() == ["unsafe", "outcome unknown"]
    with pytest.raises(UsageError, match=r'a string such as "2\.2"'):
        calls.find(2.2)
    assert calls[:0].to_frame().empty
