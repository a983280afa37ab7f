"""Sagas of one name are matched by their order. An edited list must not make a booked item look rolled back."""

from contextlib import suppress

import pytest
from support.bank_programs import Bank, asked, halted

from agentbook import workflow
from agentbook.base.errors import ConfigError, JournalError, RunCancelledError, RunHalted, SagaAborted
from agentbook.base.notices import AgentbookWarning

pytestmark = [pytest.mark.anyio]


async def pay_each(book, bank, cards, *, fall_back_on=()):
    """Charge each card in a saga of its own, and return the cards whose sagas were rolled back."""
    aborted = []
    async with book.run("cards") as run:
        for card in cards:
            try:
                async with run.saga() as saga:
                    await saga.do("pay", bank.charge, card, undo=lambda: None)
            except fall_back_on:
                await run.step("invoice", bank.charge, "invoice")
            except SagaAborted:
                aborted.append(card)
    return aborted


@pytest.mark.rule("sagas-account-for-every-call")
async def test_a_paid_item_in_the_place_of_a_failed_saga_is_not_reported_as_rolled_back(book):
    bank = Bank("expired")
    assert await pay_each(book, bank, ["expired", "visa"]) == ["expired"]
    with pytest.raises(JournalError, match=r"already recorded in saga 'saga·2'.*name each by its item"):
        await pay_each(book, bank, ["visa"])


@pytest.mark.rule("sagas-account-for-every-call")
async def test_no_fallback_follows_a_step_that_is_recorded_in_another_saga(book):
    bank = Bank("expired")
    await pay_each(book, bank, ["expired", "visa"])
    with suppress(ConfigError):
        await pay_each(book, bank, ["visa"], fall_back_on=Exception)
    assert bank.charged == ["visa"]


async def test_a_new_item_in_the_place_of_a_failed_saga_gets_a_warning(book):
    bank = Bank("expired")
    await pay_each(book, bank, ["expired"])
    with pytest.warns(AgentbookWarning, match="recorded with other arguments in saga 'saga', which has failed"):
        await pay_each(book, bank, ["visa"])
    assert bank.charged == []


@pytest.mark.parametrize("is_restored", [True, False])
def test_a_step_that_has_moved_into_a_saga_halts_the_run_without_a_rollback(book, is_restored):
    bank, undone = Bank(), []

    def deploy(*, is_moved, has_bug=False):
        @workflow()
        async def checkout(run, _):
            if not is_moved:
                await run.step("pay", bank.charge, "visa")
            async with run.saga() as saga:
                await saga.do("reserve", int, undo=lambda: undone.append("reserve"))
                if has_bug:
                    raise JournalError("This halts the run, and leaves the saga open.")
                if is_moved:
                    await saga.do("pay", bank.charge, "visa")

        return book.start(checkout, run_id="order")

    halted(deploy(is_moved=False, has_bug=True), "leaves the saga open")
    halted(run := deploy(is_moved=True), "already recorded outside of a saga")
    assert undone == []
    if is_restored:
        deploy(is_moved=False).wait()
    else:
        run.cancel()
        with pytest.raises(RunCancelledError):
            run.wait()
    assert (bank.charged, undone) == (["visa"], [] if is_restored else ["reserve"])


@pytest.mark.parametrize(
    ("is_plain", "edited", "warning"), [(True, "ritz", "recorded outside of saga"), (False, "savoy", "other arguments")]
)
async def test_an_item_in_the_place_of_a_saga_that_failed_later_gets_a_warning(book, is_plain, edited, warning):
    bank = Bank()

    async def book_each(*hotels):
        async with book.run("hotels") as run:
            for hotel in hotels:
                with suppress(SagaAborted):
                    async with run.saga() as saga:
                        await (run.step if is_plain else saga.do)("book", bank.charge, hotel)
                        if hotel == "remote":
                            raise ValueError("no flight")

    for _ in range(2):
        await book_each("remote", "ritz")
    with pytest.warns(AgentbookWarning, match=warning):
        await book_each(edited)
    assert bank.charged == ["remote", "ritz"]


def test_a_cancellation_rolls_back_the_saga_that_follows_a_failed_one(book):
    bank, released = Bank("expired"), []

    @workflow()
    async def checkout(run, _):
        for card in ("expired", "visa"):
            with suppress(SagaAborted):
                async with run.saga() as saga:
                    await saga.do("reserve", str, card, undo=released.append)
                    await saga.do("pay", bank.charge, card)
                    await run.ask("ship", "Ship it?")

    asked(run := book.start(checkout))
    run.cancel()
    with pytest.raises((RunCancelledError, RunHalted)) as end:
        run.wait()
    assert (end.type, released) == (RunCancelledError, ["expired", "visa"])
