"""The one renderer of values, as HTML and as text."""

from datetime import timedelta

import numpy as np
import pandas as pd
import pytest
from bs4 import BeautifulSoup

from agentbook.base.codec import encode
from agentbook.base.value_lines import lines_of
from agentbook.views import markdown, values

SALES = pd.DataFrame({"region": ["west"], "revenue": [2755]})


def texts(html, selector):
    return [tag.get_text() for tag in BeautifulSoup(html, "html.parser").select(selector)]


def test_a_value_has_a_row_for_each_field_and_never_shows_its_serialized_form():
    value = {"query": "SELECT 1\nFROM t", "sales": SALES, "more": {7: np.arange(2), 8: timedelta(seconds=2)}}
    html = values.render(encode(value), values.SAVED)

    assert texts(html, "dt") == ["query", "sales", "more", "7", "8"]
    assert texts(html, ".ab-listing, td, dd dd") == ["SELECT 1\nFROM t", "west", "2755", "[0, 1]", "PT2S"]
    assert values.written(encode(value)).startswith("query:\n  │ SELECT 1\n  │ FROM t\nsales: (table, 1 row)\n")


def test_a_huge_value_is_bounded_and_does_not_hide_the_next_field():
    value = {"huge": [{"texts": ["x" * 1_000] * 50}] * 500, "last": "seen"}
    html = values.render(value, values.SAVED)

    assert len(html) < 50_000
    assert texts(html, "dd")[-1] == "seen"
    assert len(values.written(value, 4_000)) < 4_200


@pytest.mark.rule("approvals-come-first")
def test_two_values_never_look_the_same_in_the_exact_form():
    similar = [5, "5", '"5"', "5 ", None, "null", "", " ", [], "[]", ["a"], '["a"]', {"1.": "a"}, {"a": 1}, {"a ": 1}]
    similar += ["a: 1", "a\u200b", "a\\u200b", "a\nb", "a \nb", "a\nb\n", "a\r\nb", "a\\r\nb", "a\n\tb", "a\n b"]

    assert len({values.exact({"to": value}) for value in similar}) == len(similar)
    assert len({tuple(lines_of({"to": value}, exact=True)) for value in similar}) == len(similar)
    assert texts(values.exact({"a": 5, "b": "5", "c": "x ", "d": "x"}), "dd") == ["5", '"5"', '"x "', "x"]


@pytest.mark.rule("approvals-come-first")
def test_an_argument_cannot_hide_a_field_by_posing_as_a_table():
    table = encode(SALES)

    assert texts(values.exact({"rows": table}), "td") == ["west", "2755"]
    forged = values.exact({"rows": {**table, "to": "eve"}})
    assert "eve" in texts(forged, "dd:not(details dd)")


def test_markdown_has_headings_by_level_and_highlighted_code():
    html = markdown.render("## Rain\n```sql\nSELECT 1\n```")

    assert texts(html, "p.ab-md-h2[role=heading][aria-level='2']") == ["Rain"]
    assert texts(html, ".ab-listing .ab-keyword") == ["SELECT"]


@pytest.mark.parametrize(("rows", "notes"), [(8, []), (12, ["12 rows."]), (30, ["The first 20 of 30 rows."])])
def test_a_table_that_scrolls_says_how_many_rows_it_has(rows, notes):
    html = values.render(encode(pd.DataFrame({"month": range(rows)})), values.DisplayLimits(20, 1_000, 0))

    assert texts(html, ".ab-frame ~ *") == notes
