"""Child processes that hold runs and can be killed, suspended and resumed with real signals.

`holder` starts one. `two_holders` suspends a holder in mid-run, so that a second process can take over and the first is
fenced when it wakes. `empty_book` opens a temporary book for such experiments.
"""

from __future__ import annotations

import atexit
import base64
import logging
import os
import pickle
import subprocess
import sys
import tempfile
import time
import weakref
from collections.abc import Generator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Literal, Self
from urllib.parse import quote

import psutil

from agentbook.agents.authoring import Runnable
from agentbook.base import system
from agentbook.base.clock import Clock
from agentbook.base.errors import AgentbookError, ConfigError, UsageError
from agentbook.base.ids import check_run_id, new_run_id
from agentbook.base.settings import Settings, server_url
from agentbook.base.wrappers import ForeignAgent
from agentbook.book import Book, Run, current
from agentbook.book import open as open_book
from agentbook.book.commands import operations
from agentbook.book.initial_state import InitialState
from agentbook.book.run import execute
from agentbook.book.second_book import with_checked_folder
from agentbook.book.starting import check_startable
from agentbook.cell_identity.origin import here
from agentbook.crashlab.faults import Fault, parse_fault
from agentbook.crashlab.fork_server import Forked, fork, send_json
from agentbook.crashlab.pickling import pickled
from agentbook.durable.runs.snapshots import Try
from agentbook.jetstream.client.messages import Target
from agentbook.jetstream.server import embedded
from agentbook.models.model import current_answering
from agentbook.reuse import other_books

log = logging.getLogger(__name__)

_REFUSED_SECONDS = 10.0

ProcessState = Literal["running", "stalled", "killed", "ended"]

_experiment = ExitStack()  # the resources of the current `empty_book`
_empty_books: list[Book] = []  # that book, and the others on its server


def empty_book(*, clock: Clock | None = None) -> Book:
    """Open an empty book in a temporary folder, so that an experiment is repeatable.

    The book and its folder (``book.settings.dir``) are deleted by the next call, by ``%agentbook up``, and when this
    process exits. Use `agentbook.open` for runs that you want to keep.

    Args:
        clock: See `agentbook.open`.

    Raises:
        ServerError: The embedded server failed to start.
    """
    discard_empty_book()
    book = _experiment.enter_context(scratch_book(Settings().with_environment(), clock))
    _empty_books.append(book)
    atexit.register(discard_empty_book)
    return book


def fresh_id(name: str) -> str:
    """Return a run id that the open book has not used: `name`, or else ``name-2``, ``name-3`` and so on.

    A run that has ended cannot crash again. With a fresh id, a cell repeats its experiment each time that it runs.

    Example:
        >>> run.id, crashlab.fresh_id("order-42")
        ('order-42', 'order-42-2')
    """
    core = current().core
    run_id = check_run_id(name)
    number = 1
    while core.snapshot_of(run_id) is not None:
        number += 1
        run_id = f"{name}-{number}"
    return run_id


def another_empty_book() -> Book:
    """Like `empty_book`, but keep the earlier ones open, so that their cards stay live. They share one server."""
    if not _empty_books:
        return empty_book()
    settings = _empty_books[0].settings.replace(namespace=f"experiment{len(_empty_books)}")
    book = _as_temporary(_experiment.enter_context(open_book(settings=settings)))
    _empty_books.append(book)
    return book


@contextmanager
def scratch_book(settings: Settings, clock: Clock | None = None) -> Generator[Book]:
    """Open a book with its own server in a temporary folder, and delete both afterwards."""
    with tempfile.TemporaryDirectory(prefix="agentbook-", ignore_cleanup_errors=True) as folder, ExitStack() as cleanup:
        settings = settings.replace(dir=Path(folder), durability="process", replicas=1)
        cleanup.callback(embedded.down, settings, force=True)
        yield _as_temporary(cleanup.enter_context(open_book(settings=settings, clock=clock)))


def _as_temporary(book: Book) -> Book:
    book.core.call(other_books.declare_temporary)
    return book


def discard_empty_book() -> None:
    _empty_books.clear()
    _experiment.close()


@dataclass(frozen=True, slots=True)
class HolderProcess:
    """A child process with its own book, as returned by `holder`. As a context manager, it kills the child on exit.

    Attributes:
        process: The underlying process.
        fault: The fault armed in the child, if any.
        error_file: The file to which the child writes a fatal error.
        ready_file: The file to which the child writes once it has started.
    """

    process: subprocess.Popen[bytes] | Forked
    fault: Fault | None = None
    error_file: Path | None = None
    ready_file: Path | None = None

    def __repr__(self) -> str:
        return f"<process {self.pid}: {self.state}>"

    @property
    def pid(self) -> int:
        """The process id."""
        return self.process.pid

    @property
    def state(self) -> ProcessState:
        """``running``, ``stalled`` (by SIGSTOP), ``killed`` (by SIGKILL) or ``ended``."""
        code = self.process.poll()
        if code is not None:
            return "killed" if code == system.KILLED else "ended"
        return "stalled" if system.is_suspended(self.pid) else "running"

    @property
    def is_starting(self) -> bool:
        """Whether the process is still importing its code, opening its book or starting its run."""
        return self.state == "running" and self.ready_file is not None and not self.ready_file.stat().st_size

    @property
    def fatal_error(self) -> str:
        """The error that terminated the process, or an empty string."""
        if self.error_file is not None:
            return self.error_file.read_text("utf-8")
        return ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    def wait(self, timeout: float = 30.0) -> int:
        """Wait for the process to exit and return its exit code, which is -9 after SIGKILL.

        Raises:
            AgentbookError: The process exited with a `fatal_error`, for example because its run had already ended.
            subprocess.TimeoutExpired: The process is still running after `timeout` seconds.
        """
        code = self.process.wait(timeout)
        self.end()  # closes the pipe to the process
        if self.state == "ended" and self.fatal_error:
            raise AgentbookError(f"Process {self.pid} exited: {self.fatal_error}")
        return code

    def wait_started(self) -> None:
        """Wait while the process `is_starting`. There is no time limit, because an import can take minutes."""
        while self.is_starting:
            time.sleep(0.01)

    def wait_stalled(self, timeout: float = 30.0) -> None:
        """Wait until a ``stall`` fault has suspended the process.

        Raises:
            TimeoutError: The process exited, or was not suspended within `timeout` seconds.
        """
        if self.wait_changed(timeout) != "stalled":
            why = self.fatal_error or f"it is {self.state}, and its run did not get there within {timeout:g} s"
            raise TimeoutError(f"Process {self.pid} did not stop at its failpoint: {why}")

    def wait_changed(self, timeout: float = 30.0) -> ProcessState:
        """Wait up to `timeout` seconds for the process to leave the ``running`` state, and return its state."""
        end = time.monotonic() + timeout
        state = self.state
        while state == "running" and time.monotonic() < end:
            time.sleep(0.01)
            state = self.state
        return state

    def kill(self) -> None:
        """Send SIGKILL."""
        self.process.kill()

    def stall(self) -> None:
        """Send SIGSTOP. The suspended process keeps its connections and its claim."""
        if self.state == "running":  # Windows counts suspensions, and would need two resumes.
            with suppress(psutil.NoSuchProcess):
                psutil.Process(self.pid).suspend()

    def wake(self) -> None:
        """Send SIGCONT."""
        if self.process.poll() is None:
            with suppress(psutil.NoSuchProcess):
                psutil.Process(self.pid).resume()

    def end(self) -> None:
        """Kill the process if it is still alive, and wait for it to exit."""
        if self.process.poll() is None:
            self.kill()
            self.process.wait()
        if self.process.stdin is not None:
            self.process.stdin.close()


def holder(
    *serves: Runnable | ForeignAgent | str,
    engine: bool = True,
    settings: Settings | None = None,
    url: str | None = None,
    fault: Fault | str | None = None,
    start: str | None = None,
    input: object = None,  # noqa: A002 - the standard term
    state: Mapping[str, object] | InitialState | None = None,
    conversation: bool = False,
    saga: bool = False,
    as_try: Try | None = None,
    environment: dict[str, str] | None = None,
    effects: Path | None = None,
) -> HolderProcess:
    """Start a child process that executes runs until it is killed.

    Args:
        serves: The agents, handlers and workflows to execute, as objects or ``module:name`` strings. With none, the
            child runs only the engine.
        engine: Whether the child runs the engine, which schedules tasks, in addition to a worker.
        settings: See `agentbook.open`. Without `settings` and `url`, the child joins the currently open book.
        url: The URL of a server to use instead of the embedded one.
        fault: The fault to inject. A string such as ``after_intent:refund`` kills the child at that failpoint.
        start: If set, the child starts a run of the first item in `serves` with this id, or resumes the existing
            run. If an existing run is over or halts before `fault` triggers, the child exits with an error, which
            `HolderProcess.wait` raises.
        input: The input of that run. It must be JSON-serializable.
        state: The variables and files that it starts with, as in `Book.start`.
        conversation: Whether that run waits for follow-ups.
        saga: Whether that run of an agent is a saga, as in `Book.start`.
        as_try: Set by ``%crash``, if that run is a try of a cell.
        environment: Additional environment variables for the child.
        effects: A file to which the child adds a name whenever it starts a tool or step that is not read-only.

    Raises:
        ConfigError: An item in `serves` cannot be pickled, or the child would have nothing to do.

    Example:
        >>> from agentbook import crashlab
        >>> child = crashlab.holder(
        ...     agent, start="order-42", input="refund order 42", fault="inside_tool:refund"
        ... )
        >>> child.wait()
        -9
    """
    if not serves and (start is not None or not engine):
        raise ConfigError("holder() needs an agent, handler or workflow when start= is set or engine=False.")
    if isinstance(fault, str):
        fault = parse_fault(fault)
    settings, url = where(settings, url)
    if url is None:
        settings = with_checked_folder(settings)
    if fault is not None and fault.kind == "stall":
        # One task at a time, so that the suspended process has no open pull that could receive the takeover task.
        settings = settings.replace(concurrency=1)
    origin = here()
    config = {
        "serves": [portable(runnable) for runnable in serves],
        "engine": engine,
        "recording": base64.b64encode(pickle.dumps(current_answering().set_up)).decode(),
        "path": [entry or str(Path.cwd()) for entry in sys.path],
        "settings": {**settings.model_dump(mode="json"), "dir": str(settings.dir.absolute())},
        "url": url,
        "fault": None if fault is None else asdict(fault),
        "effects": None if effects is None else str(effects.absolute()),
        "start": start,
        "input": input,
        "state": None if state is None else pickled(state, "state="),
        "conversation": conversation,
        "saga": saga,
        "as_try": None if as_try is None else as_try.model_dump(),
        "origin": None if origin is None else origin.model_dump(),
    }
    process = fork({**environment_variables(), **(environment or {})})
    error_file = temporary_file(process)
    ready_file = temporary_file(process)
    send_json(process, {**config, "error_file": str(error_file), "ready_file": str(ready_file)})
    return HolderProcess(process, fault, error_file, ready_file)


def temporary_file(owner: object) -> Path:
    """Create an empty file that is deleted when `owner` is collected."""
    with tempfile.NamedTemporaryFile(prefix="agentbook-", delete=False) as file:
        path = Path(file.name)
    weakref.finalize(owner, path.unlink, missing_ok=True)
    return path


def environment_variables() -> dict[str, str]:
    """Copy the environment, retrying if another thread changes it concurrently."""
    while True:
        try:
            return dict(os.environ)
        except (KeyError, RuntimeError) as changed:
            log.debug("The environment changed while it was being copied: %r", changed)


def where(settings: Settings | None, url: str | None) -> tuple[Settings, str | None]:
    if settings is None and url is None:
        with suppress(UsageError):  # no book is open
            return joining(current())
    settings = (settings or Settings()).with_environment()
    return settings, server_url(url, settings)


def joining(book: Book) -> tuple[Settings, str | None]:
    settings = Settings(**dict(book.settings))  # as arguments, because the environment may have changed since
    if book.core.embedded:
        return settings, None
    return settings, _connection_string(book.core.target)


def _connection_string(target: Target) -> str:
    """Format a connection string with credentials. Pass it only through a pipe, never on a command line."""
    if target.user is not None:
        login = f"{quote(target.user, safe='')}:{quote(target.password or '', safe='')}"
    elif target.token:
        login = quote(target.token, safe="")
    else:
        return ",".join(target.servers)
    return ",".join(server.replace("://", f"://{login}@", 1) for server in target.servers)


def portable(runnable: Runnable | ForeignAgent | str) -> dict[str, str]:
    """Serialize a runnable for a child process: by import path, or by value with its notebook definitions."""
    if isinstance(runnable, str):
        if ":" not in runnable:
            raise ConfigError(f"Invalid import path {runnable!r}: expected module:name, or the agent itself.")
        return {"place": runnable}
    runnable = check_startable(runnable)
    # Fingerprint it here, because a copy can differ: a local class loses its qualified name.
    _ = runnable.code
    return {"value": pickled(runnable, runnable.name)}


@dataclass(eq=False)
class TwoHolders:
    """A run and two processes that hold it in turn, as returned by `two_holders`. Use it as a context manager.

    Attributes:
        run: The run's handle.
        first: The process that started the run and is suspended in the middle of it.
        second: The process that took over, or None before `take_over`.
    """

    run: Run
    first: HolderProcess
    _runnable: Runnable
    second: HolderProcess | None = None

    def __repr__(self) -> str:
        return f"<two holders of {self.run.id}: first {self.first}, second {self.second}>"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    def take_over(self) -> HolderProcess:
        """Start a second process that claims and resumes the run, which fences the first.

        The takeover is forced, because the first process is still alive. In production, it happens automatically after
        a worker has been silent for `ack_wait`.

        Example:
            >>> with crashlab.two_holders(agent, "Refund order 42.", at="inside_tool:lookup") as pair:
            ...     successor = pair.take_over()
            ...     pair.run.wait()
            'Order 42 is refunded.'
        """
        if self.second is None:
            settings, url = joining(self.run.book)
            self.second = holder(self._runnable, settings=settings, url=url, engine=False)
            # Not `Run.resume`, which would register the notebook's agent here and compete with the second process.
            execute(self.run, operations.resume, force=True, remote=True)
        return self.second

    def wake(self, timeout: float = _REFUSED_SECONDS) -> str:
        """Resume the first process with SIGCONT, and return a description of the write that the fence rejected.

        The description is empty if the process noticed the takeover before it tried to write.

        Raises:
            TimeoutError: The process was not fenced within `timeout` seconds. It still holds the run or is busy.
        """
        claims = [record.claim for record in self.run.journal() if record.kind == "claim"]
        self.first.wake()
        end = time.monotonic() + timeout
        while time.monotonic() < end:
            for refused in self.run.book.core.refusals.of(self.run.id):
                if refused.claim in claims[:-1]:
                    return refused.what
            time.sleep(0.01)
        raise TimeoutError(
            f"Process {self.first.pid} was not fenced within {timeout:g} s. Call pair.take_over() first."
        )

    def end(self) -> None:
        """Kill both processes, leaving the run unchanged."""
        for process in (self.first, self.second):
            if process is not None:
                process.end()


def two_holders(
    what: Runnable | ForeignAgent,
    input: object = None,  # noqa: A002 - the standard term
    *,
    at: Fault | str = "inside_tool",
    saga: bool = False,
    run_id: str | None = None,
    book: Book | None = None,
) -> TwoHolders:
    """Start a run in a child process, and suspend the child at a failpoint while it holds the run.

    This simulates a sleeping laptop, a long garbage collection pause or a network partition. Call `take_over` and then
    `wake` on the result to see the fence reject the first process's write.

    Args:
        what: The agent, handler or workflow. This process stops executing its runs until you call `Book.register`.
        input: The run's input. It must be JSON-serializable.
        at: The failpoint at which to suspend the child, such as ``inside_tool:refund``. See `failpoints`.
        saga: Whether the run of an agent is a saga, as in `Book.start`.
        run_id: The run's id. Defaults to a new one.
        book: The book to use. Defaults to the currently open book.

    Raises:
        ConfigError: The failpoint is unknown, or `what` cannot be pickled.
        TimeoutError: The run did not reach the failpoint, for example because the run `run_id` had already ended.

    Example:
        >>> with crashlab.two_holders(agent, "Refund order 42.", at="inside_tool:lookup") as pair:
        ...     successor = pair.take_over()
        ...     print(pair.run.wait())
        ...     print("refused:", pair.wake())
        Order 42 is refunded.
        refused: ...
    """
    fault = parse_fault(at, "stall") if isinstance(at, str) else replace(at, kind="stall")
    runnable = check_startable(what, saga=saga)
    run_id = new_run_id() if run_id is None else check_run_id(run_id)
    if book is None:
        book = current()
    book.unregister(runnable)
    settings, url = joining(book)
    first = holder(
        runnable, settings=settings, url=url, engine=False, fault=fault, start=run_id, input=input, saga=saga
    )
    pair = TwoHolders(Run(book, run_id), first, runnable)
    try:
        pair.first.wait_started()
        pair.first.wait_stalled()
    except BaseException:
        pair.end()
        raise
    return pair
