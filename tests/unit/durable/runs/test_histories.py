"""Simulate whole runs with crashing holders and engines, and with late, duplicate and reordered messages.

The holders, engines and broker are random, but transitions use the real `advance`. Holders follow the journal's rules
(internals/journal.md, Open and Append). The broker allows one message per task subject, and redelivers unacknowledged
messages.
"""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.engine_runs import a_run, after
from support.tiers import times

from agentbook import LoopBounds, RetryPolicy
from agentbook.durable.journal.records import TERMINAL, ErrorInfo, Wait
from agentbook.durable.runs.events import StepEvent
from agentbook.durable.runs.snapshots import Final
from agentbook.durable.runs.transitions import Accepted, Again, advance, dispatched, finish, with_bounds
from agentbook.durable.runs.wake_conditions import Arrival, timers_of

ADVANCING = ("step.continue", "step.completed", "step.aborted")
CONFIGURED = {
    "retry": RetryPolicy(max_attempts=3, delay=2),
    "timeout": 6,
    "loop": LoopBounds(max_iterations=5, max_duration=90, loop_delay=1),
}
SHAPES = {"plain": {}, "configured": CONFIGURED, "immediate retry": {"retry": RetryPolicy(delay=0)}}
STEADY = 60
"""Number of moves after which crashes stop and every message is eventually delivered."""


class History:
    """One run, from its start to its end.

    Attributes:
        records: the journal: (sequence, kind, iteration, attempt, dispatch), claims included.
        tasks: the dispatches in the queue; `sent` are all there ever were.
        mail: events, timers and inputs that an engine has not acknowledged.
        turns: the iteration and attempt that each dispatch asked for.
        published: the event of each record that has one.
        committed: the turns that an advancing commit ended, as the engine saw it.
        moves: how often `advance` was asked.
    """

    def __init__(self, rng, shape, saga):
        self.rng, self.seq, self.now, self.moves, self.steady = rng, 0, 0.0, 0, False
        self.run = a_run(saga=saga, **SHAPES[shape])
        self.records = []
        self.tasks, self.sent, self.timers, self.mail, self.old = set(), set(), {}, [], []
        self.turns, self.published, self.committed = {}, {}, set()
        self.ensure()

    # The broker

    def ensure(self):
        """The effects of the snapshot; a subject takes its task once."""
        step = self.run.step
        for wake in timers_of(self.run):
            self.timers[wake.purpose, wake.dispatch] = wake
        if step.status == "running":
            if step.supersedes:
                self.tasks.discard(step.dispatch - 1)
            if step.dispatch not in self.sent:
                self.sent.add(step.dispatch)
                self.tasks.add(step.dispatch)
            turn = (step.iteration, step.attempt)
            assert self.turns.setdefault(step.dispatch, turn) == turn, "one dispatch, two turns"

    # The engine

    def deliver(self, happened, *, dies=False, again=False):
        """One message; the engine may die after its save. True if it was acknowledged."""
        self.moves += 1
        before, decision = self.run, advance(self.run, happened, at=after(self.now))
        if isinstance(decision, Accepted):
            assert not before.ended, "a terminal status was left"
            was = before.step
            assert was.status not in TERMINAL, "a step that had ended went on"
            if isinstance(happened, StepEvent) and happened.advancing:
                turn = was.iteration
                assert turn not in self.committed, "two advancing commits of one iteration"
                self.committed.add(turn)
            self.save(decision.snapshot)
            if dies:
                return False
            self.ensure()
        elif isinstance(decision, Again) or again:
            self.ensure()
        return True

    def save(self, snapshot):
        more = snapshot.step.dispatch - self.run.step.dispatch
        assert more in (0, 1), "a dispatch number was left out, or given again"
        assert self.goes_on(snapshot), snapshot.step
        assert snapshot.ended == (snapshot.step.status in TERMINAL)
        if self.run.saga:
            direct = self.run.status in ("running", "waiting", "halted") and not self.run.rolling_back
            undone = any(kind == "step.aborted" for _, kind, *_ in self.records)
            assert not (direct and snapshot.ended and snapshot.status != "completed") or undone
        self.run = snapshot

    @staticmethod
    def goes_on(run):
        """Return whether a holder, timer, input or user can still advance the run."""
        step = run.step
        match step.status:
            case "running" | "halted":
                return step.dispatch >= 1
            case "waiting":
                timer = any(wake.purpose == step.waits_for for wake in timers_of(run))
                return timer or step.wait is None or bool(step.wait.modes)
            case _:
                return step.status in TERMINAL

    # Holders

    def hold(self, dispatch):
        """Simulate a worker that takes a task, opens the journal and ends the turn in a random way."""
        asked = self.turns[dispatch]
        journal, rng = self.records, self.rng
        newest = next((record for record in reversed(journal) if record[1] == "claim"), None)
        if newest is not None and newest[4] > dispatch:
            return  # stale: a later dispatch has its claim
        for seq, kind, iteration, attempt, of in reversed(journal):
            committed = iteration == asked[0] and (kind in ADVANCING or (kind == "step.failed" and attempt == asked[1]))
            paused = kind == "step.paused" and of == dispatch and newest is not None and newest[4] == dispatch
            if committed or paused:
                self.mail.append(self.published[seq])
                return
            if iteration > asked[0]:
                return
        self.append("claim", asked, dispatch)
        if not self.steady and rng.random() < 0.25:
            self.tasks.add(dispatch)  # it died; the task comes again
            return
        kinds = ["step.continue"] * 5 + ["step.completed"] * (9 if self.steady else 2)
        kinds += [] if self.steady else ["step.paused"] * 3 + ["step.failed"] * 2
        if self.run.rolling_back:
            kinds = ["step.aborted"] * 4 + ([] if self.steady else ["step.failed", "step.paused"])
        kind = rng.choice(kinds)
        wait = rng.choice([None, Wait(until=after(self.now + 5)), Wait(modes=["steer"])])
        reason = rng.choice(["halt", "sleep", "parked"]) if kind == "step.paused" else None
        if kind == "step.paused" and reason == "sleep":
            wait = wait or Wait(until=after(self.now + 3))
        elif kind != "step.continue":
            wait = None
        seq = self.append(kind, asked, dispatch)
        event = StepEvent(
            type=kind,
            run="r",
            step="agent",
            iteration=asked[0],
            attempt=asked[1],
            journal_seq=seq,
            wait=wait,
            reason=reason,
            error=ErrorInfo(type="E", message="no") if kind == "step.failed" else None,
            retriable=rng.random() < 0.8,
        )
        self.published[seq] = event
        if not self.steady and rng.random() < 0.2:
            self.tasks.add(dispatch)  # it died between its commit and its event
            return
        self.mail.append(event)

    def append(self, kind, turn, dispatch):
        self.seq += 1
        self.records.append((self.seq, kind, *turn, dispatch))
        return self.seq

    # The scheduler

    def move(self):
        rng = self.rng
        self.now += rng.choice([0, 0.5, 2])
        step = self.run.step
        if step.status == "halted" and (self.steady or rng.random() < 0.2):
            if step.over is not None and rng.random() < 0.7:
                self.save(with_bounds(self.run, {step.over.bound: 2 * step.over.reached}))
            self.save(dispatched(self.run, after(self.now), new_attempt=rng.random() < 0.3))
            self.ensure()
        chance = rng.random()
        if not self.steady and chance < 0.006 and not self.run.ended and not self.run.rolling_back:
            self.save(finish(self.run, Final(status="cancelled", at=after(self.now))))
            self.ensure()
        if not self.steady and chance > 0.94 and self.old:
            self.deliver(rng.choice(self.old))  # late, and for the nth time
        if chance < 0.5 and self.tasks:
            task = rng.choice(sorted(self.tasks))
            self.tasks.remove(task)
            self.hold(task)
        elif chance < 0.6:
            self.deliver(Arrival("r", "agent", "steer", f"m{self.moves}"))
        elif chance < 0.75 and self.timers:
            due = [key for key, wake in sorted(self.timers.items()) if wake.until <= after(self.now)]
            if not due:
                self.now += 1
            for key in due[:1]:
                self.mail.append(self.timers.pop(key))
        elif self.mail:
            happened = self.mail.pop(rng.randrange(len(self.mail)))
            dies = not self.steady and rng.random() < 0.15
            if not self.deliver(happened, dies=dies):
                self.deliver(happened, again=True)
            self.old.append(happened)

    def play(self):
        for number in range(3000):
            self.steady = number >= STEADY
            if self.run.ended:
                break
            self.move()
        assert self.run.ended, f"lost: {self.run.model_dump_json(exclude_defaults=True)}"
        ended = self.run
        for happened in self.old + self.mail + list(self.timers.values()):
            self.deliver(happened)
        assert self.run is ended
        return self


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("saga", [False, True])
@given(st.integers(0, 2**32))
@settings(max_examples=times(150), deadline=None)
def test_every_history_terminates_and_keeps_the_invariants(shape, saga, seed):
    History(random.Random(seed), shape, saga).play()
