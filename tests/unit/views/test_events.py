"""The translation of records into stream events."""

from support.views_stories import Story, before_the_kill, given_up, killed_in_the_unsafe_tool, two_attempts

from agentbook.durable.journal.records import (
    Answer,
    Question,
    Resolution,
    StepAttempt,
    StepError,
    StepValue,
    ToolPartial,
)
from agentbook.views.events import EventTranslator


def told(story, recorded=0):
    teller = EventTranslator(recorded)
    return [event for record in story.records for event in teller.events(record)]


def kinds(events):
    return [(event.kind, event.name) for event in events]


def test_turn_yields_events_for_each_call():
    assert kinds(told(before_the_kill())) == [
        ("turn_started", "kernel 4121"),
        ("model_ended", "m"),
        ("tool_started", "search_orders"),
        ("tool_ended", "search_orders"),
        ("turn_ended", "continue"),
        ("turn_started", "kernel 4121"),
        ("model_ended", "m"),
        ("tool_started", "get_invoice"),
        ("tool_ended", "get_invoice"),
        ("tool_started", "refund"),
    ]


def test_takeover_yields_both_holders_and_the_interrupted_call():
    fenced, started, ended = told(killed_in_the_unsafe_tool())[-3:]
    assert (fenced.kind, fenced.name, fenced.text) == ("fenced", "kernel 4188", "kernel 4121")
    assert started.kind == "turn_started"
    assert (ended.kind, ended.name, ended.text, ended.error) == ("tool_ended", "refund", "holder lost", None)


def test_a_holder_that_had_ended_its_turn_is_not_fenced():
    assert "fenced" not in {event.kind for event in told(before_the_kill())}


def test_earlier_records_are_marked_as_replayed():
    events = told(before_the_kill(), recorded=5)
    assert [event.replayed for event in events] == [event.seq <= 5 for event in events]
    assert any(event.replayed for event in events)
    assert not events[-1].replayed


def test_a_reused_result_has_the_value_of_the_earlier_one():
    story = two_attempts()
    ended = [event for event in told(story) if event.kind == "tool_ended" and event.name == "charge"]
    assert [(event.attempt, event.value) for event in ended] == [(1, "ok"), (2, "ok")]


def test_model_event_has_the_response_text():
    story = Story()
    story.claim("kernel 1", "a")
    story.model(0, response={"text": "Hello.", "tool_calls": []})
    story.model(1, response="plain")
    story.model(2, response=[1])
    assert [event.text for event in told(story)[1:]] == ["Hello.", "plain", ""]


def test_error_is_formatted_on_one_line():
    story = Story()
    story.claim("kernel 1", "a")
    story.error(story.intent(0, "charge"), "ValueError", "no card")
    story.commit("fail", error={"type": "TimeoutError", "message": ""})
    assert [event.error for event in told(story)[-2:]] == ["ValueError: no card", "TimeoutError"]


def test_a_pause_says_what_must_be_decided():
    story = before_the_kill()
    story.pause("halt", subjects=["order-42.agent.1.2"])
    assert (told(story)[-1].name, told(story)[-1].text) == ("halt", "order-42.agent.1.2")


def test_steps_questions_and_resolutions_have_names():
    story = Story()
    story.claim("kernel 1", "a")
    charge = story.add(StepAttempt(name="charge", replay="unsafe", args="d"))
    story.add(StepError(name="charge", error={"type": "E", "message": "m"}, outcome="failed"))
    story.add(StepValue(name="charge", value=7))
    story.add(Question.model_validate({"id": "size", "prompt": "Which size?", "schema": {}}))
    story.add(Answer(id="size", value="XL", by="ada"))
    story.add(Resolution(of=charge.seq, outcome="happened", value=8, by="bob"))
    events = told(story)[1:]
    assert kinds(events) == [
        ("step_started", "charge"),
        ("step_ended", "charge"),
        ("step_ended", "charge"),
        ("question", "size"),
        ("answer", "size"),
        ("resolved", "charge"),
    ]
    assert [event.value for event in events[2:]] == [7, None, "XL", 8]
    assert [event.by for event in events[4:]] == ["ada", "bob"]


def test_timeout_and_unanswered_question_yield_events():
    events = [each for each in told(given_up()) if each.kind in ("timer_fired", "unanswered")]
    assert kinds(events) == [("timer_fired", ""), ("unanswered", "agreed"), ("timer_fired", "")]
    assert events[1].text == "2026-01-01T00:00:00Z"


def test_emitted_output_has_the_position_of_its_tool():
    story = Story()
    story.claim("kernel 1", "a")
    intent = story.intent(3, "fetch")
    story.add(ToolPartial(intent=intent.seq, output="half"))
    event = told(story)[-1]
    assert (event.kind, event.position, event.name, event.value) == ("tool_emitted", "1.3", "fetch", "half")


def test_a_call_of_a_sub_agent_names_its_run():
    story = Story()
    story.claim("kernel 1", "a")
    intent = story.intent(1, "bookkeeper")
    story.records[-1] = intent.model_copy(update={"child": "order-42~agent~0~1"})
    assert told(story)[-1].child == "order-42~agent~0~1"
