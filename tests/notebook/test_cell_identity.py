"""A cell finds its run by its text, whatever has happened to its id. In doubt, it asks before an effect."""

from __future__ import annotations

import ast
import json
import textwrap
import uuid
from dataclasses import dataclass, field
from datetime import UTC, datetime

import pytest
from support.agents.ledger import Ledger
from support.kernels import FORGET

# The model makes the calls that the last message names, and words each of them differently every time.
AGENTS = '''
import re, time, pydantic_ai
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

def refund(order: int, words: str) -> str:
    note("tool", "effect", f"refund {order}")
    return "refunded"

def mail(order: int, words: str) -> str:
    note("tool", "effect", f"mail {order}")
    return "sent"

async def next_call(text, done):
    note("model", "request", text)
    while "slowly" in text and not (gates / text).exists():
        await asyncio.sleep(0.01)
    for name, order in re.findall(r"(refund|mail) (\\d+)", text)[done:]:
        return name, {"order": int(order), "words": str(time.time())}

async def model(request):
    last = max(index for index, message in enumerate(request.messages) if message.role == "user")
    call = await next_call(request.messages[last].content, sum(it.role == "tool" for it in request.messages[last:]))
    return ToolCall(*call) if call else "Done."

async def stream(messages, _):
    parts = [part for message in messages for part in message.parts]
    last = max(index for index, part in enumerate(parts) if part.part_kind == "user-prompt")
    call = await next_call(parts[last].content, sum(part.part_kind == "tool-call" for part in parts[last:]))
    yield {0: DeltaToolCall(call[0], __import__("json").dumps(call[1]))} if call else "Done."

ours = Agent("ours", model=model, tools=[tool(replay="unsafe")(effect) for effect in (refund, mail)])
theirs = pydantic_ai.Agent(FunctionModel(stream_function=stream), name="theirs", tools=[refund, mail])

def question():
    """Wait until the latest run is idle, and return its approval, if it has one."""
    return next(iter(cell_requests.last_run(book).pending(DEADLINE)), None)
'''


@dataclass(eq=False)
class PageCell:
    source: str
    id: str = field(default_factory=lambda: uuid.uuid4().hex)


class Page:
    """A notebook that is edited, saved and executed as JupyterLab does it."""

    def __init__(self, kernel):
        self.kernel = kernel
        self.cells = []
        self.stores_ids = True
        self._path = kernel.folder / f"{uuid.uuid4().hex}.ipynb"
        self._deleted = []
        self._ledger = Ledger(kernel.folder / "ledger")
        self._seen = len(self._ledger.entries())
        self.save()
        self.execute(f"{AGENTS}\nagent = ours\nos.environ['JPY_SESSION_NAME'] = {str(self._path)!r}")
        self.restart()

    def execute(self, code):
        assert not self.kernel.execute(code).errors

    def restart(self):
        self.execute(FORGET)

    def add(self, *sources, at=None):
        cells = [PageCell(source) for source in sources]
        at = len(self.cells) if at is None else at
        self.cells[at:at] = cells
        return cells

    def delete(self, index):
        self._deleted.append(self.cells.pop(index).id)

    def save(self):
        cells = [{"cell_type": "code", "source": cell.source, "id": self.stores_ids and cell.id} for cell in self.cells]
        script = "".join("# %%\n" + textwrap.indent(cell.source + "\n", "# ") for cell in self.cells)
        self._path.write_text(script if self._path.suffix == ".py" else json.dumps({"cells": cells}), encoding="utf-8")

    def open_with_jupytext(self):
        self._path = self._path.with_suffix(".py")
        self.execute(f"os.environ['JPY_SESSION_NAME'] = {str(self._path)!r}")
        self.renew_ids()

    def strip(self):
        """Number the cells as nbstripout does, and load that file."""
        for number, cell in enumerate(self.cells):
            cell.id = str(number)
        self.save()

    def renew_ids(self):
        self.cells = [PageCell(cell.source) for cell in self.cells]
        self.save()

    def run(self, *cells):
        """Execute some cells one by one, or else Run All."""
        sent = []
        # JupyterLab sends the cells of Run All at once, but a busy machine may suspend this process between two.
        sent_at = None if cells else datetime.now(UTC)
        for cell in cells or self.cells:
            sent.append(self.kernel.begin(cell.source, sent_at=sent_at, cellId=cell.id, deletedCells=self._deleted))
            self._deleted = []
            if cells:
                sent[-1].wait()
        assert [error for cell in sent for error in cell.wait().errors] == []
        assert [cell.text for cell in sent if "Nothing was sent" in cell.text] == []

    def question(self, shown="it.text"):
        return ast.literal_eval(self.kernel.value(f"[(it := question()) and {shown}]"))[0]

    def answer(self, verb):
        self.execute(f"it = question()\nbook.get(it.run).{verb}(it.subject)")

    def news(self, name="effect"):
        """Return the effects or requests since the last call, once the latest run has ended without a question."""
        assert self.question() is None
        entries = self._ledger.entries()[self._seen :]
        self._seen += len(entries)
        return [entry.key for entry in entries if entry.name == name]


@pytest.fixture
def page(kernel):
    return Page(kernel)


def turn(text, options=""):
    return f"%%turn agent {options}\n{text}"


def shift(page):
    page.add("pass", "pass", at=0)
    page.strip()


@pytest.mark.sampled
@pytest.mark.rule("a-cell-finds-its-run-by-its-text")
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("stores_ids", [False, True])
def test_new_ids_send_nothing(page, stores_ids, restarts):
    page.stores_ids = stores_ids
    idle = "assert not question()"
    page.add(turn("refund 1"), "%followup mail 1", "%followup mail 1", idle, "%steer hurry", idle)
    page.add("order = 2", turn("refund {order}"), idle, "order = 3", turn("refund {order}"), idle)
    page.add(turn("refund 4", f"--run n{uuid.uuid4().hex}"), "%followup mail 4")
    page.save()
    page.run()
    assert page.news() == ["refund 1", "mail 1", "mail 1", "refund 2", "refund 3", "refund 4", "mail 4"]
    for change in (Page.renew_ids, Page.strip, shift) if stores_ids else (Page.renew_ids,):
        change(page)
        if restarts:
            page.restart()
        page.run()
        assert page.news("request") == [], change


@pytest.mark.parametrize("keeps_its_id", [False, True])
def test_a_follow_up_that_a_checkout_has_reworded_asks_when_the_user_steps_down_to_it(page, keeps_its_id):
    page.add(turn("hello"), "%followup refund 1")
    page.strip()
    page.run()
    assert page.news() == ["refund 1"]
    page.cells[1].source += "!"
    page.add(*([] if keeps_its_id else ["pass"]), at=0)
    page.strip()
    page.run(*page.cells)
    assert page.question("[(answer.name, answer.is_default) for answer in it.answers][0]") == ("keep", False)


def test_a_renumbered_follow_up_stays_with_its_conversation_below_another(page):
    page.add(turn("hello"), "%followup refund 1", "assert not question()", turn("goodbye"))
    page.run()
    assert page.news() == ["refund 1"]
    page.cells.append(page.cells.pop(1))
    page.strip()
    page.run()
    assert page.news("request") == []


@pytest.mark.parametrize("options", ["", "--run stripped"])
def test_a_stripped_cell_that_is_edited_before_it_runs_again_starts_a_try(page, options):
    page.add("pass", turn("refund 1", options))
    page.run()
    assert page.news() == ["refund 1"]
    page.strip()
    page.restart()
    page.cells[1].source += "!"
    page.run()
    assert "An earlier try has already called refund(order=1" in page.question()


def reword_and_strip(page):
    page.cells[0].source += "!"
    page.strip()
    page.restart()


def reword_in_a_file_without_ids(page):
    page.stores_ids = False
    page.renew_ids()
    page.restart()
    page.cells[0].source += "!"


def reword_a_text_file_and_reload_it(page):
    page.open_with_jupytext()
    page.run()
    assert page.news("request") == []
    page.cells[0].source += "!"
    page.renew_ids()


def reword_between_two_strips(page):
    page.strip()
    page.run()
    reword_and_strip(page)


def take_a_neighbours_id(page):
    page.add("pass", turn("hello"), at=0)
    page.strip()
    page.run()
    page.cells[2].source += "!"
    del page.cells[0]
    page.strip()
    page.restart()


def split(page):
    page.add(turn("refund 1"), at=0)
    page.cells[1].source = "pass"


def reword_save_and_split(page):
    page.cells[0].source = turn("Now refund 1\nThanks.")
    page.save()
    page.add(turn("Now refund 1"), at=0)
    page.cells[1].source = "pass"


def merge(page):
    page.cells[0] = PageCell(turn("Hello.\n\nrefund 1\n\nThanks."))


def retype(page):
    page.delete(0)
    page.add(turn("Please, refund 1"), at=0)


@pytest.mark.sampled
@pytest.mark.rule("a-cell-in-doubt-asks")
@pytest.mark.parametrize(
    ("change", "agent"),
    [
        *((change, "ours") for change in (reword_in_a_file_without_ids, take_a_neighbours_id, retype)),
        *((change, "ours") for change in (reword_a_text_file_and_reload_it, reword_between_two_strips)),
        *((change, "ours") for change in (split, reword_save_and_split, merge)),
        *((reword_and_strip, agent) for agent in ("ours", "theirs")),
    ],
)
def test_a_new_id_with_a_new_text_asks_before_each_earlier_effect(page, change, agent):
    page.execute(f"agent = {agent}")
    page.add(turn("refund 1\nThanks."), "%followup mail 1")
    page.save()
    page.run()
    assert page.news() == ["refund 1", "mail 1"]
    change(page)
    page.run()
    for effect in ("refund", "mail"):
        assert f"another one, which has already called {effect}(order=1" in page.question()
        assert page.question("[answer.name for answer in it.answers if answer.is_default]") == []
        page.answer("keep")
    assert page.news() == []


def test_a_kept_effect_asks_again_after_an_edit_and_after_another_loss(page):
    page.add(turn("refund 1"))
    page.run()
    assert page.news() == ["refund 1"]
    for change in (retype, lambda page: setattr(page.cells[0], "source", turn("Now refund 1")), reword_and_strip):
        change(page)
        page.run()
        page.answer("keep")
        assert page.news() == []


def test_an_equal_cell_is_another_run_and_each_effect_of_the_first_makes_one_call_ask(page):
    page.run(*page.add(turn("refund 1")))
    assert page.news() == ["refund 1"]
    page.run(*page.add(turn("refund 1")))
    page.answer("approve")
    page.run(*page.add("%followup refund 2"))
    assert page.news() == ["refund 1", "refund 2"]
    page.run()
    assert page.news("request") == []


def test_a_different_cell_in_a_working_notebook_never_asks(page):
    changes = [lambda: None, lambda: None, page.save, lambda: (page.save(), page.restart()), page.strip]
    for order, change in enumerate(changes):
        change()
        page.run(*page.add(turn(f"refund {order}")))
        assert page.news() == [f"refund {order}"]


def test_an_approval_settles_the_effects_of_a_deleted_cell_for_good(page):
    page.run(*page.add(turn("refund 1")))
    assert page.news() == ["refund 1"]
    page.delete(0)
    page.run(*page.add(turn("mail 2")))
    assert page.news() == ["mail 2"]
    page.run(*page.add(turn("refund 3")))
    page.answer("approve")
    assert page.news() == ["refund 3"]
    page.add(turn("refund 4"))
    page.save()
    page.restart()
    page.run()
    assert page.news() == ["refund 4"]


@pytest.mark.parametrize("is_gone_at_first", [False, True])
def test_an_approval_settles_nothing_for_the_cell_that_the_lost_one_has_become(page, is_gone_at_first):
    page.run(*page.add(turn("refund 1")))
    assert page.news() == ["refund 1"]
    [other] = page.add(turn("refund 2" if is_gone_at_first else "refund 1"))
    if is_gone_at_first:
        reword_and_strip(page)
    page.run(other)
    page.answer("approve")
    assert len(page.news()) == 1
    if not is_gone_at_first:
        page.run(other, *page.add("pass"))
        page.cells[0] = PageCell(turn("Please, refund 1"))
        page.save()
        page.restart()
    page.run(page.cells[0])
    assert "refund(order=1" in page.question("it.reasons[0].text")


@pytest.mark.rule("a-cell-in-doubt-asks")
@pytest.mark.parametrize("agent", ["ours", "theirs"])
def test_every_effect_asks_while_a_lost_run_is_working(page, agent):
    page.execute(f"agent = {agent}")
    page.run(*page.add(turn(f"{agent} slowly: refund 1", "-o lost")))
    retype(page)
    page.run()
    assert f"agentbook cancel {ast.literal_eval(page.kernel.value('lost.id'))}" in page.question()
    page.execute("lost.cancel()")
    page.answer("deny")  # it holds, although its reason is gone
    assert page.news() == []
    page.run(*page.add("%followup mail 1"))
    page.run(*page.add("%followup refund 2"))
    assert page.news() == ["mail 1", "refund 2"]


def test_what_a_lost_run_does_after_the_start_of_its_heir_is_inherited_too(page):
    page.run(*page.add(turn("too slowly: refund 1", "-o lost")))
    page.delete(0)
    page.run(*page.add(turn("hello")))
    page.kernel.open_gate("too slowly: refund 1")
    page.execute("lost.wait()")
    assert page.news() == ["refund 1"]
    page.run(*page.add("%followup refund 1"))
    page.answer("keep")
    assert page.news() == []
