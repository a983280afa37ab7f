"""The panels of a run's calls: results, what the model read, displayed values and requests."""

import asyncio
import re
from io import BytesIO

import pandas as pd
import PIL.Image
import polars as pl
import pydantic_ai
import pytest
from pydantic import BaseModel
from pydantic_ai.models.test import TestModel as CallsEveryTool

from agentbook import Agent, Durable, Image, ModelReply, ScriptedModel, ToolCall, UsageError, tool, workflow
from agentbook.base.codec import encode
from agentbook.durable.calls.call_output import CallOutput
from agentbook.views import values

HOSTILE = "<script>alert(1)</script>"
SALES = pd.DataFrame({"region": ["west", HOSTILE], "revenue": [2755, 2410]})


class Markup:
    def _repr_html_(self):
        return HOSTILE

    def __repr__(self):
        return HOSTILE


def sales():
    ToolCall.show(PIL.Image.new("L", (2, 2)), Markup())
    return SALES


def panels(run, kind):
    return [{tab.name: tab.html for tab in row.panel.live()} for row in run.chat.rows if row.kind == kind]


def by_agent(book):
    answer = ModelReply(text="The west.", usage={"input_tokens": 412, "output_tokens": 19})
    model = ScriptedModel([ToolCall("sales", {}), answer])
    book.start(
        Agent("a", model=model, tools=[tool(replay="safe")(sales)], instructions=HOSTILE), "?", run_id="r"
    ).wait()


def by_pydantic_ai(book):
    agent = pydantic_ai.Agent(CallsEveryTool(custom_output_text="The west."), tools=[sales], instructions=HOSTILE)
    asyncio.run(agent.run("?", capabilities=[Durable("r", book=book)]))


def by_step(book):
    @workflow()
    async def report(run, _):
        return await run.step("sales", sales, replay="safe")

    book.start(report, None, run_id="r").wait()


@pytest.mark.parametrize("start", [by_agent, by_pydantic_ai, by_step])
def test_result_is_a_table_beside_what_was_shown_and_read(book, start):
    start(book)
    run = book.get("r")
    (call,) = panels(run, "call")
    assert re.findall("<td[^>]*>(.*?)</td>", call["result"])[:2] == ["west", "2755"]
    saved = run.chat._repr_mimebundle_()["text/html"]
    assert call["result"].count("<img") == saved.count("<img") == 1
    assert "<script" not in saved + str(call) + str(panels(run, "model"))
    # The workflow also answers with the table, and the next request of an `Agent` holds its rows.
    assert saved.count("2755</td>") == 1 + (start is not by_pydantic_ai)
    if start is not by_step:
        assert "revenue&quot;:2755" in call["read"]
        request = panels(run, "model")[1]["request"]
        assert re.findall('ab-role">([^<]+)', request) == ["sales", "instructions", "user", "assistant", "tool · new"]
        assert "<img" not in request
        assert "tokens" in run.chat.frame.summary


def test_fork_keeps_the_output_of_copied_calls_but_not_of_an_edited_one(book):
    def plot() -> int:
        CallOutput.current().write("drawn")
        ToolCall.show(PIL.Image.new("L", (2, 2)), "y" * 300_000)
        return 1

    @workflow()
    async def report(run, _):
        return [await run.step(name, plot, replay="safe") for name in ("first", "second")]

    model = ScriptedModel([ToolCall("plot", {}), ToolCall("plot", {}), "Done."])
    agent = Agent("a", model=model, tools=[tool(replay="safe")(plot)])
    for code, copied, edited, size in [(report, "first", "second", "2 steps"), (agent, "1.1", "2.1", "3 turns")]:
        run = book.start(code, "?")
        run.wait()
        assert run.timeline.totals.startswith(size)
        fork = run.fork(at=edited, value=2)
        fork.wait()
        assert fork.calls().find(copied).end.printed == "drawn"
        assert fork.calls().find(copied).end.shown == run.calls().find(copied).end.shown
        assert fork.calls().find(edited).end.shown == []


def test_failed_tool_keeps_its_output_within_the_limits(book):
    @tool(replay="safe")
    def noisy() -> str:
        ToolCall.show("x" * 9_000_000, "y" * 300_000, *range(25))
        raise ValueError("no")

    run = book.start(Agent("a", model=ScriptedModel([ToolCall("noisy", {}), "Oh."]), tools=[noisy]), "?")
    run.wait()
    assert run.calls().find("noisy").end.shown[:-1] == ["y" * 300_000, *range(19)]
    assert re.findall(r"line \d+, in (\w+)", panels(run, "call")[0]["result"]) == ["noisy"]
    assert "Traceback" not in run.chat._repr_mimebundle_()["text/html"]


def test_table_in_pydantic_ai_metadata_is_shown_to_the_user_only(book):
    def report():
        return pydantic_ai.ToolReturn("Shown.", metadata=SALES)

    agent = pydantic_ai.Agent(CallsEveryTool(), tools=[report])
    asyncio.run(agent.run("?", capabilities=[Durable("r", book=book)]))
    (call,) = panels(book.get("r"), "call")
    assert ("2755" in call["result"], "2755" in call["read"]) == (True, False)


def test_input_bytes_are_an_image_or_are_refused(book):
    agent = Agent("a", model=lambda request: type(request.messages[0].content[1]).__name__)
    PIL.Image.new("L", (2, 2)).save(photo := BytesIO(), "jpeg")
    run = book.start(agent, ["Where?", photo.getvalue()])
    assert run.wait() == "Image"
    assert "data:image/jpeg" in run.chat.entries[0].attachments
    with pytest.raises(UsageError):
        book.start(agent, ["Where?", bytes(1000)])


@pytest.mark.parametrize(
    ("value", "rows"),
    [
        (pl.DataFrame({"n": range(1000)}), 20), (pd.Series([1, 2], index=["a", "b"]), 2), (pl.Series([1]), 1),
        ([{"n": 1}, {"n": 2}], 2), ({"sales": SALES, "note": "x"}, 2), (pd.Series(range(50)), 20),
    ],
)  # fmt: skip
def test_tables_are_bounded(value, rows):
    assert values.render(encode(value), values.SAVED).count("<tr>") == 1 + rows


@pytest.mark.parametrize(
    "url", ["https://example.org/a.png", "data:image/svg+xml;base64,PHN2Zy8+", 'data:image/png;"><b>']
)
def test_only_embedded_raster_images_are_shown(url):
    assert re.findall(r"<(\w+)", values.render(encode(Image(url=url)), values.LIVE)) == ["div"]


class Refund(BaseModel):
    cents: int
    reason: str = "damaged"


@pytest.mark.parametrize(
    "reply", [ToolCall("final_answer", {"cents": 5}), '{"cents": 5}', '```json\n{"cents": 5}\n```']
)
def test_a_typed_answer_is_shown_once_as_fields(book, reply):
    run = book.start(Agent("a", model=ScriptedModel([reply]), output=Refund), "?")
    run.wait()
    (answer,) = [entry for entry in run.chat.entries if entry.kind == "agent"]
    assert answer.text == "cents: 5\nreason: damaged"
    assert re.findall("<dt>(.*?)</dt>", answer.fields) == ["cents", "reason"]
