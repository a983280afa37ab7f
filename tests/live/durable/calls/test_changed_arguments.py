"""A replay repeats what a step has changed in its arguments, or asks (internals/calls.md, Changed arguments)."""

import asyncio
from collections import Counter
from dataclasses import dataclass, field
from functools import partial

import pandas as pd
import pytest
from pydantic import BaseModel
from support.bank_programs import halted, in_block, of, outcome, run_twice
from support.deadlines import DEADLINE

from agentbook import AgentbookWarning, Task, workflow
from agentbook.base.errors import StepMismatch
from agentbook.durable.journal.records import StepValue

pytestmark = [pytest.mark.anyio, pytest.mark.rule("a-replay-repeats-changed-arguments")]


@pytest.fixture
def book(new_book):
    return new_book(replay_waits=True)


class Order(BaseModel):
    price: int = 0
    tags: set[str] = set()


@dataclass
class Cart:
    items: list[str] = field(default_factory=list)
    status: str = "open"

    def close(self):
        self.status = "closed"


@dataclass
class Pages:
    cursor: str = ""

    def next(self):
        self.cursor += "x"
        return self.cursor


def mutations(run):
    return [record.mutated for record in of(run, StepValue)]


async def test_a_replay_and_a_rerun_fill_the_list_without_calling_the_function(book):
    calls = []

    def load(number, rows, database=None):
        calls.append(number)
        rows.append(number)

    async def program(run):
        rows = []
        await run.step("unsafe", load, 1, rows)
        await run.step("safe", load, 2, rows=rows, database=object(), replay="safe")
        await run.step("partial", partial(load, 3, rows))
        await run.step("returned", lambda rows: load(4, rows) or rows, rows)
        return rows

    assert run_twice(book, program, program).wait() == [1, 2, 3, 4]
    assert await in_block(book, program) == await in_block(book, program) == [1, 2, 3, 4]
    assert calls == [1, 2, 3, 4] * 2


def test_a_dict_keeps_the_order_that_a_step_has_given_it(book):
    def rank(scores):
        scores["ada"] = scores.pop("ada")

    async def program(run):
        scores = {"ada": 1, "ben": 2}
        await run.step("rank", rank, scores)
        return list(scores)

    assert run_twice(book, program, program).wait() == ["ben", "ada"]


def test_the_parts_of_an_argument_keep_their_identity(book):
    def price(orders, state):
        orders.reverse()
        orders[0].price = 5
        orders[1].tags.add("late")
        state["options"] = {"fast": True}
        state["counts"]["priced"] += 2
        state["cart"].items.append("tea")
        del state["old"]

    async def program(run):
        first, second, defaults, cart = Order(), Order(), {"fast": False}, Cart()
        orders = [first, second]
        state = {"old": 1, "options": defaults, "counts": Counter(priced=1), "cart": cart}
        await run.step("price", price, orders, state)
        assert orders[0] is second
        return [first.tags, second.price, defaults, cart.items, state["counts"], list(state)]

    expected = [{"late"}, 5, {"fast": False}, ["tea"], {"priced": 3}, ["options", "counts", "cart"]]
    assert run_twice(book, program, program).wait() == expected


def test_only_the_change_is_stored_and_it_may_be_large(book):
    async def program(run):
        state = {"login": "unchanged password", "pages": ["an old page"]}
        await run.step("read", len, state)
        await run.step("load", lambda state: state["pages"].append("x" * 2_000_000), state)
        return len(state["pages"][1])

    run = run_twice(book, program, program)
    assert run.wait() == 2_000_000
    read, load = mutations(run)
    assert read is None
    assert [text for text in ("unchanged password", "an old page") if text in str(load)] == []


def test_a_fork_repeats_the_change_of_a_copied_step(book):
    @workflow()
    async def program(run, _):
        rows = []
        await run.step("load", list.append, rows, 1)
        return await run.step("count", len, rows, read_only=True)

    run = book.start(program)
    assert run.wait() == run.fork(at="count").wait() == 1


def sharing(limit):
    async def program(run):
        rows, meeting = [], asyncio.Barrier(limit or 2)

        async def add(rows, number):
            await meeting.wait()
            rows.append(number)
            await meeting.wait()

        await run.parallel(Task("a", add, rows, 1, replay="safe"), Task("b", add, rows, 2), limit=limit)
        return sorted(rows)

    return program


@pytest.mark.parametrize("limit", [None, 1])
def test_parallel_steps_may_share_a_list(book, limit):
    assert run_twice(book, sharing(limit), sharing(limit)).wait() == [1, 2]


def test_concurrent_steps_that_have_counted_in_turn_are_restored_in_turn(book):
    async def count(stats):
        stats["done"] += 1

    async def program(run):
        stats = {"done": 0}
        await asyncio.gather(*(run.step(name, count, stats) for name in "abc"))
        return stats

    assert run_twice(book, program, program).wait() == {"done": 3}


async def test_a_group_asks_if_only_some_of_the_steps_that_share_a_list_are_recorded(book):
    errors = [ValueError("down")]

    def add_later(rows):
        if errors:
            raise errors.pop()
        rows.append(2)

    async def program(run):
        rows = []
        await run.parallel(Task("a", list.append, rows, 1), Task("b", add_later, rows, replay="safe"), limit=1)
        return rows

    with pytest.raises(ExceptionGroup):
        await in_block(book, program)
    for _ in range(2):  # the second time, both are recorded, and neither has seen the other's change
        assert "has changed an argument" in str(await outcome(book, program))


def test_changes_by_the_codes_own_tasks_are_not_repeated_and_halt_nothing(book):
    async def program(run):
        results = []

        async def look(number, results):
            while len(results) < number // 3:  # noqa: ASYNC110 - the code appends to it
                await asyncio.sleep(0.001)
            return number

        async def handle(number):
            results.append(await run.step("look", look, number, results, replay="safe"))

        await asyncio.gather(*map(handle, range(12)))
        return sorted(results)

    run = run_twice(book, program, program)
    assert run.wait(DEADLINE) == list(range(12))
    assert any(mutations(run))


async def closes_a_cart(run):
    cart = Cart()
    await run.step("change", cart.close)
    return cart.status


async def adds_a_column(run):
    table, log = pd.DataFrame({"a": [1]}), []
    await run.step("change", lambda table, log: log.append(table.insert(1, "b", 2)), table, log)
    return [*table.columns, *log]


async def adds_a_secret(run):
    headers = {}
    await run.step("change", lambda headers: headers.update(key="sk-" + "12345678"), headers)
    return headers


@pytest.mark.filterwarnings("ignore:step 'change'.*a replay cannot repeat")
@pytest.mark.parametrize(("program", "without"), [(closes_a_cart, "open"), (adds_a_column, ["a"]), (adds_a_secret, {})])
def test_a_change_that_cannot_be_repeated_halts_a_replay_until_the_user_does_without(
    book, monkeypatch, program, without
):
    monkeypatch.setenv("AGENTBOOK_SECRETS", "SHOP_KEY")
    monkeypatch.setenv("SHOP_KEY", "sk-12345678")
    run = run_twice(book, program, program)
    halted(run, "'change' has changed an argument", "override('renamed', 'change', 'change')")
    assert [item.overrides for item in book.pending()] == [("renamed",)]
    run.override("renamed", "change", "change")
    assert run.wait(DEADLINE) == without


async def test_a_block_executes_such_a_safe_step_again(book):
    for _ in range(2):
        table = pd.DataFrame({"a": [1]})
        with pytest.warns(AgentbookWarning, match="a replay cannot repeat"):
            async with book.run("cell") as run:
                await run.step("add", pd.DataFrame.insert, table, 1, "b", 2, replay="safe")
        assert list(table.columns) == ["a", "b"]


async def test_a_block_asks_nothing_while_the_object_still_has_the_change(book):
    cart = Cart()
    with pytest.warns(AgentbookWarning, match="a replay cannot repeat"):
        await in_block(book, lambda run: run.step("close", cart.close))
    await in_block(book, lambda run: run.step("close", cart.close))
    assert isinstance(await outcome(book, lambda run: run.step("close", Cart().close)), StepMismatch)


@pytest.mark.filterwarnings("ignore:step 'next'.*a replay cannot repeat")
def test_one_answer_covers_a_loop_whose_equal_steps_keep_their_order(book):
    async def program(run):
        pages = Pages()
        return [await run.step("next", pages.next, replay="safe") for _ in range(3)]

    run = run_twice(book, program, program)
    halted(run, "'next' has changed")
    run.override("renamed", "next", "next")
    assert run.wait(DEADLINE) == ["x", "xx", "xxx"]
