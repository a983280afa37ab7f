"""The code that an error proposes runs in the user's notebook, and ends the error."""

import contextvars
import sys
import threading
from contextlib import closing
from functools import partial, wraps
from types import ModuleType

import pytest
from support.library_shop import calls
from support.providers.script import Answer
from support.providers.server import ModelServer

from agentbook import ConfigError, FunctionAgent, RunHalted, UsageError, journaled, journaled_tools

NOTEBOOK = """
import agentbook, asyncio, openai
from support.library_loops import Setup

def ask(*names):
    tools = [{"type": "function", "function": {"name": name}} for name in names]
    with Setup([], url).client(openai.OpenAI) as client:
        reply = client.chat.completions.create(model="m", messages=[{"role": "user", "content": "Hi."}], tools=tools)
    return reply.choices[0].message.content

def planner(question):
    return ask("built_in")
"""


@pytest.fixture
def notebook(book, monkeypatch):
    """The variables of a notebook that has imported only `agentbook` itself."""
    main = ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", main)
    with closing(ModelServer()) as server:
        server.say(Answer("Done."))
        vars(main).update(url=server.url, book=book, server=server)
        exec(NOTEBOOK, vars(main))
        yield vars(main)


def advice_of(cell, notebook, error=ConfigError):
    """Return the lines of code in the error of a cell."""
    with pytest.raises(error) as refused:
        exec(cell, notebook)
    return [line.strip() for line in str(refused.value).splitlines() if line.startswith("    ")]


@pytest.mark.rule("advice-runs")
def test_only_tools_with_a_variable_get_a_line_that_wraps_them(notebook):
    # The wrappers of earlier tests may still be alive, so no other test may wrap a tool with one of these names.
    exec("tool = agentbook.tool(name='aliased', read_only=True)(planner)\ndef in_kit(): ...\nkit = [in_kit]", notebook)
    cell = "with agentbook.journaled('r', name='clerk', book=book):\n    ask('aliased', 'in_kit', 'built_in')"
    *wrapping, _ = advice_of(cell, notebook)
    assert len(wrapping) == 2
    exec("\n".join(wrapping), notebook)

    [opening] = advice_of(cell, notebook)
    assert opening == "with agentbook.journaled('r', name='clerk', book=book, ignore_tools=['built_in']):"
    exec(f"{opening}\n    answer = ask('aliased', 'in_kit', 'built_in')", notebook)
    assert notebook["answer"] == "Done."


def test_an_async_block_is_advised_to_stay_async(notebook):
    cell = "async def main():\n    {}\n        ask('plan', 'built_in')\nasyncio.run(main())"
    [opening] = advice_of(cell.format("async with agentbook.journaled('r', ignore_tools=['plan']):"), notebook)
    assert opening.startswith("async with")
    exec(cell.format(opening), notebook)


def test_a_function_agent_is_advised_to_change_its_own_line(notebook):
    exec("agent = agentbook.FunctionAgent(planner, name='front-desk', max_iterations=3)", notebook)
    cell = "answer = book.start(agent, 'Hi.').wait()"
    [line] = advice_of(cell, notebook, RunHalted)
    exec(f"{line}\n{cell}", notebook)
    assert (notebook["answer"], notebook["agent"].name) == ("Done.", "front-desk")


def test_only_the_option_is_advised_if_the_whole_call_cannot_be_written(notebook):
    cell = "book.start(agentbook.FunctionAgent(planner, budget=agentbook.Budget(max_model_calls=2), {}), 'Hi.').wait()"
    [option] = advice_of(cell.format(""), notebook, RunHalted)
    exec(cell.format(option), notebook)


def test_a_thread_that_is_started_as_advised_is_inside_the_block(book, notebook):
    [post] = journaled_tools([lambda to: to])
    notebook["server"].say(calls(("<lambda>", {"to": "ada"})))
    notebook["function"] = lambda: post("ada")
    with journaled("r"):
        notebook["ask"]("<lambda>")
        others = set(threading.enumerate())
        lines = contextvars.Context().run(advice_of, "function()", notebook, UsageError)
        exec("\n".join(lines), notebook)
        for thread in set(threading.enumerate()) - others:
            if thread.name.endswith("(run)"):
                thread.join()
    assert [call.output for call in book.get("r").calls() if call.kind == "tool"] == ["ada"]


def words(question):
    yield question


async def async_words(question):
    yield question


class Speaker:
    def __call__(self, question):
        yield question


@pytest.mark.parametrize("function", [words, async_words, partial(async_words), Speaker()])
def test_a_function_that_yields_is_refused(book, function):
    with pytest.raises(ConfigError, match="must return its answer"):
        FunctionAgent(function, name="speaker")

    def wrapper(question):
        return function(question)

    with pytest.raises(RunHalted, match="must return its answer"):
        book.start(FunctionAgent(wrapper), "Hi.").wait()


@pytest.mark.filterwarnings("ignore:No model request")
def test_a_decorator_may_consume_a_generator(book):
    joined = wraps(words)(lambda question: "".join(words(question)))
    assert book.start(FunctionAgent(joined), "Hi.").wait() == "Hi."
