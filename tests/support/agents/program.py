"""Runs a Python file in a child of the fork server, which has loaded the libraries that take seconds."""

import io
import json
import runpy
import sys
from contextlib import contextmanager
from pathlib import Path

from agentbook.crashlab import fork_server
from support.deadlines import DEADLINE

SLOW_TO_LOAD = (
    "agentbook.cli.runs",
    "agentbook.cli.worker",
    "agentbook.adapters.pydantic_ai.durable",
    "openai.resources",
    "pydantic_ai.models.openai",
)


@contextmanager
def program(*arguments, environment, output, typed=""):
    """As ``python ARGUMENTS > output``, with `typed` as its standard input; killed at the end if it is still there."""
    child = fork_server.fork(environment, __name__)
    try:
        fork_server.send_json(child, [list(map(str, arguments)), str(output), typed])
        yield child
    finally:
        child.kill()
        child.wait(DEADLINE)
        child.stdin.close()


def main():
    sys.argv, output, typed = json.loads(sys.stdin.readline())
    sys.stdin, sys.stdout = io.StringIO(typed), Path(output).open("w", encoding="utf-8")  # noqa: SIM115 - to its end
    runpy.run_path(sys.argv[0], run_name="__main__")
