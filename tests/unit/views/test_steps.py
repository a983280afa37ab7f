"""Waits, retries and handlers without a journal, as views show them."""

import pytest
import views_stories as stories
from views_stories import Story

from agentbook.journal.records import Claim, Commit, ErrorInfo, Wait
from agentbook.runs.retries import RetryPolicy
from agentbook.runs.snapshots import Final, RunSnapshot, StepSnapshot
from agentbook.views import html
from agentbook.views.graph import draw
from agentbook.views.run_facts import RunFacts, facts_of
from agentbook.views.text import render
from agentbook.views.timeline import build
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
    text = " ".join(render(build(turn("agent", 1, action="continue", wait=wait))).split())
    assert "✓ commit · waiting until 2030-01-01 09:30:00 UTC, or for a message" in text


def woken(wait, ended, begun):
    first = turn("agent", 1, action="continue", wait=wait, at=("2030-01-01T09:00:00.000Z", ended))
    return build(first + turn("agent", 3, iteration=1, at=(begun, begun)))


def test_turn_after_a_wait_shows_its_duration_and_cause_but_no_fence():
    until = "2030-01-01T09:00:02.000Z"
    timer = woken(Wait(until=until, modes=["steer"]), "2030-01-01T09:00:00.000Z", "2030-01-01T09:00:02.004Z")
    said = woken(Wait(until=until, modes=["steer"]), "2030-01-01T09:00:00.000Z", "2030-01-01T09:00:01.500Z")
    alone = woken(Wait(modes=["steer"]), "2030-01-01T09:00:00.000Z", "2030-01-01T10:02:00.000Z")
    answer = woken(Wait(questions=["q"]), "2030-01-01T09:00:00.000Z", "2030-01-01T09:00:01.000Z")
    fences = [timeline.blocks[1].rows[0].fence for timeline in (timer, said, alone, answer)]
    assert [fence.text for fence in fences] == [
        "waited 2.0 s · woken by the timer",
        "waited 1.5 s · woken by an input",
        "waited 1 h 2 min · woken by an input",
        "waited 1.0 s · woken by an answer",
    ]
    assert all(fence.closed for fence in fences)
    assert all(timeline.blocks[1].quiet for timeline in (timer, said))
    assert "taken over" not in render(timer)


def test_a_pause_within_a_turn_is_followed_by_its_wake_and_by_no_takeover():
    story = Story()
    story.claim("process 1", "aaaa")
    story.tool(0, "look")
    story.pause("requested", wait=Wait(until="2026-01-01T00:00:00.000Z"))
    story.claim("process 2", "bbbb")
    story.commit()
    timeline = build(story.records)
    (block,) = timeline.blocks
    assert block.headline == "done"
    said = block.rows[1].fence.text
    assert said.startswith("waited under 1 ms · woken by the timer · claim bbbb at record 5: process 2 continues")
    labels = [" ".join(node.lines) for node in draw(timeline).nodes]
    assert "‖ paused on request until a set time" in labels
    assert "holder 2 continued ↺ replayed position 0" in labels


def test_the_graph_shows_a_wait_between_turns_without_its_instant():
    wait = Wait(until="2030-01-01T09:30:00.000Z", modes=["follow_up"])
    graph = draw(build(turn("agent", 1, action="continue", wait=wait) + turn("agent", 3, iteration=1)))
    assert ("‖ waiting", "until a set time,", "or for a follow-up") in [node.lines for node in graph.nodes]
    assert not any(node.kind == "holder" for node in graph.nodes)
    assert "2030" not in graph.to_mermaid()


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
    assert [waiting(step) for step in waits] == [
        "until 2030-01-01 09:30:00 UTC",
        "for a follow-up",
        "until 2030-01-01 09:30:00 UTC, then attempt 2 of 3",
        "until 2030-01-01 09:30:00 UTC, then the next turn",
        "to be resumed",
        "",
    ]


# Attempts


def test_attempt_shows_the_retry_limit_the_error_and_the_delay():
    first = turn("agent", 1, action="fail", at=("2030-01-01T09:00:00.000Z", "2030-01-01T09:00:00.000Z"))
    second = turn("agent", 3, attempt=2, at=("2030-01-01T09:00:01.500Z", "2030-01-01T09:00:02.000Z"))
    step = StepSnapshot(status="completed", retry=RetryPolicy(max_attempts=3), attempt=2, turns=1)
    timeline = build(first + second, RunFacts(status="completed", step=step))
    assert [block.title for block in timeline.blocks] == ["turn 1 · attempt 1 of 3", "turn 1 · attempt 2 of 3"]
    assert [block.headline for block in timeline.blocks] == ["failed, retried", "final answer"]
    assert "✗ failed: OSError: away" in timeline.blocks[0].rows[0].mark.text
    assert timeline.blocks[1].rows[0].fence.text == "retried after 1.5 s"


def test_attempt_awaiting_a_retry_is_not_the_end():
    step = StepSnapshot(
        status="waiting",
        retry=RetryPolicy(max_attempts=3),
        attempt=2,
        wait=Wait(until="2030-01-01T09:30:00.000Z"),
        waits_for="retry",
    )
    timeline = build(turn("agent", 1, action="fail"), RunFacts(status="waiting", step=step))
    assert timeline.blocks[0].headline == "failed, retried"
    assert timeline.head.headline == "waiting · until 2030-01-01 09:30:00 UTC, then attempt 2 of 3"
    step = StepSnapshot(status="failed", retry=RetryPolicy(max_attempts=1))
    timeline = build(turn("agent", 1, action="fail"), RunFacts(status="failed", step=step))
    assert (timeline.blocks[0].title, timeline.blocks[0].headline) == ("turn 1", "failed")


def test_timed_out_attempt_is_abandoned_not_dead():
    story = Story()
    story.claim("process 1", "aaaa")
    story.tool(0, "look")
    story.turn(0, 2).claim("process 1", "bbbb")
    story.commit("complete")
    step = StepSnapshot(status="completed", retry=RetryPolicy(max_attempts=2), timeout=1.5)
    timeline = build(story.records, RunFacts(status="completed", step=step))
    row = timeline.blocks[0].rows[0]
    assert row.mark.text == "✗ timed out after 1.5 s"
    assert row.note.endswith("abandoned")
    assert build(story.records).blocks[0].rows[0].mark.text == "✗ abandoned for a new attempt"
    assert ("✗ this attempt was abandoned",) in [node.lines for node in draw(timeline).nodes]
    assert "died" not in render(timeline)


def test_holder_of_a_redelivered_task_may_have_released_it():
    story = Story()
    first = story.claim("process 1", "aaaa")
    story.tool(0, "look")
    story.dispatch -= 1  # the same task, as a worker that stops gives it back, or its ack wait runs out
    assert story.claim("process 2", "bbbb").dispatch == first.dispatch
    story.commit("complete")
    timeline = build(story.records)
    assert timeline.blocks[0].rows[0].mark.text == "† left or died here"
    assert ("† holder 1 left or died here",) in [node.lines for node in draw(timeline).nodes]


# Code, tools, counts


def test_holder_with_changed_code_is_marked():
    records = turn("agent", 1, action="continue") + turn("agent", 3, iteration=1, code="d", action="continue")
    records += turn("agent", 5, iteration=2, code="d")
    notes = [block.rows[0].note for block in build(records).blocks]
    assert ["has changed" in note for note in notes] == [False, True, False]


def test_unknown_tool_is_neither_safe_nor_unsafe():
    story = Story()
    story.claim("process 1", "aaaa")
    story.error(story.intent(0, "serach"), "LookupError", "Unknown tool 'serach'. Available tools: search.")
    story.error(story.intent(1, "search"), "LookupError", "no such order")
    chips = build(story.records).blocks[0].rows[0].chips
    assert [chip.declared for chip in chips] == [None, "safe"]


@pytest.mark.parametrize("status", ["completed", "running", "failed"])
def test_head_counts_the_turns_in_every_status(status):
    records = stories.many_turns(4).records
    assert build(records, RunFacts(status=status)).head.detail.startswith("4 turns · ")


# Handlers without a journal


def test_handler_without_a_journal_is_labelled():
    step = StepSnapshot(status="completed", turns=3, accepted_dispatch=3, state="x" * 1232)
    timeline = build([], RunFacts(run="r", status="completed", step=step))
    said = "3 turns · not journaled: a crash repeats the whole turn · state 1,234 bytes"
    assert said in render(timeline)
    assert "not journaled: a crash repeats the whole turn" in html.render(timeline)
    assert timeline.head.journal == "not journaled"
    assert ("3 turns", "not journaled") in [node.lines for node in draw(timeline).nodes]


def failed_in_its_second_attempt(**more):
    error = ErrorInfo(type="Timeout", message="the attempt took longer than 2 s")
    policy = RetryPolicy(max_attempts=2)
    step = StepSnapshot(status="failed", attempt=2, dispatch=2, retry=policy, timeout=2.0, **more)
    final = Final(status="failed", error=error, reason="timeout")
    return RunSnapshot(
        run="r", what="handler", type="w", status="failed", final=final, created="2030-01-01T00:00:00Z",
        step=step,
    )  # fmt: skip


@pytest.mark.parametrize("more", [{}, {"accepted_dispatch": 1}], ids=["never claimed", "without a journal"])
def test_a_run_that_failed_without_a_record_says_why_and_after_which_attempt(more):
    timeline = build([], facts_of(failed_in_its_second_attempt(**more)))
    text = render(timeline)
    assert "failed · Timeout: the attempt took longer than 2 s" in text.splitlines()[0]
    assert "failed · attempt 2 of 2 · ✗ Timeout: the attempt took longer than 2 s" in text
    heading, end = draw(timeline).nodes[1:]
    assert (heading.lines, heading.state) == (("0 turns", "failed"), "error")
    assert (end.lines, end.state) == (("failed", "Timeout: the attempt took longer than 2 s"), "error")


def test_run_that_exceeded_a_limit_shows_the_cause():
    timeline = build(turn("main", 1, action="continue"), facts_of(failed_in_its_second_attempt(head=1)))
    assert timeline.head.headline == "failed · Timeout: the attempt took longer than 2 s"
    assert timeline.head.detail == "1 turn · attempt 2 of 2"
    assert draw(timeline).nodes[-1].state == "error"


def test_cancelled_run_shows_the_reason():
    run = RunSnapshot(
        run="r", what="handler", type="w", status="cancelled", created="2030-01-01T00:00:00Z",
        final=Final(status="cancelled", reason="the order was withdrawn"), step=StepSnapshot(),
    )  # fmt: skip
    timeline = build([], facts_of(run))
    assert timeline.head.headline == "cancelled · the order was withdrawn"
    assert draw(timeline).nodes[-1].lines == ("cancelled", "the order was withdrawn")


def test_a_handler_that_opened_a_journal_in_a_later_turn_counts_as_journaled():
    assert StepSnapshot(turns=2, accepted_dispatch=2).unjournaled
    assert not StepSnapshot(turns=2, accepted_seq=9, head=1, accepted_dispatch=2).unjournaled
