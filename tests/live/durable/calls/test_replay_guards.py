"""No unsafe call starts unless the library can tell that it is new: catching up, order, timeouts and matching."""

import asyncio
import threading
import time
import tracemalloc
from contextlib import suppress

import numpy as np
import pyarrow as pa
import pytest
from support.bank_programs import (
    Bank,
    asked,
    charges,
    checkout,
    gathered,
    halted,
    in_block,
    invoice,
    left_running,
    of,
    outcome,
    run_twice,
)
from support.code_timeouts import LIMIT, calling_executions, expire_timeouts, outlast_cancellation, outlast_timeout
from support.deadlines import DEADLINE, NEVER
from support.processes import wait_until

from agentbook import Agent, AgentbookWarning, ScriptedModel, Task, ToolCall, handler, tool, workflow
from agentbook.base.errors import ConfigError, RunHalted, StepMismatch
from agentbook.durable.journal.records import StepAttempt

pytestmark = [pytest.mark.anyio]


@pytest.fixture
def book(new_book):
    """A book that replays its workflows after each wait, and never takes a slow replay for a stalled one."""
    return new_book(replay_waits=True, catch_up_timeout=NEVER)


@pytest.fixture
def impatient_book(new_book):
    """A book that gives up at once on a replay that cannot catch up."""
    return new_book(replay_waits=True, catch_up_timeout=0.01)


@pytest.mark.rule("changed-code-halts")
def test_a_new_call_in_another_task_waits_for_the_recorded_one_and_halts_if_that_never_comes(impatient_book):
    bank = Bank()

    def carrier(winner):
        async def bid(run, who):
            if who == winner:
                await run.step(f"pay {who}", bank.charge, who)
            else:
                await asyncio.sleep(0.05)

        return lambda run: asyncio.gather(bid(run, "north"), bid(run, "south"))

    halted(run_twice(impatient_book, carrier("south"), carrier("north")), "'pay south' is recorded", "'pay north'")
    assert bank.charged == ["south"]


def test_a_new_call_starts_once_a_slower_task_has_matched_the_recorded_one(book):
    bank = Bank()

    async def slow(run):
        await asyncio.to_thread(time.sleep, 0.2)
        return await run.step("old", bank.charge, "ada")

    run = run_twice(book, slow, lambda run: asyncio.gather(run.step("new", bank.charge, "ben"), slow(run)))
    assert (run.wait(), bank.charged) == (["receipt for ben", "receipt for ada"], ["ada", "ben"])


@pytest.mark.rule("changed-code-halts")
def test_a_workflow_does_not_complete_with_an_unmatched_call_until_it_is_declared_removed(book):
    bank = Bank()
    run = run_twice(book, charges(bank, "ada", "ben", "cleo"), charges(bank, "ada"))
    halted(run, "'charge·2' is recorded, and this code ends without", ".override('removed', 'charge·2')")
    run.override("removed", "charge")
    assert (run.wait(), bank.charged) == (["receipt for ada"], ["ada", "ben", "cleo"])


def test_a_failed_call_is_not_waited_for(book):
    bank = Bank("ada")

    async def declined(run):
        with pytest.raises(ValueError, match="declined"):
            await run.step("first card", bank.charge, "ada")

    assert run_twice(book, declined, charges(bank, "ben")).wait() == ["receipt for ben"]


@pytest.mark.rule("changed-code-halts")
async def test_one_added_override_releases_all_calls_of_a_name_but_only_against_earlier_records(book):
    bank = Bank()
    await in_block(book, charges(bank, "ada"))
    with pytest.raises(StepMismatch, match="belong in replay='safe' steps"):
        await in_block(book, charges(bank, "ben", "cleo"))
    await asyncio.to_thread(book.get("cell").override, "added", "charge")
    await in_block(book, charges(bank, "ben", "cleo"))
    with pytest.raises(StepMismatch):
        await in_block(book, charges(bank, "Ben", "Cleo"))
    assert bank.charged == ["ada", "ben", "cleo"]
    markers = of(book.get("cell"), StepAttempt)
    assert [marker.unmatched for marker in markers] == [None, markers[0].seq, markers[0].seq]


@pytest.mark.rule("changed-code-halts")
async def test_a_cell_that_catches_the_refusal_cannot_start_a_fallback(book):
    bank = Bank()
    await in_block(book, charges(bank, "ada"))
    async with book.run("cell") as run:
        with pytest.raises(StepMismatch):
            await run.step("charge", bank.charge, "Ada")
        with pytest.raises(StepMismatch):
            await run.step("invoice", bank.charge, "Ada by invoice")
    assert bank.charged == ["ada"]


@pytest.mark.rule("changed-code-halts")
async def test_a_name_is_not_reused_after_the_block_has_ended(book):
    bank, go = Bank(), asyncio.Event()

    async def outlives(run):
        await go.wait()
        await charges(bank, "ada", "ben")(run)

    async with book.run("cell") as run:
        task = asyncio.create_task(outlives(run))
    go.set()
    await task
    with pytest.raises(ConfigError, match="outside of the run's block"):
        await run.step("charge", bank.charge, "Ada")
    assert bank.charged == ["ada", "ben"]


@pytest.mark.parametrize(("replay", "is_refused"), [("safe", False), ("unsafe", True)])
async def test_an_agent_in_a_cell_takes_a_changed_input_unless_it_has_unsafe_tools(book, replay, is_refused):
    agent = Agent("clerk", model=ScriptedModel(["Done."]), tools=[tool(name="act", replay=replay)(lambda: "ok")])
    await in_block(book, lambda run: run.agent("ask", agent, "one"))
    (second,) = await asyncio.gather(in_block(book, lambda run: run.agent("ask", agent, "two")), return_exceptions=True)
    assert isinstance(second, StepMismatch) == is_refused


@pytest.mark.rule("changed-code-halts")
@pytest.mark.parametrize("ways", [("tool", "step"), ("step", "tool")])
def test_a_handler_cannot_repeat_a_tool_call_as_a_step_nor_the_reverse(impatient_book, ways):
    bank, ways = Bank(), list(ways)

    @handler("pays")
    async def pays(ctx):
        journal, run = await ctx.journal(), await ctx.workflow()
        if ways.pop(0) == "tool":
            await journal.tool(ToolCall("charge", {}), "unsafe", lambda _: bank.charge("ada"))
        else:
            await run.step("charge", bank.charge, "ada")
        await run.ask("replay", "Continue?")
        await ctx.complete()

    run = impatient_book.start(pays)
    run.answer(asked(run), True)
    halted(run, "'charge' is recorded")
    assert bank.charged == ["ada"]


async def ticks(count):
    for _ in range(count):
        await asyncio.sleep(0)


@pytest.mark.rule("races-keep-their-winner")
@pytest.mark.parametrize(
    ("detour", "replay"),
    [
        (lambda: ticks(20), "unsafe"),
        (lambda: ticks(1000), "unsafe"),
        (lambda: ticks(1000), "safe"),
        (lambda: asyncio.to_thread(time.sleep, 0.1), "unsafe"),
    ],
    ids=["20 ticks", "1000 ticks", "safe", "thread"],
)
def test_the_winner_of_a_race_wins_the_replay_despite_a_detour(book, detour, replay):
    bank, paid = Bank(), threading.Event()

    def pay(who):
        paid.set()
        return bank.charge(who)

    async def race(run):
        chosen = []

        async def bid(who, quote):
            await run.step(f"quote {who}", quote, replay="safe")
            if who == "north":
                await detour()
            if not chosen:
                chosen.append(who)
                await run.step("pay", pay, who, replay=replay)

        await asyncio.gather(bid("north", int), bid("south", paid.wait))
        return chosen

    run = run_twice(book, race, race)
    (ended,) = asyncio.run(_outcomes(run))
    assert (ended, bank.charged) == (["north"], ["north"])


async def _outcomes(*runs):
    return await asyncio.gather(*(asyncio.to_thread(run.wait, DEADLINE) for run in runs), return_exceptions=True)


@pytest.mark.parametrize("spin", [lambda: asyncio.sleep(0), lambda: asyncio.gather(ticks(1))], ids=["sleep", "tasks"])
def test_a_task_that_spins_does_not_block_the_others(book, spin):
    @workflow()
    async def spins(run, _):
        step = asyncio.create_task(run.step("read", int, replay="safe"))
        while not step.done():
            await spin()
        return step.result()

    assert book.start(spins).wait() == 0


async def grouped(card):
    async with asyncio.timeout(LIMIT), asyncio.TaskGroup() as group:
        group.create_task(card())


async def nested(card):
    async def helper():
        await asyncio.gather(card())

    await asyncio.wait_for(asyncio.create_task(helper()), LIMIT)


async def cancelled_by_hand(card):
    _, pending = await asyncio.wait([asyncio.create_task(card())], timeout=LIMIT)
    for task in pending:
        task.cancel()
    await asyncio.gather(*pending, return_exceptions=True)
    if pending:
        raise TimeoutError


async def shielded(card):
    await asyncio.wait_for(asyncio.shield(card()), LIMIT)


async def raced_against_a_sleep(card):
    tasks = [asyncio.create_task(card()), asyncio.create_task(asyncio.sleep(LIMIT))]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    if tasks[0].cancel():
        raise TimeoutError


async def polled_with_progress(card):
    payments = asyncio.gather(card())
    while not payments.done():
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.shield(payments), LIMIT)


async def directly(card):
    async with asyncio.timeout(LIMIT):
        await card()


async def single_task(card):
    async with asyncio.timeout(LIMIT):
        await asyncio.create_task(card())


async def waited_for(card):
    await asyncio.wait_for(asyncio.create_task(card()), LIMIT)


async def each_with_its_own(card):
    await asyncio.gather(directly(card))


async def polled(card):
    task = asyncio.create_task(card())
    await asyncio.wait([task], timeout=LIMIT)
    await asyncio.gather(task)


DROPS = [gathered, grouped, nested, cancelled_by_hand, raced_against_a_sleep, single_task, waited_for]
DELIVERS = [directly, each_with_its_own, polled, polled_with_progress]


@pytest.mark.rule("no-fallback-after-an-abandoned-call")
async def test_a_workflow_halts_before_a_fallback_exactly_if_a_timeout_dropped_the_result(book):
    banks = {form: Bank() for form in (*DROPS, *DELIVERS)}
    runs = [book.start(workflow(form.__name__)(checkout(bank, form))) for form, bank in banks.items()]
    ends = await _outcomes(*runs)
    found = {
        form.__name__: (banks[form].charged, "abandoned it" in str(end)) for form, end in zip(banks, ends, strict=True)
    }
    assert found == {
        form.__name__: (["card", "receipt"], False) if form in DELIVERS else (["card"], True) for form in banks
    }


@pytest.mark.rule("no-fallback-after-an-abandoned-call")
async def test_a_cell_halts_before_a_fallback_exactly_if_a_timeout_dropped_the_result(book):
    async def outcome(form):
        bank = Bank()
        try:
            async with book.run(form.__name__) as run:
                await checkout(bank, form)(run)
        except StepMismatch as refused:
            return bank.charged, refused.abandoned
        return bank.charged, False

    found = await asyncio.gather(*map(outcome, [*DROPS, *DELIVERS]))
    assert found == [(["card"], True)] * len(DROPS) + [(["card", "receipt"], False)] * len(DELIVERS)


@pytest.mark.rule("plain-python")
@pytest.mark.parametrize("form", [shielded, left_running])
def test_a_timeout_that_cancels_no_step_holds_no_call(book, form):
    bank = Bank()
    book.start(workflow("checkout")(checkout(bank, form))).wait()
    assert sorted(bank.charged) == ["card", "invoice", "receipt"]


@pytest.mark.parametrize("is_added", [False, True])
@pytest.mark.usefixtures("repeated_timeouts")
async def test_after_a_timeout_the_user_chooses_between_the_result_and_the_fallback(book, is_added):
    workflow_bank, block_bank = Bank(), Bank()
    run = book.start(workflow("checkout")(checkout(workflow_bank, gathered)))
    await asyncio.to_thread(halted, run, "abandoned it")
    with pytest.raises(StepMismatch):
        await in_block(book, checkout(block_bank, gathered))
    if is_added:
        await asyncio.to_thread(run.override, "added", "invoice")
        await asyncio.to_thread(book.get("cell").override, "added", "invoice")
    else:
        await asyncio.to_thread(run.resume)
    await run
    await in_block(book, checkout(block_bank, gathered))
    assert workflow_bank.charged == block_bank.charged == ["card", *["invoice"] * is_added, "receipt"]


@pytest.mark.rule("no-fallback-after-an-abandoned-call")
async def test_a_fallback_in_the_next_turn_or_reply_is_refused_too(book):
    banks = in_turn, in_tool = Bank(), Bank()

    async def times_out(step, bank):
        with suppress(TimeoutError):
            await gathered(lambda: step("card", bank.charge_after(outlast_timeout), "card"))

    @handler("turns")
    async def turns(ctx):
        run = await ctx.workflow()
        if ctx.iteration:
            await ctx.complete(await run.step("invoice", in_turn.charge, "invoice"))
        else:
            await times_out(run.step, in_turn)
            await ctx.continue_()

    @tool(replay="safe")
    async def pay(*, call: ToolCall) -> None:
        await times_out(call.step, in_tool)

    model = ScriptedModel([ToolCall("pay", {}), ToolCall("pay", {}), "Paid."])
    runs = book.start(turns), book.start(Agent("clerk", model=model, tools=[pay]), "Pay.")
    ends = await _outcomes(*runs)
    assert [bank.charged for bank in banks] == [["card"]] * 2
    assert ["abandoned it" in str(end) for end in ends] == [True] * 2


@pytest.mark.rule("changed-code-halts")
async def test_a_cell_does_not_retry_a_failed_step_past_a_later_call_of_another_cell(book):
    bank = Bank("card")
    await asyncio.gather(in_block(book, charges(bank, "card")), return_exceptions=True)
    await in_block(book, charges(bank, "invoice", name="invoice"))
    with pytest.raises(StepMismatch, match="'invoice' is recorded"):
        await in_block(book, charges(bank, "card"))
    assert bank.charged == ["invoice"]


@pytest.mark.rule("no-fallback-after-an-abandoned-call")
def test_a_failing_sibling_lets_the_payment_finish_and_does_not_halt_the_workflow(book):
    bank = Bank()

    def look_up():
        wait_until(lambda: bank.asked)
        raise LookupError

    @workflow()
    async def sells(run, _):
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(run.step("card", bank.charge_after(outlast_cancellation), "card"))
                group.create_task(run.step("look up", look_up, replay="safe"))
        except* LookupError:
            await run.step("invoice", bank.charge, "invoice")

    book.start(sells).wait()
    assert bank.charged == ["card", "invoice"]


@pytest.mark.rule("no-fallback-after-an-abandoned-call")
async def test_a_timeout_around_parallel_steps_or_an_agent_halts_before_the_fallback(book):
    bank, executions = Bank(), {}

    @tool(replay="unsafe")
    def pay() -> str:
        return bank.charge("by agent")

    async def slow_after_paying(request):
        if request.messages[-1].role == "user":
            return ToolCall("pay", {})
        expire_timeouts(executions["agent"])
        return await asyncio.sleep(NEVER, "Paid.")

    agent = Agent("clerk", model=slow_after_paying, tools=[pay])
    works = {
        "parallel": lambda run: run.parallel(
            Task("card", bank.charge_after(outlast_timeout), "card"), Task("slow", asyncio.sleep, NEVER, replay="safe")
        ),
        "agent": lambda run: run.agent("pay", agent, "Pay."),
    }

    @workflow()
    async def falls_back(run, work):
        executions[work] = calling_executions()
        try:
            async with asyncio.timeout(LIMIT):
                await works[work](run)
        except TimeoutError:
            await run.step("invoice", bank.charge, "invoice")

    ends = await _outcomes(*(book.start(falls_back, work) for work in works))
    assert sorted(bank.charged) == ["by agent", "card"]
    assert ["abandoned it" in str(end) for end in ends] == [True, True]


@pytest.mark.rule("steps-are-identified-by-name-and-arguments")
def test_equal_safe_steps_of_different_tasks_are_different_steps_and_each_task_gets_its_own_again(book):
    opinions, seen = iter(range(100)), []

    async def vote(run):
        seen.append(await asyncio.gather(*(run.step("ask", opinions.__next__, replay="safe") for _ in range(5))))

    run_twice(book, vote, vote).wait()
    assert (sorted(seen[0]), seen[1]) == ([0, 1, 2, 3, 4], seen[0])


class Photo:
    def __init__(self, shows):
        self.shows = shows


class Tensor:
    __slots__ = ("_data",)

    def __init__(self, shows):
        self._data = shows.encode()

    def __array__(self, dtype=None, copy=None):
        return np.frombuffer(self._data, dtype="u1")

    def __getstate__(self):
        raise TypeError("only its content tells it from others")

    @property
    def shows(self):
        return self._data.decode()


KINDS = {
    "array": (Tensor, lambda each: each.shows),
    "arrow": (lambda text: pa.table({"shows": [text]}), lambda each: each["shows"][0].as_py()),
    "buffer": (lambda text: memoryview(text.encode()), lambda each: bytes(each).decode()),
    "dict": (lambda text: {"shows": text, "client": Photo(time.monotonic())}, lambda each: each["shows"]),
}


@pytest.mark.parametrize("kind", KINDS)
async def test_an_argument_that_cannot_be_serialized_gets_its_own_result(book, kind):
    make, caption = KINDS[kind]

    async def captions(*shown):
        async with book.run("cell") as run:
            return [await run.step("caption", caption, each, replay="safe") for each in list(map(make, shown))]

    await captions("blur", "cat", "dog")
    assert await captions("fox", "dog", "cat") == ["fox", "dog", "cat"]


async def test_a_reordered_list_in_a_closure_is_not_matched_by_position(book):
    bank = Bank()

    def pay_all(*names):
        async def program(run):
            orders = [{"card": name} for name in names]
            return [await run.step("pay", lambda order=order: bank.charge(order["card"])) for order in orders]

        return program

    await in_block(book, pay_all("ada", "ben"))
    receipts = await in_block(book, pay_all("ben", "ada", "cleo"))
    assert (receipts, bank.charged) == ([f"receipt for {n}" for n in ("ben", "ada", "cleo")], ["ada", "ben", "cleo"])


@pytest.mark.rule("steps-are-identified-by-name-and-arguments")
async def test_indistinguishable_calls_are_rejected(book):
    async with book.run("cell") as run:
        await run.step("look", id, threading.Lock(), replay="safe")
        with pytest.raises(ConfigError, match=r"step 'look'.*argument 1"):
            await run.step("look", id, threading.Lock(), replay="safe")


def caption(photo, **options):
    return lambda run: run.step("caption", lambda photo: photo.shows, photo, **options)


async def test_a_safe_step_whose_arguments_cannot_be_compared_runs_again_in_another_cell(book):
    await in_block(book, caption(Photo("blur"), replay="safe"))
    async with book.run("cell") as run:
        assert await caption(Photo("cat"), replay="safe")(run) == "cat"
        with pytest.raises(ConfigError, match="Cannot distinguish"):
            await caption(Photo("dog"), replay="safe")(run)


@pytest.mark.parametrize("replay", ["safe", "unsafe"])
async def test_a_cell_asks_once_if_an_effect_may_belong_to_another_object(book, replay):
    async with book.run("cell") as run:
        await caption(Photo("blur"), replay=replay)(run)
        await run.step("post", int)
    with pytest.raises(StepMismatch, match="an object with other attributes"):
        await in_block(book, caption(Photo("cat"), replay=replay))
    book.get("cell").override("renamed", "caption", "caption")
    with pytest.warns(AgentbookWarning, match="cannot be compared"):
        assert await in_block(book, caption(Photo("cat"), replay=replay)) == "blur"


async def test_a_cell_asks_nothing_about_a_client_that_changes_its_own_attributes(book):
    class Client:
        def __init__(self):
            self.host, self.requests, self.log, self._socket = "shop", 0, [], id(self)

        def send(self):
            self.requests += 1
            self.log.append("sent")
            return self.requests

    def program(client):
        return lambda run: run.step("send", lambda client: client.send(), client)

    client = Client()
    await in_block(book, program(client))
    for each in (client, Client()):
        with pytest.warns(AgentbookWarning, match="cannot be compared"):
            assert await in_block(book, program(each)) == 1


@pytest.mark.rule("steps-are-identified-by-name-and-arguments")
async def test_a_key_read_outside_a_step_serves_only_one_call(book):
    keys = []
    async with book.run("cell") as run:
        for customer in ("ada", "ben"):
            await run.step("inside", lambda _: keys.append(run.key("inside")), customer)
        hidden = Photo(run.key("charge"))
        await run.step("charge", lambda _: keys.append(hidden.shows), "ada")
        (second,) = await asyncio.gather(run.step("charge", str, "ben"), return_exceptions=True)
    assert isinstance(second, ConfigError)
    assert len(set(keys)) == 3


def test_a_task_does_not_copy_what_earlier_calls_have_counted(book):
    async def nothing(*_):
        pass

    @workflow()
    async def many(run, _):
        for number in range(1000):
            run.saga(f"saga {number}")
            await run.step("read", nothing, number, replay="safe")
        tracemalloc.start()
        try:
            await asyncio.gather(*(nothing() for _ in range(200)))
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert book.start(many).wait() < 3_000_000


@pytest.mark.rule("changed-code-halts")
async def test_a_cell_does_not_take_another_path_because_a_late_result_is_now_recorded(impatient_book):
    bank, quoted = Bank(), asyncio.Event()

    async def quote():
        await quoted.wait()
        return "quoted price"

    async def program(run):
        offer = asyncio.ensure_future(run.step("quote", quote, replay="safe"))
        done, _ = await asyncio.wait([offer], timeout=NEVER if quoted.is_set() else 0.05)
        if done:
            await run.step("pay the quote", lambda: bank.charge(offer.result()))
        else:
            await run.step("pay the list price", bank.charge, "list price")
        quoted.set()
        await offer

    await in_block(impatient_book, program)
    with suppress(StepMismatch):
        await in_block(impatient_book, program)
    assert bank.charged == ["list price"]


def bills(bank, *cards):
    """Return a program whose steps differ only in their position and in a captured dictionary."""

    def paying(bill):
        return lambda: bank.charge(bill["card"])

    async def program(run):
        for position, bill in enumerate({"card": card} for card in cards):
            with suppress(StepMismatch):  # a loop that logs errors and continues must not get past the refusal
                await run.step(f"pay {position}", paying(bill))

    return program


@pytest.mark.rule("changed-code-halts")
@pytest.mark.parametrize("host", ["cell", "workflow"])
@pytest.mark.parametrize(("before", "after"), [("b", "ab"), ("bcd", "bacd"), ("bc", "xybc")])
async def test_steps_that_have_moved_to_another_position_are_not_repeated(book, host, before, after):
    bank = Bank()
    if host == "cell":
        for cards in (before, after):
            await in_block(book, bills(bank, *cards))
    else:
        run = await asyncio.to_thread(run_twice, book, bills(bank, *before), bills(bank, *after))
        with suppress(RunHalted):
            await run
    assert bank.charged == [*before]


async def test_a_step_does_not_get_the_result_of_a_removed_neighbor(book):
    def reading(page):
        return lambda: page["text"]

    async def program(run):
        return [await run.step(f"read {at}", reading(page), replay="safe") for at, page in enumerate(pages)]

    pages = [{"text": text} for text in "abc"]
    await in_block(book, program)
    del pages[0]
    assert await in_block(book, program) == ["b", "c"]


async def test_steps_that_are_added_at_the_end_run(book):
    bank = Bank()
    for cards in ("ab", "abc"):
        await in_block(book, bills(bank, *cards))
    assert bank.charged == [*"abc"]


@pytest.mark.rule("a-fallback-pins-the-error")
@pytest.mark.parametrize(
    ("fails", "outages", "falls_back"),
    [
        ("check", 1, True),
        ("card", 1, True),
        ("check", 1, False),
    ],
)
async def test_a_retried_step_leads_to_no_payment_after_a_fallback_in_another_block(book, fails, outages, falls_back):
    bank, remaining = Bank(), [ConnectionRefusedError()] * outages

    def call(service):
        if service == fails and remaining:
            raise remaining.pop()
        return service == "card" and bank.charge("card")

    async def by_card(run):
        await run.step("check", call, "check", replay="safe")
        await run.step("card", call, "card")

    for _ in range(outages + 2):
        try:
            await outcome(book, by_card)
        except ConnectionRefusedError:
            if falls_back:
                await outcome(book, invoice(bank))
    assert bank.charged == (["invoice"] if falls_back else ["card"])
