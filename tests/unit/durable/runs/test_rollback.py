"""The transitions of a saga's rollback: its triggers, the limits that it ignores, and its end."""

import pytest
from support.engine_runs import AT, a_run, accept, after, event, failing, fired, ignored, refuse

from agentbook import LoopBounds, RetryPolicy
from agentbook.durable.journal.records import Wait
from agentbook.durable.runs.snapshots import Final
from agentbook.durable.runs.transitions import dispatched, finish
from agentbook.durable.runs.wake_conditions import Arrival, timers_of

CANCELLED = Final(status="cancelled", reason="no more", at=AT)


def rolling_back(**step):
    """A saga that was cancelled; its rollback is attempt 2, dispatch 2."""
    return finish(a_run(saga=True, **step), CANCELLED)


def test_rollback_is_a_new_attempt_that_supersedes_the_holder():
    step = rolling_back().step
    assert (step.iteration, step.attempt, step.dispatch, step.supersedes) == (0, 2, 2, True)


def test_a_saga_that_waits_or_is_halted_is_rolled_back_at_once():
    for pause in ({"reason": "sleep", "wait": Wait(until=after(60))}, {"reason": "halt"}):
        run = finish(accept(a_run(saga=True), event("step.paused", 5, **pause)), CANCELLED)
        step = run.step
        assert (run.status, step.status, step.dispatch) == ("rolling_back", "running", 2)
        assert (step.wait, step.halt) == (None, None)


def test_rollback_ignores_the_timer_and_input_of_the_earlier_wait():
    run = accept(a_run(saga=True), event("step.continue", 5, wait=Wait(until=after(60), modes=["steer"])))
    timer = fired(run, "wait")
    run = finish(run, CANCELLED)
    assert ignored(run, timer, 60)
    assert refuse(run, Arrival("r", "agent", "steer", "m"), 60) == "not_waited_for"


def test_cancelling_a_saga_twice_keeps_its_first_end_and_its_rollback():
    run = rolling_back()
    again = finish(run, Final(status="failed", reason="other", at=after(9)))
    assert again is run


@pytest.mark.parametrize("forward", [failing(5), event("step.paused", 5, reason="halt"), event("step.resolved", 5)])
def test_event_of_the_forward_attempt_is_dropped_unless_it_advances(forward):
    assert refuse(rolling_back(), forward) == "other_attempt"


def test_journal_order_decides_between_complete_and_abort():
    completed = accept(rolling_back(), event("step.completed", 5, attempt=1))
    assert (completed.status, completed.final.status, completed.final.journal_seq) == ("completed", "completed", 5)
    assert refuse(completed, event("step.aborted", 9, attempt=2)) == "run_ended"
    aborted = accept(rolling_back(), event("step.aborted", 9, attempt=2))
    assert refuse(aborted, event("step.completed", 5, attempt=1)) == "run_ended"


def test_after_a_continue_that_won_the_next_dispatch_rolls_back():
    run = accept(rolling_back(), event("step.continue", 5, wait=Wait(until=after(3600))))
    step = run.step
    assert (run.status, step.status) == ("rolling_back", "running")
    assert (step.iteration, step.attempt, step.dispatch) == (1, 1, 3)
    run = accept(run, event("step.aborted", 9, iteration=1))
    assert (run.status, run.step.turns) == ("cancelled", 2)


def test_rollback_ignores_limits_timeouts_and_the_retry_policy():
    run = rolling_back(
        timeout=5, retry=RetryPolicy(max_attempts=1), loop=LoopBounds(max_iterations=1, max_duration=60, loop_delay=9)
    )
    run = accept(run, event("step.continue", 5), 100)
    assert (run.status, run.step.status, run.step.dispatch) == ("rolling_back", "running", 3)
    for seq in range(7, 40, 2):
        assert list(timers_of(run)) == []
        run = accept(run, failing(seq, attempt=run.step.attempt, iteration=1, retriable=False))
        assert [wake.purpose for wake in timers_of(run)] == ["retry"]
        run = accept(run, fired(run, "retry"))
    attempt = run.step.attempt
    run = accept(run, event("step.paused", 50, attempt=attempt, iteration=1, wait=Wait(until=after(200))))
    assert [wake.purpose for wake in timers_of(run)] == ["wait"]


def test_max_duration_expiring_during_a_rollback_changes_nothing():
    run = a_run(saga=True, loop=LoopBounds(max_duration=60))
    timer = fired(run, "duration")
    assert ignored(finish(run, CANCELLED), timer, 60)


def test_each_rollback_retry_is_a_new_attempt_with_a_capped_delay():
    run = rolling_back()
    for seq in range(5, 45, 2):
        step = run.step
        run = accept(run, failing(seq, attempt=step.attempt), 0)
        assert run.step.attempt == step.attempt + 1
        assert run.step.wait.until <= after(60)
        run = accept(run, fired(run, "retry"))
    assert run.step.dispatch == 22


def test_halted_rollback_resumes_and_retries_as_a_rollback_and_ignores_cancel():
    run = accept(rolling_back(), event("step.paused", 5, attempt=2, reason="halt", cause="undo charge"))
    assert (run.status, run.step.halt) == ("halted", "undo charge")
    assert finish(run, CANCELLED) is run
    resumed = dispatched(run, AT)
    assert (resumed.status, resumed.step.attempt) == ("rolling_back", 2)
    retried = dispatched(run, AT, new_attempt=True)
    assert (retried.status, retried.step.attempt) == ("rolling_back", 3)
    assert accept(retried, event("step.aborted", 9, attempt=3)).status == "cancelled"


@pytest.mark.parametrize(("ends_as", "stands"), [("failed", "aborted"), ("cancelled", "cancelled")])
def test_compensated_failure_is_an_abort_and_keeps_its_error(ends_as, stands):
    final = Final(status=ends_as, reason="max_duration", at=AT)
    run = finish(a_run(saga=True), final)
    assert (run.final.status, run.final.reason) == (stands, "max_duration")
    run = accept(run, event("step.aborted", 9, attempt=2), 30)
    assert (run.status, run.final.reason, run.final.at) == (stands, "max_duration", after(30))


def test_rollback_by_the_holder_itself_ends_the_run_as_aborted():
    run = accept(a_run(saga=True), event("step.aborted", 9, reason="no funds"))
    assert (run.status, run.final.reason) == ("aborted", "no funds")
