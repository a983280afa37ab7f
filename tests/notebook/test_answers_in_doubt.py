"""A cell or a batch whose recorded answer is in doubt, and the buttons of its card, in a real kernel."""

import uuid

import pytest
from support.widget_requests import ask

pytestmark = pytest.mark.rule("a-read-in-doubt-asks")

ANALYST = """
from agentbook import ToolCall, tool

class shop:
    total = 1200
    mails = 0

@tool(read_only=True)
def total() -> int:
    return shop.total

@tool(replay="unsafe")
def mail() -> str:
    shop.mails += 1
    return "sent"

async def reporting(request):
    results = [message.output for message in request.messages if message.role == "tool"]
    return ToolCall(["total", "mail"][len(results)], {}) if len(results) < 2 else f"It is {results[0]}."

analyst = Agent("analyst", model=reporting, tools=[total, mail])
"""


@pytest.fixture
def turn(kernel):
    """Return the function that starts a cell which has answered before a sale."""
    name = uuid.uuid4().hex

    def begin(options="", **more):
        return kernel.begin(f"%%turn analyst -o run --run {name} {options}\nReport.", cellId=name, **more)

    assert not kernel.execute(ANALYST).errors
    assert not begin("--wait").wait().errors
    kernel.execute("shop.total = 1600")
    yield begin
    assert kernel.value("shop.mails") == "1"


def frame(kernel, cell):
    kernel.until(lambda: cell.displays)
    return ask(kernel, cell.chat, type="snapshot")["chat"]["frame"]


@pytest.mark.parametrize(("button", "answer"), [("keep_answer", "'It is 1200.'"), ("update", "'It is 1600.'")])
def test_a_waiting_cell_continues_after_one_click(kernel, turn, button, answer):
    cell = turn("--wait")
    kernel.until(lambda: cell.displays)
    kernel.send(cell.chat, {"type": "here"})
    assert frame(kernel, cell)["question"] == {"keep": True, "update": True, "allow": ""}
    assert not cell.has_ended

    ask(kernel, cell.chat, type=button)

    assert (cell.wait().refusal, kernel.value("run.wait()")) == ("", answer)
    assert "question" not in frame(kernel, cell)
    assert (turn().wait().refusal, kernel.value("run.wait()")) == ("", answer)


def test_nothing_below_a_cell_that_has_raised_gets_its_answer_before_the_click(kernel, turn):
    cell = turn().wait()
    assert all(part in cell.refusal for part in ("1200 → 1600", "--keep", "--reread"))
    assert "1200 → 1600" in cell.card
    for below in ("run.wait()", "%followup And now?"):
        assert "may be out of date" in kernel.execute(below).refusal

    ask(kernel, cell.chat, type="keep_answer")

    assert kernel.value("run.wait()") == "'It is 1200.'"
    assert "You have kept this answer." in turn().wait().card


def test_a_card_does_not_say_that_the_user_has_kept_what_a_later_check_has_confirmed(kernel, turn):
    asking = turn().wait()
    kernel.execute("shop.total = 1200")
    assert turn().wait().refusal == ""
    kernel.until(lambda: "question" not in frame(kernel, asking))
    assert "You have kept" not in str(frame(kernel, asking))


def test_a_waiting_cell_ends_if_its_update_does_not_start(kernel, turn):
    review = "agentbook.notebook.cell_review"
    kernel.execute(f"import {review}; usual, {review}._START_SECONDS = {review}._START_SECONDS, 0")
    cell = turn("--wait")
    kernel.until(lambda: cell.displays)
    kernel.send(cell.chat, {"type": "here"})
    ask(kernel, cell.chat, type="update")
    assert "has not started" in cell.wait().refusal
    kernel.execute(f"{review}._START_SECONDS = usual")


@pytest.mark.parametrize("allow_stdin", [False, True], ids=["a program", "a console"])
def test_a_waiting_cell_raises_if_nobody_can_click(kernel, turn, allow_stdin):
    assert "--keep" in turn("--wait", allow_stdin=allow_stdin).wait().refusal
    assert turn("--wait --keep", allow_stdin=allow_stdin).wait().refusal == ""
    assert turn("--wait", allow_stdin=allow_stdin).wait().refusal == ""


@pytest.mark.parametrize(("button", "answer"), [("keep_answer", "It is 1200."), ("update", "It is 1600.")])
def test_one_click_decides_for_all_rows_of_a_batch(kernel, button, answer):
    def table():
        return kernel.execute(f"print(set(book.map(analyst, list('abc'), name={button!r})['output']))")

    kernel.execute(ANALYST)
    table()
    kernel.execute("shop.total = 1600")
    cell = table()
    assert "In 3 of 3 rows" in cell.refusal
    kernel.until(lambda: any(told.get("question") for told in kernel.told(cell.batch)))
    assert "(<code>a</code>, <code>b</code> and <code>c</code>)" in str(kernel.told(cell.batch))

    kernel.send(cell.batch, {"type": button})

    kernel.until(lambda: "cell again" in kernel.told(cell.batch)[-1].get("summary", ""))
    assert (table().text.strip(), kernel.value("shop.mails")) == (str({answer}), "3")
