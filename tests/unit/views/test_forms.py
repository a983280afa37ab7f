"""A form follows the schema of its tool, and not the current values."""

from datetime import date
from decimal import Decimal
from typing import Any, Literal

import pytest
from pydantic import create_model

from agentbook import UsageError
from agentbook.views.chat.forms import argument_fields, read_changes


def schema_of(kind):
    return create_model("Arguments", x=(kind, ...)).model_json_schema()


@pytest.mark.parametrize(
    ("kind", "current", "shown", "typed", "read"),
    [
        (str | None, "ada", "ada", "null", None),
        (str | None, "ada", "ada", "", None),
        (str | None, None, "", "ada", "ada"),
        (str | None, "null", '"null"', "007", "007"),
        (str, "cats", "cats", '"black cats"', '"black cats"'),
        (str, "a\N{ZERO WIDTH SPACE}", '"a\\u200b"', '"a"', "a"),
        (int | None, 5, "5", "", None),
        (int | None, None, "", "5", 5),
        (Decimal, "12.50", "12.50", "13.50", "13.50"),
        (date | None, None, "", "2027-03-01", "2027-03-01"),
        (list[str] | None, None, "", '["a"]', ["a"]),
        (Any, "007", "007", "123", "123"),
        (Any, 7, "7", "8", 8),
    ],
)
def test_a_field_shows_and_reads_a_value_of_its_type(kind, current, shown, typed, read):
    schema = schema_of(kind)
    (field,) = argument_fields({"x": current}, schema)
    assert field.text == shown
    assert read_changes({"x": typed}, {"x": current}, schema) == {"x": read}


def test_an_untyped_number_does_not_become_text():
    with pytest.raises(UsageError, match="put text in double quotes"):
        read_changes({"x": "3000 euros"}, {"x": 6000}, schema_of(Any))


@pytest.mark.parametrize(
    ("kind", "choices"), [(bool | None, ("true", "false", "null")), (Literal["a", "b"] | None, ('"a"', '"b"', "null"))]
)
def test_a_nullable_choice_can_be_cleared(kind, choices):
    (field,) = argument_fields({}, schema_of(kind))
    assert field.choices == choices
