"""Tries see each edit of code, and nothing else (internals/calls.md, Results of other code)."""

import ast
import re
import subprocess
import sys
from types import ModuleType

import pytest

from agentbook.base.edited_parts import EditedPart
from agentbook.durable.calls.provenance import edits_between, provenance_of
from agentbook.durable.calls.watched_data import Watch
from agentbook.reuse.call_code import TurnCode

NOTEBOOK = '''
import functools, math

import pydantic_ai
from pydantic import BaseModel, Field
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.test import TestModel

from agentbook import Agent, ModelReply, ProviderModel, PydanticAgent, ScriptedModel, ToolCall, sub_agent, tool

TOP_K, rows, sent, last, searches = 3, [{"id": 1}], [], "nobody", 0

def traced(function):
    @functools.wraps(function)
    def wrapper(*args):
        return function(*args)
    return wrapper

@traced
def rounded(value):
    """Round."""
    return round(value, 2)

@functools.cache
def shared():
    return math.sqrt(16)

class Answer(BaseModel):
    text: str = Field(max_length=50)

@tool(read_only=True)
def describe(city: str, key: str) -> str:
    """Describe a city."""
    return str([rounded(shared()), rows[:TOP_K], sent, last])

def make(factor):
    @tool(replay="unsafe")
    def mail(to: str) -> float:
        global last
        last = to
        sent.append([to, searches, TOP_K])
        return shared() * factor
    return mail

@tool(read_only=True)
def search() -> str:
    global searches
    searches += 1
    return "found"

mail = make(3)
backup = ProviderModel("openai:small", settings={"seed": 1})
hosted = ProviderModel("openai:large", fallback=[backup], settings={"temperature": 0, "api_key": "k1"})
clerk = Agent("clerk", model=hosted, instructions="File it.", tools=[search])
script = ScriptedModel(
    [ToolCall("describe", {"city": "Paris", "key": "city"}), (ToolCall("mail", {"to": "ada"}),),
     ModelReply(text="Done."), lambda request: "Bye."]
)
agent = Agent("analyst", model=script, tools=[describe, mail, sub_agent("file", "Files.", clerk)], output=Answer)

async def greet(request, greeting):
    return greeting + await script.respond(request)

class Base:
    name = "own"

    async def respond(self, request):
        return "Inherited."

class Own(Base): ...

def reply(messages, info):
    return "Hello"

typed = pydantic_ai.Agent(FunctionModel(reply), name="typed", instructions="Be brief.", output_type=Answer)

@typed.tool_plain
def note(text: str) -> str:
    return "noted"

wrapped = PydanticAgent(typed)
overridden = PydanticAgent(typed, model=FallbackModel(TestModel(custom_output_text="Fixed."), FunctionModel(reply)))
greeter = Agent("greeter", model=functools.partial(greet, greeting="Hi."))
own = Agent("own", model=Own())
provided = Agent("provided", model=FunctionModel(reply))
'''

EDITS = {
    "agent": [
        ('"Paris"', '"Lyon"', "model"),
        ('"key": "city"', '"key": "sales"', "model"),
        ('"ada"', '"bob"', "model"),
        ('"Done."', '"Ready."', "model"),
        ('"Bye."', '"Ciao."', "model"),
        ("Describe a city.", "Describe a town.", "tool describe"),
        ("round(value, 2)", "round(value, 3)", "tool describe"),
        ("sqrt(16)", "sqrt(25)", "tool describe, tool mail"),
        ("make(3)", "make(4)", "variable factor"),
        ("= 3, [", "= 4, [", "variable TOP_K"),
        ("[describe, mail, ", "[mail, ", "tools"),
        ("[describe, mail, ", "[describe, mail, search, ", "tools, tool search"),
        ("max_length=50", "max_length=60", "output"),
        ("File it.", "Shred it.", "tool file"),
        ('"found"', '"lost"', "tool file"),
        ('"temperature": 0', '"temperature": 1', "tool file"),
        ('"id": 1', '"id": 2', "variable rows"),
        ('"""Round."""', '"""Round it."""  # to cents', ""),
    ],
    "clerk": [
        ("File it.", "Shred it.", "instructions"),
        ("openai:large", "openai:huge", "model"),
        ("openai:small", "openai:tiny", "model"),
        ('"seed": 1', '"seed": 2', "model"),
        ('"temperature": 0', '"temperature": 1', "settings"),
        ('"k1"', '"k2"', ""),
    ],
    "wrapped": [
        ("Be brief.", "Be kind.", "instructions"),
        ('"noted"', '"saved"', "tool note"),
        ('"Hello"', '"Goodbye"', "model"),
        ("max_length=50", "max_length=60", "output"),
    ],
    "overridden": [('"Hello"', '"Goodbye"', "model"), ('"Fixed."', '"Other."', "model")],
    "greeter": [("greeting + ", "", "model"), ('"Hi."', '"Ho."', "model"), ('"Done."', '"Ready."', "model")],
    "own": [("Inherited.", "Changed.", "model")],
    "provided": [('"Hello"', '"Goodbye"', "model")],
}


@pytest.fixture
def run_all(monkeypatch):
    """Return a function that executes a source as a notebook does, one statement at a time."""

    def run(source):
        module = ModuleType("__main__")
        monkeypatch.setitem(sys.modules, "__main__", module)
        for statement in ast.parse(source).body:
            exec(compile(ast.Module([statement], []), "<cell>", "exec"), vars(module))
        return module

    return run


def code_of(agent):
    code = TurnCode()
    code.agent = agent
    return code


@pytest.mark.parametrize("name", EDITS)
def test_each_edit_is_named_and_only_one_of_the_model_outdates_its_replies(run_all, name):
    agent = getattr(run_all(NOTEBOOK), name)
    before, model = provenance_of(agent).stored, code_of(agent).for_model().made_by
    for old, new, parts in EDITS[name]:
        assert NOTEBOOK.count(old) == 1, old
        edited = getattr(run_all(NOTEBOOK.replace(old, new)), name)
        assert ", ".join(map(str, provenance_of(edited).edits(before))) == parts, old
        assert bool(code_of(edited).of_model().edits(model)) == (parts == "model"), old


def test_running_the_tools_is_no_edit_and_another_closure_is(run_all):
    def mail_in(notebook):
        return code_of(notebook.agent).for_tool("mail", read_only=False).made_by

    notebook = run_all(NOTEBOOK)
    before, mail = provenance_of(notebook.agent).stored, mail_in(notebook)
    with Watch(provenance_of(notebook.agent).reach.whole):
        notebook.search()
        notebook.mail("ada")
    assert provenance_of(notebook.agent).edits(before) == []
    assert not edits_between(mail, mail_in(notebook))
    assert edits_between(mail, mail_in(run_all(NOTEBOOK.replace("make(3)", "make(4)"))))


def test_moving_the_code_to_a_file_and_another_process_is_no_edit(run_all, tmp_path, monkeypatch):
    notebook = run_all(NOTEBOOK)
    (tmp_path / "moved.py").write_text("from __future__ import annotations\n" + NOTEBOOK)
    script = (
        "import moved\n"
        "from agentbook.durable.calls.provenance import provenance_of\n"
        f"for name in {list(EDITS)}:\n"
        "    print(provenance_of(getattr(moved, name)).stored)"
    )
    monkeypatch.setenv("PYTHONHASHSEED", "7")
    printed = subprocess.run([sys.executable, "-c", script], cwd=tmp_path, capture_output=True, text=True, check=True)
    for name, stored in zip(EDITS, printed.stdout.splitlines(), strict=True):
        assert provenance_of(getattr(notebook, name)).edits(stored) == []


def test_an_edit_of_the_last_of_many_tools_is_seen(run_all):
    source = "from agentbook import Agent, tool\n"
    for number in range(40):
        source += f"def helper{number}(): return 'result {number}'\n"
        source += f"@tool(read_only=True)\ndef tool{number}(): return helper{number}()\n"
    source += "agent = Agent('a', model='openai:gpt-5', tools=[globals()[f'tool{n}'] for n in range(40)])"
    before = provenance_of(run_all(source).agent).stored
    assert provenance_of(run_all(source.replace("result 39", "other")).agent).edits(before) == [
        EditedPart("tool", "tool39")
    ]


PRIVATE_NAMES = """
from dataclasses import dataclass
from agentbook import Agent, ScriptedModel, tool

_log, _RATE = [], 2

@dataclass
class _Bill:
    cents: int

def _total(bill):
    return bill.cents * _RATE

@tool(replay="unsafe")
def _pay(cents: int) -> int:
    _log.append(cents)
    return _total(_Bill(cents))

agent = Agent("billing", model=ScriptedModel(["Done."]), tools=[_pay])
"""


def test_the_cell_id_in_a_private_name_of_marimo_is_no_edit(monkeypatch):
    monkeypatch.setitem(sys.modules, "marimo", ModuleType("marimo"))

    def agent_in(cell, source):
        """Execute a cell as marimo does: the code has the cell's id in each private name."""
        module = ModuleType("__main__")
        monkeypatch.setitem(sys.modules, "__main__", module)
        exec(compile(re.sub(r"\b_", f"_cell_{cell}_", source), "<cell>", "exec"), vars(module))
        return module.agent

    before = provenance_of(agent_in("Hbol", PRIVATE_NAMES)).stored
    moved = agent_in("MJUe", PRIVATE_NAMES)
    assert provenance_of(moved).edits(before) == []
    edited = agent_in("vblA", PRIVATE_NAMES.replace("[], 2", "[], 3"))
    assert provenance_of(edited).edits(before) == [EditedPart("variable", "_RATE")]
