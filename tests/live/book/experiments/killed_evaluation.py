"""An evaluation with a model as judge, which logs each request and kills itself within request number `kill_at`.

If it survives, it evaluates again: unchanged, with one changed expectation, and with a changed agent.
"""

import asyncio
import json
import os
import re
import signal
import sys
from collections import UserDict
from pathlib import Path

from pydantic_ai.messages import ModelResponse, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from pydantic_evals import Case, Dataset
from pydantic_evals.evaluators import LLMJudge

import agentbook
from agentbook import Agent, ToolCall, tool

options = json.loads(sys.argv[1])
log = Path(options["log"])
# Only an object may differ between the processes: other data that the models read would be an edit.
seen = UserDict(requests=set(log.read_text().splitlines()), most=options["kill_at"])
appending = os.open(log, os.O_WRONLY | os.O_APPEND)
requests = []


async def note(request):
    requests.append(request)
    os.write(appending, f"{request}\n".encode())
    seen["requests"] |= {request}
    if len(seen["requests"]) == seen["most"]:
        os.kill(os.getpid(), signal.SIGKILL)
    await asyncio.sleep(0.01)


@tool(replay="unsafe")
async def refund(order: int) -> str:
    """Refund an order."""
    await note(f"refund {order}")
    return "paid"


async def model(request):
    order, is_first = request.messages[0].content, len(request.messages) == 1
    await note(f"agent {order} {is_first}")
    return ToolCall("refund", {"order": order}) if is_first else f"refunded #{order}"


async def judge(messages, info):
    output, expected = re.findall(r"refunded #(\d+)", messages[-1].parts[-1].content)
    await note(f"judge {output}")
    verdict = {"reason": "Compared.", "pass": output == expected, "score": 1}
    return ModelResponse([ToolCallPart(info.output_tools[0].name, verdict)])


async def evaluate(book, dataset):
    billing = Agent("billing", model=model, tools=[refund], instructions="Refund it.")
    report = await book.aevaluate(billing, dataset, name="billing", pretend={"refund": "ok"}, limit=options["limit"])
    assert not report.failures, report.failures
    passed = [[case.name, case.assertions["LLMJudge"].value] for case in report.cases]
    print(json.dumps({"passed": passed, "requests": len(requests)}))


async def main():
    cases = [Case(name=f"order {n}", inputs=n, expected_output=f"refunded #{n}") for n in range(options["cases"])]
    rubric = LLMJudge("The right order is refunded.", model=FunctionModel(judge), include_expected_output=True)
    dataset = Dataset(name="refunds", cases=cases, evaluators=[rubric])
    async with agentbook.open() as book:
        await evaluate(book, dataset)
        await evaluate(book, dataset)
        dataset.cases[1].expected_output = "refunded #0"
        await evaluate(book, dataset)


asyncio.run(main())
