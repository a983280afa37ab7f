"""The README's terminal demo and scripts, from an installed wheel. Run them with `make test-wheel`."""

from __future__ import annotations

import os
import re
import subprocess

import pytest
from support.documented_code import blocks
from support.wheel_reader import READER

from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded


@pytest.fixture
def run(tmp_path):
    """Run a program of the reader's environment in an empty folder, and return what it prints."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith(("AGENTBOOK_", "PYTHON"))}

    def printed(program, *arguments):
        command = [READER / "venv/bin" / program, *arguments]
        return subprocess.check_output(command, cwd=tmp_path, env=variables, text=True)

    yield printed
    embedded.down(Settings(dir=tmp_path / ".agentbook"), force=True)


def test_the_demo_ends_without_an_error(run):
    assert "refund" in run("agentbook", "demo")


def test_each_script_prints_what_the_readme_says(run, tmp_path):
    scripts = [block.code for block in blocks("README.md", "python") if not block.directive]
    assert scripts
    for script in scripts:
        (tmp_path / "script.py").write_text(script, "utf-8")
        assert run("python", "script.py").splitlines() == re.findall(r"^ *#> (.*)", script, re.MULTILINE)
