"""The audit of named records: valid orders, and how each violation is reported."""

import pytest
from support.journal_model import RUN, STEP
from support.journal_records import FIRST, HEAD, claim, commit, journal, only

from agentbook.durable.journal.check import check
from agentbook.durable.journal.records import (
    Answer,
    ErrorInfo,
    Pause,
    Question,
    QuestionClosed,
    Resolution,
    SagaFailed,
    StepAttempt,
    StepError,
    StepRuling,
    StepValue,
    Timer,
    TimerFired,
    Wait,
)

ERROR = ErrorInfo(type="E", message="m")
QUESTION = Question.model_validate({"id": "q", "prompt": "Which?", "schema": {}})


def mark(name="charge"):
    return "a", StepAttempt(name=name, replay="unsafe", args="d")


def value(name="charge"):
    return "a", StepValue(name=name, value=1)


def error(outcome, name="charge"):
    return "a", StepError(name=name, error=ERROR, outcome=outcome)


def stands(*after, name="pay"):
    return "a", StepAttempt(name=name, replay="unsafe", args="d", after=list(after))


def ruled(ruling="retried", name="charge", **fields):
    if ruling == "retried":
        fields["steps"] = [name]
    return "r", StepRuling(name=name, ruling=ruling, by="ann", **fields)


def paused(reason="halt", **fields):
    return "a", Pause(reason=reason, head=HEAD, **fields)


def said(of, outcome="did_not_happen"):
    return "a", Resolution(of=of, outcome=outcome, by="ann", **({"error": ERROR} if outcome == "failed" else {}))


START = ("a", FIRST)
ASKED, ANSWERED, CLOSED = ("a", QUESTION), ("a", Answer(id="q", value=1)), ("a", QuestionClosed(id="q"))
SLEEP, SLEPT, TIMED_OUT = ("a", Timer(name="t", wake_at="x")), ("a", TimerFired(name="t")), ("a", TimerFired(code=":1"))
AGAIN = "b", claim(dispatch=2)
CLEAN = {
    "a safe step": [START, value()],
    "an unsafe step": [START, mark(), value()],
    "one that failed, and ran again": [START, mark(), error("failed"), mark(), value()],
    "one that did not start, and ran again": [START, mark(), error("not_started"), mark(), value()],
    "one that failed, and runs as safe now": [START, mark(), error("failed"), value()],
    "one that is unknown": [START, mark(), error("unknown")],
    "one whose holder died": [START, mark(), ("b", claim()), ("b", commit())],
    "one that did not happen, and ran again": [START, mark(), error("unknown"), said(3 - 1), mark(), value()],
    "one whose holder died, that did not happen": [START, mark(), said(2), mark(), value()],
    "one of which somebody said how it ended": [START, mark(), said(2, "happened")],
    "one resolved from outside": [
        START, mark(), ("a", Pause(reason="halt", subjects=[f"{RUN}.{STEP}.@charge"], head=HEAD)),
        ("r", Resolution(of=2, outcome="happened", by="ann")), ("b", claim(dispatch=2)),
    ],
    "several at once": [START, mark(), mark("mail"), value("mail"), value()],
    "a sleep, a question and its answer": [
        START, ("a", Timer(name="t", wake_at="x")), ("a", QUESTION), ("a", Answer(id="q", value=1)),
    ],
    "a sleep that others could have overtaken": [START, SLEEP, SLEPT],
    "a question that is given up": [START, ASKED, TIMED_OUT, CLOSED],
    "a claim after a pause that people have answered": [
        START, mark(), paused(subjects=[f"{RUN}.{STEP}.@charge"]),
        ("r", Resolution(of=2, outcome="happened", by="ann")),
        ("s", StepRuling(name="pay", ruling="added", by="ann")), AGAIN,
    ],
    "what stands on an error": [START, mark(), error("failed"), stands(3)],
    "what stands on what a person said": [START, mark(), said(2, "failed"), stands(3)],
    "an error on which something stands, that is asked again as a person says": [
        START, mark(), error("failed"), stands(3), paused(), ruled(), AGAIN, ("b", mark()[1]),
    ],
    "a step under a new name": [START, mark(), paused(), ruled("renamed", "pay", was="charge"), AGAIN],
}  # fmt: skip


@pytest.mark.parametrize("name", CLEAN)
def test_correct_journals_of_named_steps_are_clean(name):
    report = check(journal(*CLEAN[name]))
    assert report, report


def broken(rule, seq, *others, entries):
    only(journal(START, *entries), rule, seq, *others)


def test_finds_a_second_value_of_a_step():
    broken("one value per step", 3, 2, entries=[value(), value()])


def test_finds_a_start_after_the_value():
    broken("no step starts after it has a value", 4, 3, entries=[mark(), value(), mark()])


def test_finds_a_second_open_intent():
    broken("one open intent per step", 3, 2, entries=[mark(), mark()])


@pytest.mark.parametrize("ended", [error("unknown"), said(2, "happened"), said(2, "failed")])
def test_finds_an_intent_after_a_step_that_must_not_rerun(ended):
    broken("one open intent per step", 4, 3, entries=[mark(), ended, mark()])


@pytest.mark.parametrize("outcome", ["not_started", "failed", "unknown"])
def test_finds_an_error_without_an_intent(outcome):
    broken("an outcome closes an open intent", 2, entries=[error(outcome)])


def test_finds_a_second_error_for_an_intent():
    broken("an outcome closes an open intent", 4, 2, 3, entries=[mark(), error("failed"), error("failed")])


def test_finds_a_value_after_an_unknown_outcome():
    broken("an outcome closes an open intent", 4, 2, 3, entries=[mark(), error("unknown"), value()])


@pytest.mark.parametrize("ended", [value(), error("failed"), error("not_started"), said(2, "happened")])
def test_finds_a_resolution_of_a_closed_intent(ended):
    broken("a resolution closes an open intent", 4, 3, entries=[mark(), ended, said(2)])


def test_finds_a_duplicate_timer():
    timer = "a", Timer(name="t", wake_at="x")
    broken("each timer once", 3, 2, entries=[timer, timer])


def test_finds_a_duplicate_question():
    broken("each question once", 3, 2, entries=[("a", QUESTION), ("a", QUESTION)])


def test_finds_a_second_answer():
    answer = "a", Answer(id="q", value=1)
    broken("one answer per question", 4, 3, entries=[("a", QUESTION), answer, answer])


def test_finds_an_answer_without_a_question():
    broken("every answer has its question", 2, entries=[("a", Answer(id="q", value=1))])


def test_finds_a_saga_that_fails_twice():
    failed = "a", SagaFailed(cause=ERROR)
    broken("a saga fails once", 3, 2, entries=[failed, failed])


def test_finds_a_timer_that_fires_twice():
    broken("each timer fires once", 4, 3, entries=[SLEEP, SLEPT, SLEPT])
    broken("each timer fires once", 3, 2, entries=[TIMED_OUT, TIMED_OUT])


def test_finds_a_fired_timer_that_was_never_set():
    broken("every end has its timer", 2, entries=[SLEPT])


def test_finds_a_question_closed_twice_or_never_asked():
    broken("each question closed once", 4, 3, entries=[ASKED, CLOSED, CLOSED])
    broken("every end has its question", 2, entries=[CLOSED])


def test_finds_an_answer_to_a_closed_question():
    broken("no answer to a closed question", 4, 3, entries=[ASKED, CLOSED, ANSWERED])


def test_finds_an_answered_question_that_is_closed():
    broken("an answered question is not closed", 4, 3, entries=[ASKED, ANSWERED, CLOSED])


def test_finds_a_pause_for_a_closed_question():
    waits = paused("question", wait=Wait(questions=["q"]))
    broken("no pause waits for a closed question", 4, 3, entries=[ASKED, CLOSED, waits])


@pytest.mark.parametrize("between", [[], [("r", StepRuling(name="pay", ruling="added", by="ann"))]])
def test_finds_a_dispatch_that_continues_after_its_pause(between):
    broken("a pause ends its dispatch", 3 + len(between), 2, entries=[paused(), *between, ("b", claim())])


@pytest.mark.parametrize("after", [2, 4, 99])
def test_finds_a_pin_that_is_not_an_earlier_error(after):
    broken("only earlier errors are pinned", 4, entries=[mark(), error("failed"), stands(after)])


@pytest.mark.parametrize("again", [mark(), value()])
def test_finds_a_rerun_of_a_step_with_a_pinned_error(again):
    entries = [mark(), error("failed"), stands(3), again]
    broken("a step with a pinned error does not run again", 5, 3, entries=entries)


@pytest.mark.parametrize("ruling", [ruled(), ruled("renamed", "pay", was="charge"), ruled("undone", was="charge")])
def test_finds_an_override_of_an_unrecorded_step(ruling):
    broken("an override refers to a recorded step", 3, entries=[paused(), ruling])


def overtaking(unmatched=2):
    return "b", StepAttempt(name="pay", replay="unsafe", args="d", unmatched=unmatched)


@pytest.mark.parametrize("rulings", [[], [ruled("added", "another")]])
def test_an_unsafe_step_that_started_while_another_was_unmatched_is_reported(rulings):
    records = journal(START, mark(), value(), paused("parked"), *rulings, AGAIN, overtaking())
    (violation,) = check(records).violations
    assert violation.rule == "no unsafe call starts before the replay has caught up"


def test_added_override_covers_only_the_steps_recorded_before_it():
    excused = [START, mark(), value(), paused("parked"), ruled("added", "pay"), AGAIN]
    assert check(journal(*excused, overtaking()))
    later = ("b", mark("mail")[1]), ("b", value("mail")[1])
    assert not check(journal(*excused, *later, overtaking(unmatched=7)))
