"""A typed value is read as it was meant, or refused with a spelling that works (reference/typed-values.md)."""

import json
import random
import re
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal
from uuid import UUID

import pytest
from pydantic import BaseModel, Field, TypeAdapter, ValidationError

from agentbook.base.typed_values import MistypedValue, read_value

REFUSED = object()


class Order(BaseModel):
    id: str
    cents: int
    paid: bool
    note: str | None


def grouped(number, mark, point="."):
    return f"{number:,}".translate(str.maketrans({",": mark, ".": point}))


def numbers(number):
    yield from (grouped(number, mark) for mark in ",'_ \N{NARROW NO-BREAK SPACE}")
    yield from (grouped(number, mark, ",") for mark in ("", ".", " "))
    yield from (f"{number:+}", str(number).replace("-", "\N{MINUS SIGN}"), f"{number} €", f"${number}")


def booleans(rng):
    value = rng.random() < 0.5
    words = ["true", "yes", "y", "on", "1", "ja"] if value else ["false", "no", "n", "off", "0", "nein"]
    return value, json.dumps(value), [case(word) for word in words for case in (str.lower, str.title, str.upper)]


def truths(rng):
    value = rng.choice([True, False, None])
    words = {True: ["true", "yes"], False: ["false", "no"], None: ["null", "none"]}[value]
    return value, json.dumps(value), [case(word) for word in words for case in (str.lower, str.title, str.upper)]


def whole(rng):
    value = rng.randint(-999, 999) * 10 ** rng.choice([0, 0, 1, 2, 3, 3, 6, 20])
    return value, str(value), [*numbers(value), f"{value}.00", f"{value},00"]


def amounts(rng):
    return rng.choice([whole, whole, fractions])(rng)


def fractions(rng):
    value = Decimal(rng.randint(-(10**6), 10**6)).scaleb(-rng.randint(1, 4))
    return value, f"{value:.4f}", [str(value), *numbers(value), str(value).replace("0.", ".", abs(value) < 1)]


def floats(rng):
    value, plain, spellings = amounts(rng)
    return float(value), plain, spellings


def long_decimals(rng):
    value = Decimal(f"{rng.randint(10**17, 10**20)}.{rng.randint(11, 99)}")
    return value, str(value), list(numbers(value))


def bare_numbers(rng):
    value, plain, spellings = whole(rng)
    return value, plain, [text for text in spellings[:-2] if not re.search("[€$]", text)]


def texts(rng):
    value = rng.choice(["007", "12345", "False", "no", "null", "1.000", "{a}", "[draft] b", "Zoë's", "C:\\new", "a  b"])
    return value, json.dumps(value), [value]


def words(rng):
    value = rng.choice(["007", "None", "False", "1,5", "{a}", "Zoë's", "C:\\new", "n/a", "1.2.3", "2027-03-01"])
    return value, json.dumps(value), [value, f"'{value}'", f"“{value}”"]


def optional_texts(rng):
    value = rng.choice([None, "None", "NULL", "007", "true"])
    return value, json.dumps(value), ["", "None", "NULL"] if value is None else [value]


def days(rng):
    value = date(2027, rng.randint(1, 12), rng.randint(1, 28))
    formats = ["%d/%m/%Y", "%m/%d/%Y", "%d.%m.%Y", "%d.%m.%y", "%y-%m-%d", "%Y%m%d", "%Y/%m/%d", "%d %B %Y", "%d%m%y"]
    return value, value.isoformat(), [value.strftime(each) for each in formats]


def midnights(rng):
    value, plain, spellings = days(rng)
    return datetime.combine(value, time()), plain, spellings


def instants(rng):
    value = datetime(2027, rng.randint(1, 12), rng.randint(1, 28), rng.randint(0, 23), rng.randint(0, 59), tzinfo=UTC)
    formats = ["%Y-%m-%d %H:%MZ", "%Y-%m-%d %I:%M %p UTC", "%d/%m/%Y %H:%MZ", "%Y%m%d%H%M"]
    return value, value.isoformat(), [value.strftime(each) for each in formats]


def times(rng):
    value = time(rng.randint(0, 23), rng.randint(0, 59))
    return value, f"{value:%H:%M}", [value.strftime(each) for each in ("%H%M", "%H.%M", "%I:%M %p", "%Hh%M")]


def durations(rng):
    count = rng.randint(2, 400)
    return timedelta(days=count), f"{count} days", [f"{count}d", f"P{count}D", str(count)]


def ids(rng):
    value = UUID(int=rng.getrandbits(128))
    return value, str(value), [value.hex, str(value).upper(), f"{{{value}}}"]


def choices(rng):
    value = rng.choice(["first", "no", "1", 2])
    return value, json.dumps(value), [str(value), str(value).title(), repr(value)]


def objects(rng):
    value = {"id": "007", "cents": rng.randint(1, 99) * 500, "paid": rng.random() < 0.5, "note": None}
    plain = json.dumps(value)
    cents = str(value["cents"])
    edits = [(cents, grouped(value["cents"], mark)) for mark in ".,"] + [('"', ""), ('"', "”"), ("}", ",}"), ("}", "")]
    edits.append(("}", ', "cents": 1}'))
    return value, plain, [repr(value), json.dumps(value, indent=1), *(plain.replace(*edit) for edit in edits)]


def orders(rng):
    value, plain, spellings = objects(rng)
    return Order(**value), plain, spellings


def lists(rng):
    value = [rng.randint(1, 9) * 1000 for _ in range(rng.randint(1, 3))]
    return value, json.dumps(value), [repr(tuple(value)), str(value)[1:-1], str(value).replace("000", ".000")]


TYPES = [
    (bool, booleans),
    (bool | None, truths),
    (int, whole),
    (int | None, whole),
    (float, floats),
    (Decimal, amounts),
    (Decimal, long_decimals),
    (str, texts),
    (str | None, optional_texts),
    (int | str, bare_numbers),
    (date, days),
    (date | None, days),
    (datetime, midnights),
    (datetime, instants),
    (time, times),
    (timedelta, durations),
    (UUID, ids),
    (Literal["first", "no", "1", 2], choices),
    (Order, orders),
    (list[int], lists),
    *((Any, values) for values in (truths, bare_numbers, words, objects)),
]


def received(text, adapter, schema):
    """Return what the run's code receives."""
    try:
        return adapter.validate_python(read_value(text, schema))
    except (MistypedValue, ValidationError):
        return REFUSED


@pytest.mark.rule("typed-value-is-meant-or-refused")
@pytest.mark.parametrize(("kind", "values"), TYPES, ids=lambda each: getattr(each, "__name__", str(each)))
def test_any_spelling_gives_the_intended_value_or_a_refusal(kind, values):
    adapter = TypeAdapter(kind)
    schema = adapter.json_schema()
    rng = random.Random(4)
    for _ in range(40):
        value, plain, spellings = values(rng)
        for text in (plain, f" {plain}\r\n"):
            assert received(text, adapter, schema) == value, text
        for text in spellings:
            read = received(text, adapter, schema)
            assert read is REFUSED or (read == value and isinstance(read, str) == isinstance(value, str)), text


@pytest.mark.parametrize(
    ("text", "kind", "value"),
    [
        ("yes", bool, True),
        ("True", bool, True),
        ("NO", bool | None, False),
        ("007", int, 7),
        ("12.00", int, 12),
        ("12345", str, "12345"),
        ("None", date | None, None),
        ("First", Literal["first", "second"], "first"),
        ("0.125", float, 0.125),
        ("1.125", Literal[1.125, 2.5], 1.125),  # as a choice's button sends it
        ('{"rate": 1.125}', Any, {"rate": 1.125}),
        ("Receipt 7", Any, "Receipt 7"),
        ("12.50", Decimal, "12.50"),
        ("12.50", float, 12.5),
        ("[12345678901234567.89, 1.5]", list[Decimal], ["12345678901234567.89", 1.5]),
        (r'"C:\\temp"', str, r"C:\temp"),
        ("[1,500]", list[int], [1, 500]),
    ],
)
def test_a_clear_spelling_is_accepted(text, kind, value):
    read = read_value(text, TypeAdapter(kind).json_schema())
    assert (read, type(read)) == (value, type(value))


@pytest.mark.parametrize(
    ("text", "kind", "advice"),
    [
        ("False", Any, 'Write false, or "False" for the text.'),
        ("{'id': '007'}", dict, 'Write {"id": "007"}.'),
        ("1.000", int, "Write 1000."),
        ("3,000", int, "Write 3000."),
        ("1.500", float, "Write 1500 or 1.5."),
        ("3.142", float, "Write 3142 or 3.1420."),
        ("12,50", Decimal, "Write 12.50."),
        ('"1.000"', Decimal, "Write 1000 or 1.0."),
        ('{"a": "1.250"}', dict[str, Decimal], "1.250 is ambiguous. Write 1250 or 1.25."),
        ("0", Annotated[Decimal, Field(gt=0)], "0 is less than or equal to the minimum of 0.0."),
        (r'"C:\temp\new"', str, r'written twice: "C:\\temp\\new".'),
        (r'{"path": "C:\temp"}', dict, r'written twice: "C:\\temp".'),
        (r'"data\x"', Any, r'write "data\\x".'),
        ("[1,000]", list[int], "lists as [1, 2]."),
        ("[1,500, 2,500]", list[int], "lists as [1, 2]."),
        ('{"a": 12,50}', dict, "lists as [1, 2]."),
        ('{"Paid": true}', Order, "Paid: unknown field (valid fields: id, cents, paid, note)."),
        ("1e999", float, "That number is out of range. Write another one."),
        ("03/01/2027", date, "Invalid value '03/01/2027'. Expected a date, such as 2027-03-31."),
        ('["03/01/2027"]', list[date], '0: "03/01/2027" is not a date, such as 2027-03-31.'),
        ("{" + '"\\' * 200_000, Any, "or put text in double quotes."),
        ("1" * 200_000 + "x", int, "Expected a whole number."),
        ("2" * 200_000 + "x", date, "Expected a date, such as 2027-03-31."),
        ("[" * 100_000, Any, "or put text in double quotes."),
    ],
    ids=lambda each: str(each)[:20],
)
def test_a_refusal_gives_the_right_spelling(text, kind, advice):
    with pytest.raises(MistypedValue) as refused:
        read_value(text, TypeAdapter(kind).json_schema())
    assert str(refused.value).endswith(advice)


def test_a_box_for_text_keeps_its_quotes_unless_they_tell_text_from_null():
    optional = TypeAdapter(str | None).json_schema()
    read = [read_value(text, optional, keeps_quotes=True) for text in ('"black cats"', '"null"', '""', "null")]
    assert read == ['"black cats"', "null", "", None]
    assert read_value('"null"', {"type": "string"}, keeps_quotes=True) == '"null"'


def test_an_answer_in_words_may_be_no():
    assert read_value("no", in_words=True) == "no"
