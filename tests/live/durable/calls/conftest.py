import pytest
from support.code_timeouts import repeat_recorded_timeouts
from support.deadlines import NEVER

from agentbook.base.settings import Settings


@pytest.fixture
def repeated_timeouts(monkeypatch):
    repeat_recorded_timeouts(monkeypatch.setattr)


@pytest.fixture
def endless_grace_period(monkeypatch):
    monkeypatch.setattr(Settings, "grace_period", NEVER)


@pytest.fixture
def short_grace_period(monkeypatch):
    """End the grace period soon, for a test whose call blocks until then. A short `ack_wait` would also redeliver."""
    monkeypatch.setattr(Settings, "grace_period", 0.05)
