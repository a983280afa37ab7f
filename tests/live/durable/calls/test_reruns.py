"""An edited safe step runs again, and nothing else is skipped in silence (durable/calls/named/reruns.py)."""

import asyncio
import linecache
import threading
import warnings
from contextlib import suppress

import pytest
from support.deadlines import NEVER
from support.processes import wait_until

from agentbook import (
    Agent,
    AgentbookWarning,
    OutcomeUnknown,
    RunCancelledError,
    RunHalted,
    StepMismatch,
    Task,
    UsageError,
    workflow,
)
from agentbook.base.errors import CancelSignal
from agentbook.durable.journal.records import StepAttempt

pytestmark = [pytest.mark.anyio]


class Mailer:
    def __init__(self):
        self.sent = []
        self.full = set()

    def send(self, person):
        if person in self.full:
            raise ValueError("the mailbox is full")
        self.sent.append(person)
        return f"sent to {person}"


@pytest.fixture
def mailer():
    return Mailer()


def calls_of(run):
    return [(call.name, call.status) for call in run.calls()]


def warning_of(run):
    return next(info.warning for info in run.book.runs() if info.id == run.id)


def source_of(warning):
    return linecache.getline(warning.filename, warning.lineno)


@pytest.mark.rule("recorded-work-is-not-repeated")
async def test_an_edited_safe_step_runs_again_once(new_book):
    totals = []

    def wrong():
        return totals.append(5) or 5

    def right():
        return totals.append(6) or 6

    async def cell(book, total):
        async with book.run("report") as run:
            return await run.step("total", total, replay="safe")

    book = new_book()
    assert [await cell(book, total) for total in (wrong, right, right)] == [5, 6, 6]
    book.close()
    book = new_book()
    assert await cell(book, right) == 6
    assert totals == [5, 6]
    assert [call.output for call in book.get("report").calls()] == [6]


async def test_an_edit_that_raises_does_not_bring_the_old_value_back(book):
    async def cell(total):
        async with book.run("report") as run:
            return await run.parallel(Task("total", total, replay="safe"), return_exceptions=True)

    assert await cell(lambda: 5) == [5]
    assert isinstance((await cell(lambda: 1 / 0))[0], ZeroDivisionError)
    assert await cell(lambda: 6) == [6]


@pytest.mark.rule("recorded-work-is-not-repeated")
@pytest.mark.parametrize("follower", ["unsafe step", "question"])
async def test_an_edited_safe_step_whose_value_was_acted_on_asks_once_for_each_edit(book, mailer, follower):
    async def cell(total):
        async with book.run("report") as run:
            value = await run.step("total", total, replay="safe")
            if follower == "question":
                run.handle.answer("next", True, early=True)
                await run.ask("next", "Send it?", bool)
            else:
                await run.step("next", mailer.send, "ada")
            return value

    await cell(lambda: 5)
    with pytest.raises(StepMismatch, match=f"the {follower} 'next' followed it"):
        await cell(lambda: 6)
    book.get("report").override("renamed", "total", "total")
    assert [await cell(lambda: 6), await cell(lambda: 6)] == [5, 5]
    with pytest.raises(StepMismatch):
        await cell(lambda: 7)
    book.get("report").override("added", "total")
    assert [await cell(lambda: 7), await cell(lambda: 7)] == [7, 7]
    assert len(mailer.sent) == (follower == "unsafe step")


async def test_an_edited_safe_step_of_a_saga_asks_once_for_each_edit_and_rolls_nothing_back(book):
    undone = []

    async def cell(total, *, stops=False):
        async with book.run("report") as run, run.saga() as saga:
            await saga.do("reserve", int, undo=undone.append)
            value = await saga.do("total", total, replay="safe")
            if stops:
                raise asyncio.CancelledError  # as the stop button does, which leaves the saga open
            return value

    with suppress(asyncio.CancelledError):
        await cell(lambda: 5, stops=True)
    with pytest.raises(StepMismatch, match="a result of other code"):
        await cell(lambda: 6)
    book.get("report").override("renamed", "total", "total")
    assert [await cell(lambda: 6), await cell(lambda: 6)] == [5, 5]
    with pytest.raises(StepMismatch):
        await cell(lambda: 7)
    assert undone == []


async def test_an_edited_safe_step_of_an_ended_run_raises_and_a_fork_executes_it(book):
    async def cell(run_id, total):
        async with book.run(run_id) as run:
            value = await run.step("total", total, read_only=True)
            await run.complete()
            return value

    assert [await cell("report", lambda: 5), await cell("report", lambda: 5)] == [5, 5]
    with pytest.raises(StepMismatch, match=r"has ended.*fork\(at='total'\)"):
        await cell("report", lambda: 6)
    assert await cell(book.get("report").fork(at="total").id, lambda: 6) == 6


@pytest.mark.parametrize(
    ("answer", "expected"), [(("renamed", "total", "total"), [1, 2]), (("added", "total"), [2, 4])]
)
async def test_one_answer_holds_for_all_calls_of_an_edited_step(book, mailer, answer, expected):
    async def cell(total):
        async with book.run("report") as run:
            totals = await run.parallel(Task("total", total, 1, replay="safe"))
            totals.append(await run.step("total", total, 2, replay="safe"))
            await run.step("next", mailer.send, "ada")
            return totals

    await cell(lambda cents: cents)
    with pytest.raises(StepMismatch):
        await cell(lambda cents: 2 * cents)
    book.get("report").override(*answer)
    assert [await cell(lambda cents: 2 * cents) for _ in range(2)] == [expected, expected]
    assert mailer.sent == ["ada"]


async def test_calls_without_an_effect_do_not_keep_an_edited_step_from_running(book, mailer):
    reader = Agent("reader", model=lambda request: "Fine.")
    mailer.full.add("adda")

    async def cell(address):
        async with book.run("report") as run:
            await run.step("load", int, replay="safe")
            person = await run.step("address", address, replay="safe")
            await run.agent("review", reader, person)
            await run.step("mail", mailer.send, person)

    with pytest.raises(ValueError, match="full"):
        await cell(lambda: "adda")
    await cell(lambda: "ada")
    assert mailer.sent == ["ada"]


@pytest.mark.rule("nothing-is-skipped-in-silence")
@pytest.mark.parametrize("during", ["step", "sleep", "saga"])
def test_a_step_that_a_cancellation_prevents_is_reported(book, mailer, during):
    training = threading.Event()

    async def train():
        training.set()
        await asyncio.Event().wait()

    @workflow()
    async def job(run, _):
        try:
            if during == "step":
                await run.step("train", train, replay="safe")
            elif during == "sleep":
                await run.sleep("train", NEVER)
            else:
                async with run.saga() as saga:
                    await saga.do("reserve", int, undo=str)
                    await run.sleep("train", NEVER)
        finally:
            await run.step("teardown", mailer.send, "ops")

    run = book.start(job)
    wait_until(lambda: training.is_set() or run.status == "waiting")
    run.cancel()
    with pytest.raises(RunCancelledError):
        run.wait()
    wait_until(lambda: warning_of(run))
    assert warning_of(run) == "teardown: not started, because the run had stopped"
    assert calls_of(run)[-1] == ("teardown", "skipped")
    assert "teardown" in str(run.timeline)
    assert mailer.sent == []


async def test_a_step_of_a_cell_that_a_cancellation_prevents_is_reported(book, mailer):
    async def train():
        await asyncio.to_thread(run.cancel)
        await asyncio.Event().wait()

    with suppress(CancelSignal):
        async with book.run("cell") as run:
            try:
                await run.step("train", train, replay="safe")
            finally:
                await run.step("teardown", mailer.send, "ops")
    assert calls_of(book.get("cell")) == [("teardown", "skipped")]


@pytest.mark.rule("a-fallback-pins-the-error")
async def test_an_old_error_names_the_retry_which_covers_every_failed_item(book, mailer):
    async def cell():
        async with book.run("news") as run:
            for person in ("ada", "bob", "cy", "di", "ed"):
                with suppress(ValueError):
                    await run.step("mail", mailer.send, person)

    mailer.full |= {"bob", "di"}
    with warnings.catch_warnings(action="error"):
        await cell()
    mailer.full.clear()
    with pytest.warns(AgentbookWarning, match=r"an old one.*book.get\('news'\).retry\('mail'\)") as caught:
        await cell()
    assert ['run.step("mail"' in source_of(warning) for warning in caught] == [True]
    book.get("news").retry("mail")
    await cell()
    assert mailer.sent == ["ada", "cy", "ed", "bob", "di"]


async def test_a_try_that_the_code_has_repeated_itself_is_not_retried(book, mailer):
    async def cell():
        async with book.run("news") as run:
            try:
                await run.step("mail", mailer.send, "ada")
            except ValueError:
                mailer.full.clear()
                await run.step("mail", mailer.send, "ada")

    mailer.full.add("ada")
    await cell()
    with warnings.catch_warnings(action="error"):
        await cell()
    with pytest.raises(UsageError, match="has completed"):
        book.get("news").retry("mail")


def test_a_raised_unknown_outcome_continues_after_an_effect_and_an_alert(book, mailer):
    def pay():
        raise TimeoutError

    @workflow()
    async def order(run, _):
        await run.step("confirm", mailer.send, "ada")
        try:
            return await run.step("pay", pay, on_unknown="raise")
        except OutcomeUnknown:
            await run.step("alert", mailer.send, "ops")
            raise

    run = book.start(order, run_id="order")
    with pytest.raises(RunHalted, match=r"(?s)resolve\('pay'.*retry\('pay'\)"):
        run.wait()
    with pytest.raises(UsageError, match="Resolve it first"):
        run.retry("pay")
    run.resolve("order.main.@pay", value="receipt")
    run.retry("pay")
    assert run.wait() == "receipt"
    assert mailer.sent == ["ada", "ops"]


def test_a_run_continues_after_its_expired_timeout_is_renamed_as_advised(book):
    limit = {"name": "decide", "seconds": 0.01}

    @workflow()
    async def offer(run, _):
        async with run.timeout(**limit):
            return await run.ask("wanted", "Do you want it?", bool)

    run = book.start(offer)
    with pytest.raises(RunHalted, match=r"(?s)stays expired.*rename the timeout.*resume\(\)"):
        run.wait()
    limit.update(name="decide again", seconds=NEVER)
    run.resume()
    run.answer("wanted·2", True, early=True)
    assert run.wait() is True


def test_concurrent_steps_do_not_each_record_every_error(book):
    @workflow()
    async def batch(run, _):
        await run.parallel(*(Task(f"read {n}", int, "x", replay="safe") for n in range(30)), return_exceptions=True)
        await asyncio.gather(*(run.step("save", int, n) for n in range(30)))
        await run.step("report", int)

    run = book.start(batch)
    run.wait()
    assert sum(len(record.after) for record in run.journal() if isinstance(record, StepAttempt)) == 30


@pytest.mark.parametrize("is_race", [True, False])
async def test_an_edited_task_raises_until_it_and_its_group_have_other_names(book, is_race):
    async def cell(cents, suffix=""):
        variables = {}
        exec(f"def quote():\n    return {cents}", variables)
        task = Task(f"quote{suffix}", variables["quote"], read_only=True)
        async with book.run("quotes") as run:
            if is_race:
                return [(await run.first_completed(f"offers{suffix}", task)).value]
            return [done.value async for done in run.as_completed(f"offers{suffix}", task)]

    assert await cell(800) == [800]
    with pytest.raises(StepMismatch, match="the task and its group"):
        await cell(1200)
    assert (await cell(800), await cell(1200, " 2")) == ([800], [1200])


async def test_an_edited_task_rolls_no_saga_back(book):
    undone = []

    async def cell(quote):
        async with book.run("quotes") as run, run.saga() as saga:
            await saga.do("reserve", int, undo=undone.append)
            await run.first_completed("offers", Task("quote", quote, read_only=True))
            raise asyncio.CancelledError  # as the stop button does, which leaves the saga open

    with suppress(asyncio.CancelledError):
        await cell(lambda: 5)
    with pytest.raises(StepMismatch, match="the task and its group"):
        await cell(lambda: 6)
    assert undone == []
