"""Answers that arrive before their question (internals/calls.md, Questions and approvals).

An early answer is a queued input that names its question. `deliver` copies it to the question's own answer, where it
competes for one write with other answers and the timeout:

    queued ── reserved for one question ── placed, or queued again if that question was settled first

The asker records its question and then delivers. The sender stores its input and then delivers, so at least one of them
sees both. The engine also delivers after each `queued` and `reserved`, in case one of them crashes.
"""

from __future__ import annotations

from agentbook.base import codec
from agentbook.base.codec import schemas
from agentbook.durable.journal.records import Question
from agentbook.durable.runs import inputs, storage
from agentbook.durable.runs.inputs import StoredInput
from agentbook.jetstream.client.connection import Connection


async def deliver(connection: Connection, run: str, step: str, question: Question) -> None:
    """Answer an open question with its oldest valid early answer, and refuse invalid ones that precede it."""
    while oldest := await _oldest_unread(connection, run, question):
        if oldest.state == "reserved":
            await _hand_over(connection, oldest)
            continue
        is_late = question.until is not None and question.until < oldest.at
        answer = await inputs.get(connection, run, step, f"{inputs.ANSWER}{question.id}")
        if is_late or (answer is not None and not answer.is_refused_answer):
            return
        value = codec.shown(await inputs.content_of(connection, oldest))
        fault = schemas.answer_error(value, question.schema_)
        if fault:
            await inputs.move(connection, oldest, state="refused", refusal=fault)
        else:
            await inputs.move(connection, oldest, state="reserved", link=f"{inputs.ANSWER}{question.id}")


async def _oldest_unread(connection: Connection, run: str, question: Question) -> StoredInput | None:
    for early in await inputs.listed(connection, run, inputs.EARLY, rare=True):
        if early.unread and early.question in (question.id, question.asked):
            return early
    return None


async def deliver_if_asked(connection: Connection, early: StoredInput) -> None:
    """Deliver to each open question that `early` names."""
    current = await storage.load(connection, early.run)
    if current is None or current.snapshot.ended or early.question is None:
        return
    if early.state == "reserved":
        await _hand_over(connection, early)
    if current.snapshot.is_block and not early.question.startswith(f"{early.run}~"):
        return  # the block delivers while it waits: its journal does not say which questions it has given up
    facts = await storage.facts_asking(connection, current.snapshot, early.question)
    for question in list(facts.questions.values()):
        if facts.is_open(question.id) and early.question in (question.id, question.asked):
            await deliver(connection, early.run, early.step, question)


async def refuse_original(connection: Connection, copy: StoredInput, reason: str) -> None:
    """Refuse the early answer of which an answer is the copy, if there is one."""
    while copy.link is not None:
        early = await inputs.get(connection, copy.run, copy.step, copy.link)
        if early is None or early.settled or await inputs.move(connection, early, state="refused", refusal=reason):
            return


async def _hand_over(connection: Connection, reserved: StoredInput) -> None:
    """Store a reserved input as its question's answer. Any process may do this, any number of times."""
    copy = {"request_id": reserved.link, "link": reserved.request_id, "question": None, "first": None}
    answer = reserved.model_copy(update={**copy, "mode": "answer", "state": "queued"})
    first, _ = await inputs.create(connection, answer)
    state = "placed" if first.link == reserved.request_id else "queued"
    await inputs.move(connection, reserved, state=state)
