"""Programs that try to pay twice by another route: another book, another name, a changed argument, a caught halt."""

import asyncio
import functools
import imaplib
import queue
import threading
from contextlib import suppress
from datetime import timedelta

import anyio
import pydantic
import pytest
import zmq
from aiohttp import WSMessageTypeError
from code_timeouts import LIMIT, outlast_cancellation, outlast_timeout
from compose_runs import until
from deadlines import DEADLINE, NEVER
from live.durable.test_plain_python import Bank, value_recorded
from live.durable.test_replay_guards import Photo, charges, gathered, in_cell, left_running, single_task
from processes import wait_until

from agentbook import (
    Agent,
    AgentbookWarning,
    RetryPolicy,
    ScriptedModel,
    Task,
    ToolCall,
    handler,
    sub_agent,
    tool,
    workflow,
)
from agentbook.errors import (
    ConfigError,
    JournalError,
    OperationRejected,
    OutcomeUnknown,
    ResumeHalt,
    RunHalted,
    RunWaiting,
    SagaAborted,
    StepMismatch,
)

pytestmark = [pytest.mark.anyio]


async def outcome(book, program, **options):
    """Run a block of the cell's run, and return its value or what it raised."""
    try:
        async with book.run("cell", **options) as run:
            return await program(run)
    except (ConfigError, ResumeHalt, StepMismatch) as error:
        return error


async def reopened(book, new_book):
    await asyncio.to_thread(book.close)
    return await asyncio.to_thread(new_book)


def invoice(bank):
    return charges(bank, "invoice", name="invoice")


def times_out(bank, under_timeout):
    async def program(run):
        with suppress(TimeoutError):
            await under_timeout(lambda: run.step("card", bank.charge_after(outlast_timeout), "card"))

    return program


@pytest.mark.rule("no-second-payment")
@pytest.mark.parametrize("under_timeout", [gathered, left_running])
@pytest.mark.usefixtures("endless_grace_period")
async def test_a_new_book_refuses_the_fallback_until_the_cell_has_received_the_result(book, new_book, under_timeout):
    bank = Bank()
    await in_cell(book, times_out(bank, under_timeout))
    book = await reopened(book, new_book)
    assert isinstance(await outcome(book, invoice(bank)), StepMismatch)
    await in_cell(book, times_out(bank, under_timeout))
    book = await reopened(book, new_book)
    await in_cell(book, charges(bank, "receipt", name="receipt"))
    assert bank.charged == ["card", "receipt"]


@pytest.mark.rule("no-second-payment")
async def test_an_abandoned_step_is_recorded_before_the_cell_sees_the_timeout(book, new_book):
    bank = Bank()
    await in_cell(book, times_out(bank, gathered))
    successor = await asyncio.to_thread(new_book)
    assert isinstance(await outcome(successor, invoice(bank), takeover=True), StepMismatch)


async def test_a_payment_that_has_lost_a_race_is_recorded_before_the_cell_continues(book, new_book):
    bank = Bank()
    loses = bank.charge_after(lambda: value_recorded(book, "cell", "race"))
    tasks = Task("card", loses, "card"), Task("timer", int, replay="safe")
    successor = await asyncio.to_thread(new_book)
    await in_cell(book, lambda run: run.first_completed("race", *tasks))
    assert isinstance(await outcome(successor, invoice(bank), takeover=True), StepMismatch)


async def test_a_result_that_a_timeout_only_delayed_blocks_nothing_in_a_new_book(book, new_book):
    bank = Bank()
    await in_cell(book, times_out(bank, single_task))
    assert await outcome(await reopened(book, new_book), invoice(bank)) == ["receipt for invoice"]


@pytest.mark.rule("no-fallback-after-an-abandoned-call")
async def test_the_next_block_does_not_start_a_fallback_while_the_payment_is_in_flight(book):
    bank = Bank()
    await in_cell(book, times_out(bank, left_running))
    assert (type(await outcome(book, invoice(bank))), bank.charged) == (StepMismatch, ["card"])


@pytest.mark.rule("no-second-payment")
async def test_a_new_book_refuses_a_fallback_again_if_the_sibling_fails_again(book, new_book):
    bank = Bank()

    def look_up():
        wait_until(lambda: bank.asked)
        raise LookupError

    async def sells(run):
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(run.step("card", bank.charge_after(outlast_cancellation), "card"))
                group.create_task(run.step("look up", look_up, replay="safe"))
        except* LookupError:
            failed = True
        assert failed
        await invoice(bank)(run)

    await outcome(book, sells)
    await outcome(await reopened(book, new_book), sells)
    assert bank.charged == ["card"]


def loses_response(bank):
    def charge():
        bank.charge("card")
        raise OutcomeUnknown("no response")

    return lambda run: run.step("card", charge)


@pytest.mark.rule("no-fallback-after-an-abandoned-call")
@pytest.mark.parametrize("happened", [False, True])
async def test_a_cell_that_catches_a_halt_cannot_pay_another_way(book, happened):
    bank = Bank()

    async def falls_back(run):
        try:
            return await loses_response(bank)(run)
        except ResumeHalt:
            return await invoice(bank)(run)

    halt = await outcome(book, falls_back)
    assert (type(halt), bank.charged) == (ResumeHalt, ["card"])
    resolution = {"value": "paid"} if happened else {"did_not_happen": True}
    await asyncio.to_thread(book.get("cell").resolve, halt.subject, **resolution)
    if happened:
        assert isinstance(await outcome(book, invoice(bank)), StepMismatch)
        assert await in_cell(book, falls_back) == "paid"
    assert await outcome(book, invoice(bank)) == ["receipt for invoice"]


@pytest.mark.rule("no-second-payment")
async def test_a_step_that_was_in_flight_in_a_lost_book_blocks_other_steps(book, new_book):
    bank, taken_over = Bank(), threading.Event()
    async with book.run("cell") as run:
        paying = asyncio.create_task(run.step("card", bank.charge_after(lambda: until(taken_over.is_set)), "card"))
        await asyncio.to_thread(wait_until, lambda: bank.asked)
    successor = await asyncio.to_thread(new_book)
    ended = await outcome(successor, invoice(bank), takeover=True)
    taken_over.set()
    await asyncio.gather(paying, return_exceptions=True)
    assert isinstance(ended, ResumeHalt)


def clerk(name, bank, replay="unsafe"):
    @tool(replay=replay)
    def pay() -> str:
        return bank.charge("order")

    return Agent(name, model=ScriptedModel([ToolCall("pay", {}), "Paid."]), tools=[pay])


@pytest.mark.rule("no-second-payment")
@pytest.mark.parametrize("edit", ["function", "partial", "agent"])
async def test_a_cell_recognizes_a_renamed_step_by_its_code_and_arguments(book, edit):
    bank = Bank()

    def pay(order):
        return bank.charge(order)

    def charge(order):
        return bank.charge(order)

    def ship(order):
        return f"shipped {order}"

    before, after = {
        "function": (lambda run: run.step("pay", pay, "order"), lambda run: run.step("charge", charge, "order")),
        "partial": (
            lambda run: run.step("pay", pay, "order"),
            lambda run: run.step("charge", functools.partial(pay, "order")),
        ),
        "agent": (
            lambda run: run.agent("pay", clerk("clerk", bank), "Pay."),
            lambda run: run.agent("charge", clerk("cashier", bank), "Pay."),
        ),
    }[edit]
    first = await in_cell(book, before)
    assert await in_cell(book, lambda run: run.step("ship", ship, "order")) == "shipped order"
    assert isinstance(await outcome(book, after), StepMismatch)
    await asyncio.to_thread(book.get("cell").renamed, "pay", "charge")
    assert (await in_cell(book, after), bank.charged) == (first, ["order"])


@pytest.mark.rule("no-second-payment")
@pytest.mark.parametrize("second", ["afterwards", "in flight"])
async def test_an_event_that_its_step_has_changed_is_not_handled_again(book, second):
    bank, event = Bank(), {"card": "ada"}

    def pay(event):
        event["status"] = "paying"
        bank.charge(event["card"], 0.3)
        return event

    async def twice(run):
        first = asyncio.create_task(run.step("pay", pay, event))
        await (first if second == "afterwards" else asyncio.to_thread(wait_until, lambda: bank.asked))
        return await asyncio.gather(run.step("pay", pay, event), first, return_exceptions=True)

    again, _ = await in_cell(book, twice)
    assert (type(again), bank.charged) == (ConfigError, ["ada"])


async def test_the_code_may_change_an_argument_between_two_steps(book):
    bank, event = Bank(), {}
    async with book.run("cell") as run:
        for event["card"] in ("ada", "ben"):
            await run.step("pay", lambda event: bank.charge(event["card"]), event)
    assert bank.charged == ["ada", "ben"]


@pytest.mark.rule("no-second-payment")
@pytest.mark.parametrize("at_once", [False, True])
async def test_equal_calls_of_an_agent_with_unsafe_tools_are_one_run(book, at_once, recwarn):
    bank = Bank()
    agent = clerk("clerk", bank)

    @workflow()
    async def twice(run, _):
        calls = [run.agent("pay", agent, "Pay.") for _ in range(2)]
        return await asyncio.gather(*calls) if at_once else [await call for call in calls]

    assert (await book.start(twice), bank.charged) == (["Paid."] * 2, ["order"])
    assert recwarn.pop(AgentbookWarning)


@pytest.mark.rule("no-second-payment")
@pytest.mark.filterwarnings("ignore::agentbook.notices.AgentbookWarning")
async def test_another_object_does_not_get_the_result_of_an_unsafe_step(book):
    def pay(order):
        return lambda run: run.step("pay", lambda order: f"paid {order.shows}", order)

    order = Photo("ada")
    await in_cell(book, pay(order))
    order.is_paid = True
    assert await outcome(book, pay(order)) == "paid ada"
    assert isinstance(await outcome(book, pay(Photo("ben"))), ConfigError)
    await asyncio.to_thread(book.get("cell").renamed, "pay", "pay")
    assert await outcome(book, pay(Photo("ben"))) == "paid ada"


@pytest.mark.rule("no-second-payment")
def test_a_handler_cannot_call_an_unsafe_tool_inside_a_saga(book):
    bank = Bank()

    @handler("clerk")
    async def books(ctx):
        journal, run = await ctx.journal(), await ctx.workflow()
        async with run.saga("first"):
            await journal.tool(ToolCall("look", {}), "safe", lambda _: None)
        await journal.tool(ToolCall("pay", {}), "unsafe", lambda _: bank.charge("outside"))
        async with run.saga("second"):
            with suppress(ConfigError):
                await journal.tool(ToolCall("pay", {}), "unsafe", lambda _: bank.charge("inside"))
        await ctx.complete(None)

    book.start(books).wait()
    assert bank.charged == ["outside"]


async def test_a_run_can_be_purged_as_soon_as_its_event_is_handled(book):
    for number in range(10):
        await book.once(f"event-{number}", str, number)
        book.purge(f"once-event-{number}")
        assert book.get(f"once-event-{number}").status == "purged"


@pytest.mark.rule("no-second-payment")
async def test_a_paid_step_is_not_repeated_by_declaring_it_safe_with_other_arguments(book, new_book):
    bank = Bank()

    def version(arguments, replay):
        @workflow("shop")
        async def shop(run, _):
            await run.step("pay", bank.charge, *arguments, replay=replay)
            await run.ask("close", "Close?", bool)

        return shop

    await asyncio.to_thread((await book.astart(version(("card",), "unsafe"), run_id="order")).pending, DEADLINE)
    book = await reopened(book, new_book)
    run = await book.astart(version(("card", 0.0), "safe"), run_id="order")
    await asyncio.to_thread(run.answer, "close", True)
    with pytest.raises(RunHalted):
        await run
    assert bank.charged == ["card"]


@pytest.mark.rule("no-second-payment")
@pytest.mark.parametrize("error", [JournalError, ConfigError])
async def test_a_cell_does_not_fall_back_if_a_recorded_payment_cannot_be_returned(book, error):
    bank = Bank()

    def pays(id_type, order):
        receipt = pydantic.create_model("Receipt", __module__=__name__, id=(id_type, ...))
        globals()["Receipt"] = receipt

        async def program(run):
            try:
                await run.step("card", lambda _: receipt(id=bank.charge("card")), order)
            except error:
                await invoice(bank)(run)

        return program

    await in_cell(book, pays(str, Photo("ada")))
    edited = pays(str, Photo("ben")) if error is ConfigError else pays(int, Photo("ada"))
    refusal = await outcome(book, edited)
    assert bank.charged == ["card"]
    assert isinstance(refusal.__cause__, error)
    await in_cell(book, charges(bank, "later", name="later"))
    assert bank.charged == ["card", "later"]


def test_a_timeout_reaches_the_workflow_while_the_sub_agent_of_its_agent_pays(book):
    bank, paying, tasks = Bank(), asyncio.Event(), []

    @tool(replay="unsafe")
    async def pay():
        paying.set()
        await until(tasks[0].cancelling)
        return await asyncio.to_thread(bank.charge, "card", 0.3)

    clerk = Agent("clerk", model=ScriptedModel([ToolCall("pay", {}), "Paid."]), tools=[pay])
    replies = [ToolCall("clerk", {"input": "Pay."}), "Done."]
    manager = Agent("manager", model=ScriptedModel(replies), tools=[sub_agent("clerk", "Pays.", clerk)])

    @workflow()
    async def sells(run, _):
        working = asyncio.create_task(run.agent("pay", manager, "Pay."))
        tasks.append(working)
        await paying.wait()
        with suppress(TimeoutError):
            await asyncio.wait_for(working, 0.05)
        await invoice(bank)(run)

    run = book.start(sells)
    with suppress(RunHalted):
        run.wait()
    assert (bank.charged, run.status) == (["card"], "halted")


def test_a_halted_step_of_a_workflow_is_resolved_by_its_name(book):
    def charge():
        raise TimeoutError

    @workflow()
    async def sells(run, _):
        return await run.step("card", charge)

    with pytest.raises(RunHalted):
        (run := book.start(sells)).wait()
    run.resolve("card", value="receipt")
    assert run.wait() == "receipt"


async def test_a_result_of_the_wrong_type_names_its_step(book):
    def charge() -> dict:
        return "paid"

    with pytest.raises(JournalError, match="step 'card'"):
        await in_cell(book, lambda run: run.step("card", charge))


@pytest.mark.rule("no-second-payment")
@pytest.mark.parametrize("name", ["card", "invoice"])
def test_a_retry_does_not_let_a_handler_repeat_its_step_as_a_tool(new_book, name):
    bank, book = Bank(), new_book(catch_up_timeout=0.3)

    @handler("clerk")
    async def before(ctx):
        await (await ctx.workflow()).step("card", bank.charge, "card")
        raise KeyError("a typo")

    @handler("clerk")
    async def after(ctx):
        await (await ctx.journal()).tool(ToolCall(name, {}), "unsafe", lambda _: bank.charge("card"))
        await ctx.complete(None)

    for code in (before, after):
        with pytest.raises(RunHalted):
            (run := book.start(code, run_id="order")).wait()
    run.retry()
    with pytest.raises(RunHalted):
        run.wait()
    assert bank.charged == ["card"]


@pytest.mark.rule("no-second-payment")
def test_a_handler_does_not_fall_back_to_a_tool_if_a_payment_cannot_be_matched(book):
    bank = Bank()

    @handler("clerk")
    async def clerk(ctx):
        run = await ctx.workflow()
        try:
            await run.step("card", bank.charge, "card")
            await run.step("card", str, "card")  # another function under the same name
        except ConfigError:
            await (await ctx.journal()).tool(ToolCall("invoice", {}), "unsafe", lambda _: bank.charge("invoice"))
        await ctx.complete(None)

    with suppress(RunHalted):
        book.start(clerk).wait()
    assert bank.charged == ["card"]


@pytest.mark.rule("no-second-payment")
@pytest.mark.parametrize("host", ["workflow", "cell"])
@pytest.mark.parametrize("timer_fires", ["between items", "in the loop's body"])
async def test_a_timeout_around_as_completed_does_not_start_a_fallback(book, host, timer_fires):
    bank, iterating = Bank(), threading.Event()

    async def time_out():
        await until(iterating.is_set)
        await outlast_timeout()

    async def sells(run, _=None):
        tasks = Task("card", bank.charge_after(time_out), "card"), Task("look up", str, replay="safe")
        try:
            async with asyncio.timeout(LIMIT):
                async for _ in run.as_completed("all", *tasks):
                    iterating.set()
                    await asyncio.sleep(0 if timer_fires == "between items" else NEVER)
        except TimeoutError:
            await invoice(bank)(run)

    with suppress(RunHalted):
        await (outcome(book, sells) if host == "cell" else await book.astart(workflow()(sells)))
    assert bank.asked == ["card"]


def test_a_cancel_scope_of_anyio_halts_the_run_before_a_fallback(book):
    bank = Bank()

    @workflow()
    async def sells(run, _):
        with anyio.move_on_after(NEVER) as scope:
            async with anyio.create_task_group() as group:
                group.start_soon(run.step, "card", bank.charge_after(outlast_cancellation), "card")
                await asyncio.to_thread(wait_until, lambda: bank.asked)
                scope.deadline = anyio.current_time() + 0.05
        await invoice(bank)(run)

    with pytest.raises(RunHalted, match="abandon"):
        book.start(sells).wait()
    assert bank.charged == ["card"]


@pytest.mark.rule("no-second-payment")
@pytest.mark.parametrize(("old", "new"), [("step", "tool"), ("tool", "step")])
async def test_a_handler_does_not_pay_again_after_its_payment_has_changed_its_kind(book, new_book, old, new):
    bank = Bank()

    def version(kind):
        @handler("clerk")
        async def clerk(ctx):
            journal = await ctx.journal()
            if kind == "tool":
                await journal.tool(ToolCall("pay", {}), "unsafe", lambda _: bank.charge("card"))
            else:
                await (await ctx.workflow()).step("pay", bank.charge, "card")
            await (ctx.pause() if kind == old else ctx.complete(None))

        return clerk

    run = await book.astart(version(old), run_id="order")
    await asyncio.to_thread(wait_until, lambda: run.status not in ("queued", "running"))
    book = await reopened(book, functools.partial(new_book, catch_up_timeout=0.3))
    run = await book.astart(version(new), run_id="order")
    await asyncio.to_thread(run.resume)
    with suppress(RunHalted):
        await run
    if new == "step":
        await asyncio.to_thread(run.retry)
        with suppress(RunHalted):
            await run
    assert (bank.charged, run.status) == (["card"], "halted")


class DatabaseError(Exception):
    def __init__(self):
        self.connection_invalidated = True  # as SQLAlchemy reports a lost connection


@pytest.mark.parametrize(
    "kind",
    [queue.Empty, zmq.Again, imaplib.IMAP4.abort, WSMessageTypeError, DatabaseError, type("TIMEOUT", (Exception,), {})],
)
async def test_a_timeout_with_an_unusual_name_leaves_the_outcome_unknown(book, kind):
    def charge():
        raise kind

    with pytest.raises((kind, ResumeHalt)) as raised:
        await in_cell(book, lambda run: run.step("card", charge))
    assert raised.type is ResumeHalt


@pytest.mark.rule("no-second-payment")
def test_a_handler_needs_an_approval_to_fall_back_after_it_has_cancelled_a_payment(book):
    bank, limit = Bank(), asyncio.Timeout(None)

    async def slowly(_):
        bank.charge("card")
        limit.reschedule(0)
        await asyncio.sleep(NEVER)

    @handler("clerk")
    async def clerk(ctx):
        journal = await ctx.journal()
        try:
            async with limit:
                await journal.tool(ToolCall("card", {}), "unsafe", slowly)
        except TimeoutError:
            await journal.tool(ToolCall("invoice", {}), "unsafe", lambda _: bank.charge("invoice"))
        await ctx.complete(None)

    with suppress(RunWaiting):
        book.start(clerk).wait(until="pause")
    assert (bank.asked, "approval" in [each.kind for each in book.pending()]) == (["card"], True)


@pytest.mark.rule("no-second-payment")
async def test_a_cell_does_not_pay_again_while_its_rollback_is_unfinished(book):
    bank = Bank("hotel", "refund")

    async def tries_twice(run):
        for number in range(2):
            with suppress(SagaAborted):
                async with run.saga() as saga:
                    await saga.do(f"card {number}", bank.charge, "card", undo=lambda: bank.charge("refund"))
                    await saga.do("hotel", bank.charge, "hotel")

    await outcome(book, tries_twice)
    assert bank.charged == ["card"]


@pytest.mark.rule("no-second-payment")
def test_a_timeout_that_fires_again_in_a_new_attempt_still_abandons_its_payment(new_book, clock):
    book, bank = new_book(clock=clock), Bank("log")

    async def time_out():
        clock.advance(timedelta(seconds=LIMIT))  # the recorded deadline has passed for the next attempt too
        await outlast_timeout()

    @workflow(retry=RetryPolicy(delay=0))
    async def sells(run, _):
        try:
            async with run.timeout("limit", LIMIT):
                # In a task, or the rule for a result that only the `gather` has would halt the run too.
                card = asyncio.create_task(run.step("card", bank.charge_after(time_out), "card"))
                await asyncio.gather(card, run.sleep("rest", NEVER))
        except TimeoutError:
            await run.step("log", bank.charge, "log", replay="safe")
            await invoice(bank)(run)

    with suppress(RunHalted):
        book.start(sells).wait()
    assert bank.charged == ["card", "log"]


@pytest.mark.rule("no-second-payment")
def test_no_fallback_starts_while_a_task_group_passes_on_a_cancellation(book):
    bank = Bank()

    @workflow()
    async def sells(run, _):
        async def in_group():
            async with asyncio.TaskGroup() as group:
                group.create_task(run.step("card", bank.charge_after(outlast_timeout), "card"))

        await asyncio.wait([paying := asyncio.create_task(in_group())], timeout=LIMIT)
        paying.cancel()
        await invoice(bank)(run)

    with suppress(RunHalted):
        book.start(sells).wait()
    assert bank.asked == ["card"]


@pytest.mark.rule("an-answer-reaches-its-question")
def test_one_yes_does_not_release_the_payments_of_two_tasks(new_book):
    bank = Bank()

    @workflow()
    async def refunds(run, _):
        async def refund(order):
            if await run.ask("agreed", "Refund 20 EUR to Ada?", bool):
                await run.step("refund", bank.charge, order)

        await asyncio.gather(refund("first"), refund("second"))

    run = new_book(replay_waits=True).start(refunds)
    wait_until(run.pending)
    for question, answer in zip(sorted(each.subject for each in run.pending(DEADLINE)), (True, False), strict=False):
        run.answer(question, answer)
    run.wait()
    assert bank.charged == ["first"]


@pytest.mark.rule("an-answer-reaches-its-question")
def test_an_answer_reaches_the_question_with_its_id_and_not_a_namesake(book):
    @workflow()
    async def refunds(run, _):
        tasks = [asyncio.create_task(run.ask("agreed", f"Refund {euros}?", bool)) for euros in (5, 5000)]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return [not task.cancel() for task in tasks]

    run = book.start(refunds)
    wait_until(run.pending)
    run.answer(next(each.subject for each in run.pending(DEADLINE) if each.prompt == "Refund 5?"), True)
    assert run.wait() == [True, False]


def test_a_late_answer_does_not_reach_the_next_question_of_its_name(book):
    @workflow()
    async def refunds(run, _):
        with suppress(TimeoutError):
            await run.ask("agreed", "Refund 5?", bool, timeout=0.1)
        await run.ask("agreed", "Refund 5000?", bool)

    run = book.start(refunds)
    wait_until(lambda: [each.subject for each in book.pending()] == ["agreed·2"])
    with pytest.raises(OperationRejected, match="too late"):
        run.answer("agreed", True)


@pytest.mark.rule("no-second-payment")
@pytest.mark.parametrize("host", ["workflow", "cell"])
async def test_replayed_code_calls_an_unsafe_tool_only_in_a_step_or_a_compensation(book, host):
    paid = []

    @tool(replay="unsafe")
    def pay(what: str) -> str:
        paid.append(what)
        return "compensation"

    async def program(run, _=None):
        with suppress(ConfigError):
            pay("directly")
        with suppress(SagaAborted):
            async with run.saga() as saga:
                await saga.do("pay", pay, "step", undo=pay)
                raise ValueError("sold out")

    await (outcome(book, program) if host == "cell" else book.start(workflow()(program)))
    pay("outside of runs")
    assert paid == ["step", "compensation", "outside of runs"]


@pytest.mark.rule("no-second-payment")
@pytest.mark.parametrize("host", ["workflow", "cell"])
@pytest.mark.filterwarnings("ignore:Step .card. is recorded with equal arguments")
@pytest.mark.parametrize("then", ["falls back", "falls back later", "awaits the payment", "tries again"])
async def test_a_gather_that_raises_abandons_the_payment_in_flight(book, host, then):
    bank, failed = Bank("voucher"), threading.Event()

    def card():
        failed.wait(DEADLINE)
        return bank.charge("card", 0.3)

    async def program(run, _=None):
        def start():
            steps = run.step("voucher", bank.charge, "voucher"), run.step("card", card)
            return [asyncio.create_task(step) for step in steps]

        try:
            await asyncio.gather(*(tasks := start()))
        except ValueError:
            failed.set()
        if then in ("falls back later", "tries again"):
            await asyncio.to_thread(wait_until, tasks[1].done)
        if then == "awaits the payment":
            await tasks[1]
        if then == "tries again":
            await asyncio.gather(*start())
        await invoice(bank)(run)

    with suppress(RunHalted):
        await (outcome(book, program) if host == "cell" else book.start(workflow()(program)))
    assert ("invoice" in bank.charged, bank.charged.count("card")) == (not then.startswith("falls back"), 1)


@pytest.mark.rule("no-second-payment")
async def test_a_cell_recognizes_a_renamed_step_whose_argument_is_now_passed_by_keyword(book):
    bank = Bank()
    await outcome(book, lambda run: run.step("pay", bank.charge, "visa"))
    await outcome(book, lambda run: run.step("pay by visa", bank.charge, card="visa"))
    assert bank.charged == ["visa"]


@pytest.mark.parametrize("times_out_too", [False, True])
def test_a_task_that_a_gather_has_left_continues_unless_it_abandons_a_payment_itself(book, times_out_too):
    bank = Bank("voucher")

    @workflow()
    async def program(run, _):
        failed, ended = asyncio.Event(), asyncio.Event()

        async def sibling():
            await failed.wait()
            await (times_out(bank, gathered) if times_out_too else charges(bank, "card"))(run)
            await invoice(bank)(run)
            ended.set()

        with suppress(ValueError):
            await asyncio.gather(run.step("voucher", bank.charge, "voucher"), sibling())
        failed.set()
        await ended.wait()

    with suppress(RunHalted):
        book.start(program).wait()
    assert bank.charged == (["card"] if times_out_too else ["card", "invoice"])


class Row:
    def __init__(self, number):
        self.number, self.loaded_at = number, id(self)


@pytest.mark.parametrize("kind", ["dict", "object"])
@pytest.mark.parametrize(("second", "warnings"), [(41, 1), (42, 0)])
async def test_a_result_for_other_captured_data_comes_with_a_warning(book, recwarn, kind, second, warnings):
    paid = []

    def payment(row):
        order = {"number": row.number}
        return (lambda: paid.append(order["number"])) if kind == "dict" else lambda: paid.append(row.number)

    for row in (Row(42), Row(second)):
        async with book.run("cell") as run:
            await run.step("pay 0", payment(row))
    assert (paid, sum("differs now" in str(each.message) for each in recwarn)) == ([42], warnings)


@pytest.mark.rule("no-second-payment")
@pytest.mark.filterwarnings("error")
async def test_no_fallback_follows_a_warning_that_a_filter_raises_in_place_of_a_result(book):
    bank = Bank()
    with suppress(ConfigError):
        async with book.run("cell") as run:
            try:
                for _ in range(2):
                    await run.step("card", bank.charge, "card")
            except AgentbookWarning:
                await run.step("invoice", bank.charge, "invoice")
    assert bank.charged == ["card"]


@pytest.mark.rule("no-second-payment")
@pytest.mark.parametrize(
    ("fails", "outages", "falls_back"), [("check", 1, True), ("check", 2, True), ("card", 1, True), ("check", 1, False)]
)
async def test_a_retried_step_leads_to_no_payment_after_a_fallback_in_another_block(book, fails, outages, falls_back):
    bank, remaining = Bank(), [ConnectionRefusedError()] * outages

    def call(service):
        if service == fails and remaining:
            raise remaining.pop()
        return service == "card" and bank.charge("card")

    async def by_card(run):
        await run.step("check", call, "check", replay="safe")
        await run.step("card", call, "card")

    for _ in range(outages + 2):
        try:
            await outcome(book, by_card)
        except ConnectionRefusedError:
            if falls_back:
                await outcome(book, invoice(bank))
    assert bank.charged == (["invoice"] if falls_back else ["card"])
