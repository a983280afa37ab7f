"""A new message uses the agent as it is now, and a turn in flight keeps its code."""

from __future__ import annotations

from itertools import count

import pytest
from support.widget_requests import ask

numbers = count()

OURS = '''
@tool(replay="unsafe", approve=False)
def refund() -> str:
    """Refund the order."""
    return "refunded"

async def model(request):
    last = request.messages[-1]
    if last.role == "user" and last.content.startswith("gate"):
        return ToolCall("hold", {"gate": last.content})
    if last.role == "user" and last.content == "refund":
        return ToolCall("refund", {})
    return f"small {request.system}"

guide = Agent("guide", model=model, instructions="English", tools=[hold, refund])
'''

PYDANTIC_AI = """
import pydantic_ai
from pydantic_ai.models.function import FunctionModel

def reply(messages, info):
    return pydantic_ai.ModelResponse([pydantic_ai.TextPart(f"small {info.instructions}")])

guide = pydantic_ai.Agent(FunctionModel(reply), name="guide", instructions="English")
"""

FUNCTION = """
from agentbook import FunctionAgent

guide = FunctionAgent(lambda message: "small English", name="guide")
"""

FRENCH = OURS.replace("English", "French")


def execute(kernel, code):
    cell = kernel.execute(code)
    assert not cell.errors, cell.errors[0]
    assert "UsageError" not in cell.text, cell.text
    return cell


def talk(kernel, definition=OURS, options=""):
    execute(kernel, definition)
    return execute(kernel, f"%%turn guide --wait -o run {options}\nHello {next(numbers)}")


def answer(kernel, run="run"):
    return kernel.value(f"{run}.wait()").strip("'")


def marks(kernel):
    return kernel.value("[entry.text for entry in run.chat.entries if 'has changed' in entry.text]")


@pytest.mark.parametrize(
    ("definition", "old", "part"),
    [
        (OURS, "English", "instructions"),
        (OURS, "small", "model"),
        (PYDANTIC_AI, "English", "instructions"),
        (FUNCTION, "English", "function"),
    ],
    ids=["instructions", "model", "pydantic_ai", "function"],
)
def test_a_new_message_uses_the_edited_agent_and_marks_the_change_once(kernel, definition, old, part):
    talk(kernel, definition)
    for send in ("%followup --run run Again", "%steer --run run Once more"):
        assert not execute(kernel, definition.replace(old, "edited")).text
        execute(kernel, f"{send} {next(numbers)}")
        assert answer(kernel) == "small English".replace(old, "edited")
    assert marks(kernel) == repr([f"guide has changed: {part}"])


@pytest.mark.parametrize("rebuilds_agent", [True, False])
def test_the_card_holds_a_message_back_once_if_only_the_tools_cell_was_rerun(kernel, rebuilds_agent):
    card = talk(kernel).chat
    edited = OURS.replace("approve=False", "approve=True")
    execute(kernel, edited.partition("async def model")[0])
    message = {"type": "say", "mode": "follow_up", "text": "hello", "request": "first"}
    assert "old definition of refund" in str(ask(kernel, card, **message))
    assert kernel.value("len(run.inputs())") == "0"
    if rebuilds_agent:
        execute(kernel, edited)
        message["request"] = "second"
    assert ask(kernel, card, **message)["type"] == "done"


def test_a_new_approval_holds_a_call_that_is_requested_in_the_card(kernel):
    cell = talk(kernel)
    execute(kernel, OURS.replace("approve=False", "approve=True"))
    kernel.send(cell.chat, {"type": "say", "id": "1", "mode": "follow_up", "text": "refund", "request": "r"})
    kernel.until(lambda: kernel.value("bool(run.pending() or len(run.calls()) > 4)") == "True")
    assert kernel.value("[item.kind for item in run.pending()]") == "['approval']"
    assert marks(kernel) == "['guide has changed: tool refund']"
    execute(kernel, "run.cancel()")


@pytest.mark.parametrize(
    ("send", "answers"), [("follow_up", ["small English", "small French"]), ("steer", ["small French"])]
)
def test_work_in_flight_keeps_its_code_until_the_message_is_read(kernel, ledger, send, answers):
    execute(kernel, OURS)
    held = ledger.count("hold")
    execute(kernel, f"%%turn guide -o run\ngate-{send}")
    kernel.until(lambda: ledger.count("hold") > held)
    execute(kernel, f"{FRENCH}run.{send}('And now?')")
    kernel.open_gate(f"gate-{send}")
    assert answer(kernel) == "small French"
    assert kernel.value("[entry.text for entry in run.chat.entries if entry.kind == 'agent']") == repr(answers)
    assert kernel.value("run.book.core.snapshot_of(run.id).pin == guide.pin") == "True"


def test_conversations_that_python_started_follow_an_edit(kernel):
    execute(kernel, f"{OURS}runs = [book.start(guide, 'Hello', conversation=True) for _ in range(2)]")
    execute(kernel, "for run in runs: run.wait()")
    assert not execute(kernel, f"{FRENCH}for run in runs: run.follow_up('Again')").text
    assert [answer(kernel, "runs[0]"), answer(kernel, "runs[1]")] == ["small French"] * 2


CUSTOMERS = """
runs = []
for customer in ("Alice", "Bob"):
    support = Agent("support", model=model, instructions=customer)
    runs.append(book.start(support, "Hello", conversation=True))
    runs[-1].wait()
"""


def test_one_customers_agent_does_not_answer_another_customer(kernel):
    execute(kernel, OURS + CUSTOMERS)
    assert "keeps its agent" in execute(kernel, "runs[0].follow_up('Again')").text
    assert answer(kernel, "runs[0]") == "small Alice"


def test_a_tool_that_was_edited_without_its_agent_is_reported(kernel):
    talk(kernel)
    execute(kernel, OURS.replace("approve=False", "approve=True").partition("async def model")[0])
    assert "still uses the old definition of `refund`" in execute(kernel, "run.follow_up('Again')").text


def test_an_agent_that_cannot_read_the_conversation_is_refused(kernel):
    talk(kernel)
    execute(kernel, FUNCTION)
    assert "another kind of agent" in kernel.execute("%followup --run run Again").text
    assert kernel.value("len(run.inputs())") == "0"
