"""A value from a file runs no code of the class that it names."""

import dataclasses
import enum
import sys
from fractions import Fraction
from typing import Annotated, NamedTuple

import pytest
from pydantic import AfterValidator, AnyUrl, BaseModel, Field, ImportString, PrivateAttr, field_serializer
from pydantic_core import core_schema

from agentbook.base import codec
from agentbook.base.errors import JournalError

calls = []


def called(value=1):
    calls.append(value)
    return value


class Checked(BaseModel):
    number: Annotated[int, AfterValidator(called)]

    @field_serializer("number")
    def _dump(self, number):
        return number


class Nested(BaseModel):
    numbers: list[Annotated[int, AfterValidator(called)]] = []


class Defaulted(BaseModel):
    number: int = Field(default_factory=called)


class Created(BaseModel):
    def __new__(cls):
        return called(object.__new__(cls))


class Parsed(str):
    __slots__ = ()

    @classmethod
    def __get_pydantic_core_schema__(cls, *_):
        return core_schema.no_info_plain_validator_function(called)


class Bits(enum.Flag):
    A = 1

    @classmethod
    def _missing_(cls, value):
        return called(cls.A)


@dataclasses.dataclass(frozen=True)
class Key:
    def __hash__(self):
        return called()


@dataclasses.dataclass
class Temporary:
    def __del__(self):
        called()


@dataclasses.dataclass
class Setter:
    path: str = property(None, lambda _, value: called(value))


class Plugin(BaseModel):
    module: ImportString

    @field_serializer("module")
    def _dump(self, module):
        return module.__name__


def stored(tag, cls, **parts):
    return {"$type": tag, "class": f"{__name__}:{cls.__name__}", **parts}


HOSTILE = {
    "dumped": stored("pydantic", Checked, dumped={"number": 1}),
    "changed type": stored("pydantic", Nested, fields={"numbers": [1]}, types="0000"),
    "extra": stored("pydantic", Nested, fields={}, extra={"numbers": [1]}, types=""),
    "factory": stored("pydantic", Defaulted, fields={}),
    "new": stored("pydantic", Created, fields={}),
    "validated": stored("validated", Parsed, value="x"),
    "url": stored("url", Parsed, value="x"),
    "flag": stored("flag", Bits, value=8),
    "hash": {"$type": "set", "items": [stored("dataclass", Key, fields={})]},
    "del": stored("dataclass", Temporary, fields={}),
    "setter": stored("dataclass", Setter, fields={"path": "x"}),
}


@pytest.mark.parametrize("value", HOSTILE.values(), ids=HOSTILE)
def test_only_a_trusted_value_runs_code_of_its_class(value):
    calls.clear()
    with codec.untrusted():
        codec.shown(value)
    assert not calls
    codec.decode(value)
    assert calls


@pytest.mark.parametrize(
    "value",
    [
        stored("pydantic", Plugin, dumped={"module": "this"}),
        stored("pydantic", Plugin, fields={"module": "this"}, types="0000"),
        stored("validated", Plugin, value={"module": "this"}),
    ],
)
def test_not_even_a_trusted_value_imports(value):
    with pytest.raises(JournalError):
        codec.decode(value)
    assert "this" not in sys.modules


class Pair(NamedTuple):
    left: int


@dataclasses.dataclass(frozen=True, slots=True, order=True)
class Point:
    x: int


class Order(BaseModel, frozen=True):
    checked: Checked
    tags: list[str] = Field(default_factory=list)
    _notes: dict = PrivateAttr(default_factory=dict)


def test_ordinary_objects_are_restored_from_an_untrusted_file():
    value = [Order(checked=Checked(number=1)), {Point(1)}, Pair(1), Bits.A, Fraction(1, 3), AnyUrl("https://a.example")]
    with codec.untrusted():
        restored = codec.decode(codec.encode(value))
    assert restored == value
    assert list(map(type, restored)) == list(map(type, value))
