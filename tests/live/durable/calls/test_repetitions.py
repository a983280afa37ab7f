"""An unknown outcome blocks its repetition by any caller (internals/journal.md, Repetitions)."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest
from support.bank_programs import asked
from support.deadlines import DEADLINE
from support.processes import wait_until
from support.reasons import raises_reason

from agentbook import Agent, RetryPolicy, ScriptedModel, ToolCall, handler, sub_agent, tool, workflow
from agentbook.base.errors import OperationRejected, OutcomeUnknown, ResumeHalt, RunHalted
from agentbook.book.reading.export import loaded, read_tree
from agentbook.durable.calls.reconcilers import did_not_happen, happened, unknown
from agentbook.durable.journal.check import repetitions
from agentbook.durable.journal.fold import fold
from agentbook.durable.journal.fold_cache import Memo, build, parse
from agentbook.durable.journal.records import Answer


class Bank:
    """Counts refunds. The first `lost` of them take effect, but their response is lost."""

    def __init__(self, lost=1):
        self.refunds, self.lost = [], lost

    async def pay(self, order):
        self.refunds.append(order)
        if len(self.refunds) <= self.lost:
            raise OutcomeUnknown("no response")
        return "refunded"

    def tool(self, name="refund", **options):
        @tool(replay="unsafe", name=name, **options)
        async def refund(order: int) -> str:
            return await self.pay(order)

        return refund


def refund(order, call_id=None):
    return ToolCall("refund", {"order": order}, call_id)


def clerk(tools, *replies, name="clerk", **options):
    return Agent(name, model=ScriptedModel([*replies, "done"]), tools=tools, **options)


def approval_of(run):
    wait_until(lambda: run.pending() or run.info.ended)
    pending = run.pending()
    assert [each.kind for each in pending] == ["approval"]
    return pending[0]


def finish(run):
    answer = run.wait(DEADLINE, until="pause")
    assert run.check(), run.check()
    return answer


def fails_once(first, then):
    """Return a handler whose first attempt makes some calls and fails, and whose second attempt makes others."""

    @handler("clerk", retry=RetryPolicy(max_attempts=2, delay=0.01))
    async def retried(ctx):
        await (first if (ctx.iteration, ctx.attempt) == (0, 1) else then)(ctx, await ctx.journal())
        if (ctx.iteration, ctx.attempt) == (0, 1):
            await ctx.fail(RuntimeError("try again"))
        elif not ctx.ended:
            await ctx.complete("done")

    return retried


@pytest.mark.parametrize("in_sub_agent", [False, True])
@pytest.mark.parametrize(
    ("resolution", "says", "may_repeat"),
    [
        ({"value": "refunded"}, "It may repeat refund(order=1), which took effect.", True),
        ({"did_not_happen": True}, "The earlier refund(order=1) had no effect.", False),
        ({"error": "declined"}, "The earlier refund(order=1) had no effect.", False),
    ],
    ids=["happened", "did not happen", "failed"],
)
def test_an_approval_is_worded_from_what_is_known_now(book, in_sub_agent, resolution, says, may_repeat):
    agent = clerk([Bank().tool()], refund(1), refund(2))
    if in_sub_agent:
        agent = clerk([sub_agent("clerk", "Refunds.", agent)], ToolCall("clerk", {"input": "Go."}), name="boss")
    run = book.start(agent, "Go.")
    asked = approval_of(run)
    assert asked.may_repeat
    run.resolve(asked.unknown[0].subject, **resolution)
    asked = approval_of(run)
    assert (says in asked.text, "unknown" in asked.text, asked.may_repeat) == (True, False, may_repeat)


@pytest.mark.rule("an-unknown-outcome-is-not-repeated-silently")
def test_a_later_reply_needs_an_approval_that_shows_the_unknown_call(book):
    bank = Bank()
    run = book.start(clerk([bank.tool()], refund(1), refund(2)), "Go.", run_id="r")
    asked = approval_of(run)
    assert "May refund(order=2) run?" in asked.prompt
    assert "refund(order=1), whose outcome is unknown" in asked.prompt
    assert [(call.subject, call.input) for call in asked.unknown] == [("r.agent.0.1", {"order": 1})]
    assert "agentbook resolve r 1.1" in asked.command
    assert [(ask.kind, ask.subject) for ask in run._beside()[1]] == [
        ("approval", asked.subject),
        ("unknown", "r.agent.0.1"),
    ]
    assert bank.refunds == [1]
    run.approve(asked.subject)
    assert (finish(run), bank.refunds) == ("done", [1, 2])

    unapproved = [record for record in run.journal() if not isinstance(record, Answer)]
    assert [violation.rule for violation in repetitions(unapproved)] == ["no repetition without an approval"]


@pytest.mark.rule("an-unknown-outcome-is-not-repeated-silently")
def test_neither_an_approval_nor_a_denial_allows_the_next_repetition(book):
    bank = Bank(lost=2)
    run = book.start(clerk([bank.tool()], *map(refund, [1, 2, 3, 4])), "Go.")
    run.approve(approval_of(run).subject)
    run.deny(approval_of(run).subject)
    asked = approval_of(run)
    assert [call.input for call in asked.unknown] == [{"order": 1}, {"order": 2}]
    assert bank.refunds == [1, 2]


def test_a_model_that_was_told_can_call_other_tools_without_an_approval(book):
    bank = Bank()

    @tool(replay="safe")
    def notify(*, call: ToolCall) -> str:
        return call.key

    replies = refund(1), ToolCall("notify", {}), ToolCall("credit", {"order": 2})
    run = book.start(clerk([bank.tool(), bank.tool("credit"), notify], *replies), "Go.")
    assert (finish(run), bank.refunds) == ("done", [1, 2])


def test_tell_model_lets_other_tools_and_steps_run(book):
    bank = Bank()
    tools = [bank.tool(on_unknown="tell_model"), bank.tool("credit")]

    @workflow()
    async def goes_on(run, _):
        await run.agent("clerk", clerk(tools, refund(1), ToolCall("credit", {"order": 2})), "Go.")
        return await run.step("invoice", bank.pay, 3)

    assert (finish(book.start(goes_on)), bank.refunds) == ("refunded", [1, 2, 3])


@pytest.mark.rule("plain-python")
@pytest.mark.parametrize("outcome", [{"value": "refunded"}, {"error": "declined"}, {"did_not_happen": True}], ids=str)
@pytest.mark.parametrize("on_unknown", ["ask", "halt"])
@pytest.mark.parametrize("is_nested", [False, True])
def test_the_steps_after_an_agent_run_once_its_unknown_call_is_resolved(book, outcome, on_unknown, is_nested):
    bank, mails = Bank(), []
    agent = clerk([bank.tool(on_unknown=on_unknown)], refund(1))
    if is_nested:
        agent = clerk([sub_agent("ask", "Refunds.", agent)], ToolCall("ask", {"input": "Go."}), name="boss")

    @workflow()
    async def ticket(run, _):
        await run.agent("clerk", agent, "Go.")
        await run.step("mail", mails.append, "bob")
        await run.step("copy", mails.append, "ann")

    run = book.start(ticket)
    with pytest.raises(RunHalted):
        run.wait()
    (halt,) = run.pending(DEADLINE)
    assert (halt.name, mails) == ("refund", [])
    run.resolve(halt.subject, **outcome)
    run.wait()
    assert mails == ["bob", "ann"]
    assert run.check(), run.check()


@pytest.mark.rule("plain-python")
@pytest.mark.anyio
@pytest.mark.parametrize("by", ["operator", "reconciler"])
async def test_the_step_of_a_cell_runs_once_the_unknown_call_of_its_agent_is_resolved(book, by):
    bank, mails = Bank(), []
    agent = clerk([bank.tool(reconcile=lambda *_: happened("ok") if by == "reconciler" else unknown)], refund(1))

    async def cell():
        async with book.run("r") as run:
            await run.agent("clerk", agent, "Go.")
            await run.step("mail", mails.append, "bob")

    if by == "operator":
        with pytest.raises(ResumeHalt) as halt:
            await cell()
        await asyncio.to_thread(book.get("r").resolve, halt.value.subject, value="ok")
    await cell()
    assert (bank.refunds, mails) == ([1], ["bob"])


@pytest.mark.rule("one-effect-per-key")
def test_an_effect_key_keeps_a_fallback_from_repeating_a_resolved_call(book):
    bank = Bank()

    @workflow()
    async def falls_back(run, _):
        await run.agent("clerk", clerk([bank.tool(once="refund:{order}")], refund(1)), "Go.")
        return await run.step("refund", bank.pay, order=1, once="refund:1")

    run = book.start(falls_back)
    with pytest.raises(RunHalted):
        run.wait()
    run.resolve(run.pending(DEADLINE)[0].subject, value="Receipt 7")
    assert (run.wait(), bank.refunds) == ("Receipt 7", [1])


def test_resolving_the_unknown_call_does_not_answer_the_approval(book):
    bank = Bank()
    run = book.start(clerk([bank.tool()], refund(1), refund(1), refund(2)), "Go.")
    asked = approval_of(run)
    run.resolve(asked.unknown[0].subject, value="refunded")
    with raises_reason(OperationRejected, "already_resolved"):
        run.resolve(asked.unknown[0].subject, did_not_happen=True)
    assert (approval_of(run).subject, approval_of(run).unknown) == (asked.subject, ())
    run.deny(asked.subject)
    wait_until(lambda: approval_of(run).subject != asked.subject)
    run.approve(approval_of(run).subject)
    assert (finish(run), bank.refunds) == ("done", [1, 2])


@pytest.mark.parametrize(
    ("resolution", "order", "asks"),
    [(None, 2, True), ({"did_not_happen": True}, 1, False), ({"value": "ok"}, 2, True), ({"value": "ok"}, 1, True)],
)
def test_a_follow_up_asks_unless_the_call_has_not_happened(book, resolution, order, asks):
    bank = Bank()
    run = book.start(clerk([bank.tool()], refund(1), "check it", refund(order)), "Go.", run_id="r", conversation=True)
    assert run.wait() == "check it"
    if resolution is not None:
        run.resolve("r.agent.0.1", **resolution)
        assert run.wait() == "check it"
        assert "about to continue" not in str(run.timeline)
    run.follow_up("Again.")
    if asks:
        run.deny(approval_of(run).subject)
    assert (run.wait(), bank.refunds) == ("done", [1] if asks else [1, order])
    assert run.check(), run.check()


@pytest.mark.rule("an-unknown-outcome-is-not-repeated-silently")
@pytest.mark.parametrize("first", ["parent", "child"])
@pytest.mark.parametrize("second", ["parent", "child"])
def test_the_scope_is_the_whole_tree_of_runs(book, first, second):
    bank = Bank()
    calls = {"parent": refund(1), "child": ToolCall("delegate", {"input": "Refund."})}
    tools = [bank.tool(), sub_agent("delegate", "Refunds.", clerk([bank.tool()], refund(1), name="junior"))]
    run = book.start(clerk(tools, calls[first], calls[second], calls[second]), "Go.")
    asked = approval_of(run)
    assert bank.refunds == [1]
    run.resolve(asked.unknown[0].subject, did_not_happen=True)
    run.approve(asked.subject)
    assert (finish(run), bank.refunds) == ("done", [1, 1, 1])


def test_agents_of_a_workflow_share_their_unknown_calls_and_the_audit_sees_the_tree(book):
    bank = Bank()
    agent = clerk([bank.tool()], refund(1))

    @workflow()
    async def twice(run, _):
        return [await run.agent(name, agent, "Go.") for name in ("first", "second")]

    run = book.start(twice)
    run.approve(approval_of(run).subject)
    assert finish(run) == ["done", "done"]
    unapproved = [
        whole._replace(records=[record for record in whole.records if not isinstance(record, Answer)])
        for whole in book.core.call(read_tree, run.id)
    ]
    rules = [violation.rule for violation in loaded(unapproved).check().violations]
    assert rules.count("no repetition without an approval") == 1


def test_a_call_that_a_sibling_is_still_executing_is_not_unknown(book):
    both = asyncio.Barrier(2)
    started = asyncio.Event()

    @tool(replay="unsafe", name="refund")
    async def slow(order: int) -> str:
        started.set()
        await both.wait()
        return "refunded"

    @workflow()
    async def side_by_side(run, _):
        agent = clerk([slow], refund(1))
        first = asyncio.create_task(run.agent("first", agent, "Go."))
        await started.wait()
        return [await run.agent("second", agent, "Go."), await first]

    assert finish(book.start(side_by_side)) == ["done", "done"]


def test_agents_that_start_while_a_sibling_passes_the_gate_need_no_approval(book):
    @tool(replay="unsafe", name="refund")
    async def slow(order: int) -> None:
        await asyncio.sleep(0.05)

    @workflow()
    async def many(run, _):
        return await asyncio.gather(*(run.agent(f"a{n}", clerk([slow], refund(n)), "Go.") for n in range(20)))

    assert finish(book.start(many)) == ["done"] * 20


@pytest.mark.rule("an-unknown-outcome-is-not-repeated-silently")
def test_a_sub_agent_is_checked_again_after_it_has_continued(book):
    bank = Bank()

    @workflow()
    async def interleaved(run, _):
        first = asyncio.create_task(run.agent("first", clerk([bank.tool(approve=True)], refund(1)), "Go."))
        await run.ask("wait", "Is the first agent waiting?", bool)
        await run.agent("other", clerk([Bank(lost=0).tool()], refund(2), name="other"), "Go.")
        await first
        await run.agent("last", clerk([bank.tool()], refund(3), name="last"), "Go.")

    run = book.start(interleaved, run_id="r")
    wait_until(lambda: len(run.pending()) == 2)
    run.answer("wait", True)
    wait_until(lambda: any(record.kind == "step.value" for record in run.journal()))
    run.approve(approval_of(run).subject)
    wait_until(lambda: run.info.ended or any(each.unknown for each in run.pending()))
    assert bank.refunds == [1]


@pytest.mark.rule("an-unknown-outcome-is-not-repeated-silently")
@pytest.mark.parametrize("how", ["interrupted", "own timeout"])
def test_a_handler_cannot_retry_an_unknown_call_by_itself(book, how):
    bank = Bank()

    @handler("clerk")
    async def impatient(ctx):
        journal = await ctx.journal()

        async def hang(call):
            bank.refunds.append(1)
            limit.reschedule(0)
            await asyncio.Event().wait()

        try:
            async with asyncio.timeout(None) as limit:
                await journal.tool(refund(1), "unsafe", hang if how == "own timeout" else lambda _: bank.pay(1))
        except TimeoutError:
            pass
        await journal.tool(refund(2), "unsafe", lambda _: bank.pay(2))
        await ctx.complete("done")

    approval_of(book.start(impatient))
    assert bank.refunds == [1]


def test_a_handler_may_make_the_calls_of_one_reply_one_after_the_other(book):
    bank = Bank()

    @handler("clerk")
    async def loop(ctx):
        journal = await ctx.journal()
        for order in await journal.model(lambda: asyncio.sleep(0, [1, 2])):
            await journal.tool(refund(order, f"call-{order}"), "unsafe", lambda call: bank.pay(call.input["order"]))
        await ctx.complete("done")

    assert (finish(book.start(loop)), bank.refunds) == ("done", [1, 2])


@pytest.mark.rule("an-unknown-outcome-is-not-repeated-silently")
@pytest.mark.parametrize("turn", [0, 1])
def test_a_completed_call_that_a_new_attempt_does_not_match_needs_approvals_until_the_answer(book, turn):
    bank = Bank(lost=0)

    def pay(journal, order):
        return journal.tool(refund(order), "unsafe", lambda _: bank.pay(order))

    async def then(ctx, journal):
        if ctx.iteration < turn:
            await ctx.continue_()
        elif ctx.iteration == turn:
            await pay(journal, 2)
            await ctx.continue_()
        elif ctx.iteration == turn + 1:
            await pay(journal, 1)
            ctx.answered = True
            await ctx.continue_()
        else:
            await pay(journal, 3)

    run = book.start(fails_once(lambda _, journal: pay(journal, 1), then))
    asked = approval_of(run)
    assert "which took effect" in asked.prompt
    assert bank.refunds == [1]
    whole = fold(run.journal())
    assert build(parse(Memo(whole.upto, "", 0, whole).encode())).fold == whole
    run.approve(asked.subject)
    wait_until(lambda: len(bank.refunds) > 1)
    wait_until(lambda: run.pending() or run.info.ended)
    assert bank.refunds == [1, 2]
    run.deny(approval_of(run).subject)
    assert (finish(run), bank.refunds) == ("done", [1, 2, 3])


@pytest.mark.rule("an-unknown-outcome-is-not-repeated-silently")
def test_a_new_attempt_of_a_handler_cannot_repeat_a_call_under_another_name(book):
    bank = Bank(lost=0)

    def pay_with(name):
        return lambda _, journal: journal.tool(ToolCall(name, {"order": 1}), "unsafe", lambda _: bank.pay(1))

    run = book.start(fails_once(pay_with("refund"), pay_with("pay_back")))
    wait_until(lambda: run.pending() or run.info.ended)
    assert bank.refunds == [1]
    run.deny(approval_of(run).subject)
    assert (finish(run), bank.refunds) == ("done", [1])


@pytest.mark.parametrize("through", ["sub-agent", "step"])
def test_a_new_attempt_cannot_reword_a_call_that_had_an_effect_further_down(new_book, clock, through):
    book, bank, hang = new_book(clock=clock), Bank(lost=0), asyncio.Event()
    wordings = iter(["Refund 1.", "Please refund 1."])

    @tool(replay="safe", name="delegate")
    async def with_step(input: str, *, call: ToolCall) -> str:  # noqa: A002 - as a sub-agent names it
        return await call.step("pay", bank.pay, 1)

    @tool(replay="safe")
    async def wait() -> None:
        if not hang.is_set():
            clock.advance(timedelta(seconds=70))
        await hang.wait()

    async def model(request):
        return [ToolCall("delegate", {"input": next(wordings)}), ToolCall("wait")]

    junior = sub_agent("delegate", "Refunds.", clerk([bank.tool()], refund(1), name="junior"))
    tools = [junior if through == "sub-agent" else with_step, wait]
    run = book.start(Agent("boss", model=model, tools=tools, timeout=60, max_concurrency=1), "Go.")
    with pytest.raises(RunHalted):
        run.wait()
    book.core.user.loop.call_soon_threadsafe(hang.set)
    run.retry()
    assert "which took effect" in approval_of(run).prompt
    assert bank.refunds == [1]


def test_a_safe_tool_with_an_unknown_step_is_not_called_again(book):
    bank = Bank()

    @tool(replay="safe", name="refund")
    async def with_step(order: int, *, call: ToolCall) -> str:
        started = asyncio.Event()
        loop = asyncio.get_running_loop()

        async def pay():
            bank.refunds.append(order)
            loop.call_soon_threadsafe(started.set)
            await asyncio.Event().wait()

        paying = asyncio.create_task(call.step("pay", pay))
        await started.wait()
        raise RuntimeError(f"gave up on {paying.get_name()}")

    run = book.start(clerk([with_step], refund(1), refund(2)), "Go.", run_id="r")
    assert [call.subject for call in approval_of(run).unknown] == ["r.agent.@r.agent.0.1/pay"]
    run.resolve("r.agent.@r.agent.0.1/pay", value="refunded")
    assert (approval_of(run).unknown, bank.refunds) == ((), [1])


def test_a_result_that_could_not_be_stored_blocks_a_repetition(book):
    @tool(replay="unsafe", name="refund")
    async def unstorable(order: int) -> object:
        return object()

    assert approval_of(book.start(clerk([unstorable], refund(1), refund(1)), "Go.")).unknown


@pytest.mark.rule("at-most-once")
def test_a_call_in_flight_is_not_resumed_as_a_sub_agent(new_book):
    paid = []

    @tool(replay="unsafe")
    def refund() -> str:
        paid.append(42)
        return "refunded"

    @tool(replay="safe", name="clerk")
    async def in_steps(input: str, *, call: ToolCall) -> str:  # noqa: A002 - the parameter of a sub-agent
        await call.step("pay", paid.append, 42)
        return await call.ask("Is the receipt sent?", str)

    def start(book, clerk):
        model = ScriptedModel([ToolCall("clerk", {"input": "Refund."}), "Done."])
        return book.start(Agent("support", model=model, tools=[clerk]), "Refund.", run_id="r")

    with new_book() as book:
        question = asked(start(book, in_steps))
    clerk = Agent("clerk", model=ScriptedModel([ToolCall("refund", {}), "Done."]), tools=[refund])
    run = start(new_book(), sub_agent("clerk", "Refunds.", clerk))
    run.answer(question, "Yes.")
    with suppress(RunHalted):
        run.wait()
    assert (paid, run.status) == ([42], "halted")


@pytest.mark.rule("no-retry-over-an-unknown-outcome")
def test_a_renamed_tool_does_not_escape_the_approval(book):
    bank = Bank()
    replies = refund(1), "check it", ToolCall("pay_back", {"order": 1})
    assert book.start(clerk([bank.tool()], *replies), "Go.", run_id="r", conversation=True).wait() == "check it"
    run = book.start(clerk([bank.tool("pay_back")], *replies), "Go.", run_id="r", conversation=True)
    run.follow_up("Again.")
    wait_until(lambda: run.pending() or len(bank.refunds) > 1)
    assert [call.name for each in run.pending() for call in each.unknown] == ["refund"]


@pytest.mark.rule("no-retry-over-an-unknown-outcome")
def test_retry_is_refused_until_the_unknown_call_of_the_turn_is_resolved(book):
    bank = Bank()

    @handler("clerk")
    async def buggy(ctx):
        outcome = await (await ctx.journal()).tool(refund(1), "unsafe", lambda _: bank.pay(1))
        if outcome.interrupted:
            raise KeyError("a bug")
        await ctx.complete(outcome.output)

    run = book.start(buggy, run_id="r")
    with pytest.raises(RunHalted):
        run.wait()
    with pytest.raises(RunHalted, match="cannot retry") as refused:
        run.retry()
    assert [call.subject for call in run.pending(DEADLINE)[0].unknown] == [refused.value.halt.subject]
    run.resolve(refused.value.halt.subject, did_not_happen=True)
    assert run.status == "halted"
    run.retry()
    assert (finish(run), bank.refunds) == ("refunded", [1, 1])


@pytest.mark.rule("fencing-tokens-increase")
@pytest.mark.parametrize("host", ["tool", "step"])
def test_a_reconciler_can_ask_for_the_fencing_token(book, host):
    fences = []

    def look_up(given, key, *, fencing_token):
        fences.append(fencing_token)
        return did_not_happen

    @workflow()
    async def pay(run, _):
        await run.step("refund", Bank().pay, 1, reconcile=look_up)

    agent = clerk([Bank().tool(reconcile=look_up, on_unknown="halt")], refund(1))
    run = book.start(agent, "Go.") if host == "tool" else book.start(pay)
    with pytest.raises(RunHalted):
        run.wait()
    assert fences == [run.journal()[0].seq]


@pytest.mark.rule("an-unknown-outcome-is-not-repeated-silently")
@pytest.mark.parametrize(("same", "took_effect"), [("name", False), ("function", True), ("handler", False)])
def test_a_step_halts_until_the_tool_call_that_it_might_repeat_is_resolved(book, same, took_effect):
    bank = Bank()
    pay_back = bank.tool("pay_back")

    @workflow()
    async def falls_back(run, _):
        await run.agent("clerk", clerk([pay_back], ToolCall("pay_back", {"order": 1})), "Go.")
        name, function = ("pay_back", bank.pay) if same == "name" else ("again", pay_back.function)
        return await run.step(name, function, 1)

    @handler("clerk")
    async def by_hand(ctx):
        await (await ctx.journal()).tool(refund(1), "unsafe", lambda _: bank.pay(1))
        await ctx.complete(await (await ctx.workflow()).step("refund", bank.pay, 1))

    run = book.start(by_hand if same == "handler" else falls_back)
    wait_until(lambda: run.pending() or run.info.ended)
    assert bank.refunds == [1]
    run.resolve(
        run.pending(DEADLINE)[0].subject, **({"value": "refunded"} if took_effect else {"did_not_happen": True})
    )
    assert (run.wait(), bank.refunds) == ("refunded", [1, 1]), "without an effect key, the step is other work"
    assert run.check(), run.check()
