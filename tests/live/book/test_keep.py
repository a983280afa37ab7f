"""Keep answers an approval with the result of an earlier try's call (internals/tries.md, Keep)."""

import asyncio
from functools import partial

import pytest
from support import planned_agents
from support.deadlines import DEADLINE
from support.planned_agents import edited_mail, logged, mail, planned_agent, planned_pydantic_agent
from support.processes import wait_until

from agentbook import FunctionAgent, OperationRejected, RunStopped, ToolCall, journaled_tools, tool
from agentbook.base.ids import CELL_REQUEST
from agentbook.book.commands import operations
from agentbook.durable.journal.approval_requests import approval_id
from agentbook.durable.runs import answers
from agentbook.durable.runs.answers import Amendment
from agentbook.live_views.presenters import RunViews
from agentbook.views.chat.exchanges import exchange_of

routes = pytest.mark.parametrize("agent", [planned_agent, planned_pydantic_agent], ids=["Agent", "Pydantic AI"])
post = tool(replay="unsafe", name="post")(edited_mail)


@pytest.fixture
def book(new_book):
    planned_agents.reset()
    return new_book()


def start(book, agent, **options):
    return book.start(agent, "go", cell="ask", **options)


def approvals(run, count=1):
    def listed():
        return [item for item in run.pending() if item.kind == "approval"]

    wait_until(lambda: len(listed()) == count or run.status in ("completed", "halted"))
    return listed()


def keep(run, request):
    return run.book.core.service.call(operations.keep, run.book.core, run.id, request.position or request.subject)


def card(run):
    async def read():
        views = RunViews(run.book, run.id)
        await views.read_now()
        views.close()
        return str(exchange_of(views.chat.chat, None).chat)

    return run.book.core.service.call(read)


def with_agent(text):
    return planned_agent(f"mail {text}", "post x", more=[post])


def with_pydantic_ai(text):
    return planned_pydantic_agent(f"mail {text}", "edited_mail x", more=[edited_mail])


def with_sub_agent(text):
    return planned_agent("helper go", "post x", helper=planned_agent(f"mail {text}"), more=[post])


def with_function(text):
    send, send_other = journaled_tools([mail, edited_mail])
    return FunctionAgent(lambda _: f"{send(text)}; {send_other('x')}", name="clerk")


async def mail_in_step(text: str, call: ToolCall) -> str:
    return await call.step("send", mail, text, replay="unsafe")


def with_step(text):
    return planned_agent(f"mail {text}", "post x", mail=mail_in_step, replay="safe", more=[post])


@pytest.mark.rule("a-try-repeats-no-effect")
@pytest.mark.filterwarnings("ignore:Tool .* was called before any model request")
@pytest.mark.parametrize("clerk", [with_agent, with_pydantic_ai, with_sub_agent, with_function, with_step])
def test_a_kept_effect_is_matched_in_its_try_and_guards_the_later_ones(book, clerk):
    start(book, clerk("a")).wait(DEADLINE)

    for wording, asks in (("b", True), ("c", True), ("b", False), ("a", False)):
        run = start(book, clerk(wording))
        if asks:
            (request,) = approvals(run)
            assert (request.earlier.maker, request.earlier.arguments) == ("try 1", {"text": "a"})
            assert (request.earlier.can_keep, request.earlier.is_same_message) == (True, True)
            keep(run, request)
        assert run.wait(DEADLINE) == "sent a; delivered x"
        if asks:
            keep(run, request)  # a repetition is harmless
            assert "kept from try 1" in card(run)
        assert "Only other tries" not in card(run)
        assert "supplied" not in card(run)
        assert ("kept the result of try 1" in card(run)) == (wording != "a")

    assert logged("mail") == ["mail a", "mail x"]


@routes
def test_after_a_keep_only_the_same_tool_asks_and_only_for_the_same_message(book, agent):
    start(book, agent("mail a go"), conversation=True).wait(DEADLINE)
    options = {"more": [post]} if agent is planned_agent else {"more": [edited_mail]}
    other = "post" if agent is planned_agent else "edited_mail"

    for word in ("first", "second"):  # the second try reuses the decision
        run = start(book, agent("mail b $", f"{other} x $", f"mail {word} $", **options), conversation=True)
        if word == "first":
            keep(run, *approvals(run))
        (request,) = approvals(run)
        assert (request.arguments, request.earlier) == ({"text": f"{word} go"}, None)
        with pytest.raises(OperationRejected, match="answers only one call"):
            keep(run, request)
    run.approve(request.subject)
    run.wait(DEADLINE)

    run.follow_up("more", request_id=f"{CELL_REQUEST}more")

    assert run.wait(DEADLINE) == "sent b more; delivered x more; sent second more"


@routes
def test_two_open_approvals_cannot_keep_the_same_result(book, agent):
    start(book, agent("mail a")).wait(DEADLINE)
    run = start(book, agent("mail b + mail c"))
    requests = approvals(run, 2)

    async def keep_both():
        keeping = (operations.keep(book.core, run.id, request.subject) for request in requests)
        return await asyncio.gather(*keeping, return_exceptions=True)

    outcomes = book.core.service.call(keep_both)

    assert [isinstance(outcome, OperationRejected) for outcome in outcomes].count(True) == 1
    (left,) = approvals(run)
    assert left.earlier is None
    run.approve(left.subject)
    assert sorted(run.wait(DEADLINE).split("; ")) == ["sent a", f"sent {left.arguments['text']}"]


def test_the_holder_refuses_a_second_keep_that_another_process_has_stored_at_the_same_time(book):
    start(book, planned_agent("mail a")).wait(DEADLINE)
    run = start(book, planned_agent("mail b + mail c"))

    for request in approvals(run, 2):
        decision = Amendment("value", "sent a", request.earlier.source)
        store = partial(answers.answer, by=None, reason=None, redactor=book.core.redactor)
        book.core.call(store, run.id, approval_id(request.subject), decision)

    first, second = run.wait(DEADLINE).split("; ")
    assert (first, "Make the call again" in second) == ("sent a", True)


@routes
@pytest.mark.parametrize("plan", ["mail b + mail c", "mail c + mail b", "mail c + mail a"])
def test_a_result_that_answers_another_call_of_the_reply_is_not_offered(book, agent, plan):
    start(book, agent("mail a")).wait(DEADLINE)
    second = start(book, agent("mail b"))
    keep(second, *approvals(second))
    second.wait(DEADLINE)

    run = start(book, agent(plan))

    wait_until(lambda: run.status in ("waiting", "completed"))
    for request in run.pending():
        assert request.earlier is None
        run.approve(request.subject)
    assert sorted(run.wait(DEADLINE).split("; ")) == ["sent a", "sent c"]
    assert logged("mail") == ["mail a", "mail c"]


@pytest.mark.parametrize(("agent", "approved"), [(planned_agent, "bounce"), (planned_pydantic_agent, "other")])
def test_the_most_similar_call_is_offered_whatever_has_happened_in_between(book, agent, approved):
    start(book, agent("mail Dear Ada", "mail Dear Bob"), conversation=True).wait(DEADLINE)
    for wording, decision in (("stopped", "stop"), ("denied", "deny"), ("replaced", None), (approved, "approve")):
        run = start(book, agent(f"mail {wording}"), conversation=True)
        (request,) = approvals(run)
        if decision == "stop":
            run.stop()
            with pytest.raises(RunStopped):
                run.wait(DEADLINE)
        elif decision is not None:
            getattr(run, decision)(request.subject)
            run.wait(DEADLINE)

    run = start(book, agent("mail Hello Bob + mail Hello Ada"), conversation=True)
    for request in approvals(run, 2):
        keep(run, request)

    assert run.wait(DEADLINE) == "sent Dear Bob; sent Dear Ada"
    assert logged("mail") == ["mail Dear Ada", "mail Dear Bob", f"mail {approved}"]


def test_the_call_of_the_same_message_comes_first_and_no_other_counts_as_the_same(book):
    first = start(book, planned_agent("mail a $"), conversation=True)
    first.wait(DEADLINE)
    first.follow_up("more", request_id=f"{CELL_REQUEST}more")
    first.wait(DEADLINE)

    run = start(book, planned_agent("mail a more of $"), conversation=True)
    keep(run, *approvals(run))
    assert run.wait(DEADLINE) == "sent a go"

    for request_id in ("typed", f"{CELL_REQUEST}new", f"{CELL_REQUEST}more"):
        run.follow_up(request_id, request_id=request_id)
        (request,) = approvals(run)
        assert request.earlier.can_keep
        assert request.earlier.is_same_message == request_id.endswith("more")
        run.deny(request.subject)
        run.wait(DEADLINE)


@pytest.mark.parametrize("earlier", ["mail bounce + mail a", "mail timeout", "post a", "dismissed", "purged"])
def test_only_a_result_of_the_same_tool_that_still_guards_can_be_kept(book, earlier):
    first = start(book, planned_agent(earlier if " " in earlier else "mail a", more=[post]))
    first.wait(DEADLINE)
    run = start(book, planned_agent("mail bounce timeout", more=[post]))
    approvals(run)
    if earlier == "dismissed":
        run.override("removed", "ask#1.1")
    if earlier == "purged":
        book.purge(first.id)

    (request,) = approvals(run)

    assert (request.earlier is not None) == earlier.startswith("mail")
    assert ("The earlier one cannot be kept" in request.text) == earlier.startswith("mail")
    assert ("may still be running" in request.text) == (earlier == "mail timeout")
    with pytest.raises(OperationRejected, match="Cannot keep an earlier result"):
        keep(run, request)


def test_a_replayed_step_does_not_run_unasked_although_a_keep_has_removed_the_reason_for_its_approval(book, new_book):
    more = [tool(read_only=True, name="post")(mail_in_step)]
    start(book, planned_agent("mail a", more=more)).wait(DEADLINE)
    clerk = planned_agent("post x + helper go", helper=planned_agent("mail b"), more=more)
    run = start(book, clerk)
    of_step, of_mail = sorted(approvals(run, 2), key=lambda request: request.earlier is not None)

    keep(run, of_mail)
    wait_until(lambda: any(call.kept_source for call in run.calls()))
    wait_until(lambda: run.status == "waiting")
    book.close()
    run = start(new_book(), clerk)
    run.deny(of_step.subject)
    for asked_again in run.pending(DEADLINE):
        run.deny(asked_again.subject)

    assert "denied" in run.wait(DEADLINE)
    assert logged("mail") == ["mail a"]
