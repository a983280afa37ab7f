"""One JupyterLab and one browser for all tests. Each module has its own files, book and kernel."""

from __future__ import annotations

import os
import re
import secrets
from contextlib import closing
from pathlib import Path

import pytest
from fastapi import FastAPI
from playwright.sync_api import expect
from support.deadlines import BROWSER_DEADLINE_MS
from support.gateways import serving
from support.jupyter_lab import Lab, NotebookPage, chromium
from support.prerequisites import require_browser
from support.processes import wait_until

from agentbook import gateway

VIEWPORT = {"width": 1300, "height": 950}

# The default of 5 s is too short for a kernel and a browser on a busy machine.
expect.set_options(timeout=BROWSER_DEADLINE_MS)


class Window:
    """A page in a profile of its own, which shows one notebook at a time. Loading JupyterLab takes it several seconds.

    Attributes:
        errors: The uncaught errors of its scripts.
    """

    def __init__(self, browser, lab):
        self.browser = browser
        self.lab = lab
        self.page = None
        self.notebook = None
        self.errors = []

    def open(self, name):
        """Open a notebook with its own kernel, instead of the previous one."""
        self.close_notebook()
        if self.page is None:
            self.page = self.browser.new_page(viewport=VIEWPORT, reduced_motion="reduce")
            self.page.set_default_timeout(BROWSER_DEADLINE_MS)
            self.page.on("pageerror", self._note_error)
        self.notebook = NotebookPage(self.page, self.lab, name)
        return self.notebook

    def _note_error(self, error):
        # A busy browser makes anywidget give up after two seconds. The view recovers (`reconnect` in widgets/shell.js).
        if str(error) != "[anywidget] Failed to initialize model.":
            self.errors.append(str(error))

    def restore_layout(self):
        if self.notebook is not None:
            self.page.set_viewport_size(VIEWPORT)
            self.page.evaluate("jupyterapp.shell.expandLeft()")
            self.page.mouse.move(0, 0)
            self.notebook.theme("Light")

    def close_notebook(self):
        if self.notebook is not None:
            self.notebook.close()
        self.notebook = None

    def close(self):
        if self.page is not None:
            self.page.context.close()
        self.page = None
        self.notebook = None


@pytest.fixture(scope="package")
def shared_lab(tmp_path_factory):
    require_browser()
    lab = Lab(tmp_path_factory.mktemp("lab"), GATES=str(tmp_path_factory.mktemp("gates")))
    yield lab.start()
    lab.stop()


@pytest.fixture(scope="package")
def browser():
    """Chromium. Not for the session, because Playwright's event loop must be gone before async tests start theirs."""
    with chromium() as browser:
        yield browser


@pytest.fixture(scope="package")
def shared_window(shared_lab, browser):
    with closing(Window(browser, shared_lab)) as window:
        yield window


@pytest.fixture(scope="module")
def lab(shared_lab, shared_window):
    """``agentbook lab`` on the tutorial's folder. No kernel, book or file of the module is left for the next one."""
    yield shared_lab
    shared_window.close_notebook()
    shared_lab.reset()


@pytest.fixture
def window(lab, shared_window, request):
    """The window in which JupyterLab is already loaded. Its scripts must raise no error."""
    failures = request.session.testsfailed
    shared_window.errors.clear()
    yield shared_window
    # Tests that take pictures add styles.
    if shared_window.errors or request.session.testsfailed > failures or os.environ.get("AGENTBOOK_SHOTS"):
        shared_window.close()
    shared_window.restore_layout()
    assert shared_window.errors == []


def _erase_saved_effects(notebook, file):
    """Save a notebook without its outputs if they show effects, or its copy would ask about these."""
    files = [file, file.parent / ".ipynb_checkpoints" / f"{file.stem}-checkpoint.ipynb"]

    def is_erased():
        if not any(each.exists() and b"data-agentbook-effects" in each.read_bytes() for each in files):
            return True
        notebook.page.evaluate("jupyterapp.commands.execute('notebook:clear-all-cell-outputs').then(() => {})")
        notebook.page.evaluate("jupyterapp.commands.execute('docmanager:save').then(() => {})")
        return False

    wait_until(is_erased)


@pytest.fixture
def open_cells(lab, window, request):
    """Shows these cells in `window`, after the module's `AGENTS`. The kernel is that of the module's previous test."""

    def opened(*cells):
        sources = [request.module.AGENTS, *cells]
        if window.notebook is not None:
            # In one notebook, the new cells would count as versions of the previous test's, and would ask.
            previous = lab.notebooks / window.notebook.name
            _erase_saved_effects(window.notebook, previous)
            window.notebook.rename(f"test-{secrets.token_hex(4)}.ipynb")
            previous.hardlink_to(lab.notebooks / window.notebook.name)
            window.notebook.replace_cells(sources)
            return window.notebook
        name = f"{re.sub('[^a-z]+', '-', request.node.name)[-60:]}.ipynb"
        lab.write(name, sources)
        return window.open(name)

    return opened


@pytest.fixture
def open_notebook(lab, browser):
    """Opens a notebook in a new window, for a test that changes the page's scripts or needs a second page."""
    windows = []

    def opened(name):
        windows.append(Window(browser, lab))
        return windows[-1].open(name)

    yield opened
    for window in windows:
        window.close()
    assert [error for window in windows for error in window.errors] == []


@pytest.fixture
def visit(browser):
    """Opens a link in a profile of its own; at the end no page has had an error, or asked another server."""
    pages, wrong = [], []

    def opened(link, width=1400, **options):
        page = browser.new_page(viewport={"width": width, "height": 800}, **options)
        pages.append(page)
        page.set_default_timeout(BROWSER_DEADLINE_MS)
        base = link.partition("#")[0]
        page.on("pageerror", lambda error: wrong.append(str(error)))
        page.on("console", lambda said: "Content Security Policy" in said.text and wrong.append(said.text))
        page.on("request", lambda request: request.url.startswith(base) or wrong.append(request.url))
        page.goto(link)
        return page

    yield opened
    for page in pages:
        page.context.close()
    assert wrong == []


@pytest.fixture
def served(new_book):
    """A gateway behind a path."""
    book, site = new_book(), FastAPI()
    site.mount("/user/ada/proxy/8080", gateway.app(book))
    with serving(book, site) as served:
        served.page = f"{served.url}/user/ada/proxy/8080/"
        yield served


@pytest.fixture
def shoot():
    """Keeps a picture for people to look at, if `AGENTBOOK_SHOTS` names a folder for it."""

    def shot(target, name, **options):
        if folder := os.environ.get("AGENTBOOK_SHOTS"):
            Path(folder).mkdir(parents=True, exist_ok=True)
            target.screenshot(path=f"{folder}/{name}.png", **options)

    return shot
