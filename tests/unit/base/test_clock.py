"""The estimate of the server's clock. tests/crash/test_clocks.py sets the clocks of real processes."""

import time
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

from agentbook.base import clock


def test_an_interrupted_thread_does_not_set_the_estimate_back(monkeypatch):
    def time_and_pause():
        reading = time.time()
        time.sleep(0.05)  # as when a busy machine runs another thread
        return reading

    monkeypatch.setattr(clock, "time", SimpleNamespace(time=time_and_pause, monotonic=time.monotonic))
    before = datetime.now(UTC)
    estimate = clock.ServerClock().now()
    assert estimate - before > timedelta(seconds=0.04)
