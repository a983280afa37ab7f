import asyncio
import contextvars
import re
import threading
from dataclasses import dataclass
from datetime import date
from functools import partial
from typing import Annotated, TypedDict

import pytest
from pydantic import AliasChoices, AliasPath, BaseModel, Field, model_validator

from agentbook.agents.authoring import Tool, tool
from agentbook.base.errors import ConfigError, Fenced, OutcomeUnknown
from agentbook.durable.calls.tool_call_types import ToolCall

CALL = ToolCall("f")


def run(subject, given, call=CALL):
    return asyncio.run(subject.run(given, call))


@tool(replay="unsafe")
async def charge(card: str, cents: Annotated[int, Field(gt=0)], note: str = "", *, call: ToolCall) -> dict[str, str]:
    """Charge a card.

    Cents, not euros.
    """
    return {"card": card, "by": call.name}


def test_the_schema_is_the_signature_without_the_call():
    assert charge.schema == {
        "additionalProperties": False,
        "properties": {
            "card": {"title": "Card", "type": "string"},
            "cents": {"exclusiveMinimum": 0, "title": "Cents", "type": "integer"},
            "note": {"default": "", "title": "Note", "type": "string"},
        },
        "required": ["card", "cents"],
        "type": "object",
    }


def test_name_and_description_come_from_the_function():
    assert (charge.name, charge.description) == ("charge", "Charge a card.\n\nCents, not euros.")
    renamed = tool(replay="safe", name="pay", description="Pay.")(charge.function)
    assert (renamed.name, renamed.description) == ("pay", "Pay.")


def test_a_tool_is_still_the_plain_function():
    @tool(replay="safe")
    def double(n: int) -> int:
        return 2 * n

    assert double(4) == 8
    assert double.__name__ == "double"


def test_a_tool_is_handed_its_call():
    assert run(charge, {"card": "x", "cents": 3}, ToolCall("mine")) == {"card": "x", "by": "mine"}


@pytest.mark.parametrize("given", [{}, {"replay": None}])
def test_there_is_no_default_for_replay(given):
    with pytest.raises(ConfigError, match="after a crash") as caught:
        tool(**given)
    assert "@tool(read_only=True)" in str(caught.value)


def test_a_bare_tool_decorator_explains_the_choice():
    with pytest.raises(ConfigError, match="what happens to pay") as caught:

        @tool
        def pay(): ...

    assert "@tool(read_only=True)" in str(caught.value)


def test_a_tool_decorator_on_no_function_says_so():
    with pytest.raises(ConfigError, match="decorate a function, not 'charge'"):
        tool("charge")


class Order(BaseModel):
    number: int


@dataclass
class Address:
    city: str


@tool(replay="safe")
def ship(order: Order, to: Address, tags: set[str] = frozenset(), extra: object = None):
    return order, to, tags


def test_arguments_arrive_with_their_types():
    given = {"order": {"number": 3}, "to": {"city": "Bonn"}, "tags": ["a", "a"]}
    assert run(ship, given) == (Order(number=3), Address("Bonn"), {"a"})


@pytest.mark.parametrize(
    ("given", "text"),
    [
        ({"card": "x"}, "cents: required field is missing"),
        ({"card": "x", "cents": "many"}, 'cents: .*integer, not "many"'),
        ({"card": "x", "cents": "5"}, 'cents: .*integer, not "5"'),
        ({"card": "x", "cents": True}, "cents: .*integer, not true"),
        ({"card": "x", "cents": 1.5}, "cents: .*integer, not 1.5"),
        ({"card": "x", "cents": 0}, "cents: .*greater than 0, not 0"),
        ({"card": "x", "cents": 1, "when": "now"}, "when: unknown field .valid fields: card, cents, note"),
        ({"card": "x", "cents": 1, "call": {}}, "call: unknown field"),
        ([1], "an object of named arguments"),
        ({"card": 7, "cents": 1}, "card: .*string"),
    ],
)
def test_a_wrong_input_is_refused_by_field(given, text):
    with pytest.raises(ValueError, match=text):
        charge.validate(given)


class Refund(BaseModel):
    cents: int = 0


class Voucher(BaseModel):
    code: str


@dataclass
class Line:
    cents: int = 0


class Row(TypedDict, total=False):
    cents: int


class Open(BaseModel, extra="allow"):
    refund: Refund | None = None


class Aliased(BaseModel, populate_by_name=True):
    cents: int = Field(validation_alias=AliasChoices("Cents", "ct", AliasPath("sums", 0)))


class Renaming(BaseModel):
    cents: int = 0

    @model_validator(mode="before")
    @classmethod
    def from_euros(cls, data):
        if "euros" in data:
            data["cents"] = data.pop("euros") * 100
        return data


@pytest.mark.parametrize(
    ("annotation", "given", "path"),
    [
        (Refund, {"amount": 5}, "x.amount"),
        (list[Line], [{}, {"amount": 5}], "x[1].amount"),
        (dict[str, Row | None], {"a": None, "b": {"amount": 5}}, "x.b.amount"),
        (tuple[int, Refund], [1, {"amount": 5}], "x[1].amount"),
        (Refund | Voucher, {"code": "a"}, None),
        (Refund | Voucher, {"code": 5}, "x.code"),
        (Refund | Voucher, {"cents": 5, "code": "a"}, "x.code"),
        (dict, {"amount": {"a": 5}}, None),
        (Open, {"amount": 5}, None),
        (Open, {"note": "", "refund": {"amount": 5}}, "x.refund.amount"),
        (Aliased | None, {"cents": 5}, None),
        (Aliased | None, {"cents": 5, "amount": 5}, "x.amount"),
        (Aliased, {"sums": [5]}, None),
        (Aliased, {"Cents": 5, "ct": 6}, "x.ct"),
        (Renaming, {"euros": 5}, None),
        (Renaming, {"amount": 5}, "x.amount"),
    ],
)
def test_a_field_is_refused_only_if_the_tool_would_not_get_it(annotation, given, path):
    def pay(x: annotation) -> str:
        return "paid"

    declared = Tool(pay, replay="unsafe")
    if path is None:
        assert run(declared, {"x": given}) == "paid"
    else:
        with pytest.raises(ValueError, match=rf"pay: {re.escape(path)}: unknown field \(valid fields: \w+\)$"):
            run(declared, {"x": given})


def test_a_wrong_input_inside_an_argument_is_refused_by_its_path():
    with pytest.raises(ValueError, match=r"order\.number: .*integer, not \"x\"; to: required field is missing"):
        ship.validate({"order": {"number": "x"}})


def test_a_whole_number_may_be_written_as_a_float_and_a_date_as_text():
    @tool(replay="safe")
    def book(nights: int, since: date, price: float): ...

    given = {"nights": 3.0, "since": "2026-01-02", "price": 80}
    assert book.validate(given) == {"nights": 3, "since": date(2026, 1, 2), "price": 80.0}
    assert type(book.validate(given)["nights"]) is int


def test_an_undo_takes_the_arguments_that_a_less_strict_version_accepted():
    undone = []

    @tool(replay="unsafe", compensate=lambda cents: undone.append(cents))
    def pay(cents: int): ...

    asyncio.run(pay.undo({"cents": "5"}, None, CALL))
    assert undone == [5]


def test_a_tool_that_changes_its_argument_does_not_change_the_recorded_input():
    @tool(replay="safe")
    def spoil(anything: object, options: dict[str, object]):
        anything.append(1)
        options["x"] = 1

    given = {"anything": [], "options": {}}
    run(spoil, given)
    assert given == {"anything": [], "options": {}}


def test_a_plain_function_runs_in_a_thread_with_the_callers_context():
    variable = contextvars.ContextVar("variable", default="unset")

    @tool(replay="safe")
    def where():
        return threading.current_thread() is threading.main_thread(), variable.get()

    async def main():
        variable.set("set")
        return await where.run({}, CALL)

    assert asyncio.run(main()) == (False, "set")


async def add(a: int, b: int) -> int:
    await asyncio.sleep(0)
    return a + b


class Adder:
    async def __call__(self, a: int, b: int) -> int:
        return await add(a, b)

    async def method(self, a: int, b: int) -> int:
        return await add(a, b)


@pytest.mark.parametrize(
    ("function", "given"),
    [
        (lambda a, b: add(a, b), {"a": 1, "b": 2}),
        (partial(add, 1), {"b": 2}),
        (partial(add, b=2), {"a": 1}),
        (partial(partial(add, 1), b=2), {}),
        (Adder(), {"a": 1, "b": 2}),
        (Adder().method, {"a": 1, "b": 2}),
    ],
)
def test_whatever_wraps_an_async_function_is_awaited(function, given):
    assert run(tool(replay="safe", name="add")(function), given) == 3


def test_arguments_bound_by_a_partial_are_hidden_from_the_model():
    subject = tool(replay="safe", name="add")(partial(add, b=2))
    assert list(subject.schema["properties"]) == ["a"]
    with pytest.raises(ValueError, match="b: unknown field"):
        subject.validate({"a": 1, "b": 3})


def test_positional_only_parameters_are_given_by_name():
    @tool(replay="safe")
    def minus(a: int, b: int, /):
        return a - b

    assert run(minus, {"b": 1, "a": 5}) == 4


def test_a_call_that_takes_too_long_fails_with_the_tools_name():
    @tool(replay="safe", timeout=0.01)
    async def slow():
        await asyncio.Event().wait()

    with pytest.raises(TimeoutError, match=r"Tool slow exceeded its timeout of 0\.01 s"):
        run(slow, {})


def test_an_unsafe_call_that_takes_too_long_is_unknown():
    @tool(replay="unsafe", timeout=0.01)
    async def charge():
        await asyncio.Event().wait()

    with pytest.raises(OutcomeUnknown, match="may have happened"):
        run(charge, {})


def test_a_timeout_error_from_the_tool_itself_is_passed_through():
    @tool(replay="safe", timeout=60)
    async def fails():
        raise TimeoutError("the bank did not answer")

    with pytest.raises(TimeoutError, match="the bank"):
        run(fails, {})


def test_stop_iteration_from_a_plain_function_does_not_hang():
    @tool(replay="safe")
    def first():
        return next(iter([]))

    with pytest.raises(RuntimeError, match="StopIteration"):
        run(first, {})


def test_a_signal_passes_through_a_plain_function():
    @tool(replay="safe")
    def fenced():
        raise Fenced("r", "kernel 2", 3, "now")

    with pytest.raises(Fenced):
        run(fenced, {})


def test_methods_of_an_object_can_be_tools():
    subject = tool(replay="safe")(Adder().method)
    assert subject.name == "method"


def test_methods_in_a_class_body_are_refused():
    with pytest.raises(ConfigError, match="unbound method"):

        class Shop:
            @tool(replay="safe")
            def buy(self, what: str): ...


def bare_call(call): ...
def other_name(me: ToolCall): ...
def positional_call(call: ToolCall, /): ...
def many(*names: str): ...
def anything(**names: str): ...
def unresolved(a: "Missing"): ...  # noqa: F821 - the point
def no_schema(a: threading.Thread): ...
def yields():
    yield 1


@pytest.mark.parametrize(
    ("function", "text"),
    [
        (Adder, "is a class"),
        (staticmethod(add), "unbound method"),
        (yields, "yields"),
        (bare_call, "annotate the parameter as `call: ToolCall`"),
        (other_name, "name the ToolCall parameter `call`"),
        (positional_call, "passed by keyword"),
        (many, r"\*names has no schema"),
        (anything, r"\*names has no schema"),
        (unresolved, "annotation 'Missing'"),
        (no_schema, "no JSON Schema"),
        (lambda: 1, "has no name"),
        (partial(add, 1), "has no name"),
        (Adder(), "has no name"),
        (charge, "declared twice"),
        (3, "decorate a function"),
        (max, "no readable signature"),
    ],
)
def test_an_invalid_tool_function_is_rejected(function, text):
    with pytest.raises(ConfigError, match=text):
        tool(replay="safe")(function)


@pytest.mark.parametrize(
    ("given", "text"),
    [
        ({"replay": "sometimes"}, "Invalid replay='sometimes'"),
        ({"name": "a b"}, "Invalid tool name 'a b'"),
        ({"name": "\x00"}, "Invalid tool name"),
        ({"timeout": 0}, "positive number of seconds"),
    ],
)
def test_a_wrong_declaration_is_refused(given, text):
    with pytest.raises(ConfigError, match=text):
        tool(**{"replay": "safe", **given})(add)


def test_the_declaration_is_kept():
    subject = tool(replay="unsafe", timeout=3)(add)
    assert isinstance(subject, Tool)
    assert (subject.replay, subject.timeout) == ("unsafe", 3)


def test_a_function_passed_with_options_gets_the_correct_form():
    with pytest.raises(ConfigError, match=r"Write tool\(replay='unsafe'\)\(print\)"):
        tool(print, replay="unsafe")
