"""Record a notebook in a real kernel, and run a copy of it as the guide's CI job does."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import nbformat
from nbclient import NotebookClient

from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded
from support.deadlines import DEADLINE
from support.providers.script import Answer, Call
from support.providers.server import KEY, ModelServer

GUIDE = Path(__file__).parents[2] / "docs/how-to/test.md"

FIRST_CELL = "%load_ext agentbook\n%agentbook record billing.jsonl --live lookup"

TOOLS = '''
from agentbook import Durable, FunctionAgent, journaled, journaled_tools


def note(what):
    with open("ledger.txt", "a") as ledger:
        ledger.write(what)


def lookup(order: int) -> str:
    """Look up an order."""
    note("lookup ")
    return "delivered"


def refund(order: int) -> dict:
    """Refund an order."""
    note("refund ")
    return {"refunded": order}
'''


def environment_without_keys():
    """Return the environment of a machine without keys."""
    is_omitted = re.compile(r"^(AGENTBOOK|PYTEST)_|_API_KEY$|_BASE_URL$").search
    return {name: value for name, value in os.environ.items() if not is_omitted(name)}


def record(folder, cells):
    """Run a notebook against the stand-in provider, and save it with its outputs. Then switch the provider off."""
    folder.mkdir()
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell.strip()) for cell in cells])
    provider = ModelServer()
    calls = [Answer("", (Call(name, {"order": 42}),)) for name in ("lookup", "refund")]
    provider.say(*calls, Answer("Order 42 is refunded."))
    environment = environment_without_keys() | provider.environment | {"AGENTBOOK_SERVER_GRACE": "2"}
    client = NotebookClient(notebook, startup_timeout=DEADLINE, shutdown_kernel="immediate")
    try:
        client.execute(cwd=str(folder), env=environment)
    finally:
        provider.close()
        embedded.down(Settings(dir=folder / ".agentbook"), force=True)
    assert provider.asked
    assert KEY not in (folder / "billing.jsonl").read_text("utf-8")
    nbformat.write(notebook, folder / "billing.ipynb")
    return notebook


def run_in_ci(source, checkout, *options):
    """Copy the notebook and its recording to an empty folder, and return the finished command of the guide's job."""
    (checkout / "notebooks").mkdir(parents=True)
    for name in ("billing.ipynb", "billing.jsonl"):
        shutil.copy(source / name, checkout / "notebooks")
    return run_guides_job(checkout, *options)


def run_guides_job(checkout, *options):
    [command] = re.findall(r"- run: (pytest .*)", GUIDE.read_text("utf-8"))
    arguments = [sys.executable, "-m", *shlex.split(command), "--color=no", *options]
    return subprocess.run(arguments, cwd=checkout, env=environment_without_keys(), capture_output=True, text=True)


def assert_passes_without_a_key(tmp_path, cells):
    """Check that CI compares the answer, runs `lookup` as often as the recording did, and never runs `refund`."""
    notebook = record(tmp_path / "laptop", cells)
    assert "Order 42 is refunded." in str(notebook.cells[-1].outputs)
    done = run_in_ci(tmp_path / "laptop", tmp_path / "ci")
    assert f"{len(cells)} passed" in done.stdout, done.stdout + done.stderr
    paid = (tmp_path / "laptop/ledger.txt").read_text("utf-8")
    assert "refund" in paid
    assert (tmp_path / "ci/notebooks/ledger.txt").read_text("utf-8") == paid.replace("refund ", "")
