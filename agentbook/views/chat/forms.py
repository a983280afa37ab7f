"""The forms of a card, for `widgets/chat_forms.js`: the arguments of an approval, and the value of a fork."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.value_lines import escape_invisible, has_lines, is_visible
from agentbook.durable.journal.approval_requests import approval_prompt, argument_lines, call_text
from agentbook.views.untrusted_text import sentence, visible

LONGEST = 50_000
"""The maximum length of a value that a form offers for editing."""

Pieces = tuple[tuple[str, str], ...]
"""Texts, each with the name of the HTML element that marks it, or with an empty string."""


@dataclass(frozen=True, slots=True)
class FormField:
    """One editable value.

    Attributes:
        text: the current value; empty if there is none.
        is_json: True if `text` is JSON, and False if it is the string itself.
        choices: the only valid values, as JSON.
    """

    name: str
    label: str
    text: str
    is_json: bool
    hint: str = ""
    choices: tuple[str, ...] = ()


def field_of(name: str, value: JsonValue, label: str) -> FormField:
    """Describe a value. A string with invisible characters is edited as JSON, which shows them."""
    if isinstance(value, str) and is_visible(value.replace("\n", "")):
        return FormField(name, label, value, False)
    if isinstance(value, list) and len(value) > 1 and isinstance(value[0], dict):  # a table has one line for each row
        rows = ",\n ".join(_json(row) for row in value)
        return FormField(name, label, f"[{rows}]", True)
    return FormField(name, label, _json(value), True)


def _json(value: JsonValue) -> str:
    return escape_invisible(json.dumps(value, ensure_ascii=False))


def argument_fields(arguments: JsonValue, schema: JsonValue) -> Iterator[FormField]:
    """Yield a field for each argument in a tool's JSON Schema, including those that the call omits."""
    definitions = _object(_object(schema).get("$defs"))
    for name, declared in _object(_object(schema).get("properties")).items():
        reference = str(_object(declared).get("$ref")).rpartition("/")[2]
        own = _object(definitions.get(reference)) | _object(declared)
        choices = _choices(own)
        blank = "" if own.get("type") == "string" else None
        value = _object(arguments).get(name, own.get("default", blank))
        field = field_of(name, value, visible(name))
        text = _json(value) if choices else field.text
        hint = " · ".join(sentence(str(own[key]), 300) for key in ("type", "format", "description") if own.get(key))
        if len(text) <= LONGEST:
            yield FormField(name, field.label, text, field.is_json or bool(choices), hint, choices)


def _choices(schema: dict[str, JsonValue]) -> tuple[str, ...]:
    values = schema.get("enum")
    if isinstance(values, list):
        return tuple(map(_json, values))
    if "enum" not in schema and schema.get("type") == "boolean":
        return ("true", "false")
    return ()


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
