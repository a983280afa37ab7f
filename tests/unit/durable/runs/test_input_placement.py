"""Which recorded inputs a turn receives, and when new ones may join (internals/runs.md, Inputs)."""

import itertools

import pytest

from agentbook.durable.journal.fold import fold
from agentbook.durable.journal.records import Claim, Commit, InputPlaced, ModelResponse, ToolIntent
from agentbook.durable.runs.inputs import at_live_edge, recorded


class Journal:
    """Records of a step, as a claim of each attempt writes them."""

    def __init__(self):
        self.records, self.seqs = [], itertools.count(1)

    def add(self, record, attempt=1, iteration=0):
        seq = next(self.seqs)
        stamp = {"run": "r", "step": "s", "claim": f"c{attempt}", "n": seq, "at": "2026-01-01T00:00:00.000Z"}
        self.records.append(record.stamped(iteration=iteration, attempt=attempt, seq=seq, **stamp))
        return self

    def claim(self, attempt=1, iteration=0):
        return self.add(Claim(worker="w", dispatch=1, delivery=1, code="c", prev=None, head=1), attempt, iteration)

    def placed(self, name, position, mode="steer", attempt=1, iteration=0):
        record = InputPlaced(request_id=name, mode=mode, content=name, by=None, position=position)
        return self.add(record, attempt, iteration)

    def model(self, position, attempt=1):
        return self.add(ModelResponse(position=position, model="m", request="q", response="a", ms=1.0), attempt)

    def tool(self, position, attempt=1):
        return self.add(ToolIntent(position=position, name="t", input={}, replay="safe", key=f"k{position}"), attempt)

    @property
    def fold(self):
        return fold(self.records)


def ids(records):
    return [record.request_id for record in records]


@pytest.fixture
def journal():
    return Journal().claim()


def test_empty_turn_is_at_its_live_edge_and_has_no_inputs(journal):
    assert at_live_edge(journal.fold, 1, 0)
    assert recorded(journal.fold, 1, "steer", 0) == []


def test_replay_receives_only_the_inputs_at_its_position(journal):
    journal.placed("a", 0).placed("b", 0).model(0).placed("c", 1)
    assert ids(recorded(journal.fold, 1, "steer", 0)) == ["a", "b"]
    assert ids(recorded(journal.fold, 1, "steer", 1)) == ["c"]
    assert ids(recorded(journal.fold, 1, "steer", 2)) == []


def test_inputs_are_filtered_by_mode(journal):
    journal.placed("s", 0).placed("f", 0, "follow_up")
    assert ids(recorded(journal.fold, 1, "steer", 0)) == ["s"]
    assert ids(recorded(journal.fold, 1, "follow_up", 0)) == ["f"]


def test_new_attempt_receives_all_earlier_inputs_and_its_own_by_position(journal):
    journal.placed("a", 0).model(0).placed("b", 1)
    journal.claim(2).placed("c", 0, attempt=2).model(0, 2)
    journal.claim(3).placed("d", 0, attempt=3).model(0, 3).placed("e", 1, attempt=3)
    assert ids(recorded(journal.fold, 3, "steer", 0)) == ["a", "b", "c", "d"]
    assert ids(recorded(journal.fold, 3, "steer", 1)) == ["a", "b", "c", "e"]
    assert ids(recorded(journal.fold, 2, "steer", 0)) == ["a", "b", "c"], "nothing of a later attempt"


def test_committed_turn_leaves_no_inputs(journal):
    journal.placed("a", 0).model(0)
    journal.add(Commit(action="continue", inputs=["a"], head=1)).claim(1, 1)
    assert recorded(journal.fold, 1, "steer", 0) == []
    assert at_live_edge(journal.fold, 1, 0)


@pytest.mark.parametrize("call", ["model", "tool"])
def test_new_inputs_join_only_after_the_last_recorded_call(journal, call):
    getattr(journal, call)(0)
    getattr(journal, call)(1)
    assert [at_live_edge(journal.fold, 1, position) for position in range(4)] == [False, False, True, True]


def test_placed_input_does_not_end_the_live_edge(journal):
    assert at_live_edge(journal.placed("a", 0).fold, 1, 0)


def test_calls_of_earlier_attempts_do_not_affect_the_live_edge(journal):
    journal.model(0).tool(1).claim(2)
    assert at_live_edge(journal.fold, 2, 0)
    assert not at_live_edge(journal.fold, 1, 0)
