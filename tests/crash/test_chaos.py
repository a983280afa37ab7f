"""A short storm of `make soak NAME=chaos`: members and the server of a working fleet are killed and stalled."""

from __future__ import annotations

import itertools
import random

from soak.faults.chaos.blows import blows
from soak.faults.chaos.storm import storm
from soak.faults.chaos.weather import Weather
from support.deadlines import DEADLINE


def test_a_seed_is_a_schedule():
    first, again, other = (list(itertools.islice(blows(seed, cluster=False), 50)) for seed in (7, 7, 8))
    assert first == again != other


def test_a_fleet_that_is_struck_at_random_ends_every_run_as_if_nothing_had_happened(tmp_path):
    seed = random.SystemRandom().randrange(1_000_000)
    print(f"make soak NAME=chaos SEED={seed} begins the same storm")
    report = storm(Weather(seed, runs=40, seconds=DEADLINE), tmp_path)
    print(report.line())
    assert report.violations == []
    assert report.ended.total() == 40
    assert report.takeovers > 0, "no blow fell inside a turn"
