"""Starts runs of `support/agents/fleet.py`, and reads what the engines and holders have done for them."""

import json
import os
import subprocess
import sys
from dataclasses import asdict
from typing import NamedTuple

from agentbook.book.run import snapshot_of
from agentbook.book.runtime.definitions import first_snapshot
from agentbook.durable.journal.records import Claim
from agentbook.durable.runs.events import decode
from agentbook.jetstream.client.streams import HISTORY, TASKS, TIMERS
from support.agents import fleet
from support.processes import ROOT


def start(book, name, run="r", **more):
    what = {**fleet.KINDS, **fleet.WAITS, **fleet.TIMED}[name]
    book.core.service.call(book._starter.create, first_snapshot(what, run, "go", book=book.core.id, **more))
    return book.get(run)


def count(book, stream, *tokens):
    return book.core.service.call(book.core.connection.count, stream, book.core.connection.names.subject(*tokens))


def events(book, run):
    async def read():
        names = book.core.connection.names
        return [decode(stored.data).type async for stored in book.core.connection.read(HISTORY, names.history(run))]

    return book.core.service.call(read)


def claims(run, iteration):
    return [record for record in run.journal() if isinstance(record, Claim) and record.iteration == iteration]


class Standing(NamedTuple):
    """What an engine has done for a run, and what it has not.

    Attributes:
        timers: how many are armed.
        fired: how many have fired and are not acknowledged.
        sent: whether the task of the newest dispatch is there.
        told: whether the end is published.
    """

    status: str
    timers: int
    fired: int
    sent: bool
    told: bool


def standing(book, run):
    snapshot = snapshot_of(run)
    task = book.core.connection.names.task(snapshot.type, run.id, snapshot.step_name, snapshot.step.dispatch)
    return Standing(
        snapshot.status,
        count(book, TIMERS, "timer", ">"),
        count(book, TIMERS, "wake", ">"),
        book.core.service.call(book.core.connection.last, TASKS, task) is not None,
        "run.completed" in events(book, run.id),
    )


def at_rest(book):
    """Nothing of any run is on its way: no task, no timer, no event that an engine has still to settle."""
    names = book.core.connection.names
    asked = f"CONSUMER.INFO.{names.stream(HISTORY)}.{names.stream('engine')}"
    engines = book.core.service.call(book.core.connection.api.call, asked)
    left = [count(book, TASKS, "task", ">"), count(book, TIMERS, "wake", ">"), count(book, TIMERS, "timer", ">")]
    return [*left, engines["num_pending"], engines["num_ack_pending"]] == [0] * 5


def attacher(settings, fault=None):
    """A process that attaches when it is told to, and to which the fault happens then."""
    given = settings.model_dump_json()
    return subprocess.Popen(
        [sys.executable, "-m", "support.agents.attacher", "r", given, json.dumps(fault and asdict(fault))],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": f"{ROOT}:{ROOT / 'tests'}"},
    )
