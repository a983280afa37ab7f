"""A replay does not send the messages and answers of a workflow again."""

import asyncio

import pytest
from support.deadlines import DEADLINE

from agentbook import workflow

pytestmark = pytest.mark.rule("a-replay-sends-no-message-again")


@workflow()
async def inbox(run, _):
    return await run.ask("first", "First?", str), await run.ask("second", "Second?", str)


def after_restart(new_book, act):
    """Let a workflow act on the run ``inbox`` before and after a restart, and return that run."""

    @workflow()
    async def sender(run, _):
        other = await asyncio.to_thread(book.get, "inbox")
        await act(run, other)
        await run.ask("go", "Go on?", bool)
        await act(run, other)

    book = new_book()
    book.start(inbox, run_id="inbox").pending(DEADLINE)
    book.start(sender, run_id="sender").pending(DEADLINE)
    book.close()
    book = new_book()
    book.register(inbox)
    run = book.start(sender, run_id="sender")
    run.answer("go", True)
    run.wait()
    return book.get("inbox")


def test_each_message_of_the_code_arrives_once(new_book):
    async def send(_, other):
        for method in (other.steer, other.steer, other.follow_up):
            await asyncio.to_thread(method, "Hurry.")

    modes = [sent.mode for sent in after_restart(new_book, send).inputs()]
    assert sorted(modes) == ["follow_up"] * 2 + ["steer"] * 4


def test_an_equal_message_of_a_new_step_is_not_taken_for_that_of_a_replayed_one(new_book):
    async def send(run, other):
        await run.step("hurry", lambda: other.steer("Hurry.").request_id, repeat=True)

    assert len(after_restart(new_book, send).inputs()) == 2


def test_a_repeated_answer_does_not_go_to_the_next_question(new_book):
    async def answer(_, other):
        await asyncio.to_thread(other.answer, "first", "Ada")

    other = after_restart(new_book, answer)
    other.answer(other.pending(DEADLINE)[0].subject, "Ben")
    assert other.wait() == ("Ada", "Ben")
