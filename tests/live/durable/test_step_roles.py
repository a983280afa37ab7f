"""A step with a role counts as a model request or a tool call in every view."""

import threading
from types import SimpleNamespace

import pytest
from deadlines import DEADLINE
from processes import wait_until

import agentbook
from agentbook import ConfigError, Task, model_step, tool_step, workflow

pytestmark = [pytest.mark.anyio]


def ask(prompt):
    return {"text": f"About {prompt}.", "usage": {"prompt_tokens": 90, "completion_tokens": 10, "cost": 0.25}}


def test_every_view_and_an_export_show_such_steps_as_calls(book, tmp_path):
    go = threading.Event()

    @workflow()
    async def own(run, _):
        await run.parallel(Task("a", model_step(ask, "small"), "tea", replay="safe"))
        await run.step("b", tool_step(lambda: go.wait(DEADLINE), "look", {"at": 1}), replay="safe")
        await run.step("c", tool_step(lambda: "x" * 300_000, "pay", {"order": 42}))
        await run.step("d", model_step(ask, "large"), "milk", replay="safe")

    run = book.start(own, None)
    wait_until(lambda: run.timeline.head.headline == "running look")
    go.set()
    run.wait()
    assert run.result().usage == {"prompt_tokens": 180, "completion_tokens": 20, "cost": 0.5}
    for each in (run, agentbook.load(run.export(tmp_path / "run.jsonl"))):
        assert [row.label for row in each.timeline.rows()] == ["model", "look(1)", "pay(42)", "model"]
        assert [entry.text or entry.result[:4] for entry in each.chat.entries] == [
            "About tea.", "true", "xxxx", "About milk.",
        ]  # fmt: skip
        assert [(row.name, row.cost) for row in each.costs().by_turn] == [("a", 0.25), ("d", 0.25)]
        assert not each.check().violations


async def test_adding_a_role_does_not_change_the_identity_of_a_step(book):
    paid = []
    for pay in (paid.append, tool_step(paid.append, "pay")):
        async with book.run("r") as run:
            await run.step("pay", pay, 42)
    assert paid == [42]


async def test_a_reply_is_kept_although_its_usage_cannot_be_read(book, caplog):
    async with book.run("r") as run:
        with pytest.raises(ConfigError, match="replay='safe'"):
            await run.step("a", model_step(ask, "small"), "tea")
        await run.step("a", model_step(ask, "small", usage=lambda reply: reply.tokens), "tea", replay="safe")
        await run.step("b", model_step(ask, "small", usage=lambda _: SimpleNamespace(cost=2)), "tea", replay="safe")
    total = book.get("r").costs().total
    assert (total.requests, total.cost) == (2, 2)
    assert "`usage`" in caplog.text
