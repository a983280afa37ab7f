import os
import subprocess
import sys
from dataclasses import FrozenInstanceError

import pytest

from agentbook.agents.authoring import Agent, tool
from agentbook.base.errors import ConfigError
from agentbook.durable.calls.code_fingerprints import source
from agentbook.models import ScriptedModel, ToolSpec

MODEL = ScriptedModel(["x"])


@tool(replay="safe")
def search(query: str) -> list[str]:
    """Search orders."""
    return [query]


async def answer(request):
    return "hello"


def test_an_agent_knows_its_tools_by_name():
    agent = Agent("clerk", model=MODEL, tools=[search])
    assert agent.toolbox == {"search": search}
    assert agent.specs() == [ToolSpec("search", "Search orders.", search.schema)]


def test_a_plain_async_function_is_its_model():
    assert Agent("clerk", model=answer).model.name == "answer"


def test_an_agent_cannot_be_changed():
    with pytest.raises(FrozenInstanceError):
        Agent("clerk", model=MODEL).name = "other"


def plain(query): ...


@pytest.mark.parametrize(
    ("given", "text"),
    [
        ({"name": "two words"}, "Invalid agent name 'two words'"),
        ({"tools": [plain]}, "plain is a plain function"),
        ({"tools": ["search"]}, "'search' is not a tool"),
        ({"tools": search}, r"Write tools=\[search\]"),
        ({"tools": [search, search]}, "two tools named search"),
        ({"model": 3}, "is not a model"),
        ({"max_iterations": 0}, "max_iterations must be at least 1"),
    ],
)
def test_a_wrong_agent_is_refused(given, text):
    with pytest.raises(ConfigError, match=text):
        Agent(**{"name": "clerk", "model": MODEL, **given})


def test_the_code_digest_changes_with_what_the_agent_runs():
    @tool(replay="safe")
    def again(query: str) -> list[str]:
        return [query, query]

    @tool(replay="unsafe", name="search", description="Search orders.")
    def risky(query: str) -> list[str]:
        return [query]

    given = {"model": MODEL, "tools": [search], "instructions": "be brief"}
    digests = {
        Agent("clerk", **given).code,
        Agent("clerk", **{**given, "model": answer}).code,
        Agent("clerk", **{**given, "tools": [again]}).code,
        Agent("clerk", **{**given, "tools": [risky]}).code,
        Agent("clerk", **{**given, "instructions": "be long"}).code,
    }
    assert len(digests) == 5
    # Limits are stored in the run's snapshot, so changing one does not change the code digest.
    assert Agent("clerk", **{**given, "max_iterations": 2}).code in digests


_WITHOUT_SOURCE = """
namespace = {"__name__": "typed_in"}
exec('''
def compare(word: str) -> bool:
    inner = lambda n: n + 1
    return word in {"a", "b", "c", "d", "e"} and inner(1) == 2
''', namespace)
from agentbook.agents.authoring import Agent, tool
from agentbook.models import ScriptedModel
print(Agent("clerk", model=ScriptedModel(["x"]), tools=[tool(replay="safe")(namespace["compare"])]).code)
"""


def test_the_code_digest_is_the_same_in_every_process():
    def digest(seed):
        command = [sys.executable, "-c", _WITHOUT_SOURCE]
        environment = {**os.environ, "PYTHONHASHSEED": seed}
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stdout

    first = digest("1")
    assert len(first.strip()) == 64
    assert first == digest("2") == digest("3")


def test_code_without_source_is_known_by_its_bytecode():
    def compiled(text):
        namespace = {"__name__": "typed_in"}
        exec(text, namespace)
        return namespace["f"]

    one, two, three = (compiled(f"def f(x):\n    {body}") for body in ("return x + 1", "return x + 2", "return x.a"))
    assert source(one) == source(compiled("def f(x):\n    return x + 1"))
    assert source(one) != source(two) != source(three)
    assert source(len) == "builtins:len"


@pytest.mark.parametrize("instructions", [None, ["Be brief."], lambda: "Be brief."])
def test_instructions_that_are_not_a_string_are_refused_before_a_run_starts(instructions):
    with pytest.raises(ConfigError, match="instructions"):
        Agent("clerk", model=ScriptedModel(["Hello."]), instructions=instructions)
