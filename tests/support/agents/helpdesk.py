"""Agents of Pydantic AI that know nothing of agentbook, and one that is given its deps."""

from __future__ import annotations

from dataclasses import dataclass

from pydantic_ai import Agent, ModelResponse, RunContext, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

import agentbook
from support.agents.ledger import note


def calling(*tools):
    """A model that calls tools in turn after each prompt, and then answers with all prompts and results."""

    async def reply(messages, info):
        note("model", "model")
        parts = [part for each in messages for part in each.parts if part.part_kind in ("user-prompt", "tool-return")]
        done = [part.part_kind for part in reversed(parts)].index("user-prompt")
        if done < len(tools):
            return ModelResponse([ToolCallPart(tools[done], {})])
        text = " | ".join(str(part.content) for part in parts)
        typed = [ToolCallPart(each.name, {"text": text}) for each in info.output_tools]
        return ModelResponse(typed or [TextPart(text)])

    return FunctionModel(reply)


@dataclass
class Answer:
    text: str


def pay() -> str:
    note("tool", "pay")
    return "paid"


def whose(ctx: RunContext[int]) -> str:
    return f"customer {ctx.deps}"


payer = Agent(calling("pay"), tools=[pay], output_type=Answer)
careful = Agent(calling("pay"), name="Careful payer")
careful.tool_plain(requires_approval=True)(pay)
without_model = Agent()
personal = Agent(calling("pay", "whose"), tools=[pay, whose], deps_type=int)
for_customers = agentbook.PydanticAgent(
    personal, deps_factory=lambda given: given["customer"], prompt=lambda given: given["text"]
)
