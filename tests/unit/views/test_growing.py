"""After every record, an incrementally built view equals one that is built from scratch."""

from __future__ import annotations

import random

import pytest
from support import views_stories
from support.tiers import times
from support.views_stories import Story

from agentbook import RetryPolicy
from agentbook.durable.journal.records import (
    Answer,
    FailedRequest,
    Question,
    QuestionClosed,
    Resolution,
    SagaFailed,
    StepAttempt,
    StepError,
    StepValue,
    Stopped,
    Timer,
    TimerFired,
    ToolIntent,
)
from agentbook.durable.runs.snapshots import StepSnapshot
from agentbook.history.run_history import History
from agentbook.views.chat import transcript as chat
from agentbook.views.chat.transcript import Transcript
from agentbook.views.run_facts import RefusedWrite, RunFacts
from agentbook.views.timeline import run_timeline as timeline

BOOM = {"type": "Boom", "message": "no"}


def facts_of(story, knows):
    """Facts that vary during a run: its holder, its status and its rejected writes."""
    newest = story.records[-1]
    accepted = story.records[-1 - knows % 7 :][0]  # the engine may be behind the journal,
    attempt = accepted.attempt + (knows % 9 == 0)  # or have given an attempt up
    refused = {record.claim for record in story.records[:-5] if record.claim != newest.claim} if knows & 4 else ()
    return RunFacts(
        agent="billing",
        status=("running", "waiting", "completed", "failed")[knows % 4],
        no_holder=bool(knows & 16),
        refused=tuple(RefusedWrite(claim, "a result") for claim in sorted(refused)),
        step=StepSnapshot(
            iteration=accepted.iteration,
            attempt=attempt,
            retry=RetryPolicy(max_attempts=knows % 5) if knows % 5 else None,
        ),
        input="go" if knows & 2 else None,
    )


def same_at_every_record(story, knowing):
    history = History()
    growing, talking = timeline.TimelineBuilder(history), Transcript(history)
    part = Story()
    for at, record in enumerate(story.records):
        history.add(record)
        part.records.append(record)
        if knowing[at % len(knowing)] & 32:
            continue  # several records come at once
        facts = facts_of(part, knowing[at % len(knowing)])
        grown = growing.build(facts).adopt({}.get)
        assert grown.to_html()
        assert grown.head == timeline.build(part.records, facts).adopt({}.get).head
        assert chat.chat_of(talking, grown, facts) == chat.build(part.records, facts)


STORIES = (
    "killed_in_the_unsafe_tool", "killed_after_the_result", "three_holders", "two_attempts", "halted", "given_up",
)  # fmt: skip


@pytest.mark.parametrize("name", STORIES)
@pytest.mark.parametrize("knows", [0, 11, 20, 31])
def test_incremental_views_of_each_story_match_a_full_build(name, knows):
    same_at_every_record(getattr(views_stories, name)(), [knows])


def failed_request():
    story = Story()
    story.claim("kernel 1", "aaaa")
    story.add(FailedRequest(position=0, model="m", error=BOOM, retriable=False, ms=1))
    return story


def test_a_failed_request_is_shown_alike_in_both_builds_when_its_run_fails_later():
    story = failed_request()
    story.commit("fail", error=BOOM, retriable=True)
    story.turn(0, 2).claim("kernel 1", "bbbb")
    story.commit("fail", error=BOOM, retriable=True)
    same_at_every_record(story, [0, 0, 0, 0, 3])


def test_a_halt_stays_in_the_chat_if_the_user_has_stopped_the_answer_instead_of_fixing_it():
    story = failed_request()
    story.pause("parked", cause="ModelError: no such model", wait={})
    story.claim("kernel 1", "bbbb")
    story.add(Stopped())
    assert "no such model" in str(chat.build(story.records))
    same_at_every_record(story, [0])


def test_ended_run_offers_no_answers_in_any_turn():
    story = views_stories.given_up()
    views_stories.quiet_turn(story, 1)
    growing = timeline.TimelineBuilder(History(story.records))
    assert "needs your answer" in str(growing.build(RunFacts(status="waiting")))
    assert "needs your answer" not in str(growing.build(RunFacts(status="cancelled")))


def write(story, event, number, columns=4):
    """Append one more event, if it is valid at this point."""
    position, name = number % columns, f"s{number % (columns - 1)}"
    open_calls = [each for each in story.records if isinstance(each, ToolIntent)]
    match event:
        case "claim":
            story.claim(f"kernel {number % 3}", f"{story.next:04x}")
        case "model":
            story.model(position, response={"text": f"said {number % 2}"})
        case "tool":
            story.intent(position, name, "unsafe" if number % 2 else "safe", number)
        case "result" if open_calls:
            story.result(open_calls[number % len(open_calls)], f"said {number % 2}")
        case "lost" if open_calls:
            story.interrupted(open_calls[-1])
        case "resolved" if open_calls:
            key = open_calls[-1]
            story.add(Resolution(of=key.seq, outcome="happened", value=1, by="ann"), claim=f"r{story.next:031x}")
        case "marker":
            story.add(StepAttempt(name=name, replay="unsafe", args="a"))
        case "value":
            story.add(StepValue(branch=[], name=name, value=number))
        case "error":
            story.add(StepError(name=name, error=BOOM, outcome="failed"))
        case "asks":
            story.add(Question.model_validate({"id": name, "prompt": "well?", "schema": {}}))
        case "answers":
            story.add(Answer(id=name, value=number))
        case "closes":
            story.add(QuestionClosed(id=name))
        case "sleeps":
            story.add(Timer(branch=[], name=name, wake_at="2026-01-02T00:00:00Z"))
        case "fires":
            story.add(TimerFired(name=name) if number % 2 else TimerFired(code=f":{number}"))
        case "in vain":
            story.add(FailedRequest(position=position, model="m", error=BOOM, retriable=True, ms=1))
        case "undoes":
            story.add(SagaFailed(cause=BOOM))
        case "placed":
            story.placed(position, "steer", "faster")
        case "pause":
            story.pause(("sleep", "question", "halt", "parked")[number % 4])
        case "fail":
            story.commit("fail", error=BOOM, retriable=True)
            story.turn(story.iteration, story.attempt + 1)
        case "commit":
            story.commit("continue" if number % 3 else "complete", output=f"said {number % 2}")
            story.turn(story.iteration + 1)
        case _:
            return


EVENTS = [
    "claim", "claim", "claim", "model", "tool", "tool", "result", "result", "lost", "resolved", "marker", "value",
    "error", "asks", "answers", "in vain", "undoes", "placed", "pause", "fail", "fail", "commit", "commit",
    "closes", "sleeps", "fires",
]  # fmt: skip


@pytest.mark.parametrize("seed", range(times(60)))
def test_incremental_views_of_random_journals_match_a_full_build(seed):
    chance = random.Random(seed)
    story = Story()
    story.claim("kernel 0", "0000")
    for _ in range(30):
        event, number = chance.choice(EVENTS), chance.randrange(60)
        write(story, event, number)
        if event in ("fail", "commit", "pause"):
            story.claim(f"kernel {number % 3}", f"{story.next:04x}")
    same_at_every_record(story, [chance.randrange(64) for _ in range(17)])


@pytest.mark.parametrize("seed", range(times(20)))
def test_incremental_view_of_a_long_turn_matches_a_full_build(seed):
    """Most columns are reused, but some events change a column far from the end."""
    chance = random.Random(seed)
    story = Story()
    story.claim("kernel 0", "0000")
    for number in range(60):
        event = chance.choice(("model", "tool", "result", "marker", "value", "error", "placed", "asks", "answers"))
        write(story, event, number if chance.random() < 0.9 else chance.randrange(number + 1), columns=100)
        if chance.random() < 0.05:
            story.claim(f"kernel {number % 3}", f"{story.next:04x}")
    same_at_every_record(story, [8, 8, 8, 8, 8, 9, 40, 24])
