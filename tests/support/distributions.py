"""Builds what is published, from this tree or from another one."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]


def build(source: Path, kind: str, into: Path, repository: str = "") -> Path:
    """Build one distribution of a source tree, without the network."""
    command = [sys.executable, "-m", "hatchling", "build", "--target", kind, "--directory", str(into)]
    variables = {**os.environ, "AGENTBOOK_REPOSITORY": repository}
    subprocess.run(command, cwd=source, env=variables, check=True, capture_output=True, text=True)
    (built,) = into.glob("*.whl" if kind == "wheel" else "*.tar.gz")
    return built
