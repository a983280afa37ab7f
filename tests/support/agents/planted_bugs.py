"""Five agents and workflows that pay twice or get stuck after one fault, each with its fixed version."""

from __future__ import annotations

import os
import time
import uuid
from pathlib import Path

from agentbook import Agent, ScriptedModel, ToolCall, did_not_happen, happened, tool, unknown, workflow


def payments() -> list[str]:
    return Path(os.environ["BANK"]).read_text().split()


def reset() -> None:
    Path(os.environ["BANK"]).write_text("")


def transfer(key: str = "no-key") -> str:
    with Path(os.environ["BANK"]).open("a") as bank:
        bank.write(f"{key}\n")
    return "paid"


def transfer_once(key: str) -> str:
    return "paid" if key in payments() else transfer(key)


def plain() -> str:
    return transfer()


def clock_key() -> str:
    return transfer_once(str(time.time_ns()))


def call_key(call: ToolCall) -> str:
    return transfer_once(call.key)


def labelled(call: ToolCall) -> str:
    return transfer(call.key)


def too_soon(_, key):
    return happened("paid") if key in payments() else did_not_happen


def patient(_, key):
    return happened("paid") if key in payments() else unknown


@tool(read_only=True)
def find() -> int:
    return 42


def clerk(function, **declared) -> Agent:
    model = ScriptedModel([ToolCall("find", {}), ToolCall("pay", {}), "Done."])
    return Agent("clerk", model=model, tools=[find, tool(name="pay", **declared)(function)])


@workflow()
async def outside_a_step(run, _):
    transfer()
    return await run.step("find", int, "42", read_only=True)


@workflow()
async def inside_a_step(run, _):
    await run.step("pay", transfer)
    return await run.step("find", int, "42", read_only=True)


def new_reference() -> str:
    return uuid.uuid4().hex


@workflow()
async def random_argument(run, _):
    return await run.step("pay", transfer, new_reference())


@workflow()
async def recorded_argument(run, _):
    return await run.step("pay", transfer, await run.step("reference", new_reference, read_only=True))


# The buggy version, the fixed version, and the first fault that tells them apart.
BUGS = {
    "declared-safe": (clerk(plain, replay="safe"), clerk(plain, replay="unsafe"), ("after_intent", "stall")),
    "key-from-clock": (clerk(clock_key, replay="safe"), clerk(call_key, replay="safe"), ("after_intent", "stall")),
    "hasty-reconciler": (
        clerk(labelled, replay="unsafe", reconcile=too_soon),
        clerk(labelled, replay="unsafe", reconcile=patient),
        ("after_intent", "stall"),
    ),
    "outside-a-step": (outside_a_step, inside_a_step, ("after_claim", "stall")),
    "random-argument": (random_argument, recorded_argument, ("after_step_attempt", "crash")),
}
