"""A cell that waits is saved with its answer and asks its run's questions, whatever the front end can show."""

from __future__ import annotations

import re

import pytest
from support.ipykernels import versions

import agentbook

AGENTS = '''
import agentbook.notebook.widgets
from agentbook.notebook import cell_waiting

agentbook.book.waiting.prompts._CARD_SECONDS = 0.1
cell_waiting._PAUSE_SECONDS = cell_waiting._ENDING_SECONDS = DEADLINE


@tool(replay="unsafe", approve=True)
def refund(order: int) -> str:
    """Pay money back."""
    return "paid"


asker = Agent("asker", model=ScriptedModel([ToolCall("refund", {"order": 42}), "Refunded."]), tools=[refund])
'''


@pytest.fixture(scope="module", params=versions())
def ipykernel(request):
    return request.param


@pytest.fixture(scope="module", autouse=True)
def agents(kernel):
    assert not kernel.execute(AGENTS).errors


@pytest.fixture
def run(request):
    return re.sub(r"\W+", "-", request.node.name)[-50:].strip("-")


def copies(cell, *, with_updates):
    """Return the HTML of the static copies that a reader of the saved cell sees."""
    outputs = {}
    for heard in list(cell.kernel.heard):
        place = heard.content.get("transient", {}).get("display_id")
        is_output = heard.kind == "display_data" and heard.parent == cell.message
        # An update finds its output by the id alone: ipykernel 6 attributes it to the latest request.
        if place and (is_output or (with_updates and place in outputs)):
            outputs[place] = heard.content["data"]["text/html"]
    # Viewers such as GitHub remove styles, so only a lost update may rely on one.
    styles = "" if with_updates else "".join(outputs.values())
    hidden = re.findall(r"\.(agentbook-place-\d+)\{display:none", styles)
    shown = [html for html in outputs.values() if "agentbook-saved" in html]
    return [html for html in shown if not any(f'{place}"' in html for place in hidden)]


def assert_saved_once(cell, text):
    for with_updates in (True, False):
        (copy,) = copies(cell, with_updates=with_updates)
        assert text in copy


def prompt_text(cell):
    """Return what the cell's displays show of a prompt, after their updates."""
    shown = {each.get("transient", {}).get("display_id"): each["data"] for each in cell.displays}
    for heard in list(cell.kernel.heard):
        if heard.kind == "update_display_data":
            shown[heard.content["transient"]["display_id"]] = heard.content["data"]
    return "".join(data["text/plain"] for data in shown.values() if "needs your input" in data["text/plain"])


WAITS = {
    "magic": "%%turn holder --run RUN --wait\nRUN",
    "await": "run = book.start(holder, 'RUN', run_id='RUN')\ndisplay(run)\nprint('between')\nawait run",
    "wait": "run = book.start(holder, 'RUN', run_id='RUN')\ndisplay(run)\nprint('between')\nrun.wait()",
    "batch": "rows = book.map(holder, ['RUN'], name='RUN')",
}


@pytest.mark.rule("saved-with-answer")
@pytest.mark.parametrize("wait", WAITS)
def test_a_cell_that_has_waited_is_saved_with_its_answer(kernel, run, wait):
    cell = kernel.begin(WAITS[wait].replace("RUN", run))
    kernel.until(lambda: len(cell.displays) == 2)
    assert len(copies(cell, with_updates=False)) == 1, "a save during the wait has a copy too"
    kernel.open_gate(run)
    assert not cell.wait().errors
    assert_saved_once(cell, ">done<")
    assert "clear_output" not in [output.kind for output in cell.outputs]


def test_an_interrupted_wait_is_saved_with_the_calls_so_far_and_its_pause(kernel, ledger, run):
    cell = kernel.begin(WAITS["magic"].replace("RUN", run))
    kernel.until(lambda: ledger.starts()["hold", run])
    kernel.interrupt()
    assert cell.wait().errors[0].startswith("Paused run")
    assert_saved_once(cell, "paid")
    assert_saved_once(cell, "Paused, because its cell was interrupted")


@pytest.mark.rule("a-waiting-cell-shows-its-card")
def test_a_follow_up_that_waits_behind_a_question_shows_it(kernel, run):
    assert not kernel.execute(f"%%turn asker --run {run}\nRefund.").errors
    assert not kernel.execute(f"assert book.get({run!r}).pending(DEADLINE)").errors
    cell = kernel.begin(f"%followup --run {run} --wait Thanks.", allow_stdin=False)
    kernel.until(lambda: cell.cards)

    def asks():
        """The follow-up wakes the run, so the first snapshot may come before the run waits again."""
        parts = (told.get("chat", told) for told in kernel.told(cell.cards[0]))
        return [ask["kind"] for part in parts for ask in part.get("asks", ())]

    assert kernel.until(asks)[0] == "approval"
    kernel.interrupt()
    cell.wait()


def test_a_failed_wait_is_saved_with_its_reason(kernel, run):
    code = f"book.get({run!r}).cancel('not needed')"
    cell = kernel.begin(f"run = book.start(holder, 'never', run_id={run!r})\ndisplay(run)\n{code}\nrun.wait()")
    assert "not needed" in cell.wait().errors[0]
    assert_saved_once(cell, "not needed")


def test_a_recorded_answer_is_displayed_once(kernel, run):
    code = f"%%turn greeter --run {run} --wait\nHello"
    first = kernel.execute(code, cellId=run)
    again = kernel.execute(code, cellId=run)
    assert len(again.displays) == 2
    for cell in (first, again):
        console = "".join(shown["data"]["text/plain"] for shown in cell.displays)
        assert console.count("You said: Hello") == 1
        assert "live card" not in console


ASKS = {
    "magic": "%%turn asker --run RUN --wait\nRefund.",
    "await": "await book.start(asker, 'Refund.', run_id='RUN')",
    "wait": "book.start(asker, 'Refund.', run_id='RUN').wait()",
}


@pytest.mark.parametrize("wait", ASKS)
def test_a_cell_prompts_for_an_approval_that_no_card_can_take(kernel, run, wait):
    cell = kernel.begin(ASKS[wait].replace("RUN", run), allow_stdin=True)
    prompt = kernel.prompt()
    kernel.until(lambda: "Answer below" in prompt_text(cell) + cell.text)
    assert "Approve refund(order=42)?" in prompt["content"]["prompt"]
    kernel.type(prompt, "y")
    assert not cell.wait().errors
    assert kernel.value(f"book.get({run!r}).wait()") == "'Refunded.'"
    kernel.until(lambda: not prompt_text(cell))
    assert "Answer below" not in cell.text, "printed text would stay below the finished card"


@pytest.mark.parametrize("is_late", [False, True])
def test_a_cell_has_no_prompt_once_its_card_has_replied(kernel, run, is_late):
    kernel.execute("import ipykernel")
    if kernel.value("ipykernel.version_info < (7, 4)") == "True":
        pytest.skip("before ipykernel 7.4 no message is taken while a cell waits")
    kernel.execute(f"agentbook.book.waiting.prompts._CARD_SECONDS = {0.1 if is_late else 'DEADLINE'}")
    cell = kernel.begin(ASKS["magic"].replace("RUN", run), allow_stdin=True)
    kernel.until(lambda: cell.cards and kernel.told(f"{cell.chat}/shell"))
    if is_late:
        kernel.prompt()
        kernel.until(lambda: prompt_text(cell))
    kernel.send(cell.chat, {"type": "here"})
    kernel.until(lambda: not prompt_text(cell))
    assert cell.is_running_after(0.5)
    kernel.interrupt()
    kernel.execute("agentbook.book.waiting.prompts._CARD_SECONDS = 0.1")
    assert cell.wait().text == ""
    assert ("Answer below" in str(cell.displays)) == is_late


def test_a_job_says_what_it_waits_for_and_takes_the_answer_from_a_shell(kernel, run):
    cell = kernel.begin(ASKS["magic"].replace("RUN", run), allow_stdin=False)
    log = kernel.folder / "kernel.log"
    kernel.until(lambda: f"agentbook approve {run}" in cell.text)
    kernel.until(lambda: f"agentbook approve {run}" in log.read_text("utf-8"))
    with agentbook.open(dir=kernel.folder / "store", durability="process") as book:
        book.get(run).approve("1.1")
    assert_saved_once(cell.wait(), "Refunded.")
    assert cell.text.count("needs your input") == 1


def test_under_voila_an_approval_ends_the_wait_so_that_the_page_loads(kernel, run):
    kernel.execute("os.environ['VOILA_BASE_URL'] = '/'")
    cell = kernel.begin(ASKS["magic"].replace("RUN", run), allow_stdin=False)
    kernel.until(lambda: cell.has_ended)
    kernel.execute("del os.environ['VOILA_BASE_URL']")
    assert not cell.errors
    assert_saved_once(cell, "needs your answer")


def test_under_voila_a_static_copy_advises_a_reload_because_a_visitor_has_no_cells(kernel, run):
    kernel.execute("os.environ['VOILA_BASE_URL'] = '/'")
    cell = kernel.execute(f"%%turn holder --run {run}\n{run}", allow_stdin=False)
    kernel.execute("del os.environ['VOILA_BASE_URL']")
    (copy,) = copies(cell, with_updates=False)
    kernel.open_gate(run)
    assert "reload the page" in copy
    assert "Run the cell" not in copy


@pytest.mark.parametrize("wait", ["magic", "await", "wait"])
def test_the_static_copy_follows_a_waiting_cell_whose_script_is_not_heard(kernel, run, wait):
    kernel.execute("widgets = agentbook.notebook.widgets")
    kernel.execute("widgets._script.has_loaded = None; widgets._FOLLOW_SECONDS = 0")
    cell = kernel.begin(WAITS[wait].replace("RUN", run), allow_stdin=True)
    kernel.until(lambda: any("paid" in copy for copy in copies(cell, with_updates=True)))
    kernel.open_gate(run)
    assert not cell.wait().errors
    assert_saved_once(cell, ">done<")


def test_a_card_says_that_its_script_has_not_loaded_until_it_has(kernel, run):
    kernel.execute("agentbook.notebook.widgets._script.has_loaded = None; agentbook.notebook.widgets._LOAD_SECONDS = 1")
    cell = kernel.execute(f"%%turn holder --run {run}\n{run}", allow_stdin=True)

    def says_so():
        (copy,) = copies(cell, with_updates=True)
        assert "was saved" not in copy
        return "script did not load" in copy

    kernel.until(says_so)
    later = kernel.execute(f"%chat {run}", allow_stdin=True)
    assert_saved_once(later, "script did not load")
    kernel.send(cell.chat, {"type": "here"})
    kernel.until(lambda: not says_so())
    kernel.open_gate(run)
