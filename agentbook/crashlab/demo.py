"""The agent behind `agentbook demo`: it finds an order, refunds it and notifies the customer.

Its process is killed right after the refund. Every model request and tool call is also logged to an effects file, so
that the demo can verify what ran independently of the journal.
"""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from agentbook import crashlab
from agentbook.agents.authoring import Agent, tool
from agentbook.base import system
from agentbook.base.errors import AgentbookError
from agentbook.base.file_writing import FileKind, user_file
from agentbook.base.settings import Settings
from agentbook.book import Book
from agentbook.book import open as open_book
from agentbook.crashlab import Fault, HolderProcess
from agentbook.durable.calls.tool_call_types import ToolCall
from agentbook.durable.journal.check import CheckReport
from agentbook.durable.journal.records import ModelResponse, Record, ToolIntent, ToolResult
from agentbook.models import ModelReply, ModelRequest, ScriptedModel, ToolMessage
from agentbook.views.timeline.run_timeline import Timeline
from agentbook.views.words import plural

EFFECTS_VARIABLE = "AGENTBOOK_DEMO_EFFECTS"
"""The environment variable that names the effects file."""

RUN = "order-42"
REQUEST = "Refund order 42 and tell the customer."
_KILL_SECONDS = 30.0
_ANSWER_SECONDS = 60.0

Report = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class DemoEffect:
    """One entry in the effects file: the start of a model request or tool call.

    Attributes:
        key: The tool call's key, or for a model request the number of earlier replies.
    """

    kind: Literal["model", "tool"]
    name: str
    key: str

    @property
    def position(self) -> str:
        """The call's position in the timeline, such as ``2.1``."""
        if self.kind == "model":
            return f"{int(self.key) + 1}.0"
        *_, iteration, index = self.key.split(".")
        return f"{int(iteration) + 1}.{index}"


def note(kind: Literal["model", "tool"], name: str, key: str) -> None:
    """Append an entry to the effects file and fsync it."""
    line = json.dumps({"kind": kind, "name": name, "key": key})
    with Path(os.environ[EFFECTS_VARIABLE]).open("a", encoding="utf-8") as file:
        file.write(line + "\n")
        file.flush()
        os.fsync(file.fileno())


def effects(path: Path) -> Iterator[DemoEffect]:
    if path.exists():
        for line in path.read_text("utf-8").splitlines():
            yield DemoEffect(**json.loads(line))


@tool(replay="safe")
async def search_orders(customer: str, *, call: ToolCall) -> list[dict[str, object]]:
    """Find the orders of a customer."""
    note("tool", "search_orders", call.subject)
    return [{"order": 42, "items": 2, "cents": 5900}]


@tool(replay="unsafe")
async def refund(order: int, cents: int, *, call: ToolCall) -> dict[str, object]:
    """Refund an amount. Calling this twice pays twice."""
    note("tool", "refund", call.subject)
    return {"order": order, "refunded": cents}


@tool(replay="safe")
async def notify(customer: str, text: str, *, call: ToolCall) -> str:
    """Send the customer a message. The mailer deduplicates by idempotency key."""
    note("tool", "notify", call.subject)
    return "sent"


def _after_refund(request: ModelRequest) -> ToolCall:
    last = request.messages[-1]
    outcome_unknown = isinstance(last, ToolMessage) and last.interrupted is not None
    text = "We are checking your refund." if outcome_unknown else "Your refund of 59.00 is on its way."
    return ToolCall("notify", {"customer": "ada", "text": text})


def _answer(request: ModelRequest) -> str:
    outcome_unknown = any(isinstance(message, ToolMessage) and message.interrupted for message in request.messages)
    if outcome_unknown:
        return "The refund of order 42 may have gone through. I did not retry it, and I have notified the customer."
    return "Order 42 is refunded and the customer has been notified."


_script = ScriptedModel(
    [
        ToolCall("search_orders", {"customer": "ada"}),
        ToolCall("refund", {"order": 42, "cents": 5900}),
        _after_refund,
        _answer,
    ]
)


async def clerk(request: ModelRequest) -> ModelReply:
    """A scripted model that logs its requests to the effects file."""
    note("model", "clerk", str(request.replies))
    return await _script.respond(request)


agent = Agent(
    "billing",
    model=clerk,
    tools=[search_orders, refund, notify],
    instructions="You are a billing clerk. Refund what is due and tell the customer.",
)


@dataclass(frozen=True, slots=True)
class Guarantee:
    """A guarantee (`text`), whether it `held`, and the measurements that show it (`figures`)."""

    text: str
    held: bool
    figures: str


@dataclass(frozen=True, slots=True)
class Outcome:
    """The results of the demo."""

    answer: object
    timeline: Timeline
    effects: list[DemoEffect]
    guarantees: list[Guarantee]

    @property
    def held(self) -> bool:
        return all(guarantee.held for guarantee in self.guarantees)


def play(folder: Path, fault: Fault | None, settings: Settings, narrate: Report) -> Outcome:
    """Run the demo.

    Args:
        folder: The folder for the store and the effects file.
        fault: The point at which to kill the first process, or None to run without a crash.
        settings: The book's settings. `dir` is overridden.
        narrate: Called with each progress message.
    """
    ledger = folder / "effects.jsonl"
    os.environ[EFFECTS_VARIABLE] = str(ledger)
    settings = settings.replace(dir=folder / "store")
    narrate(f'A scripted agent is asked: "{REQUEST}"')
    with open_book(settings=settings) as book:
        with user_file(ledger, FileKind("an empty file")):
            pass  # the processes append to it
        at_crash = None
        if fault is not None:
            _run_until_killed(book, fault, settings, narrate)
            at_crash = book.get(RUN).journal()
            narrate("That process is dead. Another one resumes the run from its journal …")
        run = book.start(agent, REQUEST, run_id=RUN)
        answer = run.wait(timeout=_ANSWER_SECONDS)
        report = run.check()
        done = list(effects(ledger))
        guarantees = _check_guarantees(done, report, at_crash)
        return Outcome(answer, run.timeline, done, guarantees)


def _run_until_killed(book: Book, fault: Fault, settings: Settings, narrate: Report) -> None:
    with crashlab.holder(
        "agentbook.crashlab.demo:agent", settings=settings, fault=fault, start=RUN, input=REQUEST
    ) as child:
        at = fault.failpoint
        if fault.tool:
            at += f" of {fault.tool}"
        narrate(f"Its process ({child.pid}) will be killed at the failpoint {at} …")
        code = _wait_for_exit(child, book, at)
    if code != system.KILLED:
        raise AgentbookError(f"The demo failed: the first process exited with code {code} instead of being killed.")


def _wait_for_exit(child: HolderProcess, book: Book, at: str) -> int:
    end = time.monotonic() + _KILL_SECONDS
    while time.monotonic() < end:
        try:
            return child.wait(0.2)
        except subprocess.TimeoutExpired:
            if book.runs(status="completed"):
                break
    raise AgentbookError(f"The demo failed: the run never reached failpoint {at}, so no process was killed.")


def _check_guarantees(
    done: Sequence[DemoEffect], report: CheckReport, at_crash: list[Record] | None
) -> list[Guarantee]:
    refunds = sum(effect.name == "refund" for effect in done)
    once = Guarantee("the refund was started once", refunds == 1, plural(refunds, "start"))
    audited = f"{report.records} records, {len(report.violations)} violations"
    sound = Guarantee("the journal satisfies all invariants", bool(report), audited)
    if at_crash is None:
        return [once, sound]
    ended = any(record.kind == "commit" and record.action == "complete" for record in at_crash)
    killed = f"{_where(at_crash)}, with {plural(len(at_crash), 'record')} written"
    starts = Counter((effect.kind, effect.name, effect.key) for effect in done)
    finished = _finished(at_crash)
    repeated = [key for key in finished if starts[key] != 1]
    again = f"again: {repeated}" if repeated else "0 ran again"
    return [
        Guarantee("the process was killed in mid-run", not ended, killed),
        once,
        Guarantee("no finished model or tool call ran again", not repeated, f"{len(finished)} had finished, {again}"),
        sound,
    ]


def _where(records: Sequence[Record]) -> str:
    if not records:
        return "before the first record"
    last = records[-1]
    if last.kind == "commit":
        return f"after turn {last.iteration + 1}"
    return f"inside turn {last.iteration + 1}"


def _finished(records: Sequence[Record]) -> list[tuple[str, str, str]]:
    intents = {record.seq: record for record in records if isinstance(record, ToolIntent)}
    answered = [intents[record.intent] for record in records if isinstance(record, ToolResult)]
    replies = [record for record in records if isinstance(record, ModelResponse)]
    return [
        *(("tool", intent.name, intent.key) for intent in answered),
        *(("model", "clerk", str(number)) for number, _ in enumerate(replies)),
    ]
