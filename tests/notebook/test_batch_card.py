"""The card of a batch or an evaluation, in a real kernel."""

from __future__ import annotations

import re

import pytest

EVALUATION = """
import warnings
from pydantic_evals import Case, Dataset
from pydantic_evals.evaluators import EqualsExpected
from agentbook import workflow

@workflow()
async def halves(run, number):
    if number == 0:
        await run.step("pay", print, replay="unsafe")
    return await run.step("halve", lambda: number // 2, replay="safe")

def closeness(ctx):
    return 1 / (ctx.inputs - 6)

expected = {"right": (4, 2), "held": (0, 0), "unjudged": (6, 3), "<img src=x>": (7, 4)}
cases = [Case(name=name, inputs=number, expected_output=half) for name, (number, half) in expected.items()]
dataset = Dataset(name="halves", cases=cases, evaluators=[EqualsExpected()])
dataset.add_evaluator(closeness)
with warnings.catch_warnings(action="ignore"):
    report = book.evaluate(halves, dataset, name="halves-v1", live=["halve"])
report
"""


@pytest.fixture(scope="module")
def evaluated(kernel):
    cell = kernel.execute(EVALUATION)
    assert not cell.errors, cell.errors[0]
    return cell


def told(kernel, comm, **fields):
    """Wait for a message that has these fields."""
    return kernel.until(lambda: [each for each in kernel.told(comm) if fields.items() <= each.items()])[-1]


def test_a_cell_that_ends_with_its_report_shows_one_card_with_the_failures_first(kernel, evaluated):
    assert len(evaluated.displays) == 3, "the widget, and its static copy before and after the wait"
    assert not [output for output in evaluated.outputs if output.kind == "execute_result"]
    lines = told(kernel, evaluated.batch, fraction=None)["lines"]
    assert [line["name"] for line in lines] == ["<img src=x>", "held", "unjudged", "right"]
    assert ["ab-ok" in line["cells"][2] for line in lines] == [False, False, False, True]
    assert "halve" in lines[0]["cells"][3]


@pytest.mark.usefixtures("evaluated")
def test_a_report_shows_its_scores_in_a_later_cell_and_says_what_they_omit(kernel):
    saved = kernel.execute("report").displays[-1]["data"]
    assert saved["text/plain"].splitlines()[:3] == [
        "halves-v1 · 4 cases · 1 passed · 1 failed · 2 errors",
        "EqualsExpected 66.6% · omits 1 case",
        "closeness 0.25 · omits 2 cases",
    ]
    assert "<img" not in saved["text/html"]
    kernel.execute("import pickle")
    assert kernel.value("pickle.loads(pickle.dumps(report)) == report") == "True"


@pytest.mark.usefixtures("evaluated")
def test_the_card_filters_its_rows_and_draws_all_runs_in_one_graph(kernel):
    comm = kernel.execute("report").batch
    kernel.send(comm, {"type": "find", "text": "wanted PAY"})
    assert [line["name"] for line in told(kernel, comm, text="wanted PAY")["lines"]] == ["held"]
    kernel.send(comm, {"type": "graph", "id": "view.1"})
    assert "halve ×3" in told(kernel, comm, id="view.1")["forms"][0]["dot"]


@pytest.mark.usefixtures("evaluated")
def test_the_dashboard_and_its_copy_have_one_row_for_an_evaluation_and_none_for_its_judges(kernel):
    cell = kernel.execute("%agentbook")
    saved = cell.displays[-1]["data"]["text/plain"]
    assert "halves-v1 · 4 runs" in saved
    assert "halves-v1-" not in saved
    kernel.send(cell.dashboard, {"type": "snapshot", "id": "view.1"})
    lines = told(kernel, cell.dashboard, id="view.1")["dashboard"]["lines"]
    assert [line["name"] for line in lines if "halves" in line["name"]] == ["halves-v1 · 4 runs"]
    kernel.send(cell.dashboard, {"type": "batch", "name": "halves-v1"})
    assert len(told(kernel, cell.dashboard, batch="halves-v1")["order"]) == 4


TRIES = """
from agentbook import Agent, ScriptedModel

def guesses(wrong, inputs="abcd"):
    model = ScriptedModel([lambda request: "no" if request.messages[0].content in wrong else "yes"])
    cases = [Case(name=name, inputs=name, expected_output="yes") for name in inputs]
    dataset = Dataset(name="guesses", cases=cases, evaluators=[EqualsExpected()])
    return book.evaluate(Agent("guesser", model=model), dataset, name="guesses")
"""


@pytest.mark.usefixtures("evaluated")
def test_after_an_edit_the_card_puts_the_changed_cases_first_also_when_nothing_runs(kernel):
    kernel.execute(TRIES + "guesses('ab', 'abc')")
    for why in ("Ran again because", "Try 2 ran because"):
        kernel.execute("report = guesses('c')")
        cell = kernel.execute("report")
        lines = cell.displays[-1]["data"]["text/plain"].splitlines()
        assert lines[0] == "guesses · 4 cases · try 2 of 2 · 3 passed (was 1) · 1 failed"
        assert lines[1] == f"{why} the variable `wrong` changed."
        assert [line.split()[0] for line in lines[-4:]] == ["c", "a", "b", "d"]
        assert "[-yes-] {+no+}" in lines[-4]
        assert ("now fails" in lines[-4], "now passes" in lines[-3], "new" in lines[-1]) == (True, True, True)
    kernel.send(cell.batch, {"type": "try", "number": 1})
    earlier = told(kernel, cell.batch, number=1, tries=2)
    assert ("3 cases" in earlier["head"], "1 passed" in earlier["head"]) == (True, True)
    assert "guesses · 4 runs" in kernel.execute("%agentbook").displays[-1]["data"]["text/plain"]


def test_an_output_whose_class_was_edited_is_still_compared(kernel):
    for field in ("cents", "euros"):
        cell = kernel.execute(
            "from pydantic import BaseModel\nfrom agentbook import Agent, ScriptedModel, ToolCall\n"
            f"class Due(BaseModel):\n    {field}: int\n"
            f"model = ScriptedModel([ToolCall('final_answer', dict({field}=590))])\n"
            "due = book.map(Agent('due', model=model, output=Due), ['a'], name='due')"
        )
    assert "{+590+}  [-cents: 590-]" in cell.card


def test_without_the_extension_the_card_is_static_and_lists_an_adapters_tools(kernel):
    cell = kernel.execute(
        "import pydantic_ai\n"
        "def stock() -> int: return 3\n"
        "%unload_ext agentbook\n"
        "rows = book.map(pydantic_ai.Agent('test', name='theirs', tools=[stock]), ['cups'], name='plain')\n"
        "%load_ext agentbook"
    )
    assert len(cell.displays) == 1
    updates = [heard.content["data"] for heard in kernel.heard if heard.kind == "update_display_data"]
    assert updates[-1]["text/plain"].endswith("✓ finished  stock")


READS = """
import threading
from agentbook import Agent, ScriptedModel, ToolCall, tool

class Shelf:
    cups = 0
    is_open = threading.Event()

@tool(read_only=True)
def stock() -> int:
    "Count the cups."
    Shelf.is_open.wait(DEADLINE)
    return Shelf.cups

Shelf.is_open.set()
counter = Agent("counter", model=ScriptedModel([ToolCall("stock", {}), "done"]), tools=[stock])
shelves = Dataset(name="shelves", cases=[Case(inputs=name) for name in "ab"])
"""


@pytest.mark.usefixtures("evaluated")
def test_the_card_says_whether_its_rows_have_read_again(kernel):
    kernel.execute(READS + "book.map(counter, ['a'], name='cups')\nbook.evaluate(counter, shelves, name='shelves')")
    cell = kernel.execute("rows = book.map(counter, ['a'], name='cups')")
    assert "Ran again" not in cell.card
    assert not [output for output in cell.outputs if output.kind == "stream"]
    cell = kernel.execute("rows = book.map(counter, ['a'], name='cups', reread=True)")
    assert "Ran again because you asked to read again." in cell.card

    evaluate = "report = book.evaluate(counter, shelves, name='shelves')"
    cell = kernel.begin(
        f"Shelf.cups += 1\nShelf.is_open.clear()\nthreading.Timer(2, Shelf.is_open.set).start()\n{evaluate}"
    ).wait()
    assert any("checking the recorded answers, 2 left" in told.get("head", "") for told in kernel.told(cell.batch))
    assert "Checking the recorded answer:" not in str(cell.displays)
    assert "Ran again because the result of `stock` changed." in cell.card
    assert re.search("If `stock` .* ORDER BY.* cache=True", kernel.execute(f"Shelf.cups += 1\n{evaluate}").card)
