"""The committed notebooks, without a live kernel."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def page(tmp_path_factory):
    """Notebook 07 as nbconvert shows it."""
    folder = tmp_path_factory.mktemp("html")
    command = [sys.executable, "-m", "nbconvert", "--to", "html", "--output-dir", str(folder)]
    subprocess.run([*command, str(ROOT / "notebooks/07_the_agent_you_have.ipynb")], check=True, capture_output=True)
    return (folder / "07_the_agent_you_have.html").read_text("utf-8")


def test_nbconvert_shows_the_static_timeline(page):
    for text in ("may have happened: not run again", "from the journal", "fence at record"):
        assert text in page
    # One run before and after its takeover, and another run.
    assert page.count('class="agentbook-saved ') == 3


def test_nbconvert_does_not_try_to_load_a_widget(page):
    assert "application/vnd.jupyter.widget-state+json" not in page
    assert "embed-amd" not in page
