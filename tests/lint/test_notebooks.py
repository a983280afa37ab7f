"""The committed notebooks were executed without errors, and can be read without a kernel."""

from __future__ import annotations

import re
from itertools import pairwise
from pathlib import Path

import nbformat
import pytest

ROOT = Path(__file__).parents[2]
NOTEBOOKS = sorted((ROOT / "notebooks").glob("*.ipynb"))

WIDGET = "application/vnd.jupyter.widget-view+json"
ABSOLUTE = re.compile(r"(?<![\w.~:/<>-])/(?:tmp|var|opt|usr|mnt|home|root|Users|work|private)/|[A-Z]:\\\\")


def test_the_index_lists_every_notebook_in_order():
    index, *lessons = NOTEBOOKS
    listed = re.findall(r"^\| \[.*?\]\((.*?)\)", nbformat.read(index, as_version=4).cells[-1].source, re.MULTILINE)
    assert listed == [path.name for path in lessons]


def test_the_first_notebook_shows_the_refunds_that_its_text_promises():
    """nbval cannot compare these cards, because it ignores the update that adds a card's graph."""
    shown = [output.data["text/plain"] for output in outputs(nbformat.read(NOTEBOOKS[0], 4)) if "data" in output]
    banks = re.findall(r"Bank: (.*)", "\n".join(shown))
    assert banks == ["1 refund, $60", "1 refund, $30", "2 refunds, $120", "1 refund, $60"]


@pytest.fixture(params=[*NOTEBOOKS, ROOT / "notebooks/support_agent/support.ipynb"], ids=lambda path: path.name)
def path(request):
    return request.param


@pytest.fixture
def notebook(path):
    return nbformat.read(path, as_version=4)


def code_cells(notebook):
    return [cell for cell in notebook.cells if cell.cell_type == "code"]


def outputs(notebook):
    return [output for cell in code_cells(notebook) for output in cell.outputs]


def test_it_is_valid(notebook):
    nbformat.validate(notebook)


def test_it_was_executed_from_top_to_bottom(notebook):
    counts = [cell.execution_count for cell in code_cells(notebook)]
    assert counts == list(range(1, len(counts) + 1)), "run `make notebooks`"


def test_no_cell_ended_with_an_error(notebook):
    assert [output for output in outputs(notebook) if output.output_type == "error"] == []
    warnings = [output.text for output in outputs(notebook) if output.get("name") == "stderr"]
    # The notice of a duplicate call is what a lesson on effect keys sets out to show.
    assert [text for text in warnings if "was already done in run" not in text] == []


def test_it_asks_for_the_kernel_that_everybody_has(notebook):
    assert notebook.metadata.kernelspec.name == "python3"


def test_it_holds_nothing_but_its_kernel_as_metadata(notebook):
    """A widget's state makes nbconvert pick the widget, load scripts, and drop the static timeline."""
    assert set(notebook.metadata) <= {"kernelspec", "language_info"}
    assert {key for cell in notebook.cells for key in cell.metadata} <= {"tags", "jupyter"}  # folded outputs


def test_a_folded_answer_starts_with_a_heading(notebook):
    """JupyterLab shows the first line of a folded output."""
    for question, cell in pairwise(notebook.cells):
        if "?**" in question.source and cell.metadata.get("jupyter", {}).get("outputs_hidden"):
            first = cell.outputs[0]
            is_card = first.output_type == "display_data"
            assert is_card or first.get("text", "").partition("\n")[0].endswith(":"), cell.source


def test_each_widget_is_followed_by_what_shows_without_it(notebook):
    for cell in code_cells(notebook):
        shown = [output.data for output in cell.outputs if "data" in output]
        copies = [data for data in shown if 'class="agentbook-saved ' in data.get("text/html", "")]
        assert len(copies) == sum(WIDGET in data for data in shown)
        for copy in copies:
            assert re.search(
                "finished|interrupted|running|laboratory|passed|pending|needs your answer", copy["text/plain"]
            )


def test_it_makes_no_student_ask_about_its_effects(path):
    assert "data-agentbook-effects" not in path.read_text("utf-8")


def test_it_names_no_path_of_one_machine(path):
    assert ABSOLUTE.findall(path.read_text("utf-8")) == []


@pytest.mark.parametrize(
    ("text", "found"), [('"/tmp/x"', True), ("C:\\\\\\\\x", True), ("https://a.org/var/x", False), ("</tmp/", False)]
)
def test_a_path_of_one_machine_is_told_from_an_address(text, found):
    assert bool(ABSOLUTE.search(text)) is found
