"""The parent of an interpreter, which leaves no process and no folder behind when the interpreter or the worker ends.

The interpreter cannot watch the worker itself: code that holds the GIL would keep its threads from running.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import threading
from collections.abc import Sequence
from pathlib import Path

from agentbook.base import system

_POLL_SECONDS = 0.2
_START = "import sys; sys.path[:] = sys.argv[3:]; from {module} import main; main(int(sys.argv[1]), sys.argv[2])"


def arguments(module: str, folder: str, path: Sequence[str]) -> list[str]:
    """Return Python's arguments for a child that calls ``main(this process's id, folder)`` in one of these modules."""
    return ["-Puc", _START.format(module=f"{__package__}.{module}"), str(os.getpid()), folder, *path]


def main(worker: int, folder: str) -> None:
    must_end = threading.Event()
    signal.signal(signal.SIGTERM, lambda _number, _frame: must_end.set())
    Path(folder).mkdir(mode=0o700)
    try:
        python, environment = system.interpreter(os.environ)
        command = [python, *arguments("interpreter", folder, sys.path)]
        tree = system.ProcessTree(command, stdin=0, stdout=1, stderr=2, env=environment)
        _release_pipes()
        threading.Thread(target=_watch, args=(worker, must_end, tree), daemon=True).start()
        code = tree.root.wait()
        tree.kill()
    finally:
        system.remove_folder(Path(folder))
    os._exit(code if code >= 0 else 128 - code)


def _release_pipes() -> None:
    """Leave the interpreter as the only other end of the worker's pipes, so that the worker notices its exit."""
    nothing = os.open(os.devnull, os.O_RDWR)
    os.dup2(nothing, 0)
    os.dup2(nothing, 1)


def _watch(worker: int, must_end: threading.Event, tree: system.ProcessTree) -> None:
    import psutil

    # Not a pipe that closes with the worker: a process that the worker has forked would keep it open.
    with contextlib.suppress(psutil.Error):
        process = psutil.Process(worker)
        while process.is_running() and process.status() != psutil.STATUS_ZOMBIE and not must_end.is_set():
            must_end.wait(_POLL_SECONDS)
    tree.root.kill()
