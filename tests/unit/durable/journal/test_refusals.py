"""Edge cases that replay, the audit and decoding must reject."""

import json

import pytest
from support.journal_model import Ask, Desk
from support.journal_records import TURN, claim, commit, intent, journal, raw, reported, result, stamp
from support.journal_scenarios import ANY_LENGTH

from agentbook.base.errors import JournalError, ValueNotJournalable
from agentbook.durable.journal import replay_by_position
from agentbook.durable.journal.check import check
from agentbook.durable.journal.records import StepValue, decode


def test_second_equal_charge_does_not_get_the_key_of_the_reused_one():
    desk = Desk()
    desk.deliver(1, [Ask("charge", 10)], {"charge": "unsafe"}, ANY_LENGTH, Desk.fail)
    desk.deliver(2, [Ask("charge", 10)], {"charge": "unsafe"}, ANY_LENGTH, lambda desk: None)
    answer = replay_by_position.decide_tool_call(desk.paper.folded, 2, 1, "charge", 10, "unsafe")
    assert isinstance(answer, replay_by_position.RunNow)
    assert answer.key != "order-42.agent.0.0"


def test_a_reuse_and_an_intent_of_one_attempt_that_share_a_key_are_found():
    records = journal(
        *TURN[:4],
        ("a", commit("fail")),
        ("b", claim(), 0, 2),
        ("b", result(3, 0, reused=4), 0, 2),
        ("b", intent(1, call=1), 0, 2),
        ("b", result(8, 1), 0, 2),
        ("b", commit(), 0, 2),
    )
    assert ("one position per key and attempt", 8) in reported(records)


def test_a_reuse_of_a_result_of_its_own_attempt_is_found():
    records = journal(*TURN[:4], ("a", result(3, 2, reused=4)), ("a", commit()))
    assert ("a reused result exists in an earlier attempt", 5) in reported(records)


@pytest.mark.parametrize("other", ["error", "interrupted", "reused"])
def test_null_is_not_an_outcome(other):
    fields = json.loads(raw(position=0, intent=1))
    with pytest.raises(JournalError):
        decode(json.dumps(fields | {other: None}).encode(), 7)


@pytest.mark.parametrize("number", [float("nan"), float("inf"), -float("inf")])
def test_nan_is_rejected_and_not_stored_as_null(number):
    with pytest.raises(ValueNotJournalable):
        stamp(StepValue(name="x", value=[number])).encode()


@pytest.mark.parametrize(
    "changed",
    [{"position": "3"}, {"position": 3.0}, {"intent": True}, {"n": "0"}, {"iteration": -1}, {"attempt": 0}, {"n": -1}],
)
def test_a_field_of_another_type_or_out_of_range_is_refused(changed):
    fields = json.loads(raw(position=0, intent=1, output=1))
    with pytest.raises(JournalError):
        decode(json.dumps(fields | changed).encode(), 7)


def test_an_open_intent_of_an_attempt_that_a_newer_claim_followed_is_found():
    """A new attempt closes open intents first, so the audit allows them only under the newest claim."""
    records = journal(*TURN[:3], ("a", commit("fail")), ("b", claim(dispatch=2), 0, 2), ("b", result(99), 0, 2))[:5]
    late = journal(*TURN[:3], ("a", commit("fail")), ("b", claim(dispatch=2), 0, 2), ("b", commit("fail"), 0, 2))
    assert check(records)
    assert ("every intent has a result", 3) in reported(late)
