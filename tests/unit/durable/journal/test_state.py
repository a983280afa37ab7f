"""internals/journal.md, State: `store`, `restore`, and what a long loop costs."""

import copy

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic_core import to_json
from support.journal_model import Paper
from support.tiers import times

from agentbook.base.errors import JournalTruncated
from agentbook.durable.journal.checkpoints import records_used_by, restore, store
from agentbook.durable.journal.model_requests import references_to
from agentbook.durable.journal.records import Claim, Commit, ModelResponse, ToolResult

A, B, C = "a" * 40, "b" * 40, "c" * 40
KEPT = {"$kept": True}

scalars = st.none() | st.booleans() | st.integers(-5, 5) | st.floats(-2, 2) | st.sampled_from(["", "ü😀", A, B, C])
values = st.recursive(
    scalars,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from("abc/~ "), inner, max_size=3),
    max_leaves=6,
)
keys = st.sampled_from(["messages", "", "state", "append", "$$kept"])


@st.composite
def grown(draw, old):
    """A state that a turn may leave after `old`: the same, longer, shorter, changed within, or another."""
    new = copy.deepcopy(old)
    change = draw(st.sampled_from(["same", "longer", "longer", "longer", "within", "shorter", "other"]))
    lists = [new] if isinstance(new, list) else []
    if isinstance(new, dict):
        lists = [value for value in new.values() if isinstance(value, list)]
        if change == "other" and draw(st.booleans()):
            new[draw(keys)] = draw(values)
            return new
    for index in range(len(lists) if draw(st.integers(0, 3)) == 0 else min(1, len(lists))):
        if change == "longer":
            lists[index].extend(draw(st.lists(values, max_size=3)))
        elif change == "within" and lists[index]:
            lists[index][draw(st.integers(0, len(lists[index]) - 1))] = draw(values)
            lists[index].append(draw(values))
        elif change == "shorter" and lists[index]:
            lists[index].pop(draw(st.integers(0, len(lists[index]) - 1)))
    return draw(values) if change == "other" else new


firsts = st.one_of(
    values,
    st.lists(values, max_size=4),
    st.dictionaries(keys, st.lists(values, max_size=3) | scalars, max_size=3),
)


def commit_of(paper, state, claim="c", iteration=0):
    """The commit of a turn that leaves `state`, written as a holder writes it."""
    kept = paper.folded.stored_state(state)
    commit = Commit(action="continue", state=kept.state, snapshot=kept.snapshot, head=paper.head or 1)
    return paper.write(commit, claim, iteration)


@given(st.data())
@settings(max_examples=times(500), deadline=None)
def test_state_round_trips_from_any_previous_state(data):
    paper, state = Paper(), data.draw(firsts)
    for iteration in range(data.draw(st.integers(1, 5))):
        commit_of(paper, state, iteration=iteration)
        assert to_json(paper.folded.state) == to_json(state)
        state = data.draw(grown(state))


@given(st.data())
@settings(max_examples=times(300), deadline=None)
def test_a_state_is_restored_from_its_base_alone(data):
    old = data.draw(firsts)
    new = data.draw(grown(old))
    kept = store(old, new, base=7, snapshot=3)
    assert kept.snapshot in (None, 3)
    commit = Commit(action="continue", state=kept.state, snapshot=kept.snapshot, head=1)
    assert to_json(restore(copy.deepcopy(old), commit)) == to_json(new)


def delta_commit(delta):
    return Commit(action="continue", state={"base": 7, **delta}, snapshot=3, head=1)


def kept_items(start, end):
    return {"$kept": [start, end]}


@pytest.mark.parametrize(
    ("old", "new", "delta"),
    [
        ([1], [1, 2], [kept_items(0, 1), 2]),
        ({"m": [1], "notes": A}, {"m": [1, 2], "notes": A}, {"m": [kept_items(0, 1), 2], "notes": KEPT}),
        (
            {"h": {"m": [1]}, "n": 1},
            {"h": {"m": [1], "q": 1}, "n": 2},
            {"h": {"m": [kept_items(0, 1)], "q": 1}, "n": 2},
        ),
        ([A, B, 1], [B, 1, C], [kept_items(1, 3), C]),
        ([A, 1, 2, B], [A, C, B], [kept_items(0, 1), C, kept_items(3, 4)]),
        ([{"at": 1, "photo": A}, B], [{"at": 2, "photo": A}, B], [{"at": 2, "photo": KEPT}, kept_items(1, 2)]),
    ],
    ids=["appended", "unchanged field", "nested", "trimmed", "compacted", "edited item"],
)
def test_a_delta_repeats_nothing_of_the_old_state(old, new, delta):
    kept = store(old, new, base=7, snapshot=3)
    assert (kept.state, kept.snapshot) == ({"base": 7, "state": delta}, 3)
    assert restore(old, delta_commit({"state": delta})) == new


@pytest.mark.parametrize(
    ("old", "new"),
    [([1], [2, 1]), ([1], [True, 2]), ([A], [B]), ({"a": A}, {"b": A}), ({"a": 1}, {"a": 1}), (None, []), ([], {})],
)
def test_a_state_that_keeps_nothing_is_stored_in_full(old, new):
    kept = store(old, new, base=7, snapshot=3)
    assert (kept.state, kept.snapshot) == (new, None)


@pytest.mark.parametrize(
    ("old", "at", "new"),
    [([1], "", [1, 2]), ({"m": [1], "n": 1}, "/m", {"m": [1, 2], "n": 1}), ({"/a~1": [1]}, "//a~1", {"/a~1": [1, 2]})],
)
def test_a_delta_of_an_older_version_is_read(old, at, new):
    assert restore(old, delta_commit({"at": at, "append": [2]})) == new


@pytest.mark.parametrize(("base", "snapshot"), [(None, None), (None, 3), (7, None)])
def test_the_first_state_is_stored_in_full(base, snapshot):
    assert store([1], [1, 2], base=base, snapshot=snapshot).snapshot is None


def test_a_delta_refers_to_a_result_of_its_turn_and_cannot_be_restored_without_it():
    result = ToolResult(position=1, intent=8, output={"text": "long " * 50}, seq=9)
    old, new = [1], [1, {"role": "tool", "output": {"text": "long " * 50}}, {"output": {"$$same": [9, 0]}}]
    kept = store(old, new, base=7, snapshot=3, values=dict(references_to(result)))
    commit = Commit(action="continue", state=kept.state, snapshot=3, head=1)
    assert b"long" not in commit.encode()
    assert records_used_by(commit) == [9]
    assert to_json(restore(old, commit, {9: result})) == to_json(new)
    for records in ({}, {9: result.model_copy(update={"output": {"$blob": {}}})}):
        with pytest.raises(JournalTruncated, match="9"):
            restore(old, commit, records)


@pytest.mark.parametrize("old", [None, 1, {}, {"other": [1]}, [1]])
@pytest.mark.parametrize(
    "delta", [{"state": {"m": [kept_items(0, 1)]}}, {"state": {"m": KEPT}}, {"at": "/m", "append": [2]}]
)
def test_delta_with_a_missing_base_raises_truncated(old, delta):
    with pytest.raises(JournalTruncated, match="7"):
        restore(old, delta_commit(delta))


def test_state_that_resembles_a_delta_is_kept_unchanged():
    state = {"base": 1, "at": "/messages", "append": [1]}
    paper = Paper()
    commit_of(paper, state)
    assert paper.folded.state == state
    commit_of(paper, state | {"append": [1, 2]}, iteration=1)
    assert paper.folded.state == state | {"append": [1, 2]}


def test_failed_attempt_keeps_the_state():
    paper = Paper()
    commit_of(paper, [1])
    paper.write(Commit(action="fail", head=1), "d", 1)
    assert paper.folded.state == [1]
    commit_of(paper, [1, 2], iteration=1)
    assert paper.folded.state == [1, 2]


def loop(turns, message):
    """The bytes of each turn of an agent loop whose conversation gains two messages a turn."""
    paper, conversation, sizes = Paper(gaps=(1,)), [], []
    for iteration in range(turns):
        claim = f"{iteration:032x}"
        past = paper.folded
        before = past.last_commit.seq if past.last_commit else None
        turn = [
            Claim(worker="w", dispatch=iteration, delivery=1, code="c", prev=before, head=paper.head),
            ModelResponse(position=0, model="m", request="d" * 64, response=message, ms=1.0),
        ]
        written = [paper.write(record, claim, iteration) for record in turn]
        conversation = [*conversation, {"role": "assistant", "text": message}, {"role": "user", "text": "more"}]
        written.append(commit_of(paper, {"messages": conversation}, claim, iteration))
        sizes.append(sum(len(record.encode()) for record in written))
    assert paper.folded.state == {"messages": conversation}
    return sizes


@pytest.mark.parametrize("message", ["short", "x" * 500])
def test_storage_grows_linearly_with_the_turns(message):
    short, long = sum(loop(100, message)), sum(loop(400, message))
    assert long < 5.5 * short, f"4 times the turns cost {long / short:.1f} times the bytes"
