"""A bank that counts charges, programs that call it, and the ways to run and replay them."""

import asyncio
import time
from contextlib import suppress

import pytest

from agentbook import journaled, workflow
from agentbook.adapters.api import AgentSession
from agentbook.base.errors import (
    ConfigError,
    ResumeHalt,
    RunHalted,
    RunWaiting,
    StepMismatch,
)
from agentbook.durable.journal.records import Question, StepValue
from support.code_timeouts import LIMIT, outlast_timeout
from support.deadlines import DEADLINE
from support.processes import wait_until


class Bank:
    """Charges cards outside the journal, and declines some at first. `asked` lists attempts, `charged` successes."""

    def __init__(self, *declined):
        self.asked, self.charged, self._declined = [], [], list(declined)

    def charge(self, card, takes=0.0):
        self.asked.append(card)
        time.sleep(takes)
        return self._settle(card)

    def charge_after(self, wait):
        """Return a function like `charge` that stays in flight until it has awaited `wait()`."""

        async def charge(card):
            self.asked.append(card)
            await wait()
            return self._settle(card)

        return charge

    def _settle(self, card):
        if card in self._declined:
            self._declined.remove(card)
            raise ValueError(f"{card} is declined")
        self.charged.append(card)
        return f"receipt for {card}"


def of(run, kind):
    return [record for record in run.journal() if isinstance(record, kind)]


async def value_recorded(book, run_id, step):
    """Wait until the value of a step is recorded."""
    await asyncio.to_thread(wait_until, lambda: step in [record.name for record in of(book.get(run_id), StepValue)])


def asked(run, count=1):
    """Wait until a run has asked a number of questions and is waiting. Return the newest question's id."""

    def waits():
        if run.status == "waiting":
            return len(of(run, Question)) >= count
        with suppress(TimeoutError, RunWaiting):
            pytest.fail(f"it asked nothing, and ended with {run.wait(0.2, until='pause')}")

    wait_until(waits)
    return of(run, Question)[-1].id


def halted(run, *words):
    """Wait until a run is halted with a cause that contains all the given fragments."""
    with pytest.raises(RunHalted) as caught:
        run.wait(DEADLINE)
    assert [word for word in words if word not in str(caught.value)] == []
    return caught.value


def result_or_halt(run):
    try:
        return run.wait(DEADLINE)
    except RunHalted as halt:
        return halt


def run_twice(book, first, second):
    """Start a workflow that executes `first`, waits, and is then replayed as `second`."""
    programs = [first]

    @workflow()
    async def program(run, _):
        result = await programs[-1](run)
        await run.ask("replay", "Continue?")
        return result

    run = book.start(program)
    with pytest.raises(RunWaiting):
        run.wait(DEADLINE, until="pause")
    programs.append(second)
    run.answer("replay", True)
    return run


def charges(bank, *cards, name="charge"):
    async def program(run):
        return [await run.step(name, bank.charge, card) for card in cards]

    return program


async def in_block(book, program):
    async with book.run("cell") as run:
        return await program(run)


async def outcome(book, program, **options):
    """Run a block of the cell's run, and return its value or what it raised."""
    try:
        async with book.run("cell", **options) as run:
            return await program(run)
    except (ConfigError, ResumeHalt, StepMismatch) as error:
        return error


async def reopened(book, new_book):
    await asyncio.to_thread(book.close)
    return await asyncio.to_thread(new_book)


def invoice(bank):
    return charges(bank, "invoice", name="invoice")


async def gathered(card):
    async with asyncio.timeout(LIMIT):
        await asyncio.gather(card())


async def left_running(card):
    _, pending = await asyncio.wait([asyncio.create_task(card())], timeout=LIMIT)
    if pending:
        raise TimeoutError


def checkout(bank, under_timeout):
    async def program(run, _=None):
        try:
            await under_timeout(lambda: run.step("card", bank.charge_after(outlast_timeout), "card"))
        except TimeoutError:
            await asyncio.gather(run.step("invoice", bank.charge, "invoice"))
        await run.step("receipt", bank.charge, "receipt")

    return program


def fallback(way, book, bank, then=lambda: asyncio.sleep(0)):
    """Return a function of a run that pays by invoice in another run, and awaits `then` before that run ends."""

    async def charge(what):
        bank.charge(what)
        await then()

    @workflow()
    async def by_invoice(run, _):
        return await run.step("invoice", charge, "invoice")

    def start():
        return book.start(by_invoice, run_id="invoice", detached=True).wait(DEADLINE)

    async def astart(_):
        await (await book.astart(by_invoice, run_id="invoice"))

    async def block(_):
        async with book.run("invoice") as other:
            await other.step("invoice", bank.charge, "invoice")
            await then()

    async def within(session):
        async with session:
            bank.charged[:] = bank.charged or ["invoice"]
            await then()

    return {
        "step": lambda run: run.step("start", start, replay="safe"),
        "thread": lambda _: asyncio.to_thread(start),
        "astart": astart,
        "once": lambda _: book.once("invoice", charge, "invoice"),
        "map": lambda _: book.amap(by_invoice, [1], name="invoices", progress=False),
        "block": block,
        "session": lambda _: within(AgentSession.open("clerk", "invoice", book=book)),
        "journaled": lambda _: within(journaled("invoice", book=book)),
    }[way]


def short_message(wait):
    """Return the message of the halt that `wait` raises, after checking its size."""
    with pytest.raises((RunHalted, ResumeHalt, StepMismatch)) as halt:
        wait()
    message = str(halt.value)
    lines = message.splitlines()
    assert len(lines) <= 5, message
    assert max(map(len, lines)) <= 130, message
    return message
