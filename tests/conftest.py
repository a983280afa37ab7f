"""A real server that tests share, a fresh namespace for each test, and skips that CI does not accept."""

from __future__ import annotations

import gc
import os
import re
import runpy
import shutil
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

import hypothesis
import pytest
from hypothesis.internal.conjecture import providers as choice_providers
from support.commands import COMMAND_MODULES
from support.deadlines import DEADLINE, NEVER
from support.nats_servers import NatsServer
from support.providers.server import ModelServer

from agentbook.base.clock import SettableClock
from agentbook.base.settings import Settings
from agentbook.book import open as open_book
from agentbook.crashlab import fork_server
from agentbook.crashlab.processes import HolderProcess, TwoHolders
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.jetstream.client.connection import connect
from agentbook.jetstream.client.streams import layout
from agentbook.jetstream.server import embedded

pytest_plugins = ["agentbook.testing", "support.async_hangs", "support.scheduling", "support.tiers", "pytester"]
pytest.register_assert_rewrite("support.bank_programs", "support.journal_records", "support.journal_scenarios")

STARTUP = Path(__file__).parent / "support/startup"
runpy.run_path(str(STARTUP / "sitecustomize.py"))
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(STARTUP)]))

fork_server.preload(*COMMAND_MODULES)

_STREAMS_PER_SERVER = 400

# A deadline would make every property a timed test, which fails on a busy machine.
_UNTIMED = hypothesis.settings(deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow])
hypothesis.settings.register_profile("random", _UNTIMED, derandomize=False, print_blob=True)
hypothesis.settings.register_profile("repeatable", _UNTIMED, derandomize=True)
hypothesis.settings.load_profile("repeatable")

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # As where a shell begins the tests in its background: the processes that tests interrupt would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the garbage collector away from imported modules: it slows imports down, and later pauses every loop."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.fixture(scope="session", autouse=True)
def _no_periodic_repair():
    """Keep the engines of this process from hiding a lost timer or task, by repairing its run before the deadline."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("agentbook.durable.runs.engine.RECONCILE_SECONDS", NEVER)
        yield


@pytest.fixture(scope="session", autouse=True)
def _patient_process_waits():
    """Make `DEADLINE` the default timeout of crashlab's waits. Their own defaults suit a user, not a busy machine."""
    with pytest.MonkeyPatch.context() as patch:
        for wait in (HolderProcess.wait, HolderProcess.wait_stalled, HolderProcess.wait_changed, TwoHolders.wake):
            patch.setattr(wait, "__defaults__", (DEADLINE,))
        yield


@pytest.fixture(scope="session", autouse=True)
def _repeatable_examples():
    """Keep Hypothesis from drawing the literals of the imported modules, for which it has no setting.

    Otherwise the examples of a fixed seed change with each edit of the package, and with the tests that ran earlier.
    """
    with pytest.MonkeyPatch.context() as patch:
        if hypothesis.settings.default.derandomize:
            patch.setattr(choice_providers, "_get_local_constants", choice_providers.Constants)
        yield


@pytest.fixture(scope="session")
def anyio_backend():
    return "asyncio"


@pytest.fixture(scope="session")
def _shared_server():
    """A list that holds the lease on the current server, once there is one."""
    leases = []
    yield leases
    for lease in leases:
        _discard(lease)


def _discard(lease):
    """Stop a shared server and delete its streams, but keep its log.

    The suite's streams have over 100,000 files, which pytest would otherwise delete at the end of some later run.
    """
    lease.release()
    embedded.down(Settings(dir=lease.dir), force=True)
    shutil.rmtree(lease.dir / "jetstream")


@pytest.fixture(scope="module")
def agentbook_server(_shared_server, tmp_path_factory):
    """Overrides the server of `agentbook.testing` with one that is replaced between modules when it is crowded.

    The time that a server takes to create a stream grows with the number of its streams.
    """
    if _shared_server and len(list(_shared_server[0].dir.glob("jetstream/*/streams/*"))) > _STREAMS_PER_SERVER:
        _discard(_shared_server.pop())
    if not _shared_server:
        store = tmp_path_factory.mktemp("agentbook") / "store"
        _shared_server.append(embedded.acquire(Settings(dir=store, durability="process", server_grace=2.0)))
    return _shared_server[0]


@pytest.fixture(scope="module")
def server(agentbook_server):
    """A lease on the shared embedded server."""
    return agentbook_server


@pytest.fixture
def settings(agentbook_settings):
    """Settings of a book on the shared server, with a namespace of its own."""
    return agentbook_settings


@pytest.fixture
def new_book(agentbook_settings):
    """Opens books on the test's server, with settings changed as given; at the end every run in them is audited."""
    from agentbook.testing import audit  # not before the plugin of that name is loaded

    with ExitStack() as books:

        def opened(clock=None, **more):
            return books.enter_context(open_book(settings=agentbook_settings.replace(**more), clock=clock))

        yield opened
    audit(agentbook_settings)


@pytest.fixture
def clock():
    """A clock for `new_book(clock=clock)`. No sleep ends and no time limit expires until the test advances it."""
    return SettableClock(datetime.now(UTC))


@pytest.fixture
def turn_closing(monkeypatch):
    """An event that is set once a holder starts no more calls and waits for those in flight, as after a timeout."""
    event, closing = threading.Event(), Writer.closing

    def announced(writer):
        event.set()
        return closing(writer)

    monkeypatch.setattr(Writer, "closing", announced)
    return event


@pytest.fixture
async def connection(server, settings):
    """A connection with every stream provisioned; the streams are deleted afterwards."""
    connection = await connect(server.target, settings, provision=True)
    yield connection
    for base in layout(connection.names):
        await connection.api.once(f"STREAM.DELETE.{connection.names.stream(base)}")
    await connection.close()


@pytest.fixture
def own_server(tmp_path):
    """A server of the test's own, which it may kill and start again: no supervisor does."""
    server = NatsServer(tmp_path / "nats").start()
    server.settings = Settings(namespace=f"t{os.urandom(4).hex()}")
    yield server
    server.kill()


@pytest.fixture
def mounted(tmp_path):
    """Mount a small file system at a folder, where we may."""
    mounts = []

    def mount(options):
        place = tmp_path / "mount"
        place.mkdir(exist_ok=True)
        if sys.platform != "linux" or os.getuid() != 0:
            pytest.skip("only root can mount a file system")
        done = subprocess.run(["mount", "-t", "tmpfs", "-o", options, "tmpfs", place], capture_output=True, check=False)
        if done.returncode:
            pytest.skip("this machine does not let us mount a file system")
        mounts.append(place)
        return place

    yield mount
    for place in mounts:
        subprocess.run(["umount", place], check=True)


@pytest.fixture(scope="module")
def _provider():
    server = ModelServer()
    yield server
    server.close()


@pytest.fixture
def provider(_provider, monkeypatch):
    """A local server that speaks as the providers of models do; their official clients find it."""
    for name, value in _provider.environment.items():
        monkeypatch.setenv(name, value)
    return _provider


@pytest.fixture
def intercept(monkeypatch):
    """Return a function that sets the gate's decisions for the calls of one name, in order; the last repeats."""
    installed = [None]
    monkeypatch.setattr("agentbook.reuse.earlier_runs.recording_interceptor", lambda **_: installed[-1])

    def install(name, *decisions):
        asked = []

        def interceptor(call):
            if call.name != name:
                return None
            asked.append(call)
            return decisions[min(len(asked), len(decisions)) - 1]

        installed.append(interceptor)
        return asked

    return install


def pytest_runtest_setup(item):
    if sys.platform == "win32" and item.get_closest_marker("posix"):
        pytest.skip("not on Windows")


def _required(report) -> str | None:
    """The thing a skip was for, if `AGENTBOOK_REQUIRE` names it."""
    if not report.skipped or hasattr(report, "wasxfail"):
        return None
    reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else str(report.longrepr)
    names = [name.strip() for name in os.environ.get("AGENTBOOK_REQUIRE", "").split(",") if name.strip()]
    return next((name for name in names if re.search(rf"\b{re.escape(name)}\b", reason, re.IGNORECASE)), None)


def _refuse(report) -> None:
    if (name := _required(report)) is not None:
        report.outcome = "failed"
        report.longrepr = f"AGENTBOOK_REQUIRE names {name!r}, yet: {report.longrepr}"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    _refuse(report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    report = yield
    _refuse(report)
    return report
