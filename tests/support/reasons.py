"""Assert the `reason` of an error together with its class."""

import pytest


def raises_reason(kind, reason, match=None):
    """Return a `pytest.raises` that also requires the error's `reason`."""
    return pytest.raises(kind, match=match, check=lambda error: error.reason == reason)
