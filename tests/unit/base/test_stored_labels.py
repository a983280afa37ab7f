"""The reasons for a try and the source of a call are types in the code, and keep the strings that 0.2.0 has stored."""

from __future__ import annotations

import pytest

from agentbook.base.edited_parts import ChangedRead, EditedPart
from agentbook.durable.journal.call_sources import CallSource, read_source
from agentbook.durable.runs.snapshots import Try


@pytest.mark.parametrize(
    ("stored", "reason"),
    [
        ("run again", "run again"),
        ("instructions", EditedPart("setting", "instructions")),
        ("pretended values", EditedPart("setting", "pretended values")),
        ("tool search", EditedPart("tool", "search")),
        ("variable RATE", EditedPart("variable", "RATE")),
        ("file sales, 2024.csv", EditedPart("file", "sales, 2024.csv")),
        ("result search", ChangedRead("search")),
        ("varying search", ChangedRead("search", varies=True)),
    ],
)
def test_a_snapshot_stores_each_reason_for_a_try_as_a_string(stored, reason):
    assert Try.model_validate({"changes": [stored]}).changes == [reason]
    assert Try(changes=[reason], fixed={"": [reason]}).model_dump(mode="json", exclude_defaults=True) == {
        "changes": [stored],
        "fixed": {"": [stored]},
    }


@pytest.mark.parametrize(
    ("stored", "source"),
    [
        (None, CallSource("executed")),
        ("order-42#2.1", CallSource("copied", "order-42", "2.1")),
        ("pretend#1.0", CallSource("copied", "pretend", "1.0")),
        ("kept order-42#2.1/1.0", CallSource("kept", "order-42", "2.1/1.0")),
        ("once order-42", CallSource("once", "order-42")),
        ("no key", CallSource("no key")),
        ("interceptor", CallSource("other")),
    ],
)
def test_the_source_of_a_call_is_read_from_its_stored_string(stored, source):
    assert read_source(stored) == source
