"""A try or a fork says which steers and stops of earlier runs it lacks, also in an approval."""

import threading

import pytest
from support.deadlines import DEADLINE
from support.processes import wait_until

from agentbook import Agent, RunStopped, ToolCall, compare, tool
from agentbook.base.ids import CELL_REQUEST, OPENING
from agentbook.book import tries
from agentbook.book.starting import Starter
from agentbook.durable.calls.rereads import Checked
from agentbook.live_views.presenters import RunViews
from agentbook.views.card import for_execution
from agentbook.views.chat.display import render_html
from agentbook.views.chat.exchanges import exchange_of

ORDER = "Refund order 42."
STEERED = "Try 1 was steered with “only half”."
PROPOSED = "This call was proposed without that steer."

entered = threading.Event()
released = threading.Event()


@pytest.fixture(autouse=True)
def _no_lookup_is_left_waiting():
    yield
    released.set()


@tool(read_only=True)
def find_order() -> str:
    """Look up the order."""
    entered.set()
    assert released.wait(DEADLINE)
    return "headphones, $60"


@tool(replay="unsafe")
def refund(dollars: int) -> str:
    """Pay money back."""
    return f"paid ${dollars}"


async def scripted(request):
    if "poison" in str(request.messages):
        raise ValueError("cannot read this")
    if request.replies == 0:
        return ToolCall("find_order", {})
    if request.replies == 1:
        return ToolCall("refund", {"dollars": 30 if "half" in str(request.messages) else 60})
    return "Done."


def billing(instructions):
    return Agent("billing", model=scripted, tools=[find_order, refund], instructions=instructions)


def at_lookup(book, instructions="Refund."):
    """Start a try, which waits in its first tool call until `released` is set."""
    entered.clear()
    released.clear()
    agent = billing(instructions)
    run = book.start(agent, ORDER, cell="ask", conversation=True)
    assert entered.wait(DEADLINE)
    return run


def steered(book, text="only half"):
    run = at_lookup(book)
    run.steer(text)
    released.set()
    run.wait(DEADLINE)
    return run


def approval_of(run):
    released.set()
    (item,) = run.pending(DEADLINE)
    return item


def card(run, message=OPENING, **options):
    async def read():
        views = RunViews(run.book, run.id, **options)
        await views.read_now()
        views.close()
        return exchange_of(views.chat.chat, message).chat

    return run.book.core.service.call(read)


def test_a_try_quotes_the_steer_while_it_works_and_once_in_each_form_of_its_approval(book, tmp_path):
    steered(book)
    second = at_lookup(book, "Be brief.")
    assert card(second).frame.left_out == f"{STEERED} This try does not have that steer."

    item = approval_of(second)

    shown = card(second)
    forms = [str(item), str(book.pending()[0]), str(shown), render_html(shown), shown.asks[0].html]
    forms += [str(second.chat), render_html(second.chat)]
    assert [(form.count(STEERED), form.count(PROPOSED)) for form in forms] == [(1, 1)] * len(forms)
    assert "only half" not in str(card(second, with_tries=False))
    second.export(tmp_path / "run.html")
    assert "only half" not in (tmp_path / "run.html").read_text()


def test_a_try_names_the_steer_until_it_is_sent_again(book):
    steered(book)
    second = at_lookup(book, "Be brief.")
    assert STEERED in card(second).frame.left_out

    second.steer("only half")

    assert card(second).frame.left_out == ""
    released.set()
    second.wait(DEADLINE)
    assert card(second).frame.left_out == ""


def test_after_a_further_edit_only_an_approval_recalls_the_steer(book):
    steered(book)
    approval_of(at_lookup(book, "Be brief."))

    third = at_lookup(book, "Be kind.")

    assert card(third).frame.left_out == ""
    assert approval_of(third).warning == f"{STEERED} {PROPOSED}"


def test_a_try_that_reuses_the_replies_of_a_try_without_the_steer_lacks_it_too(book):
    steered(book)
    approval_of(at_lookup(book, "Be brief."))
    agent = billing("Be brief.")

    third = book.start(agent, ORDER, cell="ask", conversation=True, reread=True)

    assert approval_of(third).warning == f"{STEERED} {PROPOSED}"
    assert third.calls().find("2.0").is_copied


def test_a_try_that_is_about_to_repeat_the_steer_says_nothing(book):
    steered(book)
    entered.clear()
    released.clear()
    agent = billing("Refund.")

    second = book.start(agent, ORDER, cell="ask", conversation=True, reread=True)

    assert entered.wait(DEADLINE)
    assert card(second).frame.left_out == ""
    released.set()
    second.wait(DEADLINE)
    assert "steer, read at turn 2" in str(card(second))
    assert card(second).frame.left_out == ""


def test_only_the_exchange_concerned_says_it_and_a_recorded_result_does_not(book):
    steered(book)
    second = at_lookup(book, "Be brief.")
    second.approve(approval_of(second).subject)
    second.wait(DEADLINE)
    second.follow_up("Thanks.", request_id=f"{CELL_REQUEST}thanks")
    second.wait(DEADLINE)

    frame = card(second).frame
    assert STEERED in frame.left_out
    assert card(second, f"{CELL_REQUEST}thanks").frame.left_out == ""
    recorded = for_execution(frame, "finished", "9999", tab="chat", checked=Checked(), last="2000")
    assert recorded.left_out == ""


def test_a_try_that_keeps_a_steered_answer_says_nothing(book):
    first = steered(book)
    first.follow_up("Thanks.", request_id=f"{CELL_REQUEST}a")
    first.wait(DEADLINE)
    edited = tries.TryMessage("Bye.", f"{CELL_REQUEST}b", replaces=f"{CELL_REQUEST}a")
    agent = billing("Be brief.")
    core = book.core

    run_id, as_try = core.service.call(tries.next_try, core, "ask", tries.CurrentCode.of(agent), ["message"], edited)
    Starter(core).start(agent, ORDER, run_id, None, None, {"conversation": True, "as_try": as_try}, detached=False)

    second = book.get(run_id)
    second.wait(DEADLINE)
    assert card(second, None).frame.left_out == ""


def test_a_fork_lacks_a_steer_after_its_point_and_so_does_a_fork_of_that_fork(book):
    first = steered(book, "only half” <b>\n\u202e" + "x" * 500)

    before = first.fork(at="1.1")
    after = first.fork(at="2.1")

    assert approval_of(after).warning == ""
    assert approval_of(first.fork(at="2.steer", value="pay all")).warning == ""
    warning = approval_of(before).warning
    assert approval_of(first.fork(at="2.steer")).warning == warning
    assert warning.startswith('The original was steered with “only half" <b> \\u202exxx')
    assert len(warning) < 220
    assert "<b> " not in card(before).asks[0].html
    assert approval_of(before.fork(at="1.1")).warning.startswith(
        "A run before the original was steered with “only half"
    )


def test_a_fork_does_not_lack_a_steer_that_its_original_has_received_later(book):
    first = at_lookup(book)
    fork = first.fork(at="1.0")
    wait_until(lambda: len(fork.calls()) > 0)
    first.steer("only half")
    released.set()
    first.wait(DEADLINE)

    assert approval_of(fork).warning == ""


def test_a_try_says_that_the_previous_one_was_stopped(book):
    first = at_lookup(book)
    first.stop()
    released.set()
    with pytest.raises(RunStopped):
        first.wait(DEADLINE)

    second = at_lookup(book, "Be brief.")

    assert approval_of(second).warning == "Try 1 was stopped. This call was proposed without that stop."
    assert "result: ([-stopped-])" in repr(compare(first, second))


def test_a_withdrawn_steer_is_not_quoted(book):
    first = at_lookup(book)
    first.steer("poison", request_id="placed")
    released.set()
    wait_until(lambda: first.status == "halted")
    first.withdraw("placed")
    first.resume()
    first.wait(DEADLINE)

    second = at_lookup(book, "Be brief.")

    assert "poison" not in str(card(second))
