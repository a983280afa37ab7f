"""A cell imports only what it uses."""

import ast

import pytest
from support.kernels import Kernel
from support.providers.script import Answer
from support.providers.server import ModelServer

from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded

SDKS = {"pydantic_ai", "openai", "anthropic"}

AGENTS = '''
from pydantic import BaseModel
from agentbook import Agent, tool

class Order(BaseModel):
    number: int
    note: str = ""

@tool(read_only=True)
def find(order: Order) -> str:
    """Find an order."""
    return "found"

clerk = Agent("clerk", model="openai:gpt-6.1-terra", tools=[find])
host = Agent("host", model="anthropic:claude-sonnet-5-5", tools=[find])
'''

CELLS = [
    "%%turn clerk --wait\nHi",
    "%followup --wait Thanks",
    "book.start(clerk, 'Hi', run_id='by-id').wait()",
    "await (await book.astart(clerk, 'Hi', cell='by-cell'))",
    "%%turn host --conversation --wait\nHi",
]


@pytest.fixture
def provider():
    server = ModelServer(lambda *_: Answer("Hello."))
    yield server
    server.close()


@pytest.fixture
def new_kernel(tmp_path, provider):
    """Return a function that restarts the kernel, and loads the extension."""
    kernels = []

    def restart():
        while kernels:
            kernels.pop().stop()
        kernels.append(Kernel(tmp_path, **provider.environment).start())
        assert not kernels[0].execute("%load_ext agentbook").errors
        return kernels[0]

    yield restart
    kernels.pop().stop()
    embedded.down(Settings(dir=tmp_path / "store"), force=True)


def imported(kernel):
    return set(ast.literal_eval(kernel.value("import sys\nrepr(list(sys.modules))")[1:-1]))


def run_all(kernel):
    for number, source in enumerate([AGENTS, *CELLS]):
        cell = kernel.execute(source, allow_stdin=True, cellId=f"cell-{number}")
        assert not cell.errors, cell.errors[0]


@pytest.mark.rule("import-what-a-cell-uses")
def test_the_extension_imports_no_book_and_a_turn_no_laboratory(new_kernel):
    kernel = new_kernel()
    modules = imported(kernel)
    assert not modules & {"nats", "agentbook.durable.journal.records", "agentbook.notebook.widgets"}
    assert sum(name.startswith("agentbook.") for name in modules) < 80
    assert "Send the cell's text to an agent" in kernel.value("get_ipython().object_inspect_text('%%turn')")
    assert not imported(kernel) & {"rich.console", "agentbook.crashlab.explorer", "agentbook.crashlab.tutorial"}


def test_an_unchanged_run_all_imports_no_sdk(new_kernel, provider):
    run_all(new_kernel())
    sent = len(provider.asked)

    kernel = new_kernel()
    run_all(kernel)
    assert not imported(kernel) & SDKS
    assert len(provider.asked) == sent

    kernel.execute("import os; del os.environ['ANTHROPIC_API_KEY']")
    assert "needs ANTHROPIC_API_KEY" in kernel.execute("%followup More", cellId="more").text

    kernel.execute("os.environ['OPENAI_BASE_URL'] = os.environ['OPENAI_BASE_URL'].replace('127.0.0.1', 'localhost')")
    assert kernel.execute(CELLS[0], allow_stdin=True, cellId="cell-1").answer == "Hello."
    assert len(provider.asked) == sent + 1, "another server has not given the recorded reply"
