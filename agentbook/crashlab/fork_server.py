"""A fork server that preloads agentbook, so that holder processes start quickly.

Importing agentbook takes half a second, and a fork takes a twentieth of that. The server is single-threaded and idle,
so its forks behave like fresh interpreters. On macOS and Windows (`system.FORKS`), each holder is a new interpreter
instead.
"""

from __future__ import annotations

import atexit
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
from pathlib import Path
from typing import BinaryIO

from agentbook.base import system

_NUMBER = struct.Struct("i")
_MAIN = "from agentbook.crashlab import fork_server; fork_server.main()"
_SPAWNED = "from agentbook.crashlab import fork_server; fork_server.spawned()"
_lock = threading.Lock()
_preloaded: tuple[str, ...] = ()
# Keyed by the owner's pid, so that a forked owner starts its own server.
_servers: dict[int, tuple[subprocess.Popen[bytes], socket.socket]] = {}


class Forked:
    """A child of the fork server, with the interface of `subprocess.Popen`."""

    def __init__(self, stdin: BinaryIO, status: int) -> None:
        self.stdin = stdin
        self.returncode: int | None = None
        self._status = status
        self._reading = threading.Lock()
        self.pid = _NUMBER.unpack(os.read(status, _NUMBER.size))[0]

    def poll(self) -> int | None:
        return self._ended(0)

    def wait(self, timeout: float | None = None) -> int:
        code = self._ended(timeout)
        if code is None:
            raise subprocess.TimeoutExpired(f"holder {self.pid}", timeout or 0.0)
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


def preload(*modules: str) -> None:
    """Import `modules` in the fork server, so that holders with slow imports start quickly.

    This restarts the fork server, so call it only while no holder is running.
    """
    global _preloaded
    with _lock:
        _end()
        _preloaded = modules


def fork(environment: dict[str, str], main: str = "agentbook.crashlab.child") -> Forked | subprocess.Popen[bytes]:
    """Start a process that runs `main()` of the module `main`, with `environment` as its entire environment."""
    if system.FORKS:
        process = _forked()
    else:
        python, variables = system.interpreter({**environment, "PYTHONPATH": os.pathsep.join(sys.path)})
        process = system.start_child([python, "-c", _SPAWNED], stdin=subprocess.PIPE, env=variables)
    send_json(process, {"environment": environment, "folder": str(Path.cwd()), "path": sys.path, "main": main})
    return process


def send_json(process: Forked | subprocess.Popen[bytes], message: object) -> None:
    assert process.stdin is not None
    process.stdin.write(json.dumps(message).encode() + b"\n")
    process.stdin.flush()


def _forked() -> Forked:
    stdin_read, stdin_write = os.pipe()
    status, status_write = os.pipe()
    with _lock:
        socket.send_fds(_channel(), [b"."], [stdin_read, 1, 2, status_write])
    os.close(stdin_read)
    os.close(status_write)
    return Forked(os.fdopen(stdin_write, "wb"), status)


def _channel() -> socket.socket:
    server = _servers.get(os.getpid())
    if server is None or server[0].poll() is not None:
        ours, theirs = socket.socketpair()
        with theirs:
            process = system.start_apart(
                [sys.executable, "-c", _MAIN, str(theirs.fileno()), *_preloaded],
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
            )
        server = _servers[os.getpid()] = (process, ours)
    return server[1]


@atexit.register
def _end() -> None:
    server = _servers.pop(os.getpid(), None)
    if server is not None:
        process, channel = server
        channel.close()
        process.wait()


def main() -> None:
    for module in ("agentbook.crashlab.child", *sys.argv[2:]):
        importlib.import_module(module)
    gc.freeze()  # otherwise each child's collections scan the imported objects, and so copy their memory pages
    child_module = _serve(socket.socket(fileno=int(sys.argv[1])))
    if child_module:
        importlib.import_module(child_module).main()


def spawned() -> None:
    """Run a holder on a platform without fork."""
    importlib.import_module(_adopt_environment()).main()


def _serve(channel: socket.socket) -> str:
    """Fork a child per request. In the child, return the module to run; in the server, return "" at shutdown."""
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
                return ""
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


def _init_child(descriptors: list[int]) -> str:
    os.setsid()
    for number, descriptor in enumerate(descriptors[:3]):
        os.dup2(descriptor, number)
    for descriptor in descriptors:
        os.close(descriptor)
    return _adopt_environment()


def _adopt_environment() -> str:
    config = json.loads(sys.stdin.readline())
    os.environ.clear()
    os.environ.update(config["environment"])
    os.chdir(config["folder"])
    sys.path[:] = config["path"]
    return config["main"]
