"""Run the tutorial as a reader would: in one folder, and in order."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import nbformat
import pytest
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


def python(folder: Path, *arguments: str) -> None:
    environment = {
        **{name: value for name, value in os.environ.items() if not name.startswith(("AGENTBOOK_", "PYTEST_"))},
        # nbval ends kernels with SIGKILL: what they leave behind ends by itself soon after.
        "AGENTBOOK_SERVER_GRACE": "2",
        # On a busy machine a stalled process must not discover the fence through a heartbeat first.
        "AGENTBOOK_ACK_WAIT": str(NEVER),
        # The graphs must be drawn without a `dot` of the system.
        "PATH": os.pathsep.join(each for each in os.get_exec_path() if not shutil.which("dot", path=each)),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    done = subprocess.run([sys.executable, *arguments], cwd=folder, env=environment, capture_output=True, text=True)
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


@pytest.mark.parametrize("name", NAMES if EXHAUSTIVE else NAMES[:1])
def test_a_second_run_all_in_the_same_kernel_shows_the_same(folder, name):
    check_outputs(folder, name, twice=True)
