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
    folder.mkdir(parents=True)
    # The constraint makes pip take this wheel for the name, and never a published one.
    (folder / "wheel.txt").write_text(f"agentbook @ {wheel.resolve().as_uri()}\n", "utf-8")
    variables = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    variables |= {"PIP_CONSTRAINT": str(folder / "wheel.txt"), "PIP_QUIET": "1"}
    chosen_python = f'python3() {{ command {shlex.quote(python)} "$@"; }}'
    print(installation, flush=True)
    script = f"{chosen_python}; python3 --version && {installation}"
    subprocess.run(["sh", "-c", script], cwd=folder, env=variables, check=True)


if __name__ == "__main__":
    install(Path(sys.argv[1]), sys.argv[2], Path(sys.argv[3]).resolve())
