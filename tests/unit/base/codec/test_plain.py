"""`plain` strips type information from serialized values."""

from dataclasses import dataclass
from datetime import date
from enum import Enum

import pytest
from pydantic import BaseModel

from agentbook.base import codec


class Colour(Enum):
    RED = "red"


class Order(BaseModel):
    since: date
    colour: Colour = Colour.RED


@dataclass
class Place:
    city: str


@pytest.mark.parametrize(
    ("value", "read"),
    [
        ({"$ref": 1, "n": [1.5, None, True]}, {"$ref": 1, "n": [1.5, None, True]}),
        (Order(since=date(2026, 1, 2)), {"since": "2026-01-02", "colour": "RED"}),
        ((Place("Bonn"), {"b", "a"}), [{"city": "Bonn"}, ["a", "b"]]),
    ],
)
def test_plain_strips_type_information(value, read):
    assert codec.plain(codec.encode(value)) == read
