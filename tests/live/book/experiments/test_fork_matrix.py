"""One run is forked at each of its calls with each kind of change, in every host. Effects are counted outside."""

from __future__ import annotations

import asyncio
import functools
import random
from collections import Counter

import pytest
from support import forked_shop as shop
from support.tiers import EXHAUSTIVE

import agentbook
from agentbook import ToolCall, workflow

pytestmark = pytest.mark.anyio

ANSWER = "refunded 900, mailed"
VALUES = {"find_order": {"status": "late", "cents": 500}, "refund": "refunded 1", "clerk": "phoned"}


def _pydantic(half):
    pytest.importorskip("pydantic_ai")
    return shop.pydantic_billing("Refund half." if half else "Refund.")


def _durable(run_id):
    from agentbook import Durable

    return [Durable(run_id)]


def _pydantic_in_workflow(half):
    agent = _pydantic(half)

    @workflow("support")
    async def support(run, prompt):
        return await run.agent("billing", agent, prompt)

    return support


async def _cell(book, run_id, half):
    async with book.run(run_id) as run:
        await run.complete(answer := await shop.settle(run, 2 if half else 1))
    return answer


async def _durable_by_id(_, run_id, half):
    return (await _pydantic(half).run("order 42", capabilities=_durable(run_id))).output


STARTED = {
    "agent": lambda half: shop.billing_with("Refund half." if half else "Refund."),
    "workflow": lambda half: shop.settling(2 if half else 1),
    "pydantic-ai": _pydantic,
    "pydantic-ai in a workflow": _pydantic_in_workflow,
}
STARTED["file"] = STARTED["agent"]
BLOCKS = {"cell": _cell, "Durable(id)": _durable_by_id}


class Host:
    def __init__(self, name, book, folder):
        self.name, self.book, self.folder = name, book, folder
        self.code = functools.cache(STARTED.get(name, bool))

    async def start(self):
        if self.name in BLOCKS:
            assert await BLOCKS[self.name](self.book, "original", False) == ANSWER
        else:
            assert await self.book.start(self.code(False), "order 42", run_id="original") == ANSWER
        self.run = self.book.get("original")
        self.source = agentbook.load(self.run.export(self.folder / "run.jsonl")) if self.name == "file" else self.run

    async def fork(self, *, half=False, approve=False, **change):
        """Run a fork to its end, deciding each approval. Return the fork, its answer and the approvals."""
        if self.name in BLOCKS:
            fork = self.book.fork(self.source, **change)
            working = asyncio.ensure_future(BLOCKS[self.name](self.book, fork.id, half))
        else:
            fork = self.book.fork(self.source, code=self.code(half), **change)
            working = asyncio.ensure_future(fork)
        asked = []
        while not (await asyncio.wait([working], timeout=0.02))[0]:
            for item in await asyncio.to_thread(fork.pending, 0):
                assert item.kind == "approval", item
                asked.append(item.tool)
                (fork.approve if approve else fork.deny)(item.subject)
        return fork, working.exception() or working.result(), asked


def _changes(calls):
    for call in calls:
        if call.kind == "input":
            continue
        yield call, {}
        yield call, {"half": True}
        yield call, {"half": True, "approve": True}
        yield call, {"half": True, "live": ["refund"], "pretend": {"mail": "not sent"}}
        yield call, {"value": VALUES.get(call.name, "edited")}
        if call.kind == "model":
            yield call, {"value": ToolCall("refund", {"order": 7, "cents": 1})}


@pytest.mark.sampled
@pytest.mark.filterwarnings("ignore:Fork .* (at its point|ended without|made no new)")
@pytest.mark.parametrize("name", [*STARTED, *BLOCKS])
async def test_a_fork_has_only_the_effects_that_the_user_allows(name, book, ledger, tmp_path):
    host = Host(name, book, tmp_path)
    await host.start()
    assert {"find", "reserve", "refund", "mail"} <= ledger().keys()
    calls, journal = host.run.calls(), host.run.journal()

    _, answer, asked = await host.fork()
    assert (answer, asked, ledger()) == (ANSWER, [], {})

    changes = list(_changes(calls))
    for point, change in changes if EXHAUSTIVE else random.Random(name).sample(changes, 2):
        fork, answer, asked = await host.fork(at=point, **change)
        happened, made, case = ledger(), fork.calls(), (point, change, answer)
        allowed = [*asked] if change.get("approve") else []
        allowed += ["refund"] * ("live" in change and "refund" in happened)
        assert {what: n for what, n in happened.items() if what not in shop.FREE} == Counter(allowed), case
        assert not {*asked} & {*change.get("live", ()), *change.get("pretend", ())}, case
        # Only a denied step, or a value of the wrong shape for the model, may fail a fork.
        assert not isinstance(answer, Exception) or (asked and not change.get("approve")), case
        earlier = [call for call in made[: calls.index(point)] if call.kind != "input" and not call.child]
        assert all(call.source == f"original#{call.position}" for call in earlier), case
        requests = [call for call in made if call.kind == "model" and call.source is None]
        assert len(requests) == happened.get("model", 0) + happened.get("clerk-model", 0), case
        at = next(call for call in made[calls.index(point) :] if call.kind != "question")
        assert at.source in (["edited"] if "value" in change else [None, "denial", "pretend"]), case
        assert fork.check(), case

    assert host.run.journal() == journal
    assert host.run.check()
