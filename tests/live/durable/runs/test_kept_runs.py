"""Neither the retention nor `prune` deletes a notebook's run, or one with an unresolved outcome."""

import sys
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pydantic_ai
import pytest
from pydantic_ai.models.test import TestModel
from support.deadlines import DEADLINE
from support.processes import wait_until

from agentbook import Agent, Durable, ScriptedModel, ToolCall, tool, workflow
from agentbook.durable.runs import retention, storage

pytestmark = pytest.mark.rule("nothing-is-deleted-unasked")

GREETER = Agent("greeter", model=ScriptedModel(["Hello."]))


def stored(book):
    async def snapshots():
        return [run async for run in storage.every(book.core.connection) if run.parent is None]

    return {run.run: run for run in book.core.service.call(snapshots) if run.status != "purged"}


def left_after_a_year(book):
    """Let the retention act as it would in a year, and return the ids of the remaining runs."""
    wait_until(lambda: all(run.ended for run in stored(book).values()))
    in_a_year = datetime.now(UTC) + timedelta(days=365)
    for _ in range(2):  # the first pass may only update a snapshot
        book.core.service.call(book.core.engine.repair.look, in_a_year)
    assert book.prune(0) == []
    return set(stored(book))


def prune_notebooks(book):
    return set(book.core.call(retention.prune, timedelta(0), notebooks=True))


def times_out():
    raise TimeoutError("The bank did not respond.")


def lacks_receipt():
    reply = {"status": "paid"}
    return reply["receipt"]


def billing(bank, **options):
    @tool(replay="unsafe", **options)
    def refund(order: int) -> str:
        """Pay money back."""
        return bank()

    return Agent("billing", model=ScriptedModel([ToolCall("refund", {"order": 7}), "Sorry."]), tools=[refund])


def lose_refund(book, route, bank):
    """End the run ``r``, in which a refund calls `bank`."""

    def refund():
        return bank()

    @workflow("flow")
    async def flow(run, _):
        if route == "sub-agent":
            await run.agent("ask", billing(bank), "Go.")
        elif route == "step":
            with suppress(Exception):
                await run.step("refund", refund, on_unknown="raise")

    if route in ("cancel", "fail"):
        run = book.start(billing(bank, on_unknown="halt"), "Go.", run_id="r")
        run.pending(DEADLINE)
        getattr(run, route)()
    elif route in ("agent", "key"):
        book.start(billing(bank, once="refund:{order}" if route == "key" else None), "Go.", run_id="r").wait()
    else:
        book.start(flow, run_id="r").wait()
    return book.get("r")


UNKNOWN = [(route, times_out) for route in ("agent", "sub-agent", "step", "cancel", "fail")]
IN_DOUBT = [(route, lacks_receipt) for route in ("agent", "sub-agent", "step", "key")]


@pytest.mark.parametrize(("route", "bank"), UNKNOWN + IN_DOUBT)
def test_a_run_is_kept_until_its_call_is_resolved(book, route, bank):
    book.start(GREETER, "Hi.").wait()
    run = lose_refund(book, route, bank)

    assert left_after_a_year(book) == {"r"}
    assert prune_notebooks(book) == set()

    refund = next(call for call in run.calls() if call.name == "refund")
    run.resolve(refund.position, did_not_happen=True)
    assert left_after_a_year(book) == set()


def test_a_run_with_an_unresolved_call_is_purged_by_its_id(book):
    lose_refund(book, "agent", times_out)
    book.purge("r")
    assert not book.pending()


def test_an_unknown_outcome_is_kept_without_its_mark(book):
    lose_refund(book, "agent", times_out)
    wait_until(lambda: book.core.service.call(book.core.engine.repair._is_end_published, stored(book)["r"]))
    book.core.call(storage.amend, "r", lambda run: run.model_copy(update={"unknown_steps": False}))
    assert not stored(book)["r"].unknown_steps
    assert left_after_a_year(book) == {"r"}


@pytest.mark.anyio
async def test_a_deferred_call_keeps_its_run_until_its_key_is_resolved(book):
    agent = pydantic_ai.Agent(TestModel(), name="shop", output_type=[str, pydantic_ai.DeferredToolRequests])

    @agent.tool_plain(metadata={"agentbook": {"replay": "unsafe", "once": "refund:{order}"}})
    def refund(order: int) -> str:
        raise pydantic_ai.CallDeferred

    await agent.run("Go.", capabilities=[Durable("r", book=book)])
    book.get("r").cancel()
    assert [effect.state for effect in book.effects()] == ["unknown"]
    assert left_after_a_year(book) == {"r"}

    book.resolve_key("refund:0", value="paid")
    assert left_after_a_year(book) == set()


def test_the_parent_and_the_siblings_of_a_pending_run_are_kept(book):
    @workflow("family")
    async def family(run, _):
        await (await book.astart(billing(times_out), "Go.", run_id="child"))
        await (await book.astart(GREETER, "Hi.", run_id="sibling"))

    book.start(family, run_id="parent").wait()
    assert left_after_a_year(book) == {"parent", "child", "sibling"}

    book.get("child").resolve("1.1", value="paid")
    assert left_after_a_year(book) == set()


def test_the_cells_and_batches_of_a_script_are_kept_with_their_children_and_forks(book):
    @tool(replay="safe")
    async def delegate() -> str:
        """Ask another agent."""
        return await (await book.astart(GREETER, "Hi.", run_id="child"))

    agent = Agent("boss", model=ScriptedModel([ToolCall("delegate", {}), "Done."]), tools=[delegate])
    book.start(agent, "Go.", cell="parent").wait()
    book.start(GREETER, "Hi.", cell="ask").wait()
    book.start(GREETER, "Hello.", cell="ask").wait()
    book.get("ask").fork("forked", at="1.0", code=GREETER).wait()
    book.map(GREETER, ["a", "b"], name="rows")
    kept = set(stored(book))
    book.start(GREETER, "Hi.", run_id="ordinary").wait()

    assert len(kept) == 7
    assert left_after_a_year(book) == kept
    assert prune_notebooks(book) == kept


@pytest.mark.anyio
async def test_every_run_of_a_marimo_notebook_is_kept(new_book, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "marimo", SimpleNamespace(app_meta=lambda: SimpleNamespace(mode="script")))
        book = new_book()
    await book.start(GREETER, "Hi.", run_id="started")
    await book.once("event", lambda: "handled")
    async with book.run("block") as block:
        await block.complete(None)

    assert left_after_a_year(book) == {"started", "once-event", "block"}
    assert len(prune_notebooks(book)) == 3
