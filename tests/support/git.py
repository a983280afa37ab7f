"""Hand a file over through a real git repository."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

_ENVIRONMENT = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1", "GIT_CONFIG_GLOBAL": os.devnull}


def git(folder: Path, *words: str | Path) -> None:
    identity = ["-c", "user.name=Test", "-c", "user.email=test@example.com"]
    subprocess.run(["git", *identity, *words], cwd=folder, env=_ENVIRONMENT, check=True, capture_output=True)


def commit(file: Path) -> None:
    git(file.parent, "init")
    git(file.parent, "add", file.name)
    git(file.parent, "commit", "--allow-empty", "--message", "Save")


def commit_and_clone(file: Path, target: Path) -> None:
    commit(file)
    git(file.parent, "clone", ".", target)
