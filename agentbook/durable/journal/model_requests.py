"""Store the requests that were sent to models, without storing anything twice (internals/journal.md, Requests).

A request is a list of parts: its options, its tools, and then its messages. The journal numbers parts in the order of
their first use, and later requests refer to them by ranges of these numbers.
"""

from __future__ import annotations

import hashlib
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple, cast

from pydantic import JsonValue
from pydantic_core import to_json, to_jsonable_python

from agentbook.base import codec
from agentbook.base.credentials import CredentialFinder
from agentbook.durable.journal.payloads import is_blob
from agentbook.durable.journal.records import ModelResponse, Record, StepValue, ToolResult

SAME = "$same"
"""The key of a reference to a value in an earlier record. The codec escapes user keys that start with ``$``."""

Values = Mapping[str, tuple[int, int]]
"""Long values that the journal holds, by key: the sequence of a record, and an index into its `_shareable` values."""

_SHORTEST_SHARED = 100
"""The size in bytes from which a reference replaces a repeated value."""


class RequestPart(NamedTuple):
    """The options, the tools or one message of a request.

    Attributes:
        value: the serialized content.
        key: identifies the exact content, including the order of its keys.
        digest: a digest of the canonical JSON, which ignores that order.
    """

    value: JsonValue
    key: str
    digest: str

    @classmethod
    def of(cls, value: object) -> RequestPart:
        stored = codec.encode(value, "request")
        return cls(stored, _key(to_json(stored)), codec.digest(stored))


class HasParts(ABC):
    """A request in agentbook's own format (`models.plain_values.Sent`)."""

    @abstractmethod
    def credentials(self) -> dict[str, str]: ...

    @abstractmethod
    def stored_parts(self) -> list[RequestPart]: ...


def parts_of(request: object) -> list[RequestPart]:
    """Split one of our requests, a client library's arguments or a prompt into parts. None has no parts."""
    if request is None:
        return []
    if isinstance(request, HasParts):
        return request.stored_parts()
    body = _as_json(request)
    if isinstance(body, list):
        body = cast("Any", {"messages": body})
    elif not isinstance(body, dict):
        body = cast("Any", {"messages": [{"role": "user", "content": body}]})
    rest = without_credentials(cast("dict[str, Any]", body))
    field = next((name for name in ("messages", "input", "contents") if isinstance(rest.get(name), list)), None)
    messages = rest.pop(field) if field else ()
    tools = rest.pop("tools", None)
    return [RequestPart.of(part) for part in ({"body": rest, "field": field}, tools, *messages)]


def without_credentials(settings: Mapping[str, object]) -> dict[str, Any]:
    """Return settings as plain JSON, without HTTP headers and credentials at any depth."""
    if not settings:
        return {}
    return CredentialFinder(keeps_headers=False).body(_as_json(dict(settings)))


def credentials_of(request: object) -> dict[str, str]:
    """Return the credentials in a request as `parts_of` takes it, or in a model's settings, each with its name."""
    if isinstance(request, HasParts):
        return request.credentials()
    if not request or not isinstance(request, Mapping):
        return {}
    finder = CredentialFinder()
    finder.body(_as_json(dict(cast("Mapping[str, object]", request))))
    return finder.secrets


def _as_json(value: object) -> Any:
    """Copy a value as plain JSON. Other objects become the name of their class, since their `repr` may hold a key."""
    try:
        return to_jsonable_python(value, bytes_mode="base64", fallback=lambda other: f"<{type(other).__name__}>")
    except ValueError as error:  # a request that cannot be shown must still be sent
        return {"not_recorded": str(error)}


def digest_of(parts: Sequence[RequestPart]) -> str:
    """Return the SHA-256 that identifies a request in every process; empty without parts."""
    if not parts:
        return ""
    digests = "".join([part.digest for part in parts])
    return hashlib.sha256(digests.encode()).hexdigest()


def packed(parts: Sequence[RequestPart], numbers: Mapping[str, int], values: Values) -> dict[str, Any]:
    """Return the record fields `parts` and `sent` for a request. `numbers` numbers the stored parts, by key."""
    listed: list[str | list[int]] = []
    new: dict[str, JsonValue] = {}
    span = [-1, -1]
    for value, key, _ in parts:
        number = numbers.get(key)
        if number is None:
            listed.append(key)
            new[key] = with_references(value, values)
            span = [-1, -1]
        elif number == span[1]:
            span[1] += 1
        else:
            span = [number, number + 1]
            listed.append(span)
    return {name: field for name, field in (("parts", listed), ("sent", new)) if field}


def with_references(item: JsonValue, values: Values) -> JsonValue:
    """Replace each field of a message or other item by a reference, if `values` has one for it."""
    if not isinstance(item, dict) or not values:
        return item
    references: dict[str, JsonValue] = {}
    for name, field in item.items():
        data = to_json(field) if field else b""
        reference = values.get(_key(data)) if len(data) >= _SHORTEST_SHARED else None
        if reference is not None:
            references[name] = {SAME: [*reference]}
    return item | references


def references_in(item: JsonValue) -> Iterator[tuple[str, int, int]]:
    """Yield the name of each field that is a reference, with the record's sequence and the value's index."""
    if not isinstance(item, dict):
        return
    for name, field in item.items():
        if isinstance(field, dict) and SAME in field:
            yield name, *cast("tuple[int, int]", field[SAME])


def resolved(item: JsonValue, records: Mapping[int, Record]) -> JsonValue:
    """Undo `with_references`. Raises `KeyError` with the sequence of a record that is missing or not loaded."""
    for name, seq, index in list(references_in(item)):
        values = _shareable(records[seq])
        if is_blob(values[0]):
            raise KeyError(seq)
        item = {**cast("dict[str, JsonValue]", item), name: values[index]}
    return item


def _shareable(record: Record) -> list[JsonValue]:
    """Return the values of a record that a later message may repeat."""
    if isinstance(record, ToolResult):
        return [record.output]
    value = record.response if isinstance(record, ModelResponse) else cast("StepValue", record).value
    return [value, *value.values()] if isinstance(value, dict) else [value]


def references_to(record: Record) -> Iterator[tuple[str, tuple[int, int]]]:
    """Yield the key of each long value of a record, and a reference to that value."""
    for index, value in enumerate(_shareable(record)):
        if is_blob(value):
            return
        if not value:
            continue
        data = to_json(value)
        if len(data) >= _SHORTEST_SHARED:
            yield _key(data), (record.seq, index)


def _key(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:16]
