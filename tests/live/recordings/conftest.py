import pytest

import agentbook


@pytest.fixture
def live_afterwards(monkeypatch):
    """Undo `agentbook.record`, which applies to the whole process."""
    monkeypatch.delenv("AGENTBOOK_MODELS", raising=False)
    yield
    monkeypatch.undo()
    agentbook.record(None)
