"""The forms of a card, for `widgets/chat_forms.js`: the arguments of an approval, and the value of a fork."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.codec import schemas
from agentbook.base.typed_values import TEXT, MistypedValue, read_value
from agentbook.base.value_lines import escape_invisible, has_lines, is_visible
from agentbook.durable.journal.approval_requests import approval_prompt, argument_lines, call_text
from agentbook.views.untrusted_text import sentence, visible

LONGEST = 50_000
"""The maximum length of a value that a form offers for editing."""

_ALL_VALUES: dict[str, list[JsonValue]] = {"boolean": [True, False], "null": [None]}

Pieces = tuple[tuple[str, str], ...]
"""Texts, each with the name of the HTML element that marks it, or with an empty string."""


@dataclass(frozen=True, slots=True)
class FormField:
    """One editable value.

    Attributes:
        text: the current value; empty if there is none.
        is_json: False if the field is a box for text, in which double quotes belong to the text.
        choices: the only valid values, as JSON.
    """

    name: str
    label: str
    text: str
    is_json: bool
    hint: str = ""
    choices: tuple[str, ...] = ()

    def read(self, text: str, schema: JsonValue = None) -> JsonValue:
        """Read what the user has typed here. Without a type, text stays text, and no other value becomes text."""
        if schemas.described(schema) or not self.is_json:
            return read_value(text, _or_text(schema), name=self.name, keeps_quotes=not self.is_json)
        value = read_value(text, name=self.name)
        if isinstance(value, str) and self.text != "null" and not text.lstrip().startswith('"'):
            raise MistypedValue(f"Invalid {self.name} {text!r:.80}. Write JSON, and put text in double quotes.")
        return value


def _or_text(schema: JsonValue) -> JsonValue:
    return schema if schemas.described(schema) else TEXT


def field_of(name: str, value: JsonValue, label: str, schema: JsonValue = None) -> FormField:
    """Describe a value. A string is edited as JSON if it has invisible characters, or would read as another value."""
    options = schemas.alternatives(schema)
    hint = schemas.described(schema)
    choices = _choices(options)
    if choices:
        return FormField(name, label, _json(value), True, choices=choices)
    is_text = schemas.kinds_of(options) <= {"string", "null"} if hint else isinstance(value, str)
    if is_text and "null" in schemas.kinds_of(options) and hint:
        hint = f"{hint.removesuffix(', or null')} (empty for none)"
    plain = FormField(name, label, "" if value is None else str(value), not is_text, hint)
    if isinstance(value, str | None) and (hint or is_text) and _reads_as(plain, schema, value):
        return plain
    if isinstance(value, list) and len(value) > 1 and isinstance(value[0], dict):  # a table has one line for each row
        rows = ",\n ".join(_json(row) for row in value)
        return FormField(name, label, f"[{rows}]", True, hint or "JSON")
    return FormField(name, label, _json(value), True, hint or "JSON")


def _reads_as(field: FormField, schema: JsonValue, value: JsonValue) -> bool:
    try:
        return is_visible(field.text.replace("\n", "")) and field.read(field.text, schema) == value
    except MistypedValue:
        return False


def _json(value: JsonValue) -> str:
    return escape_invisible(json.dumps(value, ensure_ascii=False))


def argument_fields(arguments: JsonValue, schema: JsonValue) -> Iterator[FormField]:
    """Yield a field for each argument in a tool's JSON Schema, including those that the call omits."""
    for name in _object(_object(schema).get("properties")):
        own = schemas.of_property(schema, name)
        blank = "" if own.get("type") == "string" else None
        value = _object(arguments).get(name, own.get("default", blank))
        field = field_of(name, value, visible(name), own)
        notes = [field.hint, str(own.get("description") or "")]
        if len(field.text) <= LONGEST:
            yield replace(field, hint=" · ".join(sentence(note, 300) for note in notes if note))


def read_changes(texts: Mapping[str, str], arguments: JsonValue, schema: JsonValue) -> dict[str, JsonValue]:
    """Read what the user has typed into some of the `argument_fields`. Raises `MistypedValue`."""
    fields = {field.name: field for field in argument_fields(arguments, schema)}
    unknown = texts.keys() - fields.keys()
    if unknown:
        raise MistypedValue(f"The form has no field {min(unknown)!r:.80}.")
    return {name: fields[name].read(text, schemas.of_property(schema, name)) for name, text in texts.items()}


def _choices(options: list[schemas.Schema]) -> tuple[str, ...]:
    """Return all values of a type, as JSON, if it lists them."""
    choices: list[JsonValue] = []
    for option in options:
        listed = schemas.choices_of(option) or _ALL_VALUES.get(str(option.get("type")))
        if not listed:
            return ()
        choices += listed
    return tuple(map(_json, choices))


def _object(value: JsonValue) -> dict[str, JsonValue]:
    """Return a part of a schema, or an empty one. An MCP server may send any JSON as a schema."""
    return value if isinstance(value, dict) else {}


def held_call(name: str, arguments: JsonValue, original: JsonValue, other_reasons: str) -> Pieces:
    """Word the approval of a fork's call, and mark the arguments that differ from the `original` call's.

    Return nothing if the call and the `other_reasons`, besides the fork, do not fit on one line.
    """
    if (
        not isinstance(arguments, dict)
        or has_lines(arguments)
        or "\n" in approval_prompt(name, arguments, other_reasons)
    ):
        return ()
    was = original if isinstance(original, dict) else arguments
    differing = [key for key in was | arguments if not codec.equal(was.get(key), arguments.get(key))]
    pieces = [("The fork wants to call ", "b"), (f"{escape_invisible(name)}(", "code")]
    for at, (key, value) in enumerate(arguments.items()):
        if at > 0:
            pieces.append((", ", "code"))
        element = "ins" if key in differing else "code"
        pieces.append((argument_lines({key: value})[0], element))
    pieces += [(")", "code"), (". ", "")]
    before = {key: was[key] for key in differing if key in was}
    if before:
        pieces += [("The original had ", ""), (visible(call_text("", before)[1:-1], 300), "del"), (". ", "")]
    ending = f"This call has not run. {other_reasons}".strip()
    return (*pieces, (ending, ""))
