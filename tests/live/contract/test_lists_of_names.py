"""No option that lists names reads a string as its characters, or ignores a member that is not a string."""

from functools import partial

import pytest
from pydantic_evals import Case, Dataset

import agentbook
from agentbook import Agent, ConfigError, ScriptedModel, crashlab, gateway
from agentbook.adapters.calls import AdapterCall
from agentbook.durable.runs.wake_conditions import modes_of

ACCEPT_ONE_NAME = ("live", "at", "tools", "until_input")


def pay(order: str) -> str:
    return order


@pytest.mark.parametrize("value", ["pay", b"pay", [pay], ["pay", ["pay"]], {"pay": False}, 5])
def test_a_malformed_list_is_refused_by_the_name_of_its_option(book, tmp_path, value):
    agent = Agent("clerk", model=ScriptedModel(["Done."]))
    routes = {
        "env": agentbook.python_tool,
        "ignore_tools": partial(agentbook.FunctionAgent, pay),
        "safe read_only cache approve state state_only": partial(agentbook.journaled_tools, [pay]),
        "only approve cache": partial(agentbook.mcp_tools, ["no-such-server"]),
        "public_urls allow_origins": partial(gateway.app, book),
        "repeats": partial(AdapterCall, "pay", {}, 1, 1),
        "live": partial(book.evaluate, agent, Dataset(name="cases", cases=[Case(inputs="a")]), name="cases"),
        "live at": partial(crashlab.explore, agent, "go", check=bool),
        "tools": partial(agentbook.record, tmp_path / "answers.jsonl"),
        "until_input": modes_of,
    }
    for options, route in routes.items():
        for option in options.split():
            if not (isinstance(value, str) and option in ACCEPT_ONE_NAME):
                with pytest.raises(ConfigError, match=f"Invalid {option}="):
                    route(**{option: value})
    assert not book.runs()
    assert not (tmp_path / "answers.jsonl").exists()
