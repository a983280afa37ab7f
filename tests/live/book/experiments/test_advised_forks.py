"""The advice for a run that has ended is followed literally, and repeats no effect."""

import asyncio
import re
from contextlib import suppress

import pytest
from support.deadlines import DEADLINE

from agentbook import AgentbookWarning, Failure, RunFailed, SagaAborted, workflow

pytestmark = [pytest.mark.anyio]


class Post:
    def __init__(self, *errors):
        self.errors = list(errors)
        self.sent = []

    def send(self, person):
        if person == "bob" and self.errors:
            raise self.errors.pop()
        self.sent.append(person)

    async def mail(self, run, people=("ada", "bob", "cy")):
        for person in people:
            with suppress(ValueError):
                await run.step("mail", self.send, person)


def follow(advice, book, code=None, at=None):
    command = re.search(r"book\.get\(.*?\)\.fork\(.*?\)", str(advice))
    assert command, advice
    return eval(re.sub(r"(\w+)=…", r"\1=\1", command[0]), {"book": book, "code": code, "at": at})


def approve(fork):
    fork.approve(fork.pending(DEADLINE)[0].subject)
    return fork.wait()


def newsletter_of(post, *people):
    @workflow()
    async def newsletter(run, _):
        await post.mail(run, people)

    return newsletter


def test_a_caught_error_is_retried_once_however_often_the_advice_is_followed(book):
    post = Post(ValueError("full"))
    newsletter = newsletter_of(post, "ada", "bob", "cy")
    book.start(newsletter, run_id="r").wait()
    with pytest.warns(AgentbookWarning, match="failed.*retry") as warned:
        book.start(newsletter, run_id="r").wait()
    approve(follow(warned[0].message, book, newsletter))
    follow(warned[0].message, book, newsletter).wait(DEADLINE)
    assert post.sent == ["ada", "cy", "bob"]


def test_a_step_that_the_code_has_retried_is_not_reported(book):
    post = Post(ValueError("full"))
    newsletter = newsletter_of(post, "bob", "bob")
    for _ in range(2):
        book.start(newsletter, run_id="r").wait()
    assert post.sent == ["bob"]


def test_a_failed_run_is_continued_by_a_fork(book):
    post = Post(Failure("full"))
    newsletter = newsletter_of(post, "ada", "bob")
    with pytest.raises(RunFailed) as failed:
        book.start(newsletter, run_id="r").wait()
    approve(follow(failed.value, book, newsletter, at=-1))
    assert post.sent == ["ada", "bob"]


def test_an_edited_step_is_executed_by_a_fork(book):
    post = Post()

    def report_with(total):
        @workflow()
        async def report(run, _):
            await post.mail(run)
            return await run.step("total", total, replay="safe")

        return report

    book.start(report_with(lambda: 5), run_id="r").wait()
    edited = report_with(lambda: 6)
    with pytest.warns(AgentbookWarning, match="other code") as warned:
        book.start(edited, run_id="r").wait()
    assert approve(follow(warned[0].message, book, edited, at="total")) == 6
    assert post.sent == ["ada", "bob", "cy"]


def test_no_fork_is_advised_after_a_rollback(book):
    post = Post(ValueError("full"))

    def trip_with(result):
        @workflow()
        async def trip(run, _):
            with suppress(SagaAborted):
                async with run.saga() as saga:
                    await saga.do("hotel", post.send, "ada", undo=lambda *_: None)
                    await saga.do("flight", post.send, "bob", undo=lambda *_: None)
            return result

        return trip

    book.start(trip_with("old"), run_id="r").wait()
    with pytest.warns(AgentbookWarning, match="rolled back") as warned:
        book.start(trip_with("new"), run_id="r").wait()
    assert not [warning for warning in warned if ".fork(" in str(warning.message)]


async def test_a_block_retries_its_step_under_the_id_of_a_fork(book):
    post = Post(ValueError("full"))
    async with book.run("r") as run:
        await post.mail(run)
        await run.complete()
    with pytest.warns(AgentbookWarning, match="old one") as warned:
        async with book.run("r") as run:
            await post.mail(run)
    fork = follow(warned[0].message, book)
    approving = asyncio.create_task(asyncio.to_thread(lambda: fork.approve(fork.pending(DEADLINE)[0].subject)))
    async with book.run(fork.id) as run:
        await post.mail(run)
    await approving
    assert post.sent == ["ada", "cy", "bob"]
