"""The answer to the question about another book's effects, which holds for all calls that ask only that.

`reuse/other_books.py` decides which calls ask. The answer is stored once for the book, with the effects that the
question has named (internals/notebook.md, Other books).
"""

from __future__ import annotations

from contextlib import suppress

from agentbook.base import effect_markers
from agentbook.base.effect_markers import Effects, Shown
from agentbook.base.errors import RunEnded, RunNotFound
from agentbook.base.ids import CELL_RECEIPTS, root_of
from agentbook.durable.journal.approval_reasons import ABOUT_OTHER_BOOK, IN_OTHER_BOOK, is_only_about_other_book
from agentbook.durable.journal.records import ApprovalReason, NamedCall, Question
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.runs import inputs, storage
from agentbook.durable.runs.run_index import unfinished_runs
from agentbook.jetstream.client.connection import Connection

_ALLOWED = f"{CELL_RECEIPTS}/other-books"


def reason_about(shown: Shown, book: str) -> ApprovalReason:
    """Return the reason for which an effect asks in the book with this id."""
    place = "in another copy of its file" if all(each.book == book for each in shown.values()) else IN_OTHER_BOOK
    named = [NamedCall(id=str(effects), label=effect_markers.in_words([effects])) for effects in shown.values()]
    return ApprovalReason(kind="other_book", calls=named, detail=f"{effect_markers.in_words(shown.values())} {place}")


def named_in(question: Question) -> list[Effects]:
    """Return the effects of other books that a question names."""
    calls = (call for reason in question.reasons if reason.kind == "other_book" for call in reason.calls)
    return effect_markers.from_text(" ".join(call.id for call in calls))


async def stored(connection: Connection, name: str) -> Shown:
    data = await connection.blobs.get(name)
    if data is None and await connection.blobs.size(name):  # another process has replaced it during the read
        data = await connection.blobs.get(name)
    return effect_markers.newest(effect_markers.from_text((data or b"").decode()))


async def add(connection: Connection, name: str, found: list[Effects]) -> Shown:
    """Add effects to the stored list `name`, and return all of them."""
    before = await stored(connection, name)
    merged = effect_markers.newest(before.values(), found)
    if merged != before:
        await connection.blobs.put(name, effect_markers.to_text(merged.values()).encode())
    return merged


async def allowed(connection: Connection) -> Shown:
    return await stored(connection, _ALLOWED)


async def allow(connection: Connection, question: Question, by: str | None) -> int:
    """Store the answer to a question. Approve the calls that wait for nothing else, and return their number.

    This reads the journals, because a run's snapshot names its question only later. A call that asks after that
    finds the answer itself, in `approve_if_allowed`.
    """
    answered = await add(connection, _ALLOWED, named_in(question))
    count = 0
    for run in await unfinished_runs(connection, {}):
        with storage.unless_unreadable(run.run), suppress(RunEnded, RunNotFound):
            facts = (await storage.fold_of(connection, run)).facts
            for asked in [asked for asked in facts.questions.values() if facts.is_open(asked.id)]:
                if is_only_about_other_book(asked.reasons) and _is_covered(asked, answered):
                    count += await _approve(connection, asked, by)
    return count


async def approve_if_allowed(connection: Connection, question: Question | None) -> None:
    """Approve a call if it asks only about effects that are allowed by now."""
    if question is None or not is_only_about_other_book(question.reasons):
        return
    if _is_covered(question, await allowed(connection)):
        await _approve(connection, question, None)


async def without_answered(connection: Connection, question: Question) -> Question:
    """Return a question as the user reads it. One that has other reasons loses that about allowed effects."""
    if not named_in(question) or is_only_about_other_book(question.reasons):
        return question
    if not _is_covered(question, await allowed(connection)):
        return question
    reasons = [reason for reason in question.reasons if reason.kind not in ABOUT_OTHER_BOOK]
    return question.model_copy(update={"reasons": reasons})


def _is_covered(question: Question, answered: Shown) -> bool:
    return all(effect_markers.covers(answered, effects) for effects in named_in(question))


async def _approve(connection: Connection, question: Question, by: str | None) -> bool:
    """Approve a call, and return True, unless it has an answer. The first answer wins, so a denial stays."""
    request_id = inputs.ANSWER + question.id
    run = root_of(question.run)
    _, created = await inputs.submit(
        connection, run, None, request_id=request_id, mode="answer", content=True, by=by, redactor=Redactor()
    )
    return created
