"""Parallel steps, a caught error and a saga that rolls back. The ledger counts each execution and each result."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path

import agentbook
from agentbook import WorkflowContext, workflow
from support.agents.ledger import Ledger, note


class NoRoom(Exception):
    """Raised by the steps that always fail."""


async def work(key: str) -> str:
    name = key.partition(".")[2]
    note("ran", name, key)
    if name in ("upgrade", "hotel"):
        raise NoRoom(name)
    return key


async def cancel(key: str) -> None:
    note("compensated", key.partition(".")[2], key)


@workflow("trip")
async def trip(run: WorkflowContext, _: object) -> str:
    """Book a trip, in vain."""

    async def look_up(*_: object) -> object:
        key = f"{run.id}.insure"
        has_run = Ledger(Path(os.environ["LEDGER"])).starts()["insure", key]
        note("reconciled", "insure", key)
        return agentbook.happened(key) if has_run else agentbook.did_not_happen

    async def step(name: str, make=run.step, **options: object) -> None:
        key = f"{run.id}.{name}"
        try:
            await make(name, work, key, **options)
        except NoRoom:
            note("received", name, key)
            raise
        note("received", name, key)

    await asyncio.gather(step("quote", replay="safe"), step("deposit"), step("insure", reconcile=look_up))
    with suppress(NoRoom):
        await step("upgrade", replay="safe")
    with suppress(agentbook.SagaAborted):
        async with run.saga("booking") as saga:
            for name in ("flight", "car", "hotel"):
                await step(name, saga.do, undo=cancel)
    return "rolled back"
