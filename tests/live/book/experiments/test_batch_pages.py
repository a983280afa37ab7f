"""`book.export`: a batch or an evaluation as one page."""

import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest
from bs4 import BeautifulSoup
from pydantic_evals import Case, Dataset
from pydantic_evals.evaluators import EqualsExpected

from agentbook import Agent, ToolCall, UsageError, tool, workflow

HOSTILE = "</title></td><script>hacked=1</script><img src=//x.test/a onerror=hacked=1>"


@tool(read_only=True)
def look_up(text: str) -> str:
    return text


async def reply(request):
    last = request.messages[-1]
    return last.output if last.role == "tool" else ToolCall("look_up", {"text": last.content})


def echo(instructions="Repeat."):
    return Agent("echo", model=reply, tools=[look_up], instructions=instructions)


def page_of(file):
    return BeautifulSoup(file.read_text("utf-8"), "html.parser")


def test_a_page_has_the_scores_and_each_case_opens_to_its_calls_without_naming_a_try(book, tmp_path):
    long = "word " * 100 + "end"
    cases = [Case(name="right", inputs="a", expected_output="a"), Case(name="wrong", inputs=long, expected_output="b")]
    dataset = Dataset(name="words", cases=cases, evaluators=[EqualsExpected()])
    book.evaluate(echo(), dataset, name="words")
    report = book.evaluate(echo("Repeat it."), dataset, name="words")

    page = page_of(book.export(report, tmp_path / "words.html"))

    assert page.select_one(".ab-top").get_text() == "words echo · 2 cases 1 passed 1 failed"
    assert [name.get_text() for name in page.select(".ab-line summary")] == ["wrong", "right"]
    wrong = page.select_one(".ab-below")
    assert long in wrong.select_one(".ab-agent").get_text()
    assert "look_up" in wrong.select_one(".ab-call").get_text()
    assert re.findall(r"[Tt]ry \d|Ran again|\(was ", page.main.get_text()) == []


@pytest.mark.filterwarnings("ignore:.*was redacted")
def test_a_page_has_no_secret_and_no_script(book, tmp_path):
    book.redact("s3cr3t-t0ken", "TOKEN")
    results = book.map(echo(), ["s3cr3t-t0ken", HOSTILE], name=HOSTILE)

    file = book.export(results, tmp_path / "rows.html")

    assert "s3cr3t" not in file.read_text("utf-8")
    page = page_of(file)
    assert page.title.get_text() == HOSTILE
    assert page.select("script, img") == []
    assert "script-src 'none'" in page.select_one("meta[http-equiv=Content-Security-Policy]")["content"]


def test_a_page_has_the_rows_of_a_filtered_table_and_replaces_only_a_page(book, tmp_path):
    @workflow()
    async def double(run, text):
        return text.upper() * 2

    results = book.map(double, ["one", "two"], name="doubles")
    file = book.export(results, tmp_path / "rows.html")
    book.export(results.tail(1), file)
    (row,) = page_of(file).select(".ab-below")
    assert "two" in row.get_text()
    assert "TWOTWO" in row.get_text()

    file.write_text("My notes")
    with pytest.raises(UsageError, match="an exported page"):
        book.export(results, file)
    with pytest.raises(UsageError, match="Nothing to export"):
        book.export(results.assign(run="of-another-book"), tmp_path / "other.html")


@workflow()
async def identity(run, value):
    if value == "bad":
        raise ValueError("No account for ada@shop.example")
    return value


def test_results_that_hide_what_their_runs_hold_are_refused(book, tmp_path):
    file = tmp_path / "rows.html"
    results = book.map(identity, [{"name": "Ada"}, "bad"], name="rows")
    for column in ("input", "output", "error"):
        for mask in ("***", None, [{}, {}]):
            with pytest.raises(UsageError, match=f"the {column} differs .* would still hold the originals"):
                book.export(results.assign(**{column: mask}), file)
    for column in ("input", "cost"):
        with pytest.raises(UsageError, match=f"columns {column}.* would still hold the originals"):
            book.export(results.drop(columns=column), file)

    dataset = Dataset(name="cases", cases=[Case(inputs="Ada"), Case(inputs="bad")])
    with pytest.warns(match="The averages omit"):
        report = book.evaluate(identity, dataset, name="cases")
    book.export(report, tmp_path / "whole.html")
    report.cases[0].output = "***"
    with pytest.raises(UsageError, match="the output differs"):
        book.export(report, file)
    assert not file.exists()


@dataclass
class Order:
    tags: set[str]


@pytest.mark.parametrize(
    "inputs",
    [
        [2**60 + 1, 0.5, None],
        [datetime(2025, 1, 1, tzinfo=UTC), None],
        [timedelta(1), None],
        [Order({"a", "b"}), {"a": (b"1", float("nan"))}, "bad", "long " * 100_000],
    ],
)
def test_a_sorted_table_with_another_column_is_exported_whatever_pandas_has_converted(book, tmp_path, inputs):
    results = book.map(identity, inputs, name="rows").sort_values("run").assign(note="checked")
    assert len(page_of(book.export(results, tmp_path / "rows.html")).select(".ab-below")) == len(inputs)
