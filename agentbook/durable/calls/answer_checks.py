"""Checks of a user's answer against its Python type, which only the run's own code has.

The sender has checked the JSON Schema. An answer that the type then refuses is void: it is never recorded, and its
question stays open (internals/calls.md, Questions and approvals).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from typing import Any, ClassVar, cast

from pydantic import JsonValue, TypeAdapter, ValidationError
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaWarningKind

from agentbook.base import codec
from agentbook.base.codec import schemas
from agentbook.base.errors import JournalError
from agentbook.durable.calls.tool_call_types import Answers, SubmittedAnswer
from agentbook.durable.journal.approval_requests import CheckEdit, changed_arguments, kept_source, verdict
from agentbook.durable.journal.records import Answer
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.journal.wrapped_errors import chain_of, error_text

Check = Callable[[JsonValue], object]
"""Raises if the serialized value of an answer is invalid."""

_LONGEST_REASON = 500

_DESCRIBED_BY_SCHEMA = frozenset(
    {"any", "none", "bool", "int", "float", "str", "literal", "enum", "list", "dict", "nullable", "union", "default"}
    | {"model", "model-fields", "model-field", "typed-dict", "typed-dict-field", "definitions", "definition-ref"}
)
"""The kinds of pydantic's core schemas that accept whatever their JSON Schema accepts."""


async def valid_answer(answers: Answers, id_: str, check: Check | None, redactor: Redactor) -> SubmittedAnswer | None:
    """Return the answer to a question, if it has one. Make each answer void that `check` refuses."""
    while True:
        submitted = await answers(id_)
        if submitted is None or submitted.refuse is None or check is None:
            return submitted
        try:
            check(submitted.value)
        except Exception as error:  # noqa: BLE001 - a validator is user code, and the user reads its error
            await submitted.refuse(redactor.text(_reason(error))[:_LONGEST_REASON])
        else:
            return submitted


def _reason(error: BaseException) -> str:
    invalid = next((link for link in chain_of(error) if isinstance(link, ValidationError)), None)
    if invalid is None:
        is_reason = isinstance(error, ValueError)
        return error_text(error) if is_reason else f"its validator raised {type(error).__name__}: {error_text(error)}"
    faults: list[str] = []
    for fault in invalid.errors(include_url=False):
        message = fault["msg"].removeprefix("Value error, ").removeprefix("Assertion failed, ").rstrip(".")
        where = ".".join(map(str, fault["loc"]))
        faults.append(f"{where}: {message}" if where else message)
    return "; ".join(faults)


def check_of_type(schema: object) -> Check | None:
    """Return the check for a question's type, or None for a JSON Schema."""
    if schema is None or isinstance(schema, Mapping):
        return None

    def check(value: JsonValue) -> None:
        try:
            codec.decode(value, schema)
        except JournalError as error:
            if isinstance(error.__cause__, ValidationError):
                raise
            # Otherwise the value's class is missing here. The run halts for that, and continues once it is defined.

    return check


def check_of_approval(check_edit: CheckEdit | None, result_type: object = None) -> Check:
    """Return the check for the answer to an approval: of its changed arguments, or of the result that it supplies."""
    check_result = check_of_type(result_type)

    def check(value: JsonValue) -> None:
        answer = Answer(id="", value=value)
        changes = changed_arguments(answer)
        if changes and check_edit is not None:
            check_edit(changes)
        if verdict(value) == "supplied" and kept_source(value) is None and check_result is not None:
            check_result(cast("dict[str, JsonValue]", value)["value"])

    return check


def has_own_checks(schema: object) -> bool:
    """Return whether a question's type may refuse an answer that its JSON Schema accepts."""
    if schema is None or isinstance(schema, Mapping):
        return False
    parts = _parts(TypeAdapter[object](cast("Any", schema)).core_schema)
    return any(part["type"] not in _DESCRIBED_BY_SCHEMA or part.get("post_init") for part in parts)


def _parts(schema: Any) -> Iterator[dict[str, Any]]:
    if isinstance(schema, dict):
        named = cast("dict[str, Any]", schema)
        if isinstance(named.get("type"), str):
            yield named
        for key in named.keys() - {"metadata", "serialization"}:
            yield from _parts(named[key])
    elif isinstance(schema, list | tuple):
        for member in cast("list[Any]", schema):
            yield from _parts(member)


class _WithoutWarnings(GenerateJsonSchema):
    ignored_warning_kinds: ClassVar[set[JsonSchemaWarningKind]] = {  # pyright: ignore[reportIncompatibleVariableOverride]
        "skipped-choice",
        "non-serializable-default",
        "skipped-discriminator",
    }


def result_schema(annotation: object) -> JsonValue:
    """Return the `schemas.outline` of a return annotation, by which a typed result is read. None if it has none."""
    if annotation is None:
        return None
    try:
        return _result_schema(annotation)
    except TypeError:  # the annotation may be unhashable
        return _result_schema.__wrapped__(annotation)


@lru_cache(maxsize=256)
def _result_schema(annotation: Any) -> JsonValue:
    try:
        return schemas.outline(TypeAdapter[object](annotation).json_schema(schema_generator=_WithoutWarnings))
    except Exception:  # noqa: BLE001 - a class may define its own schema, and a DataFrame has none
        return None
