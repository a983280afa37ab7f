"""A safe step is an effect if it has read its idempotency key, or if it cleans up after an error."""

import asyncio
import threading
import warnings
from contextlib import ExitStack, asynccontextmanager, nullcontext, suppress

import pytest
from support.code_timeouts import LIMIT, calling_executions, expire_timeouts
from support.deadlines import DEADLINE, NEVER
from support.processes import wait_until

from agentbook import RetryPolicy, RunHalted, StepMismatch, ToolError, workflow

pytestmark = pytest.mark.anyio

keyed = pytest.mark.rule("a-keyed-step-is-an-effect")
cleanup = pytest.mark.rule("cleanup-pins-the-error")

RETRY = RetryPolicy(max_attempts=2, delay=0.01)


async def in_block(book, code, *arguments):
    async with book.run("cell") as run:
        return await code(run, *arguments)


class Bank:
    """Pays once for each key. Its client reads the key, so the steps' functions do not mention it."""

    def __init__(self, *faults):
        self.paid = {}
        self.keys = []
        self.faults = list(faults)

    def client(self, run, name="pay"):
        return Client(self, lambda: run.key(name))


class Client:
    def __init__(self, bank, key):
        self.bank = bank
        self.key = key

    async def pay(self, dollars: int) -> None:
        bank = self.bank
        key = self.key()
        bank.keys.append(key)
        fault = bank.faults.pop(0) if bank.faults else None
        if fault == "refused":
            raise ConnectionRefusedError
        if fault == "declined":
            raise ToolError("Declined", "The card is declined.")
        bank.paid.setdefault(key, dollars)
        if fault == "lost":
            raise TimeoutError
        if fault == "outlasts":
            while not expire_timeouts(calling_executions()):  # noqa: ASYNC110 - a block sets it in another thread
                await asyncio.sleep(0.001)
        if fault in ("outlasts", "hangs"):
            await asyncio.sleep(NEVER)


@keyed
@pytest.mark.parametrize(("name", "dollars"), [("pay", 30), ("charge", 60)])
async def test_an_edited_block_does_not_pay_under_another_key(book, name, dollars):
    bank = Bank()

    async def first(run):
        await run.step("pay", bank.client(run).pay, 60, replay="safe")

    async def second(run):
        await run.step(name, bank.client(run, name).pay, dollars, replay="safe")

    async with book.run("cell") as run:
        await first(run)
    with pytest.raises(StepMismatch):
        await in_block(book, second)
    assert list(bank.paid.values()) == [60]


@keyed
@pytest.mark.parametrize(("has_read_key", "paid"), [(True, [60]), (False, [30])])
async def test_a_step_that_the_stop_button_leaves_running_and_its_edit_do_not_both_pay(book, has_read_key, paid):
    bank = Bank()
    started, released, ended = threading.Event(), threading.Event(), threading.Event()

    async def cell(run, dollars):
        def pay(dollars: int) -> None:
            with ExitStack() as stack:
                key = has_read_key and run.key("pay")
                if dollars == 60:
                    stack.callback(ended.set)
                    started.set()
                    assert released.wait(DEADLINE)
                bank.paid[key or run.key("pay")] = dollars

        await run.step("pay", pay, dollars, replay="safe")

    stopped = asyncio.create_task(in_block(book, cell, 60))
    await asyncio.to_thread(started.wait, DEADLINE)
    stopped.cancel()
    await asyncio.wait([stopped])

    with warnings.catch_warnings(record=True) as shown:
        warnings.simplefilter("always")
        edited = asyncio.create_task(in_block(book, cell, 30))
        await asyncio.to_thread(wait_until, lambda: shown or edited.done())
    released.set()
    with pytest.raises(StepMismatch) if has_read_key else nullcontext():
        await edited
    await asyncio.to_thread(ended.wait, DEADLINE)
    assert list(bank.paid.values()) == paid


@keyed
@pytest.mark.parametrize(
    ("name", "dollars", "is_nested"), [("pay", 30, False), ("charge", 60, False), ("pay", 30, True)]
)
def test_a_deploy_does_not_pay_under_another_key(book, name, dollars, is_nested):
    bank = Bank()

    def version(name, dollars):
        @workflow("checkout")
        async def checkout(run, _):
            async def pay(dollars: int) -> None:
                await run.step(name, bank.client(run, name).pay, dollars, replay="safe")

            await (run.step("order", pay, dollars, replay="safe") if is_nested else pay(dollars))
            raise ValueError("A bug that the deploy is to fix.")

        return checkout

    with pytest.raises(RunHalted, match="A bug"):
        book.start(version("pay", 60), run_id="r").wait()
    with pytest.raises(RunHalted, match="StepMismatch"):
        book.start(version(name, dollars), run_id="r").wait()
    assert list(bank.paid.values()) == [60]


async def under_a_timeout(run, pay):
    async with asyncio.timeout(LIMIT):
        await run.step("pay", pay, 60, replay="safe")


async def in_a_task(run, pay):
    await asyncio.wait_for(asyncio.create_task(run.step("pay", pay, 60, replay="safe")), LIMIT)


async def with_its_own_timeout(run, pay):
    await run.step("pay", pay, 60, replay="safe", timeout=0.05)


async def retrying(run, pay, attempt=under_a_timeout):
    for _ in range(4):
        with suppress(TimeoutError, ConnectionRefusedError, ToolError):
            return await attempt(run, pay)
    return None


async def run_in(host, book, code):
    if host == "block":
        return await in_block(book, code, None)
    return await (await book.astart(workflow("checkout")(code)))


@keyed
@pytest.mark.parametrize("host", ["workflow", "block"])
@pytest.mark.parametrize(
    ("attempt", "faults"),
    [
        (under_a_timeout, ["lost", "refused"]),
        (under_a_timeout, ["outlasts", "refused"]),
        (in_a_task, ["outlasts"]),
        (with_its_own_timeout, ["hangs"]),
    ],
)
async def test_a_retry_after_a_timeout_sends_the_same_key(book, short_grace_period, host, attempt, faults):
    bank = Bank(*faults)

    async def checkout(run, _):
        await retrying(run, bank.client(run).pay, attempt)

    await run_in(host, book, checkout)
    assert len(bank.keys) > len(faults)
    assert len(set(bank.keys)) == 1


@keyed
def test_a_retry_inside_another_step_sends_the_same_key(book):
    bank = Bank("lost")

    @workflow()
    async def checkout(run, _):
        async def order() -> None:
            await retrying(run, bank.client(run).pay)

        await run.step("order", order, replay="safe")

    book.start(checkout).wait()
    assert bank.keys == [*bank.paid] * 2


@keyed
def test_parallel_retries_keep_their_own_keys(book):
    bank = Bank("lost", "lost")

    @workflow()
    async def checkout(run, _):
        pay = bank.client(run).pay
        await asyncio.gather(retrying(run, pay), retrying(run, pay))

    book.start(checkout).wait()
    assert sorted(bank.keys) == sorted([*bank.paid] * 2)


@keyed
def test_a_declined_charge_gets_a_new_key(book):
    bank = Bank("declined")

    @workflow()
    async def checkout(run, _):
        await retrying(run, bank.client(run).pay)

    book.start(checkout).wait()
    assert len(set(bank.keys)) == 2


@keyed
def test_reading_the_key_adds_no_record(book):
    @workflow()
    async def checkout(run, _):
        await run.step("pay", Bank().client(run).pay, 60, replay="safe")

    run = book.start(checkout)
    run.wait()
    assert [record.kind for record in run.journal()] == ["claim", "step.value", "commit"]


class Office:
    """Sells a seat. Its printer is offline at first."""

    def __init__(self):
        self.done = []
        self.is_offline = True

    def check(self):
        if self.is_offline:
            self.is_offline = False
            raise ConnectionRefusedError("The printer is offline.")

    def step(self, run, name):
        def work() -> None:
            if name == "issue":
                self.check()
            self.done.append(name)

        return run.step(name, work, replay="safe")


class Seat:
    def __init__(self, step):
        self.step = step

    async def __aenter__(self):
        pass

    async def __aexit__(self, *_):
        await self.step("release")


async def in_finally(step):
    try:
        await step("issue")
    finally:
        await step("release")


async def after_an_endless_loop(step):
    try:
        while True:
            await step("issue")
    finally:
        await step("release")


async def gathered_in_finally(step):
    try:
        await step("issue")
    finally:
        await asyncio.gather(step("release"))


async def in_a_class(step):
    async with Seat(step):
        await step("issue")


async def in_a_generator(step):
    @asynccontextmanager
    async def seat():
        try:
            yield
        finally:
            await step("release")

    async with seat():
        await step("issue")


async def alert_in_except(step):
    try:
        await step("issue")
    except OSError:
        await step("alert")
        raise


async def alert_in_a_generator(step):
    @asynccontextmanager
    async def alerting():
        try:
            yield
        except OSError:
            await step("alert")
            raise

    async with alerting():
        await step("issue")


def selling(office, program):
    async def sell(run, _=None):
        await office.step(run, "hold")
        await program(lambda name: office.step(run, name))

    return sell


@cleanup
@pytest.mark.parametrize(
    "program", [in_finally, after_an_endless_loop, gathered_in_finally, in_a_class, in_a_generator]
)
def test_a_retry_does_not_use_a_released_seat(book, program):
    office = Office()
    run = book.start(workflow(retry=RETRY)(selling(office, program)))
    with pytest.raises(RunHalted, match="is not retried"):
        run.wait()
    assert office.done == ["hold", "release"]


@cleanup
@pytest.mark.filterwarnings("ignore:Step 'issue' .* was not executed again")
async def test_a_block_uses_a_released_seat_only_if_the_user_says_so(book):
    office = Office()
    sell = selling(office, gathered_in_finally)
    for _ in range(2):
        with pytest.raises(ConnectionRefusedError):
            await in_block(book, sell)
    assert office.done == ["hold", "release"]
    book.get("cell").retry("issue")
    await in_block(book, sell)
    assert "issue" in office.done


@cleanup
@pytest.mark.parametrize("host", ["workflow", "block"])
async def test_an_error_of_the_code_itself_does_not_lead_to_a_released_seat(book, host):
    office = Office()

    async def with_a_bug(step):
        try:
            office.check()
            await step("issue")
        finally:
            await step("release")

    sell = selling(office, with_a_bug)
    if host == "block":
        for error in (ConnectionRefusedError, StepMismatch):
            with pytest.raises(error):
                await in_block(book, sell)
    else:
        with pytest.raises(RunHalted, match="may have undone 'hold'"):
            await (await book.astart(workflow(retry=RETRY)(sell)))
    assert office.done == ["hold", "release"]


@cleanup
@pytest.mark.parametrize("program", [alert_in_except, alert_in_a_generator])
def test_a_safe_alert_keeps_the_retries(book, program):
    office = Office()
    book.start(workflow(retry=RETRY)(selling(office, program))).wait()
    assert office.done == ["hold", "alert", "issue"]
