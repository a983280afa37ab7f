"""JSON Schema validation of answers."""

from datetime import date

import pytest

from agentbook.base.codec.schemas import described, schema_error, validation_error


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


def test_simple_schema_is_described_by_its_type():
    assert [described(schema) for schema in ({}, True, {"type": "string"}, {"enum": [1]})] == [
        "",
        "",
        "string",
        "{'enum': [1]}",
    ]
