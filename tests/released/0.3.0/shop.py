"""The user's code of the frozen runs. Change it only where a user of a later version would have to."""

import agentbook
from agentbook import Agent, ScriptedModel, ToolCall, python_tool, tool, workflow

bank: list[int] = []
"""The orders that this process has paid."""


@tool(once="refund:{order}", approve=lambda order: order == 2)
def refund(order: int) -> str:
    """Refund an order in full."""
    bank.append(order)
    return f"receipt {order}"


def refund_the_order(request: agentbook.ModelRequest) -> ToolCall:
    return ToolCall("refund", {"order": int(request.messages[-1].content)})


def repeat_the_result(request: agentbook.ModelRequest) -> str:
    return request.messages[-1].output


billing = Agent("billing", model=ScriptedModel([refund_the_order, repeat_the_result]), tools=[refund])

PREPARE = """\
import pandas as pd

orders = pd.DataFrame({"status": ["paid", "paid", "void"], "amount": [10, 20, 300]})
limit = 100
with open("notes.txt", "w") as notes:
    notes.write("Ada prefers email.")
del notes

def double(number):
    return 2 * number
"""

REPORT = """\
print("total:", orders.amount[orders.amount < limit].sum())
print("notes:", open("notes.txt").read())
print("doubled:", double(21) if "double" in globals() else None)
"""

script = [ToolCall("python", {"code": PREPARE}), ToolCall("python", {"code": REPORT}), repeat_the_result]
analyst = Agent("analyst", model=ScriptedModel(script), tools=[python_tool()])


def charge(order: int) -> str:
    bank.append(order)
    return f"receipt {order}"


@workflow()
async def checkout(run, order):
    receipt = await run.step("charge", charge, order)
    carrier = await run.ask("carrier", "Who has shipped it?", str)
    return f"{receipt}, shipped by {carrier}"


async def invoice_cell(book: agentbook.Book) -> str:
    """Do what a notebook's cell does. Its run stays open."""
    async with book.run("invoice") as run:
        return await run.step("charge", charge, 4)


@tool(read_only=True)
def stock(item: str) -> int:
    """Count the items in stock."""
    return 7


@tool(replay="unsafe")
def reorder(count: int) -> str:
    """Order items from the supplier."""
    bank.append(count)
    return f"ordered {count}"


def buyer(count: int) -> Agent:
    """Return an agent as a cell defines it. Each `count` is an edit of that cell."""
    script = [ToolCall("stock", {"item": "pen"}), ToolCall("reorder", {"count": count}), repeat_the_result]
    return Agent("buyer", model=ScriptedModel(script), tools=[stock, reorder], instructions=f"Order {count}.")


@tool(replay="unsafe")
def wire() -> str:
    """Wire the rent."""
    raise TimeoutError("The bank did not answer.")


treasurer = Agent("treasurer", model=ScriptedModel([ToolCall("wire"), "Please check the account."]), tools=[wire])


@workflow()
async def complaint(run, order):
    number = await run.step("number", str, order, replay="safe")
    receipt = await run.agent("billing", billing, number)
    rating = await run.ask("rating", "How did we do?", int)
    return f"{receipt}, rated {rating}"


async def list_the_messages(request: agentbook.ModelRequest) -> str:
    """Reply with the user's messages so far. The first reply is empty, so that the agent asks again."""
    if len(request.messages) == 1:
        return ""
    sent = [message for message in request.messages if message.role == "user" and message.source != "note"]
    return " ".join(str(message.content) for message in sent)


listener = Agent("listener", model=list_the_messages)
