"""A completed run lists the unsafe calls whose outcome is unknown."""

from __future__ import annotations

import pytest
from support import views_stories as stories
from support.views_stories import Story

from agentbook.durable.journal.fold import fold
from agentbook.durable.journal.records import Resolution, StepAttempt, StepValue, ToolIntent
from agentbook.durable.journal.unknown_outcomes import may_have_happened_in
from agentbook.history.run_history import History
from agentbook.views.chat import display as chat_display
from agentbook.views.chat import transcript as chat
from agentbook.views.run_facts import RunFacts
from agentbook.views.timeline.run_timeline import build
from agentbook.views.words import calls_to_check


def completed() -> Story:
    """The run completes although the outcome of its refund is unknown."""
    story = stories.killed_in_the_unsafe_tool()
    story.model(3)
    story.commit("complete", output="done")
    return story


def test_every_view_of_a_completed_run_lists_unknown_outcomes() -> None:
    records = completed().records
    timeline, talk = build(records), chat.build(records, RunFacts(status="completed"))
    for shown in (str(timeline), chat_display.render_text(talk)):
        assert shown.splitlines()[0].endswith("finished · check whether refund went through")
    for shown in (timeline.to_html(), chat_display.render_html(talk)):
        assert '<span class="ab-state ab-tone-you">● finished · check whether refund went through' in shown


def test_no_warning_while_running_or_if_every_outcome_is_known() -> None:
    assert build(stories.killed_in_the_unsafe_tool().records).head.check is None
    assert build(stories.killed_after_the_result().records).head.check is None
    assert build(stories.three_holders().records).head.check is None


def test_unknown_call_of_a_failed_attempt_is_listed() -> None:
    assert (
        calls_to_check(History(stories.two_attempts().records).unknown_calls()) == "check whether refund went through"
    )


@pytest.mark.parametrize(
    "story", [completed, stories.killed_after_the_result, stories.three_holders, stories.two_attempts]
)
def test_final_commit_takes_unknown_calls_from_the_fold(story) -> None:
    records = story().records[:-1]
    assert may_have_happened_in(fold(records)) == History(records).unknown_calls()


def test_safe_calls_are_listed_only_if_the_model_was_told_and_sub_agents_never() -> None:
    story = Story()
    story.claim("kernel 1", "aaaa")
    story.intent(2, "look")
    story.interrupted(story.intent(0, "search"))
    story.interrupted(story.add(ToolIntent(position=1, name="ask", input=None, replay="unsafe", key="k", child="c")))
    assert History(story.records).unknown_calls() == ["search"]


@pytest.mark.parametrize("outcome", ["happened", "failed", "did_not_happen"])
def test_resolution_settles_a_call_and_its_earlier_starts(outcome: str) -> None:
    story = Story()
    story.claim("kernel 1", "aaaa")
    story.interrupted(story.intent(0, "refund", "unsafe"))
    refund = story.intent(0, "refund", "unsafe")
    charge = story.intent(1, "charge", "unsafe")
    assert calls_to_check(History(story.records).unknown_calls()) == "check whether refund ×2, charge went through"
    error = {"type": "E", "message": "no"} if outcome == "failed" else None
    said = Resolution.model_validate({"of": refund.seq, "outcome": outcome, "error": error, "by": "ada"})
    story.add(said)
    assert calls_to_check(History(story.records).unknown_calls()) == "check whether charge went through"
    # It had not happened, ran again, and nobody saw that end either.
    story.interrupted(refund)
    assert calls_to_check(History(story.records).unknown_calls()) == "check whether charge, refund went through"
    story.result(charge)
    assert calls_to_check(History(story.records).unknown_calls()) == "check whether refund went through"


def test_unsafe_step_is_listed_until_it_has_a_value() -> None:
    story = Story()
    story.claim("kernel 1", "aaaa")
    story.add(StepAttempt(name="pay", replay="unsafe", args="d"))
    assert calls_to_check(History(story.records).unknown_calls()) == "check whether pay went through"
    story.add(StepValue(name="pay", value=1))
    assert calls_to_check(History(story.records).unknown_calls()) is None
