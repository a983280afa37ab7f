"""A cell says what it is waiting for before its run exists."""

import re

import pytest
from support.ipykernels import path_of, versions
from support.kernels import Kernel
from support.providers.script import Answer
from support.providers.server import ModelServer

from agentbook.base.settings import Settings
from agentbook.crashlab.notebook_outputs import comparable
from agentbook.jetstream.server import embedded

OPENAI = "Loading the openai client (once per kernel)…"

HELD_IMPORT = """
import os, sys
from agentbook import Agent
from support.processes import wait_until

class HoldImport:
    def find_spec(self, name, *_):
        if name == "pydantic_ai":
            wait_until(lambda: os.path.exists("gates/import"))

clerk = Agent("clerk", model="openai:gpt-6.1-terra")
sys.meta_path.insert(0, HoldImport())
"""

UNKNOWN = "Agent('lost', model='<b>:model')"


@pytest.fixture(scope="module", params=versions())
def ipykernel(request):
    return request.param


@pytest.fixture
def new_kernel(tmp_path, ipykernel):
    """A kernel that loads the extension from its profile, before any cell."""
    profile = tmp_path / "ipython" / "profile_default"
    profile.mkdir(parents=True)
    (profile / "ipython_config.py").write_text("c.InteractiveShellApp.extensions = ['agentbook']")
    provider = ModelServer(lambda *_: Answer("Hello."))
    kernel = Kernel(tmp_path, **provider.environment, **path_of(ipykernel, tmp_path / "packages")).start()
    yield kernel
    kernel.stop()
    embedded.down(Settings(dir=tmp_path / "store"), force=True)
    provider.close()


def loading_texts(cell):
    """Return each text that the cell's loading card has had."""
    shown = [output.content for output in cell.outputs if output.kind.endswith("display_data")]
    ids = [output["transient"] for output in shown if 'aria-label="Loading"' in output["data"]["text/html"]]
    states = [output["data"]["text/html"] for output in shown if output["transient"] in ids]
    return [re.sub(r"(?s)<style>.*</style>|<.*?>", "", html).strip() for html in states]


@pytest.mark.rule("card-before-import")
def test_a_cell_shows_a_card_before_it_imports_a_client(new_kernel):
    assert not new_kernel.execute(HELD_IMPORT).errors
    first = new_kernel.begin("%%turn clerk --wait\nHi", allow_stdin=True)
    new_kernel.until(lambda: OPENAI in loading_texts(first))
    new_kernel.open_gate("import")
    assert first.wait().answer == "Hello."
    assert loading_texts(first) == ["Loading agentbook…", "", "Opening the book…", "", OPENAI, ""]
    updates = [output.content["data"] for output in first.outputs if output.kind == "update_display_data"]
    saved = [{"output_type": "display_data", "data": data} for data in updates]
    assert comparable("", saved) == [], "nbval gets no loading card, and must not miss the saved one"

    second = new_kernel.execute("book.start(Agent('other', model='openai:gpt-6.1-terra'), 'Hi')", allow_stdin=True)
    assert second.cards
    assert loading_texts(second) == []


def test_an_interrupt_while_loading_shows_one_line(new_kernel):
    assert not new_kernel.execute(HELD_IMPORT).errors
    cell = new_kernel.begin("%%turn clerk\nHi", allow_stdin=True)
    new_kernel.until(lambda: OPENAI in loading_texts(cell))
    new_kernel.interrupt()
    tracebacks = [output.content["traceback"] for output in cell.wait().outputs if output.kind == "error"]
    assert tracebacks == [["Interrupted while loading. Run the cell again."]]

    new_kernel.open_gate("import")
    assert new_kernel.execute("%%turn clerk --wait\nHi").answer == "Hello."


@pytest.mark.parametrize(
    "start",
    [
        "book.start(AGENT, 'Hi')",
        "book.start(AGENT, 'Hi', cell='greeting')",
        "await book.astart(AGENT, 'Hi')",
        "book.map(AGENT, ['Hi'], name='greetings')",
    ],
)
def test_a_start_that_fails_removes_the_card_and_stores_no_run(kernel, start):
    cell = kernel.execute(start.replace("AGENT", UNKNOWN), allow_stdin=True)
    assert "Unknown provider '<b>'" in cell.errors[0]
    assert loading_texts(cell)[-2:] == ["Loading the &lt;b&gt; client (once per kernel)…", ""]
    assert kernel.value("len(book.runs())") == "0"


@pytest.mark.parametrize(
    "sender",
    [{"allow_stdin": False}, {"allow_stdin": True, "cellId": "vscode-notebook-cell:/n.ipynb#W0sZmlsZQ=="}],
    ids=["program", "VS Code"],
)
def test_a_program_and_vs_code_get_no_loading_card(kernel, sender):
    cell = kernel.execute(f"book.start({UNKNOWN}, 'Hi')", **sender)
    assert "Unknown provider" in cell.errors[0]
    assert cell.displays == []


SLOW_READ = """
from agentbook.book.reading import progress
from unittest.mock import patch

with patch.object(progress, "REFRESH_SECONDS", 0), progress.reading_progress() as report:
    report("Listing", 1, 2)
"""


@pytest.mark.parametrize("is_watched", [True, False], ids=["person", "program"])
def test_only_a_person_gets_the_bar_of_a_slow_read(kernel, is_watched):
    """nbval would find an additional output whenever the machine is busy."""
    cell = kernel.execute(SLOW_READ, allow_stdin=is_watched)
    assert not cell.errors
    assert bool(cell.displays) is is_watched


def test_work_that_outlives_its_cell_shows_no_loading_card(kernel):
    first = kernel.execute("import contextvars; context = contextvars.copy_context()", allow_stdin=True)
    later = kernel.execute(f"context.run(book.start, {UNKNOWN}, 'Hi')", allow_stdin=True)
    assert "Unknown provider" in later.errors[0]
    assert first.displays == later.displays == []
