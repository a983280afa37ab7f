"""A process that attaches to a run when it is told to: one line in, one line of JSON out.

Its arguments are the run's id, the settings and a fault, JSON or null; without a fault it knows the
agent of `support.agents.billing`.
"""

from __future__ import annotations

import json
import os
import sys

from pydantic import TypeAdapter

import agentbook
from agentbook.base.settings import Settings
from agentbook.crashlab.faults import Fault, install
from support.agents.billing import agent
from support.deadlines import DEADLINE


def main() -> None:
    run, given, fault = sys.argv[1:]
    with agentbook.open(settings=TypeAdapter(Settings).validate_json(given)) as book:
        if fault == "null":  # one that is to stand still must not have been sent the task
            book.register(agent)
        print("ready", flush=True)
        sys.stdin.readline()
        if fault != "null":
            install(Fault(**json.loads(fault)))
        print(json.dumps({"pid": os.getpid(), "answer": book.attach(run).wait(DEADLINE)}), flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    main()
