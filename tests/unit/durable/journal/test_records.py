"""The record format, and the data that a reader rejects (internals/journal.md, Envelope)."""

import json
import math

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import ValidationError
from support.journal_records import KINDS, raw, seqs, stamp
from support.tiers import times

from agentbook.base.errors import FormatVersion, JournalError
from agentbook.base.ids import FORMAT_VERSION
from agentbook.durable.journal.records import (
    FENCING,
    RECORD_KINDS,
    Claim,
    Commit,
    Question,
    StepValue,
    ToolResult,
    decode,
)

ENVELOPE = ("v", "kind", "run", "step", "iteration", "attempt", "claim", "n", "at")


def test_every_kind_of_the_table_is_known():
    assert sorted(KINDS) == sorted(RECORD_KINDS)
    by_others = {"resolution", "step.ruling", "step.skipped", "key.revoked", "replaced", "purged"}
    assert set(FENCING) == {"claim", *by_others}


@pytest.mark.parametrize("kind", RECORD_KINDS)
def test_record_round_trips(kind):
    @given(KINDS[kind], st.integers(0, 2**40), seqs)
    @settings(max_examples=times(100), deadline=None)
    def holds(record, n, seq):
        stamped = stamp(record, n)
        data = stamped.encode()
        read = decode(data, seq)
        assert read == stamped.model_copy(update={"seq": seq})
        assert type(read) is type(record)
        assert read.encode() == data

    holds()


@pytest.mark.parametrize("kind", RECORD_KINDS)
def test_record_is_a_json_object_that_starts_with_the_envelope(kind):
    @given(KINDS[kind])
    @settings(max_examples=20, deadline=None)
    def holds(record):
        fields = json.loads(stamp(record).encode().decode("utf-8"))
        assert set(ENVELOPE) <= set(fields)
        assert (fields["v"], fields["kind"], fields["iteration"], fields["attempt"]) == (FORMAT_VERSION, kind, 2, 4)
        assert "seq" not in fields

    holds()


def test_first_claim_has_a_null_head_and_no_previous_commit():
    first = Claim(worker="w", dispatch=1, delivery=1, code="c", prev=None, head=None)
    fields = json.loads(stamp(first).encode())
    assert fields["prev"] is None
    assert fields["head"] is None


def test_a_question_keeps_the_name_schema():
    asked = Question.model_validate({"id": "q", "prompt": "?", "schema": {"type": "string"}})
    assert json.loads(stamp(asked).encode())["schema"] == {"type": "string"}


@pytest.mark.parametrize("version", [0, 1, 2, FORMAT_VERSION + 1, str(FORMAT_VERSION), 1.5, True])
def test_another_version_is_rejected_and_named(version):
    with pytest.raises(FormatVersion, match=r"[Rr]ecord 7 .*version") as refusal:
        decode(raw(v=version, position=0, intent=1, output=1), 7)
    assert repr(version) in str(refusal.value)


@pytest.mark.parametrize("kind", ["tool.results", "Claim", "", "memo", 3, ["claim"]])
def test_unknown_kind_is_rejected_and_named(kind):
    with pytest.raises(FormatVersion, match=r"[Rr]ecord 7") as refusal:
        decode(raw(kind), 7)
    assert repr(kind) in str(refusal.value)


def test_version_is_checked_before_any_other_field():
    with pytest.raises(FormatVersion, match="version 99"):
        decode(b'{"v": 99, "what": "is this"}', 1)


@pytest.mark.parametrize("field", ENVELOPE)
def test_a_record_without_a_field_of_the_envelope_is_refused(field):
    with pytest.raises(JournalError, match=r"[Rr]ecord 7"):
        decode(raw(**{field: None}, position=0, intent=1, output=1), 7)


@pytest.mark.parametrize(
    "data",
    [b"", b"{", b"[]", b"1", b'"claim"', b"null", b"\xff", b'{"v": 1} {}', b'{"v": NaN}', b'{"v": Infinity}'],
)
def test_anything_but_one_json_object_is_rejected(data):
    with pytest.raises(JournalError, match=r"[Rr]ecord 7"):
        decode(data, 7)


@pytest.mark.parametrize("number", ["NaN", "Infinity", "-Infinity"])
def test_record_rejects_nan_and_infinity(number):
    with pytest.raises(JournalError, match=r"[Rr]ecord 7"):
        decode(raw(position=0, intent=1, output="X").replace(b'"X"', number.encode()), 7)


def test_a_field_that_the_kind_does_not_have_is_refused():
    with pytest.raises(JournalError, match=r"[Rr]ecord 7"):
        decode(raw(position=0, intent=1, output=1, outputs=2), 7)


def test_record_does_not_store_its_sequence():
    with pytest.raises(JournalError, match="seq"):
        decode(raw(position=0, intent=1, output=1, seq=9), 7)


def test_a_null_output_is_an_output():
    fields = json.loads(raw(position=0, intent=1))
    read = decode(json.dumps(fields | {"output": None}).encode(), 7)
    assert read.output is None
    assert json.loads(read.encode())["output"] is None
    assert "error" not in json.loads(stamp(ToolResult(position=0, intent=1, output=None)).encode())


SOME = {
    "output": 1,
    "error": {"type": "E", "message": "m"},
    "interrupted": {"partial": [], "cause": "died"},
    "reused": 4,
}


@pytest.mark.parametrize("first", SOME)
@pytest.mark.parametrize("second", [None, *SOME])
def test_a_result_holds_exactly_one_outcome(first, second):
    names = {first, second} - {None}
    data = raw(position=0, intent=1, **{name: SOME[name] for name in names})
    if len(names) == 1:
        assert decode(data, 7).model_fields_set >= names
    else:
        with pytest.raises(JournalError, match="exactly one"):
            decode(data, 7)


def test_a_result_without_an_outcome_is_refused():
    with pytest.raises(JournalError, match="exactly one"):
        decode(raw(position=0, intent=1), 7)
    with pytest.raises(ValidationError, match="exactly one"):
        ToolResult(position=0, intent=1)


@pytest.mark.parametrize("other", ["error", "interrupted", "reused"])
def test_a_null_beside_an_output_is_a_second_outcome(other):
    fields = json.loads(raw(position=0, intent=1, output=1))
    with pytest.raises(JournalError, match="exactly one"):
        decode(json.dumps(fields | {other: None}).encode(), 7)


@pytest.mark.parametrize("kind", RECORD_KINDS)
def test_records_are_immutable(kind):
    @given(KINDS[kind])
    @settings(max_examples=3, deadline=None)
    def holds(record):
        with pytest.raises(ValidationError):
            record.n = 1

    holds()


@pytest.mark.parametrize(
    ("action", "advancing"), [("continue", True), ("complete", True), ("abort", True), ("fail", False)]
)
def test_every_commit_except_fail_advances(action, advancing):
    assert Commit(action=action, head=1).advancing is advancing


def test_integers_beyond_two_to_the_53_and_minus_zero_are_kept():
    record = stamp(StepValue(name="x", value=[2**53 + 1, -0.0, 1.0, True, "\0", "😀"]))
    kept = decode(record.encode(), 1).value
    assert [type(value) for value in kept] == [int, float, float, bool, str, str]
    assert kept[0] == 2**53 + 1
    assert math.copysign(1, kept[1]) == -1
    assert kept[4:] == ["\0", "😀"]
