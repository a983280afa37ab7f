"""Tries see each edit of code and data, and nothing else (internals/calls.md, Results of other code)."""

import ast
import itertools
import linecache
import re
import subprocess
import sys
import sysconfig
from types import ModuleType

import pytest

from agentbook.durable.calls.provenance import code_and_data, provenance_of

NOTEBOOK = '''
import dataclasses, enum, functools, logging, math, uuid
from collections import Counter, defaultdict
from pathlib import Path
from typing import Annotated, Literal, NamedTuple

import numpy as np
import pandas as pd
import pydantic_ai
from pydantic import AfterValidator, BaseModel, Field, field_validator
from pydantic_ai.capabilities import Hooks
from pydantic_ai.models.function import FunctionModel

from agentbook import Agent, FunctionAgent, ModelReply, PydanticAgent, ScriptedModel, ToolCall, sub_agent, tool

log = logging.getLogger(__name__)
df = pd.DataFrame({"city": ["Oslo", "Rome", None], "sales": [10, 20, 30]}, index=list("xyz"))
weights, rates = np.array([[0.5, 1.5]]), pd.Series([7.5], name="rate")
rows, tags, folder = [{"id": 1, "tags": {"new", "old"}}], {"red", "green", "blue"}, Path("reports")
CONFIG = {"region": "north", "api_key": "k1", "url": "postgres://ada:first@host"}
groups = defaultdict(list, a=[4])
sent, calls, last = [], Counter(), "nobody"

class Unit(enum.Enum):
    METER = "m"

class Point(NamedTuple):
    x: int = 0

@dataclasses.dataclass
class Settings:
    limit: int
    unit: Unit = Unit.METER
    session: uuid.UUID = dataclasses.field(default_factory=uuid.uuid4)
    served: int = 0

    @functools.cached_property
    def double(self):
        return self.limit * 2

    def __repr__(self):
        raise AssertionError

settings = Settings(limit=5)

class Base:
    @staticmethod
    def scale():
        return 100

class Report(Base):
    TITLE = "Sales"

    @property
    def width(self):
        return 80

    def render(self, value: "Unknown"):
        return f"{self.TITLE}: {value * self.scale()}"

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
    text: Annotated[str, AfterValidator(lambda text: text.strip())] = Field(max_length=50)
    point: Point | None = None

    @field_validator("text")
    @classmethod
    def check(cls, text):
        return text.lower()

@tool(read_only=True)
def describe(city: str, key: Literal["sales", "city"] = "sales") -> str:
    """Describe a city."""
    found = df[df.city == city]
    found["share"] = 1
    copy = df.copy()
    copy.loc["x", "sales"] = 0
    matches = [row for row in rows if row["id"]]
    matches.sort(key=len)
    total = weights[0, 0]
    total += rates.sum()
    log.info("%s", (open, tags, folder, CONFIG["region"], groups[city], settings.double, sent, calls, last, Point()))
    return Report().render(rounded(shared() + total))

def make(factor):
    seen = []

    @tool(replay="unsafe", timeout=9)
    def mail(to: str) -> float:
        global last
        last = to
        seen.append(to)
        sent.append(to)
        calls[to] += 1
        settings.served += 1
        return shared() * factor
    return mail

@tool(read_only=True)
def search() -> str:
    return "found"

mail = make(3)
clerk = Agent("clerk", model="openai:gpt-5", instructions="File it.", tools=[search])
agent = Agent(
    "analyst",
    model=ScriptedModel([ToolCall("describe", {"city": "Paris", "key": "city"}), ModelReply(text="Done.")]),
    tools=[describe, mail, sub_agent("file", "Files.", clerk)],
    output=Answer,
    history=Agent.keep_recent(1000),
    max_result_characters=500,
)

@dataclasses.dataclass
class Deps:
    customer: str
    notes: list

def reply(messages, info):
    return "Hello"

typed = pydantic_ai.Agent(
    FunctionModel(reply), name="typed", instructions="Be brief.", deps_type=Deps, output_type=Answer,
    capabilities=[Hooks(before_run=lambda ctx: print("start"))],
)

@typed.tool
def note(ctx: pydantic_ai.RunContext[Deps], text: str) -> str:
    ctx.deps.notes.append(text)
    return "noted"

deps = Deps("Ada", [])
wrapped = PydanticAgent(typed, deps=deps)

def loop(question: str):
    def lookup(order: int):
        """Find an order."""
    return [lookup, rounded]

looping = FunctionAgent(loop)
'''

_cells = itertools.count()


@pytest.fixture
def run_all(monkeypatch):
    """Return a function that executes a source as a notebook does, one statement at a time."""

    def run(source, module=None):
        module = module or ModuleType("__main__")
        monkeypatch.setitem(sys.modules, "__main__", module)
        file = f"<cell {next(_cells)}>"
        monkeypatch.setitem(linecache.cache, file, (len(source), None, source.splitlines(keepends=True), file))
        for statement in ast.parse(source).body:
            exec(compile(ast.Module([statement], []), file, "exec"), vars(module))
        return module

    return run


def stored(notebook):
    return [provenance.stored for provenance in provenances(notebook)]


def provenances(notebook):
    subjects = notebook.agent, notebook.wrapped, notebook.looping, notebook.describe.function, notebook.mail.function
    return [*map(code_and_data, subjects), provenance_of([notebook.agent.made_of["model"]], entries=True)]


EDITS = {
    "agent": [
        ('"Paris"', '"Lyon"', "model"),
        ('"key": "city"', '"key": "sales"', "model"),
        ('"Done."', '"Ready."', "model"),
        ("Describe a city.", "Describe a town.", "tool describe"),
        ("make(3)", "make(4)", "tool mail"),
        ("timeout=9", "timeout=90", "tool mail"),
        ("sqrt(16)", "sqrt(25)", "tool describe, tool mail"),
        ("describe, mail, ", "describe, ", "tool mail"),
        ("describe, mail, ", "mail, describe, ", "tools"),
        ("text.lower()", "text.upper()", "output"),
        ("text.strip()", "text.title()", "output"),
        ("max_length=50", "max_length=60", "output"),
        ("keep_recent(1000)", "keep_recent(2000)", "history"),
        ("characters=500", "characters=600", "max_result_characters"),
        ("File it.", "Shred it.", "tool file"),
        ('"found"', '"lost"', "tool file"),
        ("20, 30", "21, 30", "variable df"),
        ('"""Round."""', '"""Round it."""  # to cents', ""),
    ],
    "describe.function": [
        ('= "sales")', '= "city")', "code"),
        ("city: str", "city: int", "code"),
        ("round(value, 2)", "round(value, 3)", "code"),
        ("return function(*args)", "return -function(*args)", "code"),
        ("return 100", "return 10", "code"),
        ("return 80", "return 72", "code"),
        ('"Sales"', '"Costs"', "code"),
        ("math, uuid", "uuid", "code"),
        ('"Rome"', '"Roma"', "variable df"),
        ('"xyz"', '"xyw"', "variable df"),
        ("1.5]]", "2.5]]", "variable weights"),
        ("7.5", "8.5", "variable rates"),
        ('"old"', '"used"', "variable rows"),
        ('"blue"', '"pink"', "variable tags"),
        ('"reports"', '"archive"', "variable folder"),
        ('"north"', '"south"', "variable CONFIG"),
        ("a=[4]", "a=[5]", "variable groups"),
        ("limit=5", "limit=6", "variable settings"),
        ('"k1"', '"k2"', ""),
        (":first@", ":second@", ""),
        ("make(3)", "make(4)", ""),
    ],
    "wrapped": [
        ("Be brief.", "Be kind.", "instructions"),
        ('"noted"', '"saved"', "tool note"),
        ('"Hello"', '"Goodbye"', "model"),
        ('"Ada"', '"Bob"', "deps"),
        ('"start"', '"begin"', "capabilities"),
        ("text.lower()", "text.upper()", "output"),
    ],
    "looping": [
        ("Find an order.", "Find a parcel.", "function"),
        ("order: int", "order: str", "function"),
        ('"""Round."""', '"""Round it."""', "function"),
    ],
}


@pytest.mark.parametrize("subject", EDITS)
def test_each_edit_is_named(run_all, subject):
    before = code_and_data(eval(subject, vars(run_all(NOTEBOOK)))).stored
    found = []
    for old, new, _ in EDITS[subject]:
        assert NOTEBOOK.count(old) == 1, old
        edited = eval(subject, vars(run_all(NOTEBOOK.replace(old, new))))
        found.append((old, new, ", ".join(code_and_data(edited).edits(before))))
    assert found == EDITS[subject]


def test_a_model_is_compared_without_global_containers(run_all):
    source = 'PROMPTS, rows = {"a": "Hi", "b": "Ho"}, [1]\ndef model(request): return PROMPTS["a"], rows'

    def model(source):
        return provenance_of([run_all(source).model], entries=True)

    assert model(source.replace("Ho", "Ha").replace("1", "2")).edits(model(source).stored) == []
    assert model(source.replace("Hi", "Ha")).edits(model(source).stored) == ["variable PROMPTS.a"]


def test_running_the_tools_is_no_edit(run_all):
    notebook = run_all(NOTEBOOK)
    before = stored(notebook)
    notebook.describe("Oslo")
    notebook.mail("ada")
    notebook.deps.notes.append("a")
    assert stored(notebook) == before


def test_moving_the_code_to_a_file_and_another_process_is_no_edit(run_all, tmp_path, monkeypatch):
    notebook = run_all(NOTEBOOK)
    postponed = "from __future__ import annotations\n"
    (tmp_path / "moved.py").write_text(postponed + NOTEBOOK)
    script = (
        "import moved\n"
        "from agentbook.durable.calls.provenance import code_and_data\n"
        "for subject in moved.agent, moved.wrapped, moved.looping, moved.describe.function:\n"
        "    print(code_and_data(subject).stored)"
    )
    monkeypatch.setenv("PYTHONHASHSEED", "7")
    printed = subprocess.run([sys.executable, "-c", script], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert printed.stdout.splitlines() == stored(notebook)[:4]


def test_an_edit_of_the_last_of_many_tools_is_seen(run_all):
    source = "from agentbook import Agent, tool\n"
    for number in range(40):
        source += f"def helper{number}(): return 'result {number}'\n"
        source += f"@tool(read_only=True)\ndef tool{number}(): return helper{number}()\n"
    source += "agent = Agent('a', model='openai:gpt-5', tools=[globals()[f'tool{n}'] for n in range(40)])"
    before = code_and_data(run_all(source).agent).stored
    assert code_and_data(run_all(source.replace("result 39", "other")).agent).edits(before) == ["tool tool39"]


READER = """
import functools, heapq, json, random
import pandas as pd
db = {"orders": [{"id": 1}]}
df = pd.DataFrame({"a": [1.0, None]})
def read(): return db, df
def save(value, into): into["x"] = value
def find(): return db["orders"][0]
class Store:
    def __init__(self, data): self.data = data
    def wipe(self): self.data.clear()
"""


@pytest.mark.parametrize(
    ("cell", "state"),
    [
        ("def f(): db['orders'].append(2)", "db"),
        ("def f(): del db['orders']", "db"),
        ("def f():\n global db\n db = {}", "db"),
        ("def f():\n for order in db.get('orders'): order['id'] += 1", "db"),
        ("def f():\n orders = sorted(db['orders'])\n orders[0]['id'] = 2", "db"),
        ("def f(): save(df, db)", "db"),
        ("def f(): save(1, into=db)", "db"),
        ("def f(run): run.step('save', save, 1, db)", "db"),
        ("def f(): find()['id'] = 2", "db"),
        ("def f(): Store(db).wipe()", "db"),
        ("def f(): random.shuffle(db['orders'])", "db"),
        ("def f(actions): actions[0](db)", "db"),
        ("def f(same=db): same.clear()", "db"),
        ("f = [lambda: db.pop('orders')]", "db"),
        ("f = functools.partial(save, 1, db)", "db"),
        ("store = Store(db)", "db"),
        ("def g(): db.clear()\ndef f(): g()", "db"),
        ("def g(): db.clear()\ndef make(): return dict(model=g)\nf = lambda: make()", "db"),
        ("def load(): db.clear()\nload()", ""),
        ("def f(): df.loc[0, 'a'] = 2", "df"),
        ("def f(): df.dropna(inplace=True)", "df"),
        ("def f(): df.columns = ['b']", "df"),
        ("def f(df): df.dropna(inplace=True)", ""),
        ("def f(): return json.dumps(db), df.dropna(inplace=False), save(db, {})", ""),
        ("def f():\n orders = list(db['orders'])\n orders.append(2)", ""),
        ("db['x'] = 1\ndef f(): pass", ""),
    ],
)
def test_a_variable_that_another_tool_changes_is_state(run_all, cell, state):
    notebook = run_all(READER)
    before = code_and_data(notebook.read).stored
    run_all(cell, notebook)
    notebook.tools = [vars(notebook).get("f")]
    notebook.db["y"] = notebook.df["y"] = 1
    assert code_and_data(notebook.read).edits(before) == [f"variable {name}" for name in ("db", "df") if name != state]


def test_a_function_without_source_may_change_whatever_it_names(run_all):
    notebook = run_all(READER)
    before = code_and_data(notebook.read).stored
    exec("def f(): return db", vars(notebook))
    notebook.db["y"] = 1
    assert code_and_data(notebook.read).edits(before) == []


def test_an_unhashable_class_is_passed_over(run_all):
    source = "class Meta(type): __hash__ = None\nclass Odd(metaclass=Meta): pass\nodd, rows = Odd(), [Odd(), 1]\n"
    source += "def read(): return Odd, odd, rows"
    before = code_and_data(run_all(source).read).stored
    assert code_and_data(run_all(source.replace("1]", "2]")).read).edits(before) == ["variable rows"]


def test_a_large_value_is_sampled_and_a_cyclic_one_ends(run_all):
    notebook = run_all("def read(): return value\nvalue = [[number] for number in range(100_000)]")
    notebook.value[0].append(notebook.value)
    before = code_and_data(notebook.read)
    assert len(str(before.parts["variable value"])) < 100_000
    notebook.value[50_000:] = [[0]] * 50_000
    assert code_and_data(notebook.read).edits(before.stored) == ["variable value"]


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
        """Execute a cell as marimo does: the code has the cell's id in each private name, and the source has not."""
        file = f"<cell {next(_cells)}>"
        monkeypatch.setitem(linecache.cache, file, (len(source), None, source.splitlines(keepends=True), file))
        module = ModuleType("__main__")
        monkeypatch.setitem(sys.modules, "__main__", module)
        exec(compile(re.sub(r"\b_", f"_cell_{cell}_", source), file, "exec"), vars(module))
        return module.agent

    before = code_and_data(agent_in("Hbol", PRIVATE_NAMES)).stored
    moved = agent_in("MJUe", PRIVATE_NAMES + "_log.append(5)")
    assert code_and_data(moved).edits(before) == []
    edited = agent_in("vblA", PRIVATE_NAMES.replace("[], 2", "[], 3"))
    assert code_and_data(edited).edits(before) == ["variable _RATE"]


LIBRARY = """
class Saver:
    def __init__(self):
        self.tasks = []

class Message:
    def __init__(self, content, model=None):
        self.content, self.model, self.id = content, model, uuid.uuid4()

class Graph:
    def __init__(self, model, tools, prompt, **settings):
        system_message = Message(prompt)
        self.nodes = {"model": lambda: (model, system_message, settings)}
        self.tools_by_name = {tool.__name__: tool for tool in tools}
        self.backend, self.replies, self.id, self.prompt_tokens = Saver(), [], uuid.uuid4(), 0

    def invoke(self, message, config):
        self._default_model = Message("", model="resolved")
        self.replies.append(self._default_model)
        self.backend.tasks.append(self._default_model)
        self.prompt_tokens += 1
        return [tool() for tool in self.tools_by_name.values()]
"""

WITH_GLOBAL_GRAPH = """
import uuid
from graphs import Graph
from agentbook import FunctionAgent, journaled_tools

paid, RATE = [], 2

def refund():
    paid.append(RATE)
    return "sent"

graph = Graph("small", journaled_tools([refund]), "Be kind.", temperature=0, max_tokens=9, api_key="k1")
config = {"configurable": {"thread_id": str(uuid.uuid4())}}

def invoke(message):
    return graph.invoke(message, config)

agent = FunctionAgent(lambda message: invoke(message), name="support")
"""


@pytest.fixture
def library(monkeypatch):
    library = ModuleType("graphs")
    library.__file__ = f"{sysconfig.get_path('purelib')}/graphs.py"
    monkeypatch.setitem(sys.modules, "graphs", library)
    exec(compile(f"import uuid{LIBRARY}", library.__file__, "exec"), vars(library))


def test_what_a_tool_of_an_imported_graph_changes_is_state(run_all, library):
    imported = run_all(WITH_GLOBAL_GRAPH)
    notebook = run_all("import agentbook\ndef ask(text): graph.invoke(text, {})\nagent = agentbook.FunctionAgent(ask)")
    notebook.graph = imported.graph
    before = code_and_data(notebook.agent).stored
    notebook.ask("Refund me.")
    assert code_and_data(notebook.agent).edits(before) == []


@pytest.mark.parametrize(
    ("old", "new", "edits"),
    [
        ("k1", "k2", []),
        ("kind", "brief", ["variable graph"]),
        ("small", "large", ["variable graph"]),
        ("temperature=0", "temperature=1", ["variable graph"]),
        ("max_tokens=9", "max_tokens=99", ["variable graph"]),
        ("sent", "paid", ["function", "variable graph"]),
        ("[], 2", "[], 3", ["variable RATE"]),
        ("def invoke(message):", 'def invoke(message):\n    "Try again."', ["function"]),
    ],
)
def test_the_definition_of_a_librarys_agent_is_compared_and_its_state_is_not(run_all, library, old, new, edits):
    notebook = run_all(WITH_GLOBAL_GRAPH)
    before = code_and_data(notebook.agent).stored
    notebook.invoke("Refund me.")
    assert code_and_data(notebook.agent).edits(before) == []
    assert code_and_data(run_all(WITH_GLOBAL_GRAPH.replace(old, new)).agent).edits(before) == edits
