"""The empty cells and rows of a batch's table, and text with half a surrogate pair."""

import csv
import io
import math

import pandas as pd
import polars as pl
import pytest
from pydantic_evals import Case, Dataset

import agentbook
from agentbook import AgentbookWarning, workflow

ORDERS = "name,day\nAda,\n,\nBen,2030-05-01\n"

executed = []


@pytest.fixture(autouse=True)
def _nothing_executed():
    executed.clear()


@workflow()
async def echo(run, value):
    await run.step("note", executed.append, value, replay="unsafe")
    return value


@workflow()
async def identity(run, value):
    return value


def frame():
    return pd.read_csv(io.StringIO(ORDERS), parse_dates=["day"])


TABLES = {
    "NaT": frame,
    "records": lambda: pd.read_csv(io.StringIO(ORDERS)).to_dict("records"),
    "NA": lambda: [{"name": "Ada", "day": pd.NA}, {"name": " ", "day": ""}, {"name": "Ben", "day": 1}],
    "polars": lambda: pl.read_csv(io.StringIO(ORDERS)),
    "DictReader": lambda: csv.DictReader(io.StringIO(ORDERS.replace("\n,\n", "\n,,\n"))),
}


@pytest.mark.parametrize("kind", TABLES)
def test_an_empty_cell_is_none_and_an_empty_row_keeps_its_place_but_does_not_run(book, kind):
    with pytest.warns(AgentbookWarning, match=r"leaves out 1 empty row \(at 1\)"):
        results = book.map(echo, TABLES[kind](), name="orders", limit=1)
    assert (executed[0], len(executed)) == ({"name": "Ada", "day": None}, 2)
    assert list(results["status"]) == ["completed", "empty", "completed"]
    assert list(results["run"].isna()) == [False, True, False]


def test_the_empty_cell_of_a_column_is_an_empty_row_which_exports_and_comparisons_skip(book, tmp_path):
    with pytest.warns(AgentbookWarning, match=r"2 empty rows \(at 'b', 'c'\)"):
        results = book.map(echo, pd.Series({"a": "Ada", "b": None, "c": ""}), name="names", times=2)
    assert (executed, list(results.index)) == (["Ada", "Ada"], list("aabbcc"))
    assert agentbook.compare(results, results).summary == "2 unchanged"
    assert book.export(results, tmp_path / "names.html").read_text().count('<tr class="ab-line">') == 2


def test_nan_and_none_are_one_input_and_equal_rows_keep_their_own_runs(book):
    inputs = [{"order": 42, "name": math.nan}, {"order": 42, "name": None}]
    first = book.map(echo, inputs, name="twins")
    again = book.map(echo, first["input"], name="twins")
    assert (len(executed), set(again["run"])) == (2, set(first["run"]))


def test_rows_that_an_earlier_version_has_started_with_nan_keep_their_runs(book):
    inputs = [{"order": math.nan, "name": math.nan}, {"order": 42, "name": math.nan}]
    earlier_ids = ["old-2a1e892531d6b803e7ca", "old-7882e765efb9c45b73a1"]
    for value, run_id in zip(inputs, earlier_ids, strict=True):
        book.start(echo, value, run_id=run_id).wait()
    executed.clear()
    results = book.map(echo, [*inputs, {"order": 43, "name": math.nan}], name="old")
    assert (list(results["run"][:2]), executed) == (earlier_ids, [{"order": 43, "name": None}])
    assert set(results["status"]) == {"completed"}


def test_an_evaluation_leaves_out_a_case_only_if_it_expects_nothing_either(book):
    cells = [(math.nan, math.nan), (math.nan, "Ask for details."), ("Hello.", math.nan)]
    dataset = Dataset(name="cases", cases=[Case(inputs=text, expected_output=answer) for text, answer in cells])
    with pytest.warns(AgentbookWarning, match=r"1 empty case \(at 'Case 1'\)"):
        report = book.evaluate(identity, dataset, name="cases")
    assert [(case.name, case.output, case.expected_output) for case in report.cases] == [
        ("Case 2", None, "Ask for details."),
        ("Case 3", "Hello.", None),
    ]


def test_a_table_with_half_a_surrogate_pair_can_be_printed_saved_and_exported(book, tmp_path):
    results = book.map(echo, ["Let \ud835 be"], name="pages")
    assert (executed, list(results["output"])) == (["Let \ud835 be"], ["Let \ufffd be"])
    results.to_csv(tmp_path / "pages.csv")
    assert book.export(results, tmp_path / "pages.html").exists()
