"""The parent of a kernel, which leaves no process and no folder behind when the kernel or the worker ends.

The kernel cannot watch the worker itself: code that holds the GIL would keep its threads from running.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import threading
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path

import psutil

from agentbook.base import system

KERNEL = f"{__package__}.kernel_main"
OPTIONS = "-Pu"

_POLL_SECONDS = 0.2
_START = "import json, sys; sys.path[:] = sys.argv[2:]; from {module} import main; main(*json.loads(sys.argv[1]))"


def command_line(module: str, arguments: Sequence[object], path: Sequence[str]) -> list[str]:
    """Return Python's arguments for a new process that calls ``main(*arguments)`` of a module."""
    return [OPTIONS, "-c", _START.format(module=module), json.dumps(arguments), *path]


def main(worker: int, folder: str) -> None:
    server = os.getppid() if system.FORKS else None
    must_end = threading.Event()
    signal.signal(signal.SIGTERM, lambda _number, _frame: must_end.set())
    Path(folder).mkdir(mode=0o700)
    try:
        python, environment = system.interpreter(os.environ)
        command = [python, *command_line(KERNEL, [folder], sys.path)]
        tree = system.ProcessTree(command, environment, lambda: import_module(KERNEL).main(folder))
        _release_pipes()
        threading.Thread(target=_watch, args=(worker, server, must_end, tree), daemon=True).start()
        code = tree.root.wait()
        tree.kill()
    finally:
        system.remove_folder(Path(folder))
    os._exit(code if code >= 0 else 128 - code)


def _release_pipes() -> None:
    """Leave the kernel as the only other end of the worker's pipes, so that the worker notices its exit."""
    nothing = os.open(os.devnull, os.O_RDWR)
    os.dup2(nothing, 0)
    os.dup2(nothing, 1)


def _watch(worker: int, server: int | None, must_end: threading.Event, tree: system.ProcessTree) -> None:
    # Not a pipe that closes with the worker: a process that the worker has forked would keep it open.
    with contextlib.suppress(psutil.Error):
        process = psutil.Process(worker)
        while process.is_running() and process.status() != psutil.STATUS_ZOMBIE and not must_end.wait(_POLL_SECONDS):
            if server is not None and os.getppid() != server:  # without it, the worker cannot end this process
                break
    with contextlib.suppress(psutil.Error):
        tree.root.kill()
