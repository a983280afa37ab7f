"""Waits, retries and handlers without a journal, as views show them."""

import pytest
from support import views_stories as stories

from agentbook.durable.journal.records import Claim, Commit, ErrorInfo, Wait
from agentbook.durable.runs.retries import RetryPolicy
from agentbook.durable.runs.snapshots import Final, RunSnapshot, StepSnapshot
from agentbook.views.run_facts import RunFacts, facts_of
from agentbook.views.timeline.run_timeline import build
from agentbook.views.words import waiting


def turn(step, seq, *, iteration=0, attempt=1, action="complete", wait=None, at=("", ""), code="c"):
    """A claim and a commit of one step."""
    claim_id = f"{step}{iteration}{attempt}"
    place = {"run": "r", "step": step, "iteration": iteration, "attempt": attempt, "claim": claim_id}
    claim = Claim(worker="process 1", dispatch=1, delivery=1, code=code, prev=None, head=None)
    error = {"error": {"type": "OSError", "message": "away"}} if action == "fail" else {}
    commit = Commit(action=action, head=1, **({"wait": wait} if wait else {}), **error)
    return [claim.stamped(**place, n=0, seq=seq, at=at[0]), commit.stamped(**place, n=1, seq=seq + 1, at=at[1])]


# Waits


def test_a_turn_that_ends_in_a_wait_says_what_ends_it():
    wait = Wait(until="2030-01-01T09:30:00.000Z", modes=["steer", "follow_up"])
    text = " ".join(str(build(turn("agent", 1, action="continue", wait=wait))).split())
    assert "waiting until 2030-01-01 09:30:00 UTC, or for a message" in text


def woken(wait, ended, begun):
    first = turn("agent", 1, action="continue", wait=wait, at=("2030-01-01T09:00:00.000Z", ended))
    return build(first + turn("agent", 3, iteration=1, at=(begun, begun)))


def test_turn_after_a_wait_shows_its_duration_and_cause_but_no_fence():
    until = "2030-01-01T09:00:02.000Z"
    timer = woken(Wait(until=until, modes=["steer"]), "2030-01-01T09:00:00.000Z", "2030-01-01T09:00:02.004Z")
    said = woken(Wait(until=until, modes=["steer"]), "2030-01-01T09:00:00.000Z", "2030-01-01T09:00:01.500Z")
    assert timer.rows()[-1].label == "waited 2.0 s · woken by the timer"
    assert said.rows()[-1].label == "waited 1.5 s · woken by an input"
    assert "fence" not in str(timer)


def test_a_waiting_step_says_what_it_waits_for():
    until = "2030-01-01T09:30:00.000Z"
    policy = RetryPolicy(max_attempts=3)
    waits = [
        StepSnapshot(status="waiting", wait=Wait(until=until), waits_for="wait"),
        StepSnapshot(status="waiting", wait=Wait(modes=["follow_up"]), waits_for="wait"),
        StepSnapshot(status="waiting", wait=Wait(until=until), waits_for="retry", attempt=2, retry=policy),
        StepSnapshot(status="waiting", wait=Wait(until=until), waits_for="delay"),
        StepSnapshot(status="waiting"),
        StepSnapshot(status="running"),
    ]
    assert [waiting(step, "to be resumed") for step in waits] == [
        "until 2030-01-01 09:30:00 UTC",
        "for a follow-up",
        "until 2030-01-01 09:30:00 UTC, then attempt 2 of 3",
        "until 2030-01-01 09:30:00 UTC, then the next turn",
        "to be resumed",
        "",
    ]


# Attempts


def test_attempt_awaiting_a_retry_is_not_the_end():
    step = StepSnapshot(
        status="waiting",
        retry=RetryPolicy(max_attempts=3),
        attempt=2,
        wait=Wait(until="2030-01-01T09:30:00.000Z"),
        waits_for="retry",
    )
    timeline = build(turn("agent", 1, action="fail"), RunFacts(status="waiting", step=step))
    assert timeline.head.headline == "waiting · until 2030-01-01 09:30:00 UTC, then attempt 2 of 3"


# Code, tools, counts


def test_holder_with_changed_code_is_marked():
    records = turn("agent", 1, action="continue") + turn("agent", 3, iteration=1, code="d", action="continue")
    records += turn("agent", 5, iteration=2, code="d")
    assert [(row.turn, row.label) for row in build(records).rows()] == [(2, "the code of the agent has changed")]


@pytest.mark.parametrize("status", ["completed", "running", "failed"])
def test_head_counts_the_turns_in_every_status(status):
    records = stories.many_turns(4).records
    assert build(records, RunFacts(status=status)).totals.startswith("4 turns · ")


# Handlers without a journal


def failed_in_its_second_attempt(**more):
    error = ErrorInfo(type="Timeout", message="the attempt took longer than 2 s")
    policy = RetryPolicy(max_attempts=2)
    step = StepSnapshot(status="failed", attempt=2, dispatch=2, retry=policy, timeout=2.0, **more)
    final = Final(status="failed", error=error, reason="timeout")
    return RunSnapshot(
        run="r",
        what="handler",
        type="w",
        status="failed",
        final=final,
        created="2030-01-01T00:00:00Z",
        step=step,
    )


@pytest.mark.parametrize("more", [{}, {"accepted_dispatch": 1}], ids=["never claimed", "without a journal"])
def test_a_run_that_failed_without_a_record_says_why_and_after_which_attempt(more):
    timeline = build([], facts_of(failed_in_its_second_attempt(**more)))
    text = str(timeline)
    assert "failed · Timeout: the attempt took longer than 2 s" in text.splitlines()[0]
    assert "attempt 2 of 2" in text


def test_run_that_exceeded_a_limit_shows_the_cause():
    timeline = build(turn("main", 1, action="continue"), facts_of(failed_in_its_second_attempt(head=1)))
    assert timeline.head.headline == "failed · Timeout: the attempt took longer than 2 s"
    assert timeline.totals.startswith("1 turn · attempt 2 of 2 · ")


def test_cancelled_run_shows_the_reason():
    run = RunSnapshot(
        run="r",
        what="handler",
        type="w",
        status="cancelled",
        created="2030-01-01T00:00:00Z",
        final=Final(status="cancelled", reason="the order was withdrawn"),
        step=StepSnapshot(),
    )
    assert build([], facts_of(run)).head.headline == "cancelled · the order was withdrawn"


def test_a_handler_that_opened_a_journal_in_a_later_turn_counts_as_journaled():
    assert StepSnapshot(turns=2, accepted_dispatch=2).unjournaled
    assert not StepSnapshot(turns=2, accepted_seq=9, head=1, accepted_dispatch=2).unjournaled
