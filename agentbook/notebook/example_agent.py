"""The example agent that the crash laboratory offers, and the goals that are set for it."""

from __future__ import annotations

from dataclasses import dataclass

from agentbook.crashlab import Fault
from agentbook.crashlab.tutorial.shop import Bank, Clerk

EXAMPLE = "example-clerk"

DECLARATIONS = {"unsafe": "unsafe", "safe": "safe", "keyed": "safe, with an idempotency key"}
"""The ways to declare the refund, each with its label."""

_GOALS = (
    "make the clerk pay twice. Choose how refund is declared, and where the process fails.",
    "fix it. Keep the fault that paid twice, and get exactly one refund.",
    "lose no refund either. Crash after the intent of refund, and pay once with a declaration that never pays twice.",
)
_PAID_TWICE = "A safe call without a stored result runs again, and the bank could not recognize the repeat."
_NOT_PAID = "The next process cannot tell that an unsafe call never started, so it does not start that call."


def example_clerk(declaration: str = "unsafe", *, is_slow: bool = False) -> Clerk:
    """Return the clerk with one of the `DECLARATIONS`. A slow one leaves the user time to press a button."""
    replay = "unsafe" if declaration == "unsafe" else "safe"
    bank = Bank(deduplicates=declaration == "keyed")
    delay = 0.15 if is_slow else 0.02
    return Clerk(EXAMPLE, replay=replay, bank=bank, delay=delay)


@dataclass(frozen=True, slots=True)
class ClerkExperiment:
    """An experiment with the clerk, and the number of refunds that the user has predicted, if any."""

    fault: Fault | None
    declaration: str
    bank: Bank
    prediction: int | None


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
        paid = experiment.bank.refunds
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
