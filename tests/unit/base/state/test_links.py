"""An object that a state holds in several places is one object again after loading."""

import dataclasses
import enum
from collections import defaultdict, deque
from types import SimpleNamespace
from typing import NamedTuple

import pandas as pd
import pytest
from hypothesis import given
from hypothesis import strategies as st

from agentbook.base.errors import JournalError, ValueNotJournalable
from agentbook.base.state import links
from agentbook.base.state.values import StoredValue, digest_of, links_among, pack, unpack
from agentbook.durable.calls.call_state import CallState


@dataclasses.dataclass
class Cart:
    items: list


class Pair(NamedTuple):
    left: object
    right: object


HOLDERS = [
    lambda a, b: [a, b],
    lambda a, b: (a, b),
    lambda a, b: {"a": a, 2: b},
    lambda a, b: defaultdict(list, a=a, b=b),
    lambda a, b: deque([a, b]),
    lambda a, b: SimpleNamespace(a=a, b=b),
    lambda a, b: Cart([a, b]),
    Pair,
]


@st.composite
def graphs(draw):
    """Return three variables, whose containers hold each other and two sets."""
    objects = [set(), set()]
    for holder in draw(st.lists(st.sampled_from(HOLDERS), min_size=1, max_size=6)):
        objects.append(holder(draw(st.sampled_from(objects)), draw(st.sampled_from(objects))))
    return {name: draw(st.sampled_from(objects[::-1])) for name in "abc"}


def identities(variables):
    """Number the mutable objects of some variables in the order in which a walk meets them, without using `links`."""
    numbers = {}

    def walk(value):
        if not isinstance(value, tuple):
            yield numbers.setdefault(id(value), len(numbers))
        parts = vars(value) if isinstance(value, Cart | SimpleNamespace) else value
        for part in parts.values() if isinstance(parts, dict) else parts:
            yield from walk(part)

    return [number for name in sorted(variables) for number in walk(variables[name])]


def stored(variables):
    packed = {name: pack(name, value) for name, value in variables.items()}
    packed |= links_among(variables, {name: value.stored for name, value in packed.items()})
    return {name: value.stored for name, value in packed.items()}, objects_of(packed)


def objects_of(packed):
    return {digest: data for value in packed.values() for digest, data in value.objects.items()}


@pytest.mark.rule("shared-references-survive")
@given(graphs(), st.lists(st.tuples(st.sampled_from(["read", "alias", "replace"]), *[st.sampled_from("abc")] * 2)))
def test_calls_see_the_references_that_a_plain_dict_would_have(variables, calls):
    values, objects = stored(variables)
    for action, name, other in calls:
        state = CallState(values, objects)
        for holder in (state, variables):
            if action == "read":
                assert holder[name] == variables[name]
            else:
                holder[name] = holder[other] if action == "alias" else []
        values, packed = state.after()
        objects |= objects_of(packed)
    state = CallState(values, objects)
    assert dict(state) == variables
    assert identities(dict(state)) == identities(variables)


def test_a_call_that_only_reads_changes_nothing_and_tables_stay_data():
    table = pd.DataFrame({"amount": [1]})
    values, objects = stored({"df": table, "all": [table, table], "n": 1})
    state = CallState(values, objects)
    assert state["df"] is state["all"][0] is state["all"][1]
    assert state.after()[0] == values
    assert {value.form for value in values.values()} == {"data"}
    assert list(state) == ["all", "df", "n"]


def test_the_links_of_a_variable_that_was_replaced_do_not_count():
    items = [1]
    values, objects = stored({"a": items, "b": items})
    other = pack("b", [2])
    assert dict(CallState({**values, "b": other.stored}, {**objects, **other.objects})) == {"a": [1], "b": [2]}


def test_an_internal_name_cannot_be_assigned():
    with pytest.raises(ValueNotJournalable, match="agentbook uses that name"):
        CallState({}, {})["__links__"] = 1


def test_forged_links_change_nothing_outside_the_value():
    color = enum.Enum("Color", "RED", module="__main__").RED
    variables = {"": ["text", color, [1], {"a": 2}]}
    links.join(variables, [(("", 0), ("", 1, "_name_")), (("", 2), ("", 3), ("", 9), ("", 2, "x"), ())])
    assert (variables[""], color.name) == (["text", color, [1], {"a": 2}], "RED")

    root = b'[]\n{"$links": [[7]], "value": []}'
    with pytest.raises(JournalError, match="is malformed"):
        unpack("x", StoredValue(sha256=digest_of(root), form="data", size=1, kind="list"), {digest_of(root): root})
