"""Effect keys (``once=``): ownership, waits, resolution, release, the list of keys and their audit."""

import asyncio
import shlex
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta

import pandas as pd
import pytest
from support.compose_runs import until
from support.deadlines import DEADLINE, NEVER
from support.processes import environment, wait_until

import agentbook
from agentbook import (
    Agent,
    AgentbookWarning,
    AlreadyDone,
    ConfigError,
    OperationRejected,
    RunFailed,
    RunHalted,
    SagaAborted,
    ScriptedModel,
    Task,
    ToolCall,
    UsageError,
    tool,
    workflow,
)
from agentbook.base.failpoints import set_hook
from agentbook.durable.journal import effect_ledger
from agentbook.durable.runs import backups, retention
from agentbook.jetstream.client.connection import connect
from agentbook.jetstream.client.streams import JOURNAL


class Bank:
    """Notes the idempotency key of each request, and raises the given errors first."""

    def __init__(self, *errors, reconcile=None, **options):
        self.keys, errors = [], list(errors)
        self.is_open = True

        async def send(key):
            self.keys.append(key)
            await until(lambda: self.is_open)
            if errors:
                raise errors.pop(0)
            return f"receipt {len(self.keys)}"

        @tool(once="pay:{order}", **options)
        async def pay(order: int | None, card: str = "a", *, call: ToolCall) -> str:
            return await send(call.key)

        @workflow()
        async def checkout(run, card):
            async def pay(order, card):
                return await send(run.key("card"))

            return await run.step("card", pay, 42, card, once="pay:42", reconcile=reconcile)

        self.pay, self.checkout = pay, checkout

    def start_slow_payment(self, book):
        self.is_open = False
        run = book.start(self.checkout, "a", run_id="owner")
        wait_until(lambda: self.keys)
        return run

    def agent(self, *orders):
        calls = [ToolCall("pay", {"order": order}) for order in orders or [42]]
        model = ScriptedModel([calls, lambda request: str(request.messages[-1].output)])
        return Agent("billing", model=model, tools=[self.pay])


@dataclass
class Parcel:
    order: int


def halt_of(run):
    with pytest.raises(RunHalted) as halted:
        run.wait()
    return halted.value.halt


def repair(book):
    """Make a pass of the periodic repair, for which all halts are old enough."""
    book.core.service.call(replace(book.core.engine.repair, settled=-NEVER).look, datetime.now(UTC))


def states(book):
    return {effect.key: effect.state for effect in book.effects()}


@pytest.mark.rule("one-effect-per-key")
def test_resolving_the_duplicate_resumes_both_runs(book):
    bank = Bank(TimeoutError())
    halt_of(first := book.start(bank.checkout, "a"))
    halt = halt_of(second := book.start(bank.checkout, "a"))
    second.resolve(halt.subject, did_not_happen=True)
    assert first.wait() == second.wait() == "receipt 2"
    assert bank.keys == [halt.key] * 2


def test_resolving_the_owner_resumes_the_duplicate(book):
    bank = Bank(TimeoutError())
    halt = halt_of(first := book.start(bank.checkout, "a"))
    halt_of(second := book.start(bank.checkout, "a"))
    first.resolve(halt.subject, value="found")
    assert first.wait() == second.wait() == "found"


@pytest.mark.rule("one-effect-per-key")
def test_a_stale_resolution_does_not_free_a_later_attempt(book):
    bank = Bank(TimeoutError(), TimeoutError())
    halt = halt_of(first := book.start(bank.checkout, "a"))
    with pytest.raises(agentbook.ResumeHalt) as stale:
        asyncio.run(book.once("pay:42", print))
    first.resolve(halt.subject, did_not_happen=True)
    halt_of(first)
    book.get(stale.value.run).resolve(stale.value.subject, did_not_happen=True)
    with suppress(RunHalted):
        first.wait()
    assert len(bank.keys) == 2


def test_only_another_request_or_a_release_changes_the_idempotency_key(book):
    bank = Bank(ValueError(), ValueError())
    for card in "aab":
        with suppress(RunHalted, RunFailed):
            book.start(bank.checkout, card).wait()
    book.release("pay:42")
    assert book.start(bank.checkout, "b").wait() == "receipt 4"
    assert [key[-1] for key in bank.keys] == list("0012")


def test_the_key_follows_an_edited_approval_and_a_duplicate_needs_none(book):
    bank = Bank(approve=True)
    run = book.start(bank.agent(41), "Pay.")
    run.approve(run.pending(DEADLINE)[0].subject, arguments={"order": 42})
    assert run.wait().endswith('{"order": 42}\nreceipt 1')
    second = book.start(bank.agent(), "Pay.")
    assert second.wait() == "receipt 1"
    assert "already done in" in str(second.calls())


def test_siblings_do_not_deadlock_on_a_halt(book):
    bank = Bank(TimeoutError(), on_unknown="halt")
    halt = halt_of(run := book.start(bank.agent(42, 42), "Pay."))
    run.resolve(halt.subject, value="found")
    assert run.wait() == "found"


@pytest.mark.rule("one-effect-per-key")
def test_parallel_tasks_share_a_key(book):
    paid = []

    @workflow()
    async def both(run, _):
        return await run.parallel(*(Task(name, lambda: paid.append(1) or "ok", once="k") for name in "abc"))

    assert (book.start(both, 0).wait(), paid) == (["ok"] * 3, [1])


def test_a_rollback_frees_its_own_key_and_leaves_that_of_another_run(book):
    undone = []
    bank = Bank(compensate=lambda result: undone.append(result))

    @tool(replay="unsafe")
    def fail() -> None:
        raise ValueError

    model = ScriptedModel([ToolCall("pay", {"order": 42}), ToolCall("fail")])
    for _ in range(2):
        with pytest.raises(SagaAborted):
            book.start(Agent("trip", model=model, tools=[bank.pay, fail]), "Go.", saga=True).wait()
        assert book.start(bank.agent(), "Pay.", saga=True).wait() == "receipt 2"
    assert undone == ["receipt 1"]


def test_a_call_without_a_valid_key_does_not_run(book):
    bank = Bank()
    book.start(bank.agent(None, "x"), "Pay.").wait()
    assert not bank.keys
    for template in ("pay:{ordre}", "pay"):
        with pytest.raises(ConfigError):
            tool(once=template)(bank.pay.function)


def test_equal_steps_with_different_keys_are_different_work(book):
    paid = []

    @workflow()
    async def rent(run, months):
        for month in months:
            await run.step("rent", paid.append, 900, once=f"rent:{month}")

    book.start(rent, ["May", "June"]).wait()
    assert paid == [900, 900]


@pytest.mark.rule("one-effect-per-key")
def test_a_step_takes_a_template_over_its_typed_arguments_and_captured_values(book):
    paid = []

    def refund(order: int) -> None:
        paid.append(order)

    @workflow()
    async def refunds(run, _):
        await run.step("typed", refund, 42.0, once="refund:{order}")
        await run.parallel(Task("task", refund, 42, once=lambda order: f"refund:{order}"))
        order = 42
        await run.step("captured", lambda: refund(order), once="refund:{order}")
        parcel = Parcel(43)
        await run.step("field", lambda: refund(parcel.order), once="refund:{parcel.order}")
        with pytest.raises(ConfigError, match=r"once='refund:{order}'"):
            await run.step("finished", refund, None, once=f"refund:{None}")

    book.start(refunds).wait()
    assert (paid, states(book)) == ([42, 43], {"refund:42": "done", "refund:43": "done"})


@pytest.mark.rule("one-effect-per-key")
def test_captured_values_are_arguments_except_for_the_owners_own_step(book):
    paid = []

    @workflow()
    async def checkout(run, payments):
        return [
            await run.step(name, lambda: paid.append(dollars) or dollars, once="pay:7")  # noqa: B023 - awaited at once
            for name, dollars in payments
        ]

    with pytest.warns(AgentbookWarning, match="captures other values.*first result"):
        assert book.start(checkout, [("pay", 10), ("pay", 11)]).wait() == [10, 10]
    assert book.start(checkout, [("other", 10)]).wait() == [10]
    with pytest.raises(RunFailed, match="with other arguments"):
        book.start(checkout, [("pay", 99)], run_id="refused").wait()
    assert "✗ duplicate of a call" in book.get("refused").chat._repr_mimebundle_()["text/html"]
    book.release("pay:7")
    with pytest.raises(RunFailed, match="with other arguments"):
        book.start(checkout, [("deposit", 20), ("rest", 80)]).wait()
    assert paid == [10, 20]


def test_a_lambda_may_capture_a_row_of_a_table(book):
    paid = []

    @workflow()
    async def refunds(run, dollars):
        for row in pd.DataFrame({"order": [41, 42], "dollars": dollars}).itertuples():
            await run.step("refund", lambda: paid.append(row.dollars), once="refund:{row.order}")  # noqa: B023

    book.start(refunds, [10, 20]).wait()
    with pytest.raises(RunFailed, match=r"'refund:42' was already done .* with other arguments"):
        book.start(refunds, [10, 99]).wait()
    assert paid == [10, 20]


def test_a_retry_that_captures_its_counter_keeps_its_idempotency_key(book):
    keys = []

    def decline(key, attempt):
        keys.append(key)
        raise ValueError(attempt)

    @workflow()
    async def checkout(run, attempts):
        for attempt in attempts:
            with suppress(ValueError):
                await run.step("pay", lambda: decline(run.key("pay"), attempt), once="pay:7")  # noqa: B023

    book.start(checkout, [1, 2]).wait()
    book.start(checkout, [3]).wait()
    assert [key[-1] for key in keys] == list("001")


def test_a_tool_that_is_skipped_for_another_tools_key_says_so(book, caplog):
    @tool(once="order:{order}")
    def refund(order: int) -> str:
        return "refunded"

    @tool(once="order:{order}")
    def ship(order: int) -> str:
        return "shipped"

    model = ScriptedModel([ToolCall("refund", {"order": 1}), ToolCall("ship", {"order": 1}), "Done."])
    run = book.start(Agent("clerk", model=model, tools=[refund, ship]), "Go.", run_id="one")
    run.wait()
    assert "ship was not called: 'order:1' was already done in run one by another call, 'refund'" in caplog.text
    assert "already done in one by refund" in run.chat._repr_mimebundle_()["text/html"]


def test_adding_a_key_to_a_recorded_step_does_not_repeat_it(book):
    paid = []

    def pay(order):
        paid.append(order)

    async def cell(once):
        async with book.run("order") as run:
            await run.step("card", pay, 42, once=once)

    asyncio.run(cell(None))
    asyncio.run(cell("pay:42"))
    assert paid == [42]


def test_a_new_key_costs_one_more_request(book):
    @workflow()
    async def count(run, _):
        stats = book.core.worker.loops.user.api.transport._client.stats
        costs = []
        for number, key in enumerate(["reads the salt", None, "new"]):
            before = stats["in_msgs"]  # each request has one reply
            await run.step("pay", abs, number, once=key)
            costs.append(stats["in_msgs"] - before)
        return costs[1:]

    assert book.start(count).wait() == [2, 3]


@pytest.mark.rule("one-effect-per-key")
def test_a_call_does_not_run_while_the_owners_outcome_is_unknown(book):
    bank = Bank(TimeoutError())
    halt_of(book.start(bank.checkout, "a"))
    book.start(bank.agent(), "Pay.").wait()
    assert len(bank.keys) == 1


def test_the_repair_resumes_a_duplicate_after_the_owners_late_result(book):
    answered = threading.Event()

    def pay():
        answered.wait(DEADLINE)
        return "late"

    @workflow()
    async def checkout(run, _):
        return await run.step("pay", pay, once="pay:42", timeout=0.01)

    halt_of(owner := book.start(checkout))
    halt_of(duplicate := book.start(checkout))
    records = len(duplicate.journal())
    repair(book)
    assert len(duplicate.journal()) == records
    answered.set()
    wait_until(lambda: owner.status == "completed")
    repair(book)
    assert duplicate.wait() == "late"


def test_only_the_owners_reconciler_is_asked(book):
    asked = []

    def reconcile(_, key):
        asked.append(key)
        return agentbook.happened("found")

    bank = Bank(TimeoutError(), reconcile=reconcile)
    assert [book.start(bank.checkout, "a").wait() for _ in range(2)] == ["found"] * 2
    book.release("pay:42")
    halt_of(book.start(Bank(TimeoutError()).checkout, "a"))
    halt_of(book.start(bank.checkout, "a"))
    assert asked == bank.keys


def test_resolving_every_pending_item_with_the_same_value_is_no_conflict(book):
    bank = Bank(TimeoutError(), on_unknown="halt")
    for _ in range(2):
        halt_of(run := book.start(bank.agent(), "Pay."))
    for item in book.pending():
        book.get(item.run).resolve(item.subject, value="found")
    assert run.wait() == "found"


def test_the_key_of_a_completed_run_can_be_resolved(book):
    bank = Bank(TimeoutError())
    (owner := book.start(bank.agent(), "Pay.")).wait()
    (effect,) = book.effects(state="unknown")
    with pytest.raises(UsageError, match="unknown"):
        book.release("pay:42")
    with pytest.raises(OperationRejected, match="min_age"):
        owner.resolve(effect.subject, value="found", min_age=NEVER)
    book.redact("hunter22")
    owner.resolve(effect.subject, value="found", by="ana", evidence="statement hunter22")
    assert book.start(bank.checkout, "a").wait() == "found"
    (effect,) = book.effects()
    assert effect.resolved_by == "ana"
    assert effect.evidence.startswith("statement")
    assert "hunter22" not in effect.evidence
    book.purge(owner.id)
    assert book.effects()[0].evidence is None


@pytest.mark.rule("one-effect-per-key")
def test_a_revoked_reservation_fences_a_holder_that_was_only_stalled(new_book):
    book, other, bank = new_book(), new_book(), Bank()
    reserved, woken = threading.Event(), threading.Event()

    def stall(reached):
        if reached.name == "after_reservation" and not reserved.is_set():
            reserved.set()
            woken.wait(DEADLINE)

    async def revoke(connection):
        token = await effect_ledger.token_of(connection, "pay:42")
        await effect_ledger.revoke(connection, await effect_ledger.read_key(connection, token))

    async def pay_in(book, run_id):
        async with book.run(run_id) as run:
            return await run.step("card", bank.keys.append, "paid", once="pay:42")

    set_hook(stall)
    try:
        with ThreadPoolExecutor() as threads:
            stalled = threads.submit(asyncio.run, pay_in(book, "stalled"))
            assert reserved.wait(DEADLINE)
            other.core.call(revoke)
            asyncio.run(pay_in(other, "other"))
            woken.set()
            with pytest.raises(agentbook.Fenced, match="another call with the same effect key"):
                stalled.result(DEADLINE)
    finally:
        woken.set()
        set_hook(None)
    asyncio.run(pay_in(book, "stalled"))
    assert bank.keys == ["paid"]


@pytest.mark.parametrize("key", ["it's $(due)", "-pay", "pay\n42", "pay:" + "4" * 500, "pay:hunter22"])
def test_the_printed_command_names_its_key_whatever_its_text(book, key):
    def pay():
        raise TimeoutError

    @workflow()
    async def checkout(run, _):
        await run.step("pay", pay, once=key)

    book.redact("hunter22")
    halt_of(run := book.start(checkout))
    word, *_ = shlex.split(str(book.effects()).rpartition("unknown: agentbook effects resolve ")[2])
    assert not word.startswith("-")
    book.resolve_key(word, value=None)
    run.wait()


DYING_SCRIPT = """
import os, agentbook
from agentbook import Agent, ScriptedModel, ToolCall, tool

@tool(once="pay:{order}")
def pay(order: int, card: str = "a") -> str:
    os._exit(1)

agent = Agent("billing", model=ScriptedModel([ToolCall("pay", {"order": 42})]), tools=[pay])
agentbook.open().start(agent, "Pay.", run_id="dead").wait()
"""


def test_the_key_of_a_dead_script_can_be_resolved_without_resuming_it(new_book, clock):
    book, bank = new_book(clock=clock, ack_wait=NEVER), Bank()
    subprocess.run([sys.executable, "-c", DYING_SCRIPT], env=environment(book.settings), check=False)
    wait_until(lambda: states(book) == {"pay:42": "unknown"})
    clock.advance(timedelta(minutes=5))
    halt = halt_of(duplicate := book.start(bank.checkout, "a"))
    duplicate.resolve(halt.subject, did_not_happen=True)
    assert duplicate.wait() == "receipt 1"
    assert book.start(bank.agent(), "Pay.", run_id="dead").wait() == "receipt 1"


@pytest.mark.parametrize("caller", ["step", "tool"])
def test_a_waiting_duplicate_is_pending_and_halts_at_the_limit(new_book, clock, caller):
    book, bank = new_book(clock=clock), Bank()
    owner = bank.start_slow_payment(book)
    clock.advance(timedelta(seconds=10))
    duplicate = book.start(bank.checkout if caller == "step" else bank.agent(), "a")
    wait_until(lambda: duplicate.status == "waiting")
    assert [item.cause for item in book.pending()] == ["waits for the key 'pay:42', which run owner holds"]
    with pytest.raises(UsageError, match="running in run owner"):
        book.release("pay:42")
    clock.advance(timedelta(seconds=book.settings.key_wait_limit))
    with pytest.raises(RunHalted, match="run owner has held the key 'pay:42'") as halted:
        duplicate.wait()
    assert len(str(halted.value).splitlines()) <= 5
    bank.is_open = True
    owner.wait()
    repair(book)
    assert duplicate.wait() == "receipt 1"


def test_sagas_that_wait_for_each_other_halt_until_one_is_cancelled(new_book, clock):
    book, booked = new_book(clock=clock), []

    def reserve(item):
        booked.append(item)
        return item

    def cancel(item):
        booked.remove(item)

    @workflow()
    async def trip(run, items):
        async with run.saga() as saga:
            await saga.do("first", reserve, items[0], undo=cancel, once=items[0])
            await run.sleep("think", 60)
            await saga.do("second", reserve, items[1], undo=cancel, once=items[1])

    one, other = book.start(trip, ["room", "seat"]), book.start(trip, ["seat", "room"])
    wait_until(lambda: one.status == other.status == "waiting")
    assert set(states(book).values()) == {"in an open saga"}
    clock.advance(timedelta(hours=1))
    wait_until(lambda: one.status == other.status == "halted")
    other.cancel()
    wait_until(lambda: states(book)["seat"] == "compensated")
    repair(book)
    one.wait()
    assert booked == ["room", "seat"]


@pytest.mark.rule("no-fallback-after-an-abandoned-call")
@pytest.mark.parametrize("replay_waits", [False, True])
def test_a_timeout_around_a_waiting_duplicate_fires_and_holds_a_fallback(new_book, clock, replay_waits):
    book, bank, paid = new_book(clock=clock, replay_waits=replay_waits), Bank(), []

    @workflow()
    async def impatient(run, _):
        try:
            async with asyncio.timeout(3600):
                return await run.step("card", lambda order, card: "again", 42, "a", once="pay:42")
        except TimeoutError:
            await run.ask("transfer", "Pay by transfer?", bool)
            await run.step("by transfer", paid.append, 42)
            return "transferred"

    owner = bank.start_slow_payment(book)
    clock.advance(timedelta(seconds=10))
    run = book.start(impatient)
    wait_until(lambda: run.status == "waiting")
    clock.advance(timedelta(hours=2))
    wait_until(run.pending)
    bank.is_open = True
    owner.wait()
    run.answer("transfer", True)
    with pytest.raises(RunHalted, match="Another call may still do 'pay:42'"):
        run.wait()
    assert not paid
    run.override("added", "by transfer")
    assert run.wait() == "transferred"


def test_a_cells_timeout_fires_while_its_duplicate_waits_in_place(new_book, clock):
    book, bank, paid = new_book(clock=clock), Bank(), []
    bank.start_slow_payment(book)

    async def expire_once_pending(timeout):
        await until(book.pending)
        timeout.reschedule(0)

    async def cell():
        async with book.run("cell") as run:
            try:
                async with asyncio.timeout(None) as timeout:
                    expiring = asyncio.create_task(expire_once_pending(timeout))
                    await run.step("card", paid.append, 42, once="pay:42")
            except TimeoutError:
                await expiring
                await run.step("transfer", paid.append, 43)

    with pytest.raises(agentbook.StepMismatch, match="may still do"):
        asyncio.run(cell())
    clock.advance(timedelta(hours=1))
    with pytest.raises(RunHalted, match="run owner has held"):
        asyncio.run(book.once("pay:42", paid.append, 42))
    bank.is_open = True
    assert not paid


@pytest.mark.rule("no-fallback-after-an-abandoned-call")
@pytest.mark.parametrize("host", ["workflow", "cell"])
def test_already_done_holds_the_next_call_without_a_key(book, host):
    done = []
    book.start(Bank().checkout, "a").wait()

    async def code(run, _):
        try:
            await run.step("card", done.append, "card", once="pay:42")
        except AlreadyDone:
            await run.step("alert", done.append, "alert", once="alert:42")
            await run.step("transfer", done.append, "transfer")

    async def execute():
        if host == "workflow":
            await book.start(workflow()(code), run_id="second")
            return
        async with book.run("second") as run:
            await code(run, None)

    for _ in range(2):
        with pytest.raises((RunHalted, agentbook.StepMismatch), match="has already done 'pay:42'"):
            asyncio.run(execute())
    assert done == ["alert"]
    book.get("second").override("added", "transfer")
    asyncio.run(execute())
    assert done == ["alert", "transfer"]


def test_added_outlasts_a_cells_retry_of_an_already_done_step(new_book):
    book, done = new_book(), []
    book.start(Bank().checkout, "a").wait()

    async def cell():
        async with book.run("cell") as run:
            with suppress(AlreadyDone):
                await run.step("card", done.append, "card", once="pay:42")
            await run.step("ship", done.append, "ship")

    with pytest.raises(agentbook.StepMismatch):
        asyncio.run(cell())
    book.close()
    book = new_book()  # the book that refused the call would pin the error instead
    book.get("cell").override("added", "ship")
    asyncio.run(cell())
    assert done == ["ship"]


def test_an_event_shares_its_key_with_steps_and_runs_again_only_after_a_release(book):
    bank, paid = Bank(), []

    def pay(order, card):
        paid.append(card)
        return f"event {len(paid)}"

    def deliver(card):
        return asyncio.run(book.once("pay:42", pay, 42, card))

    book.start(bank.checkout, "a").wait()
    with pytest.warns(AgentbookWarning, match="other arguments"):
        assert deliver("b") == "receipt 1"
    book.release("pay:42")
    assert deliver("a") == deliver("a") == book.start(bank.checkout, "a").wait() == "event 1"
    book.purge(book.effects()[0].run)
    with pytest.raises(agentbook.AgentbookError, match="purged"):
        deliver("a")
    book.release("pay:42")
    assert deliver("a") == "event 2"


def test_effects_is_a_table_of_the_newest_keys(book):
    @workflow()
    async def pay(run, _):
        for order in range(3):
            with suppress(ZeroDivisionError):
                await run.step("card", divmod, 1, order, once=f"<pay>:{order}", failed_on=ZeroDivisionError)

    assert str(book.effects()) == "no effect keys"
    book.start(pay, run_id="shop").wait()
    headline, header, newest, _ = str(book.effects(limit=2)).splitlines()
    assert headline == "2 effect keys; raise the limit to include 1 older"
    assert header.split() == ["KEY", "STATE", "RUN", "CALL", "TIME"]
    assert newest.split()[:4] == ["<pay>:2", "done", "shop", "card"]
    assert "&lt;pay&gt;:2" in book.effects()._repr_mimebundle_()["text/html"]
    assert [effect.key for effect in book.effects(state="failed", limit=1)] == ["<pay>:0"]
    with pytest.raises(UsageError, match="expected one of done"):
        book.effects(state="paid")


@pytest.mark.rule("one-effect-per-key")
def test_a_purged_key_stays_taken_without_its_text_or_result(book):
    (run := book.start(Bank().checkout, "a")).wait()
    book.purge(run.id)

    async def stored():
        return str([each async for each in book.core.connection.read(JOURNAL, ">")])

    text = book.core.service.call(stored)
    assert "pay:42" not in text
    assert "receipt" not in text
    assert states(book) == {None: "done"}
    assert book.effects("pay:42")[0].run == run.id


@pytest.mark.parametrize("forgery", ["reserves a taken key", "reserves nothing"])
def test_the_audit_finds_a_second_effect(book, monkeypatch, forgery):
    async def pretend(*_):
        return True

    bank = Bank()
    (first := book.start(bank.checkout, "a")).wait()
    with monkeypatch.context() as broken:
        if forgery == "reserves nothing":
            broken.setattr(effect_ledger, "swap", pretend)
        else:
            broken.setattr("agentbook.durable.calls.effect_keys.FREE", ("done",))
        second = book.start(bank.checkout, "a")
        assert second.wait() == "receipt 2"
    assert first.check()
    assert [violation.rule for violation in second.check().violations] == ["one effect per key"]
    book.purge(second.id)  # or the fixture's audit would fail


def restored(new_book, book, folder, meanwhile):
    """Back a book up, call `meanwhile`, and return the book as it is restored from that backup."""
    file = folder / "backup.zip"
    contents = book.core.call(backups.backup, file, "here")
    meanwhile()
    book.close()

    async def restore():
        connection = await connect(book.core.target, book.settings)
        await backups.begin_restore(connection, replace=True)
        await backups.upload_streams(connection, file, contents)
        await backups.finish_restore(connection, contents)
        await connection.close()

    asyncio.run(restore())
    return new_book()


def test_a_restored_book_knows_the_keys_of_its_backup(new_book, tmp_path):
    book, bank = new_book(), Bank()
    book.start(bank.agent(1), "Pay.").wait()
    book = restored(new_book, book, tmp_path, meanwhile=lambda: book.start(bank.agent(2), "Pay.").wait())
    book.start(bank.agent(1, 2), "Pay.").wait()
    assert bank.keys[1:] == [bank.keys[1]] * 2  # order 2 is forgotten, but keeps its idempotency key


@pytest.mark.parametrize("was_released", [False, True])
def test_an_effect_that_an_operator_records_in_a_restored_book_is_not_repeated(new_book, tmp_path, was_released):
    book, bank = new_book(), Bank()
    if was_released:
        book.start(bank.agent(1), "Pay.").wait()
        book.release("pay:1")
    book = restored(new_book, book, tmp_path, meanwhile=lambda: book.start(bank.agent(1), "Pay.").wait())
    payments = len(bank.keys)
    for _ in range(2):
        book.resolve_key("pay:1", value="receipt 7", evidence="the statement")
    strays = set()
    book.core.call(retention.remove_values_without_run, book.core.connection.clock.now(), strays)
    run = book.start(bank.agent(1), "Pay.")
    run.wait()
    (call,) = [call for call in run.calls() if call.kind == "tool"]
    assert (len(bank.keys), call.output, strays) == (payments, "receipt 7", set())
    (effect,) = book.effects()
    assert (effect.key, effect.state, effect.evidence) == ("pay:1", "done", "the statement")

    book.release("pay:1")
    book.start(bank.agent(1), "Pay.").wait()
    assert len(set(bank.keys)) == payments + 1
