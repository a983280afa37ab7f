"""The dashboard's selection, order and description of runs."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from IPython.core.formatters import DisplayFormatter

from agentbook.book.listings import RunList, WaitingList
from agentbook.book.reading.outcome import RunInfo
from agentbook.durable.journal.records import ErrorInfo, Wait
from agentbook.durable.runs.pending_items import Waiting
from agentbook.durable.runs.snapshots import REPLACED, Final, RunSnapshot, StepSnapshot
from agentbook.views import dashboard as messages
from agentbook.views.dashboard import NO_RUNS, Dashboard, RunLine, RunQuery, dashboard, line_of, order
from agentbook.views.markdown import excerpt

HOSTILE = '<img src=x onerror="alert(1)">\x1b[31m'


def line(at, status="completed", **fields):
    return RunLine(f"r{at}", "billing", status, f"2026-01-01T00:{at // 60:02}:{at % 60:02}Z", 1, **fields)


def snapshot(step, **fields):
    return RunSnapshot(run="r", what="agent", type="billing", created="2026-01-01T00:00:00Z", step=step, **fields)


def test_the_newest_run_comes_first():
    assert order(dashboard([line(1), line(3), line(2)], 5)) == ["r3", "r2", "r1"]


def test_pending_and_unfinished_runs_take_priority_over_newer_ones():
    old = [line(0, "halted"), line(1, "running")]
    shown = dashboard([*old, *(line(at) for at in range(2, 1000))], 25)
    assert (order(shown)[0], order(shown)[-1]) == ("r0", "r1")
    assert (len(shown.lines), shown.more) == (25, 975)
    assert shown.headline == "1 running · 1 halted · 998 finished"
    assert shown.alarm == "1 needs you"


@pytest.mark.parametrize(
    ("text", "is_found"),
    [("ticket 4", True), ("ticket 3", False), ("b23f-7391", True), ("ACME", True), ("customer=globex", False)],
)
def test_a_search_finds_labels_and_no_single_digit_of_a_generated_id(text, is_found):
    run = snapshot(StepSnapshot(), input="ticket 4", labels={"customer": "acme"})
    generated = run.model_copy(update={"run": "01a2cadb-b23f-7391-a6cc-d3434d6b46ce"})
    assert RunQuery(text).finds(line_of(generated)) == is_found


def test_filter_and_order_are_of_all_runs_not_of_those_that_were_shown():
    runs = [line(at, asked=f"Refund order {at}.", tokens=100 - at) for at in range(100)]
    assert order(dashboard(runs, 2, RunQuery("refund r3 3."))) == ["r33", "r3"]
    assert order(dashboard(runs, 2, RunQuery(by="tokens", descending=True))) == ["r0", "r1"]


def test_a_batch_is_one_row_and_only_its_first_requests_surface():
    finished = [line(at, batch="topics") for at in range(1, 2000)]
    halted = [line(at, "halted", batch="topics", detail="no stock") for at in range(2000, 2500)]
    runs = [line(0), *finished, *halted]
    shown = dashboard(runs, 25)
    assert order(shown) == ["r2000", "r2001", "r2002", "batch topics", "r0"]
    assert (shown.more, shown.alarm, len(shown.halts[0].runs)) == (0, "500 need you", 500)
    assert "finished: 1,999 · halted: 500" in str(shown)
    assert dashboard(runs, 25, RunQuery(pending=True)).more == 475


def test_a_batch_opens_to_its_own_runs_with_the_failures_first():
    runs = [line(0), line(1, batch="a"), line(2, "failed", batch="a"), line(3, batch="a"), line(4, batch="b")]
    assert order(dashboard(runs, 25, RunQuery(batch="a"))) == ["r2", "r1", "r3"]
    folded = dashboard(runs, 25).lines[1]
    assert (folded.word, folded.tone) == ("1 failed", "bad")


def test_empty_book_and_unavailable_server_are_explained():
    assert str(Dashboard()) == f"runs · {NO_RUNS}"
    gone = dashboard([line(1)], 5, trouble="the disk is full")
    assert gone.alarm == "the disk is full"
    assert "the disk is full" in str(gone)


def test_absent_fields_are_not_sent():
    (told,) = dashboard([line(1)], 5).to_json()["lines"]
    assert "tokens" not in told
    assert None not in told.values()


def test_row_shows_what_a_run_waits_for_or_why_it_stopped():
    asks = line_of(snapshot(StepSnapshot(status="waiting", wait=Wait(questions=["q"])), status="waiting"))
    assert (asks.word, asks.tone, asks.person) == ("needs your answer", "you", True)
    until = Wait(until="2026-01-02T00:00:00Z")
    sleeps = line_of(snapshot(StepSnapshot(status="waiting", wait=until), status="waiting"))
    assert (sleeps.detail, sleeps.person) == ("until 2026-01-02 00:00:00 UTC", False)
    halts = line_of(snapshot(StepSnapshot(status="halted", halt="nobody knows how refund ended"), status="halted"))
    assert (halts.detail, halts.person) == ("nobody knows how refund ended", True)
    error = ErrorInfo(type="ValueError", message="no\nsuch order")
    failed = snapshot(StepSnapshot(status="failed"), status="failed", final=Final(status="failed", error=error))
    assert (line_of(failed).detail, line_of(failed).person) == ("ValueError: no\\nsuch order", False)


def test_tries_are_numbered_and_a_replaced_one_is_amber_only_with_a_warning():
    only = snapshot(StepSnapshot(status="completed"), status="completed", title="Review")
    first = only.model_copy(update={"final": Final(status="completed", reason=REPLACED)})
    second = only.model_copy(update={"run": "r--try2"})
    assert [line_of(run).name for run in (only, first, second)] == ["Review", "Review · try 1", "Review · try 2"]
    assert line_of(first).tone == line_of(only).tone
    warned = line_of(first.model_copy(update={"skipped": {"mail": "equal"}}))
    assert (warned.tone, warned.details) == ("you", f"{REPLACED} · mail: got the result of an equal step")


@pytest.mark.parametrize(
    ("answer", "shown"),
    [
        ("## Sales\n\nThe **West**\nleads:\n- `a_b`\n- [c](https://c.org)", "Sales The West leads: a_b c"),
        ("42.", "42."),
        ("2*3*4 is $x$", "2*3*4 is $x$"),
        ('{"name": "__main__"}', '{"name": "__main__"}'),
    ],
)
def test_the_excerpt_of_an_answer_loses_only_its_markdown_marks(answer, shown):
    assert excerpt(answer) == shown


def test_static_view_has_no_ages_and_escapes_markup():
    shown = Dashboard((line(5, "waiting", detail=HOSTILE, title=HOSTILE, tokens=1200),), 3, {"waiting": 4})
    bundle = shown._repr_mimebundle_()
    assert "<img" not in bundle["text/html"]
    assert "&lt;img" in bundle["text/html"]
    for text in bundle.values():
        assert "2026-01-01 00:00:05 UTC" in text
        assert "1,200" in text
        assert "… 3 runs more: book.runs(limit=…)" in text


def test_a_table_brings_no_more_style_than_it_needs():
    assert "ab-turn" not in Dashboard()._repr_mimebundle_()["text/html"], "an empty strip"
    shown = Dashboard((line(1),))._repr_mimebundle_()["text/html"]
    assert "table.ab-list" in shown
    assert "ab-grid" not in shown
    assert shown.count("{") == shown.count("}")
    assert len(shown) < 4_500


def test_lists_of_runs_and_halts_are_lists_that_show_themselves_as_tables():
    info = RunInfo("r", "billing", "failed", "2026-01-01T00:00:00Z", 2, cause=HOSTILE)
    runs = RunList([info])
    assert runs == [info]
    halt = Waiting("halt", "r", "k", "refund", "2026-01-01T00:00:00Z")
    waiting = WaitingList([halt])
    # As IPython does it, which has a printer of its own for lists.
    assert ".resolve('k', value=…)" in DisplayFormatter().format(waiting)[0]["text/plain"]
    assert DisplayFormatter().format(WaitingList())[0]["text/plain"] == "nothing is waiting for you"
    assert DisplayFormatter().format(runs)[0]["text/plain"].startswith("runs · 1")
    for shown in (runs, waiting):
        assert "<img" not in shown._repr_mimebundle_()["text/html"]


STATUSES = st.sampled_from(["running", "waiting", "halted", "completed", "failed"])
RUNS = st.dictionaries(st.integers(0, 20), STATUSES)
BOOKS = RUNS.map(lambda runs: [line(at, status) for at, status in runs.items()])


@given(BOOKS, BOOKS, st.integers(1, 8))
def test_applying_every_update_equals_a_new_dashboard(before, after, limit):
    old, new = dashboard(before, limit), dashboard(after, limit)
    known = {each["run"]: each for each in old.to_json()["lines"]}
    told = messages.change(old, new)
    if told is None:
        assert old == new
        return
    known |= {each["run"]: each for each in told["lines"]}
    assert [known[run] for run in told["order"]] == new.to_json()["lines"]


def test_a_static_list_has_a_column_for_tokens_only_if_some_are_counted():
    line = RunLine(run="r", agent="a", status="completed", created="2026-01-01T00:00:00Z", turns=1)
    assert ">tokens<" not in Dashboard((line,))._repr_mimebundle_()["text/html"]
    assert ">tokens<" in Dashboard((replace(line, tokens=777),))._repr_mimebundle_()["text/html"]
