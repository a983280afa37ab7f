"""The question about a finished answer that may be out of date, and the user's decision (internals/tries.md, Reviews).

A snapshot stores both, so that every process and every card knows them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

from agentbook.base.errors import AnswerInDoubt
from agentbook.durable.calls.rereads import AnswerDoubt, in_words
from agentbook.durable.runs import storage
from agentbook.durable.runs.snapshots import Review, RunSnapshot
from agentbook.jetstream.client.connection import Connection
from agentbook.reuse import unwrapped

_MOST_KEPT = 50

_TO_BE_UPDATED = AnswerDoubt(text="You have chosen to update this answer. Run its cell again to do so.")


class HowToDecide(NamedTuple):
    """How the caller of one route keeps an answer, and how it updates one, as in ``pass keep=True``."""

    keep: str
    update: str


async def ask(
    connection: Connection, run: RunSnapshot, message: str, doubts: Sequence[AnswerDoubt]
) -> list[AnswerDoubt]:
    """Make those `doubts` that the user has not kept the open question about an answer, and return them."""
    before = run.reviews.get(message, Review())
    asked = [doubt for doubt in doubts if doubt.token not in kept_tokens(run, message)]
    if asked != before.doubts or before.updates:
        await _change(connection, run.run, message, lambda review: Review(doubts=asked, kept=review.kept))
    return asked


async def decide(connection: Connection, run: str, message: str, shown: Collection[AnswerDoubt], button: str) -> None:
    """Store the click of a card's button: ``keep_answer``, ``update`` or ``allow_hosts``."""
    if button == "keep_answer":
        await _keep(connection, run, message, shown)
    elif button == "update":
        await _request_update(connection, run, message)
    else:
        await _allow(connection, run, message, [doubt.host for doubt in shown if doubt.host])


async def _keep(connection: Connection, run: str, message: str, shown: Collection[AnswerDoubt]) -> None:
    """Keep an answer in spite of the doubts that the user was `shown`."""

    def kept(review: Review) -> Review:
        tokens = dict.fromkeys([*review.kept, *(doubt.token for doubt in shown if doubt.token)])
        left = [doubt for doubt in review.doubts if doubt not in shown and doubt != _TO_BE_UPDATED]
        return Review(doubts=left, kept=list(tokens)[-max(_MOST_KEPT, len(shown)) :])

    await _change(connection, run, message, kept)


async def keep_open(connection: Connection, run: RunSnapshot, message: str) -> None:
    """Keep an answer in spite of its open question, if it has one."""
    shown = open_doubts(run, [message])
    if shown:
        await _keep(connection, run.run, message, shown)


async def _request_update(connection: Connection, run: str, message: str) -> None:
    """Note that the next execution of a block or a batch uses the new results. Only that execution has the code."""

    def requested(review: Review) -> Review:
        return Review(doubts=[_TO_BE_UPDATED], kept=review.kept, updates=True) if review.doubts else review

    await _change(connection, run, message, requested)


async def note_next_try(connection: Connection, run: RunSnapshot) -> None:
    """Close the questions about a try, because the next one is starting."""
    for message, review in run.reviews.items():
        if review.doubts:
            await _change(connection, run.run, message, lambda review: Review(kept=review.kept, updates=True))


async def _allow(connection: Connection, run: str, message: str, hosts: Collection[str]) -> None:
    """Allow some hosts for the book. The answer stays in doubt, because it has not been checked."""
    for host in hosts:
        await unwrapped.allow_host(connection, host)
    unchecked = AnswerDoubt(text=f"Requests to {', '.join(hosts)} are allowed now. Run the cell again.")

    def allowed(review: Review) -> Review:
        left = [doubt for doubt in review.doubts if doubt.host not in hosts]
        return review if left == review.doubts else Review(doubts=[*left, unchecked], kept=review.kept)

    await _change(connection, run, message, allowed)


async def _change(connection: Connection, run: str, message: str, changed: Callable[[Review], Review]) -> None:
    def with_review(snapshot: RunSnapshot) -> RunSnapshot:
        reviews = snapshot.reviews | {message: changed(snapshot.reviews.get(message, Review()))}
        return snapshot.model_copy(update={"reviews": {id_: it for id_, it in reviews.items() if it != Review()}})

    await storage.amend(connection, run, with_review)


def open_doubts(run: RunSnapshot, messages: Iterable[str]) -> list[AnswerDoubt]:
    return [doubt for message in messages if message in run.reviews for doubt in run.reviews[message].doubts]


def kept_tokens(run: RunSnapshot, message: str) -> list[str]:
    """Return the tokens in spite of which the user has kept an answer, also before a try has copied it."""
    copied = run.as_try.kept.get(message, []) if run.as_try else []
    return [*copied, *run.reviews.get(message, Review()).kept]


def wants_update(run: RunSnapshot, message: str) -> bool:
    return message in run.reviews and run.reviews[message].updates


async def refuse_open(connection: Connection, run: str, messages: Iterable[str]) -> None:
    """Raise `AnswerInDoubt` if the question about the answer to one of these messages is open."""
    current = await storage.load(connection, run)
    doubts = open_doubts(current.snapshot, messages) if current else []
    if doubts:
        advice = "Decide in its card, or run the cell or the call that has asked."
        raise AnswerInDoubt(f"The answer of run {run} may be out of date. {in_words(doubts)}\n{advice}", [run])


def refusal(subject: str, runs: Sequence[str], doubts: Sequence[AnswerDoubt], options: HowToDecide) -> AnswerInDoubt:
    """Return the error for an open question. `subject` names the answer, as in ``The answer of run order-42``."""
    if all(doubt.token for doubt in doubts):
        choice = f"To keep it, {options.keep} once. To update it, {options.update}."
    elif any(doubt.host or doubt.tool for doubt in doubts if not doubt.token):  # an update would repeat the write
        choice = f"To use it unchecked, {options.keep}."
    else:
        choice = f"To use it unchecked, {options.keep}. To update it, {options.update}."
    return AnswerInDoubt(f"{subject} may be out of date. {in_words(doubts)}\n{choice}", runs)
