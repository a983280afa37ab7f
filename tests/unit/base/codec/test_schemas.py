"""JSON Schema validation of answers."""

from datetime import date

import pytest

from agentbook.base.codec.schemas import described, schema_error, validation_error
from agentbook.base.codec.unlisted_fields import dotted, unlisted_fields


@pytest.mark.parametrize(
    ("value", "schema"),
    [
        (None, {}), (1, {"type": "integer"}), ((1, 2), {"type": "array", "items": {"type": "integer"}}),
        (date(2026, 3, 1), {"type": "string", "format": "date"}),
        ({"a": 1}, {"$ref": "#/$defs/x", "$defs": {"x": {"type": "object"}}}),
    ],
)  # fmt: skip
def test_valid_value_has_no_error(value, schema):
    assert validation_error(value, schema) == ""


@pytest.mark.parametrize(
    ("value", "schema", "said"),
    [
        (True, {"type": "integer"}, 'true is not of type "integer"'),
        ([1, "x"], {"items": {"type": "integer"}}, '1: "x" is not of type "integer"'),
        ({"a": {"b": None}}, {"properties": {"a": {"required": ["c"]}}}, 'a: "c" is a required property'),
        (object(), {"type": "string"}, "it cannot be converted to JSON"),
    ],
)
def test_invalid_value_reports_path_and_reason(value, schema, said):
    assert said in validation_error(value, schema)


def test_external_reference_is_neither_fetched_nor_checked():
    assert validation_error(1, {"$ref": "http://127.0.0.1:1/schema.json"}) == ""


def test_invalid_schema_is_reported():
    assert '"nothing" is not valid' in schema_error({"type": "nothing"})
    assert schema_error({"$schema": "http://127.0.0.1:1/mine.json"}) == ""
    assert schema_error({"type": "string"}) == ""


def test_a_schema_is_described_in_words():
    schemas = ({}, True, {"type": "string"}, {"enum": [1, "a"]}, {"type": ["integer", "null"]})
    assert list(map(described, schemas)) == ["", "", "text", 'one of 1, "a"', "a whole number, or null"]


A = {"properties": {"a": {}}}
B = {"properties": {"b": {}}}


@pytest.mark.parametrize(
    ("schema", "value", "paths"),
    [
        ({"type": "object", "properties": {}}, {"z": 1}, []),
        (A | {"additionalProperties": {}}, {"z": 1}, []),
        (A | {"unevaluatedProperties": B}, {"z": {"a": 1}}, ["z.a"]),
        (A | {"required": ["b"]}, {"b": 1, "z": 1}, ["z"]),
        ({"patternProperties": {"^x-": A}}, {"x-1": {"b": 1}, "z": 1}, ["x-1.b", "z"]),
        ({"allOf": [{"properties": {"x": A}}, {"properties": {"x": B}}]}, {"x": {"a": 1, "b": 1, "z": 1}}, ["x.z"]),
        (A | {"oneOf": [B | {"required": ["b"]}, {"required": ["c"]}]}, {"a": 1, "b": 1, "z": 1}, ["z"]),
        (A | {"if": {"required": ["a"]}, "then": B}, {"a": 1, "b": 1}, []),
        (A | {"if": {"required": ["a"]}, "then": B}, {"b": 1}, ["b"]),
        (A | {"dependentSchemas": {"a": B}}, {"a": 1, "b": 1}, []),
        ({"items": [A], "additionalItems": B}, [{"a": 1}, {"a": 1}], ["[1].a"]),
        ({"properties": {"next": {"$ref": "#"}}, "$ref": "#"}, {"next": {"next": {"z": 1}}}, ["next.next.z"]),
        ({"$ref": "#/definitions/a~1b", "definitions": {"a/b": A}}, {"z": 1}, ["z"]),
        (A | {"$ref": "http://127.0.0.1:1/schema.json"}, {"z": 1}, []),
        ({"properties": 5}, {"z": 1}, []),
    ],
)
def test_a_field_is_unlisted_unless_a_part_of_the_schema_lists_or_allows_it(schema, value, paths):
    assert [dotted(field.path) for field in unlisted_fields(value, schema)] == paths
