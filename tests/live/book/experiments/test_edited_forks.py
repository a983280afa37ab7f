"""The card's "Edit and fork" edits what the card shows (docs/how-to/fork-a-run.md)."""

from __future__ import annotations

import pandas as pd
import PIL.Image
import pydantic_ai
import pytest
from pydantic_ai.models.test import TestModel
from support.deadlines import DEADLINE

from agentbook import Agent, ScriptedModel, ToolCall, tool, workflow
from agentbook.base.errors import UsageError
from agentbook.live_views.fork_actions import edit_or_fork


def sales():
    return pd.DataFrame({"region": ["west", "north"], "revenue": [2755.0, 2410.0]})


def chart():
    return {"region": "west", "chart": PIL.Image.new("RGB", (2, 2))}


def analyst(function):
    model = ScriptedModel([ToolCall(function.__name__, {}), lambda request: request.system])
    return Agent("analyst", model=model, tools=[tool(read_only=True)(function)], instructions="Be brief.")


def finished(book, code):
    book.register(code)
    run = book.start(code, "Who leads?")
    run.wait(DEADLINE)
    return run


def send(run, kind, position, **fields):
    return run.book.core.service.call(
        edit_or_fork, run, {"type": kind, "position": position, "request": "one", **fields}
    )


def edited(run, position, old, new, **fields):
    field = send(run, "edit", position, **fields)["field"]
    text = field["text"].replace(old, new)
    assert "base64" not in text
    fork = run.book.get(send(run, "fork", position, value=text, **fields)["run"])
    fork.wait(DEADLINE)
    return fork


@pytest.mark.parametrize("function", [sales, chart])
def test_the_model_reads_the_same_result_with_the_edited_word(book, function):
    run = finished(book, analyst(function))
    fork = edited(run, "1.1", "west", "south")
    before, after = (repr(each.calls()["2.0"].request.messages[-1].output) for each in (run, fork))
    assert after == before.replace("west", "south") != before


def test_edited_instructions_apply_to_the_fork_and_to_its_forks(book):
    run = finished(book, analyst(sales))
    fork = edited(run, "1.0", "brief", "kind", tab="request")
    assert fork.wait() == edited(fork, "1.1", "west", "south").wait() == "Be kind."
    assert edited(run, "2.0", "brief", "done", tab="response", request="two").wait() == "Be done."


def test_an_adapter_offers_its_results_but_not_its_instructions(book):
    def leader() -> str:
        return "west"

    run = finished(book, pydantic_ai.Agent(TestModel(), name="foreign", tools=[leader]))
    assert "south" in edited(run, "1.1", "west", "south").wait()
    assert "builds this request" in send(run, "edit", "1.0", tab="request")["refusal"]


def test_a_table_that_code_receives_is_not_replaced_by_text(book):
    @workflow()
    async def report(run, _):
        return len(await run.step("sales", sales, replay="safe"))

    run = finished(book, report)
    assert "field" not in send(run, "edit", "sales")
    with pytest.raises(UsageError, match="Python object"):
        send(run, "fork", "sales", value="[]")
