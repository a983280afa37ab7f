"""The programs that the tests of forks run. Each request and effect is a line in a file, so it is counted outside."""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from pathlib import Path

from agentbook import Agent, Task, ToolCall, sub_agent, tool, workflow
from support.deadlines import NEVER

LEDGER = "FORKED_SHOP_LEDGER"
"""The environment variable with the path of that file."""

FREE = {"model", "clerk-model", "find"}
"""What a fork may do without an approval."""


def note(what: str) -> None:
    with Path(os.environ[LEDGER]).open("a", encoding="utf-8") as ledger:
        ledger.write(f"{what}\n")


def since() -> dict[str, int]:
    """Return what has happened since the last call."""
    ledger = Path(os.environ[LEDGER])
    lines = Counter(ledger.read_text("utf-8").split())
    ledger.write_text("", "utf-8")
    return dict(lines)


@tool(read_only=True)
async def find_order(order: int) -> dict:
    note("find")
    return {"status": "late", "cents": 900}


@tool(replay="safe")
async def reserve(order: int, *, call: ToolCall) -> str:
    note("reserve")
    return f"reserved {len(call.key) > 0}"


@tool(replay="unsafe", compensate=lambda: note("unrefund"))
async def refund(order: int, cents: int) -> str:
    note("refund")
    return f"refunded {cents}"


@tool(replay="unsafe", compensate=lambda: note("unmail"))
async def mail(text: str) -> str:
    note("mail")
    return "sent"


async def clerk_model(request):
    note("clerk-model")
    return "mailed" if request.replies else ToolCall("mail", {"text": request.messages[0].content})


def decide(results: dict, instructions: str):
    """Return the billing model's next tool call as a name and its arguments, or its answer."""
    note("model")
    if "find_order" not in results:
        return "find_order", {"order": 42}
    if results["find_order"]["status"] == "fine":
        return "nothing to do"
    if "reserve" not in results:
        return "reserve", {"order": 42}
    if "refund" not in results:
        return "refund", {"order": 42, "cents": results["find_order"]["cents"] // (2 if "half" in instructions else 1)}
    if "clerk" not in results:
        return "clerk", {"input": str(results["refund"])}
    return f"{results['refund']}, {results['clerk']}"


async def billing_model(request):
    results = {each.name: each.output for each in request.messages if each.role == "tool"}
    decision = decide(results, request.system or "")
    return decision if isinstance(decision, str) else ToolCall(*decision)


clerk = Agent("clerk", model=clerk_model, tools=[mail])


def billing_with(instructions: str) -> Agent:
    tools = [find_order, reserve, refund, sub_agent("clerk", "Writes mails.", clerk)]
    return Agent("billing", model=billing_model, tools=tools, instructions=instructions)


billing = billing_with("Refund late orders.")


async def keyed(key: str) -> str:
    note("reserve")
    return "reserved"


async def settle(run, share: int = 1) -> str:
    order = await run.step("find_order", find_order.function, 42, read_only=True)
    if order["status"] == "fine":
        return "nothing to do"
    await run.step("reserve", keyed, run.key("reserve"), replay="safe")
    refunded = await run.step("refund", refund.function, 42, order["cents"] // share)
    return f"{refunded}, {await run.agent('clerk', clerk, refunded)}"


def settling(share: int):
    @workflow("settling")
    async def code(run, _):
        return await settle(run, share)

    return code


settling_in_full = settling(1)


async def offer(who: str, seconds: float) -> str:
    note("offer")
    await asyncio.sleep(seconds)
    return who


async def reserve_part(what: str) -> str:
    note(what)
    return what


@workflow()
async def trip(run, _):
    heard = asyncio.Event()

    async def quick():
        heard.set()
        return await offer("quick", 0)

    async def slow():
        await heard.wait()
        return await offer("slow", 0.05)

    offers = Task("slow", slow), Task("quick", quick)
    best = await run.first_completed("best", *offers, Task("never", offer, "never", NEVER, replay="safe"))
    await run.sleep("cool off", 0.1)
    async with run.saga() as saga:
        await saga.do("flight", reserve_part, "flight", undo=lambda: note("unflight"))
        if not await run.ask("go", "Book the hotel too?", bool):
            raise ValueError("no hotel")
        await saga.do("hotel", reserve_part, "hotel", undo=lambda: note("unhotel"))
        await run.ask("pay", "Pay?", bool)
    return best.name


def pydantic_billing(instructions: str, **refund_options):
    import pydantic_ai
    from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart, ToolReturnPart
    from pydantic_ai.models.function import DeltaToolCall, FunctionModel

    from agentbook import Durable

    def results_in(messages):
        return {
            part.tool_name: part.content for each in messages for part in each.parts if type(part) is ToolReturnPart
        }

    def function_model(choose):
        async def reply(messages, info):
            chosen = choose(messages, info)
            return ModelResponse([TextPart(chosen) if isinstance(chosen, str) else ToolCallPart(*chosen)])

        async def stream(messages, info):
            (part,) = (await reply(messages, info)).parts
            yield (
                part.content if type(part) is TextPart else {0: DeltaToolCall(part.tool_name, part.args_as_json_str())}
            )

        return FunctionModel(reply, stream_function=stream)

    def write(messages, _):
        note("clerk-model")
        return "mailed" if results_in(messages) else ("mail", {"text": messages[0].parts[-1].content})

    async def reserve(order: int) -> str:
        return await keyed(Durable.key())

    async def delegate(input: str) -> str:  # noqa: A002 - as for `sub_agent`
        return (await inner.run(input, capabilities=[Durable()])).output

    inner = pydantic_ai.Agent(function_model(write), name="clerk", tools=[mail.function])
    tools = [
        pydantic_ai.Tool(find_order.function, metadata={"agentbook": {"read_only": True}}),
        pydantic_ai.Tool(reserve, metadata={"agentbook": {"replay": "safe"}}),
        pydantic_ai.Tool(refund.function, **refund_options),
        pydantic_ai.Tool(delegate, name="clerk", durable=False, metadata={"agentbook": {"read_only": True}}),
    ]
    model = function_model(lambda messages, info: decide(results_in(messages), info.instructions or ""))
    return pydantic_ai.Agent(model, name="support", instructions=instructions, tools=tools)


def __getattr__(name: str):
    if name != "support":
        raise AttributeError(name)
    return pydantic_billing("Refund.")  # on demand, because the import is slow
