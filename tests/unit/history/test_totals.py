"""One total over a run and its sub-agents."""

from support.views_stories import Story

from agentbook.durable.journal.records import Answer, ModelResponse, Question, ToolIntent
from agentbook.history.run_history import History
from agentbook.history.totals import Totals

USAGE = {"input_tokens": 10, "output_tokens": 5, "cost": 0.5}


def history_of(story, seconds):
    """Return the history of a story whose records were written at these seconds."""
    times = (f"2026-01-01T00:00:{second:02}Z" for second in seconds)
    return History(record.model_copy(update={"at": at}) for record, at in zip(story.records, times, strict=True))


def reply(story, position, **fields):
    story.add(ModelResponse(position=position, model="m", request="d", response=None, ms=1, usage=USAGE, **fields))


def test_a_run_and_its_sub_agent_both_leave_out_the_gap_after_a_crash():
    lead = Story()
    lead.claim("kernel 1", "aaaa")
    reply(lead, 0)
    intent = lead.add(ToolIntent(position=1, name="ask", input=None, replay="safe", key="k", child="child"))
    lead.claim("kernel 2", "bbbb")
    lead.result(intent, ms=1000)
    child = Story("child", first=100)
    child.claim("kernel 1", "cccc")
    reply(child, 0)
    child.claim("kernel 2", "dddd")
    child.tool(1, "search")
    history = history_of(lead, [0, 1, 1, 50, 51])
    history.adopt(history.calls[1], history_of(child, [1, 8, 50, 50, 51]))
    assert history.totals == Totals(turns=1, requests=2, tools=2, tokens=30, cost=1.0, seconds=9, records=10)
    assert history.calls[1].ms == 8000


def test_a_wait_for_the_user_and_a_copied_reply_are_not_counted():
    story = Story()
    story.claim("kernel 1", "aaaa")
    reply(story, 0, source="original#1.0")
    story.add(Question(id="size", prompt="Which size?", schema=None))
    story.add(Answer(id="size", value="large"))
    story.commit("complete")
    totals = history_of(story, [0, 1, 2, 40, 41]).totals
    assert (totals.seconds, totals.tokens, totals.cost) == (3, None, None)
