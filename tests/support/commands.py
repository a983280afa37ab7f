"""Runs the command `agentbook` in a child of the fork server, which saves the time of importing the package."""

import json
import os
import runpy
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from agentbook.crashlab import fork_server
from support.deadlines import DEADLINE

COMMAND_MODULES = ("agentbook.cli.app", "agentbook.cli.runs", "agentbook.cli.worker")
"""tests/conftest.py has the fork server import these, because that takes longer than most commands."""

_STREAMS = {1: "stdout", 2: "stderr"}


@contextmanager
def preloaded(*modules):
    """Within the block, the fork server's children find these modules imported. No child may be running at its ends."""
    fork_server.preload(*modules)
    try:
        yield
    finally:
        fork_server.preload(*COMMAND_MODULES)


def run_agentbook(*arguments, env, timeout=DEADLINE) -> subprocess.CompletedProcess[str]:
    """Run ``python -m agentbook ARGUMENTS`` to its end, without input, and capture its output.

    The child is a real process with its own environment and exit code. Variables that the interpreter reads when it
    starts, such as PYTHONPATH, have no effect.
    """
    with TemporaryDirectory() as folder:
        child = fork_server.fork(env, __name__)
        try:
            fork_server.send_json(child, [list(map(str, arguments)), folder])
            child.stdin.close()
            code = child.wait(timeout)
        finally:
            child.kill()
            child.wait(DEADLINE)
        outputs = [Path(folder, name).read_text("utf-8") for name in _STREAMS.values()]
    return subprocess.CompletedProcess(arguments, code, *outputs)


def main():
    sys.argv[1:], folder = json.loads(sys.stdin.readline())
    for descriptor, name in _STREAMS.items():
        with Path(folder, name).open("wb") as file:
            os.dup2(file.fileno(), descriptor)
    runpy.run_module("agentbook", run_name="__main__", alter_sys=True)
