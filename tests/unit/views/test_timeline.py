"""The timeline's table, as text and as HTML, and its slider."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from textwrap import dedent
from xml.etree import ElementTree

import pytest
from rich.cells import cell_len
from support import views_stories as stories
from support.views_stories import Story

from agentbook.durable.journal.records import (
    Answer,
    ErrorInfo,
    Resolution,
    SagaCompensated,
    SagaFailed,
    StepValue,
    ToolIntent,
    Wait,
    timestamp,
)
from agentbook.durable.runs.retries import RetryPolicy
from agentbook.durable.runs.snapshots import StepSnapshot
from agentbook.views.run_facts import RefusedWrite, RunFacts
from agentbook.views.timeline import slider
from agentbook.views.timeline.outline import outline
from agentbook.views.timeline.run_timeline import Timeline, build
from agentbook.views.timeline.slider import PAGE, Past, present
from agentbook.views.timeline.table import shortened
from agentbook.views.untrusted_text import whole


def parsed(html: str) -> ElementTree.Element:
    return ElementTree.fromstring(html.replace("&nbsp;", " ").replace("<wbr>", ""))


def cells(html: str) -> list[list[str]]:
    return [["".join(cell.itertext()) for cell in row] for row in parsed(html).iter("tr")]


def nesting(timeline: Timeline) -> list[str]:
    return ["  " * row.depth + (row.position or row.label) for row in timeline.rows()]


def claimed(run: str = "order-42", first: int = 1) -> Story:
    story = Story(run, first)
    story.claim("kernel 1", "aaaa")
    return story


def timed(story: Story, *seconds: float) -> Timeline:
    start = datetime(2026, 1, 1, tzinfo=UTC)
    times = [timestamp(start + timedelta(seconds=each)) for each in seconds]
    return build([record.model_copy(update={"at": at}) for record, at in zip(story.records, times, strict=True)])


def recovered() -> Story:
    story = stories.before_the_kill()
    refund = story.records[-1]
    receipt = story.intent(3, "write_receipt")
    story.claim("kernel 4188", "b20c")
    story.interrupted(refund)
    story.result(receipt)
    story.commit("complete")
    return story


def delegating() -> Timeline:
    parent = claimed()
    parent.add(ToolIntent(position=0, name="file", input=None, replay="safe", key="k", child="order-42~1"))
    parent.tool(1, "search")
    child = claimed("order-42~1", first=10)
    child.model(0)
    child.tool(1, "stamp", "unsafe")
    return build(parent.records).adopt({"order-42~1": build(child.records)}.get)


def test_text_shows_what_was_replayed_what_ran_again_and_the_fence():
    assert str(build(recovered().records)) == dedent("""\
        order-42 · finished · check whether refund went through
        2 turns · 4 tools · 1.2 s · 15 records

        position  call                                   process 1 (lost)  ┃ process 2           time
        1.0       model                                  ● ran             ┃                     812 ms
        1.1       search_orders() → "ok"                 ● ran             ┃                     41 ms
        2.0       model                                  ● ran             ┃ ↺ from the journal  1.2 s
        2.1       get_invoice() → "ok"                   ● ran             ┃ ↺ from the journal  38 ms
        2.2       refund(order=42, cents=5900) [unsafe]  ✕ interrupted     ┃ ? outcome unknown
                    may have happened: not run again
        2.3       write_receipt()                        ✕ interrupted     ┃
                  fence at record 12                     fenced            ┃ took over
                    process 1 may have run unrecorded safe work
        2.3       write_receipt() → "ok"                                   ┃ ↻ ran again         41 ms""")


def test_html_says_the_same_without_its_styles():
    heading, *rows = cells(build(recovered().records).to_html())
    assert heading == ["position", "call", "process 1 lost", "fence process 2", "time"]
    assert [row[:4] for row in rows[3:8]] == [
        ["2.1", 'get_invoice() → "ok"', "● ran", "↺ from the journal"],
        [
            "2.2",
            "refund(order=42, cents=5900) unsafemay have happened: not run again",
            "✕ interrupted",
            "? outcome unknown",
        ],
        ["2.3", "write_receipt()", "✕ interrupted", ""],
        ["", "fence at record 12process 1 may have run unrecorded safe work", "fenced", "took over"],
        ["2.3", 'write_receipt() → "ok"', "↻ ran again", ""],
    ]


def test_a_process_that_released_the_run_is_not_fenced():
    story = claimed()
    story.tool(0, "look")
    story.pause("requested", wait=Wait(until="2026-01-01T00:00:02.000Z"))
    story.claim("kernel 2", "bbbb")
    story.commit()
    timeline = timed(story, 0, 0, 0, 0, 2, 2)
    assert nesting(timeline) == ["1.0", "paused until 2026-01-01 00:00:02 UTC", "waited 2.0 s · woken by the timer"]
    assert cells(timeline.to_html())[0][2:4] == ["process 1", "process 2"]


def test_a_refused_write_is_in_the_column_of_the_lost_process():
    records = recovered().records
    facts = RunFacts(refused=(RefusedWrite(records[5].claim, "the result of refund", records[-1].seq),))
    heading, *_, refusal = cells(build(records, facts).to_html())
    assert heading[2] == "process 1 lost"
    assert refusal[1].startswith("woke up with the result of refund")
    assert refusal[2:4] == ["⊘ write refused", ""]


def test_a_refused_write_whose_place_is_unknown_comes_last_and_says_so():
    records = recovered().records
    timeline = build(records, RunFacts(refused=(RefusedWrite(records[5].claim, "the result of refund"),)))
    last = timeline.rows()[-1]
    assert (last.label, last.notes[0].text) == ("woke up with the result of refund", "it is unknown when this happened")


def test_the_slider_marks_the_record_that_is_a_fence():
    records = recovered().records
    past = Past(build(records))
    marked = [record for number, record in enumerate(records, 1) if past.at(number)["is_fence"]]
    assert marked == [takeover.claim for takeover in build(records).history.takeovers]


def test_the_slider_shows_a_refused_write_from_the_next_record_on():
    records = recovered().records
    refused = RefusedWrite(records[5].claim, "the result of refund", records[-2].seq)
    past = Past(build(records, RunFacts(refused=(refused,))))
    assert "write refused" not in past.at(len(records) - 1)["html"]
    assert "write refused" in past.at(len(records))["html"]


@pytest.mark.parametrize(
    ("facts", "headline", "origin"),
    [
        (RunFacts(), "running refund", "⋯ started"),
        (RunFacts(silent=True), "running · process 1 is not responding", "⋯ started"),
        (RunFacts(no_holder=True), "interrupted · no process is executing it", "✕ interrupted"),
        (RunFacts(status="cancelled", cause="withdrawn"), "cancelled · withdrawn", "✕ interrupted"),
    ],
)
def test_an_open_call_shows_whether_its_process_is_alive(facts, headline, origin):
    timeline = build(stories.before_the_kill().records, facts)
    assert (timeline.head.headline, timeline.rows()[-1].cells[1].text) == (headline, origin)


def test_a_halt_names_its_call_and_a_resolution_its_author():
    story = stories.halted()
    assert build(story.records).head.headline == "halted · refund may or may not have happened"
    story.add(Resolution(of=10, outcome="happened", value=1, by="anna"), claim="e" * 32)
    assert "anna said it happened" in str(build(story.records))


def test_a_corrected_error_is_in_its_row_and_does_not_color_the_run():
    story = claimed()
    story.error(story.intent(0, "query"), "SyntaxError", "near FORM")
    story.tool(1, "query")
    story.commit("complete")
    timeline = build(story.records)
    assert (timeline.head.tone, timeline.head.check) == ("ok", None)
    assert timeline.rows()[0].notes == [("failed · SyntaxError: near FORM", "bad")]


def test_only_an_open_question_of_a_live_run_offers_a_command():
    def commands(facts):
        return re.findall("To answer: (.*)", build(story.records, facts).to_text(commands=True))

    story = stories.given_up()
    assert commands(RunFacts()) == ["agentbook answer order-42 size VALUE"]
    assert commands(RunFacts(status="cancelled")) == []
    story.add(Answer(id="size", value="XL"))
    assert commands(RunFacts()) == []


def test_parallel_steps_and_compensations_nest_in_their_saga():
    story = claimed()
    story.add(StepValue(name="alone", value=1, branch=[0]))
    hotel = story.add(StepValue(name="hotel", value=1, saga="trip", parallel="hotel"))
    story.add(StepValue(name="car", value=1, saga="trip", parallel="hotel"))
    story.add(SagaFailed(cause=ErrorInfo(type="Full", message=""), saga="trip"))
    story.add(SagaCompensated(of=hotel.seq))
    assert nesting(build(story.records)) == [
        "alone",
        "saga trip",
        "  in parallel",
        "    hotel",
        "    car",
        "  rollback of trip after Full",
        "  compensate hotel",
    ]


def test_a_sub_agent_nests_below_the_call_that_started_it():
    assert nesting(delegating()) == ["1.0", "  1.0/1.0", "  1.0/1.1", "1.1"]


def test_attempts_nest_and_say_why_they_ended():
    step = StepSnapshot(retry=RetryPolicy(max_attempts=3), timeout=1.5)
    story = stories.two_attempts()
    timeline = build(story.records, RunFacts(step=step))
    assert [row.label for row in timeline.rows() if not row.depth] == [f"turn 1 · attempt {n} of 3" for n in (1, 2)]
    assert "failed: TimeoutError: too slow" in str(timeline)
    assert "reused from attempt 1" in str(timeline)
    uncommitted = [record for record in story.records if record.kind != "commit"]
    assert "attempt 1 timed out after 1.5 s" in str(build(uncommitted, RunFacts(step=step)))


def test_a_run_without_a_journal_says_so():
    step = StepSnapshot(status="completed", turns=3, accepted_dispatch=3)
    timeline = build([], RunFacts(run="r", status="completed", step=step))
    assert str(timeline) == "r · finished\n3 turns · not journaled: a crash repeats the whole turn"


def test_with_more_than_three_processes_each_turn_has_its_own():
    story = recovered()
    story.turn(2)
    for number in range(4):
        story.claim(f"worker {number}", f"c{number}")
        story.tool(number, "look")
    timeline = build(story.records)
    titles = [[column.title for column in section.columns] for section in shortened(timeline)]
    assert titles == [["process 1"], ["process 1", "process 2"], ["processes 3–6"]]
    assert "● ran in 3, ↺ from the journal in 4–6" in str(timeline)


def test_bars_overlap_and_an_hour_of_waiting_takes_little_room():
    story = claimed()
    slow, quick = story.intent(0, "slow"), story.intent(1, "quick")
    story.result(quick, ms=1000)
    story.result(slow, ms=2000)
    story.model(2, ms=2000)
    (section,) = shortened(timed(story, 0, 0, 0, 1, 2, 3600))
    spans = [(round(bar.begin), round(bar.end)) for row in section.rows for bar in row.bars]
    assert spans == [(0, 49), (0, 24), (51, 100)]


def test_a_static_table_keeps_the_ends_and_the_takeover_of_a_long_run():
    timeline = build(stories.many_turns(180, incident=90).records)
    positions = {row[0] for row in cells(timeline.to_html())}
    assert positions & {"1.0", "50.0", "91.0", "180.2"} == {"1.0", "91.0", "180.2"}
    assert len(timeline.to_html().encode()) < 60_000
    with whole():
        assert "\n50.0 " in str(timeline)


def test_every_row_is_on_one_page():
    timeline = build(stories.many_turns(70, incident=20).records)
    newest = present(timeline)
    assert newest["pages"] == ["from 1.0", "from 17.2 · fence", "from 34.0", "from 50.2"]
    pages = [cells(present(timeline, page)["html"])[1:] for page in range(4)]
    assert [row[0] for page in pages for row in page] == [row.position for row in timeline.rows()]
    assert max(map(len, pages)) < 2 * PAGE
    assert newest == present(timeline, 3)


def test_the_slider_shows_the_run_as_it_was_and_what_a_crash_would_do():
    table = Past(build(recovered().records, RunFacts(status="completed"))).at(11)
    assert (table["caption"], table["position"]) == ("record 11 of 15 · tool.intent", "2.3")
    assert [[row[0] or row[1], *row[2:]] for row in cells(table["html"])] == [
        ["position", "process 1", "if the process died here"],
        ["turn 1 · 2 calls", "committed", "· not visited again"],
        ["2.0", "● ran", "↺ from the journal"],
        ["2.1", "● ran", "↺ from the journal"],
        ["2.2", "⋯ started", "? outcome unknown: not started again"],
        ["2.3", "⋯ started", "↻ runs again: safe"],
        ["an unrecorded model request or safe step", "runs, even if it was in flight"],
    ]


@pytest.mark.parametrize("story_of", [recovered, stories.three_holders, stories.two_attempts, stories.halted])
def test_a_slider_that_moves_forward_builds_the_rows_again_that_a_record_changes(story_of):
    timeline = build(story_of().records)
    past = Past(timeline)
    for number in range(1, len(past.stops) + 1):
        assert list(past.pages_at(number)) == list(Past(timeline).pages_at(number))


def many_steps(count: int) -> Story:
    story = claimed()
    for number in range(count):
        story.add(StepValue(name=f"step{number}", value=number))
    return story


@pytest.mark.parametrize("story_of", [stories.many_turns, many_steps])
def test_a_slider_that_moves_forward_outlines_only_the_newest_rows(story_of, monkeypatch):
    sizes = []

    def counted(*arguments):
        lines = outline(*arguments)
        sizes.append(len(lines))
        return lines

    timeline = build(story_of(30).records)
    past = Past(timeline)
    monkeypatch.setattr(slider, "outline", counted)
    for number in range(1, len(past.stops) + 1):
        pages = list(past.pages_at(number))
    assert max(sizes) < 10
    assert pages == list(Past(timeline).pages_at(len(past.stops)))


def test_the_slider_stops_at_the_records_of_sub_agents():
    table = Past(delegating()).at(7)
    assert (table["records"], table["position"]) == (8, "1.0/1.1")
    assert cells(table["html"])[3][-1] == "? outcome unknown: not started again"


@pytest.mark.parametrize(
    "attack", ["<script>alert(1)</script>", '"><img src=x onerror=alert(1)>', "\u202e\x1b[2J\n", "nul\0"]
)
def test_hostile_text_is_inert(attack):
    def views(text):
        story = Story()
        story.claim(text, "aaaa")
        story.placed(0, text, {text: text})
        story.error(story.intent(0, text, "unsafe", text), text, text)
        story.add(StepValue(name=text, value=text, saga=f"a {text}"))
        story.commit("fail", error={"type": text, "message": text})
        timeline = build(story.records, RunFacts(agent=text))
        assert all(line.isprintable() for line in str(timeline).split("\n"))
        pages = [timeline.to_html(), present(timeline)["html"], Past(timeline).at(5)["html"]]
        return [(element.tag, *element.attrib) for page in pages for element in parsed(page).iter()]

    assert views(attack) == views("harmless")


def test_a_long_call_is_shortened_and_keeps_its_unsafe_mark():
    story = claimed()
    story.tool(0, "查询" * 60, "unsafe")
    line = str(build(story.records)).splitlines()[-1]
    assert cell_len(line) <= 100
    assert "… [unsafe]" in line


def test_the_duration_of_a_call_does_not_change_where_its_text_is_clipped():
    def table(ms: float) -> str:
        story = claimed()
        story.result(story.intent(1, "search", value={"query": "q" * 80}), "r" * 80, ms=ms)
        return str(build(story.records))

    assert table(0.1).replace("under 1 ms", "2 ms") == table(2)


def test_a_long_call_leaves_room_for_its_result():
    story = claimed()
    story.result(story.intent(1, "sql", value={"query": "SELECT month,\n" * 40}), "answer\n42")
    assert re.search(r"sql\(SELECT month, SELECT.*… → answer ↵ 42", str(build(story.records)))
