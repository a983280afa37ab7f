"""Finished work takes single lines, and routine calls a counted one. What teaches replay stays in sight."""

from __future__ import annotations

import re
from dataclasses import replace

import pandas as pd
import pytest
from bs4 import BeautifulSoup
from support.views_stories import Story

from agentbook import Image
from agentbook.base import codec
from agentbook.base.ids import OPENING
from agentbook.durable.journal.records import InputPlaced, Wait
from agentbook.views.chat import display
from agentbook.views.chat.exchanges import exchange_of, frame_below_cell, inactive_state
from agentbook.views.chat.transcript import build
from agentbook.views.run_facts import RunFacts
from agentbook.views.timeline import run_timeline

QUESTION = "Which month is the wettest?"
FACTS = RunFacts(agent="analyst", input=QUESTION, title=QUESTION)
PICTURE = codec.encode(Image(url="data:image/png;base64,iVBORw0KGgo="))
TABLE = codec.encode(pd.DataFrame({"month": ["November"], "mm": [160.6]}))
CODE = {"code": "import numpy\nmonthly = rain.mean()\nprint(monthly)"}


def turn(story, iteration, text=None):
    story.turn(iteration).claim("kernel 1", f"{iteration:04x}")
    story.model(0, response={"text": text, "tool_calls": []})


def worked(turns, odd=lambda story: story.tool(1, "query"), remark=None):
    """A tool call in each turn. That of the fifth turn is `odd`."""
    story = Story()
    for iteration in range(turns):
        turn(story, iteration, remark)
        if iteration == 4:
            odd(story)
        else:
            story.tool(1, "query")
        story.commit()
    return story


def answered(story, text="November."):
    turn(story, story.iteration + 1, text)
    story.commit(wait=Wait(modes=["follow_up"]))
    return story


def page_of(chat):
    return BeautifulSoup(display.render_html(chat), "html.parser")


def in_sight(chat):
    """The lines that a reader sees without a click."""
    page = page_of(chat)
    for hidden in page.select("details > :not(summary), .ab-spoken, .ab-hides-calls > .ab-inside"):
        hidden.extract()
    for picture in page.select("img"):
        picture.replace_with("(figure)")
    lines = (" ".join(entry.get_text(" ").split()) for entry in page.select(".ab-entry"))
    return [re.sub(r" \d+ ms$", "", line) for line in lines]


def test_routine_calls_fold_into_a_counted_line_once_the_answer_is_there():
    story = worked(8, remark="Let me look.")
    assert len(in_sight(build(story.records, FACTS))) == 25

    chat = build(answered(story).records, FACTS)

    assert in_sight(chat) == [QUESTION, "17 calls 1.0 to 9.0 · model ×9, query ×8", "November."]
    assert [label.text for label in page_of(chat).select(".ab-counted .ab-position")][-3:] == ["8.0", "8.1", "9.0"]


def crashed(story):
    story.tool(1, "query")
    story.claim("kernel 2", "beef")


@pytest.mark.parametrize(
    ("odd", "line"),
    [
        (lambda story: story.tool(1, "pay", "unsafe"), '5.1 pay() → "ok" unsafe'),
        (lambda story: story.error(story.intent(1, "query"), "Boom", "no"), "5.1 query() ✕ failed Boom: no"),
        (crashed, '5.1 query() → "ok" ↺ from the journal'),
    ],
    ids=["unsafe", "failed", "replayed"],
)
def test_a_notable_call_stays_in_sight_between_counted_lines(odd, line):
    lines = in_sight(build(answered(worked(10, odd)).records, FACTS))

    assert any(shown.endswith(line) for shown in lines[2:-2]), lines
    assert " calls 1.0 to " in lines[1]
    assert " to 11.0 " in lines[-2]


def plot(story):
    story.result(story.intent(1, "plot"), PICTURE)


def test_figures_stay_below_their_answer_when_a_later_steer_is_answered():
    story = answered(worked(6, plot))
    story.turn(7).claim("kernel 1", "cafe")
    story.placed(0, "steer", "And the driest?")
    lines = in_sight(build(answered(story, "July.").records, FACTS))
    assert lines[lines.index("November.") + 1] == "(figure) 5.1 plot"


def test_the_figures_of_a_finished_exchange_follow_its_answer_and_name_their_call():
    story = worked(6, plot)
    assert next(line for line in in_sight(build(story.records, FACTS)) if "(figure)" in line).startswith("5.1 plot")

    answered(story)
    story.turn(7).claim("kernel 1", "cafe")
    story.placed(0, "follow_up", "And the driest?")
    chat = build(story.records, FACTS)

    assert in_sight(chat)[2:] == ["November.", "(figure) 5.1 plot", "And the driest?"]
    assert len(page_of(chat).select("img")) == 1


def test_a_great_many_figures_do_not_push_the_answer_to_an_earlier_page():
    story = Story()
    for iteration in range(display.SHOWN):
        turn(story, iteration)
        plot(story)
        story.commit()

    *_, last = display.snapshot(build(answered(story).records, FACTS), ())["chat"]["entries"]

    assert "November." in last["html"]


@pytest.mark.parametrize(("remark", "answer"), [("A finding. " * 40, "Saved."), ("It is November.", None)])
def test_a_text_that_may_be_the_answer_is_never_folded(remark, answer):
    story = worked(8)
    turn(story, 8, remark)
    story.tool(1, "save")
    story.commit()

    assert remark.strip() in in_sight(build(answered(story, answer).records, FACTS))


def test_code_and_tables_fold_when_their_exchange_has_finished_and_figures_stay():
    def analyze(story):
        story.result(story.intent(1, "python", value=CODE), [TABLE, PICTURE])
        story.commit()

    story = Story()
    turn(story, 0)
    analyze(story)
    assert re.search(r"print ?\( ?monthly ?\).*160\.6.*\(figure\)", in_sight(build(story.records, FACTS))[2])

    answered(story)
    story.turn(2).claim("kernel 1", "cafe")
    story.placed(0, "follow_up", "And the driest?")
    analyze(story)
    chat = build(story.records, FACTS)

    finished, figure, in_progress = (line for line in in_sight(chat) if "python" in line)
    assert ("160.6" in finished, figure) == (False, "(figure) 1.1 python")
    assert finished.startswith("1.1 python(monthly = rain.mean(); print(monthly))")
    assert "160.6" in in_progress
    assert re.search(r"(?s)print\(monthly\).*160\.6", page_of(chat).select_one(".ab-call > details").get_text())


@pytest.mark.parametrize(
    ("code", "output", "row"),
    [
        ("SELECT COUNT(*) AS n\n-- all\nFROM sales", "n\n---\n42", "run(SELECT COUNT(*) AS n FROM sales) → n ↵ 42"),
        ("# Load\nfrom a import (\n b,\n c\n)\nm = (\n df\n .sum()\n)\nm", "1", "run(m = (df.sum()); m) → 1"),
        ("import os; os.remove(a)\nif a:\n    b", None, "run(import os; os.remove(a); if a: b)"),
        ("import os\n# nothing", "Nov   160.6\n" * 12, "run(import os) → 12 lines: Nov 160.6 ↵ Nov 160.6 ↵"),
        ("import os # for:\nos.remove(a)\nb", None, "run(import os # for: ↵ os.remove(a); b)"),
        ("DELETE FROM t -- old\nWHERE id = 1", None, "run(DELETE FROM t -- old ↵ WHERE id = 1)"),
        ("if a:\n    b(\n        1\n    )\nos.remove(a)", None, "run(if a: b(1) ↵ os.remove(a))"),
        ("# one\n# two", "<b>\x1b", "run(# one # two) → <b>\\x1b"),
    ],
)
def test_a_folded_row_has_the_code_and_the_result_on_one_line_as_in_the_timeline(code, output, row):
    story = Story()
    turn(story, 0)
    story.result(story.intent(1, "run", value={"code": code}), output)
    story.commit()
    records = answered(story).records

    assert in_sight(build(records, FACTS))[2].startswith(f"1.1 {row}")
    (call,) = (line for line in run_timeline.build(records).rows() if line.position == "1.1")
    assert f"{call.label} → {call.result}".startswith(row)


def test_the_pages_of_a_long_chat_have_every_row_once_and_whole_counted_lines():
    chat = build(answered(worked(260)).records, FACTS)
    reply = display.snapshot(chat, ())
    pages = [reply["chat"]["entries"]]
    while reply["hidden"]:
        reply = display.earlier(chat, pages[0][0]["id"], "request")
        pages.insert(0, reply["entries"])

    assert len(pages) == 3
    assert all(page[0]["parent"] is None for page in pages)
    sent = [entry["id"] for page in pages for entry in page if entry["kind"] != "stretch"]
    assert sent == [row.id for row in chat.rows]


def test_a_card_repeats_neither_the_message_of_its_cell_nor_its_own_first_message():
    chat = build(answered(worked(1)).records, FACTS)

    def shown(typed):
        exchange = exchange_of(chat, OPENING, typed).chat
        return frame_below_cell(exchange, typed).title, QUESTION in in_sight(exchange)

    assert shown(f"{QUESTION}\n") == ("analyst", False)
    assert shown("Which month is the {extreme}?") == ("analyst", True)
    story = answered(worked(1))
    story.turn(2).claim("kernel 1", "cafe")
    message = story.placed(0, "follow_up", "And the\ndriest?")
    assert exchange_of(build(story.records, FACTS), message.request_id).chat.frame.title == "And the driest?"
    titled = replace(chat, frame=replace(chat.frame, title="Rain study"))
    assert frame_below_cell(titled, QUESTION).title == "Rain study"
    named = replace(chat, frame=replace(chat.frame, title="order-42"))
    assert frame_below_cell(named, "order-42 is late").title == "order-42"


def test_a_finished_exchange_warns_of_its_own_unknown_outcome_whatever_follows():
    story = Story()
    turn(story, 0)
    story.interrupted(story.intent(1, "refund", "unsafe"))
    story.commit()
    answered(story)

    def after_follow_up(message):
        story.turn(story.iteration + 1).claim("kernel 1", f"{story.iteration:04x}")
        story.add(InputPlaced(request_id=message, mode="follow_up", content="More.", position=0))
        return build(story.records, FACTS)

    first = after_follow_up("cell:two")
    answered(story)
    later = after_follow_up("cell:three")

    assert inactive_state(first, "cell:two") is None
    assert inactive_state(first, OPENING) == inactive_state(later, OPENING)
    assert exchange_of(later, OPENING).chat.frame.state == "finished · check whether refund went through"
    assert exchange_of(later, "cell:two").chat.frame.state == "finished"
