"""A fork server: a process that imports modules once, and forks children that therefore start quickly.

The server is idle and runs no code of its children, so its forks behave like new interpreters. It needs `system.FORKS`.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import json
import os
import select
import signal
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from typing import BinaryIO, NamedTuple

from agentbook.base import system

_NUMBER = struct.Struct("i")
_MAIN = f"import os, sys; sys.path[:] = sys.argv[2].split(os.pathsep); from {__name__} import main; main()"


class ChildProgram(NamedTuple):
    """What a child executes: ``main(*arguments)`` of a module. Send it first, with `send_json`."""

    module: str
    arguments: list[object]
    environment: dict[str, str]
    folder: str
    path: list[str]


class Forked:
    """A child of the fork server, with the interface of `subprocess.Popen`."""

    def __init__(self, stdin: BinaryIO, status: int, pid: int) -> None:
        self.stdin = stdin
        self.returncode: int | None = None
        self._status = status
        self._reading = threading.Lock()
        self.pid = pid

    def poll(self) -> int | None:
        return self._ended(0)

    def wait(self, timeout: float | None = None) -> int:
        code = self._ended(timeout)
        if code is None:
            raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0.0)
        return code

    def send_signal(self, signum: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):  # it has just exited
                os.kill(self.pid, signum)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def _ended(self, timeout: float | None) -> int | None:
        # A cell and its card may both ask, but the status can be read only once.
        if not self._reading.acquire(timeout=-1 if timeout is None else timeout):
            return self.returncode
        try:
            if self.returncode is None:
                self.returncode = self._read_status(timeout)
            return self.returncode
        finally:
            self._reading.release()

    def _read_status(self, timeout: float | None) -> int | None:
        ready = select.poll()
        ready.register(self._status, select.POLLIN)
        milliseconds = None if timeout is None else timeout * 1000
        if not ready.poll(milliseconds):
            return None
        data = os.read(self._status, _NUMBER.size)
        os.close(self._status)
        # EOF means that the fork server was killed, so the exit code will never arrive.
        return _NUMBER.unpack(data)[0] if data else system.KILLED


class ForkServer:
    """Starts its process at the first `fork`, and again if that has died. The process ends with this one. Thread-safe.

    Args:
        modules: what the server imports.
        options: those of the Python interpreter.
        environment: the server's, by default that of this process.
    """

    def __init__(
        self, modules: Sequence[str], options: Sequence[str] = (), environment: Mapping[str, str] | None = None
    ) -> None:
        self._modules = modules
        self._options = options
        self._environment = environment
        self._running: tuple[subprocess.Popen[bytes], socket.socket] | None = None
        self._lock = threading.Lock()

    def fork(self, *, stdout: int, stderr: int) -> Forked:
        """Return a child that waits for its `ChildProgram`. Raises `OSError` if the server has failed."""
        stdin_read, stdin_write = os.pipe()
        status, status_write = os.pipe()
        with contextlib.ExitStack() as unless_forked:
            unless_forked.callback(os.close, status)
            stdin = unless_forked.enter_context(os.fdopen(stdin_write, "wb"))
            try:
                with self._lock:
                    socket.send_fds(self._channel(), [b"."], [stdin_read, stdout, stderr, status_write])
            finally:
                os.close(stdin_read)
                os.close(status_write)
            pid = os.read(status, _NUMBER.size)
            if not pid:
                raise ChildProcessError("the fork server has ended")
            unless_forked.pop_all()
        return Forked(stdin, status, _NUMBER.unpack(pid)[0])

    def _channel(self) -> socket.socket:
        if self._running is None or self._running[0].poll() is not None:
            self._stop()
            ours, theirs = socket.socketpair()
            with theirs:
                arguments = [str(theirs.fileno()), os.pathsep.join(sys.path), *self._modules]
                process = system.start_apart(
                    [sys.executable, *self._options, "-c", _MAIN, *arguments],
                    stdin=subprocess.DEVNULL,
                    pass_fds=[theirs.fileno()],
                    env=self._environment,
                )
            self._running = process, ours
        return self._running[1]

    def close(self) -> None:
        with self._lock:
            self._stop()

    def _stop(self) -> None:
        if self._running is not None:
            process, channel = self._running
            self._running = None
            with channel, contextlib.suppress(OSError):
                channel.shutdown(socket.SHUT_RDWR)  # a fork of this process may have a copy of the socket
            process.wait()


def send_json(process: Forked | subprocess.Popen[bytes], message: object) -> None:
    assert process.stdin is not None
    process.stdin.write(json.dumps(message).encode() + b"\n")
    process.stdin.flush()


def main() -> None:
    for module in sys.argv[3:]:
        importlib.import_module(module)
    gc.freeze()  # otherwise each child's collections scan the imported objects, and so copy their memory pages
    _serve(socket.socket(fileno=int(sys.argv[1])))
    run_program()


def _serve(channel: socket.socket) -> None:
    """Fork a child for each request. Only the children return."""
    awake, woken = socket.socketpair()
    for end in (awake, woken):
        end.setblocking(False)
    signal.signal(signal.SIGCHLD, lambda _, __: None)  # only a handled signal writes to the wakeup descriptor
    signal.set_wakeup_fd(woken.fileno())
    statuses: dict[int, int] = {}
    while True:
        ready, _, _ = select.select([channel, awake], [], [])
        if awake in ready:
            awake.recv(4096)
            _reap(statuses)
        if channel in ready:
            message, descriptors, _, _ = socket.recv_fds(channel, 1, 4)
            if not message:
                os._exit(0)
            pid = os.fork()
            if not pid:
                signal.set_wakeup_fd(-1)
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                for sock in (channel, awake, woken):
                    sock.close()
                for status in statuses.values():
                    os.close(status)
                return _init_child(descriptors)
            for descriptor in descriptors[:3]:
                os.close(descriptor)
            statuses[pid] = descriptors[3]
            with contextlib.suppress(BrokenPipeError):  # the requester has died
                os.write(descriptors[3], _NUMBER.pack(pid))


def _reap(statuses: dict[int, int]) -> None:
    while statuses:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if not pid:
            return
        status_pipe = statuses.pop(pid)
        with contextlib.suppress(BrokenPipeError):  # the requester may have closed its end
            os.write(status_pipe, _NUMBER.pack(os.waitstatus_to_exitcode(status)))
        os.close(status_pipe)


def _init_child(descriptors: list[int]) -> None:
    os.setsid()
    for number, descriptor in enumerate(descriptors[:3]):
        os.dup2(descriptor, number)
    for descriptor in descriptors:
        os.close(descriptor)


def run_program() -> None:
    """Read a `ChildProgram` from standard input, and execute it. A process that was not forked can do that too."""
    program = ChildProgram(*json.loads(sys.stdin.readline()))
    os.environ.clear()
    os.environ.update(program.environment)
    os.chdir(program.folder)
    sys.path[:] = program.path
    importlib.import_module(program.module).main(*program.arguments)
