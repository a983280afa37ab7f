"""A finished `journaled` block or `Durable` call whose reads run again."""

import asyncio
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pydantic_ai
import pytest
from support.library_loops import Setup, openai_loop
from support.library_shop import Crash
from support.processes import wait_until
from support.providers.script import Answer, Call
from support.providers.server import ModelServer
from support.pydantic_ai_agents import Shop

from agentbook import AgentbookWarning, AnswerInDoubt, Durable, journaled, journaled_tools
from agentbook.adapters import api
from agentbook.base.ids import OPENING
from agentbook.durable.calls import provenance
from agentbook.reuse import reviews
from agentbook.views.reads import Buttons, buttons_for


def respond(_, body):
    """Call the tools that the prompt lists, and answer with their results. ``order?`` is called if the stock is 0."""
    prompt = next(message["content"] for message in body["messages"] if message["role"] == "user")
    results = [message["content"] for message in body["messages"] if message["role"] == "tool"]
    names = [name for name in prompt.split() if name != "order?" or results[:1] == ["0"]]
    if len(results) == len(names):
        return Answer(" ".join(results))
    return Answer(calls=[Call(names[len(results)].rstrip("?"), {}, id=f"call-{len(results)}")])


class Store:
    def __init__(self, book, provider):
        self.book = book
        self.provider = provider
        self.stock = 5
        self.reads = 0
        self.orders = 0
        self.asked = []
        self.warned = []

    def cell(self, prompt, *, keep=False, reread=False, crash_at=None, more=None, **policy):
        def stock():
            self.reads += 1
            return str(int(self.stock))

        def order():
            self.orders += 1
            self.stock += 10
            return "ordered"

        def crashing(tool):
            def call():
                if crash_at == tool.__name__:
                    raise Crash
                return tool()

            call.__name__ = tool.__name__
            return call

        def work():
            tools = map(crashing, journaled_tools([stock, order], read_only=["stock"], **policy))
            with suppress(Crash), journaled("r", book=self.book, keep=keep, reread=reread):
                setup = Setup(list(tools), self.provider.url)
                answer = openai_loop(prompt, setup)
                return answer if more is None else openai_loop(more, setup)

        with ThreadPoolExecutor() as pool, warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", AgentbookWarning)
            answer = pool.submit(work)
            while not answer.done():
                wait_until(lambda: answer.done() or self.book.pending())
                for item in self.book.pending():
                    if item.kind == "approval":
                        self.asked.append(item.prompt)
                        self.book.get("r").deny(item.subject)
        self.warned = [str(warning.message) for warning in caught if warning.category is AgentbookWarning]
        return answer.result()


@pytest.fixture
def store(book):
    provider = ModelServer(respond)
    yield Store(book, provider)
    provider.close()


@pytest.fixture
def notebook(monkeypatch):
    """Take the caller for a cell. tests/notebook/test_journaled_blocks.py checks that decision in a kernel."""
    monkeypatch.setattr(api, "in_interactive_cell", lambda: True)


@pytest.mark.rule("a-finished-block-reads-again")
def test_a_script_reads_again_only_if_it_asks_and_then_keeps_the_new_answer(store):
    store.cell("stock", cache=["stock"])
    store.stock = 7
    answers = [store.cell("stock", reread=reread, cache=["stock"]) for reread in (False, True, False)]
    assert (answers, store.reads, len(store.provider.asked)) == (["5", "7", "7"], 2, 3)


@pytest.mark.parametrize("policy", [{}, {"safe": ["order"]}])
@pytest.mark.rule("a-read-in-doubt-asks")
def test_a_read_that_an_effect_may_have_changed_asks_once_for_each_result(store, notebook, policy):
    store.cell("stock order", **policy)
    store.stock = 14
    with pytest.raises(AnswerInDoubt, match=r"(?s)something else \('5' → '14'\).*keep=True.*reread="):
        store.cell("stock order", **policy)
    assert store.cell("stock order", keep=True, **policy) == store.cell("stock order", **policy) == "5 ordered"
    store.stock = 15
    with pytest.raises(AnswerInDoubt):
        store.cell("stock order", **policy)
    assert store.cell("stock order", reread=True, **policy).startswith("15 ")
    assert store.cell("stock order", **policy).startswith("15 ")
    assert (store.orders, [text for text in store.warned if "stock" in text]) == (1, [])


def test_a_result_from_the_other_side_of_an_effect_is_not_reported(store, notebook):
    assert store.cell("stock order stock") == store.cell("stock order stock") == "5 ordered 15"
    assert (store.reads, store.warned) == (4, [])


def test_an_edit_after_a_read_in_doubt_records_nothing_before_the_decision(store, notebook):
    store.cell("stock order")
    asked = len(store.provider.asked)
    for _ in range(2):
        with pytest.raises(AnswerInDoubt):
            store.cell("stock order", more="stock")
    assert len(store.provider.asked) == asked


def test_an_edit_before_a_read_uses_its_new_result(store, notebook):
    store.cell("stock order")
    assert (store.cell("stock  order").startswith("15 "), store.orders) == (True, 1)


def test_the_update_button_of_a_block_applies_to_its_next_execution(store, notebook):
    store.cell("stock order")
    with pytest.raises(AnswerInDoubt):
        store.cell("stock order")
    store.book.core.call(reviews.decide, "r", OPENING, [], "update")
    assert store.cell("stock order").startswith("15 ")
    store.stock = 1
    with pytest.raises(AnswerInDoubt):
        store.cell("stock order")


def test_a_read_that_now_fails_asks(store, notebook):
    store.cell("stock")
    store.stock = "many"
    with pytest.raises(AnswerInDoubt, match="`stock` now fails"):
        store.cell("stock")
    assert store.cell("stock", keep=True) == store.cell("stock") == "5"


@pytest.mark.rule("a-changed-read-orders-nothing-unasked")
def test_a_new_effect_after_a_changed_read_asks_even_after_a_crash_which_reads_nothing_again(store, notebook):
    store.cell("stock order?")
    store.stock = 0
    store.cell("stock order?", crash_at="order")
    store.stock = 3
    assert store.cell("stock order?").startswith("0 ")
    assert (store.reads, store.orders, len(store.asked)) == (2, 0, 1)


def update_python(monkeypatch):
    monkeypatch.setattr(provenance, "_PYTHON", "z")
    monkeypatch.setattr(provenance, "_walks", {})


def test_a_cached_read_of_another_python_is_kept(store, notebook, monkeypatch):
    store.cell("stock", cache=["stock"])
    store.stock = 7
    update_python(monkeypatch)
    answers = [store.cell("stock", cache=["stock"]) for _ in range(2)]
    monkeypatch.setattr(api, "in_interactive_cell", lambda: False)
    answers.append(store.cell("stock", cache=["stock"]))
    assert (answers, store.reads, len(store.provider.asked)) == (["5", "5", "5"], 1, 2)


@pytest.mark.parametrize("crash_at", ["order", None], ids=["after a crash", "after an effect"])
def test_a_read_of_unknown_provenance_is_kept(store, notebook, monkeypatch, crash_at):
    store.cell("stock order", crash_at=crash_at, cache=["stock"])
    store.stock = 7
    update_python(monkeypatch)
    assert store.cell("stock order", cache=["stock"]) == "5 ordered"
    assert (store.reads, store.orders, store.asked) == (1, 1, [])


def test_a_crash_before_a_read_leaves_the_block_finished(store, notebook):
    store.cell("stock")
    store.cell("stock", crash_at="stock")
    store.stock = 7
    assert store.cell("stock") == "7"


@pytest.mark.rule("a-finished-block-reads-again")
def test_a_completed_durable_call_asks_about_a_changed_read(book):
    shop = Shop("pay", tool={"metadata": {"agentbook": {"read_only": True}}})
    inner = pydantic_ai.Agent("test")

    async def read():
        await inner.run("Hello.")
        return stock

    shop.paying = read
    stock = "5"
    for reread in (False, False, True):
        assert asyncio.run(shop.run(durable=Durable("order", book=book, reread=reread))) == "go, 5"
    stock = "7"
    with pytest.raises(AnswerInDoubt, match=r"(?s)`pay` now returns something else.*fork"):
        asyncio.run(shop.run(durable=Durable("order", book=book, reread=True)))
    doubts = reviews.open_doubts(book.core.snapshot_of("order"), [OPENING])
    assert buttons_for(doubts) == Buttons(keep=True, update=False)
    for options in ({"keep": True}, {"reread": True}):
        assert asyncio.run(shop.run(durable=Durable("order", book=book, **options))) == "go, 5"
    assert (len(shop.paid), shop.asked) == (4, [0, 1])


def test_a_completed_durable_call_that_cannot_be_replayed_asks(book):
    shop = Shop("pay")
    asyncio.run(shop.run(durable=Durable("order", book=book)))
    shop.agent.instructions(lambda: 1 / 0)
    with pytest.raises(AnswerInDoubt, match=r"(?s)now raises ZeroDivisionError.*keep=True"):
        asyncio.run(shop.run(durable=Durable("order", book=book, reread=True)))
    for options in ({"keep": True}, {"reread": True}):
        with pytest.warns(AgentbookWarning, match="other code"):
            assert asyncio.run(shop.run(durable=Durable("order", book=book, **options))) == "go, paid"
