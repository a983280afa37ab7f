"""Other versions of ipykernel than the installed one, each in a folder that comes first on a kernel's path."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from support.deadlines import DEADLINE

INSTALLED = "installed"


def versions() -> list[str]:
    """The installed one, and what `AGENTBOOK_KERNELS` names beside it, as in ``6.31 7.3``."""
    return [INSTALLED, *os.environ.get("AGENTBOOK_KERNELS", "").split()]


def path_of(version: str, folder: Path) -> dict[str, str]:
    """The environment of a kernel of a version, which is fetched into a folder."""
    if version == INSTALLED:
        return {}
    # It alone: what it needs is installed, and serves them all.
    fetch = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-deps"]
    subprocess.run([*fetch, "--target", str(folder), f"ipykernel=={version}.*"], check=True, timeout=DEADLINE)
    return {"PYTHONPATH": str(folder)}
