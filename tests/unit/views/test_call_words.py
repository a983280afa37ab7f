"""All views take the words for a call from `call_words.describe`."""

from __future__ import annotations

import pytest
from support.views_stories import Story

from agentbook.durable.journal.records import ToolIntent
from agentbook.history.run_history import History
from agentbook.views.call_list import CallList
from agentbook.views.chat import display, transcript
from agentbook.views.graph.run_graph import of_run
from agentbook.views.timeline import run_timeline, slider


def retried_turn() -> Story:
    """The first attempt makes an unsafe and a pretended call. The second reuses a result, and has a failing call."""
    story = Story()
    story.claim("kernel 1", "aaaa")
    charge = story.tool(0, "charge", "unsafe")
    story.result(story.add(ToolIntent(position=1, name="mail", input=None, replay="safe", key="k", source="pretend")))
    story.commit("fail", error={"type": "TimeoutError", "message": "too slow"}, retriable=True)
    story.turn(0, 2).claim("kernel 1", "bbbb")
    story.reused(0, charge)
    story.error(story.intent(1, "query"), "Boom", "no")
    return story


@pytest.mark.parametrize("text", ["unsafe", "✎ supplied", "pretended", "reused from attempt 1", "✕ failed"])
def test_every_view_shows_the_status_and_the_marks_of_a_call(text: str) -> None:
    records = retried_turn().records
    chat = transcript.build(records)
    timeline = run_timeline.build(records)
    graph = of_run(timeline)
    views = {
        "live chat": str(display.snapshot(chat, ())),
        "chat as text": str(chat),
        "live timeline": str(slider.present(timeline)),
        "timeline as text": str(timeline),
        "run.calls()": repr(CallList("order-42", History(records).calls)),
        "Mermaid": graph.to_mermaid(),
        "Graphviz": graph.to_dot(),
        "graph as text": str(graph),
    }
    assert [name for name, shown in views.items() if text not in shown] == []
