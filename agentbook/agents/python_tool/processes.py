"""The worker's side of the interpreters: starts them, talks to them, keeps a few warm, and ends them."""

from __future__ import annotations

import asyncio
import atexit
import codecs
import contextlib
import os
import secrets
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from pathlib import Path
from typing import NamedTuple, TypeVar
from weakref import WeakKeyDictionary

import psutil

from agentbook.agents.python_tool import guard, pickling
from agentbook.agents.python_tool.messages import ClassWanted, Definition, Phase, Reply, Request, receive, send
from agentbook.base import system
from agentbook.base.codec.class_names import known_class
from agentbook.base.errors import JournalError, JournalUnavailable
from agentbook.base.state.values import Objects, Packed, StoredValue, digest_of, parts_of
from agentbook.durable.journal.redaction import Redactor
from agentbook.jetstream.client.connection import Connection

T = TypeVar("T")

MOST_PROCESSES = max(8, os.cpu_count() or 1)
"""The limit of a book's interpreters in one process, busy and idle. Further calls wait."""

IDLE_SECONDS = 30.0

_PRINTED_BYTES = 100_000
_END_ATTEMPTS = 200
_END_SECONDS = 0.05


class Launch(NamedTuple):
    """What an interpreter inherits from the worker. It is replaced if that has changed."""

    environment: dict[str, str]
    path: list[str]

    @classmethod
    def without_secrets(cls, redactor: Redactor) -> Launch:
        environment: dict[str, str] = {}
        for name, value in os.environ.items():
            # The book's own variables include its address, with the password.
            if not name.startswith("AGENTBOOK_") and redactor.text(value) == value:
                environment[name] = value
        # With one seed, a set has the same order in every interpreter. pandas prints as many columns as fit.
        environment |= {"PYTHONHASHSEED": "0", "COLUMNS": "200"}
        environment |= {"PYTHONUTF8": "1", "PYTHONIOENCODING": "utf-8:backslashreplace"}
        return cls(environment, [str(Path(entry).absolute()) for entry in sys.path])


class Process:
    """An interpreter and its guard. Its methods block, and raise `EOFError` or `OSError` if it has ended.

    Attributes:
        run: the run that has used it last.
    """

    def __init__(self, launch: Launch) -> None:
        self.launch = launch
        self.run = ""
        self._folder = Path(tempfile.gettempdir(), f"agentbook-python-{secrets.token_hex(6)}")
        self._guard: subprocess.Popen[bytes] | None = None
        # A file without a name: the worker can read it after a crash, and it disappears with its last reader.
        self._printed = tempfile.TemporaryFile("a+b", buffering=0)  # noqa: SIM115 - closed by `end`
        self._previewed = 0
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._digests: set[str] = set()
        self._lifecycle = threading.Lock()

    @property
    def has_exited(self) -> bool:
        return self._guard is not None and self._guard.poll() is not None

    @property
    def exit_code(self) -> int | None:
        return None if self._guard is None else self._guard.returncode

    def _started(self) -> subprocess.Popen[bytes]:
        with self._lifecycle:
            if self._printed.closed:
                raise EOFError
            if self._guard is None:
                python, environment = system.interpreter(self.launch.environment)
                command = [python, *guard.arguments("guard", str(self._folder), self.launch.path)]
                pipe = subprocess.PIPE
                self._guard = system.start_apart(
                    command, stdin=pipe, stdout=pipe, stderr=self._printed, env=environment
                )
            return self._guard

    def begin(self, code: str, values: Mapping[str, StoredValue], objects: Objects) -> None:
        """Send code, and return once the interpreter has loaded the values and has started the code."""
        child = self._started()
        assert child.stdin is not None
        assert child.stdout is not None
        self._printed.seek(0)
        self._printed.truncate()
        self._previewed = 0
        self._decoder.reset()
        lacking = {digest: data for digest, data in objects.items() if digest not in self._digests}
        request = Request(code=code, values=dict(values), digests=list(objects), sent=list(lacking))
        send(child.stdin, request, lacking.values())
        self._digests = set(objects)
        while True:
            message, _ = receive(child.stdout)
            if not isinstance(message, ClassWanted):
                return _expect(message, Phase(type="started"))
            send(child.stdin, Definition(), _definitions_of(message.name))

    def wait(self) -> None:
        """Return once the code has finished."""
        child = self._started()
        assert child.stdout is not None
        _expect(receive(child.stdout)[0], Phase(type="finished"))

    def reply(self, known: Objects) -> tuple[Reply, dict[str, Packed]]:
        """Return the outcome and the changed values. Raises `ValueError` if they are not what they claim to be."""
        child = self._started()
        assert child.stdout is not None
        reply, sent = receive(child.stdout)
        if not isinstance(reply, Reply):
            raise ValueError("a reply was expected")
        new = {digest_of(data): data for data in sent}
        self._digests.update(new)
        objects = {**known, **new}
        return reply, {name: _checked(stored, objects) for name, stored in reply.packed.items()}

    def printed_size(self) -> int:
        return os.fstat(self._printed.fileno()).st_size

    def newly_printed(self) -> str:
        """Return what the running code has printed since the last such call, or the end of a flood.

        That end is longer than a preview, so a secret that is cut here never reaches a viewer.
        """
        start = max(self._previewed, self.printed_size() - _PRINTED_BYTES)
        data = system.read_at(self._printed, start, _PRINTED_BYTES)
        self._previewed = start + len(data)
        return self._decoder.decode(data)

    def printed(self) -> str:
        """Return what the current call has printed, without the middle if it is very long. The code must have ended."""
        size = self.printed_size()
        self._printed.seek(0)
        data = self._printed.read(2 * _PRINTED_BYTES)
        if size > 2 * _PRINTED_BYTES:
            self._printed.seek(size - _PRINTED_BYTES)
            data = data[:_PRINTED_BYTES] + self._printed.read(_PRINTED_BYTES)
        return data.decode(errors="replace").replace("\r\n", "\n")

    def end(self) -> str:
        """End the interpreter and all that it has started, remove its folder, and return `printed`."""
        with self._lifecycle:
            if self._printed.closed:
                return ""
            if self._guard is not None:
                _end(self._guard)
                system.remove_folder(self._folder)  # in case the code has killed the guard
            with self._printed:
                return self.printed()


def _end(child: subprocess.Popen[bytes]) -> None:
    """Kill a guard's interpreter, after which the guard cleans up. It may not have started the interpreter yet."""
    system.request_exit(child)  # in a kernel, the child is only the guard's stand-in
    for _ in range(_END_ATTEMPTS):
        if child.poll() is not None:
            break
        for pid in system.child_pids(child.pid):
            with contextlib.suppress(psutil.Error):
                psutil.Process(pid).kill()
        with contextlib.suppress(subprocess.TimeoutExpired):
            child.wait(_END_SECONDS)
    child.kill()
    child.wait()
    for pipe in filter(None, (child.stdin, child.stdout)):
        with contextlib.suppress(OSError):
            pipe.close()


def _expect(message: object, expected: Phase) -> None:
    if message != expected:
        raise ValueError(f"{expected.type!r} was expected")


def _definitions_of(name: str) -> list[bytes]:
    module, _, qualname = name.partition(":")
    outermost = qualname.partition(".")[0]
    cls = known_class(f"{module}:{outermost}")
    if not isinstance(cls, type):
        return []
    try:
        return [pickling.pickle_class(cls)]
    except Exception:  # noqa: BLE001 - user code. The interpreter then says that it cannot load the value
        return []


def _checked(stored: StoredValue, objects: Objects) -> Packed:
    """Return a value with its objects. A record must never name a value that cannot be fetched."""
    try:
        digests = [stored.sha256, *parts_of(stored, objects[stored.sha256])]
        return Packed(stored, {digest: objects[digest] for digest in digests})
    except (KeyError, JournalError):
        raise ValueError("a value is incomplete") from None


class Pool:
    """The interpreters of one book in this process. Thread-safe, because tools may run on several event loops.

    A run gets its own interpreter again if that is idle, and otherwise a new one. At the limit it takes over the one
    that has been idle longest, so that the rows of a batch do not each pay for importing pandas.
    """

    def __init__(self) -> None:
        self.is_closed = False
        self._lock = threading.Lock()
        self._processes: set[Process] = set()
        self._idle: dict[Process, threading.Timer] = {}
        self._waiting: list[Future[None]] = []
        self._pid = os.getpid()

    @classmethod
    def of(cls, connection: Connection) -> Pool:
        with _creating:
            if connection not in _pools:
                _pools[connection] = cls()
                connection.on_close.append(_pools[connection].aclose)
            return _pools[connection]

    async def take(self, run: str, launch: Launch) -> Process:
        """Return an interpreter for one call, which must `keep` or `discard` it. Wait if all are busy."""
        while True:
            turn: Future[None] = Future()
            with self._lock:
                self.check_open()
                process = self._choose(run, launch)
                if process is None:
                    self._waiting.append(turn)
            if process is None:
                await asyncio.wrap_future(turn)
            elif process.launch != launch or process.has_exited:
                await self.discard(process)
            else:
                process.run = run
                return process

    def _choose(self, run: str, launch: Launch) -> Process | None:
        process = next((process for process in self._idle if process.run == run), None)
        if process is None and len(self._processes) < MOST_PROCESSES:
            process = Process(launch)
            self._processes.add(process)
            return process
        process = process or next(iter(self._idle), None)
        if process is not None:
            self._idle.pop(process).cancel()
        return process

    def keep(self, process: Process) -> None:
        timer = threading.Timer(IDLE_SECONDS, self._expire, [process])
        timer.daemon = True
        with self._lock:
            if not self.is_closed:
                self._idle[process] = timer
                timer.start()
        self._wake()

    async def discard(self, process: Process) -> str:
        """End an interpreter, even if the caller is cancelled meanwhile. Return what its last call has printed."""
        return await in_thread(self._remove, process)

    def _expire(self, process: Process) -> None:
        with self._lock:
            if self._idle.get(process) is not threading.current_thread():
                return
            del self._idle[process]
        self._remove(process)

    def _remove(self, process: Process) -> str:
        try:
            return process.end()
        finally:
            with self._lock:
                self._processes.discard(process)
            self._wake()

    def _wake(self) -> None:
        with self._lock:
            waiting, self._waiting = self._waiting, []
        for turn in waiting:
            if turn.set_running_or_notify_cancel():
                turn.set_result(None)

    def check_open(self) -> None:
        """Raise an error that is not recorded as the call's result, so that the next worker runs the call again."""
        if self.is_closed:
            raise JournalUnavailable("The book was closed during a call of the Python tool. Open it again to resume.")

    async def aclose(self) -> None:
        if self._processes:
            await in_thread(self.close)
        self.is_closed = True

    def close(self) -> None:
        if self._pid != os.getpid():
            return  # in a fork of the worker, whose interpreters these are
        with self._lock:
            self.is_closed = True
            processes = list(self._processes)
            for timer in self._idle.values():
                timer.cancel()
            self._idle.clear()
        for process in processes:
            self._remove(process)


_pools: WeakKeyDictionary[Connection, Pool] = WeakKeyDictionary()
_creating = threading.Lock()


@atexit.register
def _close_pools() -> None:
    for pool in list(_pools.values()):
        pool.close()


def in_thread(function: Callable[..., T], *args: object) -> asyncio.Future[T]:
    """Call a function in a new daemon thread. The loop's executor has few threads, and Python's exit waits for them."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def work() -> None:
        try:
            future.set_result(function(*args))
        except BaseException as error:  # noqa: BLE001 - the caller gets it
            future.set_exception(error)

    threading.Thread(target=work, name="agentbook-python", daemon=True).start()
    return asyncio.wrap_future(future)
