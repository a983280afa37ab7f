"""Structured output: the schema that the model receives, and the validation of its answer."""

from dataclasses import dataclass
from datetime import date
from enum import Enum
from typing import Literal, TypedDict

import pytest
from pydantic import BaseModel, Field

from agentbook.agents.authoring import Agent, tool
from agentbook.agents.authoring.agents import Output
from agentbook.base.errors import ConfigError, InvalidOutput
from agentbook.durable.journal.model_requests import digest_of
from agentbook.models import ModelRequest, ScriptedModel
from agentbook.models.plain_values import Sent

MODEL = ScriptedModel(["x"])


class Weather(BaseModel):
    city: str
    celsius: float = Field(ge=-90)
    since: date | None = None


@dataclass
class Place:
    city: str


class Row(TypedDict):
    city: str


class Colour(Enum):
    RED = "red"


class Node(BaseModel):
    children: "list[Node]" = []


@pytest.mark.parametrize(
    ("wanted", "given", "answer"),
    [
        (Weather, {"city": "Bonn", "celsius": 21}, Weather(city="Bonn", celsius=21.0)),
        (Weather, {"city": "Bonn", "celsius": 1, "since": "2026-01-02"},
         Weather(city="Bonn", celsius=1.0, since=date(2026, 1, 2))),
        (Place, {"city": "Bonn"}, Place("Bonn")),
        (Row, {"city": "Bonn"}, {"city": "Bonn"}),
        (int, {"answer": 42}, 42),
        (int, {"answer": 42.0}, 42),
        (list[Place], {"answer": [{"city": "Bonn"}]}, [Place("Bonn")]),
        (Place | Weather, {"answer": {"city": "Bonn", "celsius": 1}}, Weather(city="Bonn", celsius=1)),
        (Colour, {"answer": "red"}, Colour.RED),
        (Node, {"children": [{}]}, Node(children=[Node()])),
    ],
)  # fmt: skip
def test_structured_output_is_returned_typed(wanted, given, answer):
    output = Output(wanted, "clerk")
    assert output.spec.schema["type"] == "object"
    assert output.read(given) == answer
    assert type(output.read(given)) is type(answer)


@pytest.mark.parametrize(
    ("wanted", "text", "answer"),
    [
        (Place, '{"city": "Bonn"}', Place("Bonn")),
        (Place, '```json\n{"city": "Bonn"}\n```', Place("Bonn")),
        (int, "42", 42),
        (int, '{"answer": 42}', 42),
        (Literal["yes", "no"], "yes", "yes"),
        (Literal["yes", "no"], '"yes"', "yes"),
        (str | int, "42 ways", "42 ways"),
        (Literal["42"], "42", "42"),
    ],
)
def test_json_text_is_accepted_like_a_final_answer_call(wanted, text, answer):
    output = Output(wanted, "clerk")
    assert output.read(output.of_text(text)) == answer


@pytest.mark.parametrize(
    ("wanted", "given", "told"),
    [
        (Weather, {"city": "Bonn", "celsius": "warm"}, 'celsius: .*valid number, not "warm"'),
        (Weather, {"city": "Bonn"}, "celsius: required field is missing"),
        (Weather, "It is sunny.", 'an object, not "It is sunny."'),
        (int, {"answer": "42"}, 'valid integer, not "42"'),
        (list[Place], {"answer": [{"city": 1}]}, r"\[0\]\.city: .*valid string, not 1"),
    ],
)
def test_an_answer_that_does_not_fit_is_refused_by_field(wanted, given, told):
    with pytest.raises(InvalidOutput, match=told):
        Output(wanted, "clerk").read(given)


def test_a_non_object_output_is_wrapped_in_an_object():
    assert Output(list[Place], "clerk").spec.schema == {
        "type": "object",
        "properties": {"answer": {"type": "array", "items": {"$ref": "#/$defs/Place"}}},
        "required": ["answer"],
        "additionalProperties": False,
        "$defs": {
            "Place": {
                "type": "object",
                "title": "Place",
                "properties": {"city": {"title": "City", "type": "string"}},
                "required": ["city"],
            }
        },
    }


def test_an_unstorable_output_type_is_rejected_at_declaration():
    class Local(BaseModel): ...

    with pytest.raises(ConfigError, match="Local is defined inside a function"):
        Agent("clerk", model=MODEL, output=list[Local])
    with pytest.raises(ConfigError, match="no JSON Schema"):
        Agent("clerk", model=MODEL, output=ScriptedModel)
    with pytest.raises(ConfigError, match="output_retries must be 0 or more"):
        Agent("clerk", model=MODEL, output=int, output_retries=-1)


def test_no_tool_takes_the_name_of_the_final_answer():
    @tool(replay="safe")
    def final_answer(): ...

    with pytest.raises(ConfigError, match="final_answer is reserved"):
        Agent("clerk", model=MODEL, tools=[final_answer], output=int)
    assert Agent("clerk", model=MODEL, tools=[final_answer]).output is None


def test_the_output_schema_is_part_of_the_digest_and_the_request():
    plain, text, typed = (Agent("clerk", model=MODEL, output=wanted) for wanted in (None, str, int))
    assert plain.code == text.code != typed.code
    assert text.output is None
    requests = ModelRequest(system="x", output="final_answer"), ModelRequest(system="x")
    assert len({digest_of(Sent(request, None).stored_parts()) for request in requests}) == 2
