"""Helpers for testing your agents: replay tests, and pytest fixtures with a real server and audited journals.

Add ``pytest_plugins = ["agentbook.testing"]`` to your ``conftest.py``. To run a folder of notebooks without API keys,
use ``pytest -p agentbook.testing --agentbook --nbval-lax FOLDER`` (docs/how-to/notebooks-in-ci.md).
"""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
from collections.abc import Coroutine, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from os import PathLike
from pathlib import Path
from typing import TypeVar

import pytest

from agentbook.authoring import Runnable
from agentbook.book import Book, LoadedRun, Run, RunInfo, load
from agentbook.book import open as open_book
from agentbook.book.outcome import check_tree
from agentbook.jetstream import embedded, streams
from agentbook.jetstream.connection import connect
from agentbook.jetstream.messages import Target
from agentbook.journal.check import CheckReport
from agentbook.models.model import FORCED
from agentbook.proofs.seals import check_seal
from agentbook.recordings.replayer import differences
from agentbook.runs import storage
from agentbook.settings import Settings
from agentbook.wrappers import ForeignAgent, wrap_foreign

T = TypeVar("T")

ALL_RUNS = 100_000
_LAST_RUNS_SECONDS = 30.0


@pytest.fixture(scope="session")
def agentbook_server(tmp_path_factory: pytest.TempPathFactory) -> Generator[embedded.Lease]:
    """A lease on a temporary embedded server for this test session, without fsync."""
    folder = tmp_path_factory.mktemp("agentbook") / "store"
    lease = embedded.acquire(Settings(dir=folder, durability="process", server_grace=2.0))
    yield lease
    lease.release()


@pytest.fixture
def agentbook_settings(agentbook_server: embedded.Lease) -> Settings:
    """Settings for a book on the session's server, with a unique namespace."""
    return Settings(
        dir=agentbook_server.dir,
        durability="process",
        server_grace=2.0,
        namespace=f"test{os.urandom(4).hex()}",
    )


@pytest.fixture
def book(agentbook_settings: Settings) -> Generator[Book]:
    """An open book. After the test, `audit` checks the journal of every run."""
    with open_book(settings=agentbook_settings) as opened:
        yield opened
    audit(agentbook_settings)


def assert_replays(
    run: str | PathLike[str] | Run | LoadedRun, what: Runnable | ForeignAgent, *, strict: bool = True
) -> None:
    """Assert that the current code deterministically replays a recorded run.

    Every turn is replayed against its journal. No model or tool is called and no server is needed, so the test takes
    milliseconds and works without API keys or a network.

    Args:
        run: A run, or the path of a file written by `Run.export`.
        what: The current version of the run's agent, workflow or handler.
        strict: If False, instructions, tool descriptions and messages may differ. Only the calls, their order and the
            outcome must match, which is enough for this code to resume the run.

    Raises:
        AssertionError: The replay diverged. The message gives the turn, the position, the recorded call and the new
            one.
        ConfigError: The run belongs to a different agent.

    Example:
        >>> def test_order_42():  # doctest: +SKIP
        ...     assert_replays("order-42.jsonl", billing)
    """
    what = wrap_foreign(what)
    recorded = run if isinstance(run, LoadedRun) else run._loaded() if isinstance(run, Run) else load(Path(run))  # pyright: ignore[reportPrivateUsage]
    drifts = _run_in_thread(differences(recorded, what, strict=strict))
    if drifts:  # not `assert`, to which pytest would add its own introspection
        raise AssertionError(
            f"Replay of run {recorded.id} diverged with the current {what.name}.\n" + "\n".join(drifts)
        )


def audit(settings: Settings) -> None:
    """Check the journal invariants of every run in a book (journal/README.md, Check).

    Raises:
        AssertionError: A journal violates an invariant. The message names the invariant and the record.
    """
    lease = embedded.acquire(settings)
    try:
        reports = _run_in_thread(_check_runs(lease.target, settings))
    finally:
        lease.release()
    broken = [f"run {run}: {report}" for run, report in reports.items() if not report]
    assert not broken, "\n".join(broken)


async def _check_runs(target: Target, settings: Settings) -> dict[str, CheckReport]:
    # A book would start an engine, which takes time and could advance the runs.
    connection = await connect(target, settings)
    reports: dict[str, CheckReport] = {}
    try:
        if await streams.exists(connection, streams.RUNS):
            async for snapshot in storage.every(connection):
                if snapshot.parent is None and snapshot.status != "purged":
                    report = await check_tree(connection, snapshot.run)
                    reports[snapshot.run] = await check_seal(connection, snapshot.run, report, keys=())
    finally:
        await connection.close()
    return reports


def _run_in_thread(coroutine: Coroutine[object, object, T]) -> T:
    # In a notebook or an async test, the calling thread already runs an event loop.
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(asyncio.run, coroutine).result()


def pytest_addoption(parser: pytest.Parser) -> None:
    description = "give each notebook an empty store, answer model requests from recordings, and audit its runs"
    parser.addoption("--agentbook", action="store_true", help=description)


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--agentbook"):
        config.pluginmanager.register(_Notebooks())


class _Notebooks:
    """Setup and audit for notebooks that another plugin runs. These are hooks, because nbval cells take no fixtures."""

    def __init__(self) -> None:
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
        yield
        if item is self._last and self._settings is not None and self._settings.dir.exists():
            _assert_no_run_is_broken(self._settings)
            audit(self._settings)

    def pytest_unconfigure(self) -> None:
        self._cleanup.close()

    def _empty_store(self) -> Settings:
        folder = self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix="agentbook-"))
        environment = self._cleanup.enter_context(pytest.MonkeyPatch.context())
        environment.delenv("AGENTBOOK_URL", raising=False)
        environment.delenv("AGENTBOOK_URL_FILE", raising=False)
        environment.setenv("AGENTBOOK_DIR", f"{folder}/store")
        environment.setenv("AGENTBOOK_SERVER_GRACE", "2")
        environment.setenv(FORCED, "recorded")
        settings = Settings.from_environment()
        self._cleanup.callback(embedded.down, settings, force=True)
        return settings


def _assert_no_run_is_broken(settings: Settings) -> None:
    """Fail if a run is still running, halted or failed. A cell that does not wait for its run would hide that."""
    end = time.monotonic() + _LAST_RUNS_SECONDS
    with open_book(settings=settings) as reader:

        def runs(status: str) -> list[RunInfo]:
            # A `book.run(…)` run may stay open, and its errors were already raised in its cell.
            return [info for info in reader.runs(status, limit=ALL_RUNS) if info.type != "cell"]

        while runs("running") and time.monotonic() < end:
            time.sleep(0.1)
        broken = [*runs("running"), *runs("halted"), *runs("failed")]
    if broken:
        problems = [f"run {info.id} is {info.status}: {info.cause or 'add --wait to its cell'}" for info in broken]
        hint = "If this is intended, remove the run afterwards with run.cancel() and book.purge(run.id)."
        raise AssertionError("\n".join([*problems, hint]))
