"""Runs whose unsafe calls raise a doubtful error after their effect, and then meet whatever could repeat them.

The ledger is the oracle: none of their effects may appear twice. `People` resolves the steps and denies the approvals.
"""

from __future__ import annotations

from contextlib import suppress

import pydantic_ai
from pydantic_ai.models.function import FunctionModel
from support.agents import stormy

from agentbook import Agent, PydanticAgent, RetryPolicy, ScriptedModel, ToolCall, WorkflowContext, tool, workflow

_RETRY = RetryPolicy(max_attempts=3, delay=0.1)


async def slip(run: str, name: str) -> str:
    """Have an effect, and then misspell a field of its receipt."""
    receipt = {"id": await stormy.do(run, name)}
    return receipt["Id"]


@workflow("typos", retry=_RETRY)
async def typos(run: WorkflowContext, id_: str) -> list[str]:
    """One error is caught, one leaves the code, and one meets the code's own loop."""
    with suppress(KeyError):
        await run.step("notice", slip, id_, "notice")
    results = [await run.step("charge", slip, id_, "charge", once=f"charge:{id_}")]
    results.append(await run.step("again/charge", slip, id_, "charge", once=f"charge:{id_}"))
    for _ in range(3):
        with suppress(KeyError):
            return [*results, await run.step("tip", slip, id_, "tip")]
    return results


@tool(replay="unsafe")
async def wire(note: str, *, call: ToolCall) -> str:
    """Wire the rent."""
    return await slip(call.run, "rent")


_NOTES = ("rent", "rent", "the rent")
"""The models repeat their call, and then reword it."""

stubborn = Agent(
    "stubborn",
    model=ScriptedModel([*(ToolCall("wire", {"note": note}) for note in _NOTES), "gave up"]),
    tools=[wire],
    retry=_RETRY,
)


async def _transfer(context: pydantic_ai.RunContext[None], note: str) -> str:
    return await slip(context.messages[0].parts[0].content, "rent")


async def _insist(messages: list[pydantic_ai.ModelMessage], _info: object) -> pydantic_ai.ModelResponse:
    replies = sum(message.kind == "response" for message in messages)
    if replies == len(_NOTES):
        return pydantic_ai.ModelResponse([pydantic_ai.TextPart("gave up")])
    return pydantic_ai.ModelResponse([pydantic_ai.ToolCallPart("transfer", {"note": _NOTES[replies]})])


insistent = PydanticAgent(
    pydantic_ai.Agent(FunctionModel(_insist), name="insistent", tools=[pydantic_ai.Tool(_transfer, name="transfer")]),
    retry=_RETRY,
)

KINDS = {"typos": typos, "stubborn": stubborn, "insistent": insistent}
EFFECTS = {"typos": ["notice", "charge", "tip"], "stubborn": ["rent"], "insistent": ["rent"]}

AGENTS = ("stubborn", "insistent")
"""These ask for approvals. After a crash before their effect, the denials leave it out."""


def expected(kind: str, run: str) -> object:
    return "gave up" if kind in AGENTS else [f"{run}/charge", f"{run}/charge", f"{run}/tip"]
