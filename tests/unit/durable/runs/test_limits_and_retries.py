"""`advance` follows the rules in internals/runs.md for retries, timeouts, limits, waits and rollbacks."""

from datetime import datetime

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.engine_runs import AT, a_run, accept, after, event, failing, fired, ignored, refuse
from support.tiers import times

from agentbook import LoopBounds, RetryPolicy
from agentbook.durable.journal.records import TERMINAL, Wait
from agentbook.durable.runs.events import StepEvent
from agentbook.durable.runs.snapshots import Final
from agentbook.durable.runs.transitions import Accepted, Again, advance, dispatched, finish
from agentbook.durable.runs.wake_conditions import Arrival, Wake, timers_of

# Retries


def test_failed_attempt_is_retried_after_its_backoff():
    run = accept(a_run(retry=RetryPolicy(delay=3)), failing(5))
    step = run.step
    assert (run.status, step.status, step.attempt, step.dispatch) == ("waiting", "waiting", 2, 1)
    assert (step.waits_for, step.wait) == ("retry", Wait(until=after(3)))
    assert step.failure.message == "no"
    run = accept(run, fired(run, "retry"), 3)
    assert (run.status, run.step.attempt, run.step.dispatch) == ("running", 2, 2)


def test_after_the_last_attempt_the_run_fails_with_the_last_error():
    run = a_run(retry=RetryPolicy(max_attempts=2, delay=0))
    run = accept(run, failing(5))
    assert (run.status, run.step.attempt) == ("running", 2)
    run = accept(run, failing(9, attempt=2))
    assert (run.status, run.final.error.message, run.final.journal_seq) == ("failed", "no", 9)


def test_permanent_failure_is_not_retried():
    run = accept(a_run(retry=RetryPolicy()), failing(5, retriable=False))
    assert run.status == "failed"


def test_nothing_is_retried_without_a_policy():
    assert accept(a_run(), failing(5)).status == "failed"


def test_retry_after_sets_the_delay():
    run = accept(a_run(retry=RetryPolicy(delay=3)), failing(5, retry_after=20.0))
    assert run.step.wait.until == after(20)


def test_restart_limit_failure_can_be_retried_by_the_policy():
    run = accept(a_run(retry=RetryPolicy(delay=0)), failing(5, reason="restart_limit"))
    assert (run.status, run.step.attempt) == ("running", 2)


def test_advancing_commit_of_a_failed_attempt_still_counts():
    """The commit was stored before its attempt timed out; its event comes late."""
    run = a_run(retry=RetryPolicy(delay=0), timeout=5)
    run = accept(run, fired(run, "timeout"), 5)
    run = accept(run, event("step.continue", 7, attempt=1))
    assert (run.step.iteration, run.step.attempt, run.step.turns) == (1, 1, 1)


# Timeouts


def test_an_attempt_times_out_from_its_first_dispatch_and_a_takeover_does_not_extend_it():
    run = a_run(timeout=10)
    clock = fired(run, "timeout")
    assert clock.until == after(10)
    run = dispatched(run, after(8))
    run = accept(run, clock, 10)
    assert (run.status, run.step.over.bound) == ("halted", "timeout")


def test_timeout_is_retried_with_a_new_deadline_and_supersedes_the_holder():
    run = a_run(timeout=10, retry=RetryPolicy(delay=2))
    first = fired(run, "timeout")
    run = accept(run, first, 10)
    assert run.step.times_out is None
    run = accept(run, fired(run, "retry"), 12)
    assert run.step.supersedes
    assert fired(run, "timeout").until == after(22)
    assert ignored(run, first, 12)


def test_a_wait_does_not_extend_an_attempts_time():
    run = accept(a_run(timeout=10), event("step.continue", 5, wait=Wait(until=after(3600))), 1)
    assert fired(run, "timeout").until == after(11)
    assert accept(run, fired(run, "timeout"), 11).status == "halted"


def test_pause_keeps_the_current_deadline():
    run = accept(a_run(timeout=10), event("step.paused", 5, wait=Wait(until=after(4)), reason="requested"), 1)
    run = accept(run, fired(run, "wait"), 4)
    assert run.step.times_out.until == after(10)


def test_timeout_stops_at_a_halt_and_restarts_at_the_next_dispatch():
    run = a_run(timeout=10)
    clock = fired(run, "timeout")
    run = accept(run, event("step.paused", 5, reason="halt", cause="charge"), 1)
    assert ignored(run, clock, 10)
    run = accept(run, event("step.resolved", 9), 500)
    assert fired(run, "timeout").until == after(510)
    assert ignored(run, clock, 500)


# Limits


@pytest.mark.parametrize("limit", [1, 10])
def test_max_iterations_allows_exactly_that_many_turns_and_reports_the_overrun(limit):
    run = a_run(loop=LoopBounds(max_iterations=limit))
    turns = 0
    while run.status == "running":
        run = accept(run, event("step.continue", turns * 2 + 2, iteration=turns))
        turns += 1
    assert turns == limit
    assert (run.status, run.step.over.bound) == ("halted", "max_iterations")
    assert f"max_iterations of run r is {limit}, and it has taken {limit} turn" in run.step.halt


def test_waiting_for_a_message_resets_the_turn_count():
    run = a_run(loop=LoopBounds(max_iterations=1))
    run = accept(run, event("step.continue", 5, wait=Wait(modes=["follow_up"])))
    assert (run.status, run.step.turns) == ("waiting", 1)
    run = accept(run, Arrival("r", "agent", "follow_up", "m"))
    assert run.status == "running"
    assert accept(run, event("step.continue", 7, iteration=1)).status == "halted"


def test_max_duration_halts_running_and_waiting_runs():
    for waits in (False, True):
        run = a_run(loop=LoopBounds(max_duration=60))
        timer = fired(run, "duration")
        assert timer.until == after(60)
        if waits:
            run = accept(run, event("step.continue", 5, wait=Wait(until=after(3600))), 1)
        run = accept(run, timer, 60)
        assert (run.status, run.step.over.bound) == ("halted", "max_duration")
        assert "max_duration of run r is 60 s, and 60.0 s" in run.step.halt


def test_max_duration_is_also_checked_at_the_end_of_a_turn():
    run = accept(a_run(loop=LoopBounds(max_duration=60)), event("step.continue", 5), 61.5)
    assert "max_duration of run r is 60 s, and 61.5 s" in run.step.halt


def test_halted_run_ignores_max_duration():
    run = a_run(loop=LoopBounds(max_duration=60))
    timer = fired(run, "duration")
    run = accept(run, event("step.paused", 5, reason="halt"), 1)
    assert ignored(run, timer, 60)


def test_loop_delay_applies_unless_the_turn_requests_a_wait():
    run = a_run(loop=LoopBounds(loop_delay=2))
    delayed = accept(run, event("step.continue", 5), 1)
    assert (delayed.step.waits_for, delayed.step.wait.until) == ("delay", after(3))
    woken = accept(delayed, fired(delayed, "delay"), 3)
    assert (woken.step.dispatch, woken.step.woken) == (2, None)
    waiting = accept(run, event("step.continue", 5, wait=Wait(until=after(1.5))), 1)
    assert (waiting.step.waits_for, waiting.step.wait.until) == ("wait", after(1.5))


# Waits


WAIT = Wait(until=after(60), modes=["follow_up"])


def test_first_wake_condition_wins_and_is_reported():
    run = accept(a_run(), event("step.continue", 5, wait=WAIT))
    timer, arrival = fired(run, "wait"), Arrival("r", "agent", "follow_up", "m1")
    by_input, by_timer = accept(run, arrival, 5), accept(run, timer, 60)
    assert (by_input.step.woken, by_timer.step.woken) == ("input", "timer")
    assert (by_input.step.dispatch, by_timer.step.dispatch) == (2, 2)
    assert ignored(by_input, timer, 60)
    assert ignored(by_timer, arrival, 61)


def test_a_wait_is_woken_by_its_own_modes_and_questions_alone():
    run = accept(a_run(), event("step.paused", 5, reason="question", wait=Wait(questions=["q1"])))
    for other in (Arrival("r", "agent", "steer", "m"), Arrival("r", "agent", "answer", "answer:q2")):
        assert refuse(run, other) == "not_waited_for"
    run = accept(run, Arrival("r", "agent", "answer", "answer:q1"))
    assert (run.step.status, run.step.iteration, run.step.attempt) == ("running", 0, 1)


@pytest.mark.rule("an-event-is-accepted-once")
def test_a_timer_of_an_earlier_wait_does_not_wake_a_later_one():
    run = accept(a_run(), event("step.continue", 5, wait=WAIT))
    old = fired(run, "wait")
    run = accept(run, Arrival("r", "agent", "follow_up", "m1"))
    run = accept(run, event("step.continue", 9, iteration=1, wait=Wait(until=after(600))))
    assert ignored(run, old, 60)
    assert accept(run, fired(run, "wait"), 600).step.dispatch == 3


def test_repeated_wake_ensures_the_effects_again():
    run = accept(a_run(), event("step.continue", 5, wait=WAIT))
    timer, arrival = fired(run, "wait"), Arrival("r", "agent", "follow_up", "m1")
    for woken, by in ((accept(run, timer, 60), timer), (accept(run, arrival, 5), arrival)):
        assert isinstance(advance(woken, by, at=after(61)), Again)
    much_later = dispatched(dispatched(accept(run, timer, 60), AT), AT)
    assert refuse(much_later, timer) == "stale_timer"


def test_wake_reason_survives_a_takeover_but_not_the_turn():
    run = accept(a_run(), event("step.continue", 5, wait=WAIT))
    run = dispatched(accept(run, Arrival("r", "agent", "follow_up", "m1")), AT)
    assert run.step.woken == "input"
    assert accept(run, event("step.continue", 9, iteration=1)).step.woken is None


# Handlers without a journal, and events without identity


def test_an_event_of_a_handler_without_a_journal_counts_once_by_its_dispatch():
    run = accept(a_run(), event("step.continue", dispatch=1, state=[1]))
    step = run.step
    assert (step.iteration, step.dispatch, step.state, step.accepted_dispatch) == (1, 2, [1], 1)
    assert isinstance(advance(run, event("step.continue", dispatch=1, state=[1]), at=AT), Again)
    taken_over = dispatched(run, AT)
    assert refuse(taken_over, event("step.continue", dispatch=2, iteration=1)) == "superseded"
    assert accept(taken_over, event("step.completed", dispatch=3, iteration=1, output=7)).step.output == 7


@pytest.mark.rule("an-event-is-accepted-once")
def test_event_without_identity_counts_only_in_legacy_mode():
    assert refuse(a_run(), event("step.continue")) == "no_identity"
    assert accept(a_run(), event("step.continue"), legacy=True).step.iteration == 1


# Rollback


CANCELLED = Final(status="cancelled", reason="no more", at=AT)


def test_saga_always_rolls_back_before_ending():
    timed = a_run(saga=True, timeout=5, loop=LoopBounds(max_iterations=1, max_duration=60))
    halted = [
        accept(timed, fired(timed, "timeout"), 5),
        accept(timed, fired(timed, "duration"), 60),
        accept(timed, event("step.continue", 5)),
    ]
    assert [run.status for run in halted] == ["halted"] * 3
    given_up = [finish(run, Final(status="failed", at=AT)) for run in halted]
    ends = [finish(timed, CANCELLED), accept(timed, failing(5)), *given_up]
    for run, attempt in zip(ends, (2, 2, 3, 3, 2), strict=True):
        step = run.step
        assert (run.status, step.status, step.attempt, step.dispatch) == ("rolling_back", "running", attempt, 2)
        assert step.supersedes
        assert not list(timers_of(run)) or run.step.times_out is None


def test_abort_of_a_rollback_ends_the_run_with_the_intended_status():
    for run, status in (
        (finish(a_run(saga=True), CANCELLED), "cancelled"),
        (accept(a_run(saga=True), failing(5)), "aborted"),
    ):
        run = accept(run, event("step.aborted", 9, attempt=2))
        assert (run.status, run.final.status, run.final.journal_seq) == (status, status, 9)


def test_a_commit_that_was_stored_before_the_rollbacks_claim_wins():
    run = finish(a_run(saga=True), CANCELLED)
    assert accept(run, event("step.completed", 5)).status == "completed"
    run = accept(run, event("step.continue", 5))
    assert (run.status, run.step.iteration, run.step.dispatch) == ("rolling_back", 1, 3)


def test_failing_rollback_is_retried_with_growing_delays():
    run = finish(a_run(saga=True), CANCELLED)
    pauses = []
    for seq in range(5, 15, 2):
        run = accept(run, failing(seq, attempt=run.step.attempt))
        assert run.status == "rolling_back"
        pauses.append(datetime.fromisoformat(run.step.wait.until) - datetime.fromisoformat(AT))
        run = accept(run, fired(run, "retry"))
    assert pauses == sorted(pauses)
    assert pauses[0] < pauses[-1]


def test_halted_rollback_resumes_as_a_rollback():
    run = accept(finish(a_run(saga=True), CANCELLED), event("step.paused", 5, attempt=2, reason="halt"))
    assert run.status == "halted"
    assert accept(run, event("step.resolved", 9, attempt=2)).status == "rolling_back"


# Arbitrary sequences


CONFIGURED = {
    "retry": RetryPolicy(max_attempts=3, delay=1),
    "timeout": 30,
    "loop": LoopBounds(max_iterations=4, max_duration=900),
}
waits = st.sampled_from(
    [None, None, Wait(until=after(5)), Wait(modes=["steer"]), Wait(until=after(9), modes=["steer"])]
)
kinds = st.sampled_from(
    ["step.continue"] * 4
    + ["step.paused"] * 2
    + ["step.failed"] * 2
    + ["step.resolved", "step.completed", "step.aborted"]
)


@st.composite
def things(draw):
    match draw(st.integers(0, 5)):
        case 0:
            purpose = draw(st.sampled_from(["wait", "retry", "delay", "timeout", "duration"]))
            return Wake(
                run="r",
                step="agent",
                purpose=purpose,
                dispatch=draw(st.integers(1, 4)),
                until=after(draw(st.integers(0, 60))),
            )
        case 1:
            return Arrival("r", "agent", draw(st.sampled_from(["steer", "follow_up"])), "m")
        case 2:
            return "timer"
        case _:
            identity = draw(st.sampled_from(["seq", "seq", "dispatch", "none"]))
            return event(
                draw(kinds),
                draw(st.integers(1, 40)) if identity == "seq" else None,
                iteration=draw(st.integers(0, 4)),
                attempt=draw(st.integers(1, 3)),
                dispatch=draw(st.integers(1, 6)) if identity == "dispatch" else None,
                reason=draw(st.sampled_from([None, "halt", "parked", "requested"])),
                wait=draw(waits),
                retriable=draw(st.booleans()),
            )


@given(st.lists(things(), max_size=40), st.booleans())
@settings(max_examples=times(1500), deadline=None)
def test_no_sequence_commits_a_turn_twice_revives_or_strands_a_run(happenings, saga):
    run = a_run(saga=saga, **CONFIGURED)
    committed, sent, seconds = set(), {}, 0.0
    for thing in happenings:
        seconds += 1
        if thing == "timer":
            armed = list(timers_of(run))
            if not armed:
                continue
            thing = armed[int(seconds) % len(armed)]
        before = run
        outcome = advance(run, thing, at=after(seconds))
        if not isinstance(outcome, Accepted):
            continue
        assert not before.ended, "a terminal status was left"
        run = outcome.snapshot
        was, now = before.step, run.step
        assert was.status not in TERMINAL, "a step that had ended went on"
        if isinstance(thing, StepEvent) and thing.advancing:
            iteration = was.iteration
            assert iteration not in committed, "two advancing commits of one iteration"
            committed.add(iteration)
        assert now.dispatch - was.dispatch in (0, 1), "a dispatch number was left out"
        if now.status == "running":
            turn = (now.iteration, now.attempt)
            assert sent.setdefault(now.dispatch, turn) == turn, "one dispatch, two turns"
        assert _goes_on(run), now


def _goes_on(run):
    """Return whether a holder, timer, input or user can still advance the run."""
    step = run.step
    match step.status:
        case "running" | "halted":
            return step.dispatch >= 1
        case "waiting":
            wait = step.wait
            timer = any(wake.purpose == step.waits_for for wake in timers_of(run))
            return wait is None or timer or bool(wait.modes or wait.questions)
        case _:
            return step.status in TERMINAL
