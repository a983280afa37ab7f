"""A scripted refund for the tests of `journaled`, with tools that count their effects."""

import json
import uuid
from contextlib import contextmanager

import pytest

from agentbook import (
    journaled,
    journaled_tools,
)
from support.library_loops import LOOPS, Setup
from support.providers.script import Answer, Call

FINAL = "Your order is refunded, and a mail is on its way."
MAIL, REFUND = ("mail", {"to": "ada"}), ("refund", {"order": 42})

ONCE = ["lookup", "mail", "refund"]


class Crash(BaseException):
    pass


def calls(*wanted):
    """Ask for calls with new ids each time, as a real model does."""
    return lambda _: Answer(calls=tuple(Call(name, given, f"call_{uuid.uuid4().hex}") for name, given in wanted))


SCRIPT = (calls(("lookup", {"customer": "ada"})), calls(MAIL, REFUND), Answer(FINAL))


class Shop:
    """Three tools, and what they have really done. `errors` holds what a tool raises after its next effect."""

    def __init__(self, provider):
        self.provider, self.effects, self.errors = provider, [], {}
        provider.say(*SCRIPT)

    def _act(self, name):
        self.effects.append(name)
        if name in self.errors:
            raise self.errors.pop(name)
        return f"{name} done"

    def functions(self):
        def lookup(customer: str) -> str:
            """Find an order."""
            return self._act("lookup")

        def mail(to: str, urgent: bool = False) -> str:
            """Write to a customer."""
            return self._act("mail")

        def refund(order: int) -> str:
            """Pay an order back."""
            return self._act("refund")

        return [lookup, mail, refund]

    def setup(self, loop="openai", policy=(), **options):
        tools = journaled_tools(map(LOOPS[loop].as_tool, self.functions()), read_only=["lookup"], **dict(policy))
        return Setup(tools, self.provider.url, **{"concurrency": 1, **options})

    @contextmanager
    def crashing(self, tool="refund", **options):
        self.errors[tool] = Crash()
        with pytest.raises(Crash), journaled("r", **options):
            yield

    def told(self):
        return json.dumps(self.provider.asked[-1].body)
