"""Samples of the stored format, in `fixtures/journal`: a change that would misread them needs a new format version.

The samples are written by hand. A new optional field needs no change to them; a new kind needs a line in `added.jsonl`.
Only `memos.jsonl` is generated: after changing the fold, run ``python tests/unit/durable/journal/test_fixtures.py``.
"""

import copy
import json
from pathlib import Path

import pytest

from agentbook.base.errors import AgentbookError, FormatVersion, JournalError
from agentbook.base.ids import FORMAT_VERSION
from agentbook.durable.journal import fold_cache
from agentbook.durable.journal.check import check
from agentbook.durable.journal.fold import fold
from agentbook.durable.journal.payloads import references
from agentbook.durable.journal.records import RECORD_KINDS, Purged, decode
from agentbook.durable.runs.events import StepEvent, event_of
from agentbook.durable.runs.events import decode as decode_event
from agentbook.durable.runs.snapshots import RunSnapshot

FOLDER = Path(__file__).parents[2] / "fixtures" / "journal"
LINES = [json.loads(line) for line in (FOLDER / "records.jsonl").read_text("utf-8").splitlines()]
ADDED = [json.loads(line) for line in (FOLDER / "added.jsonl").read_text("utf-8").splitlines()]
"""One record of each kind that the sample journal lacks."""
MAY_BE_LEFT_OUT = {
    "model.failed": ("retry_after", "again"),
    "model": ("usage",),
    "tool.intent": ("call_id",),
    "tool.result": ("ms",),
    "step.started": ("role", "input"),
    "input.placed": ("by",),
    "timer.fired": ("name",),
    "observed": ("after", "matched"),
    "question": ("digest",),
    "stopped": ("by", "text"),
    "answer": ("by",),
    "saga.compensated": ("error",),
    "pause": ("subjects", "cause"),
    "resolution": ("evidence",),
    "commit": ("state", "snapshot", "output", "error", "retriable", "reason", "wait", "inputs"),
}


def stored(fields):
    return json.dumps(fields, ensure_ascii=False, separators=(",", ":")).encode()


@pytest.fixture
def records():
    return [decode(stored(line["record"]), line["seq"]) for line in LINES]


def test_the_fixtures_hold_every_kind_and_every_outcome():
    assert {line["record"]["kind"] for line in [*LINES, *ADDED]} == set(RECORD_KINDS)
    results = [line["record"] for line in LINES if line["record"]["kind"] == "tool.result"]
    outcomes = {name for result in results for name in ("output", "error", "interrupted", "reused") if name in result}
    assert outcomes == {"output", "error", "interrupted", "reused"}


@pytest.mark.parametrize("line", [*LINES, *ADDED], ids=lambda line: f"{line['seq']}-{line['record']['kind']}")
def test_each_record_is_read_and_written_back_byte_for_byte(line):
    record = decode(stored(line["record"]), line["seq"])
    assert json.loads(record.encode()) == line["record"]
    assert record.encode() == stored(line["record"])


def test_the_sample_journal_folds_and_is_clean(records):
    journal = [record for record in records if not isinstance(record, Purged)]
    assert check(journal, turns=2), check(journal, turns=2)
    found = fold(journal)
    assert found.state == {"messages": ["one", "two"]}
    assert (found.head, found.upto, found.snapshot) == (3, 37, 34)
    assert found.closed_by is not None
    assert references(journal[-1]) == {"0" * 64: "output"}


def memo_of_first(count):
    records = [decode(stored(line["record"]), line["seq"]) for line in LINES[:count]]
    last = records[-1]
    return fold_cache.Memo(last.seq, last.claim, last.n, fold(records)).encode()


def test_the_fold_at_each_record_matches_its_stored_memo():
    wanted = [json.loads(line) for line in (FOLDER / "memos.jsonl").read_text("utf-8").splitlines()]
    assert len(wanted) == len(LINES)
    for end, kept in enumerate(wanted, start=1):
        written = json.loads(memo_of_first(end))
        # A fold may gain fields, but the existing ones must not change.
        known = {name: value for name, value in written["fold"].items() if name in kept["fold"]}
        assert known == kept["fold"], f"record {kept['upto']}"


def test_events_and_snapshots_are_read(records):
    events = [json.loads(line) for line in (FOLDER / "events.jsonl").read_text("utf-8").splitlines()]
    by_seq = {record.seq: record for record in records}
    assert {event["type"] for event in events if event["type"].startswith("step")} == {
        "step.continue",
        "step.completed",
        "step.failed",
        "step.paused",
        "step.resolved",
    }
    for event in events:
        read = decode_event(stored(event))
        assert json.loads(read.encode()) == event
        if isinstance(read, StepEvent):
            # An event may gain fields, but the existing ones must not change.
            made = event_of(by_seq[read.journal_seq])
            assert made.model_dump(include=read.model_fields_set) == read.model_dump(include=read.model_fields_set)
    snapshot = json.loads((FOLDER / "snapshot.json").read_text("utf-8"))
    read = RunSnapshot.model_validate(snapshot)
    assert RunSnapshot.model_validate_json(read.encode()) == read
    assert (read.step.accepted_seq, read.final and read.final.journal_seq) == (37, 37)


@pytest.mark.parametrize("line", [*LINES, *ADDED], ids=lambda line: f"{line['seq']}-{line['record']['kind']}")
def test_every_corruption_of_a_record_is_rejected_with_its_sequence(line):
    fields = line["record"]
    for version in (0, 1, 2, FORMAT_VERSION + 1, str(FORMAT_VERSION), None):
        with pytest.raises(FormatVersion, match=f"(?i)record {line['seq']} has (no )?format version"):
            decode(stored({**fields, "v": version}), line["seq"])
    with pytest.raises(FormatVersion, match=r"'tool\.newer'.*Upgrade"):
        decode(stored({**fields, "kind": "tool.newer"}), line["seq"])
    with pytest.raises(JournalError, match=f"(?i)record {line['seq']}"):
        decode(stored({**fields, "extra": 1}), line["seq"])
    for name in fields:
        rest = copy.deepcopy(fields)
        del rest[name]
        if name in MAY_BE_LEFT_OUT.get(fields["kind"], ()):
            assert json.loads(decode(stored(rest), line["seq"]).encode()) == rest
            continue
        with pytest.raises(AgentbookError, match=f"(?i)record {line['seq']}"):
            decode(stored(rest), line["seq"])


if __name__ == "__main__":
    (FOLDER / "memos.jsonl").write_bytes(b"".join(memo_of_first(end + 1) + b"\n" for end in range(len(LINES))))
