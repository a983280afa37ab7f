"""Pydantic AI agents with scripted models, for tests and for kernels."""

import asyncio
import json

from pydantic_ai import (
    Agent,
)
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from agentbook import (
    Durable,
    OutcomeUnknown,
)
from support.deadlines import DEADLINE


class Shop:
    """An agent whose model calls the tools of each round, and then answers with all that it was told."""

    def __init__(self, *rounds, tool=None, **options):
        self.rounds, self.asked, self.paid = rounds, [], []
        self.model = FunctionModel(self.reply, stream_function=self.stream)
        self.agent = Agent(**{"model": self.model, "name": "shop", **options})
        self.agent.tool_plain(**tool or {})(self.pay)

    async def pay(self, cents: int = 0):
        self.paid.append(cents)
        return await self.paying()

    async def paying(self):
        return "paid"

    async def reply(self, messages, info):
        self.asked.append(round_ := sum(each.kind == "response" for each in messages))
        if round_ < len(self.rounds):
            return ModelResponse([ToolCallPart(name, {"cents": 5}) for name in self.rounds[round_].split()])
        told = [str(part.content) for each in messages if each.kind == "request" for part in each.parts]
        without_notices = (text for text in told if not text.startswith("<system>"))  # such as that of a hidden tool
        return ModelResponse([TextPart(", ".join(without_notices))])

    async def stream(self, messages, info):
        for at, part in enumerate((await self.reply(messages, info)).parts):
            if isinstance(part, ToolCallPart):
                yield {at: DeltaToolCall(part.tool_name, json.dumps(part.args))}
                continue
            yield part.content[:2]
            await self.talking()
            yield part.content[2:]

    async def talking(self):
        pass

    async def run(self, prompt="go", durable=None, **options):
        return (await self.agent.run(prompt, capabilities=[durable or Durable("order")], **options)).output


async def no_receipt():
    raise KeyError("receipt")


class Gate:
    """Holds its caller until it is opened."""

    def __init__(self):
        self.reached, self.opened = asyncio.Event(), asyncio.Event()

    async def __call__(self):
        self.reached.set()
        await self.opened.wait()
        return "paid"


async def no_answer():
    raise OutcomeUnknown("the bank is silent")


async def pending(book, count=1):
    async with asyncio.timeout(DEADLINE):
        while len(found := await asyncio.to_thread(book.pending)) < count:  # noqa: ASYNC110 - another thread asks
            await asyncio.sleep(0.02)
    return found


THEIRS = """
import pydantic_ai
from pydantic_ai.models.function import FunctionModel

def reply(messages, info):
    said = [part.content for each in messages for part in each.parts if part.part_kind == "user-prompt"]
    return pydantic_ai.ModelResponse([pydantic_ai.TextPart(" | ".join(said))])

talker = pydantic_ai.Agent(FunctionModel(reply))
"""
