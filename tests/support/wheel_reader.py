"""Installs a wheel with the first command of its own README: ``wheel_reader WHEEL PYTHON FOLDER``.

`make test-wheel` runs this, and then names the folder in ``AGENTBOOK_READER``.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import zipfile
from pathlib import Path

from support.documented_code import BLOCK

READER = Path(os.environ["AGENTBOOK_READER"]).resolve() if "AGENTBOOK_READER" in os.environ else None
"""The folder in which a reader of the README has installed the wheel, or None if the tests use the checkout."""


def install(wheel: Path, python: str, folder: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        (metadata,) = (name for name in archive.namelist() if name.endswith(".dist-info/METADATA"))
        readme = archive.read(metadata).decode()
    command = next(code for _, _, language, code in BLOCK.findall(readme) if language == "sh")
    installation, _, last_step = command.strip().rpartition(" && ")
    assert last_step == "venv/bin/agentbook lab", f"The tests start JupyterLab, but the README runs: {last_step}"
    # With the package's name, pip might take a published version instead of this wheel.
    assert '"agentbook[' in installation, f"The README does not install the package by its name: {installation}"
    installation = installation.replace('"agentbook[', f'"{wheel.resolve()}[')
    folder.mkdir(parents=True)
    variables = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    variables["PIP_QUIET"] = "1"
    chosen_python = f'python3() {{ command {shlex.quote(python)} "$@"; }}'
    print(installation, flush=True)
    script = f"{chosen_python}; python3 --version && {installation}"
    subprocess.run(["sh", "-c", script], cwd=folder, env=variables, check=True)


if __name__ == "__main__":
    install(Path(sys.argv[1]), sys.argv[2], Path(sys.argv[3]).resolve())
