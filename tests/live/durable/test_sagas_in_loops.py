"""Sagas of one name are matched by their order. An edited list must not make a booked item look rolled back."""

from contextlib import suppress

import pytest
from live.durable.test_plain_python import Bank

from agentbook.errors import ConfigError, SagaAborted
from agentbook.notices import AgentbookWarning

pytestmark = [pytest.mark.live, pytest.mark.anyio]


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


async def test_a_paid_item_in_the_place_of_a_failed_saga_is_not_reported_as_rolled_back(book):
    bank = Bank("expired")
    assert await pay_each(book, bank, ["expired", "visa"]) == ["expired"]
    with pytest.raises(ConfigError, match=r"already recorded in saga 'saga·2'.*name each by its item"):
        await pay_each(book, bank, ["visa"])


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


async def test_a_saga_that_a_misplaced_step_has_failed_is_aborted_in_a_replay_too(book):
    bank = Bank()
    async with book.run("cards") as run:
        await run.step("pay", bank.charge, "visa")
    assert await pay_each(book, bank, ["visa"]) == ["visa"]
    replayed = None
    with suppress(ConfigError):
        replayed = await pay_each(book, bank, ["visa"])
    assert replayed == ["visa"]
