"""Positions, processes, origins and crash predictions of handwritten journals."""

import pytest
from support import views_stories as stories
from support.views_stories import Story

from agentbook.durable.journal.records import (
    EffectKey,
    ErrorInfo,
    Resolution,
    StepAttempt,
    StepError,
    StepValue,
    ToolIntent,
)
from agentbook.history.crash_prediction import predict
from agentbook.history.run_history import History
from agentbook.history.story import call_tree

BOOM = ErrorInfo(type="Boom", message="no")


@pytest.fixture
def story():
    story = Story(first=50)
    story.claim("kernel 1", "aaaa")
    return story


def origins(story):
    return {call.position: call.origins for call in History(story.records).calls}


def fates(history, *args):
    return {call.position: prediction.fate for call, prediction in predict(history, *args).items()}


def test_a_takeover_replays_only_its_own_turn():
    assert origins(stories.killed_in_the_unsafe_tool()) == {
        "1.0": {1: "ran"},
        "1.1": {1: "ran"},
        "2.0": {1: "ran", 2: "from the journal"},
        "2.1": {1: "ran", 2: "from the journal"},
        "2.2": {1: "interrupted", 2: "outcome unknown"},
    }


def test_a_process_that_recorded_nothing_is_not_said_to_have_replayed():
    assert origins(stories.three_holders()) == {
        "1.0": {1: "ran", 3: "from the journal"},
        "1.1": {1: "interrupted", 3: "ran again"},
        "1.2": {3: "ran"},
    }


def test_a_release_a_crash_and_a_new_attempt_differ_even_between_processes_of_one_name(story):
    story.commit()
    story.turn(1).claim("kernel 1", "bbbb", process="second")
    story.claim("kernel 1", "cccc", process="third")
    story.turn(1, 2).claim("kernel 1", "dddd")
    history = History(story.records)
    changes = [(each.ended, each.after.number) for each in history.handovers]
    assert changes == [("released", 2), ("lost", 3), ("abandoned", 1)]
    assert [history.number_of(each.claim.seq) for each in history.takeovers] == [4]


def test_a_new_attempt_has_its_own_positions_and_reuses_only_unsafe_results(story):
    story.model(0)
    paid = story.tool(1, "pay", "unsafe")
    failure = story.commit("fail", error=BOOM)
    story.turn(0, 2).claim("kernel 2", "bbbb")
    story.model(0)
    story.reused(1, paid)
    assert origins(story) == {
        "1.0": {1: "ran"},
        "1.1": {1: "ran"},
        "1.0·2": {2: "ran"},
        "1.1·2": {2: "from the journal"},
    }
    assert fates(History(story.records), failure.seq) == {"1.0": "not visited again", "1.1": "from the journal"}


def test_a_step_inside_a_tool_is_replayed_only_if_the_tool_runs_again(story):
    intent = story.intent(1, "report")
    step = story.add(StepValue(name=f"{intent.key}/fetch", value=1))
    story.result(intent)
    story.claim("kernel 2", "bbbb")
    history = History(story.records)
    assert origins(story)["1.1/fetch"] == {1: "ran"}
    assert fates(history, step.seq) == {"1.1": "runs again", "1.1/fetch": "from the journal"}
    assert fates(history) == {"1.1": "from the journal", "1.1/fetch": "not visited again"}


def test_a_sub_agent_has_the_process_numbers_of_its_root_and_its_own_prediction(story):
    story.claim("kernel 2", "bbbb")
    child = Story("order-42~agent~0~1", first=60)
    story.add(ToolIntent(position=1, name="clerk", input=None, replay="safe", key="k", child=child.run))
    child.claim("kernel 2", "cccc")
    paid = child.tool(1, "pay", "unsafe")
    history, below = History(story.records), {child.run: History(child.records)}.get
    assert call_tree(history, below)[-1].origins == {2: "ran"}
    assert fates(history, paid.intent, below) == {"1.1": "continues", "1.1/1.1": "outcome unknown"}


def test_the_effect_key_decides_about_a_keyed_call_that_may_start_again(story):
    key = EffectKey(key="refund:42", token="t", generation=1)
    start = story.add(StepAttempt(name="refund", replay="unsafe", args="a", once=key))
    story.add(Resolution(of=start.seq, outcome="did_not_happen", by="ada"))
    history = History(story.records)
    assert [fates(history, start.seq), fates(history)] == [{"refund": "outcome unknown"}, {"refund": "key decides"}]


@pytest.mark.parametrize(("code", "fate"), [("c0de", "from the journal"), ("cell", "runs again")])
def test_a_workflow_replays_an_error_and_a_cell_retries_it(story, code, fate):
    story.records[0] = story.records[0].model_copy(update={"code": code})
    story.add(StepError(name="fetch", error=BOOM, outcome="failed", raised={}))
    assert fates(History(story.records)) == {"fetch": fate}
