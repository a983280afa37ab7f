"""Effect keys (``once=``): resolution, release, approvals, and the gap between a reservation and its intent."""

import asyncio
import time
from contextlib import suppress

import pytest

import agentbook
from agentbook import (
    Agent,
    ConfigError,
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
from agentbook.jetstream.streams import JOURNAL


class Bank:
    """Notes the idempotency key of each request, and raises the given errors first."""

    def __init__(self, *errors, seconds=0.0, **options):
        self.keys, errors = [], list(errors)

        async def send(key):
            self.keys.append(key)
            await asyncio.sleep(seconds)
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

            return await run.step("card", pay, 42, card, once="pay:42")

        self.pay, self.checkout = pay, checkout

    def agent(self, *orders):
        calls = [ToolCall("pay", {"order": order}) for order in orders or [42]]
        model = ScriptedModel([calls, lambda request: str(request.messages[-1].output)])
        return Agent("billing", model=model, tools=[self.pay])


@pytest.fixture
def book(tmp_path):
    with agentbook.open(dir=tmp_path, settings=agentbook.Settings(server_grace=1)) as opened:
        yield opened
        for info in opened.runs():
            if info.status != "purged":
                assert (report := opened.get(info.id).check()), str(report)


def halt_of(run):
    with pytest.raises(RunHalted) as halted:
        run.wait(30)
    return halted.value.halt


def test_resolving_the_duplicate_resumes_both_runs(book):
    bank = Bank(TimeoutError())
    halt_of(first := book.start(bank.checkout, "a"))
    halt = halt_of(second := book.start(bank.checkout, "a"))
    second.resolve(halt.subject, did_not_happen=True)
    assert first.wait(30) == second.wait(30) == "receipt 2"
    assert bank.keys == [halt.key] * 2


def test_resolving_the_owner_resumes_the_duplicate(book):
    bank = Bank(TimeoutError())
    halt = halt_of(first := book.start(bank.checkout, "a"))
    halt_of(second := book.start(bank.checkout, "a"))
    first.resolve(halt.subject, value="found")
    assert first.wait(30) == second.wait(30) == "found"


def test_a_stale_resolution_does_not_free_a_later_attempt(book):
    bank = Bank(TimeoutError(), TimeoutError())
    halt = halt_of(first := book.start(bank.checkout, "a"))
    stale = halt_of(second := book.start(bank.checkout, "a"))
    first.resolve(halt.subject, did_not_happen=True)
    halt_of(first)
    second.resolve(stale.subject, did_not_happen=True)
    halt_of(second)
    assert len(bank.keys) == 2


def test_the_key_of_a_completed_run_can_be_resolved(book):
    bank = Bank(TimeoutError())
    (first := book.start(bank.agent(), "Pay.")).wait(30)
    with pytest.raises(UsageError, match="unknown"):
        book.release("pay:42")
    first.resolve(f"{first.id}.agent.0.1", value="found")
    assert book.start(bank.checkout, "a").wait(30) == "found"


def test_only_another_request_or_a_release_changes_the_idempotency_key(book):
    bank = Bank(ValueError(), ValueError())
    for card in "aab":
        with suppress(RunHalted, RunFailed):
            book.start(bank.checkout, card).wait(30)
    book.release("pay:42")
    assert book.start(bank.checkout, "b").wait(30) == "receipt 4"
    assert [key[-1] for key in bank.keys] == list("0012")


def test_the_key_follows_an_edited_approval_and_a_duplicate_needs_none(book):
    bank = Bank(approve=True)
    run = book.start(bank.agent(41), "Pay.")
    run.approve(run.pending(30)[0].subject, arguments={"order": 42})
    assert run.wait(30) == (second := book.start(bank.agent(), "Pay.")).wait(30) == "receipt 1"
    assert "already done in" in str(second.calls())


def test_a_duplicate_sleeps_without_a_worker(book):
    bank = Bank(seconds=6)
    runs, statuses = [book.start(bank.agent(), "Pay.") for _ in range(2)], set()
    while (now := {run.status for run in runs}) != {"completed"}:
        statuses |= now
        time.sleep(0.05)
    assert "waiting" in statuses
    assert len(bank.keys) == 1


def test_siblings_do_not_deadlock_on_a_halt(book):
    bank = Bank(TimeoutError(), on_unknown="halt")
    halt = halt_of(run := book.start(bank.agent(42, 42), "Pay."))
    run.resolve(halt.subject, value="found")
    assert run.wait(30) == "found"


def test_parallel_tasks_share_a_key(book):
    paid = []

    @workflow()
    async def both(run, _):
        return await run.parallel(*(Task(name, lambda: paid.append(1) or "ok", once="k") for name in "abc"))

    assert (book.start(both, 0).wait(30), paid) == (["ok"] * 3, [1])


def test_a_rollback_frees_its_own_key_and_leaves_that_of_another_run(book):
    undone = []
    bank = Bank(compensate=lambda result: undone.append(result))

    @tool(replay="unsafe")
    def fail() -> None:
        raise ValueError

    model = ScriptedModel([ToolCall("pay", {"order": 42}), ToolCall("fail")])
    for _ in range(2):
        with pytest.raises(SagaAborted):
            book.start(Agent("trip", model=model, tools=[bank.pay, fail]), "Go.", saga=True).wait(30)
        assert book.start(bank.agent(), "Pay.", saga=True).wait(30) == "receipt 2"
    assert undone == ["receipt 1"]


def test_a_call_without_a_valid_key_does_not_run(book):
    bank = Bank()
    book.start(bank.agent(None, "x"), "Pay.").wait(30)
    assert not bank.keys
    for template in ("pay:{ordre}", "pay"):
        with pytest.raises(ConfigError):
            tool(once=template)(bank.pay.function)


def test_a_purge_leaves_neither_the_key_nor_the_result(book):
    (run := book.start(Bank().checkout, "a")).wait(30)
    book.purge(run.id)

    async def stored():
        return str([each async for each in book.connection.read(JOURNAL, ">")])

    text = book.service.call(stored)
    assert "settled" in text
    assert "pay:42" not in text
    assert "receipt" not in text


def test_equal_steps_with_different_keys_are_different_work(book):
    paid = []

    @workflow()
    async def rent(run, months):
        for month in months:
            await run.step("rent", paid.append, 900, once=f"rent:{month}")

    book.start(rent, ["May", "June"]).wait(30)
    assert paid == [900, 900]


def test_adding_a_key_to_a_recorded_step_does_not_repeat_it(book):
    paid = []

    def pay(order):
        paid.append(order)

    async def cell(once):
        async with book.run("order") as run:
            await run.step("card", pay, 42, once=once)

    asyncio.run(cell(None))
    with pytest.raises(agentbook.StepMismatch):
        asyncio.run(cell("pay:42"))
    assert paid == [42]
