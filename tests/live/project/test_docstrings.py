"""The examples in the package's docstrings run, and print what they say.

An example may use the names of its module, the public names of agentbook, the files of `write_files`, and these:

- `book`: an open book.
- `agent`: calls `lookup` and `refund` for order 42. `stricter` refuses the refund.
- `run`: its completed run, ``order-42``. In `halted_run`, the outcome of the refund is unknown.
- `run_agent`: another library's agent loop.

A function named ``test_…`` is called.
"""

import ast
import asyncio
import datetime
import doctest
import gc
import importlib
import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from support import docstring_shop as shop
from support.processes import environment
from support.providers.script import Answer, Call

import agentbook
from agentbook import crashlab

ROOT = Path(__file__).parents[3]
TESTS = ROOT / "tests"
KILLS_ITS_PROCESS = "agentbook.crashlab.faults:crash"
# Indented lines do not count, because most are the bodies of functions that the example only defines.
NEEDS_SETUP = re.compile(
    r"(?m)^(?! ).*(\b(book|run)\.|\b(journaled|Durable|open|app|holder|two_holders)\(|\.(jsonl|py)\b)"
    r"|^def test_|^try:"
)
FLAGS = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE | doctest.IGNORE_EXCEPTION_DETAIL


def find_examples():
    """Yield the doctests from the source, so that collecting them imports no optional library."""
    for path in sorted((ROOT / "agentbook").rglob("*.py")):
        source = path.read_text("utf-8")
        if ">>> " not in source:
            continue
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        for node in ast.walk(ast.parse(source)):
            if not isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
                continue
            text = ast.get_docstring(node) or ""
            if ">>> " in text:
                name = f"{module}:{getattr(node, 'name', '')}"
                yield doctest.DocTestParser().get_doctest(text, {}, name, str(path), node.body[0].lineno - 1)


def source_of(example):
    return "".join(statement.source for statement in example.examples)


EXAMPLES = list(find_examples())
IN_PROCESS = [example for example in EXAMPLES if example.name != KILLS_ITS_PROCESS]
PLAIN = [example for example in IN_PROCESS if not NEEDS_SETUP.search(source_of(example))]
LIVE = [example for example in IN_PROCESS if example not in PLAIN]


def check(example, **names):
    module = importlib.import_module(example.name.partition(":")[0])
    words = set(re.findall(r"\w+", source_of(example)))
    public = {name: getattr(agentbook, name) for name in words.intersection(dir(agentbook))}
    modules = {"agentbook": agentbook, "crashlab": crashlab, "asyncio": asyncio, "os": os, "sys": sys}
    example.globs = vars(datetime) | vars(shop) | public | modules | vars(module) | names
    report = []
    result = doctest.DocTestRunner(verbose=False, optionflags=FLAGS).run(example, out=report.append, clear_globs=False)
    assert not result.failed, "".join(report)
    for name in words:
        if name.startswith("test_"):
            example.globs[name]()
    example.globs.clear()


def write_files(source, request):
    shutil.copy(TESTS / "support/agents" / "mcp_server.py", "shop_server.py")
    shutil.copy(TESTS / "unit" / "crashlab" / "tutorial" / "fence_solutions.py", "solutions.py")
    Path("chart.png").write_bytes(b"\x89PNG\r\n\x1a\n")
    if "order-42.jsonl" in source:
        request.getfixturevalue("run").export("order-42.jsonl")
    if "verify(" in source:
        request.getfixturevalue("run").prove("refund").save("refund.tlog-proof")


@pytest.fixture
def agent():
    return shop.billing()


@pytest.fixture
def run(book, agent):
    run = book.start(agent, "Refund order 42.", run_id="order-42")
    run.wait()
    return run


@pytest.fixture
def halted_run(book, agent):
    crashlab.holder(agent, start="halted", input="Refund order 42.", fault="inside_tool:refund").wait()
    return book.start(agent, "Refund order 42.", run_id="halted")


@pytest.fixture
def project(settings, provider, tmp_path, monkeypatch):
    """An empty folder, in which `agentbook.open` uses the test's server, and models the local provider."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SLACK_WEBHOOK_URL", "https://hooks.example/unused")
    provider.say(Answer(calls=(Call("refund", {"order": 42}),)), Answer("Order 42 is refunded."))
    open_book = agentbook.open
    with ExitStack() as books:
        monkeypatch.setattr(agentbook, "open", lambda **more: books.enter_context(open_book(settings=settings, **more)))
        yield
    agentbook.record(None)
    gc.collect()  # so that an unclosed socket fails the example that opened it


def test_no_example_is_skipped():
    assert [example.name for example in EXAMPLES if "+SKIP" in example.docstring] == []


def test_the_examples_that_need_no_book(agent):
    for example in PLAIN:
        check(example, agent=agent)


@pytest.mark.parametrize("example", LIVE, ids=lambda example: example.name)
def test_an_example_that_uses_a_book_or_files(example, project, book, agent, request):
    source = source_of(example)
    used = re.findall(r"(?<![\w.])(run|halted_run)\.", source)
    fixtures = {name: request.getfixturevalue(name) for name in used}
    write_files(source, request)
    check(example, book=book, agent=agent, stricter=shop.billing("Be brief."), **fixtures)


@pytest.mark.posix
def test_the_example_of_a_crash_kills_its_process(book, settings):
    [example] = [example for example in EXAMPLES if example.name == KILLS_ITS_PROCESS]
    setup = (
        "import agentbook\nfrom support import docstring_shop\n"
        "from agentbook import crashlab\n"
        "book = agentbook.open()\n"
        "agent = docstring_shop.billing()\n"
    )
    command = [sys.executable, "-c", setup + source_of(example)]
    assert subprocess.run(command, cwd=TESTS, env=environment(settings), check=False).returncode == -9
    assert book.get("order-42").calls()[-1].name == "refund"
