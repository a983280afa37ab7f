"""docs/how-to/triggers.md: an answer that precedes its question is kept, validated and consumed once."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import date

import pytest
from support.deadlines import DEADLINE, NEVER

from agentbook import workflow
from agentbook.base.errors import ConfigError, NotFound, OperationRejected, RunEnded, UsageError
from agentbook.durable.runs import inputs


@workflow()
async def votes(run, count):
    await run.ask("go", "Start?")
    return [await run.ask("vote", "Which number?", int) for _ in range(count)]


def started(book, count):
    run = book.start(votes, count)
    run.pending(DEADLINE)
    return run


def vote(run, value, request_id):
    return run.answer("vote", value, early=True, request_id=request_id)


def states(run):
    return {item.request_id.removeprefix("early:"): item.state for item in run.inputs() if item.mode == "early"}


@pytest.mark.parametrize("replay_waits", [False, True])
def test_each_question_takes_the_oldest_valid_answer_once(new_book, replay_waits):
    run = started(new_book(replay_waits=replay_waits), 3)
    for value, request_id in [(1, "a"), ("two", "b"), (1, "a"), (9, "c"), (2, "d")]:
        assert vote(run, value, request_id).state == "queued"
    assert run.withdraw("early:c")
    run.answer("go", None)
    assert [item.subject for item in run.pending(DEADLINE)] == ["vote·3"]
    assert vote(run, 1, "a").state == "placed"
    assert [item.state for item in run.chat.queue if item.unread] == ["refused"]
    run.answer("vote·3", 3)
    assert run.wait() == [1, 2, 3]


def test_an_open_question_refuses_an_invalid_answer_at_once_and_stays_open(book):
    run = started(book, 1)
    run.answer("go", None, early=True)
    run.pending(DEADLINE)
    with pytest.raises(OperationRejected) as refused:
        vote(run, "one", "a")
    assert (refused.value.reason, states(run)["a"]) == ("wrong_answer", "refused")
    assert vote(run, 1, "b").state in ("placed", "done")
    assert run.wait() == [1]


def test_what_cannot_be_kept_is_rejected_and_what_is_never_asked_is_unanswered(book):
    run = started(book, 0)
    kept = vote(run, 1, "a")
    for question, value in [("vote", 2), ("go", 1)]:
        with pytest.raises(OperationRejected) as conflict:
            run.answer(question, value, early=True, request_id="a")
        assert conflict.value.reason == "already_answered"
    with pytest.raises(NotFound):
        run.answer("vote", 1)
    with pytest.raises(UsageError):
        run.answer(f"approve:{run.id}.main.@pay", True, early=True)
    with pytest.raises(ConfigError):
        run.steer("forged", request_id="early:b")
    run.answer("go", None)
    assert kept.wait().state == vote(run, 1, "a").state == "unanswered"
    with pytest.raises(RunEnded):
        vote(run, 1, "b")


@dataclass
class Payment:
    due: date
    parts: dict[int, tuple[int, str]]


def test_an_answer_after_a_timeout_is_kept_and_beats_the_next_timeout(book):
    @workflow()
    async def patient(run, _):
        with pytest.raises(TimeoutError):
            await run.ask("paid", "Paid?", Payment, timeout=0.01)
        await run.ask("go", "Again?")
        return await run.ask("paid", "Paid?", Payment, timeout=0.0001)

    run, payment = book.start(patient), Payment(date(2027, 1, 31), {1: (590, "EUR")})
    while [item.subject for item in run.pending(DEADLINE)] != ["go"]:
        pass
    run.answer("paid", payment, early=True)
    run.answer("go", None)
    assert run.wait() == payment


def test_senders_that_race_the_questions_and_each_other_lose_and_repeat_nothing(book):
    runs = [started(book, 6) for _ in range(3)]
    with ThreadPoolExecutor(6) as pool:
        for run in runs:
            run.answer("go", None)
            list(pool.map(lambda n, run=run: vote(run, n // 2, f"e{n // 2}"), range(12)))
    assert [sorted(run.wait()) for run in runs] == [list(range(6))] * 3


@pytest.mark.parametrize(("state", "link"), [("queued", None), ("reserved", "answer:go")])
def test_the_engine_delivers_for_a_sender_that_crashed(book, state, link):
    run = started(book, 0)
    left = inputs.StoredInput(
        run=run.id, step="main", request_id="early:a", mode="early", question="go", state=state, link=link, at="2026"
    )
    book.core.call(inputs.create, left)
    assert run.wait() == []


@pytest.mark.anyio
async def test_a_question_that_a_cell_has_given_up_takes_no_answer(book):
    async with book.run("cell") as run:
        with pytest.raises(TimeoutError):
            await run.ask("vote", "Which number?", int, timeout=0.05)
        await asyncio.to_thread(vote, book.get("cell"), 1, "a")
        assert await run.ask("vote", "Which number?", int, timeout=NEVER) == 1
        asking = asyncio.create_task(run.ask("vote", "Which number?", int, timeout=NEVER))
        await asyncio.to_thread(book.get("cell").pending, DEADLINE)
        await asyncio.to_thread(vote, book.get("cell"), 2, "b")
        assert await asking == 2
