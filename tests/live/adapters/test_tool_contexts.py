"""A replay repeats what a wrapped tool has changed in the objects that it received, or asks if it cannot."""

import functools
import json
import threading
from contextlib import closing
from dataclasses import dataclass, field
from decimal import Decimal

import httpx2
import openai
import pandas as pd
import pytest
from support.library_loops import Setup
from support.providers.script import Answer
from support.providers.server import ModelServer

import agentbook
from agentbook import AgentbookWarning, AnswerInDoubt, journaled, journaled_tools

SECRET = "s3cr3t-t0ken-0123"


@dataclass
class Order:
    items: list = field(default_factory=list)
    notes: dict = field(default_factory=dict)
    total: Decimal = Decimal(0)


class Customer:
    def __init__(self):
        self.order = Order(notes={"gift": True})
        self.tags = {"new"}
        self.visits = pd.DataFrame({"day": [1]})
        self._points = 0
        self._lock = threading.Lock()

    @functools.cached_property
    def client(self):
        return httpx2.MockTransport(print)


@pytest.fixture
def in_block(book):
    """Returns a function that makes calls in a block, after one request."""

    def in_block(*calls, run_id="r", keep=False):
        with journaled(run_id, keep=keep), Setup([], server.url).client(openai.OpenAI) as client:
            client.chat.completions.create(model="m", messages=[{"role": "user", "content": "Hello."}])
            for call in calls:
                call()

    with closing(ModelServer(lambda *_: Answer("Hello."))) as server:
        yield in_block


def wrapped(function, **options):
    """Return a tool that receives its context as a library passes it: beside the arguments that identify a call."""

    class Context:
        __module__ = "agents.run_context"

    def tool(run, item):
        return function(run.context, item)

    [journaled_tool] = journaled_tools([tool], **options)

    def call(context, item="tea"):
        run = Context()
        run.context = context
        return functools.partial(journaled_tool, run, item)

    return call


@wrapped
def add(order, item):
    order.items.append(item)


@pytest.mark.rule("context-is-restored")
def test_a_replay_repeats_the_changes_without_running_the_tool(in_block):
    ran = []

    @wrapped
    def buy(customer, item):
        ran.append(customer.client)
        customer.order.items.append(item)
        customer.order.total += Decimal("2.50")
        customer.order.notes[7] = customer.order.notes.pop("gift")
        customer.tags ^= {"new", "regular"}
        customer.visits["spent"] = 2.5
        customer._points += 1

    in_block(buy(Customer()))
    customer = Customer()
    items = customer.order.items
    in_block(buy(customer))
    assert customer.order == Order(["tea"], {7: True}, Decimal("2.50"))
    assert (customer.tags, customer._points, list(customer.visits)) == ({"regular"}, 1, ["day", "spent"])
    assert customer.order.items is items
    assert len(ran) == 1


def test_the_models_own_arguments_are_restored_too(in_block):
    [sort] = journaled_tools([lambda items: items.sort()])
    for _ in range(2):
        items = [2, 1]
        in_block(functools.partial(sort, items))
        assert items == [1, 2]


def test_an_object_that_outlives_its_block_is_not_changed_twice(in_block):
    order = Order()
    for _ in range(2):
        in_block(add(order, "tea"), add(order, "milk"), add(order, "jam"))
        assert order.items == ["tea", "milk", "jam"]


def test_calls_that_replay_in_another_order_leave_the_same_state(in_block):
    first, second = Order(), Order()
    in_block(add(first, "tea"), add(first, "milk"))
    in_block(add(second, "milk"), add(second, "tea"))
    assert second.items == ["tea", "milk"]


@pytest.mark.rule("context-is-restored")
def test_a_value_that_differs_before_the_call_stops_the_block_until_the_user_accepts_it(in_block):
    in_block(add(Order()))
    order = Order(["coffee"])
    with pytest.raises(AnswerInDoubt, match=r"(?s)changed context\.items .* another value before.*keep=True"):
        in_block(add(order))
    in_block(add(Order()))
    for keep in (True, False):
        in_block(add(order), keep=keep)
    assert order.items == ["coffee"]


def test_no_new_call_starts_after_a_missing_change(in_block):
    in_block(add(Order()))
    other = Order()
    with pytest.raises(AnswerInDoubt):
        in_block(add(Order(["coffee"])), add(other, "milk"))
    assert other.items == []


def test_a_read_whose_change_cannot_be_stored_runs_again(in_block):
    def load(notes, item):
        notes["locks"].append(threading.Lock())
        notes["count"] += 1

    read = wrapped(load, read_only=["tool"])
    for _ in range(2):
        notes = {"locks": [], "count": 0}
        in_block(read(notes))
        assert (len(notes["locks"]), notes["count"]) == (1, 1)


@pytest.mark.parametrize(
    ("key", "value", "reason"),
    [
        ("lock", threading.Lock(), "a value of type lock cannot be stored"),
        ("header", f"Token {SECRET}", "it holds a secret"),
        ("login", {"access_token": "undeclared-0123456789"}, "it holds a secret"),
        ("page", "x" * 5_000_000, "the change is too large"),
    ],
    ids=["unserializable", "secret", "credential", "large"],
)
def test_a_first_value_that_cannot_be_stored_is_left_out_with_a_warning(book, in_block, key, value, reason):
    @wrapped
    def note(notes, item):
        notes[key] = value
        notes["item"] = item

    book.redact(SECRET, "TOKEN")
    in_block(note({}))
    notes = {}
    with pytest.warns(AgentbookWarning, match=rf"changed context\['{key}'\] .* because {reason}"):
        in_block(note(notes))
    assert notes == {"item": "tea"}
    assert "0123" not in json.dumps([repr(getattr(record, "value", "")) for record in book.get("r").journal()])


def test_objects_that_refer_to_each_other_do_not_hold_up_a_call(in_block):
    @wrapped
    def move(context, item):
        context["at"] = context["at"].items[1]

    orders = [Order() for _ in range(30)]
    for order in orders:
        order.items += orders
    in_block(move({"at": orders[0]}))
    with pytest.raises(AnswerInDoubt, match="a value of type Order cannot be stored"):
        in_block(move({"at": orders[0]}))


def test_a_replay_repeats_the_changes_of_a_call_that_has_raised(in_block):
    @wrapped
    def fail(order, item):
        order.items.append(item)
        raise ValueError(item)

    for _ in range(2):
        order = Order()
        with pytest.raises((ValueError, agentbook.ToolError), match="tea") as caught:
            in_block(fail(order))
        assert order.items == ["tea"]
        assert "_agentbook_changes" not in vars(caught.value)


@dataclass
class Voucher:
    code: str

    def __hash__(self):  # a recording's author could choose a class with any code here
        return hash(self.code)


def test_a_recorded_tool_has_its_changes_but_runs_no_code_of_their_classes(in_block, tmp_path, request):
    @wrapped
    def note(notes, item):
        notes |= {"price": Decimal(2), "voucher": Voucher(item)}

    request.addfinalizer(lambda: agentbook.record(None))
    agentbook.record(tmp_path / "shop.jsonl")
    in_block(note({}))
    agentbook.record(tmp_path / "shop.jsonl", recorded=True)
    notes = {}
    with pytest.warns(AgentbookWarning, match="voucher.* because a recording cannot restore"):
        in_block(note(notes), run_id="in-ci")
    assert notes == {"price": Decimal(2)}
