"""Exported text cannot become a formula in a spreadsheet."""

import csv
import io

import pytest

from agentbook.cli.calls import csv_cell


@pytest.mark.parametrize("start", ["", " ", "\t", "\r", "\x00", "a\n", "a,", "a;", 'a;"', "a\t"])
def test_no_cell_starts_a_formula_whatever_the_separator(start):
    signs = tuple("=+-@\uff1d")
    file = io.StringIO()
    csv.writer(file).writerows(["run", csv_cell(f"{start}{sign}A1")] for sign in signs)
    for separator in ",;\t":
        for row in csv.reader(io.StringIO(file.getvalue()), delimiter=separator):
            assert not any(cell.strip().startswith(signs) for cell in row)


def test_numbers_and_ordinary_text_are_unchanged():
    values = [-5, None, "a-b = c", "ann@example.com"]
    assert list(map(csv_cell, values)) == values
