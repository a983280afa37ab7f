"""`advance` follows the rules for events (internals/runs.md, Events)."""

import random
from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.tiers import times

from agentbook.durable.journal.records import TERMINAL, ErrorInfo, Wait
from agentbook.durable.runs.events import StepEvent
from agentbook.durable.runs.snapshots import Final, RunSnapshot, StepSnapshot
from agentbook.durable.runs.transitions import Accepted, Again, Dropped, advance, dispatched, finish

AT = "2026-01-01T00:00:00.000Z"
ADVANCING = ("step.continue", "step.completed", "step.aborted")


def fresh():
    return RunSnapshot(run="r", what="agent", type="billing", created=AT, step=StepSnapshot())


def event(kind, seq, iteration=0, attempt=1, step="agent", **more):
    return StepEvent(
        type=kind, run="r", step=step, iteration=iteration, attempt=attempt, journal_seq=seq, head=1, **more
    )


def accept(run, happened):
    outcome = advance(run, happened, at=AT)
    assert isinstance(outcome, Accepted), outcome
    return outcome.snapshot


def test_continue_starts_the_next_turn_with_a_new_dispatch_and_attempt_one():
    run = accept(fresh(), event("step.continue", 5, attempt=3))
    step = run.step
    assert (run.status, step.status) == ("running", "running")
    assert (step.iteration, step.attempt, step.dispatch, step.turns) == (1, 1, 2, 1)
    assert (step.accepted_seq, step.head) == (5, 1)


def test_continue_with_a_wait_sends_no_dispatch():
    run = accept(fresh(), event("step.continue", 5, wait=Wait(modes=["follow_up"])))
    step = run.step
    assert (run.status, step.status, step.iteration, step.dispatch) == ("waiting", "waiting", 1, 1)
    assert step.wait == Wait(modes=["follow_up"])


def test_a_completed_event_completes_the_run():
    run = accept(fresh(), event("step.completed", 9))
    assert run.final == Final(status="completed", journal_seq=9, at=AT)
    assert run.status == run.step.status == "completed"


def test_a_failed_event_fails_the_run():
    error = ErrorInfo(type="ValueError", message="no such order")
    run = accept(fresh(), event("step.failed", 7, error=error, reason="declined"))
    assert run.final == Final(status="failed", journal_seq=7, error=error, reason="declined", at=AT)
    assert (run.status, run.step.status, run.step.turns) == ("failed", "failed", 0)


@pytest.mark.parametrize("reason", ["halt", "parked"])
def test_a_halt_names_its_cause_and_keeps_the_attempt(reason):
    run = accept(fresh(), event("step.paused", 7, reason=reason, cause="charge may have happened"))
    step = run.step
    assert (run.status, step.status, step.halt) == ("halted", "halted", "charge may have happened")
    assert (step.iteration, step.attempt, step.dispatch, step.turns) == (0, 1, 1, 0)


@pytest.mark.parametrize("reason", ["left", "sleep", "question", "requested"])
def test_other_pauses_wait(reason):
    run = accept(fresh(), event("step.paused", 7, reason=reason, wait=Wait(until=AT)))
    assert run.status == run.step.status == "waiting"
    assert run.step.wait == Wait(until=AT)


def test_halt_resume_halt_again_is_processed_each_time():
    run = accept(fresh(), event("step.paused", 3, reason="halt"))
    run = dispatched(run, AT)
    assert (run.status, run.step.dispatch, run.step.halt) == ("running", 2, None)
    run = accept(run, event("step.paused", 6, reason="halt"))
    assert run.status == "halted"
    run = accept(dispatched(run, AT), event("step.completed", 9))
    assert (run.status, run.step.dispatch) == ("completed", 3)


@pytest.mark.parametrize("heard", [True, False])
def test_resolution_dispatches_the_same_attempt_even_before_the_halt_event(heard):
    halt, resolution = event("step.paused", 3, reason="halt", cause="?"), event("step.resolved", 4)
    resolution = resolution.model_copy(update={"head": None})
    run = accept(accept(fresh(), halt), resolution) if heard else accept(fresh(), resolution)
    step = run.step
    assert (run.status, step.status, step.halt) == ("running", "running", None)
    assert (step.iteration, step.attempt, step.dispatch, step.turns) == (0, 1, 2, 0)
    assert step.head == (1 if heard else None)
    assert isinstance(advance(run, halt, at=AT), Dropped)
    assert isinstance(advance(run, resolution, at=AT), Again)


@pytest.mark.rule("an-event-is-accepted-once")
def test_duplicate_event_is_ensured_again_even_if_it_ended_the_run():
    ending = event("step.completed", 5)
    assert advance(accept(fresh(), ending), ending, at=AT) == Again()


def test_an_advancing_commit_of_an_earlier_attempt_wins_over_the_retry():
    run = dispatched(fresh(), AT, new_attempt=True)
    assert run.step.attempt == 2
    run = accept(run, event("step.continue", 5, attempt=1))
    assert (run.step.iteration, run.step.attempt) == (1, 1)
    assert advance(run, event("step.continue", 8, attempt=2), at=AT) == Dropped("other_iteration")


@pytest.mark.rule("an-event-is-accepted-once")
@pytest.mark.parametrize(
    ("happened", "reason"),
    [
        (event("step.continue", 20, step="nobody"), "unknown_step"),
        (event("step.continue", 9, iteration=1), "superseded"),
        (event("step.continue", 20, iteration=0), "other_iteration"),
        (event("step.continue", 20, iteration=2), "other_iteration"),
        (event("step.failed", 20, iteration=1, attempt=1), "other_attempt"),
        (event("step.paused", 20, iteration=1, attempt=3), "other_attempt"),
    ],
)
def test_rejected_events_are_dropped_with_a_reason(happened, reason):
    run = accept(fresh(), event("step.continue", 10))
    run = dispatched(run, AT, new_attempt=True)
    assert advance(run, happened, at=AT) == Dropped(reason)


@pytest.mark.rule("an-event-is-accepted-once")
@pytest.mark.parametrize("status", sorted(TERMINAL))
def test_nothing_leaves_a_terminal_status(status):
    run = finish(fresh(), Final(status=status, reason="asked", at=AT))
    for kind in (*ADVANCING, "step.failed", "step.paused"):
        assert advance(run, event(kind, 5), at=AT) == Dropped("run_ended")


# A model of the same rules, written from internals/runs.md alone: mutable, and keyed by facts, not by snapshots.


@dataclass
class Model:
    iteration: int = 0
    attempt: int = 1
    dispatches: int = 1
    accepted: list[int] = field(default_factory=list)
    commits: dict[int, int] = field(default_factory=dict)
    standing: str = "running"

    def take(self, happened):
        newest = self.accepted[-1] if self.accepted else 0
        if happened.journal_seq == newest:
            return "again"
        advancing = happened.type in ADVANCING
        counts = (
            self.standing in ("running", "waiting", "halted")
            and happened.journal_seq > newest
            and happened.iteration == self.iteration
            and (advancing or happened.attempt == self.attempt)
        )
        if not counts:
            return "dropped"
        self.accepted.append(happened.journal_seq)
        if advancing:
            assert happened.iteration not in self.commits, "two advancing commits of one iteration"
            self.commits[happened.iteration] = happened.journal_seq
        if happened.type == "step.continue":
            self.iteration, self.attempt = self.iteration + 1, 1
            self.standing = "waiting" if happened.wait else "running"
            self.dispatches += happened.wait is None
        elif happened.type == "step.paused":
            self.standing = "halted" if happened.reason in ("halt", "parked") else "waiting"
        elif happened.type == "step.resolved":
            self.standing = "running"
            self.dispatches += 1
        else:
            self.standing = happened.type.removeprefix("step.")
        return "accepted"

    def resume(self, new_attempt):
        self.standing = "running"
        self.dispatches += 1
        self.attempt += new_attempt

    def state(self):
        return (
            self.standing,
            self.iteration,
            self.attempt,
            self.dispatches,
            len(self.commits),
            self.accepted[-1] if self.accepted else None,
        )


def state_of(run):
    step = run.step
    assert run.status == step.status
    return (step.status, step.iteration, step.attempt, step.dispatch, step.turns, step.accepted_seq)


KIND_OF = {Accepted: "accepted", Again: "again", Dropped: "dropped"}


def play(moves):
    """Drive both through the same moves; the rules hold at each of them."""
    run, model = fresh(), Model()
    for move in moves:
        before = run
        if isinstance(move, StepEvent):
            outcome = advance(run, move, at=AT)
            assert KIND_OF[type(outcome)] == model.take(move), (move, before)
            run = outcome.snapshot if isinstance(outcome, Accepted) else run
        elif not run.ended:
            run = dispatched(run, AT, new_attempt=move)
            model.resume(move)
        assert state_of(run) == model.state(), move
        assert run.ended == (run.final is not None)
        if before.ended:
            assert run is before, "a terminal status was left"
    return run, model


events = st.builds(
    event,
    st.sampled_from(
        ["step.continue"] * 5
        + ["step.paused"] * 3
        + ["step.resolved"] * 2
        + ["step.completed", "step.aborted", "step.failed"]
    ),
    st.integers(1, 12),
    iteration=st.integers(0, 3),
    attempt=st.integers(1, 3),
    reason=st.sampled_from([None, "halt", "parked", "left", "sleep"]),
    wait=st.sampled_from([None, None, Wait(until=AT)]),
)


@given(st.lists(events | st.booleans(), max_size=30))
@settings(max_examples=times(500), deadline=None)
def test_any_sequence_of_events_and_resumes_matches_the_model(moves):
    play(moves)


def a_journal(rng, length):
    """Generate the events of one journal in order, from holders that lose races and crash."""
    seq, iteration, attempt, journal = 0, 0, 1, []
    while len(journal) < length:
        seq += rng.randint(1, 5)
        kinds = ["step.continue", "step.paused", "step.failed", "step.completed"]
        kind = rng.choices(kinds, [80, 10, 2, 1])[0]
        reason = rng.choice(["halt", "left"])
        journal.append(event(kind, seq, iteration=iteration, attempt=attempt, reason=reason))
        if kind == "step.continue":
            iteration, attempt = iteration + 1, 1
        elif kind != "step.paused":
            break
    return journal


@given(st.randoms(use_true_random=False), st.integers(1, 60))
@settings(max_examples=times(200), deadline=None)
def test_duplicates_and_late_events_lose_no_step(rng, length):
    """Each event arrives once in order at the least; any earlier one may arrive again at any time."""
    journal = a_journal(rng, length)
    deliveries = []
    for position, happened in enumerate(journal):
        deliveries.append(happened)
        deliveries.extend(rng.choices(journal[: position + 1], k=rng.randint(0, 3)))
    run, model = play(deliveries)
    assert model.accepted == [happened.journal_seq for happened in journal]
    in_order, _ = play(journal)
    assert run == in_order


@given(st.randoms(use_true_random=False), st.integers(2, 40))
@settings(max_examples=times(200), deadline=None)
def test_out_of_order_events_do_not_affect_ordered_ones(rng, length):
    """An event that arrives ahead of its turn is dropped, but counts when redelivered after its predecessor."""
    journal = [happened for happened in a_journal(rng, length) if happened.type != "step.paused"]
    shuffled = journal[:]
    rng.shuffle(shuffled)
    run, _ = play(shuffled + [happened for again in range(len(journal)) for happened in journal])
    assert run == play(journal)[0]


def test_a_long_run_drops_every_late_event_and_its_snapshot_does_not_grow():
    rng = random.Random(7)
    turns = [event("step.continue", seq=2 * n + 2, iteration=n) for n in range(1000)]
    run = fresh()
    first = accept(run, turns[0])
    for n, happened in enumerate(turns):
        run = accept(run, happened)
        late = turns[rng.randint(0, n)]
        assert not isinstance(advance(run, late, at=AT), Accepted)
    assert run.step.turns == 1000
    assert len(run.model_dump_json()) < len(first.model_dump_json()) + 50  # its counters gain digits
