"""A cell whose recorded answer is in doubt waits for the click in its card, or else raises."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import Future
from dataclasses import replace

from agentbook.base import system
from agentbook.base.errors import AnswerInDoubt, UsageError
from agentbook.base.ids import OPENING
from agentbook.book import Run
from agentbook.book.run import snapshot_of
from agentbook.book.runtime.loop_thread import waiting_for_book
from agentbook.book.waiting.waiting_cells import waiting_in_cell
from agentbook.cell_identity.origin import is_unattended
from agentbook.durable.runs import storage
from agentbook.notebook.cell_requests import conversations, newest_of
from agentbook.notebook.waiting_cards import cancelled_if_abandoned
from agentbook.notebook.widgets import RunCard, find_card
from agentbook.reuse import reviews

_CARD_SECONDS = 5.0  # for the card to load and reply. A card that is later can still take the decision.
_START_SECONDS = 60.0
_TICK_SECONDS = 0.1

_OPTIONS = reviews.HowToDecide("run the cell with --keep", "run it with --reread once")


def refuse_in_doubt(card: RunCard) -> None:
    """If a cell's answer is in doubt, show its card and raise `AnswerInDoubt`, so that the cells below do not run."""
    if card.asked:
        card.show()
        raise _refusal(card)


def _refusal(card: RunCard) -> AnswerInDoubt:
    run = card.run.id
    return reviews.refusal(f"The answer of run {run}", [run], card.asked, _OPTIONS)


async def decided_in_card(card: RunCard) -> tuple[RunCard, Future[None]]:
    """Show a card that asks, and wait for the decision. Return the card after that, and the result of `RunCard.show`.

    Raises:
        AnswerInDoubt: The card takes no clicks, or no click would give the cell an answer.
        UsageError: The user has pressed Update, and no try has started.
    """
    run = card.run
    message = card.message or OPENING
    if not system.is_kernel() or is_unattended() or not all(doubt.token for doubt in card.asked):
        refuse_in_doubt(card)
    shown = replace(card, waits=True).show()
    with waiting_in_cell(run), cancelled_if_abandoned(run), waiting_for_book():
        if not await run.book.core.service.acall(_is_decided(run, message)):
            raise _refusal(card)
        if not reviews.wants_update(snapshot_of(run), message):
            return replace(card, asked=()), shown
        newest = await _next_try(run)
    conversations.follow_try(newest)
    return replace(card, run=newest, found="new", checked=None, asked=()), shown


async def _next_try(run: Run) -> Run:
    """Wait for the try that Update starts. Its start may fail after the question has been closed."""
    deadline = time.monotonic() + _START_SECONDS
    while time.monotonic() < deadline:
        newest = await asyncio.to_thread(newest_of, run)
        if newest.id != run.id:
            return newest
        await asyncio.sleep(_TICK_SECONDS)
    raise UsageError(
        f"The update of run {run.id} has not started. Check its card for an error, and run the cell again."
    )


async def _is_decided(run: Run, message: str) -> bool:
    """Wait until the question is answered, in any process. Return False if no click in a card would arrive."""
    heard = asyncio.Event()
    find_card(run, heard)
    deadline = time.monotonic() + _CARD_SECONDS
    while reviews.open_doubts((await storage.require(run.book.core.connection, run.id)).snapshot, [message]):
        if time.monotonic() > deadline and not heard.is_set():
            return False
        await asyncio.sleep(_TICK_SECONDS)
    return True
