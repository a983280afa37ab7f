"""Every value either round-trips with its type, or is rejected with the path of the offending part."""

import asyncio
import inspect
import json
import re
import subprocess
import sys
import zoneinfo
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from fractions import Fraction
from ipaddress import ip_address, ip_network
from pathlib import Path, PurePosixPath, PureWindowsPath
from types import MappingProxyType, SimpleNamespace
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import aiohttp
import arrow  # installed with JupyterLab
import multidict
import pydantic
import pytest
import yarl
from dateutil import tz
from dateutil.relativedelta import relativedelta
from pydantic import AwareDatetime, BaseModel, ByteSize, HttpUrl, JsonValue, PostgresDsn, SecretStr, TypeAdapter
from pydantic_core import to_json
from support.codec_types import (
    Basket,
    Box,
    Celsius,
    Checked,
    Climate,
    Color,
    Doubling,
    Frozen,
    IntBox,
    Item,
    Level,
    Listy,
    MyDict,
    MyInt,
    MyList,
    MyStr,
    Numbers,
    OldPair,
    Pair,
    Point,
    Raising,
    Rights,
    Rounding,
    Weather,
    Word,
    spelled,
    through_the_journal,
)

from agentbook.base.codec import decode, encode, equal
from agentbook.base.codec.annotations import output_type_error, result_type_error
from agentbook.base.codec.exceptions import error_from_stored, error_to_stored
from agentbook.base.codec.scalars import MAX_DEPTH
from agentbook.base.errors import FormatVersion, JournalError, ValueNotJournalable

BERLIN = ZoneInfo("Europe/Berlin")
NATIVE = [
    None,
    True,
    0,
    -1,
    2**53 + 1,
    -(2**64),
    2**4000,
    1.0,
    -0.0,
    5e-324,
    1.7976931348623157e308,
    "",
    "a\x00b",
    "😀\u202e",
    "2024-01-01T00:00:00Z",
    [],
    {},
    [1, 1.0, True, None, "x", [[]], {"": {}}],
    {"a": [{"b": [1.5, 2.5]}], "type": "x", "a b": "ü"},
]
TAGGED = [
    float("nan"),
    float("inf"),
    -float("inf"),
    2**5000,
    -(10**5000),
    "\ud800",
    "\ud83d\ude00 apart, \\ud800 spelled",
    (),
    (1, (2.0, [3])),
    {1, 2},
    {"a", "b", "c"},
    frozenset({(1, 2), "x"}),
    b"\x00\xff",
    bytearray(b"x"),
    Decimal("1.10"),
    Decimal("-0"),
    Decimal("sNaN12"),
    Decimal("Infinity"),
    complex(-0.0, float("nan")),
    UUID(int=7),
    Path("a/b"),
    Path("a\udcff"),
    PurePosixPath("/x"),
    PureWindowsPath("c:\\x"),
    date(2024, 2, 29),
    time(1, 2, 3, 4),
    time(1, 2, tzinfo=UTC),
    timedelta(days=-1, microseconds=1),
    datetime(2024, 1, 1),
    datetime(2024, 1, 1, tzinfo=UTC),
    datetime(2024, 1, 1, 0, 0, 0, 5, tzinfo=timezone(timedelta(hours=-5, seconds=7))),
    datetime(2024, 1, 1, tzinfo=timezone(timedelta(hours=1), "CET")),
    datetime(2024, 10, 27, 2, 30, tzinfo=BERLIN, fold=0),
    datetime(2024, 10, 27, 2, 30, tzinfo=BERLIN, fold=1),
    datetime(2024, 10, 27, 2, 30, fold=1),
    Color.CRIMSON,
    Color.BLUE,
    Level.LOW,
    Word.YES,
    Rights.READ,
    Rights.READ | Rights.WRITE,
    Rights(0),
    Point(1, Point({"a": Decimal(1)})),
    Frozen((1, {2}), hidden=b"x"),
    Checked(3),
    Pair(1, Pair({2}, None)),
    OldPair(1, 2),
    Item(name="x"),
    Item(name="x", price=Decimal("1.5"), tags={"b", "a"}, link="https://example.org/a?b=1"),
    Basket(erster=Item(name="x"), rest=[Item(name="y", price=(1, 2))], note={1: "extra"}, **{"$odd": 1}),
    Doubling(n=2),
    Numbers([1, 2]),
    IntBox(content=3),
    {1: "a", "1": "b", None: "c", (1, 2): "d", Level.LOW: "e"},
    {1.5: 1, True: 2},
    {"\ud800": 1},
    {"$type": "tuple", "items": [1]},
    {"$": 1, "$$type": {"$blob": 2}, "plain": 3},
    {"a": [{"b": (1, {"c": {Decimal(1)}})}]},
    [float("nan"), 1.0, -0.0],
    [2**5000, 1],
    ["\ud800", "ok"],
]


@pytest.mark.parametrize("value", NATIVE, ids=lambda value: ascii(value)[:40])
def test_json_is_stored_unchanged(value):
    assert encode(value) is value
    assert spelled(through_the_journal(value)) == spelled(value)


@pytest.mark.rule("values-survive-unchanged")
@pytest.mark.parametrize(
    "value", TAGGED, ids=lambda value: type(value).__name__
)  # a set prints differently in each process
def test_value_and_type_round_trip(value):
    stored = encode(value)
    assert stored is not value
    assert spelled(through_the_journal(value)) == spelled(value)
    assert json.loads(json.dumps(stored, allow_nan=False)) == stored


def test_nested_values_round_trip():
    everything = {"list": TAGGED, "pair": Pair(left=TAGGED, right=Point({"deep": TAGGED}))}
    assert spelled(through_the_journal(everything)) == spelled(everything)


def test_cached_property_is_recomputed():
    value = Checked(2)
    assert value.tripled == 6
    back = through_the_journal(value)
    assert (back, back.tripled) == (value, 6)
    assert "tripled" not in encode(value)["fields"]


def test_private_model_attributes_round_trip():
    basket = Basket(erster=Item(name="x"))
    basket._seen = 4
    assert through_the_journal(basket)._seen == 4
    assert not hasattr(through_the_journal(basket), "_later")


def test_decoded_containers_are_new():
    value = {"a": [1]}
    assert decode(value) == value
    assert decode(value)["a"] is not value["a"]


def test_set_serialization_is_deterministic():
    script = "from agentbook.base.codec import encode; print(encode({'a', 'b', 'c', ('d', 1), 5}))"
    forms = {
        subprocess.run(
            [sys.executable, "-c", script], env={"PYTHONHASHSEED": seed}, capture_output=True, text=True, check=True
        ).stdout
        for seed in "123"
    }
    assert len(forms) == 1


def test_long_string_round_trips():
    text = "a\x00😀\u202e" * 700_000
    assert through_the_journal({"output": text}) == {"output": text}


class Bad:
    def __repr__(self):
        raise RuntimeError("no repr")


class LoudZone(tzinfo):
    def utcoffset(self, when):
        return timedelta(0)


def in_function():
    class Local(BaseModel):
        x: int = 1

    return Local()


def redefined():
    fields = {"__module__": __name__, "__qualname__": "Fresh", "__annotations__": {"x": int}, "x": 1}
    old = type("Fresh", (BaseModel,), dict(fields))
    globals()["Fresh"] = type("Fresh", (BaseModel,), fields | {"__annotations__": {"x": float}})
    return old()


def with_attribute(value, name="note"):
    object.__setattr__(value, name, 1)
    return value


def cyclic():
    items = [{"a": []}]
    items[0]["a"].append(items)
    return items


def nested(levels, make):
    value = 1
    for _ in range(levels):
        value = make(value)
    return value


async def never_awaited(): ...


def coroutine():
    made = never_awaited()
    made.close()
    return made


REFUSED = [
    (lambda: {"items": [0, 0, 0, {"when": LoudZone()}]}, "result.items[3].when", "LoudZone"),
    (lambda: defaultdict(lambda: 1), "result", "pass dict(value)"),
    (lambda: {"a": Point(1, Pair(left=[Bad()]))}, "result.a.y.left[0]", "Bad"),
    (lambda: {"two words": Bad(), 3: 1}, "result['two words']", "Bad"),
    (lambda: {3: Bad()}, "result[3]", "Bad"),
    (lambda: {Bad(): 1}, "result.keys()", "Bad"),
    (lambda: [{1, Bad()}], "result[0]{…}", "Bad"),
    (lambda: MyDict(a=1), "result", "pass dict(value)"),
    (lambda: [MyList()], "result[0]", "plain list"),
    (lambda: {"a": MyInt(3)}, "result.a", "plain int"),
    (lambda: {"a": MyStr("x")}, "result.a", "plain str"),
    (lambda: {MyStr("x"): 1}, "result.keys()", "plain str"),
    (lambda: Listy(3), "result", "derives from a built-in class"),
    (lambda: with_attribute(Point(1)), "result", "fields: note"),
    (lambda: with_attribute(OldPair(1, 2)) if hasattr(OldPair(1, 2), "__dict__") else Bad(), "result", ""),
    (lambda: Item.model_construct(name="x").model_copy(update={"odd": 1}), "result", "fields: odd"),
    (lambda: Basket.model_construct(rest=[]), "result", "constructed without first"),
    (lambda: Item(name="x", price=[Bad()]), "result.price[0]", "Bad"),
    (lambda: Climate(now=Celsius(3)), "result.now", "Celsius"),
    (lambda: in_function(), "result", "defined inside a function"),
    (lambda: redefined(), "result", "was redefined"),
    (lambda: Box[int](content=1), "result", "Box[int]"),
    (lambda: SecretStr("x"), "result", "SecretStr"),
    (lambda: cyclic(), "result[0].a[0]", "contains itself"),
    (lambda: nested(200, lambda value: [value]), "result[0][0]", f"nested deeper than {MAX_DEPTH}"),
    (lambda: nested(100, lambda value: {"a": (value,)}), "result.a", f"nested deeper than {MAX_DEPTH}"),
    (lambda: coroutine(), "result", "never awaited"),
    (lambda: (n for n in range(3)), "result", "can be read only once"),
    (lambda: iter([1]), "result", "can be read only once"),
    (lambda: len, "result", "len is code"),
    (lambda: Point, "result", "Point is code"),
    (lambda: ValueError("x"), "result", "is an exception"),
    (lambda: object(), "result", "object"),
]


@pytest.mark.parametrize(("make", "path", "reason"), REFUSED, ids=[f"{path}-{reason}" for _, path, reason in REFUSED])
def test_error_reports_the_path(make, path, reason):
    with pytest.raises(ValueNotJournalable) as caught:
        encode(make(), "result")
    assert caught.value.path.startswith(path)
    assert reason in caught.value.reason
    assert len(str(caught.value)) < 300


def test_encoded_value_stays_within_the_parser_depth_limit():
    deepest = nested(MAX_DEPTH, lambda value: [value])
    assert through_the_journal(deepest) == deepest
    for make in (lambda value: (value,), lambda value: {1: value}, Point, lambda value: Item(name="", price=value)):
        levels = 1
        while levels < MAX_DEPTH:
            try:
                encode(nested(levels, make))
            except ValueNotJournalable:
                break
            levels += 1
        assert levels >= MAX_DEPTH // 4
        deepest = nested(levels - 1, make)
        assert repr(through_the_journal(deepest)) == repr(deepest)


def test_shared_reference_is_not_a_cycle():
    shared = [{1}]
    assert through_the_journal([shared, shared, (shared,)]) == [shared, shared, (shared,)]


def test_serializer_exception_is_the_cause():
    with pytest.raises(ValueNotJournalable, match=r"result\[0\] .*LookupError|result\[0\].*serialiser down") as caught:
        encode([Raising()], "result")
    assert "serialiser down" in str(caught.value)
    assert "serialiser down" in str(caught.value.__cause__)


def test_property_exception_is_the_cause():
    value = Point(1)
    del value.x
    with pytest.raises(ValueNotJournalable, match="AttributeError") as caught:
        encode(value, "result")
    assert isinstance(caught.value.__cause__, AttributeError)


def test_display_serializer_does_not_change_the_value():
    assert through_the_journal(Rounding(x=1.25)).x == 1.25


def test_custom_serializer_handles_unsupported_fields():
    assert through_the_journal([Weather(now=Celsius(3))]) == [Weather(now=Celsius(3))]


@pytest.mark.parametrize(
    ("stored", "text"),
    [
        ({"$type": "pydantic", "class": "not_imported_here:Item", "fields": {}}, "`import not_imported_here` first"),
        ({"$type": "enum", "class": "__main__:Hue", "name": "x"}, r"run the cell \(or script\) that defines Hue"),
        ({"$type": "dataclass", "class": "support.codec_types:Gone", "fields": {}}, "no longer defines Gone"),
        (
            {"$type": "dataclass", "class": "support.codec_types:Item", "fields": {}},
            "different kind of class",
        ),
        ({"$type": "pydantic", "class": "subprocess:Popen", "fields": {"args": "true"}}, "different kind of class"),
        ({"$type": "dataclass", "class": "os:system", "fields": {}}, "different kind of class"),
        (
            {"$type": "enum", "class": "support.codec_types:Color", "name": "GREEN"},
            "Color.GREEN",
        ),
        (
            {"$type": "dataclass", "class": "support.codec_types:Point", "fields": {"y": 1}},
            "new field x",
        ),
        (
            {"$type": "dataclass", "class": "support.codec_types:Point", "fields": {"x": 1, "z": 1}},
            "field z was removed",
        ),
        ({"$type": "pydantic", "class": "support.codec_types:Item", "fields": {}}, "new field name"),
        (
            {"$type": "namedtuple", "class": "support.codec_types:Pair", "fields": {"left": 1, "up": 2}},
            "field up was removed",
        ),
        ({"$type": "datetime", "value": "2024-01-01T00:00:00", "zone": "Mars/Olympus"}, "install tzdata"),
        ({"$type": "datetime", "value": "yesterday"}, "stored datetime cannot be read"),
        ({"$type": "tuple"}, "stored tuple cannot be read"),
    ],
)
def test_decode_error_includes_advice(stored, text):
    with pytest.raises(JournalError, match=text):
        decode([stored])


def test_unknown_type_tag_raises_format_version():
    with pytest.raises(FormatVersion, match="'hologram'"):
        decode({"$type": "hologram"})


def test_decoding_never_imports_a_stored_module_name():
    module = "wave"
    sys.modules.pop(module, None)
    with pytest.raises(JournalError, match="`import wave` first"):
        decode({"$type": "dataclass", "class": f"{module}:Wave_read", "fields": {}})
    assert module not in sys.modules


def test_added_field_gets_its_default():
    stored = encode(Point(1, 2))
    del stored["fields"]["y"]
    assert decode(stored) == Point(1, 0)
    stored = encode(Item(name="x", tags={"a"}))
    del stored["fields"]["tags"]
    assert decode(stored) == Item(name="x")
    assert decode(stored).model_fields_set == {"name"}


@pytest.mark.parametrize(
    ("value", "expected", "back"),
    [
        ([1, 2], tuple[int, ...], (1, 2)),
        ({"name": "x"}, Item, Item(name="x")),
        (Item(name="x"), Item, Item(name="x")),
        ("2024-01-01", date, date(2024, 1, 1)),
        (Path("a"), Path, Path("a")),
        (None, int | None, None),
        (3, Annotated[int, [1]], 3),
        ({"name": "x"}, Annotated[Item, []], Item(name="x")),
    ],
)
def test_decode_validates_against_the_annotation(value, expected, back):
    assert spelled(decode(encode(value), expected)) == spelled(back)


def test_decode_rejects_a_value_of_the_wrong_type():
    with pytest.raises(JournalError, match="expected type"):
        decode("many", int)
    with pytest.raises(JournalError, match="expected type"):
        decode("many", asyncio.Queue)


def test_lossy_custom_serializer_is_not_used():
    value = Weather(now=Celsius(3), note=Level.LOW)
    with pytest.raises(ValueNotJournalable, match=r"result\.now .*Celsius"):
        encode(value, "result")
    with pytest.raises(ValueNotJournalable, match=r"result\.now .*Celsius"):
        encode(Weather.model_construct(now=Celsius(3), note="x", hour=-1), "result")


def test_recursion_error_becomes_value_not_journalable():
    def deeper(levels):
        return deeper(levels - 1) if levels else encode(nested(40, Point), "result")

    with pytest.raises(ValueNotJournalable, match=r"result .*Python stack"):
        deeper(sys.getrecursionlimit() - len(inspect.stack()) - 60)


def test_zone_without_a_name_keeps_its_offset():
    with (Path(zoneinfo.TZPATH[0]) / "Europe/Berlin").open("rb") as file:
        zone = ZoneInfo.from_file(file)
    assert through_the_journal(datetime(2024, 1, 1, tzinfo=zone)).isoformat() == "2024-01-01T00:00:00+01:00"


@pytest.mark.parametrize("fold", [0, 1])
@pytest.mark.parametrize(
    "zone",
    [
        TypeAdapter(datetime).validate_python("2024-01-01T00:00+05:30").tzinfo, tz.UTC, tz.tzoffset("x", -60),
        tz.tzlocal(), tz.gettz("Europe/Berlin"), tz.tzstr("CET-1CEST,M3.5.0,M10.5.0/3"), LoudZone(),
    ],
    ids=lambda zone: type(zone).__name__,
)  # fmt: skip
def test_third_party_zone_keeps_wall_time_and_instant(zone, fold):
    value = datetime(2024, 10, 27, 2, 30, tzinfo=zone, fold=fold)
    back = through_the_journal(value)
    assert back.isoformat() == value.isoformat()
    assert encode(back) == encode(value)


def test_named_zone_of_another_library_keeps_its_rules():
    assert through_the_journal(datetime(2024, 1, 1, tzinfo=tz.gettz("Europe/Berlin"))).tzinfo == BERLIN


@pytest.mark.parametrize(
    "value",
    [
        Counter("aab"), Counter([1, 1]), OrderedDict(b=1, a=(2,)), defaultdict(list, a=[1]), deque([1], 3),
        MappingProxyType({"a": 1}), SimpleNamespace(a={1}), Fraction(1, 3), ip_address("::1"), ip_network("10.0.0.0/8"),
        re.compile("a+"), BERLIN, UTC, ByteSize(5), PostgresDsn("postgres://a,b/c"),
        range(1, 9, 2), arrow.get("2024-01-01T10:00+01:00"), relativedelta(months=1, hour=0),
    ],
    ids=lambda value: type(value).__name__,
)  # fmt: skip
def test_standard_collections_and_pydantic_types_round_trip(value):
    back = through_the_journal(value)
    assert (back, type(back), repr(back)) == (value, type(value), repr(value))


@dataclass
class Login:
    password: SecretStr


class Visit(BaseModel):
    login: Login | None = None


class Row(TypedDict):
    when: AwareDatetime


@pytest.mark.parametrize("annotation", [Bad, Bad | None, list[Login], Iterator[int], Box[str], MyDict])
def test_unserializable_annotation_is_detected(annotation):
    assert result_type_error(annotation)
    assert output_type_error(annotation)


@pytest.mark.parametrize("annotation", [Visit, Iterable[int], Bad | str])
def test_optional_unserializable_part_is_allowed_in_results_but_not_outputs(annotation):
    assert not result_type_error(annotation)
    assert output_type_error(annotation)


def test_possibly_serializable_annotation_is_accepted():
    kinds = [Any, object, None, Row, Path, Basket, Weather, Pair, HttpUrl, JsonValue, Literal["a"], Annotated[int, []]]
    for annotation in [*kinds, Mapping[str, Sequence[Color]], tuple[int, ...], Counter[str], BaseModel]:
        assert result_type_error(annotation) == output_type_error(annotation) == ""


@pytest.fixture(params=["dataclass", "pydantic", "pydantic dataclass", "named tuple"])
def edited(request, monkeypatch):
    """Redefine the class `Edited` with a field of this type."""

    def define(hint):
        if request.param == "pydantic":
            made = pydantic.create_model("Edited", field=(hint, ...))
        else:
            made = (NamedTuple if request.param == "named tuple" else make_dataclass)("Edited", [("field", hint)])
        if request.param == "pydantic dataclass":
            made = pydantic.dataclasses.dataclass(made)
        made.__module__ = __name__
        monkeypatch.setitem(globals(), "Edited", made)
        return made

    return define


@pytest.mark.parametrize(
    ("before", "value", "now"),
    [
        (int, 5, str), (str, "5", int), (float, 9.5, Decimal), (Decimal, Decimal(9), float), (int, 1, bool),
        (str, "2026-01-01", date), (str, "red", Color), (int | None, None, int), (str, "a", list[str]),
        (list[int], [1], list[str]), (dict[str, list[int]], {"a": [1]}, dict[str, set[int]]), (dict, {"x": 1}, Point),
        (Point, Point(1), Item), (tuple, (1, 2), Pair), (Literal["a", "b"], "b", Literal["a"]), ("int", 5, "str"),
        (int, -1, Annotated[int, pydantic.Field(gt=0)]), (list[dict], [{"name": "a"}], list[Item]),
        (list[Decimal], [Decimal(9)], list[float]),
    ],
)  # fmt: skip
def test_incompatible_field_type_change_is_rejected(edited, before, value, now):
    stored = encode({"nested": [edited(before)(field=value)]})
    edited(now)
    with pytest.raises(JournalError, match="field field no longer accepts"):
        decode(stored)


@pytest.mark.parametrize(
    ("before", "value", "now"),
    [(int, 5, float), (int, 5, int | None), (list[int], [1], Sequence[int]), (Point, Point(1), Point | Item)],
)
def test_compatible_field_type_change_keeps_the_value(edited, before, value, now):
    stored = encode(edited(before)(field=value))
    edited(now)
    assert decode(stored).field == value
    assert equal(encode(stored), encode(encode(decode(stored))))


def test_field_is_not_validated_if_its_type_is_unchanged_or_unrecorded():
    stored = encode(Point("one"))
    assert decode(stored).x == "one"
    del stored["types"]
    assert decode(stored).x == "one"
    assert equal(stored, encode(Point("one")))


def test_an_error_keeps_a_message_that_depends_on_its_request_but_not_the_credentials():
    url = yarl.URL("http://bank/pay")
    request = aiohttp.RequestInfo(url, "POST", multidict.CIMultiDict(Authorization="Bearer hunter2"), url)
    original = error = aiohttp.ClientResponseError(request, (), status=402, message="No funds")
    for _ in ("inner step", "outer step"):
        stored = error_to_stored(error)
        assert "hunter2" not in str(stored)
        error = error_from_stored(stored)
        assert isinstance(error, aiohttp.ClientResponseError)
        assert (str(error), error.status) == (str(original), 402)


def test_an_error_keeps_the_errors_inside_it_but_not_their_credentials():
    inner = KeyError("seat", object())
    inner.headers = {"Authorization": "Bearer hunter22", "Retry-After": "7"}
    outer = ValueError("failed", [inner])
    outer.orig = outer.__cause__ = inner
    outer.attempts = {"first": (Point(inner), ExceptionGroup("both", [OSError(inner)]))}
    group = inner.circle = ExceptionGroup("all", [outer])
    for _ in ("inner step", "outer step"):
        stored = error_to_stored(group)
        assert "hunter22" not in str(stored)
        group = error_from_stored(stored)
        [error] = group.exceptions
        assert isinstance(error.orig, KeyError)
        point, both = error.attempts["first"]
        assert error.orig is error.__cause__ is error.args[1][0] is point.x is both.exceptions[0].args[0]
        assert (str(error), error.orig.headers["Retry-After"]) == (str(outer), "7")


def test_a_cause_that_was_stored_in_place_is_restored():
    stored = error_to_stored(ValueError()) | {"cause": error_to_stored(KeyError("seat"))}
    assert repr(error_from_stored(stored).__cause__) == "KeyError('seat')"


def test_references_between_stored_errors_cannot_expand_without_limit():
    stored = error_to_stored(ValueError())
    nested = [stored | {"state": {"both": [{"$type": "nested_error", "index": n}] * 2}} for n in range(40)]
    with pytest.raises(JournalError, match="too often"):
        error_from_stored(stored | {"nested": [stored, *nested]})


def test_extension_exception_round_trips():
    with pytest.raises(ValueError, match="Unable to serialize") as raised:
        to_json(object())
    again = error_from_stored(error_to_stored(raised.value))
    assert (type(again), str(again)) == (raised.type, str(raised.value))


def test_an_error_whose_class_is_not_importable_keeps_its_nearest_importable_classes():
    generated = type("Throttled", (ConnectionError, ValueError), {"__module__": "json"})
    stored = error_to_stored(generated("slow down"))
    assert type(error_from_stored(stored)) is generated
    generated.__qualname__ = "AsInAnotherProcess"
    for _ in ("inner step", "outer step"):
        error = error_from_stored(stored)
        assert isinstance(error, ConnectionError)
        assert isinstance(error, ValueError)
        assert repr(error) == "Throttled('slow down')"
        stored = error_to_stored(error)


def test_an_error_is_not_restored_as_another_class_that_has_its_name():
    renamed = type("KeyError", (KeyError, ArithmeticError), {"__module__": "builtins"})
    assert type(error_from_stored(error_to_stored(renamed("x")))) is renamed


@dataclass
class Found[T]:
    value: T


def test_a_generic_dataclass_is_stored_without_its_type_arguments():
    assert decode(encode(Found[int](1))) == Found(1)
