"""The Pydantic AI agent that Restate, DBOS and Temporal make durable, each with its official integration."""

import work
from pydantic_ai import Agent, ModelResponse, RequestUsage, TextPart, ToolCallPart, UsageLimits
from pydantic_ai.models.function import FunctionModel


async def model(messages, info):
    page = work.next_page(len(messages))
    # Without a usage, FunctionModel would count the words of the whole history.
    usage = RequestUsage(input_tokens=1, output_tokens=1)
    if page is None:
        return ModelResponse([TextPart(work.ANSWER)], usage=usage)
    return ModelResponse([ToolCallPart("read", {"page": page})], usage=usage)


async def read(page: int) -> str:
    """Read a page."""
    return work.read(page)


def build(tool=read, capabilities=()):
    return Agent(FunctionModel(model), name="reader", tools=[tool], capabilities=capabilities)


async def answer(agent):
    result = await agent.run(work.prompt(), usage_limits=UsageLimits(request_limit=None))
    return result.output
