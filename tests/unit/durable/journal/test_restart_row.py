"""Which claims count toward the restart limit (internals/journal.md, Open)."""

import pytest

from agentbook.durable.journal.fold import Fold
from agentbook.durable.journal.records import Claim, ErrorInfo, FailedRequest, Pause


def row_of(*records):
    """Return the restart count after these entries: (dispatch, forced) for a claim, or another record."""
    fold = Fold()
    for seq, each in enumerate(records, 1):
        dispatch, forced = each if isinstance(each, tuple) else (0, False)
        claim = Claim(worker="w", dispatch=dispatch, delivery=1, code="c", prev=None, head=None, forced=forced)
        record = claim if isinstance(each, tuple) else each
        fold.add(record.stamped(run="r", step="s", iteration=0, attempt=1, claim=f"{seq}", n=0, at="", seq=seq))
    return fold.claims_in_row


def test_redeliveries_count_and_a_pause_resets_the_count():
    assert row_of((1, False), (1, False), (1, False)) == 3
    assert row_of((1, False), (1, False), Pause(reason="requested", head=1), (2, False)) == 1


def test_dispatch_after_a_crash_or_timeout_counts():
    assert row_of((1, False), (2, False), (3, False)) == 3


def test_forced_takeover_and_resolution_reset_the_count():
    assert row_of((1, False), (1, False), (2, True)) == 1
    assert row_of((1, False), (2, True), (3, True), (4, True)) == 1
    assert row_of((1, False), (2, True), (3, False)) == 2


def test_failed_model_request_is_not_progress():
    in_vain = FailedRequest(position=0, model="m", error=ErrorInfo(type="E", message=""), retriable=True, ms=1)
    assert row_of((1, False), in_vain, (1, False), in_vain, (1, False)) == 3


@pytest.mark.parametrize("deaths", [1, 3])
def test_crashes_after_a_takeover_count(deaths):
    assert row_of((1, False), (2, True), *[(2, True)] * deaths) == 1 + deaths
