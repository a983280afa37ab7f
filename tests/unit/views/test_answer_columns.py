"""A typed answer has columns in the card of a batch."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from datetime import date

from bs4 import BeautifulSoup
from pydantic import BaseModel

from agentbook.views.batch.card import BatchCard
from agentbook.views.batch.results import BatchRow, Results, Score


class Refund(BaseModel):
    cents: int
    reason: str


def row(name, output, before=None, **more):
    made = BatchRow(name, name, 1, "failed" if "error" in more else "completed", output, **more)
    if before is not None:
        made.compare_with(BatchRow(name, name, 1, "completed", before))
    return made


def card(*rows, is_evaluation=False):
    results = Results("refunds", "clerk", list(rows), is_evaluation=is_evaluation)
    results.finish()
    return BatchCard(results, is_comparison=True)


def table(shown):
    lines = shown.to_bundle()["text/plain"].splitlines()
    return [re.split(" {2,}", line) for line in lines if "  " in line]


def test_only_the_field_that_changed_shows_its_old_value():
    shown = card(row("late", Refund(cents=0, reason="after 30 days"), Refund(cents=590, reason="after 30 days")))
    assert table(shown) == [
        ["input", "cents", "reason", "status"],
        ["late", "[-590-] {+0+}", "after 30 days", "✓ finished"],
    ]
    live = shown.to_message(10, "", (), is_folded=False)
    assert ["<del>" in cell for cell in live["lines"][0]["cells"]] == [True, False, False]


def test_a_wrong_field_shows_the_expected_value():
    failed = [Score("equal", False, None)]
    case = row("gift", Refund(cents=200, reason="damaged"), expected=Refund(cents=0, reason="damaged"), scores=failed)
    assert table(card(case, is_evaluation=True)) == [
        ["case", "cents", "reason", "score"],
        ["gift", "200 · expected 0", "damaged", "✕ failed · equal · new"],
    ]


def test_a_cell_reads_like_an_answer_unless_it_is_compared():
    answer = {"why": "## Late\n**30** days, $x^2$", "file": "__init__.py", "tags": ["a", "b"], "notes": []}
    assert table(card(row("a", answer)))[1][1:5] == ["Late 30 days, $x^2$", "__init__.py", "a • b", "empty"]
    assert table(card(row("a", list(range(500)))))[1][1].endswith("… · 500 items")
    assert table(card(row("a", {"why": "**30**"}, {"why": "30"})))[1][1] == "[-30-] {+**30**+}"
    assert table(card(row("a", "**30**", expected="30"), is_evaluation=True))[1][1:3] == ["**30**", "30"]


def test_failed_rows_and_other_answers_lose_nothing():
    rows = [row("a", Refund(cents=1, reason="x")), row("b", "No idea."), row("c", None, error="KeyError: 7")]
    assert table(card(*rows)) == [
        ["input", "cents", "reason", "other output", "status"],
        ["c", "✕ failed · KeyError: 7 · new"],
        ["a", "1", "x", "✓ finished · new"],
        ["b", "No idea.", "✓ finished · new"],
    ]


def test_nested_fields_have_columns_and_a_hidden_field_stays_hidden():
    @dataclass
    class Parcel:
        to: dict[str, str] | None
        due: date
        pin: str = field(default="4711", repr=False)

    shown = card(row("a", Parcel({"city": "Oslo"}, date(2026, 3, 1))), row("b", Parcel(None, date(2026, 3, 2))))
    assert table(shown)[:2] == [["input", "to.city", "due", "status"], ["a", "Oslo", "2026-03-01", "✓ finished · new"]]


def test_a_change_is_shown_in_a_field_that_has_no_column():
    before = {f"f{number}": number for number in range(40)}
    heading, line = table(card(row("a", before | {"f39": 0}, before)))
    assert heading[-3:] == ["f5", "other output", "status"]
    assert line[-2] == "f39: [-39-] {+0+}"


def test_keys_that_are_data_get_no_columns():
    assert table(card(*(row(word, {word: 1}) for word in "abc")))[0] == ["input", "output", "status"]


def test_the_name_of_a_field_is_inert_and_cannot_pose_as_the_status():
    shown = card(row("a", {'"><img src=x>\n\x1b': 1, "status": "✓ finished"}))
    page = BeautifulSoup(shown.to_bundle()["text/html"], "html.parser")
    assert page.img is None
    assert [cell.text for cell in page.select("thead th")] == table(shown)[0]
    assert table(shown)[0] == ["input", r'"><img src=x>\n\x1b', "output.status", "status"]
