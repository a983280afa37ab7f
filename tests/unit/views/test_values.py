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


def answer(value):
    return markdown.render_typed(encode(value), values.MESSAGE)


def test_a_typed_answer_has_markdown_lists_and_tables_and_keeps_its_literal_fields():
    months = [{"month": "**November**", "mm": 160.6}, {"month": "July", "mm": None}]
    value = {"why": "It is **wet**.", "caveats": ["a", "b"], "sources": [], "months": months, "years": [2012, 2013]}
    html = answer(value)

    assert texts(html, ".ab-typed strong") == ["wet", "November"]
    assert texts(html, ".ab-typed li") == ["a", "b"]
    assert texts(html, ".ab-typed td") == ["November", "160.6", "July", "none"]
    assert texts(html, ".ab-typed dd > span") == ["empty", "2012, 2013"]
    assert texts(html, "details dd")[:3] == ["It is **wet**.", '["a", "b"]', "[]"]
    assert "<strong>" not in values.render(value, values.SAVED) + values.exact(value)
    assert "sources: (empty)\nmonths:\n  │ month         mm\n" in values.written_answer(value)


DATA = ["__init__.py", "a*b*c", "x**2 + y**2", "src/**/a/**/b", "#123", "# of days", "1. FC Köln", "> 5"]
DATA += ["$5 to $10", "<b>&lt;", r"C:\_a\.cache"]


@pytest.mark.parametrize(
    "text",
    [
        *DATA,
        "SELECT * FROM `t`",
        "1 Main St\nSeattle",
        "# add\nif a:\n    b = `c`",
        "- old\n- older\n+ new",
        "# a\nx = 1\n---",
    ],
)
def test_data_in_a_typed_answer_is_not_markdown(text):
    assert texts(answer({"field": text}), "dd") == [text]


@pytest.mark.parametrize("text", DATA)
def test_data_beside_markdown_keeps_its_characters(text):
    assert texts(answer([f"{text} is **it**"]), ".ab-md") == [f"{text} is it"]


def test_a_list_in_a_field_keeps_its_numbers():
    assert answer({"clubs": "1. FC Köln\n1. FC Nürnberg"}).count('<li value="1">') == 2


def test_a_huge_typed_answer_is_bounded_and_says_what_it_omits():
    deep = [["**x**" * 500] * 60] * 60
    html = answer({"rows": [{"n": n} for n in range(900)], "deep": [[[[deep]]]] * 9, "texts": deep, "last": "seen"})

    assert len(html) < 150_000
    assert {"The first 50 of 900 rows.", "… 10 of 60 are not shown."} <= set(texts(html, ".ab-typed .ab-label"))
    assert texts(html, ".ab-typed dd")[-1] == "seen"


def test_markdown_has_headings_by_level_and_highlighted_code():
    html = markdown.render("## Rain\n```sql\nSELECT 1\n```")

    assert texts(html, "p.ab-md-h2[role=heading][aria-level='2']") == ["Rain"]
    assert texts(html, ".ab-listing .ab-keyword") == ["SELECT"]


@pytest.mark.parametrize(("rows", "notes"), [(8, []), (12, ["12 rows."]), (30, ["The first 20 of 30 rows."])])
def test_a_table_that_scrolls_says_how_many_rows_it_has(rows, notes):
    html = values.render(encode(pd.DataFrame({"month": range(rows)})), values.DisplayLimits(20, 1_000, 0))

    assert texts(html, ".ab-frame ~ *") == notes
