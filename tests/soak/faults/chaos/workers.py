"""Runs the command `agentbook worker` in a child of the fork server, with a fault at a failpoint if one is given."""

from __future__ import annotations

import json
import os
import runpy
import sys
from dataclasses import asdict
from pathlib import Path

from support.processes import environment

from agentbook.base import system
from agentbook.base.settings import Settings
from agentbook.crashlab import Fault, HolderProcess, fork_server
from agentbook.crashlab.faults import install

SERVICE = "soak.faults.chaos.service"


def variables(settings: Settings, url: str | None) -> dict[str, str]:
    """Return the environment in which a command opens the storm's book."""
    return {
        **environment(settings),
        "AGENTBOOK_URL": url or "",
        "AGENTBOOK_RESTART_LIMIT": str(settings.restart_limit),
        "AGENTBOOK_REPLICAS": str(settings.replicas),
    }


def start_worker(options: list[str], env: dict[str, str], fault: Fault | None, output: Path) -> HolderProcess:
    """Start a worker. It counts as starting until it prints its first line, to `output`."""
    output.write_bytes(b"")
    process = fork_server.fork(env, __name__)
    fork_server.send_json(process, [options, fault and asdict(fault), str(output)])
    return HolderProcess(process, fault, ready_file=output)


def main() -> None:
    system.end_with_stdin()
    options, fault, output = json.loads(sys.stdin.readline())
    os.dup2(os.open(output, os.O_WRONLY), 1)
    if fault is not None:
        install(Fault(**fault))
    sys.argv[1:] = ["worker", SERVICE, *options]
    runpy.run_module("agentbook", run_name="__main__", alter_sys=True)
