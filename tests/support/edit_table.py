"""Runs a row of `edit_rows.py` in a real kernel: its cells, a ``%%turn`` cell, its edit, and that cell twice more.

The model calls each offered tool once, and answers with a digest of its request and with the tools' results. So any
stale part shows in the answer, which is compared with that of a new run without tries.
"""

from __future__ import annotations

import hashlib
import json
import re
import uuid
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded
from support.edit_rows import Row
from support.kernels import Cell, Kernel
from support.providers.script import Answer, Call
from support.providers.server import ModelServer

_TOP = """
import agentbook, gc, json, os, time, urllib.request
from agentbook import Agent, FunctionAgent, ProviderModel, ToolCall, journaled_tools, mcp_tools, python_tool
from agentbook import sub_agent, tool
from support.deadlines import DEADLINE

book = %agentbook up
gc.freeze()  # or each %reset takes a second
NAME, MODEL, URL, OTHER_URL = {name!r}, "openai-chat:small", {url!r}, {other_url!r}
SHOP = [NAME]  # a list is no part of a provenance

def get(path):
    return urllib.request.urlopen(URL + path, SHOP[0].encode(), DEADLINE).read().decode()

def save(path, text):
    later = os.path.getmtime(path) + 5 if os.path.exists(path) else time.time()  # imports compare whole seconds
    with open(path, "w") as file:
        file.write(text)
    os.utime(path, (later, later))
"""

_RESULT = """
while asked.status == "running" and not asked.pending():
    time.sleep(0.02)
asks = asked.status != "completed" and asked.pending()
print(json.dumps([asked.id, None if asks else repr(asked.wait(DEADLINE))]))
"""

_NEW_RUN = """
SHOP[0] = "another shop"
print(repr(book.start(agent, f{message!r}).wait(DEADLINE)))
SHOP[0] = NAME
"""

_SERVICES = ("price", "fragile", "search", "daily", "hour", "stock", "order", "effect")
_KEPT = "`look` now (returns something else|fails)"
_NOTICES = {"kept": _KEPT, "cached": "Not run again: `look`", "unread": "Not run again: `python`"}


class World:
    """The provider, at two addresses, and the services that the rows' tools call.

    Attributes:
        counts: the requests, and the calls of each service.
        is_later: True after a row's edit. Some services then answer differently.
    """

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.is_later = False
        self._refunded: set[bytes] = set()
        self.server = ModelServer(partial(self._reply, "first"))
        self.other_server = ModelServer(partial(self._reply, "other"))
        self.server.routes = {f"/{name}": partial(self._serve, name) for name in _SERVICES}

    def close(self) -> None:
        self.server.close()
        self.other_server.close()

    def _serve(self, service: str, shop: bytes) -> tuple[int, bytes]:
        self.counts[service] += 1
        if service == "fragile" and self.is_later:
            return 503, b"down"
        if service == "effect":
            self._refunded.add(shop)
        before, later = {
            "search": ("old results", "new results"),
            "daily": ("wrong", "corrected"),
            "hour": ("early", "late"),
            "stock": ("plenty", "low"),
        }.get(service, ("10", "10"))
        if service == "order":
            return 200, b"refunded" if shop in self._refunded else b"open"
        return 200, (later if self.is_later else before).encode()

    def _reply(self, server: str, _path: str, body: dict) -> Answer:
        self.counts["request"] += 1
        messages = body["messages"]
        offered = [entry["function"] for entry in body.get("tools", ())]
        results = [str(message["content"]) for message in messages if message["role"] == "tool"]
        prompts = [str(message["content"]) for message in messages if message["role"] not in ("tool", "assistant")]
        request = json.dumps([server, body["model"], body.get("temperature"), offered, prompts], sort_keys=True)
        text = f"Reply {_digest(request)}: {' | '.join(results)}"
        remaining = _plan(offered, prompts, results)[len(results) :]
        remaining += [tool for tool in offered if tool["name"].startswith("final_")]
        if not remaining:
            return Answer(text)
        tool = remaining[0]
        known = {"code": prompts[-1].partition("Run: ")[2] or "df['amount'].sum()", "summary": text}
        arguments = {
            name: known.get(name, "lamp" if field.get("type", "string") == "string" else 7)
            for name, field in tool["parameters"].get("properties", {}).items()
        }
        return Answer(calls=(Call(tool["name"], arguments, f"call_{uuid.uuid4().hex[:12]}"),))


def _plan(offered: list[dict], prompts: list[str], results: list[str]) -> list[dict]:
    """Return the tools to call. "And check" repeats the first, and "if it is low" makes the last one conditional."""
    *instructions, question = prompts
    plan = [tool for tool in offered if not tool["name"].startswith("final_")]
    if question.endswith("and check."):
        plan.append(plan[0])
    condition = re.search(r"if it is (\w+)", question)
    if condition and condition[1] not in str([results, instructions]):
        plan.pop()
    return plan


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:8]


class Turn(NamedTuple):
    """One execution of the ``%%turn`` cell.

    Attributes:
        answer: None if the run waits for the user.
        paid: the number of model requests and searches.
    """

    run: str
    answer: str | None
    shown: str
    paid: int
    effects: int


class Notebook:
    """A kernel that the rows share. Each row starts with an empty namespace."""

    def __init__(self, kernel: Kernel, world: World) -> None:
        self._kernel = kernel
        self._world = world
        self._before_restart: dict[Row, Turn] = {}

    def start(self, rows: list[Row]) -> None:
        """Start the kernel. Those of `rows` that restart it have their first execution now, and share one restart."""
        self._start_kernel()
        self._before_restart = {row: self._first_turn(row) for row in rows if row.restart}
        if self._before_restart:
            self._kernel.stop()
            self._start_kernel()

    def check(self, row: Row) -> None:
        """Make a row's edit, and assert what the row expects."""
        first = self._before_restart[row] if row.restart else self._first_turn(row)
        self._world.is_later = True
        if row.restart:
            self._reset(row)
        self._run_all(row.after)
        second = self._kept_turn(row) if row.expects in ("kept", "in doubt") else self._turn(row)

        assert second.effects == 0, "an effect was repeated, or made without an approval"
        if row.expects == "asks":
            assert second.answer is None, "the cell does not ask"
            self._run("asked.cancel()")
            return
        assert second.answer is not None, "the cell asks"
        if row.expects == "varies":
            assert re.search(r"cache=True|\bclock\b", second.shown), "the cell does not say why it has paid"
            return
        last = self._check_answer(row, first, second)

        again = self._turn(row)
        assert (again.run, again.paid, again.effects) == (last.run, 0, 0), "the next execution is not free"
        if last is not second:
            assert not re.search(_KEPT, again.shown), "the notice has outlived the update"

    def _check_answer(self, row: Row, first: Turn, second: Turn) -> Turn:
        """Check the execution after the edit, and update its answer if the row needs that. Return the last one."""
        if row.expects == "answered":
            assert second.run == first.run
        elif row.expects in ("same", "in doubt"):
            assert (second.answer, second.paid) == (first.answer, 0)
        elif row.expects == "old reads":
            assert second.answer != first.answer, "the answer is stale"
            assert str(second.answer).partition(":")[2] == str(first.answer).partition(":")[2], "a read was not kept"
        else:
            current = self._answer_of_new_run(row)
            assert current != first.answer, "the row's edit changes nothing"
            if row.expects == "told" and second.answer == first.answer:
                assert re.search("was edited since|read_only=True", second.shown), "the answer is silently stale"
            elif row.expects in _NOTICES:
                return self._check_update(row, first, second, current)
            else:
                assert second.answer == current, "the answer is stale"
        return second

    def _check_update(self, row: Row, first: Turn, second: Turn, current: str) -> Turn:
        assert (second.answer, second.paid) == (first.answer, 0), "the recorded read was not kept"
        assert re.search(_NOTICES[row.expects], second.shown), "the answer is silently stale"
        updated = self._turn(row, "--reread")
        assert (updated.answer, updated.effects) == (current, 0)
        return updated

    def _start_kernel(self) -> None:
        self._kernel.start()
        self._run("%load_ext agentbook")

    def _reset(self, row: Row) -> None:
        self._kernel.heard.clear()  # each wait searches this list
        self._run("%reset -f")
        urls = {"url": self._world.server.url, "other_url": self._world.other_server.url}
        self._run(_TOP.format(name=f"row-{_digest(row.name)}", **urls))

    def _first_turn(self, row: Row) -> Turn:
        self._world.is_later = False
        self._reset(row)
        self._run_all(row.before)
        return self._turn(row)

    def _turn(self, row: Row, option: str = "") -> Turn:
        before = self._world.counts.copy()
        wait = "" if row.expects in ("asks", "answered") else "--wait"
        cell = self._run(f"%%turn agent {wait} {option} -o asked\n{row.message}", _digest(row.name))
        run, answer = json.loads(self._run(_RESULT).text.splitlines()[-1])
        spent = self._world.counts - before
        shown = cell.text + cell.card
        print(shown)  # for the report of a failure
        return Turn(run, answer, shown, spent["request"] + spent["search"], spent["effect"])

    def _kept_turn(self, row: Row) -> Turn:
        """Execute a cell that must ask, and then keep its answer."""
        before = self._world.counts.copy()
        cell = self._kernel.execute(f"%%turn agent -o asked\n{row.message}", cellId=_digest(row.name))
        assert re.search(_KEPT, cell.refusal), "the cell does not ask"
        assert (self._world.counts - before).keys().isdisjoint({"request", "effect"})
        self._turn(row, "--keep")
        return self._turn(row)

    def _answer_of_new_run(self, row: Row) -> str:
        return self._run(_NEW_RUN.format(message=row.message)).text.splitlines()[-1]

    def _run_all(self, cells: tuple[str, ...]) -> None:
        for code in cells:
            self._run(code)

    def _run(self, code: str, cell_id: str = "") -> Cell:
        cell = self._kernel.begin(code, cellId=cell_id or uuid.uuid4().hex)
        try:
            cell.wait()
        finally:
            if not cell.has_ended:  # it may wait for an approval, and the next row needs the kernel
                self._kernel.interrupt()
        assert not cell.errors, cell.errors[0]
        return cell


@contextmanager
def shared_notebook(request: pytest.FixtureRequest, folder: Path) -> Iterator[Notebook]:
    """Open the notebook for the selected tests of a module, which have the parameter ``row``."""
    rows = [item.callspec.params["row"] for item in request.session.items if item.path == request.path]
    with ExitStack() as stack:
        world = stack.enter_context(closing(World()))
        kernel = Kernel(folder, **world.server.environment)
        stack.callback(embedded.down, Settings(dir=folder / "store"), force=True)
        stack.callback(kernel.stop)
        notebook = Notebook(kernel, world)
        notebook.start(rows)
        yield notebook
