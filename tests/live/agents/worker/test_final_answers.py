"""Structured output: the run's typed result, and the errors that the model sees for an invalid answer."""

from dataclasses import dataclass

import pytest
from pydantic import BaseModel

from agentbook import Agent, ModelReply, ScriptedModel, ToolCall, sub_agent, tool
from agentbook.base import codec
from agentbook.base.errors import RunHalted
from agentbook.base.notices import AgentbookWarning
from agentbook.models import ToolMessage, ToolRequest, UserMessage


class Weather(BaseModel):
    city: str
    celsius: float


@dataclass
class Trip:
    days: int


BONN = Weather(city="Bonn", celsius=21.0)
GIVEN = ToolCall("final_answer", {"city": "Bonn", "celsius": 21})


@tool(replay="safe")
def look(city: str) -> float:
    """Look at a thermometer."""
    return 21.0


def ask(book, *replies, output=Weather, run_id="r", **more):
    model = ScriptedModel(replies)
    return book.start(Agent("asked", model=model, tools=[look], output=output, **more), "hi", run_id=run_id), model


@pytest.mark.parametrize("answer", [GIVEN, '{"city": "Bonn", "celsius": 21}'], ids=["call", "text"])
def test_the_answer_is_of_its_type_live_and_once_the_run_has_ended(book, answer):
    run, model = ask(book, ToolCall("look", {"city": "Bonn"}), answer)
    assert run.wait() == BONN
    assert run.result().output == BONN
    first = model.received()[0]
    assert [spec.name for spec in first.tools] == ["look", "final_answer"]
    assert first.output == "final_answer"
    with pytest.warns(AgentbookWarning, match="recorded with other code"):
        again, model = ask(book, "never asked")
    assert (again.wait(), model.requests) == (BONN, 0)


def test_the_model_gets_field_errors_for_an_invalid_answer_and_can_correct_it(book):
    wrong = ToolCall("final_answer", {"city": "Bonn", "celsius": "warm"})
    run, model = ask(book, wrong, "It is warm.", GIVEN)
    assert run.wait() == BONN
    told = model.received()[1].messages[-1]
    assert isinstance(told, ToolMessage)
    assert 'celsius: Input should be a valid number, not "warm"' in told.error.message
    told = model.received()[2].messages[-1]
    assert isinstance(told, UserMessage)
    assert told.source == "note"
    assert "an object" in told.content
    assert "final_answer" in told.content


def test_exhausted_output_retries_halt_the_run_with_the_last_error(book):
    run, model = ask(book, *["warm"] * 5, output_retries=1)
    with pytest.raises(RunHalted, match=r"(?s)gave no valid final answer in 2 tries.*an object"):
        run.wait()
    assert model.requests == 2
    run, model = ask(book, "warm", "warm", GIVEN, output_retries=2)
    assert (run.wait(), model.requests) == (BONN, 1)


def test_a_final_answer_together_with_other_calls_is_rejected(book):
    run, model = ask(book, [ToolCall("look", {"city": "Bonn"}), GIVEN], GIVEN, output_retries=0)
    assert run.wait() == BONN
    looked, answered = model.received()[1].messages[-2:]
    assert looked.output == 21.0
    assert "together with other tools" in answered.error.message


def test_a_conversation_gives_each_answer_as_its_type(book):
    model = ScriptedModel([ToolCall("final_answer", {"days": 3}), '{"days": 4}'])
    run = book.start(Agent("asked", model=model, output=Trip), "how long?", conversation=True)
    assert run.wait() == Trip(3)
    run.follow_up("a day more")
    assert run.wait() == Trip(4)
    assert model.requests == 2


def test_a_sub_agents_answer_reaches_its_parent_typed(book):
    forecaster = Agent("forecaster", model=ScriptedModel([GIVEN]), output=Weather)
    model = ScriptedModel([ToolCall("forecast", {"input": "Bonn"}), "warm"])
    asked = Agent("asked", model=model, tools=[sub_agent("forecast", "Knows the weather.", forecaster)])
    assert book.start(asked, "hi").wait() == "warm"
    assert model.received()[1].messages[-1].output == {"city": "Bonn", "celsius": 21.0}
    results = [record for record in book.get(book.runs()[0].id).journal() if record.kind == "tool.result"]
    assert codec.decode(results[0].output) == BONN


def test_the_final_answer_call_wins_over_accompanying_text(book):
    call = ToolRequest(id="c1", name=GIVEN.name, input=GIVEN.input)
    run, _ = ask(book, ModelReply(text="Here it is.", tool_calls=[call]))
    assert run.wait() == BONN
