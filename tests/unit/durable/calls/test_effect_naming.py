"""How a ``once=`` option and a call's arguments become an effect key."""

import asyncio
from collections.abc import Iterable
from datetime import date
from http import HTTPStatus
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
from pydantic import Field

from agentbook import Agent, ConfigError, ScriptedModel, journaled_tools, tool
from agentbook.durable.calls.effect_naming import effect_of, key_of_call, typed_by_function, typed_by_schema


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
        ("pay:{order:999999999}", "must look like"),
        ("pay:{order.__class__}", "must look like"),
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
        ("{order}", np.int64(7), "7"),
        ("release:{order}", "2.0", "release:2.0"),
        (lambda order, tenant="acme": f"{tenant}:{order}", 7, "acme:7"),
        (lambda **arguments: str(arguments["order"]), 7, "7"),
    ],
)
def test_a_key_is_built_from_the_arguments(once, order, key):
    assert effect_of(once, "pay", {"order": order, "note": None}).key == key


@pytest.mark.parametrize(
    ("once", "order"),
    [
        ("a{order}", None),
        ("a{order}", ""),
        ("{order}", 1.5),
        ("{order}", pd.NaT),
        ("{order}", "nan"),
        ("{order.id}", {}),
        ("{order:d}", "x"),
    ],
)
def test_a_value_that_identifies_nothing_gives_no_key(once, order):
    with pytest.raises(ConfigError, match="Cannot build"):
        effect_of(once, "pay", {"order": order})


def test_an_unfinished_key_is_refused():
    for key in ("", 42, "pay:{order}", "pay:{order.id}", "pay:{day:%Y}", f"pay:{object()}", "x" * 1001):
        with pytest.raises(ConfigError, match="Invalid effect key"):
            effect_of(lambda key=key: key, "pay", {})


@pytest.mark.rule("one-effect-per-key")
@pytest.mark.parametrize(
    "template", ["pay:{order}", "pay-{order}", "pay_{order}/eu", "pay.{order}", "eu:pay {order}:1"]
)
@pytest.mark.parametrize("order", [None, float("nan"), 42.0, np.float64(42), 1e16, "null", "undefined"])
def test_a_finished_key_with_a_missing_value_or_a_float_is_refused_with_its_template(template, order):
    key = template.format(order=order)
    for once in (key, lambda order: key):
        with pytest.raises(ConfigError, match=f"Invalid effect key.*once='{template}'"):
            key_of_call(once, "pay", {"order": order, "note": "none"})


def test_the_template_has_a_field_even_if_no_argument_has_the_value():
    for order in (pd.NA, pd.NaT, "", 42.0):
        with pytest.raises(ConfigError, match=r"once='pay:{shop}:{id}'"):
            key_of_call(f"pay:eu:{order}", "pay", {"shop": "eu"})


def test_a_finished_key_that_only_resembles_a_mistake_is_accepted():
    for key in ("deploy:v1.0", "deploy:1.2.0", "ban:10.0.0.1", "pay:7:19.99", "mail:li.nan@x.cn", "Nancy:nullable"):
        assert key_of_call(key, "pay", {}) == key


def test_braces_in_a_formatted_key_cannot_read_a_client():
    class Client:
        api_key = "secret"

    with pytest.raises(ConfigError, match="'client', which is not among the arguments: subject"):
        key_of_call("mail:{client.api_key}", "mail", {"client": Client(), "subject": "{client.api_key}"})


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


def test_a_template_stops_at_the_first_value_that_is_too_long():
    with pytest.raises(ConfigError, match="at least 1001 characters"):
        key_of_call("{order}" * 100, "pay", {"order": "x" * 1001})
