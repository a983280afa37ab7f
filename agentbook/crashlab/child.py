"""The child process of `crashlab.holder`. It runs an engine, a worker or both until it or its parent dies."""

from __future__ import annotations

import importlib
import json
import os
import sys
import threading
from functools import partial
from pathlib import Path
from typing import Any

from agentbook.agents.authoring import Runnable
from agentbook.base import failpoints, system
from agentbook.base.errors import UsageError
from agentbook.base.settings import Settings
from agentbook.book import Run
from agentbook.book import open as open_book
from agentbook.book.starting import Starter, check_startable
from agentbook.cell_identity.origin import acting_for
from agentbook.crashlab.faults import Fault, install
from agentbook.crashlab.pickling import unpickled
from agentbook.crashlab.trial_worker import user_function
from agentbook.durable.journal.records import TERMINAL
from agentbook.durable.runs.snapshots import Origin, Try

_POLL_SECONDS = 0.05


def main() -> None:
    system.end_with_stdin()
    config = json.loads(sys.stdin.readline())
    try:
        origin = Origin(**config["origin"]) if config["origin"] else None
        with acting_for(origin):
            _work(config)
    except Exception as error:
        Path(config["error_file"]).write_text(f"{type(error).__name__}: {error}", "utf-8", "backslashreplace")
        if isinstance(error, UsageError):
            sys.exit(1)  # the parent reports the message, which a traceback in its cell would bury
        raise


def _work(config: dict[str, Any]) -> None:
    # Move the pipe off stdin: on Windows, importing a library such as numpy blocks while a thread reads stdin.
    parent = os.dup(0)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    sys.path[:] = config["path"]
    served = [_load(reference) for reference in config["serves"]]
    settings = Settings(**config["settings"])
    record = unpickled(config["recording"])
    if record:
        record()
    triggered = None if config["fault"] is None else install(Fault(**config["fault"]))
    if config["effects"] is not None:
        failpoints.set_substitute(partial(_note_effect, Path(config["effects"])))
    with open_book(config["url"], settings=settings, engine=config["engine"]) as book:
        is_turn = config["origin"] and config["origin"]["turn"]
        if not is_turn:  # the child of a %%turn executes only that run
            book.register(*served)
        existing = None
        if config["start"] is not None:
            as_try = None if config["as_try"] is None else Try.model_validate(config["as_try"])
            modes = {"conversation": config["conversation"], "saga": config["saga"], "as_try": as_try}
            state = config["state"] and unpickled(config["state"])
            run_id, is_new = Starter(book.core).start(
                served[0], config["input"], config["start"], None, None, modes, detached=False, state=state
            )
            existing = None if is_new else Run(book, run_id)
        Path(config["ready_file"]).write_text("ready", "utf-8")
        if triggered is not None and existing is not None and not is_turn:  # %crash watches its own children
            _await_fault(existing, triggered)
        # Returns when the parent closes the pipe or dies.
        os.read(parent, 1)


def _await_fault(run: Run, triggered: threading.Event) -> None:
    """Wait for the fault in a run that existed before this process, as when a crash cell is run again.

    Raises:
        UsageError: The run has ended or halted first, so the parent would wait in vain.
    """
    while True:
        status = run.status
        if triggered.wait(_POLL_SECONDS):  # after the status: a successor may end the run while this process is stalled
            return
        if status in TERMINAL or status == "halted":
            raise UsageError(
                f"Run {run.id} was started earlier and is now {status}, so it cannot reach the failpoint. "
                f"Use a new run id, such as crashlab.fresh_id({run.id!r})."
            )


def _note_effect(effects: Path, function: object, call: Any, prefix: str, role: str) -> object:
    name, read_only = user_function(function, call, prefix, role) or ("", True)
    if not read_only:
        with effects.open("a", encoding="utf-8") as file:
            print(f"{name}.{role}" if role else name, file=file)
    return function


def _load(reference: dict[str, str]) -> Runnable:
    if "place" in reference:
        module, _, name = reference["place"].partition(":")
        found = getattr(importlib.import_module(module), name)
    else:
        found = unpickled(reference["value"])
    return check_startable(found)


if __name__ == "__main__":
    main()
