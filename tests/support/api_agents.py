"""What the API's tests, the generated client and the fuzzer start."""

from collections import defaultdict
from dataclasses import dataclass, field
from datetime import date
from uuid import UUID, uuid4

from agentbook import Agent, OutcomeUnknown, ScriptedModel, ToolCall, handler, tool, workflow

attempts = defaultdict(list)


@dataclass
class Order:
    number: int
    due: date


@dataclass
class Ticket(Order):
    id: UUID = field(default_factory=uuid4)


@tool(replay="unsafe", approve=True)
def pay(amount: int) -> str:
    return f"paid {amount}"


@tool(replay="unsafe", on_unknown="halt")
def wire(amount: int) -> str:
    raise OutcomeUnknown("the bank hung up")


async def repeat(request):
    return f"heard {request.messages[-1].content}"


echo = Agent("echo", model=repeat)
payer = Agent("payer", model=ScriptedModel([ToolCall("pay", {"amount": 5}), "paid", "anything else?"]), tools=[pay])
wirer = Agent("wirer", model=ScriptedModel([ToolCall("wire", {"amount": 5}), "wired"]), tools=[wire])


@workflow()
async def sizes(run, _):
    return [await run.ask("size/eu", "Which size?", int), await run.ask("order", "Which order?", Order)]


@workflow()
async def identity(run, given):
    return given


@workflow()
async def due(run, ticket: "Ticket"):
    return ticket.due.year


@workflow()
async def sleeper(run, _):
    await run.sleep("long", 3600)


@handler("broken")
async def broken(ctx):
    await ctx.journal()
    attempts[ctx.run].append(ctx.attempt)
    raise KeyError("rate")


ALL = (echo, payer, wirer, sizes, identity, due, sleeper, broken)
