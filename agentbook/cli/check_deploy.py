"""The ``check-deploy`` command, which prints the predictions of `reuse/deploy_check.py` for the open runs."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Collection
from typing import Annotated

import typer
from rich.console import Console
from rich.progress import track

from agentbook.agents.authoring.runnables import prepare
from agentbook.agents.worker.who_executes_a_run import KnownCode
from agentbook.base.errors import ConfigError, JournalError
from agentbook.book.runtime.loop_thread import call_on_user_loop
from agentbook.cli.backups import existing_book
from agentbook.cli.output import BAD_NEWS, AsJson, Folder, Url, as_json, say
from agentbook.cli.serve import agents_in
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.runs import storage
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.jetstream.client.connection import Connection
from agentbook.reuse.deploy_check import Prediction, predict
from agentbook.views.words import plural


def check_deploy(
    sources: Annotated[list[str], typer.Argument(metavar="MODULE…", help="The new code, as for `agentbook worker`.")],
    types: Annotated[str | None, typer.Option(help="Check only these comma-separated types.")] = None,
    folder: Folder = None,
    url: Url = None,
    json: AsJson = False,
) -> None:
    """Replay the open runs against new code. Exit 1 if a run would halt, or cannot be checked.

    Nothing is written, and no step, tool or model is called. Your code outside steps does run, as in any replay, and
    it continues past pending approvals as if they were granted.
    """
    known = KnownCode("")
    known.registered = agents_in(sources)
    wanted = [name.strip() for name in (types or "").split(",") if name.strip()]
    unknown = sorted(set(wanted) - known.registered.keys())
    if unknown:
        raise ConfigError(f"The code has no type {', '.join(unknown)}. It has: {', '.join(sorted(known.registered))}.")

    async def check() -> list[Prediction]:
        async with existing_book(folder, url) as (connection, _):
            return [prediction async for prediction in _predictions(connection, known, wanted)]

    found = sorted(call_on_user_loop(check), key=lambda prediction: (prediction.outlook, prediction.run))
    counts = Counter(prediction.outlook for prediction in found)
    if json:
        as_json(found)
    else:
        for prediction in found:
            if prediction.outlook != "continues":
                say(f"{prediction.outlook}: run {prediction.run} of {prediction.type}: {prediction.reason}")
        breakdown = "".join(f" · {name}: {count}" for name, count in counts.items())
        say(plural(len(found), "open run") + breakdown, "bold")
    if counts["halts"] or counts["unchecked"]:
        raise typer.Exit(BAD_NEWS)


async def _predictions(connection: Connection, known: KnownCode, types: Collection[str]) -> AsyncIterator[Prediction]:
    redactor = Redactor(connection.settings.secrets)
    slots = asyncio.Semaphore(connection.settings.concurrency)
    for task in known.registered.values():
        prepare(task, redactor)
    unreadable: dict[str, JournalError] = {}
    runs: list[RunSnapshot] = []
    async for snapshot in storage.every(connection, unreadable=unreadable):
        if snapshot.parent is not None or snapshot.shown.ended:
            continue
        if not types or snapshot.type in types:
            runs.append(snapshot)

    async def check(run: RunSnapshot) -> Prediction:
        async with slots:
            return await predict(connection, known, redactor, run)

    checks = [asyncio.create_task(check(run)) for run in runs]
    for checking in track(checks, "replaying", console=Console(stderr=True)):
        yield await checking
    for run, error in unreadable.items():
        yield Prediction(run, "", "unchecked", str(error))
