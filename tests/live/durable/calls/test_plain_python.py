"""The guarantees for plain Python in a workflow, a cell and a tool, across crashes and takeovers."""

import asyncio
import functools
import json
import random
import subprocess
import threading
import time
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import ClassVar

import pytest
from support.bank_programs import Bank, asked, halted, of, result_or_halt
from support.code_timeouts import LIMIT, calling_executions, expire_timeouts, outlast_cancellation, outlast_timeout
from support.compose_runs import until
from support.deadlines import DEADLINE, NEVER
from support.processes import environment, python, wait_until

from agentbook import Agent, RetryPolicy, RunWaiting, ScriptedModel, ToolCall, handler, tool, workflow
from agentbook.agents.worker import task_routing
from agentbook.base.errors import AgentbookError, OutcomeUnknown, Paused, RunCancelledError, SagaAborted
from agentbook.book.runtime.definitions import first_snapshot
from agentbook.durable.journal.records import Claim, Pause, Question, QuestionClosed, StepValue

pytestmark = [pytest.mark.anyio]

CUSTOMERS = ["ada", "ben", "cleo"]
RECEIPTS = [f"receipt for {each}" for each in CUSTOMERS]


class Replayed:
    """A run that another book replays after each answer, as after a crash."""

    def __init__(self, new_book):
        self._new_book, self.questions = new_book, 0

    def __call__(self, program, *answers):
        """Run a program to its end, replay it, and return the replay's result."""

        async def twice(run, given):
            result = await program(run, given)
            await run.ask("again", "Once more?")
            return result

        self.start(twice)
        for each in (*answers, True):
            self.answer(each)
        return self.run.wait(DEADLINE)

    def start(self, program):
        self._program, self.book = program, self._new_book()
        self.run = self.book.start(workflow("program")(program), run_id="r")
        return self.run

    def answer(self, said, *, then=None):
        """Open another book, optionally with other code, and answer the newest question."""
        self.questions += 1
        question = asked(self.run, self.questions)
        self.elsewhere(then)
        self.run.answer(question, said)
        if then is not None:
            halted(self.run, "another definition")
            self.run.resume()

    def elsewhere(self, then=None):
        self.book.close()
        self.book, self._program = self._new_book(), then or self._program
        self.book.register(workflow("program")(self._program))
        self.run = self.book.get("r")


@pytest.fixture
def replayed(new_book):
    return Replayed(new_book)


async def comes(what, seconds):
    await asyncio.sleep(seconds)
    return what


def offers_to(bank):
    """Return a step function for a race that "quick" wins: the others respond only after a payment has started."""

    async def offer(who):
        if who != "quick":
            await asyncio.to_thread(wait_until, lambda: bank.asked)
        return who

    return offer


# Replay.


async def by_wait(tasks):
    done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    return next(task for task in tasks if task in done).result()


async def by_as_completed(tasks):
    return await next(iter(asyncio.as_completed(tasks)))


async def by_callback(tasks):
    first = asyncio.get_running_loop().create_future()
    for task in tasks:
        task.add_done_callback(lambda task: first.done() or first.set_result(task.result()))
    return await first


@pytest.mark.rule("races-keep-their-winner")
@pytest.mark.parametrize("first_of", [by_wait, by_as_completed, by_callback])
def test_a_replay_has_the_same_race_winner_and_pays_only_once(replayed, first_of):
    bank = Bank()

    async def ship(run, _):
        offer = offers_to(bank)
        tasks = [asyncio.create_task(run.step(f"ask {who}", offer, who, replay="safe")) for who in ("slow", "quick")]
        winner = await first_of(tasks)
        await run.step(f"pay {winner}", bank.charge, winner)
        await asyncio.gather(*tasks)
        return winner

    assert (replayed(ship), bank.charged) == ("quick", ["quick"])


class Declined(Exception):
    def __init__(self, *, card, left):
        super().__init__(f"{card} is declined")
        self.card, self.left = card, left


ERRORS = [
    FileNotFoundError(2, "No such file", "orders.csv"),
    subprocess.CalledProcessError(3, ["pay", "5"], b"no money"),
    json.JSONDecodeError("Expecting value", "{,}", 1),
    UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid start byte"),
    KeyError("cents"),
    Declined(card="ada", left=5),
    ExceptionGroup("two", [ValueError("one"), Declined(card="ben", left=0)]),
]


def visible(error):
    """Return the properties of an error that code can observe."""
    names = [name for name in dir(error) if name[0] != "_" and not callable(getattr(error, name, len))]
    return type(error), str(error), repr({name: getattr(error, name) for name in names})


def fails_once(error):
    left = [error]

    def function():
        if left:
            raise left.pop()
        return "it works now"

    return function


@pytest.mark.rule("errors-are-ordinary-exceptions")
@pytest.mark.parametrize("replay", ["safe", "unsafe"])
@pytest.mark.parametrize("error", ERRORS, ids=lambda error: type(error).__name__)
def test_a_replayed_error_has_its_class_message_and_attributes(replayed, monkeypatch, error, replay):
    """An attribute that cannot be stored is also missing in the first execution."""
    seen, expected, function = [], visible(error), fails_once(error)
    monkeypatch.setattr(error, "connection", threading.Lock(), raising=False)

    async def reads(run, _):
        try:
            await run.step("read", function, replay=replay, failed_on=ValueError)
        except Exception as caught:  # noqa: BLE001 - any of them
            seen.append(visible(caught))

    replayed(reads)
    assert seen == [expected] * 2


@pytest.mark.rule("a-fallback-pins-the-error")
@pytest.mark.parametrize("follows", ["an unsafe step", "a question"])
def test_a_new_try_does_not_repeat_a_step_whose_error_is_pinned(book, follows):
    bank, mended = Bank("first"), []

    @workflow()
    async def order(run, _):
        try:
            paid = await run.step("charge", bank.charge, "first")
        except ValueError:
            if follows == "a question":
                paid = await run.ask("other", "Will you pay in cash?", str)
            else:
                paid = await run.step("charge another", bank.charge, "second")
        await run.sleep("a moment", 0.05)
        return paid if mended else mended[0]

    run = book.start(order)
    if follows == "a question":
        run.answer(asked(run), "receipt for cash")
    halted(run, "IndexError")
    mended.append(True)
    run.resume()
    assert result_or_halt(run) == f"receipt for {'cash' if follows == 'a question' else 'second'}"
    assert bank.asked.count("first") == 1


def test_safe_steps_and_sleeps_do_not_pin_an_error(book):
    bank = Bank("ada")

    @workflow()
    async def bill(run, _):
        async def later(card):
            await run.step("look", comes, card, 0.2, replay="safe")
            return await run.step("charge later", bank.charge, card, replay="safe")

        ends = await asyncio.gather(run.step("charge", bank.charge, "ada"), later("ben"), return_exceptions=True)
        await run.step("log", str, len(ends), replay="safe")
        await run.sleep("a moment", 0.05)
        for end in ends:
            if isinstance(end, Exception):
                raise end
        return ends

    run = book.start(bill)
    halted(run, "ada is declined")
    run.resume()
    assert run.wait() == RECEIPTS[:2]
    assert sorted(bank.charged) == ["ada", "ben"]


def test_retry_executes_a_step_again_despite_a_pinned_error(book):
    """The error caused the seat's release, so a resumed run must not sell it unless an operator retries the step."""
    bank, released = Bank("ada"), []

    @workflow()
    async def sell(run, _):
        await run.step("reserve", str, "12a")
        try:
            return await run.step("charge", bank.charge, "ada")
        finally:
            await run.step("release", released.append, "12a")

    run = book.start(sell)
    for _ in range(2):
        halted(run, "ada is declined")
        assert bank.asked == ["ada"]
        run.resume()
    halted(run)
    run.retry("charge")
    assert (run.wait(), bank.charged, released) == (RECEIPTS[0], ["ada"], ["12a"])


def bills(bank, *steps):
    """Return a workflow that charges each card in its own step, and then asks a question."""

    async def bill(run, _):
        receipts = [await run.step(name, bank.charge, name.split()[-1]) for name in steps]
        await run.ask("send", "Send them?")
        return receipts

    return bill


@pytest.mark.rule("changed-code-halts")
@pytest.mark.parametrize(
    ("now", "say", "paid"),
    [
        (["charge ada"], lambda run: run.override("renamed", "pay ada", "charge ada"), ["ada"]),
        (["charge cleo", "pay ada"], lambda run: run.override("added", "charge cleo"), ["ada", "cleo"]),
    ],
    ids=["renamed", "added"],
)
def test_an_override_applies_to_all_later_replays(replayed, now, say, paid):
    bank = Bank()

    async def then(run, _):
        receipts = await bills(bank, *now)(run, _)
        await run.ask("sure", "Sure?")
        return receipts

    replayed.start(bills(bank, "pay ada"))
    replayed.answer(True, then=then)
    wait_until(lambda: replayed.run.status == "halted" or bank.charged != ["ada"])
    assert bank.charged == ["ada"]
    halted(replayed.run, "pay ada", now[0])
    say(replayed.run)
    replayed.answer(True)
    assert (replayed.run.wait(), bank.charged) == ([f"receipt for {each.split()[1]}" for each in now], paid)


# Step identity.


@dataclass(frozen=True)
class Customer:
    name: str
    bank: ClassVar[Bank]

    def pay(self):
        return self.bank.charge(self.name)


WAYS = {
    "argument": lambda charge, who: (charge, who),
    "closure": lambda charge, who: (lambda: charge(who),),
    "default": lambda charge, who: (lambda who=who: charge(who),),
    "partial": lambda charge, who: (functools.partial(charge, who),),
    "self": lambda charge, who: (Customer(who).pay,),
}


@pytest.mark.parametrize("way", WAYS)
def test_each_loop_iteration_is_its_own_call_however_the_function_gets_its_customer(replayed, way):
    bank = Customer.bank = Bank()

    async def bill(run, _):
        return [await run.step("charge", *WAYS[way](bank.charge, each)) for each in CUSTOMERS]

    assert (replayed(bill), bank.charged) == (RECEIPTS, CUSTOMERS)


def test_a_list_that_a_step_fills_does_not_change_its_identity(replayed):
    bank = Bank()

    async def bill(run, _):
        found, totals = [], {"cents": 0}

        def charge(who):
            found.append(bank.charge(who))
            totals["cents"] += 5

        for each in ("ada", "ben"):
            await run.step("charge", charge, each)

    replayed(bill)
    assert bank.charged == ["ada", "ben"]


def test_three_tries_execute_three_times_and_are_not_repeated_in_a_replay(replayed):
    bank = Bank("ada", "ada")

    async def order(run, _):
        for left in (2, 1, 0):
            try:
                return [await run.step("charge", bank.charge, "ada"), left]
            except ValueError:
                await run.sleep("a moment", 0.05)
        return None

    assert (replayed(order), bank.asked) == ([RECEIPTS[0], 0], ["ada"] * 3)


def test_a_loop_that_polls_and_sleeps_under_one_name_replays_the_same_results(replayed):
    looks, passes = iter(range(100)), []

    async def follow(run, _):
        passes.append(seen := [])
        while 3 not in seen and len(seen) < 20:
            seen.append(await run.step("look", lambda: next(looks), replay="safe"))
            await run.sleep("a moment", 0.2)
        return seen

    began = time.monotonic()
    assert replayed(follow) == [0, 1, 2, 3]
    assert (passes[-1], next(looks)) == ([0, 1, 2, 3], 4)
    assert time.monotonic() - began > 0.8, "each of four sleeps takes its time"


def test_a_repeated_question_is_a_new_question_with_the_same_or_another_prompt(replayed):
    async def shirt(run, _):
        return [await run.ask("size", prompt, int) for prompt in ("In cm?", "In inches?", "In inches?")]

    assert replayed(shirt, 100, 40, 41) == [100, 40, 41]
    assert [each.prompt for each in of(replayed.run, Question)][:3] == ["In cm?", "In inches?", "In inches?"]


def test_only_a_handle_that_showed_a_repeated_question_answers_it_by_its_plain_name(book):
    passes = []

    @workflow()
    async def sizes(run, _):
        passes.append(run.id)
        return [await run.ask("size", "Which size?", int) for _ in range(20)]

    run = book.start(sizes)
    for number in range(20):
        with pytest.raises(RunWaiting):
            run.wait(until="pause")
        if number == 1:
            with pytest.raises(AgentbookError, match="size·2"):
                book.get(run.id).answer("size", 0)
        run.answer("size", number)
    assert (run.wait(), len(passes)) == (list(range(20)), 1)


def test_a_redelivered_event_with_a_key_is_handled_once(replayed):
    bank = Bank()

    async def consume(run, _):
        return [await run.step("book", bank.charge, event, once=event) for event in ("ada", "ben", "ada")]

    assert replayed(consume) == [*RECEIPTS[:2], RECEIPTS[0]]
    assert bank.charged == ["ada", "ben"]


def test_another_function_under_the_name_of_a_completed_step_is_rejected(book):
    bank, mailed = Bank(), []

    @workflow()
    async def order(run, _):
        await run.step("do", bank.charge, "ada")
        await run.step("do", mailed.append, "ada")

    halted(book.start(order), "do")
    assert (bank.charged, mailed) == (["ada"], [])


# Waiting suspends the code.


@pytest.mark.rule("cleanup-runs-once")
@pytest.mark.parametrize("wait", ["ask", "sleep"])
@pytest.mark.parametrize("where", ["workflow", "tool"])
def test_a_finally_block_around_a_wait_runs_once_after_the_wait(new_book, clock, where, wait):
    book, told = new_book(clock=clock), []

    async def holds(asks, sleeps):
        code = random.random()  # a replay would draw another one
        told.append(code)
        try:
            await (asks() if wait == "ask" else sleeps("a while", 60))
        finally:
            told.append(code)

    @tool(replay="safe")
    async def hold(*, call: ToolCall) -> None:
        await holds(lambda: call.ask("Go on?"), call.sleep)

    @workflow()
    async def flow(run, _):
        await holds(lambda: run.ask("ok", "Go on?"), run.sleep)

    agent = Agent("holder", model=ScriptedModel([ToolCall("hold"), "done"]), tools=[hold])
    run = book.start(flow if where == "workflow" else agent, "go")
    wait_until(lambda: run.status == "waiting")
    assert len(told) == 1
    if wait == "ask":
        run.answer(asked(run), True)
    else:
        clock.advance(timedelta(seconds=60))
    run.wait()
    assert told == [told[0]] * 2
    assert {call.origin for call in run.calls()} == {"ran"}


LEAVES = """
import agentbook, sys

@agentbook.workflow()
async def sale(run, _):
    try:
        await run.ask("agreed", "Take it?")
    finally:
        print("released")

book = agentbook.open()
try:
    book.start(sale, run_id="r").wait(until="pause")
except agentbook.RunWaiting:
    print("asked")
if sys.argv[1] == "closed":
    book.close()
"""


@pytest.mark.parametrize("end", ["closed", "left open"])
def test_a_process_that_exits_during_a_wait_runs_no_finally_block(settings, end):
    with python(LEAVES, end, env=environment(settings), stderr=subprocess.STDOUT) as child:
        assert child.stdout.read().split() == ["asked"]


@pytest.mark.rule("waiting-code-stays-suspended")
def test_a_run_continues_in_place_in_its_host_although_another_worker_is_available(new_book, monkeypatch):
    monkeypatch.setattr(task_routing, "_HANDOVER_TIMEOUT", NEVER)
    passes = []

    @workflow()
    async def naps(run, _):
        passes.append(run.attempt)
        for _ in range(4):
            await run.sleep("a moment", 0.1)
        return "awake"

    books = [new_book(), new_book()]
    for book in books:
        book.register(naps)
    # The host must be gone: a live one would keep its run anyway.
    books[0].core.service.call(books[0]._starter.create, first_snapshot(naps, "r", None, book="gone"))
    assert books[0].get("r").wait() == "awake"
    assert len(passes) == 1


def test_replay_waits_replays_the_code_after_every_wait(new_book, clock):
    passes = []

    @workflow()
    async def naps(run, _):
        passes.append(run.attempt)
        await run.sleep("one", 60)
        await run.sleep("two", 60)

    run = new_book(clock=clock, replay_waits=True).start(naps)
    for pauses in (1, 2):
        wait_until(lambda pauses=pauses: len(of(run, Pause)) == pauses)
        clock.advance(timedelta(seconds=60))
    run.wait()
    assert len(passes) == 3


def test_fixed_code_continues_and_the_old_coroutine_never_wakes(new_book):
    woke, (here, there) = [], (new_book(), new_book())
    executions = {}

    def program(version):
        @workflow("asks")
        async def asks(run, _):
            executions[version] = calling_executions()
            try:
                async with asyncio.timeout(LIMIT):
                    await run.ask("ok", "Go on?")
            finally:
                woke.append(version)
            return version

        return asks

    run = here.start(old := program("old"))
    asked(run)
    here.unregister(old)
    there.register(program("new"))
    run.resume()
    run.answer("ok", True)
    assert run.wait() == "new"
    assert expire_timeouts(executions["old"])
    here.core.user.call(asyncio.sleep, 0.1)  # the timeout must have no effect, so there is nothing to await
    assert woke == ["new"]


async def by_timeout(run, wait, seconds):
    async with asyncio.timeout(seconds):
        await wait()


async def by_wait_for(run, wait, seconds):
    await asyncio.wait_for(wait(), seconds)


async def by_wait_with_a_timeout(run, wait, seconds):
    _, left = await asyncio.wait([asyncio.create_task(wait())], timeout=seconds)
    for each in left:
        each.cancel()
        raise TimeoutError


async def by_name(run, wait, seconds):
    """Accept the arguments of a timedelta."""
    async with run.timeout("decide", seconds=seconds):
        await wait()


WAITS = {
    "ask": lambda run, _: run.ask("gift", "Is it a gift?"),
    "ask with a timeout": lambda run, seconds: run.ask("gift", "Is it a gift?", timeout=seconds),
    "sleep": lambda run, _: run.sleep("a day", 86400),
    "safe step": lambda run, _: run.step("look", comes, "late", NEVER, replay="safe"),
}


async def as_it_is(run, wait, seconds):
    await wait()


@pytest.mark.rule("races-keep-their-winner")
@pytest.mark.parametrize(
    ("gives_up", "wait"),
    [
        (by_timeout, "ask"), (by_timeout, "sleep"), (by_timeout, "safe step"), (by_wait_for, "ask"),
        (by_wait_for, "safe step"), (by_wait_with_a_timeout, "ask"), (by_name, "ask"), (by_name, "sleep"),
        (as_it_is, "ask with a timeout"),
    ],
)  # fmt: skip
def test_a_wait_times_out_and_times_out_again_in_each_replay(replayed, gives_up, wait):
    took, questions = [], "ask" in wait

    async def order(run, _):
        seconds = NEVER if took else 0.5  # a replay must not wait a second time
        began = time.monotonic()
        try:
            await gives_up(run, lambda: WAITS[wait](run, seconds), seconds)
            said = "waited to the end"
        except TimeoutError:
            said = "gave up"
        took.append(time.monotonic() - began)
        await run.ask("ship", "Ship it?")
        return said

    run = replayed.start(order)
    if questions:
        asked(run, 2)
        replayed.questions += 1
        with pytest.raises(AgentbookError, match=r"(?i)time|late"):
            run.answer("gift", True)
    replayed.answer(True)
    assert replayed.run.wait() == "gave up"
    assert took[0] >= 0.4
    assert len(took) > 1


def test_a_timeout_keeps_its_deadline_after_its_process_has_died(new_book, clock):
    replayed = Replayed(functools.partial(new_book, clock=clock))

    async def order(run, _):
        try:
            async with asyncio.timeout(NEVER):
                await run.ask("gift", "Is it a gift?")
        except TimeoutError:
            return "gave up"

    run = replayed.start(order)
    asked(run)
    (pause,) = of(run, Pause)
    assert pause.wait.until is not None, "the pause names the earliest of the code's own timers"
    replayed.elsewhere()
    clock.advance(timedelta(seconds=NEVER + 1))
    assert replayed.run.wait() == "gave up"
    assert len(of(replayed.run, Claim)) == 2, "it began to wait once more"


def test_exactly_one_of_a_simultaneous_answer_and_timeout_wins(book):
    @workflow()
    async def order(run, _):
        try:
            return await asyncio.wait_for(run.ask("gift", "Is it a gift?", bool), 0.5)
        except TimeoutError:
            return False

    accepted = []
    for moment in range(6):
        run = book.start(order)
        wait_until(lambda run=run: of(run, Question))
        since_asked = datetime.now(UTC) - datetime.fromisoformat(of(run, Question)[0].at)
        time.sleep(max(0.0, 0.4 + moment / 8 - since_asked.total_seconds()))
        if moment == 5:
            wait_until(lambda run=run: of(run, QuestionClosed))
        try:
            run.answer("gift", True)
            accepted.append(True)
        except AgentbookError:
            accepted.append(False)
        assert run.wait() is accepted[-1]
    assert not accepted[-1], "the last one came too late"


# Decided.


@pytest.mark.rule("an-unknown-outcome-is-not-repeated-silently")
def test_an_unknown_outcome_halts_before_the_code_can_pay_elsewhere(book):
    bank = Bank()

    def no_answer(error):
        raise error

    @workflow()
    async def order(run, _):
        try:
            return await run.step("charge", no_answer, OutcomeUnknown("no answer"))
        except BaseException:
            bank.charge("second")
            raise

    run = book.start(order)
    subject = halted(run, "no answer").halt.subject
    run.resolve(subject, value="receipt 7")
    assert (run.wait(), bank.charged) == ("receipt 7", [])


@pytest.mark.rule("late-results-are-kept")
@pytest.mark.parametrize("gives_up", [by_timeout, by_wait_for])
def test_a_timeout_does_not_interrupt_an_unsafe_step_and_its_value_is_returned(book, gives_up):
    """The block exits without an error once the step is recorded: a fallback would pay twice."""
    bank = Bank()

    @workflow()
    async def order(run, _):
        try:
            await gives_up(run, lambda: run.step("charge", bank.charge_after(outlast_timeout), "first"), LIMIT)
        except TimeoutError:
            await run.step("charge", bank.charge, "second")

    assert result_or_halt(book.start(order)) is None
    assert bank.charged == ["first"]


@pytest.mark.parametrize("replays", [False, True])
def test_a_timeout_during_a_payment_cancels_the_next_call(new_book, replays):
    bank = Bank()

    @workflow()
    async def bill(run, _):
        try:
            async with asyncio.timeout(LIMIT):
                for each in CUSTOMERS:
                    await run.step("charge", bank.charge_after(outlast_timeout), each)
        except TimeoutError:
            return "late"

    assert new_book(replay_waits=replays).start(bill).wait() == "late"
    assert bank.charged == ["ada"]


def test_a_receipt_that_cannot_be_stored_halts_before_the_code_can_pay_elsewhere(book):
    charged = []

    def charge(card):
        charged.append(card)
        return object()

    @workflow()
    async def order(run, _):
        try:
            await run.step("charge", charge, "first")
        except Exception:  # noqa: BLE001
            await run.step("charge", charge, "second")

    halted(book.start(order), "charge", "not serializable")
    assert charged == ["first"]


def test_sleeps_and_questions_complete_while_another_task_is_still_running(book):
    order = []

    def work():
        wait_until(lambda: "yes" in order)
        return "done"

    @workflow()
    async def busy(run, _):
        async def waits(wait):
            order.append(await wait)

        await asyncio.gather(
            waits(run.ask("ok", "Go on?")), waits(run.sleep("a moment", 0.3)), waits(run.step("work", work))
        )

    run = book.start(busy)
    wait_until(lambda: order and of(run, Question))
    run.answer("ok", "yes")
    run.wait()
    assert order == [None, "yes", "done"]


def test_a_failing_sibling_does_not_interrupt_an_unsafe_step(book):
    bank = Bank("ben")
    slowly = bank.charge_after(outlast_cancellation)
    declines = bank.charge_after(lambda: until(lambda: "ada" in bank.asked))

    @workflow()
    async def bill(run, _):
        async with asyncio.TaskGroup() as group:
            steps = run.step("charge ada", slowly, "ada"), run.step("charge ben", declines, "ben")
            tasks = [group.create_task(each) for each in steps]
        return [task.result() for task in tasks]

    run = book.start(bill)
    halted(run)
    assert bank.charged == ["ada"]
    run.resume()
    assert (run.wait(), bank.charged) == (RECEIPTS[:2], ["ada", "ben"])


def test_an_error_that_the_retry_policy_retries_interrupts_no_unsafe_step(book):
    bank = Bank("ben")

    @workflow(retry=RetryPolicy(delay=0))
    async def bill(run, _):
        slow, declined = run.step("charge ada", bank.charge, "ada", 0.5), run.step("charge ben", bank.charge, "ben")
        return await asyncio.gather(slow, declined)

    run = book.start(bill)
    wait_until(lambda: run.status in ("completed", "halted"))
    assert (run.status, sorted(bank.charged)) == ("completed", ["ada", "ben"])


@pytest.mark.rule("cleanup-runs-once")
def test_a_run_cancelled_while_waiting_cleans_up_and_starts_nothing(book):
    bank, released = Bank(), []

    @workflow()
    async def sale(run, _):
        try:
            await run.ask("agreed", "Take it?")
        finally:
            released.append("12a")
            await run.step("charge", bank.charge, "for nothing")

    run = book.start(sale)
    asked(run)
    assert released == []
    run.cancel()
    with pytest.raises(RunCancelledError):
        run.wait()
    wait_until(lambda: released == ["12a"])
    assert bank.asked == []


def test_a_cancelled_run_cleans_up_although_heartbeats_repeat_the_cancellation(new_book):
    started, released = threading.Event(), threading.Event()

    def keep_the_loop_busy():
        """Make each iteration of the loop longer than a heartbeat, so that each sees another cancellation."""
        time.sleep(0.05)
        if not released.is_set():
            asyncio.get_running_loop().call_soon(keep_the_loop_busy)

    @workflow()
    async def sale(run, _):
        try:
            keep_the_loop_busy()
            started.set()
            await asyncio.Event().wait()
        finally:
            released.set()

    run = new_book(heartbeat=0.01).start(sale)
    assert started.wait(DEADLINE)
    run.cancel()
    assert released.wait(DEADLINE)


def test_each_repetition_of_a_step_has_its_own_compensation(book):
    undone = []

    @workflow()
    async def trip(run, _):
        async with run.saga() as saga:
            for city in ("Rome", "Oslo", "Bern"):
                await saga.do("book", str.upper, city, undo=undone.append)
            raise ValueError("no money")

    with pytest.raises(SagaAborted):
        book.start(trip).wait()
    assert undone == ["BERN", "OSLO", "ROME"]


def test_a_rollback_halts_at_a_step_that_the_code_no_longer_calls(replayed):
    undone = []

    def trip(*bookings):
        async def books(run, _):
            async with run.saga() as saga:
                for name in bookings:
                    await saga.do(name, str.upper, name, undo=undone.append)
                await run.ask("pay", "Pay now?")
                raise ValueError("no money")

        return books

    replayed.start(trip("flight", "hotel"))
    replayed.answer(True, then=trip("flight"))
    halted(replayed.run, "hotel")


def test_equal_concurrent_calls_share_a_key_and_a_task_inherits_its_parents_count(replayed):
    bank, looks = Bank(), iter(range(100))

    async def follow(run, _):
        async def look():
            return await run.step("look", lambda: next(looks), replay="safe")

        receipts = await asyncio.gather(*(run.step("charge", bank.charge, "ada", 0.2, once="ada") for _ in range(2)))
        seen = [await look(), await asyncio.create_task(look()), await look()]
        return [receipts, seen]

    assert replayed(follow) == [[RECEIPTS[0]] * 2, [0, 1, 2]]
    assert (bank.charged, next(looks)) == (["ada"], 3)


def test_steps_of_earlier_turns_and_finished_calls_do_not_count_as_unmatched(replayed, new_book):
    bank = Bank()

    @tool(replay="safe")
    async def pay(card: str, *, call: ToolCall) -> str:
        receipt = await call.step(f"charge {card}", bank.charge, card)
        await call.ask("Go on?", name=card)
        return receipt

    @handler("turns")
    async def turns(ctx):
        run = await ctx.workflow()
        await run.step(f"turn {ctx.iteration}", bank.charge, f"turn {ctx.iteration}")
        await (ctx.complete("done") if ctx.iteration else ctx.continue_())

    book = new_book()
    assert book.start(turns).wait() == "done"
    calls = [ToolCall("pay", {"card": each}) for each in CUSTOMERS[:2]]
    run = book.start(Agent("payer", model=ScriptedModel([*calls, "paid"]), tools=[pay]), "go")
    for count in (1, 2):
        run.answer(asked(run, count), True)
    assert run.wait() == "paid"
    assert bank.charged == ["turn 0", "turn 1", "ada", "ben"]


def test_a_model_that_failed_is_asked_again_unless_another_call_took_its_place(book):
    answers, passes = [ConnectionError("no network"), "hello"], []

    async def model():
        answer = answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer

    async def look(call):
        return "looked"

    @handler("asks")
    async def asks(ctx):
        journal = await ctx.journal()
        try:
            said = await journal.model(model)
        except ConnectionError:
            said = (await journal.tool(ToolCall("look"), "safe", look)).output
        passes.append(said)
        await (ctx.pause(0.05) if ctx.woken is None else ctx.complete(said))

    assert book.start(asks).wait() == "looked"
    assert (passes, answers) == (["looked", "looked"], ["hello"])


@pytest.mark.rule("the-servers-clock-decides")
def test_a_loop_that_ends_by_run_now_replays_the_same_iterations(new_book, clock):
    """`run.now` returns a timezone-aware datetime, which `sleep_until` accepts."""
    passes = []

    async def follow(run, _):
        turns, began = 0, run.now()
        while (run.now() - began).total_seconds() < 50:
            turns += 1
            await run.step("look", lambda _: clock.advance(timedelta(seconds=15)), turns, replay="safe")
        passes.append(turns)

    Replayed(functools.partial(new_book, clock=clock))(follow)
    assert passes == [4, 4]


# The same rules in a cell, which is rerun.


async def run_again(new_book, *cells):
    """Run cells in sequence, each in its own book. Return the value or exception of each."""
    ends = []
    for cell in cells:
        book = new_book()
        try:
            async with book.run("r") as run:
                ends.append(await cell(run))
        except (Exception, Paused) as error:  # noqa: BLE001 - whichever it is
            ends.append(error)
        await asyncio.to_thread(book.close)
    return ends


async def test_a_loop_in_a_cell_charges_each_customer_once_and_a_rerun_charges_the_rest(new_book):
    bank = Bank("ben")

    async def cell(run):
        return [await run.step("charge", bank.charge, each) for each in CUSTOMERS]

    first, *others = await run_again(new_book, cell, cell, cell)
    assert str(first) == "ben is declined"
    assert (others, bank.charged) == ([RECEIPTS] * 2, CUSTOMERS)


@pytest.mark.rule("races-keep-their-winner")
@pytest.mark.parametrize("first_of", [by_wait, by_as_completed, by_callback])
async def test_a_race_in_a_cell_has_the_same_winner_in_every_rerun(book, first_of):
    """A cell's tasks run on another loop than its steps, so their calls arrive one at a time."""
    bank = Bank()

    async def cell(run):
        offer = offers_to(bank)
        tasks = [asyncio.create_task(run.step("ask", offer, who, replay="safe")) for who in ("slow", "slower", "quick")]
        winner = await first_of(tasks)
        assert winner == "quick"
        await run.step(f"pay {winner}", bank.charge, winner)
        await asyncio.gather(*tasks)

    for _ in range(10):
        async with book.run("r") as run:
            await cell(run)
    assert bank.charged == ["quick"]


@pytest.mark.usefixtures("repeated_timeouts")
async def test_a_fixed_cell_keeps_its_recorded_path(new_book):
    """A caught error and an expired timeout are both pinned by the unsafe step that followed."""
    bank = Bank("first")

    def cell(mended):
        async def pays(run):
            try:
                async with asyncio.timeout(0.3):
                    await run.ask("gift", "Is it a gift?")
            except TimeoutError:
                await run.step("pack", bank.charge, "paper")
            try:
                card = await run.step("charge the first", bank.charge, "first")
            except ValueError:
                card = await run.step("charge the second", bank.charge, "second")
            return card if mended else mended[0]

        return pays

    _, said = await run_again(new_book, cell(False), cell(True))
    assert (said, bank.charged) == ("receipt for second", ["paper", "second"])


async def test_in_a_cell_a_new_step_may_come_first_and_other_cells_may_follow(new_book):
    bank = Bank()

    def cell(*names):
        async def pays(run):
            return [await run.step(f"pay {each}", bank.charge, each) for each in names]

        return pays

    ends = await run_again(new_book, cell("ada"), cell("ben", "ada"), cell("cleo"))
    assert (ends, bank.charged) == ([RECEIPTS[:1], [RECEIPTS[1], RECEIPTS[0]], RECEIPTS[2:]], ["ada", "ben", "cleo"])


@pytest.mark.rule("changed-code-halts")
async def test_a_step_that_is_renamed_in_a_cell_is_refused_and_shows_both(new_book):
    bank = Bank()

    def cell(name):
        return lambda run: run.step(name, bank.charge, "ada")

    _, refused = await run_again(new_book, cell("pay"), cell("debit"))
    assert isinstance(refused, AgentbookError | Paused)
    assert "pay" in str(refused)
    assert "debit" in str(refused)
    assert bank.charged == ["ada"]


# The same rules in a tool.


def test_a_tool_can_loop_ask_again_and_time_out_like_a_workflow(new_book):
    bank, book = Bank("ben"), new_book()

    @tool(replay="safe")
    async def bill(*, call: ToolCall) -> list[object]:
        said = []
        for each in ("ada", "ben", "ben"):
            try:
                said.append(await call.step("charge", bank.charge, each))
            except ValueError as error:
                said.append(str(error))
        said += [await call.ask(prompt, int) for prompt in ("In cm?", "In inches?")]
        try:
            async with asyncio.timeout(0.3):
                await call.ask("Is it a gift?", bool)
        except TimeoutError:
            said.append("no gift")
        return said

    run = book.start(Agent("clerk", model=ScriptedModel([ToolCall("bill"), "done"]), tools=[bill]), "go")
    run.answer(asked(run, 1), 100)
    run.answer(asked(run, 2), 40)
    assert run.wait() == "done"
    (result,) = [record for record in run.journal() if record.kind == "tool.result"]
    assert result.output == ["receipt for ada", "ben is declined", "receipt for ben", 100, 40, "no gift"]
    assert (bank.charged, len(of(run, StepValue))) == (["ada", "ben"], 2)


def test_a_completed_step_cannot_be_retried(book):
    @workflow()
    async def checkout(run, _):
        await run.step("pay", int)
        raise ValueError("a bug")

    halted(run := book.start(checkout), "a bug")
    with pytest.raises(AgentbookError, match=r"Cannot retry step 'pay'.*another name"):
        run.retry("pay")
