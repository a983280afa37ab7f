"""The crash matrix of engines: killed or stalled at each effect of what moves a run, while others are at it too.

The engine that the fault strikes is alone until then, so what it leaves is known; then two more
begin at once and race for it.
"""

from __future__ import annotations

import signal
from collections import Counter

import pytest
from support.agents import fleet
from support.deadlines import DEADLINE
from support.fleet_runs import Standing, at_rest, events, standing, start
from support.processes import shut_down, wait_until
from support.side_by_side import beginning, cell

from agentbook.durable.journal.records import Claim

CELLS = [
    ("sleeper", "after_save", 1, Standing("waiting", 0, 0, False, False), "an event led to a wait"),
    ("sleeper", "after_timers", 1, Standing("waiting", 1, 0, False, False), "its timer is armed"),
    ("sleeper", "after_save", 2, Standing("running", 0, 1, False, False), "its timer woke it"),
    ("sleeper", "after_wake", 1, None, "its timer was seen to"),
    ("sleeper", "after_save", 3, Standing("completed", 0, 0, False, False), "an event ended the run"),
    ("pauser", "after_save", 1, Standing("waiting", 0, 0, False, False), "a pause"),
    ("pauser", "after_save", 2, Standing("running", 0, 1, False, False), "the pause is over"),
    ("flaky", "after_save", 1, Standing("waiting", 0, 0, False, False), "a failure led to a retry"),
    ("flaky", "after_timers", 1, Standing("waiting", 1, 0, False, False), "the retry is put off"),
    ("flaky", "after_save", 2, Standing("running", 0, 1, False, False), "the retry is due"),
    ("late", "after_save", 1, Standing("running", 0, 1, False, False), "an attempt timed out"),
    ("late", "after_timers", 1, Standing("running", 1, 1, False, False), "the clock of the next attempt runs"),
    ("late", "after_wake", 1, None, "the time-out was seen to"),
]

NAMES = [f"{each[0]} {each[4]}" for each in CELLS]
WOKEN = ("at once", "after the end")
"""When a stalled engine wakes: each cell has one of them."""


@pytest.fixture(scope="module")
def side_by_side(request, agentbook_server, tmp_path_factory):
    """All cells, on one server."""
    with beginning(request, agentbook_server, tmp_path_factory.mktemp("cells"), ack_wait=1.0) as running:
        yield running


def prove_inside(book, run, left):
    """It stopped at this very effect: the ones before are there, the ones after are not."""
    if left is None:
        found = standing(book, run)
        assert found.fired == 1, "the timer is acknowledged already"
        assert found.status != "waiting", "the timer was not seen to"
        return
    if not left.sent:
        # The holder acknowledges its task a moment after its event.
        wait_until(lambda: not standing(book, run).sent)
    # A second look: a timer that fires between the two counts of the first is in both.
    assert due(standing(book, run)) == due(left) or due(standing(book, run)) == due(left)


def due(found):
    """With what has fired among the timers: one may fire while we look, and nobody sees to it."""
    return found._replace(timers=found.timers + found.fired, fired=0)


def assert_nothing_twice(book, run, name, ledger):
    """One answer and one end, one claim of each dispatch, one effect."""
    assert run.wait(DEADLINE) == fleet.EXPECTED[name]
    wait_until(lambda: "run.completed" in events(book, run.id) and at_rest(book))
    claims = Counter((record.step, record.dispatch) for record in run.journal() if isinstance(record, Claim))
    assert set(claims.values()) == {1}, claims
    assert events(book, run.id).count("run.completed") == 1
    effects = Counter(ledger.read_text().split("\n")[:-1])
    assert set(effects.values()) <= {1}, effects


@pytest.mark.rule("a-task-is-dispatched-once")
@cell
@pytest.mark.parametrize(("name", "failpoint", "nth", "left"), [each[:4] for each in CELLS], ids=NAMES)
def test_what_a_killed_engine_has_left_undone_is_done_once_by_two_that_race_for_it(place, name, failpoint, nth, left):
    with place.fleet() as (reader, member, ledger):
        victim = member("engine", failpoint, nth)
        member("worker")
        run = start(reader, name)
        assert victim.wait(DEADLINE) == -signal.SIGKILL
        prove_inside(reader, run, left)
        member("engine")
        member("engine")
        assert_nothing_twice(reader, run, name, ledger)


@pytest.mark.rule("an-event-is-accepted-once")
@cell
@pytest.mark.parametrize(
    ("name", "failpoint", "nth", "left", "woken"),
    [(*each[:4], WOKEN[number % 2]) for number, each in enumerate(CELLS)],
    ids=[f"{name}-{WOKEN[number % 2]}" for number, name in enumerate(NAMES)],
)
def test_an_engine_that_stalled_at_an_effect_and_wakes_repeats_nothing(place, name, failpoint, nth, left, woken):
    with place.fleet() as (reader, member, ledger):
        victim = member("engine", failpoint, nth, "stall")
        member("worker")
        run = start(reader, name)
        victim.wait_stalled(DEADLINE)
        prove_inside(reader, run, left)
        member("engine")
        if woken == "at once":
            before = standing(reader, run)
            wait_until(lambda: standing(reader, run) != before)
        else:
            run.wait(DEADLINE)
        victim.wake()
        run.wait(DEADLINE)
        # It ends only after what it had in hand.
        assert shut_down(victim) == 0
        assert_nothing_twice(reader, run, name, ledger)
