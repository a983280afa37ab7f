"""The worker's side of a kernel: starts its process, talks to it, and ends it."""

from __future__ import annotations

import asyncio
import codecs
import contextlib
import os
import re
import secrets
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import IO, NamedTuple

import psutil

from agentbook.agents.python_tool import guard, pickling
from agentbook.agents.python_tool.messages import (
    ClassWanted,
    CodeRequest,
    Definition,
    Phase,
    Ready,
    Reply,
    receive,
    send,
)
from agentbook.base import system
from agentbook.base.codec.class_names import known_class
from agentbook.base.concurrency import start_thread
from agentbook.base.errors import JournalError
from agentbook.base.fork_server import ChildProgram, Forked, ForkServer, send_json
from agentbook.base.state.values import Objects, Packed, StoredValue, Values, digest_of, parts_of
from agentbook.durable.journal.redaction import Redactor

Guard = Forked | subprocess.Popen[bytes]

MOST_BYTES = system.memory_size() * 3 // 4
"""The memory at which one kernel is stopped, before the system chooses a process to kill."""

_INHERITED = re.compile(
    r"PATH|PATHEXT|HOME|USER|LOGNAME|SHELL|LANG|LC_\w+|TZ|XDG_\w+_HOME|VIRTUAL_ENV|CONDA_PREFIX|JAVA_HOME"
    r"|(DY)?LD_LIBRARY_PATH|SSL_CERT_(FILE|DIR)|REQUESTS_CA_BUNDLE|\w+_NUM_THREADS|CUDA_VISIBLE_DEVICES|MPLCONFIGDIR"
    r"|PYTHON(HOME|PATH|NOUSERSITE|PYCACHEPREFIX|DONTWRITEBYTECODE)"
    r"|SYSTEMROOT|SYSTEMDRIVE|WINDIR|COMSPEC|USERPROFILE|USERNAME|(LOCAL)?APPDATA|PROGRAM(DATA|FILES)|PROCESSOR_\w+"
)
"""The environment variables that programs need to run (reference/state.md, The kernel)."""

_MOST_PRINTED_BYTES = 100 * 2**20
_PRINTED_BYTES = 100_000
_END_ATTEMPTS = 200
_END_SECONDS = 0.05


class Inheritance(NamedTuple):
    """What a kernel inherits from the worker."""

    environment: dict[str, str]
    path: list[str]

    @classmethod
    def now(cls, redactor: Redactor) -> Inheritance:
        environment: dict[str, str] = {}
        for name, value in os.environ.items():
            if _INHERITED.fullmatch(name) and redactor.text(value) == value:
                environment[name] = value
        # With one seed, a set has the same order in every kernel. Tables are printed with this width.
        environment |= {"PYTHONHASHSEED": "0", "COLUMNS": "200"}
        environment |= {"PYTHONUTF8": "1", "PYTHONIOENCODING": "utf-8:backslashreplace"}
        return cls(environment, [str(Path(entry).absolute()) for entry in sys.path])


class Launcher:
    """Creates kernels. Where `system.FORKS`, they are forks of a server that has imported IPython and pandas."""

    def __init__(self) -> None:
        self._server: ForkServer | None = None

    def new_kernel(self, redactor: Redactor) -> KernelProcess:
        """Return a kernel whose process has not started yet."""
        inherited = Inheritance.now(redactor)
        if not system.FORKS:
            return KernelProcess(inherited, partial(_spawn, inherited))
        if self._server is None:
            self._server = ForkServer([guard.__name__, guard.KERNEL], [guard.OPTIONS], inherited.environment)
        return KernelProcess(inherited, partial(_fork, self._server, inherited))

    def close(self) -> None:
        if self._server is not None:
            self._server.close()


def _spawn(inherited: Inheritance, arguments: list[object], stdout: int, stderr: int) -> Guard:
    python, environment = system.interpreter(inherited.environment)
    command = [python, *guard.command_line(guard.__name__, arguments, inherited.path)]
    return system.start_apart(command, stdin=subprocess.PIPE, stdout=stdout, stderr=stderr, env=environment)


def _fork(server: ForkServer, inherited: Inheritance, arguments: list[object], stdout: int, stderr: int) -> Guard:
    child = server.fork(stdout=stdout, stderr=stderr)
    send_json(child, ChildProgram(guard.__name__, arguments, inherited.environment, os.sep, inherited.path))
    return child


class KernelProcess:
    """A kernel and its guard. Its methods block, and raise `EOFError` or `OSError` if it has ended.

    Attributes:
        run: the run or sub-agent that has used it last. Empty for a spare kernel.
        history: the `Manifest.history` of its last call. If a run's differs, this kernel does not match the journal.
        values: the state after its last call, or None before the first.
        links: the objects of `folders.LINKS` in that state.
        last_memory: its bytes in memory, when `exceeded_limit` was last called.
    """

    def __init__(self, inherited: Inheritance, start_guard: Callable[[list[object], int, int], Guard]) -> None:
        self.inherited = inherited
        self.run = ""
        self.history = ""
        self.values: Values | None = None
        self.links: Objects = {}
        self.last_memory = 0
        self._start_guard = start_guard
        self._folder = Path(tempfile.gettempdir(), f"agentbook-python-{secrets.token_hex(6)}")
        self._guard: Guard | None = None
        self._replies: IO[bytes] | None = None
        self._pid = 0
        # A file without a name: the worker can read it after a crash, and it disappears with its last reader.
        self._printed = tempfile.TemporaryFile("a+b", buffering=0)  # noqa: SIM115 - closed by `end`
        self._last_printed = ""
        self._previewed = 0
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._lifecycle = threading.Lock()
        self._starting = threading.Lock()

    @property
    def exit_code(self) -> int | None:
        return None if self._guard is None else self._guard.returncode

    def start(self) -> tuple[IO[bytes], IO[bytes]]:
        """Wait until the kernel is ready, after starting it if necessary. Return the pipes to it and from it."""
        with self._starting:
            with self._lifecycle:
                if self._printed.closed:
                    raise EOFError
                if self._guard is None:
                    self._start()
            assert self._guard is not None
            assert self._guard.stdin is not None
            assert self._replies is not None
            if not self._pid:
                ready, _ = receive(self._replies)
                if not isinstance(ready, Ready):
                    raise ValueError("the kernel has not said that it is ready")
                self._pid = ready.pid
            return self._guard.stdin, self._replies

    def _start(self) -> None:
        ours, theirs = os.pipe()
        try:
            self._guard = self._start_guard([os.getpid(), str(self._folder)], theirs, self._printed.fileno())
        except BaseException:
            os.close(ours)
            raise
        finally:
            os.close(theirs)
        self._replies = os.fdopen(ours, "rb")

    def begin(self, request: CodeRequest, objects: Objects) -> None:
        """Send code, and return once the kernel has loaded the values and has started the code."""
        requests, replies = self.start()
        send(requests, request, [objects[digest] for digest in request.sent])
        while True:
            message, _ = receive(replies)
            if not isinstance(message, ClassWanted):
                return _expect(message, Phase(type="started"))
            send(requests, Definition(), _definitions_of(message.name))

    def wait(self) -> None:
        """Return once the code has finished."""
        _, replies = self.start()
        _expect(receive(replies)[0], Phase(type="finished"))

    def reply(self, known: Objects) -> tuple[Reply, dict[str, Packed]]:
        """Return the outcome and the changed values. Raises `ValueError` if they are not what they claim to be."""
        _, replies = self.start()
        reply, sent = receive(replies)
        if not isinstance(reply, Reply):
            raise ValueError("a reply was expected")
        objects = {**known, **{digest_of(data): data for data in sent}}
        return reply, {name: _checked(stored, objects) for name, stored in reply.packed.items()}

    def exceeded_limit(self) -> tuple[str, str] | None:
        """Return the kind and the message of an error if the kernel would fill the disk or the memory."""
        if self._printed_size() > _MOST_PRINTED_BYTES:
            return "TooMuchOutput", f"The code was stopped after it had printed {_MOST_PRINTED_BYTES // 2**20} MB."
        self.last_memory = system.memory_of(self._pid) if self._pid else 0
        if self.last_memory > MOST_BYTES:
            used = f"{MOST_BYTES / 2**30:.1f} GB"
            return "MemoryError", f"The code was stopped, because it used over {used} of memory. Load less at a time."
        return None

    def _printed_size(self) -> int:
        return os.fstat(self._printed.fileno()).st_size

    def newly_printed(self) -> str:
        """Return what the running code has printed since the last such call, or the end of a flood.

        That end is longer than a preview, so a secret that is cut here never reaches a viewer.
        """
        start = max(self._previewed, self._printed_size() - _PRINTED_BYTES)
        data = system.read_at(self._printed, start, _PRINTED_BYTES)
        self._previewed = start + len(data)
        return self._decoder.decode(data)

    def take_printed(self) -> str:
        """Return what was printed since the last such call, without the middle if it is very long."""
        if self._printed.closed:
            return self._last_printed
        size = self._printed_size()
        data = system.read_at(self._printed, 0, 2 * _PRINTED_BYTES)
        if size > 2 * _PRINTED_BYTES:
            data = data[:_PRINTED_BYTES] + system.read_at(self._printed, size - _PRINTED_BYTES, _PRINTED_BYTES)
        self._printed.seek(0)
        self._printed.truncate()
        self._previewed = 0
        self._decoder.reset()
        return data.decode(errors="replace").replace("\r\n", "\n")

    def end(self) -> None:
        """End the kernel and all that it has started, and remove its folder. `take_printed` then has its last words."""
        with self._lifecycle:
            if self._printed.closed:
                return
            if self._guard is not None:
                _end(self._guard)
                for pipe in filter(None, (self._guard.stdin, self._replies)):
                    with contextlib.suppress(OSError):
                        pipe.close()
                system.remove_folder(self._folder)  # in case the code has killed the guard
            with self._printed:
                self._last_printed = self.take_printed()


def _end(child: Guard) -> None:
    """Kill a guard's kernel, after which the guard cleans up. It may not have started the kernel yet."""
    if isinstance(child, Forked):
        child.send_signal(signal.SIGTERM)
    else:
        system.request_exit(child)  # in a notebook, the child is only the guard's stand-in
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
    except Exception:  # noqa: BLE001 - user code. The kernel then says that it cannot load the value
        return []


def _checked(stored: StoredValue, objects: Objects) -> Packed:
    """Return a value with its objects. A record must never name a value that cannot be fetched."""
    try:
        digests = [stored.sha256, *parts_of(stored, objects[stored.sha256])]
        return Packed(stored, {digest: objects[digest] for digest in digests})
    except (KeyError, JournalError):
        raise ValueError("a value is incomplete") from None


def in_thread[T](function: Callable[..., T], *args: object) -> asyncio.Future[T]:
    return asyncio.wrap_future(start_thread(function, *args))
