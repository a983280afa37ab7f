import pytest
from support import forked_shop


@pytest.fixture
def ledger(tmp_path, monkeypatch):
    """Returns the requests and effects of `forked_shop` since its last call."""
    (tmp_path / "ledger").touch()
    monkeypatch.setenv(forked_shop.LEDGER, str(tmp_path / "ledger"))
    return forked_shop.since
