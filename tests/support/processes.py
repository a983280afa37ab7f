"""Child processes of tests, and whether a process is still there."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import psutil

from agentbook.base import system
from support.deadlines import DEADLINE

ROOT = Path(__file__).parents[2]


def environment(settings):
    """The environment that gives a command these settings."""
    return {
        **os.environ,
        "PYTHONPATH": str(ROOT),
        "AGENTBOOK_DIR": str(settings.dir),
        "AGENTBOOK_DURABILITY": settings.durability,
        "AGENTBOOK_NAMESPACE": settings.namespace or "",
        "AGENTBOOK_SERVER_GRACE": str(settings.server_grace),
        "AGENTBOOK_ACK_WAIT": str(settings.ack_wait),
        "COLUMNS": "200",
    }


def alive(pid: int) -> bool:
    """False also for a process that has ended and only waits to be collected."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def naming(place: Path) -> list[int]:
    """The processes that have this path on their command line."""
    return [each.pid for each in psutil.process_iter(["cmdline"]) if str(place) in " ".join(each.info["cmdline"] or [])]


def wait_until(condition, seconds: float = DEADLINE) -> None:
    """Wait on an effect that nobody announces."""
    start = time.monotonic()
    while not condition():
        waited = time.monotonic() - start
        assert waited < seconds, f"not within {seconds:g} s"
        time.sleep(0.01 if waited < 0.5 else 0.05)  # a condition often sends requests, which compete with the work


def suspend(pid: int) -> None:
    """Send SIGSTOP, and wait until it has taken effect. Each thread continues until the kernel has stopped it too."""
    os.kill(pid, signal.SIGSTOP)

    def is_stopped() -> bool:
        tasks = [thread.id for thread in psutil.Process(pid).threads()] if sys.platform == "linux" else [pid]
        return all(psutil.Process(task).status() == psutil.STATUS_STOPPED for task in tasks)

    wait_until(is_stopped)


def shut_down(holder) -> int:
    """Let a started `crashlab.holder` close its book, however long that takes, and return its exit code.

    It ends when its pipe has a byte or is closed. But a closed pipe makes it an orphan, which is killed within seconds.
    """
    holder.process.stdin.write(b"\n")
    holder.process.stdin.flush()
    return holder.wait(DEADLINE)


@contextmanager
def python(code: str, *arguments: str, **more):
    """A child that runs `code`; killed at the end if it is still there."""
    program, more["env"] = system.interpreter(more.get("env", os.environ))
    child = subprocess.Popen([program, "-c", code, *arguments], stdout=subprocess.PIPE, text=True, **more)
    try:
        yield child
    finally:
        child.kill()
        child.communicate()
