"""internals/journal.md, Check: correct histories are clean, and a broken rule is reported by its name."""

import cProfile
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.journal_model import AT, RUN, STEP, Ask, Desk
from support.journal_records import FIRST, HEAD, TURN, claim, commit, intent, journal, model, only, reported, result
from support.journal_scenarios import ANY_LENGTH, asks, play, spelled, tales
from support.tiers import times

from agentbook.durable.journal.check import check
from agentbook.durable.journal.records import (
    Claim,
    Commit,
    InputPlaced,
    Interruption,
    Pause,
    Resolution,
    ToolIntent,
    ToolPartial,
    ToolResult,
)


def renumbered(record, **fields):
    return record.model_copy(update=fields)


def test_an_empty_journal_is_clean():
    assert check([])
    assert check([], turns=0)


def test_a_turn_is_clean():
    report = check(journal(*TURN), turns=1)
    assert report
    assert report.records == 5
    assert "is sound" in str(report)


CLEAN = {
    "two turns and a delta": [
        *TURN, ("b", claim(prev=5), 1), ("b", model(), 1),
        ("b", commit(state={"base": 5, "at": "/messages", "append": [1]}, snapshot=5), 1),
    ],
    "a successor after a death": [
        *TURN[:3], ("b", claim()), ("b", result(3, interrupted=Interruption(cause="died"))), ("b", commit()),
    ],
    "an open intent under the newest claim": TURN[:3],
    "an open intent that emits": [*TURN[:3], ("a", ToolPartial(intent=3, output=1))],
    "an open intent named by a pause": [
        *TURN[:3], ("a", Pause(reason="halt", subjects=[f"{RUN}.{STEP}.0.1"], head=HEAD)),
    ],
    "an intent answered by a resolution": [
        *TURN[:3], ("a", Pause(reason="halt", subjects=[f"{RUN}.{STEP}.0.1"], head=HEAD)),
        ("r", Resolution(of=3, outcome="did_not_happen", by="ada")), ("b", claim(dispatch=2)),
        ("b", intent()), ("b", result(7)), ("b", commit()),
    ],
    "a new attempt that honours an unsafe call": [
        *TURN[:3], ("a", commit("fail")), ("b", claim(dispatch=2), 0, 2),
        ("b", result(3, interrupted=Interruption(cause="died")), 0, 2), ("b", model(), 0, 2),
        ("b", result(3, reused=6), 0, 2), ("b", commit(), 0, 2),
    ],
    "a new attempt that inherits a key": [
        *TURN[:3], ("a", commit("fail")), ("b", claim(dispatch=2), 0, 2),
        ("b", result(3, interrupted=Interruption(cause="attempt ended")), 0, 2),
        ("b", intent(4, call=1), 0, 2), ("b", result(7, 4), 0, 2), ("b", commit(), 0, 2),
    ],
    "an answer in another order than the intents": [
        *TURN[:3], ("a", intent(2)), ("a", ToolPartial(intent=3, output=1)), ("a", result(4, 2)), ("a", result(3)),
        ("a", commit()),
    ],
    "a pause, and the next dispatch": [
        *TURN[:2], ("a", Pause(reason="requested", head=HEAD)), ("b", claim(dispatch=2)), ("b", commit("complete")),
    ],
    "claims alone": [("a", FIRST), ("b", claim()), ("c", claim())],
}  # fmt: skip


@pytest.mark.parametrize("name", CLEAN)
def test_correct_journals_are_clean(name):
    report = check(journal(*CLEAN[name]))
    assert report, report


def test_finds_a_second_advancing_commit_in_a_turn():
    records = journal(*TURN, ("b", claim(prev=5), 0), ("b", commit(), 0))
    found = reported(records)
    assert ("one advancing commit per turn", 7) in found
    assert ("no record in a committed turn", 6) in found
    assert ("one commit per attempt", 7) in found


def test_finds_an_advancing_commit_by_a_second_attempt():
    found = reported(journal(*TURN, ("b", claim(prev=5), 0, 2), ("b", commit(), 0, 2)))
    assert ("one advancing commit per turn", 7) in found
    assert not {rule for rule, _ in found} & {"one commit per attempt"}


def test_finds_a_second_commit_in_an_attempt():
    only(
        journal(("a", FIRST), ("a", commit("fail")), ("b", claim()), ("b", commit("fail"))),
        "one commit per attempt",
        4,
        2,
    )


def test_finds_a_record_in_a_committed_turn():
    late = reported(journal(*TURN, ("a", model(2))))
    assert late == {("no record in a committed turn", 6), ("no record after its own commit", 6)}
    behind = reported(journal(*TURN, ("b", claim(prev=5), 1), ("b", model(), 0)))
    assert behind == {("no record in a committed turn", 7), ("turns in order", 7)}


@pytest.mark.rule("the-audit-finds-broken-histories")
def test_finds_a_record_after_a_fencing_claim():
    only(journal(*TURN[:2], ("b", claim()), ("a", model(1))), "no record after the fence", 4, 3)


def test_finds_a_record_after_a_fencing_resolution():
    only(
        journal(*TURN[:3], ("r", Resolution(of=3, outcome="happened", by="ada")), ("a", result(3))),
        "no record after the fence",
        5,
        4,
    )


def test_finds_a_record_after_its_writers_pause():
    only(
        journal(*TURN[:2], ("a", Pause(reason="requested", head=HEAD)), ("a", model(1))),
        "no record after its own pause",
        4,
        3,
    )


def test_finds_a_record_after_its_writers_failure():
    only(journal(("a", FIRST), ("a", commit("fail")), ("a", model())), "no record after its own commit", 3, 2)


@pytest.mark.parametrize("numbers", [[1, 2], [0, 0], [0, 2], [0, -1]])
def test_finds_a_gap_in_record_numbers(numbers):
    records = [renumbered(record, n=n) for record, n in zip(journal(*TURN[:2]), numbers, strict=True)]
    seqs = [record.seq for record, right in zip(records, [0, 1], strict=True) if record.n != right]
    found = reported(records)
    assert {rule for rule, _ in found} == {"n contiguous per claim"}
    assert ("n contiguous per claim", seqs[0]) in found


def test_finds_an_intent_without_a_result_at_the_end_of_its_turn():
    only(journal(*TURN[:3], ("a", commit())), "every intent has a result", 3, 4)


@pytest.mark.rule("the-audit-finds-broken-histories")
def test_finds_an_intent_with_two_results():
    only(journal(*TURN[:4], ("a", result(3)), ("a", commit())), "one result per intent", 5, 4)


def test_finds_a_result_without_an_intent():
    only(journal(*TURN[:2], ("a", result(2)), ("a", commit())), "every result has an intent", 3)


def test_finds_a_result_at_the_wrong_position():
    only(journal(*TURN[:3], ("a", result(3, 2)), ("a", commit())), "every result has an intent", 4, 3)


def test_finds_an_input_placed_twice():
    placed = InputPlaced(request_id="i1", mode="steer", content="x", position=1)
    only(journal(*TURN[:2], ("a", placed), ("b", claim()), ("b", placed)), "each input placed once", 5, 3)


@pytest.mark.parametrize(("turns", "clean"), [(0, False), (1, True), (2, False)])
def test_a_settled_run_has_as_many_commits_as_the_engine_counted(turns, clean):
    report = check(journal(*TURN), turns=turns)
    assert bool(report) is clean
    if not clean:
        assert {(found.rule, found.seq) for found in report.violations} == {("commits agree with the engine", 5)}


@pytest.mark.parametrize(("turns", "clean"), [(0, True), (1, True), (2, False)])
def test_the_journal_may_be_one_commit_ahead_while_its_event_is_not_accepted(turns, clean):
    assert bool(check(journal(*TURN), turns=turns, settled=False)) is clean


def test_the_journal_may_not_be_two_commits_ahead():
    records = journal(*TURN, ("b", claim(prev=5), 1), ("b", commit(), 1))
    assert not check(records, turns=0, settled=False)
    assert check(records, turns=1, settled=False)


def test_failed_attempt_does_not_count_as_a_turn():
    assert check(journal(("a", FIRST), ("a", commit("fail"))), turns=0)


@pytest.mark.parametrize("other", [{"input": 2}, {"name": "refund"}, {"input": True}])
def test_finds_two_calls_with_the_same_key(other):
    records = journal(
        *TURN[:4],
        ("a", commit("fail")),
        ("b", claim(), 0, 2),
        ("b", intent(1, **other), 0, 2),
        ("b", result(7), 0, 2),
    )
    only(records, "one call per key", 7, 3)


def test_finds_two_positions_with_the_same_key():
    only(
        journal(*TURN[:4], ("a", intent(2, call=1)), ("a", result(5, 2)), ("a", commit())),
        "one position per key and attempt",
        5,
        3,
    )


@pytest.mark.parametrize("target", [2, 3, 99])
def test_finds_a_reuse_of_a_record_that_is_not_a_result(target):
    records = journal(
        *TURN[:4],
        ("a", commit("fail")),
        ("b", claim(), 0, 2),
        ("b", result(3, reused=target), 0, 2),
        ("b", commit(), 0, 2),
    )
    only(records, "a reused result exists in an earlier attempt", 7)


def test_finds_a_reuse_of_another_calls_result():
    records = journal(
        *TURN[:4],
        ("a", intent(2)),
        ("a", result(5, 2)),
        ("a", commit("fail")),
        ("b", claim(), 0, 2),
        ("b", result(5, reused=4), 0, 2),
        ("b", commit(), 0, 2),
    )
    only(records, "a reused result exists in an earlier attempt", 9)


def test_finds_a_result_reused_twice_in_an_attempt():
    records = journal(
        *TURN[:4],
        ("a", commit("fail")),
        ("b", claim(), 0, 2),
        ("b", result(3, 0, reused=4), 0, 2),
        ("b", result(3, 1, reused=4), 0, 2),
        ("b", commit(), 0, 2),
    )
    found = reported(records)
    assert {seq for _, seq in found} == {8}, found


def test_finds_a_missing_head():
    records = journal(*TURN)[1:]
    assert ("head present", 2) in reported(records)
    only(journal(("a", claim(head=7)))[:1], "head present", 1)


@pytest.mark.parametrize("late", [claim(head=9), Pause(reason="left", head=9), Commit(action="fail", head=9)])
def test_finds_a_record_with_the_wrong_head(late):
    entries = [("a", FIRST), ("b", late)] if isinstance(late, Claim) else [("a", FIRST), ("a", late)]
    only(journal(*entries), "head present", 2, 1)


@pytest.mark.parametrize("delta", [{"base": 4, "at": "/messages", "append": []}, {"at": "", "append": []}, []])
def test_finds_a_delta_based_on_the_wrong_commit(delta):
    records = journal(*TURN, ("b", claim(prev=5), 1), ("b", commit(state=delta, snapshot=5), 1))
    only(records, "state builds on the last commit", 7, 5)


def test_finds_a_delta_based_on_the_wrong_full_state():
    delta = {"base": 5, "at": "/messages", "append": []}
    records = journal(*TURN, ("b", claim(prev=5), 1), ("b", commit(state=delta, snapshot=4), 1))
    only(records, "state builds on the last commit", 7, 5)


@pytest.mark.parametrize("seq", [1, 2])
def test_finds_sequences_out_of_order(seq):
    records = journal(*TURN[:3])
    records[2] = renumbered(records[2], seq=seq)
    only(records, "ascending sequences", seq, 2)


def test_finds_a_claim_with_the_wrong_last_commit():
    only(journal(*TURN, ("b", claim(prev=4), 1)), "claims name the last commit", 6, 5)


def test_finds_a_skipped_turn():
    only(journal(*TURN, ("b", claim(prev=5), 2)), "consecutive turns", 6)


calls = st.lists(asks, max_size=5)


@given(tales(calls))
@settings(max_examples=times(200), deadline=None)
def test_generated_correct_histories_are_clean(tale):
    desk = play(tale)
    report = check(desk.paper.records, turns=desk.iteration)
    assert report, report


def answered(records):
    return [record for record in records if isinstance(record, ToolResult) and record.reused is None]


def a_record_less(records, rng):
    """Any record of a claim but its last: the next one's number shows it."""
    kept = [r for r in records if any(s.claim == r.claim and s.n > r.n for s in records)]
    gone = rng.choice(kept)
    records.remove(gone)
    return next(r.seq for r in records if r.claim == gone.claim and r.n > gone.n)


def a_fenced_writer(records, rng):
    claims = [record for record in records if isinstance(record, Claim)]
    if len(claims) < 2:
        return None
    fenced = rng.choice(claims[:-1])
    records.append(
        ToolPartial(intent=1, output=1).stamped(
            run=RUN,
            step=STEP,
            iteration=records[-1].iteration,
            attempt=1,
            claim=fenced.claim,
            n=1 + max(r.n for r in records if r.claim == fenced.claim),
            at=AT,
            seq=records[-1].seq + 1,
        )
    )
    return records[-1].seq


def a_result_doubled(records, rng):
    if not (results := answered(records)):
        return None
    first = rng.choice(results)
    index = records.index(first)
    for later, record in enumerate(records):
        if record.claim == first.claim and record.n > first.n:
            records[later] = record.model_copy(update={"n": record.n + 1})
    records[index + 1 : index + 1] = [first.model_copy(update={"n": first.n + 1, "seq": first.seq + 1})]
    return first.seq + 1


def a_key_of_another_call(records, rng):
    by_iteration = {}
    for record in records:
        if isinstance(record, ToolIntent):
            by_iteration.setdefault(record.iteration, []).append(record)
    pairs = [
        (one, two)
        for intents in by_iteration.values()
        for one in intents
        for two in intents
        if one.seq < two.seq
        and spelled(Ask(one.name, one.input)) != spelled(Ask(two.name, two.input))
        and one.key != two.key
        and two.key not in {other.key for other in intents if other is not two}
    ]
    if not pairs:
        return None
    one, two = rng.choice(pairs)
    records[records.index(two)] = two.model_copy(update={"key": one.key})
    return two.seq


BREAKS = {
    "n contiguous per claim": a_record_less,
    "no record after the fence": a_fenced_writer,
    "one result per intent": a_result_doubled,
    "one call per key": a_key_of_another_call,
}


@pytest.mark.rule("the-audit-finds-broken-histories")
@pytest.mark.parametrize("rule", BREAKS)
def test_any_corruption_of_a_correct_history_is_found(rule):
    done = 0

    @given(tales(calls), st.integers(0, 2**32))
    @settings(max_examples=150, deadline=None)
    def holds(tale, seed):
        nonlocal done
        records = play(tale).paper.records
        seq = BREAKS[rule](records, random.Random(seed))
        if seq is not None:
            done += 1
            assert (rule, seq) in reported(records)

    holds()
    assert done > 10


def test_the_cost_of_a_check_is_linear_in_the_number_of_records():
    def calls_made(turns):
        desk = Desk()
        for _ in range(turns):
            many = [Ask(), Ask("charge", 1), Ask("search", 1)]
            declared = {"charge": "unsafe", "search": "safe"}
            desk.deliver(1, many, declared, ANY_LENGTH, lambda desk: desk.commit("continue"))
        with cProfile.Profile() as profile:
            assert check(desk.paper.records, turns=turns)
        return sum(entry.callcount for entry in profile.getstats())

    assert calls_made(150) < 3.5 * calls_made(50)
