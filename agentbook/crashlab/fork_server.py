"""Starts holder processes quickly, as forks of a server that has imported agentbook.

Importing agentbook takes half a second, and a fork takes a twentieth of that. On macOS and Windows (`system.FORKS`),
each holder is a new interpreter instead.
"""

from __future__ import annotations

import atexit
import os
import subprocess
import sys
import threading
from pathlib import Path

from agentbook.base import system
from agentbook.base.fork_server import ChildProgram, Forked, ForkServer, send_json

__all__ = ["Forked", "fork", "preload", "send_json"]

_CHILD = "agentbook.crashlab.child"
_SPAWNED = "from agentbook.base import fork_server; fork_server.run_program()"
_lock = threading.Lock()
_preloaded: tuple[str, ...] = ()
# Keyed by the owner's pid, so that a forked owner starts its own server.
_servers: dict[int, ForkServer] = {}


def preload(*modules: str) -> None:
    """Import `modules` in the fork server, so that holders with slow imports start quickly.

    This restarts the fork server, so call it only while no holder is running.
    """
    global _preloaded
    with _lock:
        _end()
        _preloaded = modules


def fork(environment: dict[str, str], main: str = _CHILD) -> Forked | subprocess.Popen[bytes]:
    """Start a process that runs `main()` of the module `main`, with `environment` as its entire environment."""
    if system.FORKS:
        with _lock:
            server = _servers.setdefault(os.getpid(), ForkServer([_CHILD, *_preloaded]))
        process = server.fork(stdout=1, stderr=2)
    else:
        python, variables = system.interpreter({**environment, "PYTHONPATH": os.pathsep.join(sys.path)})
        process = system.start_child([python, "-c", _SPAWNED], stdin=subprocess.PIPE, env=variables)
    send_json(process, ChildProgram(main, [], environment, str(Path.cwd()), sys.path))
    return process


@atexit.register
def _end() -> None:
    server = _servers.pop(os.getpid(), None)
    if server is not None:
        server.close()
