"""How often tests repeat: a sample in `make test`, and the full count in `make exhaustive`."""

from __future__ import annotations

import os

import pytest

EXHAUSTIVE = bool(os.environ.get("AGENTBOOK_EXHAUSTIVE"))


def times(full: int) -> int:
    """Return the number of examples or seeds to run: `full` in an exhaustive run, otherwise a fifth of it."""
    return full if EXHAUSTIVE else -(-full // 5)


def nightly(*values: object):
    """Return a case for `pytest.mark.parametrize` that only an exhaustive run includes."""
    return pytest.param(*values, marks=pytest.mark.exhaustive)
