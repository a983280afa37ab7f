"""The fork server: a process that has loaded agentbook, from which holders are forked.

To load agentbook takes half a second, which a process that is begun only to be killed need not repeat: a fork begins in
a twentieth of the time. The server has one thread and does nothing else, so a fork of it is as good as a new
interpreter. On macOS and Windows (`system.FORKS`) there is no such server, and each holder is a new interpreter.
"""

from __future__ import annotations

import atexit
import contextlib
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

from agentbook import system

_NUMBER = struct.Struct("i")
_MAIN = "from agentbook.crashlab import fork_server; fork_server.main()"
_SPAWNED = "from agentbook.crashlab import fork_server; fork_server.spawned()"
_lock = threading.Lock()
_preloaded: tuple[str, ...] = ()
_servers: dict[int, tuple[subprocess.Popen[bytes], socket.socket]] = {}
"""By the process that they belong to: a fork of it gets one of its own."""


class Forked:
    """A child of the fork server, used like a `subprocess.Popen`.

    Attributes:
        stdin: a pipe to its standard input.
        returncode: None while it runs; else as a Popen has it, -9 if it was killed.
    """

    def __init__(self, stdin: BinaryIO, status: int) -> None:
        self.stdin = stdin
        self.returncode: int | None = None
        self._status = status
        self.pid = _NUMBER.unpack(os.read(status, _NUMBER.size))[0]

    def poll(self) -> int | None:
        return self._ended(0)

    def wait(self, timeout: float | None = None) -> int:
        """Wait until it ends.

        Raises:
            subprocess.TimeoutExpired: it still runs after `timeout` seconds.
        """
        code = self._ended(timeout)
        if code is None:
            raise subprocess.TimeoutExpired(f"holder {self.pid}", timeout or 0.0)
        return code

    def send_signal(self, sent: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, sent)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def _ended(self, timeout: float | None) -> int | None:
        if self.returncode is None:
            ready = select.poll()
            ready.register(self._status, select.POLLIN)
            if ready.poll(None if timeout is None else timeout * 1000):
                told = os.read(self._status, _NUMBER.size)
                os.close(self._status)
                # Nothing: the fork server was killed, and nobody will ever say how its children end.
                self.returncode = _NUMBER.unpack(told)[0] if told else system.KILLED
        return self.returncode


def preload(*modules: str) -> None:
    """Have later holders find these modules loaded: an agent whose libraries take seconds is then begun as fast.

    Call it while no holder runs: it begins another fork server.
    """
    global _preloaded
    with _lock:
        _end()
        _preloaded = modules


def fork(environment: dict[str, str], main: str = "agentbook.crashlab.child") -> Forked | subprocess.Popen[bytes]:
    """Begin a process, which reads its order from its standard input.

    Args:
        environment: all its variables.
        main: the module whose `main` it runs.
    """
    if system.FORKS:
        process = _forked()
    else:
        python, variables = system.interpreter({**environment, "PYTHONPATH": os.pathsep.join(sys.path)})
        process = system.start_child([python, "-c", _SPAWNED], stdin=subprocess.PIPE, env=variables)
    tell(process, {"environment": environment, "folder": str(Path.cwd()), "path": sys.path, "main": main})
    return process


def tell(process: Forked | subprocess.Popen[bytes], order: object) -> None:
    assert process.stdin is not None
    process.stdin.write(json.dumps(order).encode() + b"\n")
    process.stdin.flush()


def _forked() -> Forked:
    there, here = os.pipe()
    status, told = os.pipe()
    with _lock:
        socket.send_fds(_channel(), [b"."], [there, 1, 2, told])
    os.close(there)
    os.close(told)
    return Forked(os.fdopen(here, "wb"), status)


def _channel() -> socket.socket:
    begun = _servers.get(os.getpid())
    if begun is None or begun[0].poll() is not None:
        ours, theirs = socket.socketpair()
        with theirs:
            process = subprocess.Popen(  # noqa: S603 - this very interpreter
                [sys.executable, "-c", _MAIN, str(theirs.fileno()), *_preloaded],
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                start_new_session=True,  # the stop button of a notebook goes to the kernel's whole group
            )
        begun = _servers[os.getpid()] = (process, ours)
    return begun[1]


@atexit.register
def _end() -> None:
    begun = _servers.pop(os.getpid(), None)
    if begun is not None:
        process, channel = begun
        channel.close()
        process.wait()


def main() -> None:
    """Fork holders until whoever began this process is gone."""
    for module in ("agentbook.crashlab.child", *sys.argv[2:]):
        importlib.import_module(module)  # what is loaded here need not be loaded again
    if begun := _serve(socket.socket(fileno=int(sys.argv[1]))):
        importlib.import_module(begun).main()


def spawned() -> None:
    """Be a holder that was not forked."""
    importlib.import_module(_take_surroundings()).main()


def _serve(channel: socket.socket) -> str:
    """Fork a child for each message; in the child, the module that it is to run; empty once the parent is gone."""
    awake, woken = socket.socketpair()
    for end in (awake, woken):
        end.setblocking(False)
    signal.signal(signal.SIGCHLD, _wake)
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
                for each in (channel, awake, woken):
                    each.close()
                for left in statuses.values():
                    os.close(left)
                return _become(descriptors)
            for given in descriptors[:3]:
                os.close(given)
            statuses[pid] = descriptors[3]
            os.write(descriptors[3], _NUMBER.pack(pid))


def _wake(*_: object) -> None:
    """Without a handler, no signal writes to the wakeup descriptor."""


def _reap(statuses: dict[int, int]) -> None:
    while statuses:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if not pid:
            return
        told = statuses.pop(pid)
        with contextlib.suppress(BrokenPipeError):  # whoever began it may have forgotten it
            os.write(told, _NUMBER.pack(os.waitstatus_to_exitcode(status)))
        os.close(told)


def _become(descriptors: list[int]) -> str:
    """Take on the streams, variables, folder and paths of whoever asked for this process; the module it is to run."""
    os.setsid()
    for number, given in enumerate(descriptors[:3]):
        os.dup2(given, number)
    for given in descriptors:
        os.close(given)
    return _take_surroundings()


def _take_surroundings() -> str:
    told = json.loads(sys.stdin.readline())
    os.environ.clear()
    os.environ.update(told["environment"])
    os.chdir(told["folder"])
    sys.path[:] = told["path"]
    return told["main"]
