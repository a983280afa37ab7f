"""Run the tutorial as a reader would: in one folder, and in order."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import nbformat
import pytest
from nbclient import NotebookClient
from nbval.plugin import get_sanitize_patterns
from support.deadlines import DEADLINE, NEVER
from support.tiers import EXHAUSTIVE

from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded

HERE = Path(__file__).parent
NBVAL = [
    # The saved outputs are from the locked versions. With the lowest ones, cells only have to run without errors.
    "--nbval-lax" if os.environ.get("AGENTBOOK_IGNORE_OUTPUTS") else "--nbval",
    "--nbval-current-env",
    f"--nbval-cell-timeout={DEADLINE}",
    f"--nbval-sanitize-with={HERE / 'nbval.cfg'}",
]
NAMES = sorted(path.name for path in HERE.glob("*.ipynb"))
VARYING = [
    (r"(?<=[a-z])-2\b", ""),  # a repeated experiment has a fresh id
    *get_sanitize_patterns((HERE / "nbval.cfg").read_text("utf-8")),
    (r"token \d+", "TOKEN"),  # a repeated experiment has later claims
    (r"[\s_]+", ""),  # a longer id moves the line breaks
]


def environment() -> dict[str, str]:
    return {
        **{name: value for name, value in os.environ.items() if not name.startswith(("AGENTBOOK_", "PYTEST_"))},
        # nbval ends kernels with SIGKILL: what they leave behind ends by itself soon after.
        "AGENTBOOK_SERVER_GRACE": "2",
        # On a busy machine a stalled process must not discover the fence through a heartbeat first.
        "AGENTBOOK_ACK_WAIT": str(NEVER),
        # The graphs must be drawn without a `dot` of the system.
        "PATH": os.pathsep.join(each for each in os.get_exec_path() if not shutil.which("dot", path=each)),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }


def python(folder: Path, *arguments: str) -> None:
    done = subprocess.run([sys.executable, *arguments], cwd=folder, env=environment(), capture_output=True, text=True)
    if done.returncode:
        pytest.fail(done.stdout + done.stderr, pytrace=False)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The folder that ``agentbook lab`` makes."""
    folder = tmp_path_factory.mktemp("examples")
    for source in [*HERE.glob("*.ipynb"), *HERE.glob("*.jsonl"), *HERE.glob("*.csv"), *HERE.glob("*.svg")]:
        shutil.copy(source, folder)
    yield folder
    embedded.down(Settings(dir=folder / ".agentbook"), force=True)


def check_outputs(folder: Path, name: str, *, twice: bool = False) -> None:
    notebook = nbformat.read(folder / name, as_version=4)
    if os.environ.get("AGENTBOOK_LIBRARIES"):  # the skipped cells need the libraries of `make soak NAME=libraries`
        for cell in notebook.cells:
            cell.metadata.tags = [tag.replace("-skip", "-ignore-output") for tag in cell.metadata.get("tags", ())]
    if twice:
        notebook.cells += [nbformat.from_dict({**cell, "id": f"again-{cell.id}"}) for cell in notebook.cells]
    copy = f"twice-{name}" if twice else f"once-{name}"
    nbformat.write(notebook, folder / copy)
    python(folder, "-m", "pytest", "-qx", "--color=no", "-p", "nbval.plugin", *NBVAL, copy)


@pytest.mark.rule("a-started-call-outlives-the-fence")  # notebook 12 asserts it
@pytest.mark.parametrize("name", NAMES)
def test_run_all_shows_what_is_saved(folder, name):
    check_outputs(folder, name)


@pytest.mark.nightly
@pytest.mark.parametrize("name", NAMES if EXHAUSTIVE else NAMES[:1])
def test_a_second_run_all_in_the_same_kernel_shows_the_same(folder, name):
    check_outputs(folder, name, twice=True)


def evidence(cell) -> str:
    """Return what a cell prints or returns as plain text. Views are left out: a card says that it is a rerun."""
    text = ""
    for output in cell.outputs:
        if output.get("name") == "stdout":
            text += output.text
        elif output.output_type == "execute_result" and "text/html" not in output.data:
            text += output.data["text/plain"]
    for pattern, replacement in VARYING:
        text = re.sub(pattern, replacement, text)
    return text


@pytest.mark.sampled
@pytest.mark.parametrize("name", NAMES)
def test_a_lesson_stays_true_if_each_cell_runs_twice(folder, tmp_path, name):
    """That includes obeying "Run this cell again" after a crash."""
    shutil.copytree(folder, tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns(".*"))
    notebook = nbformat.read(tmp_path / name, as_version=4)
    client = NotebookClient(notebook, timeout=int(DEADLINE), resources={"metadata": {"path": tmp_path}})
    with client.setup_kernel(env=environment()):
        # nbval's kernel knows that nobody attends it, and so does not check a finished cell as a student's does.
        client.kc.allow_stdin = True
        for index, cell in enumerate(notebook.cells):
            tags = cell.metadata.get("tags", ())
            if cell.cell_type != "code" or "nbval-skip" in tags:
                continue
            saved = evidence(cell)
            is_compared = "nbval-ignore-output" not in tags and not os.environ.get("AGENTBOOK_IGNORE_OUTPUTS")
            for _ in range(2):
                client.execute_cell(cell, index)
                assert not is_compared or evidence(cell) == saved, cell.source
