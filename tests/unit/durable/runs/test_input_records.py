"""internals/runs.md, Inputs: an input as it is stored, read strictly."""

import json

import pytest

from agentbook.base.errors import FormatVersion, JournalError
from agentbook.base.ids import FORMAT_VERSION
from agentbook.durable.runs.inputs import SETTLED, SETTLED_TTL, StoredInput

FIELDS = {
    "v": FORMAT_VERSION, "run": "r", "step": "agent", "request_id": "m", "mode": "steer",
    "content": {"use": ["staging"]}, "by": "ada", "state": "queued", "at": "2026-01-01T00:00:00.000Z",
}  # fmt: skip


def stored(**changes):
    fields = {name: value for name, value in (FIELDS | changes).items() if value is not ...}
    return json.dumps(fields).encode()


@pytest.mark.parametrize("content", [None, 0, "", [], {}, {"$blob": {"sha256": "x", "size": 1}}, "é\u2028"])
def test_input_round_trips(content):
    given = StoredInput(
        run="r",
        step="agent",
        request_id="m",
        mode="follow_up",
        content=content,
        state="placed",
        first=3,
        iteration=1,
        position=2,
        at="2026-01-01T00:00:00.000Z",
        seq=9,
    )
    assert StoredInput.decode(given.encode(), 9) == given
    assert b"seq" not in given.encode()


def test_order_follows_the_submission_across_state_changes():
    assert StoredInput.decode(stored(), 7).order == 7
    assert StoredInput.decode(stored(first=7), 12).order == 7


@pytest.mark.parametrize("version", [0, 1, 2, FORMAT_VERSION + 1, "1", None, True])
def test_another_version_is_rejected_and_named(version):
    with pytest.raises(FormatVersion, match="format version"):
        StoredInput.decode(stored(v=version), 5)


@pytest.mark.parametrize(
    "data",
    [
        b"", b"{", b"[]", b"7", b"\xff", b"{}", stored(v=...), stored(run=...), stored(run=7), stored(mode="shout"),
        stored(state="lost"), stored(first="3"), stored(position=1.5), stored(more=1),
        stored().replace(b'"steer"', b"NaN"),
    ],
)  # fmt: skip
def test_malformed_input_is_rejected_with_its_sequence(data):
    with pytest.raises(JournalError, match="Message 5 is not an input"):
        StoredInput.decode(data, 5)


def test_settled_and_unread_states():
    every = ("queued", "reserved", "placed", "done", "withdrawn", "unanswered", "closed")
    inputs = [StoredInput.decode(stored(state=state), 1) for state in every]
    assert [each.settled for each in inputs] == [False, False, False, True, True, True, True]
    assert [each.unread for each in inputs] == [True, True, False, False, False, False, False]
    assert {"done", "withdrawn", "unanswered", "closed", "refused"} == SETTLED
    assert SETTLED_TTL == "168h", "seven days"
