"""Fixtures of `make soak NAME=front-ends`, whose environment has the front ends."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest
from playwright.sync_api import expect
from support.deadlines import BROWSER_DEADLINE_MS
from support.jupyter_lab import Workspace, chromium

# The default of 5 s is too short for a kernel and a browser on a busy machine.
expect.set_options(timeout=BROWSER_DEADLINE_MS)


@pytest.fixture
def workspace(tmp_path):
    """An empty folder with its own store. The front ends are on its PATH, and no process outlives the test."""
    programs = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    workspace = Workspace(tmp_path, PATH=programs)
    yield workspace
    workspace.stop()


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser


@pytest.fixture
def new_page(workspace, browser, request):
    """Opens a page in a profile of its own. With `AGENTBOOK_SHOTS`, its last state is saved in that folder."""
    pages = []

    def opened(**options):
        page = browser.new_page(**{"viewport": {"width": 1200, "height": 1000}, "reduced_motion": "reduce", **options})
        page.set_default_timeout(BROWSER_DEADLINE_MS)
        pages.append(page)
        return page

    yield opened
    folder = os.environ.get("AGENTBOOK_SHOTS")
    for number, page in enumerate(pages, 1):
        if folder and not page.is_closed():
            page.screenshot(path=Path(folder, f"{request.path.stem}-{request.node.name}-{number}.png"))
        page.context.close()
