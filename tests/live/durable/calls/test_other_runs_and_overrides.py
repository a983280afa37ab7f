"""Starting another run passes the gate and pins earlier errors. An ``added`` override does not cover a later change."""

import asyncio
import contextvars
import re
import threading
import time
from contextlib import suppress

import pytest
from support.bank_programs import (
    Bank,
    asked,
    charges,
    fallback,
    halted,
    in_block,
    of,
    result_or_halt,
    run_twice,
    value_recorded,
)
from support.code_timeouts import LIMIT, outlast_timeout
from support.deadlines import DEADLINE, NEVER
from support.processes import wait_until

from agentbook import Agent, ScriptedModel, Task, ToolCall, handler, tool, workflow
from agentbook.base.errors import (
    AgentbookError,
    ResumeHalt,
    RunCancelledError,
    RunHalted,
    SagaAborted,
    StepMismatch,
    UsageError,
)
from agentbook.durable.journal.records import Pause, Question, QuestionClosed

pytestmark = [pytest.mark.anyio]


@pytest.fixture
def book(new_book):
    return new_book(replay_waits=True, catch_up_timeout=NEVER)


async def retried(book, host, program, error):
    """Execute a program until it fails with the text `error`, and then once more."""
    if host == "cell":
        with pytest.raises(ValueError, match=error):
            await in_block(book, program)
        await in_block(book, program)
    else:
        run = book.start(workflow()(program))
        halted(run, error)
        run.resume()
        with suppress(RunHalted):  # the callers assert what was paid and shipped
            run.wait(DEADLINE)


@pytest.mark.rule("a-fallback-pins-the-error")
@pytest.mark.filterwarnings("ignore:No model request was recorded")
@pytest.mark.parametrize("host", ["cell", "workflow"])
@pytest.mark.parametrize("way", ["step", "thread", "astart", "once", "map", "block", "session", "journaled"])
async def test_an_error_is_pinned_by_a_fallback_in_another_run(book, way, host):
    bank, truck = Bank("card"), Bank("parcel")
    pay_otherwise = fallback(way, book, bank)

    async def checkout(run, _=None):
        try:
            await run.step("card", bank.charge, "card")
        except ValueError:
            await pay_otherwise(run)
        await run.step("ship", truck.charge, "parcel", replay="safe")

    await retried(book, host, checkout, "parcel")
    assert (bank.charged, truck.charged) == (["invoice"], ["parcel"])


@pytest.mark.rule("a-fallback-pins-the-error")
@pytest.mark.parametrize("host", ["cell", "workflow"])
@pytest.mark.parametrize("where", ["outside the step", "inside the step"])
async def test_an_error_is_pinned_by_a_safe_fallback_that_has_an_idempotency_key(book, host, where):
    bank, truck = Bank("card"), Bank("parcel")

    async def checkout(run, _=None):
        def wallet(key):
            assert key or run.key("wallet")
            bank.charge("wallet")

        try:
            await run.step("card", bank.charge, "card")
        except ValueError:
            await run.step("wallet", wallet, where == "outside the step" and run.key("wallet"), replay="safe")
        await run.step("ship", truck.charge, "parcel", replay="safe")

    await retried(book, host, checkout, "parcel")
    assert (bank.charged, truck.charged) == (["wallet"], ["parcel"])


async def test_a_task_takes_the_options_of_a_step(book):
    bank = Bank("card")

    async def pay(run):
        await run.parallel(Task("card", bank.charge, "card", unknown_on=ValueError))

    with pytest.raises(ResumeHalt, match="may or may not have happened"):
        await in_block(book, pay)


def test_a_mismatch_shows_the_recorded_result_beside_the_refused_call(book):
    bank = Bank()
    run = run_twice(book, charges(bank, "ada"), charges(bank, "ben"))
    halted(run, "The recorded call returned: 'receipt for ada'", 'The refused call: charge(card="ben")')


IN_ITS_OWN_CODE = pytest.mark.parametrize("way", ["astart", "once", "map", "block", "session", "journaled"])


def redeployed(book, bank, before, after):
    """Run a workflow that pays with `before` and then fails, and resume it with `after` in that place."""
    truck, code = Bank("parcel"), [before]

    @workflow()
    async def checkout(run, _):
        await code[-1](run)
        await run.step("ship", truck.charge, "parcel", replay="safe")

    run = book.start(checkout)
    halted(run, "parcel")
    assert len(bank.charged) == 1
    code.append(after)
    run.resume()
    with suppress(RunHalted):
        run.wait(DEADLINE)
    return run


@pytest.mark.filterwarnings("ignore:No model request was recorded")
@IN_ITS_OWN_CODE
def test_a_payment_that_moves_into_another_run_halts_the_workflow(book, way):
    bank = Bank()
    run = redeployed(book, bank, charges(bank, "card", name="card"), fallback(way, book, bank))
    assert (bank.charged, len(book.runs()), run.status) == (["card"], 1, "halted")
    with pytest.raises(UsageError, match="Cannot rename"):
        run.override("renamed", "card", "start of another run")
    run.override("removed", "card")
    run.wait()


@pytest.mark.rule("changed-code-halts")
@pytest.mark.filterwarnings("ignore:No model request was recorded")
@IN_ITS_OWN_CODE
def test_a_payment_that_moves_out_of_another_run_halts_the_workflow(book, way):
    bank = Bank()
    redeployed(book, bank, fallback(way, book, bank), charges(bank, "card", name="card"))
    assert bank.charged == ["invoice"]


def test_a_replay_does_not_start_a_second_run_with_a_random_id(book):
    bank = Bank()

    @workflow()
    async def by_card(run, _):
        await run.step("card", bank.charge, "card")

    async def start(_):
        await (await book.astart(by_card))

    run = redeployed(book, bank, start, start)
    assert bank.charged == ["card"]
    halted(run, "this code starts a run with another id instead")


@pytest.mark.rule("no-fallback-after-an-abandoned-call")
@pytest.mark.filterwarnings("ignore:No model request was recorded")
@pytest.mark.parametrize("way", ["once", "block", "session", "journaled"])
def test_a_timeout_around_an_unrecorded_wait_halts_the_workflow_before_its_fallback(book, way):
    bank, limits, ended = Bank(), [], threading.Event()

    async def time_out():
        loop, limit = limits[-1]
        loop.call_soon_threadsafe(limit.reschedule, 0, context=contextvars.Context())
        await asyncio.to_thread(ended.wait, DEADLINE)

    @workflow()
    async def checkout(run, _):
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit:
                limits.append((asyncio.get_running_loop(), limit))
                await fallback(way, book, bank, then=time_out)(run)
        await run.step("wallet", bank.charge, "wallet")

    run = book.start(checkout)
    with suppress(RunHalted):
        run.wait()
    ended.set()
    assert bank.charged == ["invoice"]
    halted(run, "may be a fallback")


@pytest.mark.parametrize("way", ["astart", "once"])
@pytest.mark.parametrize(("error", "charged"), [(ValueError, ["wallet"]), (ConnectionResetError, [])])
def test_a_fallback_follows_another_run_only_if_that_run_has_completed_or_certainly_failed(book, way, error, charged):
    bank = Bank()

    def card():
        raise error

    @workflow()
    async def by_card(run, _):
        with suppress(ValueError):
            await run.step("card", card)

    @workflow()
    async def checkout(run, _):
        with suppress(Exception, ResumeHalt):
            await (book.once("card", card) if way == "once" else await book.astart(by_card, run_id="card"))
        await run.step("wallet", bank.charge, "wallet")

    with suppress(RunHalted):
        book.start(checkout).wait()
    assert bank.charged == charged


@pytest.mark.rule("at-most-once")
@pytest.mark.filterwarnings("ignore:No model request was recorded")
@pytest.mark.parametrize("way", ["thread", "astart", "once", "map", "block", "session", "journaled"])
async def test_a_cell_starts_no_other_run_after_a_step_that_may_have_paid(book, way):
    bank = Bank()

    @workflow()
    async def log(run, _):
        pass

    def card():
        bank.charge("card")
        raise ConnectionResetError

    async def checkout(run):
        await book.astart(log, run_id="log")  # a replay passes this
        try:
            await run.step("card", card)
        except ResumeHalt:
            await fallback(way, book, bank)(run)

    with suppress(ResumeHalt):
        await in_block(book, checkout)
    assert bank.charged == ["card"]
    book.get("cell").resolve("card", value=None)
    await in_block(book, checkout)
    assert bank.charged == ["card"]


@pytest.mark.rule("errors-are-ordinary-exceptions", "one-effect-per-key")
@pytest.mark.parametrize(("once", "payments"), [(None, 2), ("pay:1", 1)])
def test_only_a_key_keeps_a_fallback_from_repeating_the_payment_of_a_cancelled_run(book, once, payments):
    bank = Bank()

    @workflow()
    async def by_card(run, _):
        await run.step("card", bank.charge, "ada", once=once)
        await run.ask("receipt", "Receipt?")

    @workflow()
    async def checkout(run, _):
        try:
            await (await book.astart(by_card, run_id="card"))
        except RunCancelledError:
            await run.step("wallet", bank.charge, "ada", once=once)

    card = book.start(by_card, run_id="card")
    asked(card)
    card.cancel()
    book.start(checkout).wait()
    assert bank.charged == ["ada"] * payments


@pytest.mark.rule("at-most-once")
@pytest.mark.parametrize("caller", ["workflow", "safe step", "safe tool", "handler"])
def test_an_unknown_outcome_in_another_run_halts_the_calling_run_until_it_is_resolved(book, caller):
    def charge():
        raise TimeoutError

    async def pay() -> str:
        return await book.once("card", charge)

    @workflow()
    async def checkout(run, _):
        return await (pay() if caller == "workflow" else run.step("pay", pay, replay="safe"))

    @handler("clerk")
    async def clerk(ctx):
        await ctx.complete(await pay())

    model = ScriptedModel([ToolCall("pay", {}), lambda request: request.messages[-1].output])
    agent = Agent("billing", model=model, tools=[tool(replay="safe", description="Pay.")(pay)])
    run = book.start({"safe tool": agent, "handler": clerk}.get(caller, checkout), "go")
    halted(run, "waits for run once-card", "book.get('once-card').resolve('event',")
    book.get("once-card").resolve("event", value="receipt")
    run.resume()
    assert run.wait() == "receipt"


@pytest.mark.rule("recorded-work-is-not-repeated")
def test_a_thread_of_a_workflow_cannot_start_a_run_without_an_id(book):
    bank = Bank()

    @workflow()
    async def by_card(run, card):
        await run.step("card", bank.charge, card)

    @workflow()
    async def checkout(run, _):
        await run.step("start", lambda: book.start(by_card, "in a step").wait(DEADLINE))
        await asyncio.to_thread(lambda: book.start(by_card, "with an id", run_id="card").wait(DEADLINE))
        await asyncio.to_thread(lambda: book.start(by_card, "without").wait(DEADLINE))

    run = book.start(checkout)
    with suppress(RunHalted):
        run.wait()
    assert bank.charged == ["in a step", "with an id"]
    assert "Pass run_id=" in str(run.pending(DEADLINE))


def test_an_unsafe_step_follows_a_run_whose_result_a_thread_has_received(book):
    bank = Bank()

    @workflow()
    async def by_card(run, _):
        await run.step("card", bank.charge, "card")

    @workflow()
    async def checkout(run, _):
        card = await book.astart(by_card, run_id="card")
        await asyncio.to_thread(card.wait)
        await run.step("tip", bank.charge, "tip")

    with suppress(RunHalted):
        book.start(checkout).wait()
    assert bank.charged == ["card", "tip"]


def test_renaming_the_first_call_of_a_step_is_refused_if_the_halt_names_a_later_one(book):
    bank, names = Bank(), ["pay"]

    @workflow()
    async def checkout(run, _):
        await run.step("pay", bank.charge, "visa")
        await run.step(names[-1], bank.charge, "amex")
        if len(names) == 1:
            raise ValueError("a bug")

    run = book.start(checkout)
    halted(run, "a bug")
    names.append("tip")
    run.resume()
    halted(run, "pay·2")
    with pytest.raises(UsageError, match=r"override\('renamed', 'pay·2', 'tip'\)"):
        run.override("renamed", "pay", "tip")
    run.override("renamed", "pay·2", "tip")
    run.wait()
    assert bank.charged == ["visa", "amex"]


@pytest.mark.rule("changed-code-halts")
@pytest.mark.parametrize("is_inside", [False, True])
def test_a_renamed_step_keeps_its_idempotency_key(book, is_inside):
    names, keys = ["pay"], []

    @workflow()
    async def checkout(run, _):
        outside = None if is_inside else run.key(names[-1])

        def send():
            keys.append(outside or run.key(names[-1]))
            if len(keys) == 1:
                raise ConnectionResetError

        await run.step(names[-1], send)

    run = book.start(checkout)
    halted(run, "pay")
    names.append("charge")
    run.override("renamed", "pay", "charge")
    halted(run, "may or may not")
    run.resolve("pay", did_not_happen=True)
    run.wait()
    assert keys == [keys[0]] * 2


def test_a_halt_shows_the_arguments_of_a_step_that_shares_its_name(book):
    def pay(order):
        if order == 2:
            raise ConnectionResetError

    @workflow()
    async def payouts(run, _):
        await asyncio.gather(*(run.step("pay", pay, order) for order in (1, 2)))

    halted(book.start(payouts), "its arguments: order=2")


@pytest.mark.rule("a-fallback-pins-the-error")
@pytest.mark.parametrize("host", ["cell", "workflow"])
@pytest.mark.parametrize("way", ["once", "block"])
@pytest.mark.parametrize("has_fallback", [True, False])
async def test_the_error_of_another_run_is_pinned_by_its_fallback(book, way, host, has_fallback):
    bank, truck = Bank("invoice"), Bank(*["parcel"] * has_fallback)

    async def checkout(run, _=None):
        try:
            await fallback(way, book, bank)(run)
        except ValueError:
            if not has_fallback:
                raise
            await run.step("wallet", bank.charge, "wallet")
        await run.step("ship", truck.charge, "parcel", replay="safe")

    await retried(book, host, checkout, "is declined")
    assert (bank.charged, truck.charged) == (["wallet" if has_fallback else "invoice"], ["parcel"])


@pytest.mark.rule("sagas-account-for-every-call")
def test_a_saga_lists_the_start_of_another_run_as_uncompensated(book):
    @workflow()
    async def trip(run, _):
        async with run.saga():
            await book.once("fee", Bank().charge, "fee")
            raise ValueError("full")

    with pytest.raises(SagaAborted) as aborted:
        book.start(trip).wait()
    assert aborted.value.uncompensated == ("start of another run",)


@pytest.mark.rule("changed-code-halts")
def test_a_run_is_not_resumed_as_another_kind_of_definition(book, new_book):
    bank, later = Bank(), new_book()

    @workflow("billing")
    async def billing(run, _):
        await run.step("refund", bank.charge, "refund")
        raise ValueError("bug")

    halted(book.start(billing, "Refund.", run_id="r"), "bug")
    book.close()
    later.register(
        Agent(
            "billing",
            model=ScriptedModel([ToolCall("charge", {"card": "refund"}), "Done."]),
            tools=[tool(replay="unsafe")(bank.charge)],
        )
    )
    with suppress(AgentbookError):
        later.get("r").resume()
        later.get("r").wait()
    assert bank.charged == ["refund"]
    with pytest.raises(AgentbookError, match="has changed from workflow to agent"):
        later.get("r").resume()


@pytest.mark.rule("a-fallback-pins-the-error")
async def test_a_second_block_does_not_retry_a_step_while_the_first_may_fall_back(book):
    bank, declined, second_is_over = Bank("card"), asyncio.Event(), asyncio.Event()

    async def checkout(run):
        try:
            await run.step("card", bank.charge, "card")
        except ValueError:
            if not declined.is_set():
                declined.set()
                await second_is_over.wait()
            await run.step("wallet", bank.charge, "wallet")

    first = asyncio.create_task(in_block(book, checkout))
    await declined.wait()
    await in_block(book, checkout)
    second_is_over.set()
    await first
    assert bank.charged == ["wallet"]


@pytest.mark.rule("a-fallback-pins-the-error")
async def test_a_fallback_is_refused_after_its_block_has_ended(book):
    bank = Bank("card")
    with suppress(ValueError):
        async with book.run("cell") as ended:
            await ended.step("card", bank.charge, "card")
    await in_block(book, charges(bank, "card", name="card"))
    with suppress(AgentbookError):
        await ended.step("wallet", bank.charge, "wallet")
    assert bank.charged == ["card"]


@pytest.mark.rule("no-fallback-after-an-abandoned-call")
def test_a_fallback_stays_refused_if_a_rollback_has_left_the_abandoned_payment(book):
    bank = Bank()

    @workflow()
    async def trip(run, _):
        with suppress(SagaAborted):
            async with run.saga() as saga, asyncio.timeout(LIMIT):
                await asyncio.gather(saga.do("card", bank.charge_after(outlast_timeout), "card"))
        await run.step("wallet", bank.charge, "wallet")

    run = book.start(trip)
    halted(run, "may be a fallback")
    run.resume()
    with suppress(RunHalted):
        run.wait()
    assert bank.charged == ["card"]


@pytest.mark.rule("at-most-once")
def test_a_tool_that_pays_in_a_step_needs_an_approval_after_its_namesake_has_timed_out(book):
    bank = Bank()

    @tool(replay="unsafe")
    def refund() -> str:
        bank.charge("billing")
        raise TimeoutError

    @tool(replay="safe", name="refund")
    async def refund_in_a_step(*, call: ToolCall) -> str:
        return await call.step("refund", bank.charge, "support")

    @workflow()
    async def case(run, _):
        for name, its_tool in (("billing", refund), ("support", refund_in_a_step)):
            await run.agent(
                name, Agent(name, model=ScriptedModel([ToolCall("refund", {}), "Done."]), tools=[its_tool]), "Go."
            )

    with suppress(AgentbookError):
        book.start(case).wait(until="pause")
    assert bank.charged == ["billing"]
    assert "approval" in [each.kind for each in book.pending()]


@pytest.mark.rule("sagas-account-for-every-call")
@pytest.mark.parametrize(
    ("can_refund", "stride"),
    [
        pytest.param(False, 10, id="False"),
        pytest.param(True, 10, id="True"),
        (False, 1),
        (True, 1),
    ],
)
def test_a_saga_accounts_for_an_agent_that_finishes_as_its_sibling_fails(book, can_refund, stride):
    def outcome(delay):
        bank, has_paid, uncompensated = [], threading.Event(), []

        @tool(replay="unsafe", compensate=(lambda result: bank.remove(result)) if can_refund else None)
        def pay() -> str:
            bank.append("fee")
            has_paid.set()
            return "fee"

        def hotel(name):
            if name == "full":
                has_paid.wait(DEADLINE)
                time.sleep(delay)
                raise ValueError(name)

        agent = Agent("billing", model=ScriptedModel([ToolCall("pay", {}), "Paid."]), tools=[pay])

        @workflow()
        async def trip(run, _):
            for name in ("full", "free") if can_refund else ("full",):
                try:
                    async with run.saga() as saga, asyncio.TaskGroup() as group:
                        group.create_task(run.agent("bill", agent, "Pay."))
                        group.create_task(saga.do("hotel", hotel, name))
                except SagaAborted as aborted:
                    uncompensated.append(len(aborted.uncompensated))

        book.start(trip).wait(DEADLINE)
        return bank, uncompensated

    # The delays place the failure before, during and after the agent's last records.
    for step in range(0, 30, stride):
        assert outcome(step / 2000) == (["fee"], [0 if can_refund else 1])


@pytest.mark.rule("changed-code-halts")
def test_a_tool_whose_replay_skips_its_payment_needs_an_approval_to_pay_again(book):
    bank, executions = Bank(), []

    @tool(replay="safe")
    async def refund(*, call: ToolCall) -> str:
        executions.append(call.key)
        if executions.count(call.key) > 1:
            return "Try later."
        receipt = await call.step("pay", bank.charge, "card")
        return await call.ask("Is the receipt sent?", str) if len(executions) == 1 else receipt

    model = ScriptedModel([ToolCall("refund", {}), ToolCall("refund", {}), "Done."])
    run = book.start(Agent("billing", model=model, tools=[refund]), "Refund.")
    run.answer(asked(run), "Yes.")
    wait_until(lambda: run.status == "completed" or [each for each in run.pending() if each.kind == "approval"])
    assert bank.charged == ["card"]


@pytest.mark.parametrize("override", ["retry", "added", "removed"])
def test_a_step_with_an_unknown_outcome_cannot_be_retried_or_overridden(book, override):
    def card():
        raise ConnectionResetError

    @workflow()
    async def checkout(run, _):
        await run.step("card", card)

    run = book.start(checkout)
    halted(run, "card")
    with pytest.raises(UsageError, match="Resolve it first"):
        run.retry("card") if override == "retry" else run.override(override, "card")


@pytest.mark.rule("no-fallback-after-an-abandoned-call")
@pytest.mark.parametrize(("card", "charged"), [("card", ["card"]), ("expired", ["invoice"])])
@pytest.mark.parametrize("host", ["workflow", "cell"])
async def test_no_fallback_follows_a_payment_that_has_lost_a_race_to_a_safe_step(book, host, card, charged):
    bank = Bank("expired")
    loses = bank.charge_after(lambda: value_recorded(book, "order", "race"))

    async def code(run, _=None):
        await run.first_completed("race", Task("card", loses, card), Task("timer", int, replay="safe"))
        await run.step("invoice", bank.charge, "invoice")

    with suppress(RunHalted, StepMismatch):
        if host == "workflow":
            await (await book.astart(workflow()(code), run_id="order"))
        else:
            async with book.run("order") as run:
                await code(run)
    assert bank.charged == charged


def test_another_run_is_no_fallback_for_a_payment_that_a_timeout_has_abandoned(book):
    bank = Bank()

    @workflow()
    async def checkout(run, _):
        with suppress(TimeoutError):
            async with asyncio.timeout(LIMIT):
                await asyncio.gather(
                    run.step("card", bank.charge_after(outlast_timeout), "card"), run.sleep("rest", NEVER)
                )
        await book.once("invoice", bank.charge, "invoice")

    with suppress(RunHalted):
        book.start(checkout).wait()
    assert bank.charged == ["card"]


def test_a_workflow_may_deliver_an_event_twice_and_from_a_compensation(book):
    bank = Bank("hotel")

    async def refund():
        await book.once("refund", bank.charge, "refund")

    @workflow()
    async def checkout(run, _):
        for _ in range(2):
            await book.once("fee", bank.charge, "fee")
        with suppress(SagaAborted):
            async with run.saga() as saga:
                await saga.do("card", bank.charge, "card", undo=refund)
                await saga.do("hotel", bank.charge, "hotel")

    book.start(checkout).wait()
    assert bank.charged == ["fee", "card", "refund"]


async def test_another_run_closes_the_question_that_a_cell_has_stopped_waiting_for(book):
    async with book.run("cell") as run:
        asking = asyncio.create_task(run.ask("card", "Pay by card?"))
        await asyncio.to_thread(wait_until, lambda: of(run.handle, Question))
        asking.cancel()
        await asyncio.wait([asking])
        await book.once("invoice", str)
    assert of(run.handle, QuestionClosed)


def test_another_run_pins_the_error_of_a_sibling_task(book):
    bank, declined = Bank("card"), threading.Event()

    async def invoice():
        await asyncio.to_thread(declined.wait, DEADLINE)
        await book.once("other", str)

    @workflow()
    async def checkout(run, _):
        card, other = asyncio.create_task(run.step("card", bank.charge, "card")), asyncio.create_task(invoice())
        await asyncio.wait([card])
        declined.set()
        await other
        await card

    run = book.start(checkout)
    halted(run, "is not retried")
    run.retry("card")
    run.wait()
    assert bank.charged == ["card"]


def test_a_cancelled_run_with_an_unpinned_error_can_start_a_detached_run(new_book):
    book, bank = new_book(), Bank("card")

    @workflow()
    async def tidy(run, _):
        await run.step("tidy", bank.charge, "tidy")

    @workflow()
    async def checkout(run, _):
        with suppress(ValueError):
            await run.step("card", bank.charge, "card")
        try:
            await run.sleep("wait", 3600)
        finally:
            await book.astart(tidy, detached=True)

    run = book.start(checkout)
    wait_until(lambda: of(run, Pause))
    run.cancel()
    wait_until(lambda: bank.charged == ["tidy"])


@pytest.mark.rule("changed-code-halts")
def test_added_does_not_excuse_a_step_that_has_been_matched_since(book):
    bank, cards = Bank(), ["ben", "cleo", "ada"]
    run = run_twice(book, charges(bank, "ada"), lambda run: then_fail(run, charges(bank, *cards)))
    halted(run, "StepMismatch")
    run.override("added", "charge")
    halted(run, "no truck")
    cards[-1] = "Ada"
    run.resume()
    halted(run, "StepMismatch")
    assert bank.charged == ["ada", "ben", "cleo"]


@pytest.mark.rule("changed-code-halts")
def test_removed_does_not_excuse_a_step_that_has_been_matched_since(book):
    bank, cards = Bank(), ["ada"]

    async def tips_first(run):
        await run.step("tip", bank.charge, "tip")
        await then_fail(run, charges(bank, *cards))

    run = run_twice(book, charges(bank, "ada", "ben"), tips_first)
    halted(run, "StepMismatch")
    run.override("removed", "charge")
    halted(run, "no truck")
    cards[0] = "Ada"
    run.resume()
    halted(run)
    assert bank.charged == ["ada", "ben", "tip"]


async def then_fail(run, program):
    await program(run)
    raise LookupError("no truck")


@pytest.mark.rule("changed-code-halts")
def test_added_is_used_up_by_the_first_execution_that_starts_such_a_call(new_book):
    bank, cards = Bank(), ["ada"]

    @workflow("program")
    async def program(run, _):
        for card in cards:
            await run.step("charge", bank.charge, card)
            if card == "ben" and "cleo" not in cards:
                raise LookupError("no truck")
        await run.ask("more", "More?")

    book = new_book(replay_waits=True)
    run = book.start(program, run_id="r")
    asked(run, 1)
    cards[:0] = ["ben"]
    run.answer("more", True)
    halted(run, "StepMismatch")
    run.override("added", "charge")
    halted(run, "no truck")
    book.close()
    cards[1:1] = ["cleo"]
    book = new_book()
    book.register(program)
    run = book.get("r")
    run.resume()
    halted(run, "StepMismatch", "cleo")
    assert bank.charged == ["ada", "ben"]


@pytest.mark.rule("changed-code-halts")
@pytest.mark.parametrize("before", [[], ["ben"]])
async def test_added_lapses_for_a_step_that_a_cell_has_matched_after_an_added_call(book, before):
    bank = Bank()
    await in_block(book, charges(bank, "ada"))
    await asyncio.to_thread(book.get("cell").override, "added", "charge")
    await in_block(book, charges(bank, *before))
    await in_block(book, charges(bank, "ben", "ada"))
    with pytest.raises(StepMismatch):
        await in_block(book, charges(bank, "ben", "Ada"))
    assert bank.charged == ["ada", "ben"]


async def test_added_holds_for_a_later_cell_when_all_cells_are_run_again(book):
    bank, cells = Bank(), [["ada"], ["ben", "cleo"], ["dan"]]
    await in_block(book, charges(bank, "ada"))
    for count in (2, 3):
        await asyncio.to_thread(book.get("cell").override, "added", "charge")
        for cards in cells[:count]:
            await in_block(book, charges(bank, *cards))
    assert bank.charged == ["ada", "ben", "cleo", "dan"]


@pytest.mark.rule("changed-code-halts")
@pytest.mark.parametrize(("declared", "edited"), [(("pay", 0.0), ("charge", 0.0)), (("charge",), ("pay", 0.0))])
async def test_a_cell_notices_another_edit_of_a_step_that_was_declared_renamed(book, declared, edited):
    bank = Bank()

    async def execute(name, *more):
        with suppress(StepMismatch):
            await in_block(book, lambda run: run.step(name, bank.charge, "card", *more))

    await execute("pay")
    await asyncio.to_thread(book.get("cell").override, "renamed", "pay", declared[0])
    await execute(*declared)
    await execute(*edited)
    assert bank.charged == ["card"]


def test_the_override_that_a_halt_names_reaches_a_step_in_a_sub_agents_tool(book):
    bank, cards = Bank(), ["ada"]

    @tool(replay="safe")
    async def checkout(*, call: ToolCall) -> str:
        """Pay."""
        await charges(bank, *cards)(call)
        return await call.ask("Close?", str)

    clerk = Agent("clerk", model=ScriptedModel([ToolCall("checkout", {}), "Done."]), tools=[checkout])

    @workflow()
    async def shop(run, _):
        return await run.agent("clerk", clerk, "go")

    run = book.start(shop)
    (asked,) = run.pending(DEADLINE)
    cards.insert(0, "tip")
    run.answer(asked.subject, "yes")
    with pytest.raises(RunHalted) as halt:
        run.wait()
    run.override("added", re.search(r"\.override\('added', '(.*?)'\)", str(halt.value))[1])
    with suppress(RunHalted):
        run.wait()
    assert (run.status, bank.charged) == ("completed", ["ada", "tip"])


@pytest.mark.rule("changed-code-halts")
@pytest.mark.parametrize(("old", "new"), [("step", "once"), ("once", "step"), ("step", "plain"), ("once", "once")])
def test_a_tool_does_not_pay_again_after_its_payment_has_moved_to_or_from_another_run(book, new_book, old, new):
    bank = Bank()

    def start(book, way):
        async def plain() -> None:
            await book.once("card", bank.charge, "card")

        async def pay(*, call: ToolCall) -> None:
            await (call.step("card", bank.charge, "card") if way == "step" else plain())
            await call.ask("Continue?")

        tools = [tool(replay="safe", name="pay")(plain if way == "plain" else pay)]
        model = ScriptedModel([ToolCall("pay", {}), "Paid."])
        return book.start(Agent("billing", model=model, tools=tools), "Pay.", run_id="r")

    question = asked(start(book, old))
    book.close()
    run = start(new_book(), new)
    run.answer(question, True)
    ended = str(result_or_halt(run))
    assert bank.charged == ["card"]
    assert ended == "Paid." if old == new else ".override('removed'" in ended and ".override('renamed'" not in ended


def test_a_tool_may_report_the_status_of_a_run_that_it_has_started(book):
    @workflow()
    async def job(run, _):
        await run.ask("finish", "Finish?")

    @tool(replay="safe")
    async def launch(*, call: ToolCall) -> str:
        started = await book.astart(job, run_id="job", detached=True)
        return await asyncio.to_thread(lambda: started.status)

    agent = Agent("clerk", model=ScriptedModel([ToolCall("launch", {}), "Started."]), tools=[launch])
    assert result_or_halt(book.start(agent, "Start.")) == "Started."


@pytest.mark.parametrize("name", ["pay", "charge"])
def test_renamed_does_not_cover_a_later_edit_of_the_arguments(book, name):
    bank, calls = Bank(), [("pay", "visa")]

    @workflow()
    async def checkout(run, _):
        await run.step(calls[-1][0], bank.charge, calls[-1][1])
        raise ValueError("a bug")

    halted(run := book.start(checkout), "a bug")
    for card in ("VISA", "amex"):
        calls.append((name, card))
        run.resume()
        halted(run, "StepMismatch")
        run.override("renamed", "pay", name)
        halted(run, "a bug")
        run.resume()
        halted(run, "a bug")
    assert bank.charged == ["visa"]
