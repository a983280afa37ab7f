"""How a ``once=`` option and a call's arguments become an effect key."""

import asyncio
from collections.abc import Iterable
from datetime import date
from http import HTTPStatus
from types import SimpleNamespace

import pytest
from pydantic import Field

from agentbook import Agent, ConfigError, ScriptedModel, journaled_tools, tool
from agentbook.durable.calls.effect_naming import checked, effect_of, typed_by_function, typed_by_schema


def pay(order: int) -> None: ...


@pytest.mark.parametrize(
    ("once", "reason"),
    [
        ("pay", "names no argument"),
        ("pay:{order", "braces"),
        ("pay:{}", "must look like"),
        ("pay:{0}", "must look like"),
        ("pay:{order!r}", "must look like"),
        ("pay:{order[0]}", "must look like"),
        ("pay:{order:{width}}", "must look like"),
        ("pay:{ordre}", "'ordre', which is not among the arguments: order"),
        (lambda ordre: "", "'ordre'"),
        (lambda *order: "", "by name"),
        (asyncio.sleep, "synchronous"),
        (True, "neither"),
    ],
)
def test_a_malformed_key_is_refused_where_it_is_declared(once, reason):
    with pytest.raises(ConfigError, match=f"Tool pay.*{reason}"):
        tool(once=once)(pay)
    with pytest.raises(ConfigError, match=f"Tool pay.*{reason}"):
        journaled_tools([pay], once={"pay": once})


@pytest.mark.parametrize(
    ("once", "order", "key"),
    [
        ("{order.id}", {"id": 0}, "0"),
        ("{order.id}", SimpleNamespace(id=7), "7"),
        ("{order:%Y-%m}", date(2026, 5, 1), "2026-05"),
        ("{order}", HTTPStatus.OK, "200"),
        ("{order}", "{abc}", "{abc}"),
        (lambda order, tenant="acme": f"{tenant}:{order}", 7, "acme:7"),
        (lambda **arguments: str(arguments["order"]), 7, "7"),
    ],
)
def test_a_key_is_built_from_the_arguments(once, order, key):
    assert effect_of(once, "pay", {"order": order, "note": None}).key == key


@pytest.mark.parametrize(
    ("once", "order"),
    [("a{order}", None), ("a{order}", ""), ("{order}", 1.5), ("{order.id}", {}), ("{order:d}", "x")],
)
def test_a_value_that_identifies_nothing_gives_no_key(once, order):
    with pytest.raises(ConfigError, match="Cannot build"):
        effect_of(once, "pay", {"order": order})


def test_an_unfinished_key_is_refused():
    for key in ("", 42, "pay:{order}", "pay:{order.id}", "pay:{day:%Y}", f"pay:{object()}", "x" * 1001):
        with pytest.raises(ConfigError, match="Invalid effect key"):
            checked(key)


def test_annotations_and_schemas_give_the_same_arguments():
    def refund(order: int | None, day: date, note: str, currency: str = Field("EUR")) -> None: ...

    given = {"order": "042", "day": "2026-05-01", "note": "007"}
    typed = {"order": 42, "day": date(2026, 5, 1), "note": "007", "currency": "EUR"}
    assert typed_by_function(refund, given) == typed_by_schema(tool(replay="safe")(refund).schema, given) == typed


def test_converting_arguments_neither_consumes_nor_hides_them():
    def refund(orders: list[int], parts: Iterable[int], cents: int) -> None: ...

    given = {"orders": iter([1]), "parts": [2], "cents": "all"}
    assert typed_by_function(refund, given) == given
    assert list(given["orders"]) == [1]


def test_a_key_is_part_of_an_agents_code():
    tools = [tool(replay="unsafe", once=once)(pay) for once in (None, "a:{order}", "b:{order}")]
    assert len({Agent("clerk", model=ScriptedModel(["Hi."]), tools=[each]).code for each in tools}) == 3
