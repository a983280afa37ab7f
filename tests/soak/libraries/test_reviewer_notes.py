"""The model learns of a reviewer's edit, whatever form a library gives to a tool's result."""

import agents
import pytest
from langchain_core.messages import ToolMessage
from langgraph.types import Command
from llama_index.core.tools import ToolOutput

from agentbook.adapters.any_library.library_contexts import noted_output

NOTE = "A reviewer changed it."
MESSAGE = ToolMessage("Paid.", tool_call_id="c", artifact=7)
NOTED = ToolMessage(f"{NOTE}\nPaid.", tool_call_id="c", artifact=7)
BLOCK = {"type": "text", "text": "Paid."}
PICTURE = agents.ToolOutputImage(image_url="https://example.com/receipt.png")


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        (MESSAGE, NOTED),
        (Command(update={"messages": [MESSAGE], "paid": 5}), Command(update={"messages": [NOTED], "paid": 5})),
        ([Command(goto="end"), MESSAGE], [Command(goto="end"), NOTED]),
        ([Command(update=[("paid", 5)])], [Command(update=[("paid", 5)])]),
        ([BLOCK], [{"type": "text", "text": NOTE}, BLOCK]),
        (PICTURE, [agents.ToolOutputText(text=NOTE), PICTURE]),
        ([PICTURE], [agents.ToolOutputText(text=NOTE), PICTURE]),
        ([], {"reviewer_note": NOTE, "result": []}),
    ],
)
def test_a_result_that_a_library_interprets_keeps_its_form(output, expected):
    assert noted_output(output, NOTE) == expected


def test_an_output_of_llama_index_keeps_its_raw_value():
    noted = noted_output(ToolOutput(content="Paid.", tool_name="pay", raw_input={}, raw_output=5), NOTE)
    assert (noted.content, noted.raw_output) == (f"{NOTE}\nPaid.", 5)
