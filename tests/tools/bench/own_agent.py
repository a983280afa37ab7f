"""A user's Pydantic AI agent in ``%%turn`` and ``%%followup`` cells, beside the same agent without agentbook.

Two kernels take turns, so that load affects both alike. Their model is OpenAI's real client, which streams from a
stand-in. An exchange is a message, one tool call and an answer of 80 words.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import closing
from pathlib import Path

from support.providers.script import Answer, Call
from support.providers.server import ModelServer
from tools.bench.waits import Notebook, notebook

AGENT = '''
import random
from pydantic_ai import Agent, BinaryContent

support = Agent("openai:gpt-6.1-terra", name="support", instructions="You handle complaints.")
photo = BinaryContent(b"\\x89PNG\\r\\n\\x1a\\n" + random.Random(0).randbytes(1_000_000), media_type="image/png")

@support.tool_plain(metadata={"agentbook": {"read_only": True}})
def look_up(page: int) -> str:
    """Read a page."""
    return random.Random(page).randbytes(250).hex()
'''

SAY = """
history = []

async def say(text):
    async with support.run_stream(text, message_history=history) as result:
        async for _ in result.stream_text(delta=True):
            pass
    history[:] = result.all_messages()
"""


def _respond(_path: str, body: dict) -> Answer:
    page = len(body["input"])
    if body["input"][-1].get("role") == "user":
        return Answer(calls=(Call("look_up", {"page": page}),), tokens=1)
    return Answer(" ".join(f"word{page * word}" for word in range(80)), tokens=1)


def costs(folder: Path, follow_ups: int) -> dict[str, list[float]]:
    """Return CPU seconds, and for names that end in ``stored``, the kilobytes by which the store has grown."""
    with (
        closing(ModelServer(_respond)) as provider,
        notebook(folder / "ours", **provider.environment) as ours,
        notebook(folder / "plain", **provider.environment) as plain,
    ):
        return _measure(ours, plain, provider, follow_ups)


def _measure(ours: Notebook, plain: Notebook, provider: ModelServer, follow_ups: int) -> dict[str, list[float]]:
    found: dict[str, list[float]] = defaultdict(list)

    def measure(name: str, opened: Notebook, *cells: str) -> None:
        before = opened.disk_bytes()
        found[name].append(opened.run(*cells).seconds)
        found[f"{name} stored"].append((opened.disk_bytes() - before) / 1e3)

    top = [f"%load_ext agentbook\n{AGENT}", "%%turn support --wait\nQuestion"]
    plain_top = [AGENT + SAY, "await say('Question')"]
    measure("first", ours, *top)
    measure("plain first", plain, *plain_top)

    cells = [f"%%followup --wait\nQuestion {number}" for number in range(follow_ups)]
    plain_cells = [f"await say('Question {number}')" for number in range(follow_ups)]
    for cell, plain_cell in zip(cells, plain_cells, strict=True):
        measure("follow-up", ours, cell)
        measure("plain follow-up", plain, plain_cell)

    requests = len(provider.asked)
    for _ in range(3):
        measure("again", ours, cells[-1])
    ours.restart()
    measure("run all", ours, *top, *cells)
    assert len(provider.asked) == requests, "an unedited cell has sent a request"
    plain.restart()
    measure("plain run all", plain, *plain_top, *plain_cells)

    found["edit"].append(ours.run_edited(cells[-1], "%%followup --wait\nAnother question").seconds)

    ours.run("%%turn support --wait\nWhat is broken here? {photo}")
    for number in range(3):
        measure("after picture", ours, f"%%followup --wait\nAnd part {number}?")
    return found
