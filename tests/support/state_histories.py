"""Generated plans that change a run's tables, variables and files, the agents that follow them, and their oracle.

A plan is the run's input: a list of replies, each a list of calls. A call is Python code, or a sub-agent's own plan.
The oracle executes that code in a plain dictionary and a folder, and knows nothing about the journal.
"""

from __future__ import annotations

import json
import random
import tempfile
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

import pandas as pd

import agentbook
from agentbook import Agent, ToolCall, sub_agent, tool
from support import state_probes

FILES = {"./notes.txt": b"start", "./data/a.csv": b"1,2", "./data/b.csv": b""}

# No change is idempotent, so one that is repeated or lost shows. N is a number that only this change has.
TABLE_CHANGES = (
    "df['amount'] += N",
    "df.iloc[0, 0] = df.iloc[0, 0] * 2 + N",
    "df['cN'] = df['amount'] / 4",
    "df['cN'] = 'text N'",
    "df['cN'] = df['amount']\ndf['cN'] += 1\ndel df[df.columns[3]]",
    "df = df[df['amount'] != df['amount'].max()]",
    "df = df.sort_values('amount', ascending=N % 2 == 0)\ndf['amount'] -= df.index",
    "df['tags'].iloc[0].append(N)",
)
VARIABLE_CHANGES = (
    "log.append(N)",
    "log[0]['seen'].append(N)",
    "count += N",
    "extra = {'n': (N, count)}",
    "extra = 0\ndel extra\ncount += 1",
)
FILE_CHANGES = (
    "(FOLDER / 'notes.txt').write_bytes((FOLDER / 'notes.txt').read_bytes() + b' N')",
    "(FOLDER / 'dN').mkdir()\n(FOLDER / 'dN/new.txt').write_text(str(count))",
    "for _ in sorted(FOLDER.glob('d*/*'))[:1]: _.rename(FOLDER / 'moved-N')\n_ = 0\ndel _",
    "for _ in sorted(FOLDER.glob('d*/*'))[-1:]: _.unlink()\n_ = 0\ndel _",
)
DEFINITIONS = (
    "import math\ndef scaled(x):\n    return math.ceil(x * count) + N",
    "if 'box' not in globals():\n    class Box:\n        def total(self):\n            return sum(self.items) + count\n"
    "    box = Box()\n    box.items = []\nbox.items.append(N)",
)
BEFORE_ERROR = ("log.append('late')", "df['amount'] *= 3")
"""Changes in place, which the generated ones may not include. Only an error in the Python tool keeps them."""


def initial_variables(count=1):
    amounts = list(range(10, 130, 10))
    table = pd.DataFrame({"amount": amounts, "name": list("abcdefghijkl"), "tags": [[n] for n in amounts]})
    return {"df": table, "log": [{"seen": []}], "count": count, "extra": "given"}


def write_initial_files(folder):
    for name, content in FILES.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)


@dataclass(frozen=True)
class Step:
    """One tool call of a plan.

    Attributes:
        tool: ``change`` (state only), ``pay`` (unsafe), ``python`` or ``helper``.
        changes: the code before and after the place where a fault can interrupt it.
        raises: whether the code ends with an error.
        dies: whether the code ends by killing its process.
        replies: the plan of a ``helper``.
    """

    position: str
    tool: str
    changes: tuple[str, ...] = ()
    raises: bool = False
    dies: bool = False
    replies: Plan = ()


Plan = tuple[tuple[Step, ...], ...]


class Generator:
    """Makes plans from a seed, with calls of some `tools`. One call in four raises."""

    def __init__(self, seed, tools):
        self._random = random.Random(seed)
        self._tools = tools
        self._decks = {}
        self._number = 0

    def _draw(self, cards):
        """Draw without replacement, so that a short plan has variety."""
        if not self._decks.get(cards):
            self._decks[cards] = self._random.sample(cards, len(cards))
        return self._decks[cards].pop()

    def plan(self, calls, prefix=""):
        replies = []
        while calls:
            size = min(calls, self._draw((1, 2, 3)))
            positions = [f"{prefix}{len(replies) + 1}.{number + 1}" for number in range(size)]
            replies.append(tuple(map(self.step, positions)))
            calls -= size
        return tuple(replies)

    def step(self, position):
        name = self._draw(self._tools)
        while name == "helper" and "/" in position:
            name = self._draw(self._tools)
        if name == "helper":
            return Step(position, name, replies=self.plan(2, f"{position}/"))
        kinds = [TABLE_CHANGES, VARIABLE_CHANGES, FILE_CHANGES]
        self._random.shuffle(kinds)
        kinds = kinds[: self._draw((2, 3))]
        if name == "python":
            kinds.insert(self._draw((0, 2)), DEFINITIONS)
        changes = [self._change(kind) for kind in kinds]
        return Step(position, name, (changes[0], "\n".join(changes[1:])), self._draw((True, False, False, False)))

    def _change(self, kind):
        self._number += 1
        return self._draw(kind).replace("N", str(self._number))


def steps_of(plan):
    """Return a plan's calls in the order in which they end."""
    return [each for reply in plan for step in reply for each in (*steps_of(step.replies), step)]


def with_steps(plan, *new):
    """Return a plan in which some calls replace those at their positions."""
    by_position = {step.position: step for step in new}

    def chosen(step):
        return by_position.get(step.position) or replace(step, replies=with_steps(step.replies, *new))

    return tuple(tuple(map(chosen, reply)) for reply in plan)


# The oracle


@dataclass(frozen=True)
class Expected:
    """What the oracle says about a position. A model's reply has only `state`.

    Attributes:
        state: the description of the state after the call.
        status: as `Call.status`.
        saw: what the call's code reports about the state that it started from.
        changed: the data and files that it changed.
    """

    state: str
    status: str = "completed"
    saw: str = ""
    changed: frozenset[str] = frozenset()


class Oracle:
    """Interprets a plan. A state is what plain Python leaves after the code of the calls that are not undone."""

    def __init__(self, plan, *, interrupted=(), count=1):
        self.positions = {}
        self._interrupted = interrupted
        self._kept = (f"count = {count}",)
        self._follow(plan, "")
        self.final = _after(self._kept).state

    def _follow(self, plan, prefix):
        for turn, reply in enumerate((*plan, ()), 1):
            self.positions[f"{prefix}{turn}.0"] = Expected(_after(self._kept).state)
            for step in reply:
                self.positions[step.position] = self._call(step)

    def _call(self, step):
        before = _after(self._kept)
        saw = before.seen[step.tool == "python"]
        if step.position in self._interrupted:
            return Expected(before.state, "unknown")
        if step.dies:
            return Expected(before.state, "failed")
        if step.raises and step.tool != "python":
            return Expected(before.state, "failed", saw)
        if step.tool == "helper":
            saw = ""
            self._follow(step.replies, f"{step.position}/")
        self._kept += step.changes + (BEFORE_ERROR if step.raises else ())
        after = _after(self._kept)
        changed = frozenset(name for name, _ in before.values.items() ^ after.values.items())
        return Expected(after.state, "failed" if step.raises else "completed", saw, changed)


@dataclass(frozen=True)
class _Result:
    state: str
    seen: dict[bool, str]
    values: dict[str, object]


@cache
def _after(changes):
    with tempfile.TemporaryDirectory() as folder:
        write_initial_files(Path(folder))
        variables = {**initial_variables(), "FOLDER": Path(folder)}
        for code in changes:
            exec(code, variables)
        files = state_probes.files_in(folder)
        seen = {flag: state_probes.observe(variables, folder, runs_code=flag) for flag in (False, True)}
    data = {name: state_probes.described(variables[name]) for name in state_probes.DATA if name in variables}
    return _Result(state_probes.describe(variables, files), seen, data | files)


# The agents


def calls_for(reply, traps):
    """Return the name and the arguments of each call of a reply. `traps` is the folder of `state_probes.halfway`."""
    return [(step.tool, _arguments(step, traps)) for step in reply]


def input_for(plan, traps):
    return json.dumps([calls_for(reply, traps) for reply in plan])


def _arguments(step, traps):
    if step.tool == "helper":
        return {"input": input_for(step.replies, traps)}
    probes = "__import__('importlib').import_module('support.state_probes')"
    lines = [step.changes[0], f"{probes}.halfway({str(traps)!r}, {step.position!r})", step.changes[1]]
    if step.dies:
        lines.append("__import__('os').kill(__import__('os').getpid(), 9)")
    if step.raises:
        lines += [*BEFORE_ERROR, "raise LookupError('planned')"]
    if step.tool != "python":
        return {"code": "\n".join(lines)}
    code = "\n".join([f"print({probes}.observe(globals(), '.', runs_code=True))", *lines])
    return {"code": code.replace("FOLDER", "__import__('pathlib').Path()")}


def execute(code: str) -> str:
    """Change the state, and return what it was."""
    with ToolCall.state.checkout() as folder:
        saw = state_probes.observe(ToolCall.state, folder, runs_code=False)
        try:
            exec(code, {"FOLDER": folder}, ToolCall.state)
        except LookupError as error:
            raise LookupError(saw) from error
    return saw


OWN_TOOLS = {"change": {"state_only": True}, "pay": {"replay": "unsafe", "state": True, "on_unknown": "tell_model"}}


async def _reply(request):
    plan = json.loads(request.messages[0].content)
    turn = sum(message.role == "assistant" for message in request.messages)
    return [ToolCall(name, arguments) for name, arguments in plan[turn]] if turn < len(plan) else "done"


def _pydantic_reply(messages, _):
    from pydantic_ai import ModelResponse, TextPart, ToolCallPart

    plan = json.loads(messages[0].parts[-1].content)
    turn = sum(message.kind == "response" for message in messages)
    if turn == len(plan):
        return ModelResponse([TextPart("done")])
    return ModelResponse([ToolCallPart(name, arguments) for name, arguments in plan[turn]])


def _agent(name, *more):
    own = [tool(name=each, **options)(execute) for each, options in OWN_TOOLS.items()]
    return Agent(name, model=_reply, tools=[*own, agentbook.python_tool(approve=False, env=["TRAP"]), *more])


def _pydantic_agent(name):
    import pydantic_ai
    from pydantic_ai.models.function import FunctionModel

    def change(code: str) -> str:
        try:
            return execute(code)
        except LookupError as error:
            raise pydantic_ai.ToolFailed(str(error)) from error  # any other error would end the agent's run

    own = [pydantic_ai.Tool(change, name=each, metadata={"agentbook": options}) for each, options in OWN_TOOLS.items()]
    return pydantic_ai.Agent(
        FunctionModel(_pydantic_reply), name=name, tools=[*own, agentbook.python_tool(approve=False, env=["TRAP"])]
    )


DRIVERS = {
    "agent": lambda: _agent("analyst", sub_agent("helper", "Delegate.", _agent("assistant"))),
    "pydantic-ai": lambda: _pydantic_agent("analyst"),
    "pydantic-ai-helper": lambda: _agent("analyst", sub_agent("helper", "Delegate.", _pydantic_agent("assistant"))),
}
