"""What a cell says around a check: an interrupt, and a variable that was assigned again."""

import pytest
from support.deadlines import DEADLINE

AGENTS = """
import threading
from collections import UserDict
from agentbook import python_tool

prices = UserDict(lamp=10)  # it stands for a database
slow, may_return = threading.Event(), threading.Event()

@tool(read_only=True)
def price() -> int:
    "Return the price."
    if slow.is_set():
        may_return.wait(DEADLINE)
    return prices["lamp"]

@tool(replay="unsafe")
def mail() -> str:
    "Send a mail."
    return "sent"

script = [ToolCall("price", {}), ToolCall("mail", {}), "Sent.", "Again."]
seller = Agent("seller", model=ScriptedModel(script), tools=[price, mail])
"""


@pytest.fixture(scope="module", autouse=True)
def _agents(kernel):
    assert not kernel.execute("from agentbook import ToolCall, tool\n" + AGENTS).errors


def test_a_slow_check_shows_a_notice_and_its_interrupt_one_line(kernel):
    assert kernel.execute("%%turn seller --wait\nInterrupt", cellId="interrupt").errors == []
    kernel.execute("slow.set()")
    checking = kernel.begin("%%turn seller --wait\nInterrupt", cellId="interrupt", allow_stdin=True)
    kernel.until(lambda: "Checking the recorded answer" in str([output.content for output in checking.outputs]))

    kernel.interrupt()

    checking.wait()
    kernel.execute("slow.clear(); may_return.set()")
    assert checking.errors == ["The check was interrupted, and the run is unchanged. To skip it, add --keep."]


@pytest.mark.parametrize("name", ["rows", "table"])
def test_a_turn_raises_if_the_variable_of_its_python_tool_was_assigned_another_value_since(kernel, name):
    create = f"counter = Agent('counter', model=ScriptedModel(['Done.']), tools=[python_tool({name}=rows)])"

    def outcome(*cells, text="Count", options=""):
        for cell in cells:
            kernel.execute(cell)
        cell = kernel.execute(f"%%turn counter --wait{options}\n{text}", cellId=name)
        if cell.kernel.reply(cell.message, DEADLINE)["status"] == "error":
            return "raises"
        return "warns" if "`rows` was assigned again" in cell.text else "passes"

    assert outcome("rows = [1, 2]", create, "rows.append(3)") == "passes"
    assert outcome("rows = [1, 2, 3]") == "passes"
    assert outcome("rows = rows[1:]") == outcome() == outcome(text="Count them") == "raises"
    assert outcome(options=" --keep") == "warns"
    assert outcome(create) == "passes"
    for _ in range(2):  # Run All of a notebook that uses the name for something else
        assert outcome("rows = [1, 2]", create, "rows = ['other']") == outcome() == "warns"
    assert outcome("rows = ['third']") == "raises"


COUNTED = """
copies = []

class Table:
    def __reduce__(self):
        copies.append(1)
        return list, ()

rows = [1]
reader = Agent("reader", model=ScriptedModel(["One.", "Two."]), tools=[python_tool(table=Table(), rows=rows)])
"""


def test_a_follow_up_serializes_the_initial_values_only_to_start_a_try(kernel):
    kernel.execute(COUNTED)
    assert kernel.execute("%%turn reader --wait\nRead", cellId="read").errors == []
    kernel.execute("copies.clear(); rows.append(2)")

    for _ in range(2):
        assert kernel.execute("%followup --wait More", cellId="more").errors == []
    assert kernel.execute("print(len(copies))").text.strip() == "0"

    edited = kernel.execute("%followup --wait Other", cellId="more")
    assert "does not use your changed rows" in edited.text
