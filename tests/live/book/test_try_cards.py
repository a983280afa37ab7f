"""What the card of a try says: why it ran, what it has reused, and what only other tries have done."""

import re
from typing import get_args

import pytest
from support import planned_agents
from support.deadlines import DEADLINE
from support.planned_agents import edited_mail, edited_read, planned_agent
from support.processes import wait_until

from agentbook import load
from agentbook.base.edited_parts import Why, read_reason
from agentbook.base.ids import CELL_REQUEST, OPENING
from agentbook.book import tries
from agentbook.book.starting import Starter
from agentbook.durable.calls.rereads import Checked, DifferentRead, doubts_about
from agentbook.live_views.chat_actions import act
from agentbook.live_views.fork_actions import compare_with_other
from agentbook.live_views.presenters import RunViews
from agentbook.views.card import for_execution
from agentbook.views.chat.display import render_html
from agentbook.views.chat.exchanges import exchange_of
from agentbook.views.reads import reads_line
from agentbook.views.tries import TryNote


@pytest.fixture
def book(new_book):
    planned_agents.reset()
    return new_book()


def answered(book, agent, text="go", **options):
    run = book.start(agent, text, cell="ask", **options)
    run.wait(DEADLINE)
    return run


def follow_up(run, text):
    run.follow_up(text, request_id=CELL_REQUEST + text)
    run.wait(DEADLINE)


def card(run, message=None):
    async def read():
        views = RunViews(run.book, run.id)
        await views.read_now()
        views.close()
        return exchange_of(views.chat.chat, message).chat

    return run.book.core.service.call(read)


def compared(run, message=None):
    return repr(run.book.core.service.call(compare_with_other, run, card(run, message).frame, message))


def test_an_export_names_no_try_but_a_reused_call_opens_to_its_origin(book, tmp_path):
    steps = ("mail a", "read", "read", "read")
    answered(book, planned_agent(*steps))
    answered(book, planned_agent(*steps, read=edited_read))
    run = book.get("ask--try2")
    loaded = load(run.export(tmp_path / "r.jsonl"))

    for exported in (run._read_only_card(), loaded._read_only_card()):
        graph = exported.answer({"part": "graph"})
        for view in (str(exported.chat), exported.timeline.table_html(), str(graph)):
            assert "↺ reused" in view
            assert re.findall(r"\btry ?\d", view) == []
        panel = exported.answer({"type": "panel", "position": "1.1"})
        assert "reused from call 1.1 of the earlier run ask" in str(panel)
    assert "↺ reused" in repr(loaded.calls())


def test_a_try_says_why_it_ran_and_where_each_reused_call_comes_from(book):
    first = answered(book, planned_agent("mail a", "read"))
    assert card(first).frame.tries is None

    second = answered(book, planned_agent("mail a", "read", read=edited_read))

    head, why, *_ = str(card(second)).splitlines()
    assert "try 2 of 2" in head
    assert why == "Ran again because the tool `read` changed. 3 calls were reused."
    assert "1.1 mail unsafe · ↺ from try 1" in str(card(second))
    assert "↺ from try 1" in str(second.timeline)
    assert "↺ from try 1" in second.graph().to_html()
    assert second.calls().find("mail").origin == "from an earlier try"
    assert "2.1 (from try 1)" not in compared(second)
    assert "{+the fix+}" in compared(second)
    assert "This is an earlier try. The newest is try 2." in str(card(first))


def test_only_the_card_at_which_a_try_starts_says_why_and_later_only_the_comparison(book):
    follow_up(answered(book, planned_agent("read"), conversation=True), "more")
    second = answered(book, planned_agent("read", style="Be brief."), conversation=True)
    follow_up(second, "more")

    opening = card(second, OPENING).frame
    later = card(second, f"{CELL_REQUEST}more").frame
    recorded = for_execution(opening, "finished", "9999", tab="chat", checked=Checked(("read",)), last="2000")

    assert "Ran again because the instructions changed." in opening.tries.html
    assert (later.title, later.tries.html, later.tries.is_start) == ("more", "", False)
    assert (recorded.reads.text, recorded.tries.html) == ("Checked: `read` returned the same.", "")
    assert "Try 2 ran because the instructions changed." in compared(second, OPENING)


def test_a_try_quotes_the_typed_messages_that_it_has_not_repeated(book):
    first = answered(book, planned_agent("read"), conversation=True)
    for text in "ab":
        first.follow_up(text)
        first.wait(DEADLINE)
    follow_up(first, "from a cell")

    repeating = answered(book, planned_agent("read", mail=edited_mail), conversation=True)
    assert "does not have" not in str(card(repeating))
    follow_up(repeating, "from a cell")
    differing = answered(book, planned_agent("read", style="Be brief."), conversation=True)

    said = "Try 2 had the follow-up “a” and had the follow-up “b”. This try does not have them."
    assert said in str(card(differing))
    assert said in render_html(card(differing, OPENING))
    follow_up(differing, "from a cell")
    assert "does not have" not in str(card(differing, f"{CELL_REQUEST}from a cell"))


@pytest.mark.parametrize(
    ("reasons", "because"),
    [
        (["message", "instructions"], "the message and the instructions changed"),
        (["run again", "variable LIMIT"], "you asked to run a call again, and the variable `LIMIT` changed"),
        (["model", *(f"tool {name}" for name in "abcd")], "the model, the tool `a`, the tool `b` and 2 other parts"),
        (["variable df", "file src/app.py"], "because the variable `df` and the file `src/app.py` changed"),
        (["model", *(f"file {name}" for name in range(2000))], "the model and 2,000 files (`0`, `1`, …) changed"),
    ],
)
def test_several_reasons_make_one_sentence(reasons, because):
    assert because in next(TryNote(2, 2, reasons=tuple(map(read_reason, reasons))).lines())


def test_every_reason_has_its_own_words():
    worded = [why for why in get_args(Why) if f"the {why} changed" not in TryNote(2, 2, reasons=(why,)).html]
    assert set(get_args(Why)) - set(worded) == {"message", "agent"}


def test_the_word_diff_and_the_arrows_skip_a_purged_try(book):
    answered(book, planned_agent("read", style="Be brief."), "at 10:15")
    answered(book, planned_agent("read", style="Be long."), "at 10:16")
    third = answered(book, planned_agent("read", style="Be kind."), "at 10:17")
    book.purge("ask--try2")

    shown = card(third)

    assert (shown.frame.tries.previous, shown.frame.tries.compare) == ("ask", "Compare with try 1")
    assert "    message: at 10:[-15-]{+17+}\n    instructions: Be [-brief-]{+kind+}." in str(shown)


def test_an_edited_effect_says_that_it_keeps_its_result(book):
    answered(book, planned_agent("mail a"))

    second = answered(book, planned_agent("mail a", mail=edited_mail))

    assert "mail was edited since, but keeps its old result" in str(card(second))
    assert "read_only=True" in render_html(card(second))


def test_the_line_on_reads_is_short_and_inert_whatever_the_names_and_errors():
    names = [f"<b>`\x1b{'x' * 500}{number}" for number in range(50)]
    short = [f"{number}{name}" for number, name in enumerate(names)]
    doubts = doubts_about([DifferentRead(name, "fails", "", "", 1, f"<i>\n{name}") for name in short], "")
    checked = Checked(tuple(names), doubts, dict.fromkeys(names, "safe"), f"<i>\n{names}")

    line = reads_line(checked, is_recorded=True)

    assert len(line.text) < 1500
    assert "48 more differences" in line.text
    assert "and 47 more returned the same" in line.text
    assert [raw for raw in ("<b>", "<i>", "\x1b", "\n") if raw in line.html] == []


def test_a_held_call_is_compared_with_the_earlier_one_which_is_listed_until_it_is_dismissed(book):
    answered(book, planned_agent("mail to Ada"))
    second = book.start(planned_agent("mail to Bob"), "go", cell="ask")
    (held,) = second.pending(DEADLINE)

    waiting = card(second)
    assert "to <del>Ada</del><ins>Bob</ins>" in waiting.asks[0].difference
    assert waiting.frame.tries.effects == ()

    second.approve(held.subject)
    second.wait(DEADLINE)
    assert 'Nothing was undone.\n    In try 1: mail(text="to Ada")' in str(card(second))

    book.core.service.call(act, second, {"type": "dismiss", "source": "ask#1.1"})
    assert card(second).frame.tries.effects == ()


def test_the_costs_tell_apart_tries_that_have_one_title(book):
    for style in ("Be brief.", "Be polite."):
        answered(book, planned_agent("read", style=style), title="Sales")
    assert [row.name for row in book.costs().by_run] == ["Sales · try 2", "Sales"]


def test_a_long_held_call_does_not_list_the_earlier_one_among_its_arguments(book):
    answered(book, planned_agent(f"mail to Ada {'and so on ' * 30}"))
    second = book.start(planned_agent(f"mail to Bob {'and so on ' * 30}"), "go", cell="ask")
    second.pending(DEADLINE)

    (ask,) = card(second).asks

    assert ("Ada" in ask.title, "Ada" in ask.html, "Bob" in ask.html) == (True, False, True)
    assert "Try 1 has already called mail, with other arguments:" in ask.difference


def test_the_row_of_a_sub_agent_speaks_for_its_calls(book):
    answered(book, planned_agent("helper x", helper=planned_agent("mail $")))

    second = answered(book, planned_agent("helper x", helper=planned_agent("mail $", mail=edited_mail)))

    assert "1.1 helper · ↺ 3 calls reused" in str(card(second))
    assert "mail was edited since" in str(card(second))


def test_a_try_that_is_replaced_while_it_waits_is_not_shown_as_cancelled(book):
    first = book.start(planned_agent("mail a", approve=True), "go", cell="ask")
    first.pending(DEADLINE)
    views = RunViews(book, first.id)
    book.core.service.call(views.read_now)

    answered(book, planned_agent())

    wait_until(lambda: views.chat.chat.frame.state == "replaced")
    shown = views.chat.chat
    assert (shown.frame.tone, shown.frame.tries.is_outdated, shown.asks, shown.box.hint) == ("quiet", True, (), "")


def test_each_cell_of_a_conversation_gets_the_calls_and_effects_of_its_own_exchange(book):
    first = answered(book, planned_agent("mail $"), "a", conversation=True)
    follow_up(first, "b")
    follow_up(first, "c")

    second = answered(book, planned_agent("mail $", read=edited_read), "a", conversation=True)
    assert card(second, OPENING).frame.tries.effects == ()
    assert len(card(second).frame.tries.effects) == 2

    follow_up(second, "b")
    assert "changed. 3 calls were reused." in str(card(second, OPENING))
    assert "changed. 6 calls were reused." in str(card(second))
    assert "result: sent a" in compared(second, OPENING)
    assert "result: sent b" in compared(second, f"{CELL_REQUEST}b")


def test_a_try_that_starts_at_an_edited_follow_up_leaves_the_cards_before_it_alone(book):
    agent = planned_agent("read")
    first = answered(book, agent, "a", conversation=True)
    follow_up(first, "b")
    message = tries.TryMessage("d", f"{CELL_REQUEST}d", replaces=f"{CELL_REQUEST}b")
    core = book.core
    run_id, as_try = core.service.call(tries.next_try, core, "ask", tries.CurrentCode.of(agent), ["message"], message)
    Starter(core).start(agent, "a", run_id, None, None, {"conversation": True, "as_try": as_try}, detached=False)
    second = book.get(run_id)
    second.wait(DEADLINE)

    assert "earlier try" not in str(card(first, OPENING))
    assert "earlier try" in str(card(first, message.replaces))
    assert "Ran again" not in str(card(second, OPENING))
    assert "the message changed.\n    message: [-b-]{+d+}" in str(card(second, message.request_id))
