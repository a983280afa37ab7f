"""The one reader of values that a user types: in a card, the page, a magic, a prompt or a command.

The result is the value that the user has meant, or a refusal that shows how to write it (reference/typed-values.md).
"""

from __future__ import annotations

import ast
import json
import math
import re
import warnings
from collections.abc import Sequence
from decimal import Decimal
from typing import Never

from pydantic import JsonValue

from agentbook.base.codec import schemas
from agentbook.base.codec.unlisted_fields import describe_unlisted, unlisted_fields
from agentbook.base.errors import UsageError

TEXT: JsonValue = {"type": "string"}

_BOOLEANS = {"true": True, "yes": True, "y": True, "false": False, "no": False, "n": False}
_NULLS = ("null", "none")
_QUOTES = "\"'“”„‘’‚«»"
_PLAIN_NUMBER = re.compile(r"[+-]?(\d++\.?\d*|\.\d+)([eE][+-]?\d{1,3})?", re.ASCII)
_THOUSAND_OR_FRACTION = re.compile(r"[+-]?[1-9]\d{0,2}[.,]\d{3}", re.ASCII)
_GROUPED = re.compile(r"([+-]?[1-9]\d{0,2}(?P<mark>[.,'’_\s])\d{2,3}(?:(?P=mark)\d{2,3})*)(?<=\d{3})(?:[.,](\d+))?")
_DECIMAL_COMMA = re.compile(r"[+-]?\d+,\d+")
_STRING = re.compile(r'"(?:\\.|[^"\\])*+"?', re.DOTALL)
_WINDOWS_PATH = re.compile(r'"[A-Za-z]:\\[^\\"].*', re.DOTALL)
_LONGEST_HINT = 200


class MistypedValue(UsageError):
    """A typed value is ambiguous, or not of the expected type. Nothing was recorded."""


class _Unclear(Exception):
    """Its argument says how to write the value. Without one, the expected type says so."""


class _Written(float):
    """A fraction with its spelling, which has the digits that a `Decimal` keeps."""

    spelling = ""


def read_value(
    text: str, schema: JsonValue = None, *, name: str = "value", keeps_quotes: bool = False, in_words: bool = False
) -> JsonValue:
    """Return the value that `text` stands for. Raises `MistypedValue`.

    Args:
        schema: the JSON Schema of the value. Without one, the text is JSON, or else a string.
        name: what the error calls the value.
        keeps_quotes: the user types into a box for text, in which double quotes belong to that text.
        in_words: without a schema, yes and no are text. Otherwise they are refused, because "no" is truthy.
    """
    reader = _Reader(schema, keeps_quotes=keeps_quotes, in_words=in_words)
    try:
        value = reader.read(text)
        _check(value, schema)
        return _with_exact_digits(value, schema, schema)
    except _Unclear as unclear:
        advice = str(unclear) or f"Expected {schemas.described(schema)}."
    except RecursionError:
        advice = "It is nested too deeply."
    raise MistypedValue(f"Invalid {name} {text!r:.80}. {advice}")


def _check(value: JsonValue, schema: JsonValue) -> None:
    if not schema:
        return
    unlisted = unlisted_fields(value, schema)  # a type would ignore a misspelled field, and use its default
    if unlisted:
        raise _Unclear(f"{describe_unlisted(unlisted)}.")
    fault = schemas.answer_error(value, schema)
    if re.match(f"{re.escape(_json(value)[:60])}.* is not (of type|one of|a (?!multiple))", fault):
        raise _Unclear
    if fault:
        raise _Unclear(f"{fault}.")


def _with_exact_digits(value: JsonValue, schema: JsonValue, root: JsonValue) -> JsonValue:
    """Pass a fraction to a `Decimal` as a string, if a float would change its digits."""
    if isinstance(value, dict):
        parts = {key: schemas.of_member(schema, value, key, root) for key in value}
        return {key: _with_exact_digits(member, parts[key], root) for key, member in value.items()}
    if isinstance(value, list):
        members = enumerate(value)
        return [_with_exact_digits(each, schemas.of_member(schema, value, at, root), root) for at, each in members]
    is_decimal = schema is not None and _may_be_decimal(schemas.alternatives(schema, root))
    if isinstance(value, _Written):
        return value.spelling if is_decimal and value.spelling != repr(value) else float(value)
    if is_decimal and isinstance(value, str) and _THOUSAND_OR_FRACTION.fullmatch(value.strip()):
        raise _ambiguous(value.strip())
    return value


def _may_be_decimal(options: Sequence[schemas.Schema]) -> bool:
    """Return whether a type is a number or a string, which is all that the schema of a `Decimal` says."""
    return all(options) and schemas.takes_text(options) and "number" in schemas.kinds_of(options)


def read_limit(text: str, name: str, *, is_count: bool = False) -> float:
    """Read a number, or ``inf`` for no limit. Raises `MistypedValue`."""
    if text.strip().lower() in ("inf", "infinity", "math.inf"):
        return math.inf
    return float(str(read_value(text, {"type": "integer" if is_count else "number"}, name=name)))


class _Reader:
    def __init__(self, schema: JsonValue, *, keeps_quotes: bool, in_words: bool) -> None:
        options = schemas.alternatives(schema)
        self._is_typed = all(options)
        self._kinds = schemas.kinds_of(options)
        self._choices = [choice for option in options for choice in schemas.choices_of(option)]
        self._takes_text = schemas.takes_text(options)
        self._may_be_decimal = _may_be_decimal(options)
        self._keeps_quotes = keeps_quotes and self._takes_text
        self._in_words = in_words and not self._is_typed

    def read(self, text: str) -> JsonValue:
        word = text.strip()
        if self._keeps_quotes and self._kinds == {"string"}:
            return text
        if not word and self._is_typed and "null" in self._kinds:
            return None
        for choice in self._choices:
            if word == json.dumps(choice):
                return choice
        if word.startswith('"'):
            return self._quoted(text, word)
        if word in self._choices:
            return word
        if self._takes_text:
            return self._text_or_other(text, word)
        return self._without_text(word)

    def _quoted(self, text: str, word: str) -> JsonValue:
        is_quoted = len(word) > 1 and word.endswith('"') and '"' not in word[1:-1]
        if not self._keeps_quotes:
            _refuse_windows_paths(word)
        try:
            inner: str = json.loads(word, strict=False)
        except ValueError:
            if self._is_typed and self._takes_text and (self._keeps_quotes or not is_quoted):
                return text
            if not self._takes_text:
                raise _Unclear from None
            meant = word[1:-1] if is_quoted else word
            raise _Unclear(_as_text(meant)) from None
        if self._keeps_quotes and inner and self._is_plain_text(inner):
            return text
        return inner

    def _is_plain_text(self, text: str) -> bool:
        try:
            return self._text_or_other(text, text.strip()) == text
        except _Unclear:
            return False

    def _text_or_other(self, text: str, word: str) -> JsonValue:
        """Read a value that may be text. Any other value must then be JSON, and a near miss could be either."""
        or_text = f", or {_json(word)} for the text" if len(word) <= _LONGEST_HINT else ", or put text in double quotes"
        lower = word.lower()
        if "null" in self._kinds and lower in _NULLS:
            if word != "null":
                raise _Unclear(f"Write null{or_text}.")
            return None
        is_word = lower in ("y", "n") or (self._in_words and lower in ("yes", "no"))
        if "boolean" in self._kinds and lower in _BOOLEANS and not is_word:
            if word not in ("true", "false"):
                raise _Unclear(f"Write {_json(_BOOLEANS[lower])}{or_text}.")
            return _BOOLEANS[lower]
        if self._kinds & {"integer", "number"}:
            number = self._number_or_text(word, "" if self._may_be_decimal else or_text)
            if number is not None:
                return number
        if self._opens_container(word):
            return _container(word, or_text)
        if not self._is_typed and word.startswith(tuple(_QUOTES)) and word.endswith(tuple(_QUOTES)):
            raise _Unclear(f"Write {_json(word[1:-1]):.200}: only straight double quotes mark text.")
        return text

    def _number_or_text(self, word: str, or_text: str) -> JsonValue:
        """Return a number, or None if the word is text."""
        if word.lower().lstrip("+-") in ("nan", "inf", "infinity"):
            raise _Unclear(f"Write a finite number{or_text}.")
        if re.fullmatch(r"0\d+", word):  # an id or a postcode
            return None
        spellings = _number_spellings(word)
        if not spellings:
            return None
        if spellings != [word]:
            raise _Unclear(f"Write {' or '.join(spellings)}{or_text}.")
        number = _number(word, or_text)
        return number if isinstance(number, int) or "number" in self._kinds else word

    def _without_text(self, word: str) -> JsonValue:
        """Read a value that cannot be free text, so that other spellings than JSON's are clear."""
        lower = word.lower()
        named = [choice for choice in self._choices if isinstance(choice, str) and choice.lower() == lower]
        if len(named) == 1:
            return named[0]
        if "null" in self._kinds and lower in _NULLS:
            return None
        if "boolean" in self._kinds and lower in _BOOLEANS:
            return _BOOLEANS[lower]
        spellings = _number_spellings(word) if self._kinds & {"integer", "number"} else []
        if len(spellings) == 1 and "," not in word and _PLAIN_NUMBER.fullmatch(_with_hyphen(word)):
            return self._whole_if_expected(spellings[0])
        if "number" not in self._kinds:
            spellings = [spelling for spelling in spellings if "." not in spelling]
        if spellings:
            raise _Unclear(f"Write {' or '.join(spellings)}.")
        if self._opens_container(word):
            return _container(word, "")
        if "string" in self._kinds:
            return word
        raise _Unclear

    def _whole_if_expected(self, spelling: str) -> JsonValue:
        number = _number(spelling, "")
        if "number" in self._kinds or isinstance(number, int):
            return number
        exact = Decimal(spelling)
        if exact != exact.to_integral_value():
            raise _Unclear
        return int(exact)

    def _opens_container(self, word: str) -> bool:
        is_list = word.startswith("[") or (word.startswith("(") and isinstance(_from_python(word), tuple))
        return ("object" in self._kinds and word.startswith("{")) or ("array" in self._kinds and is_list)


def _with_hyphen(word: str) -> str:
    return word.replace("\N{MINUS SIGN}", "-").replace("\N{EN DASH}", "-")


def _number_spellings(word: str) -> list[str]:
    """Return the JSON of each number that a word may stand for."""
    signed = _with_hyphen(word).removeprefix("+")
    if _THOUSAND_OR_FRACTION.fullmatch(signed):
        fraction = signed.replace(",", ".")
        # A fourth decimal makes the fraction unambiguous.
        shorter = fraction.rstrip("0") if fraction.endswith("0") else f"{fraction}0"
        return [re.sub("[.,]", "", signed), f"{shorter}0" if shorter.endswith(".") else shorter]
    if _PLAIN_NUMBER.fullmatch(signed) and not signed.startswith("+"):
        padded = re.sub(r"(?<![\d.eE+])(?<![eE]-)0*(?=[\d.])", "0", signed, count=1)
        return [re.sub(r"\.(?!\d)", "", re.sub(r"^(-?)0(?=\d)", r"\1", padded))]
    grouped = _GROUPED.fullmatch(signed)
    if grouped:
        whole = grouped[1].replace(grouped["mark"], "")
        return [f"{whole}.{grouped[3]}" if grouped[3] else whole]
    if _DECIMAL_COMMA.fullmatch(signed):
        return [signed.replace(",", ".")]
    return []


def _number(spelling: str, or_text: str) -> int | float:
    try:
        return json.loads(spelling, parse_float=_finite)
    except ValueError:
        raise _Unclear(f"That number is out of range. Write another one{or_text}.") from None


def _container(word: str, or_text: str) -> JsonValue:
    _refuse_windows_paths(word)
    structure = _STRING.sub('""', word)
    separators = _Unclear(f"A comma splits a number. Write numbers as 1000 or 12.5, and lists as [1, 2]{or_text}.")
    if re.search(r"\d,\d{3}(?!\d)", structure) and re.search(r"\d, ", structure):
        raise separators
    try:
        return json.loads(
            word, strict=False, parse_float=_inner_fraction, parse_constant=_not_json, object_pairs_hook=_unique
        )
    except (ValueError, RecursionError) as error:
        if isinstance(error, json.JSONDecodeError) and re.search(r"\d,\d", word[max(error.pos - 3, 0) : error.pos + 1]):
            raise separators from None
        raise _Unclear(f"It is not valid JSON: {error}. Write {_repaired(word)}{or_text}.") from None


def _refuse_windows_paths(word: str) -> None:
    """Refuse a string such as ``"C:\\temp"`` with single backslashes, which JSON would read as a tab."""
    for string in _STRING.findall(word):
        if _WINDOWS_PATH.match(string):
            raise _Unclear(f"In double quotes, a backslash is written twice: {_json(string[1:-1]):.200}.")


def _repaired(word: str) -> str:
    """Return the JSON for a Python literal, or else an example."""
    literal = _from_python(re.sub("[“”„]", '"', word))
    if isinstance(literal, dict | list | tuple):
        try:
            return json.dumps(literal, ensure_ascii=False, allow_nan=False)
        except (TypeError, ValueError):
            pass  # JSON has no such value, so the example must do
    return 'an object as {"id": "007", "paid": true}' if word.startswith("{") else 'a list as ["a", 1]'


def _from_python(word: str) -> object:
    """Return the value of a short Python literal, or None."""
    if len(word) > _LONGEST_HINT:
        return None
    try:
        with warnings.catch_warnings(action="ignore", category=SyntaxWarning):
            return ast.literal_eval(word)
    except (ValueError, SyntaxError, TypeError):
        return None


def _finite(spelling: str) -> float:
    number = _Written(spelling)
    number.spelling = spelling
    if not math.isfinite(number) or (number == 0 and re.match(r"[-0.]*[1-9]", spelling)):
        raise ValueError(f"{spelling:.40} is out of range")
    return number


def _inner_fraction(spelling: str) -> float:
    """Read a number inside JSON. A program may have written ``1.125``, but only a person writes ``1.500``."""
    if _THOUSAND_OR_FRACTION.fullmatch(spelling) and spelling.endswith("0"):
        raise _ambiguous(spelling)
    return _finite(spelling)


def _ambiguous(spelling: str) -> _Unclear:
    return _Unclear(f"{spelling} is ambiguous. Write {' or '.join(_number_spellings(spelling))}.")


def _not_json(constant: str) -> Never:
    raise ValueError(f"it has no {constant}")


def _unique(pairs: Sequence[tuple[str, JsonValue]]) -> dict[str, JsonValue]:
    found: dict[str, JsonValue] = {}
    for key, value in pairs:
        if key in found:
            raise _Unclear(f"It has the key {_json(key):.80} twice. Remove one.")
        found[key] = value
    return found


def _as_text(word: str) -> str:
    return f"Its quotes or backslashes are not valid JSON. For this text, write {_json(word):.200}."


def _json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)
