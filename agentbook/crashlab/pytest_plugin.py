"""The fixtures and the options, such as ``--agentbook``, that pytest loads for the plugin `agentbook.testing`."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Generator
from contextlib import ExitStack
from typing import Any

import pytest

from agentbook.base.settings import Settings
from agentbook.book import Book, RunInfo
from agentbook.book import open as open_book
from agentbook.book.monitoring.audit import audit
from agentbook.book.second_book import TEST_BOOKS
from agentbook.crashlab.notebook_outputs import comparable
from agentbook.durable.runs.snapshots import BLOCK_TYPE
from agentbook.jetstream.server import embedded
from agentbook.models.model import FORCED
from agentbook.recordings.environment import OFFLINE
from agentbook.reuse.recorded_calls import ALL_LIVE, UNDER_TEST

ALL_RUNS = 100_000
_LAST_RUNS_SECONDS = 30.0


@pytest.fixture(scope="session")
def agentbook_server(tmp_path_factory: pytest.TempPathFactory) -> Generator[embedded.Lease]:
    """A lease on a temporary embedded server for this test session, without fsync."""
    folder = tmp_path_factory.mktemp("agentbook") / "store"
    lease = embedded.acquire(Settings(dir=folder, durability="process", server_grace=2.0).with_environment())
    yield lease
    lease.release()


@pytest.fixture
def agentbook_settings(agentbook_server: embedded.Lease) -> Settings:
    """Settings for a book on the session's server, with a unique namespace."""
    return Settings(
        dir=agentbook_server.dir,
        durability="process",
        server_grace=2.0,
        replicas=None,  # whatever the environment says about its own server
        namespace=f"test{os.urandom(4).hex()}",
    )


@pytest.fixture
def book(agentbook_settings: Settings) -> Generator[Book]:
    """An open book. After the test, `audit` checks the journal of every run."""
    with open_book(settings=agentbook_settings) as opened:
        yield opened
    audit(agentbook_settings)


def pytest_addoption(parser: pytest.Parser) -> None:
    description = (
        "give each notebook an empty store, answer its calls from recordings, run no effect, and audit its runs"
    )
    parser.addoption("--agentbook", action="store_true", help=description)
    description = "like --agentbook, but run the notebooks' effects for real, as if each were named in live"
    parser.addoption("--agentbook-live", action="store_true", help=description)


def pytest_configure(config: pytest.Config) -> None:
    is_live = bool(config.getoption("--agentbook-live"))
    if is_live or config.getoption("--agentbook"):
        config.pluginmanager.register(_Notebooks(is_live=is_live))


class _Notebooks:
    """Setup and audit for notebooks that another plugin runs. These are hooks, because nbval cells take no fixtures."""

    def __init__(self, *, is_live: bool) -> None:
        self._is_live = is_live
        self._settings: Settings | None = None
        self._last: pytest.Item | None = None
        self._cleanup = ExitStack()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None, bool, bool]:
        if item.path.suffix != ".ipynb":
            return (yield)
        self._settings = self._settings or self._empty_store()
        if nextitem is None or nextitem.path != item.path:
            self._last = item
        try:
            return (yield)
        finally:
            if item is self._last:
                self._settings = None
                self._cleanup.close()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Generator[None]:
        if hasattr(item, "compare_outputs"):
            _compare_only_user_outputs(item)
        yield
        if item is self._last and self._settings is not None:
            for settings in _books_beside(self._settings):
                _assert_no_run_is_broken(settings)
                audit(settings)

    def pytest_unconfigure(self) -> None:
        self._cleanup.close()

    def _empty_store(self) -> Settings:
        folder = self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix="agentbook-"))
        environment = self._cleanup.enter_context(pytest.MonkeyPatch.context())
        for name in ("URL", "URL_FILE", "REPLICAS"):
            environment.delenv(f"AGENTBOOK_{name}", raising=False)
        environment.setenv("AGENTBOOK_DIR", f"{folder}/store")
        environment.setenv(TEST_BOOKS, folder)
        environment.setenv("AGENTBOOK_SERVER_GRACE", "2")
        environment.setenv(FORCED, "recorded")
        environment.setenv(UNDER_TEST, ALL_LIVE if self._is_live else "1")
        for name, value in OFFLINE.items():  # also over a real key, which a cell outside of any block would use
            environment.setenv(name, value)
        environment.delenv("GEMINI_API_KEY", raising=False)
        settings = Settings().with_environment()
        self._cleanup.callback(_stop_servers, settings)
        return settings


def _books_beside(settings: Settings) -> list[Settings]:
    """Return the settings of a notebook's books: the default one, and those in place of the folders that it names."""
    return [settings.replace(dir=folder) for folder in sorted(settings.dir.parent.iterdir()) if folder.is_dir()]


def _stop_servers(settings: Settings) -> None:
    for each in _books_beside(settings):
        embedded.down(each, force=True)


def _compare_only_user_outputs(item: Any) -> None:
    """Make a cell of nbval pass over what agentbook displays. Its patterns could only mask text within an output."""
    compare = item.compare_outputs

    def compare_outputs(new: Any, saved: Any, **options: Any) -> bool:
        return compare(comparable(item.cell.source, new), comparable(item.cell.source, saved), **options)

    item.compare_outputs = compare_outputs


def _assert_no_run_is_broken(settings: Settings) -> None:
    """Fail if a run is still running, halted or failed. A cell that does not wait for its run would hide that."""
    end = time.monotonic() + _LAST_RUNS_SECONDS
    with open_book(settings=settings) as reader:

        def runs(status: str) -> list[RunInfo]:
            # A `book.run(…)` run may stay open, and its errors were already raised in its cell.
            return [info for info in reader.runs(status, limit=ALL_RUNS) if info.type != BLOCK_TYPE]

        while runs("running") and time.monotonic() < end:
            time.sleep(0.1)
        broken = [*runs("running"), *runs("halted"), *runs("failed")]
    if broken:
        problems = [f"run {info.id} is {info.status}: {info.cause or 'add --wait to its cell'}" for info in broken]
        hint = "If this is intended, remove the run afterwards with run.cancel() and book.purge(run.id)."
        raise AssertionError("\n".join([*problems, hint]))
