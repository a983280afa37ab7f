"""A run with an exhausted budget halts before its next request, and resumes the same turn once it is raised."""

import pytest
from support.deadlines import DEADLINE
from support.model_steps import model_step

from agentbook import Agent, Budget, ModelReply, ScriptedModel, ToolCall, sub_agent, tool
from agentbook.base.errors import LimitReached
from agentbook.models import ToolRequest


def reply(*calls, text=None):
    """An answer that took 100 tokens."""
    asked = [ToolRequest(id=f"c{at}", name=call.name, input=call.input) for at, call in enumerate(calls)]
    return ModelReply(text=text, tool_calls=asked, usage={"input_tokens": 90, "output_tokens": 10, "cost": 0.01})


@tool(replay="safe")
def look(number: int) -> int:
    """Look."""
    return number


LOOK = ToolCall("look", {"number": 1})


def looker(*, budget=None):
    model = ScriptedModel([reply(LOOK), reply(LOOK), reply(text="done")])
    return Agent("looker", model=model, tools=[look], budget=budget), model


def halted(run):
    with pytest.raises(LimitReached) as caught:
        run.wait(DEADLINE)
    return caught.value


def test_a_run_halts_before_exceeding_its_budget_and_resumes_once_it_is_raised(book):
    agent, model = looker(budget=Budget(max_model_calls=1, max_tokens=1000))
    run = book.start(agent, "hi", run_id="r")
    error = halted(run)
    assert (error.reason, error.limit, error.reached, error.owner) == ("max_model_calls", 1, 1, "r")
    assert "book.get('r').resume(max_model_calls=" in str(error)
    assert (model.requests, run.status) == (1, "halted")
    (waiting,) = book.pending()
    assert (waiting.kind, waiting.subject, waiting.command) == (
        "budget",
        "max_model_calls",
        "agentbook resume r --max-model-calls N (or agentbook control fail r)",
    )
    assert "max_model_calls of run r is 1, and it has made 1 model call" in str(run.timeline)
    run.resume()
    halted(run)
    assert model.requests == 1
    run.resume(budget=Budget(max_model_calls=3))
    assert run.wait() == "done"
    assert (model.requests, run.info.turns) == (3, 3)
    assert {record.attempt for record in run.journal()} == {1}


def test_a_run_budget_overrides_the_agents_and_restarting_raises_it(book):
    agent, model = looker(budget=Budget(max_tokens=1000))
    start = lambda tokens: book.start(agent, "hi", run_id="r", budget=Budget(max_tokens=tokens))  # noqa: E731
    assert halted(start(150)).reached == 200
    assert halted(start(50)).limit == 150
    assert start(1000).wait() == "done"
    assert model.requests == 3


def test_sub_agents_count_against_the_parents_budget(book):
    below, asked = looker()
    calls = [ToolCall("ask", {"input": "x"})]
    model = ScriptedModel([reply(*calls), reply(*calls), reply(text="all done")])
    parent = Agent("parent", model=model, tools=[sub_agent("ask", "Looks.", below)], budget=Budget(max_tokens=600))
    run = book.start(parent, "hi", run_id="r")
    error = halted(run)
    # 100 of its own, 300 of the first, 100 of its own again, 100 of the second.
    assert (error.limit, error.reached, error.owner) == (600, 600, "r")
    assert (model.requests, asked.requests) == (2, 4)
    run.resume(budget=Budget(max_tokens=2000))
    assert run.wait() == "all done"
    assert (model.requests, asked.requests) == (3, 6)
    assert [record.below.tokens for record in run.journal() if record.kind == "commit" and record.below] == [300, 600]


def test_a_sub_agent_halts_the_tree_by_a_budget_of_its_own_which_is_raised_at_the_root(book):
    below, asked = looker(budget=Budget(max_cost=0.015))
    model = ScriptedModel([reply(ToolCall("ask", {"input": "x"})), reply(text="all done")])
    run = book.start(Agent("parent", model=model, tools=[sub_agent("ask", "Looks.", below)]), "hi", run_id="r")
    error = halted(run)
    assert (error.reason, error.owner) == ("max_cost", "r~agent~0~1")
    run.resume(budget=Budget(max_cost=1))
    assert run.wait() == "all done"
    assert asked.requests == 3


def test_a_step_that_asks_a_model_spends_the_budget_of_the_runs_above_it(book):
    asked = []

    def ask(number):
        asked.append(number)
        return reply(text="short").model_dump()

    @tool(replay="safe")
    async def shorten(call: ToolCall) -> None:
        """Shorten."""
        for number in range(3):
            await call.step("ask", model_step(ask, "small"), number, replay="safe")

    below = Agent("below", model=ScriptedModel([reply(ToolCall("shorten")), reply(text="done")]), tools=[shorten])
    model = ScriptedModel([reply(ToolCall("ask", {"input": "x"})), reply(text="all done")])
    parent = Agent("parent", model=model, tools=[sub_agent("ask", "Asks.", below)], budget=Budget(max_tokens=400))
    run = book.start(parent, "hi")
    assert (halted(run).reached, asked) == (400, [0, 1])
    run.resume(max_tokens=500)
    assert (halted(run).reached, asked) == (500, [0, 1, 2])
    run.resume(max_tokens=1000)
    assert run.wait() == "all done"
    assert run.costs().total.requests == 7


def test_a_saga_that_exhausts_its_budget_halts_without_compensating(book):
    undone = []

    @tool(replay="unsafe", compensate=lambda number: undone.append(number))
    def pay(number: int) -> int:
        """Pay."""
        return number

    model = ScriptedModel([reply(ToolCall("pay", {"number": 1})), reply(text="done")])
    agent = Agent("payer", model=model, tools=[pay], budget=Budget(max_model_calls=1))
    run = book.start(agent, "hi", saga=True)
    halted(run)
    assert (run.status, undone) == ("halted", [])
    run.resume(budget=Budget(max_model_calls=2))
    assert run.wait() == "done"
    assert undone == []
