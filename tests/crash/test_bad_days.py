"""The days of `make soak NAME=outages`, with few runs and short deadlines, side by side."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from soak.faults.bad_days import Day, play
from soak.faults.outages import NO_ROOT, OF_THE_DISK, can_isolate

short = partial(Day, seconds=8, deadline=5, runs=10)
DAYS = [
    short("disk-full", kill_supervisor=True),
    short("disk-read-only"),
    short("disk-gone"),
    short("server-gone", scripts=2),
    short("network-cut"),
]


@pytest.fixture(scope="module")
def played(request, tmp_path_factory):
    """What comes of each day that was selected, and is possible here."""
    days = [item.callspec.params["day"] for item in request.session.items if item.path == request.path]
    possible = [day for day in days if can_isolate() or day.outage not in OF_THE_DISK]
    with ThreadPoolExecutor(len(DAYS)) as pool:
        yield {day: pool.submit(play, day, tmp_path_factory.mktemp("day")) for day in possible}


@pytest.mark.sampled
@pytest.mark.parametrize("day", DAYS, ids=str)
def test_after_an_outage_longer_than_the_deadlines_every_run_ends_pays_once_and_asks_nobody(played, day):
    if day not in played:
        pytest.skip(NO_ROOT)
    outcome = played[day].result()
    assert outcome.wrong == []
    assert outcome.done == outcome.audited == day.runs
