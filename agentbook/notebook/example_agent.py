"""The example agent that the crash laboratory offers, and the goals that are set for it."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from agentbook.agents.authoring import Agent, tool
from agentbook.crashlab import Fault
from agentbook.durable.calls.tool_call_types import ToolCall
from agentbook.models import ModelRequest, ScriptedModel

DECLARATIONS = {"unsafe": "unsafe", "safe": "safe", "keyed": "safe, with an idempotency key"}
"""The ways to declare the refund, each with its label."""

_GOALS = (
    "make the clerk pay twice. Choose how refund is declared, and where the process fails.",
    "fix it. Keep the fault that paid twice, and get exactly one refund.",
    "lose no refund either. Crash after the intent of refund, and pay once with a declaration that never pays twice.",
)
_PAID_TWICE = "A safe call without a stored result runs again, and the bank could not recognize the repeat."
_NOT_PAID = "The next process cannot tell that an unsafe call never started, so it does not start that call."


@tool(replay="safe")
async def find_order(customer: str) -> dict[str, int]:
    """Find the newest order of a customer."""
    await asyncio.sleep(0.2)
    return {"order": 42, "cents": 5900}


async def _refund(bank: Path | None, keyed: bool, seconds: float, order: int, cents: int, call: ToolCall) -> str:
    """Refund an order."""
    if bank is not None:
        _transfer(bank, call.key, deduplicate=keyed)
    await asyncio.sleep(seconds)
    return f"refunded {cents} cents of order {order}"


def _transfer(bank: Path, key: str, *, deduplicate: bool) -> None:
    if not (deduplicate and key in bank.read_text("utf-8").split()):
        with bank.open("a", encoding="utf-8") as ledger:
            ledger.write(f"{key}\n")


def _answer(request: ModelRequest) -> str:
    unsure = any(getattr(message, "interrupted", None) for message in request.messages)
    if unsure:
        return "The refund may already have gone through, so I did not repeat it. A colleague will check."
    return "Your order is refunded."


def example_clerk(declaration: str = "unsafe", bank: Path | None = None, seconds: float = 0.3) -> Agent:
    """Return the clerk with one of the `DECLARATIONS`. Each refund adds a line to the file `bank`.

    A refund and a model call each take `seconds`.
    """
    refund = partial(_refund, bank, declaration == "keyed", seconds)
    script = [ToolCall("find_order", {"customer": "ada"}), ToolCall("refund", {"order": 42, "cents": 5900}), _answer]
    replay = "unsafe" if declaration == "unsafe" else "safe"
    return Agent(
        "example-clerk",
        model=ScriptedModel(script, delay=seconds),
        tools=[find_order, tool(replay=replay, name="refund")(refund)],
        instructions="You are a billing clerk.",
    )


clerk = example_clerk()


@dataclass(frozen=True, slots=True)
class ClerkExperiment:
    """An experiment with the clerk, and the number of refunds that the user has predicted, if any."""

    fault: Fault | None
    declaration: str
    bank: Path
    prediction: int | None

    @property
    def refunds(self) -> int:
        return len(self.bank.read_text("utf-8").split())


class Goals:
    """The user's progress through the goals, which are met in order."""

    def __init__(self) -> None:
        self._met = 0
        self._paid_twice: Fault | None = None

    @property
    def current(self) -> str:
        if self._met == len(_GOALS):
            return "All goals are met. Now test your own agent with %crash explore."
        return f"Goal {self._met + 1} of {len(_GOALS)}: {_GOALS[self._met]}"

    def judge(self, experiment: ClerkExperiment) -> str:
        """Count the refunds of a finished experiment, advance if it meets the goal, and return the verdict."""
        paid = experiment.refunds
        fault = experiment.fault
        sentences: list[str] = []
        if experiment.prediction == paid:
            sentences.append("✓ Your prediction was right.")
        elif experiment.prediction is not None:
            sentences.append(f"✗ You predicted {experiment.prediction}.")
        if paid == 0:
            sentences.append(_NOT_PAID)
        elif paid > 1:
            sentences.append(_PAID_TWICE)
        meets = (
            paid > 1,
            paid == 1 and fault == self._paid_twice,
            paid == 1 and fault == Fault("after_intent", tool="refund") and experiment.declaration == "keyed",
        )
        if paid > 1 and self._met < 2:
            self._paid_twice = fault
        if self._met < len(meets) and meets[self._met]:
            self._met += 1
            sentences.append(f"Goal {self._met} is met.")
        return " ".join(sentences)
