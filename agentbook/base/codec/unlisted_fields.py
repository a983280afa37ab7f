"""Finds the fields of a value that its JSON Schema does not list.

JSON Schema accepts such a field by default, and most tools then ignore it. An approval would show ``amount: 500`` for a
tool that reads only ``cents``. So an object is closed here, unless its schema allows further fields or lists none.

Adding ``unevaluatedProperties: false`` to the schema would not do: the parts of an ``allOf`` would refuse each other's
nested fields, and the errors would not say which names are valid.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, product
from typing import Any, NamedTuple, cast
from urllib.parse import unquote

from pydantic import JsonValue

from agentbook.base.codec.schemas import matches_part, validation_error

Path = tuple[str | int, ...]

_Part = dict[str, Any]
"""One of the schemas that apply to a value together."""

_OPEN: _Part = {"additionalProperties": True}
_MOST_DESCRIBED = 10


class UnlistedField(NamedTuple):
    """A field at `path`, in an object whose schema lists only the `expected` names and patterns."""

    path: Path
    expected: tuple[str, ...]


def unlisted_fields(value: JsonValue, schema: JsonValue) -> list[UnlistedField]:
    """Return the fields, at any depth, that `schema` neither lists nor allows explicitly.

    One alternative of a union must list all of them. Nothing is checked below a reference that is not a JSON Pointer
    into `schema`.
    """
    if not isinstance(schema, dict):
        return []
    try:
        return _Search(schema).in_value(value, [schema], ())
    except (AttributeError, TypeError, RecursionError):
        return []  # an MCP server may send any JSON as a schema, and `validation_error` skips an invalid one too


def describe_unlisted(fields: Sequence[UnlistedField]) -> str:
    """Name the fields and the valid names beside them, in one line."""
    shown = fields[:_MOST_DESCRIBED]
    return "; ".join(f"{dotted(path):.200}: unknown field (valid fields: {', '.join(names)})" for path, names in shown)


def dotted(path: Path) -> str:
    """Return a path as in ``orders[0].cents``."""
    parts = [f"[{part}]" if isinstance(part, int) else f".{part}" for part in path]
    return "".join(parts).lstrip(".")


class _Search:
    def __init__(self, root: _Part) -> None:
        self._root = root

    def in_value(self, value: JsonValue, schemas: Sequence[object], path: Path) -> list[UnlistedField]:
        """Search a value to which all `schemas` apply. Of the ways to read their unions, the closest one counts."""
        if not schemas or not isinstance(value, dict | list):
            return []
        readings = _combined([self._readings(value, schema, ()) for schema in schemas])
        if isinstance(value, dict):
            return min((list(self._in_object(value, parts, path)) for parts in readings), key=len)
        return min((list(self._in_array(value, parts, path)) for parts in readings), key=len)

    def _in_object(self, value: dict[str, JsonValue], parts: list[_Part], path: Path) -> Iterator[UnlistedField]:
        names = [name for part in parts for name in part.get("properties", {})]
        patterns = [pattern for part in parts for pattern in part.get("patternProperties", {})]
        required = [name for part in parts for name in part.get("required", ())]
        for name, item in value.items():
            schemas = [schema for part in parts for schema in _schemas_of_field(part, name)]
            if schemas:
                yield from self.in_value(item, schemas, (*path, name))
            elif (names or patterns) and name not in required:
                yield UnlistedField((*path, name), tuple(dict.fromkeys(names + patterns)))

    def _in_array(self, value: list[JsonValue], parts: list[_Part], path: Path) -> Iterator[UnlistedField]:
        for index, item in enumerate(value):
            yield from self.in_value(item, [_schema_of_item(part, index) for part in parts], (*path, index))

    def _readings(self, value: JsonValue, schema: object, followed: tuple[str, ...]) -> list[list[_Part]]:
        """Return the parts that apply to `value`, once for each choice among the alternatives of unions."""
        if not isinstance(schema, dict):
            return [[]]
        own = cast("_Part", schema)
        inner = [*own.get("allOf", ()), *self._conditional_parts(value, own)]
        reference = own.get("$ref") or own.get("$dynamicRef")
        if reference and reference not in followed:
            followed = (*followed, reference)
            inner.append(self._resolve(reference))
        choices = [[[own]], *(self._readings(value, part, followed) for part in inner)]
        for union in filter(None, (own.get("anyOf"), own.get("oneOf"))):
            alternatives = self._candidates(value, union)
            choices.append([parts for part in alternatives for parts in self._readings(value, part, followed)])
        return _combined(choices)

    def _conditional_parts(self, value: JsonValue, schema: _Part) -> Iterator[object]:
        if "if" in schema and matches_part(value, schema["if"], self._root):
            yield from (schema["if"], schema.get("then"))
        else:
            yield schema.get("else")
        dependent: _Part = schema.get("dependencies", {}) | schema.get("dependentSchemas", {})
        if isinstance(value, dict):
            yield from (dependent[name] for name in value if name in dependent)

    def _candidates(self, value: JsonValue, union: list[Any]) -> list[Any]:
        """Return the alternatives that accept a value, or else those of its type: a tool may accept more than they."""
        of_type = [part for part in union if _may_have_type(value, part)]
        if len(of_type) < 2:
            return of_type or union
        return [part for part in of_type if matches_part(value, part, self._root)] or of_type

    def _resolve(self, reference: str) -> object:
        start, *tokens = unquote(reference).split("/")
        if start != "#":
            return _OPEN
        target: Any = self._root
        try:
            for token in tokens:
                name = token.replace("~1", "/").replace("~0", "~")
                target = cast("Any", target[int(name)] if isinstance(target, list) else target[name])
        except (LookupError, ValueError):
            return _OPEN
        return target


def _combined(choices: Iterable[list[list[_Part]]]) -> list[list[_Part]]:
    return [list(chain.from_iterable(chosen)) for chosen in product(*choices)]


def _may_have_type(value: JsonValue, schema: Any) -> bool:
    own = "object" if isinstance(value, dict) else "array"
    return schema if isinstance(schema, bool) else own in schema.get("type", own)


def _schemas_of_field(part: _Part, name: str) -> list[object]:
    """Return the schemas that a part has for a field. There are none unless it lists the field or allows others."""
    patterns: _Part = part.get("patternProperties", {})
    schemas = [schema for pattern, schema in patterns.items() if not validation_error(name, {"pattern": pattern})]
    if name in part.get("properties", {}):
        schemas.append(part["properties"][name])
    further = part.get("additionalProperties", part.get("unevaluatedProperties", False))
    if not schemas and further is not False:
        schemas.append(further)
    return schemas


def _schema_of_item(part: _Part, index: int) -> object:
    first: Any = part.get("prefixItems", ())
    rest: Any = part.get("items")
    if isinstance(rest, list):  # a tuple before draft 2020-12
        first = part["items"]
        rest = part.get("additionalItems")
    return first[index] if index < len(first) else cast("object", rest)
