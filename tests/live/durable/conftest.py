import pytest
from code_timeouts import calling_executions, expire_timeouts
from deadlines import NEVER

from agentbook.durable import questions_and_sleeps
from agentbook.settings import Settings


@pytest.fixture
def repeated_timeouts(monkeypatch):
    """Let the rerun of a cell wait for a recorded timeout however late it is. One of `LIMIT` seconds fires at once."""
    replay_timeout = questions_and_sleeps.QuestionsAndSleeps.replay_timeout

    async def expiring(waits, name, **options):
        if waits._recorded_wait(name) is not None:
            expire_timeouts(calling_executions())
        await replay_timeout(waits, name, **options)

    monkeypatch.setattr(questions_and_sleeps, "_GRACE", NEVER)
    monkeypatch.setattr(questions_and_sleeps.QuestionsAndSleeps, "replay_timeout", expiring)


@pytest.fixture
def endless_grace_period(monkeypatch):
    monkeypatch.setattr(Settings, "grace_period", NEVER)


@pytest.fixture
def short_grace_period(monkeypatch):
    """End the grace period soon, for a test whose call blocks until then. A short `ack_wait` would also redeliver."""
    monkeypatch.setattr(Settings, "grace_period", 0.05)
