"""`why_stuck`: why a run is not advancing, and which command continues it.

`agentbook doctor`, the notices of a waiting script and `resume_all` only select and present its reasons.
"""

from __future__ import annotations

import shlex
from dataclasses import dataclass, replace
from typing import Literal

from agentbook.agents.worker.who_executes_a_run import ask_owner
from agentbook.book.reading.interventions import for_user
from agentbook.book.reading.outcome import summary
from agentbook.durable.journal.records import Commit, FailedRequest, Record, Timer
from agentbook.durable.runs import storage
from agentbook.durable.runs.children import children_in
from agentbook.durable.runs.drivers import Driver, needs_caller, open_agents
from agentbook.durable.runs.liveness import Holder, Stalled, ask_holder, holding_of, missing_version, open_claim
from agentbook.durable.runs.pending import waiting_in
from agentbook.durable.runs.pending_items import Waiting
from agentbook.durable.runs.snapshots import AGENT_STEP, RunSnapshot
from agentbook.durable.runs.timers import now_of
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.streams import TASKS
from agentbook.views.untrusted_text import sentence
from agentbook.views.words import FOR_CALLER, instant, still_waits, waiting

ReasonKind = Literal[
    "pending",  # an item of `Book.pending`
    "wait",  # for a timer, a message or a resume
    "no_caller",  # only its cell or script can continue it
    "no_worker",
    "no_version",
    "lost_worker",
    "stalled",
    "model_retry",
    "held",  # a live process is executing it
]

_MEANWHILE = "No process is needed until then. You can stop this one with Ctrl-C and start it again later."
_START_WORKER = "agentbook worker FILE"


@dataclass(frozen=True, slots=True)
class Reason:
    """One reason why a run has not ended yet.

    Attributes:
        text: continues "run 42 …". It may contain untrusted text.
        command: the shell command that continues the run, with placeholders in capitals; "" if there is none.
        subject: tells reasons of one kind apart: the pending item's subject, the wait, the model or the holder.
        item: for ``pending``, the item.
        is_interrupted: True if no live process is going to continue the run, although it needs no decision.
    """

    kind: ReasonKind
    text: str
    command: str = ""
    subject: str = ""
    item: Waiting | None = None
    is_interrupted: bool = False


async def why_stuck(connection: Connection, run: RunSnapshot, *, positions: bool = False) -> list[Reason]:
    """Return the reasons for an unfinished run, pending items first. There are none while a worker is taking it.

    Args:
        positions: name calls by position instead of key, at the cost of reading the whole journal.
    """
    items = [item async for item in waiting_in(connection, run)]
    if positions:
        items = await for_user(connection, items)
    reasons = [_pending(item) for item in items]
    if run.suspended or any(item.kind == "unreadable" for item in items):
        return reasons
    other = None
    if run.step.status == "running":
        other = await _while_running(connection, run)
    elif not items:
        other = await _at_rest(connection, run)
    return reasons if other is None else [*reasons, other]


async def is_at_restart_limit(connection: Connection, run: RunSnapshot) -> bool:
    """Return whether a run, or a sub-agent that it waits for, has halted because its workers kept crashing."""
    if run.status != "halted":
        return False
    last = await storage.last_record(connection, run.run, run.step_name)
    if isinstance(last, Commit) and last.reason == "restart_limit":
        return True
    return any([await is_at_restart_limit(connection, child) for child in await open_agents(connection, run)])


def _pending(item: Waiting) -> Reason:
    text = f"needs your input: {summary(item, 200)}"
    if item.until:
        text += f" {still_waits(item.until)}"
    return Reason("pending", text, item.command, item.subject, item)


async def _at_rest(connection: Connection, run: RunSnapshot) -> Reason | None:
    if run.is_block:
        return await _without_caller(connection, run)
    step = run.step
    subject = waiting(step, Driver.idle_text) or Driver.idle_text
    text = f"is waiting {subject}"
    if step.failure is not None:
        text += " after " + sentence(f"{step.failure.type}: {step.failure.message}", 200).removesuffix(".")
    if step.wait is None or step.status == "halted":
        return Reason("wait", f"{text}.", _command("resume", run), subject, is_interrupted=True)
    if step.wait.questions:
        return None  # they have just been answered
    if step.wait.modes:
        option = "" if "steer" in step.wait.modes else " --follow-up"
        return Reason("wait", f"{text}.", f"{_command('control steer', run)} TEXT{option}", subject)
    return Reason("wait", f"{text}. {_MEANWHILE}", subject=subject)


async def _while_running(connection: Connection, run: RunSnapshot) -> Reason | None:
    holder = await ask_holder(connection, run.run, run.step_name)
    if isinstance(holder, Stalled):
        lease = f"it will be taken over after {connection.settings.ack_wait:g} s"
        advice = "Wake or stop that process" if run.is_block else f"Wake that process, or {lease}"
        return Reason("stalled", f"is held by an unresponsive process. {advice}.")
    if holder is not None:
        return await _with_holder(connection, run, holder)
    if run.is_block:
        return await _without_caller(connection, run)
    return await _without_holder(connection, run)


async def _with_holder(connection: Connection, run: RunSnapshot, holder: Holder) -> Reason:
    match await _newest_record(connection, run.run, run.step_name):
        case FailedRequest() as failed if failed.again is not None:
            advice = "Is the model reachable? You can press Ctrl-C, fix the problem and restart: the run resumes."
            text = f"is retrying its model: {sentence(failed.error.message, 300)} {advice}"
            return Reason("model_retry", text, subject=failed.model)
        case Timer() as timer if run.is_block and timer.wake_at > now_of(connection):
            # Only a block sleeps in place. In other runs, this timer is the timeout of a call in flight.
            return Reason("wait", f"is waiting until {instant(timer.wake_at)}. {_MEANWHILE}", subject=timer.wake_at)
        case _:
            force = f"To take the run over now, use book.attach({run.run!r}, force=True)"
            return Reason("held", f"is held by {holder.worker}. Waiting for its result. {force}", subject=holder.worker)


async def _without_caller(connection: Connection, run: RunSnapshot) -> Reason:
    return Reason("no_caller", f"is waiting {FOR_CALLER}.", is_interrupted=await needs_caller(connection, run))


async def _without_holder(connection: Connection, run: RunSnapshot) -> Reason | None:
    missing = await _missing_worker(connection, run)
    # `holding_of` takes time, and without a worker or a claim there is no holder that could have died.
    is_queued = missing is not None and await open_claim(connection, run) is None
    holding = "dispatched" if is_queued else await holding_of(connection, run)
    if holding == "held":
        return None  # its holder has reconnected
    if missing is not None:
        return replace(missing, is_interrupted=holding == "abandoned" or await ask_owner(connection, run) == "gone")
    if holding != "abandoned":
        return None
    text = f"lost its worker, and will be recovered within {connection.settings.ack_wait:g} s, or when you resume it."
    return Reason("lost_worker", text, _command("resume", run), is_interrupted=True)


async def _missing_worker(connection: Connection, run: RunSnapshot) -> Reason | None:
    version = await missing_version(connection, run)
    if version:
        return Reason("no_version", f"is waiting {version}.", _START_WORKER, version)
    if await connection.fetching(TASKS, f"w-{run.type}"):
        return None
    if run.by_name:
        return Reason(
            "no_worker", f"needs a remote worker that polls for {run.type}. Start one, and `agentbook serve`."
        )
    return Reason("no_worker", f"needs its script, or an available worker for {run.type}.", _START_WORKER)


async def _newest_record(connection: Connection, run: str, step: str) -> Record | None:
    """Return a run's last record, or that of the sub-agent which it has just started."""
    record = await storage.last_record(connection, run, step)
    children = children_in([record]) if record else []
    if children:
        return await _newest_record(connection, children[0], AGENT_STEP) or record
    return record


def _command(command: str, run: RunSnapshot) -> str:
    return f"agentbook {command} {shlex.quote(run.run)}"
