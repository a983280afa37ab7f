"""What the storm's workers serve: the runs of `stormy` and `slips`, and an agent whose provider can be taken away."""

from __future__ import annotations

import asyncio
import threading
import time

import pydantic_ai
from soak.faults.chaos import slips
from soak.faults.chaos.slips import insistent, stubborn, typos  # noqa: F401 - served too
from support.agents import stormy
from support.agents.stormy import *  # noqa: F403 - `agentbook worker` serves the top-level names of this module
from support.providers.script import Answer, Call, Refusal
from support.providers.server import ModelServer

from agentbook import PydanticAgent, RetryPolicy

DRAIN = 3.0
"""Seconds that a stopped worker drains: longer than any one call, but shorter than an answer, which takes five."""

_TOOL_SECONDS = 1.0
_SLOW_REPLY_SECONDS = 2.0

OUTAGE = "the provider is away"
MESSAGES = ("first", "second", "third")
"""What each customer writes after the opening message, which is the run's id."""


async def send(run: str, name: str) -> str:
    """Send a letter."""
    sent = await stormy.do(run, name)
    await asyncio.sleep(_TOOL_SECONDS - stormy.PACE)
    return sent


_tools = [
    pydantic_ai.Tool(send),
    pydantic_ai.Tool(send, name="send_once", metadata={"agentbook": {"once": "{name}:{run}"}}),
]
chat = PydanticAgent(
    pydantic_ai.Agent("openai-chat:gpt-5.2", name="chat", tools=_tools, defer_model_check=True),
    retry=RetryPolicy(max_attempts=3, delay=0.2),
    on_unknown="halt",
)

KINDS = {**stormy.KINDS, **slips.KINDS, "chat": chat}
EFFECTS = {
    **stormy.EFFECTS,
    **slips.EFFECTS,
    "chat": ["voucher", *(f"{message}-{letter}" for message in MESSAGES for letter in "abcd")],
}


def answers(run: str) -> list[str]:
    """Return the answers of a whole conversation. Each of `MESSAGES` is answered with the results of its calls."""
    names = [[f"{message}-a", f"{message}-b", "voucher", f"{message}-c", f"{message}-d"] for message in MESSAGES]
    return ["hello", *(" ".join(f"{run}/{name}" for name in called) for called in names)]


class Provider:
    """The model of `chat`, over HTTP. It refuses every request during an outage."""

    def __init__(self) -> None:
        self.server = ModelServer(self._respond)
        self._away = threading.Event()
        self._status = 503

    def go_away(self, status: int) -> None:
        self._status = status
        self._away.set()

    def come_back(self) -> None:
        self._away.clear()

    def _respond(self, _path: str, body: dict) -> Answer | Refusal:
        self.server.asked.clear()  # hours of requests would fill the memory
        if self._away.is_set():
            return Refusal(self._status, OUTAGE, retry_after=0.05)
        return _reply(body["messages"])


def _reply(messages: list[dict]) -> Answer:
    """Ask for three calls at once, then slowly for a fourth, then for a fifth, and answer with their results."""
    written = [index for index, message in enumerate(messages) if message["role"] == "user"]
    if len(written) == 1:
        return Answer("hello")
    run = messages[written[0]]["content"]
    message = messages[written[-1]]["content"]
    results = [each["content"] for each in messages[written[-1] :] if each["role"] == "tool"]

    def letter(name: str) -> Call:
        return Call("send", {"run": run, "name": f"{message}-{name}"})

    match len(results):
        case 0:
            return Answer(calls=(letter("a"), letter("b"), Call("send_once", {"run": run, "name": "voucher"})))
        case 3:
            time.sleep(_SLOW_REPLY_SECONDS)
            return Answer(calls=(letter("c"),))
        case 4:
            return Answer(calls=(letter("d"),))
        case _:
            return Answer(" ".join(results))
