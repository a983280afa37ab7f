"""Short storms of `make soak NAME=chaos`: one with every blow, and one with only deploys and a provider's outages."""

from __future__ import annotations

import itertools
import random

import pytest
from soak.faults.chaos.blows import BLOWS, ORDERLY, blows
from soak.faults.chaos.storm import storm
from soak.faults.chaos.weather import Weather
from support.deadlines import DEADLINE


def test_a_seed_is_a_schedule():
    first, again, other = (list(itertools.islice(blows(seed, BLOWS), 50)) for seed in (7, 7, 8))
    assert first == again != other


def test_a_fleet_that_is_struck_at_random_ends_every_run_as_if_nothing_had_happened(tmp_path):
    seed = random.SystemRandom().randrange(1_000_000)
    print(f"make soak NAME=chaos SEED={seed} begins the same storm")
    report = storm(Weather(seed, runs=40, seconds=DEADLINE), tmp_path)
    print(report.line())
    assert report.violations == []
    assert report.ended.total() == 40
    assert report.takeovers > 0, "no blow fell inside a turn"


@pytest.mark.nightly
def test_deploys_and_outages_of_the_provider_end_no_conversation_and_leave_no_outcome_unknown(tmp_path):
    # With this seed, the runs are of every kind, and the first blows are an outage and a deploy.
    report = storm(Weather(seed=4596, runs=16, seconds=DEADLINE, blows=ORDERLY), tmp_path)
    print(report.line())
    assert report.violations == []
    assert report.ended.total() == 16
    assert report.outlasted > 0, "no outage outlasted the attempts"
