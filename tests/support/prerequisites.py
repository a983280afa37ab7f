"""The optional programs that some tests need. A test without its program is skipped, and says how to get it."""

import shutil
from pathlib import Path

import pytest

from agentbook.base import system

WIDGETS = Path(__file__).parents[2] / "widgets"
CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")


def require_browser() -> None:
    if CHROMIUM is None:
        pytest.skip("Browser tests need chromium or google-chrome on the PATH: sudo apt-get install chromium")


def require_second_user() -> None:
    if not system.is_root():
        pytest.skip("Only root can start a second-user process, which these attacks need: run the tests with sudo")


def require_bindfs() -> None:
    if not (system.is_root() and shutil.which("bindfs") and Path("/dev/fuse").exists()):
        pytest.skip("A mount without modes needs FUSE and bindfs: sudo apt-get install bindfs, then test with sudo")


def require_node() -> None:
    if not shutil.which("node") or not (WIDGETS / "node_modules").exists():
        pytest.skip("JavaScript tests need Node 26 with npm (https://nodejs.org). Then run `make test` again")


def require_site_modules() -> None:
    if not shutil.which("npm") or not (WIDGETS.parent / "docs/_fence/node_modules").exists():
        pytest.skip("The site needs Node 26 with npm (https://nodejs.org). Then run `make test-slow`")
