"""Text with half a surrogate pair, as from a PDF, and the empty cells of records do not halt a Pydantic AI agent."""

import json
from dataclasses import dataclass

import pandas as pd
from pydantic_ai import Agent, ModelResponse, ModelRetry, RequestUsage, TextPart, ToolCallPart
from pydantic_ai.messages import ModelMessagesTypeAdapter
from pydantic_ai.models.function import FunctionModel
from support.deadlines import DEADLINE

HALF = "Let \ud835 be"
WHOLE = "Let \ufffd be"


@dataclass(frozen=True)
class Page:
    text: str


def read(query: str) -> object:
    if query == "missing":
        raise ModelRetry(HALF)
    return {HALF: Page(HALF), "query": query, "day": pd.NaT}


def model(messages, info):
    ModelMessagesTypeAdapter.dump_json(messages)  # it fails as a provider's client does
    if len(messages) > 1:
        return ModelResponse([TextPart(HALF + " ".join(part.model_response_str() for part in messages[-1].parts))])
    arguments = [{"query": "missing"}, {"query": HALF}, json.dumps({"query": HALF})]
    parts = [TextPart(HALF), *(ToolCallPart("read", args) for args in arguments)]
    return ModelResponse(parts, usage=RequestUsage(input_tokens=1))  # `FunctionModel` could not estimate it


def test_each_half_is_replaced_in_the_prompt_the_reply_and_a_tools_arguments_result_and_error(book):
    reader = Agent(FunctionModel(model), name="reader", instructions=HALF, tools=[read])
    run = book.start(reader, [HALF, "Summarize it."])
    answer = run.wait(DEADLINE, until="pause")
    assert answer.startswith(WHOLE)
    assert answer.count(f'{{"{WHOLE}":{{"text":"{WHOLE}"}},"query":"{WHOLE}","day":null}}') == 2
    assert [call.error.message for call in run.calls() if call.error] == [WHOLE]
