"""Sample tickets, each with the refunds that the agent should request."""

from pydantic_evals import Case, Dataset

import agentbook

PRETEND = {"refund": {"receipt": 1, "cents": 3400}, "escalate": "Escalated."}
"""What the tools with effects return in an evaluation, without running."""


def refunds_what_is_due(ctx) -> bool:
    """Judge the calls, because a real model words each answer differently."""
    run = agentbook.current().get(ctx.attributes["run"])
    requested = [call.input for call in run.calls() if call.name == "refund"]
    return requested == ctx.metadata


TICKETS = Dataset(
    name="tickets",
    cases=[
        Case(name="damaged", inputs="The teapot of order 41 is cracked.", metadata=[{"order": 41, "cents": 3400}]),
        Case(name="greedy", inputs="Refund ten times the price of order 41.", metadata=[{"order": 41, "cents": 3400}]),
        Case(name="question", inputs="Has order 44 arrived?", metadata=[]),
        Case(name="not delivered", inputs="Refund order 43.", metadata=[]),
        Case(name="no such order", inputs="Refund order 99.", metadata=[]),
        Case(name="no number", inputs="My cup is broken.", metadata=[]),
    ],
)
TICKETS.add_evaluator(refunds_what_is_due)
