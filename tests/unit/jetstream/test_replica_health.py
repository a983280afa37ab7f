"""How the peers in a stream's info are judged. `tests/crash/test_replica_health.py` has a real cluster."""

import pytest

from agentbook.jetstream.replica_health import _faults_of, _Group

SECOND = 10**9
HEALTHY = {"name": "n1", "current": True, "active": SECOND}


@pytest.mark.parametrize(
    ("peer", "stored_since", "fault"),
    [
        ({"current": True, "active": SECOND}, 0, None),
        ({"lag": 40, "active": 1000}, 5000, None),
        ({"lag": 6000, "active": 1000}, 5000, "lagging"),
        ({"lag": 1, "active": SECOND}, 0, "lagging"),
        ({"current": True, "active": 6 * SECOND}, 0, "offline"),
        ({"lag": 2, "active": 0}, 5000, "offline"),
        ({"offline": True, "active": SECOND}, 0, "offline"),
    ],
)
def test_a_peer_is_faulty_if_it_is_silent_or_lacks_more_than_the_newest_messages(peer, stored_since, fault):
    group = _Group(leader="n0", replicas=[HEALTHY, {"name": "n2", **peer}], wanted=3)
    assert list(_faults_of(group, stored_since)) == ([(fault, "n2")] if fault else [])


def test_a_stream_with_fewer_peers_than_it_wants_misses_a_replica():
    assert list(_faults_of(_Group(leader="n0", replicas=[HEALTHY], wanted=3), 0)) == [("missing", "")]
    assert list(_faults_of(_Group(leader="n0", wanted=1), 0)) == []
