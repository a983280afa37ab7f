"""The agent of a worker in `crash/test_state_histories.py`. Importing this module arms the worker's failpoints."""

import logging
import os
import signal
from pathlib import Path

from agentbook.agents.worker import task_delivery
from agentbook.base import failpoints
from agentbook.durable.journal import fold_cache
from support.state_histories import DRIVERS

fold_cache._SMALLEST_MEMO = 0  # so that a successor starts from a memo, as in a long run

if "TRAP" in os.environ:
    os.environ["TRAP"] += f" {os.getpid()}"

agent = DRIVERS[os.environ["DRIVER"]]()


def _spring_trap(reached):
    """Signal this process at the failpoint that the running call has chosen (`state_probes.halfway`)."""
    trap = Path(os.environ["TRAPS"], f"{reached.name}-{os.getpid()}")
    if trap.exists():
        name = trap.read_text()
        trap.unlink()
        signal.raise_signal(signal.Signals[name])


failpoints.set_hook(_spring_trap)


def _note_leaving(record):
    """Tell the test that this worker has let go of a run. Only some of the ways to lose one send a notice."""
    Path(os.environ["TRAPS"], f"left-{os.getpid()}").write_text(record.getMessage())
    return record.levelno > logging.INFO


task_delivery.log.setLevel(logging.INFO)
task_delivery.log.addFilter(_note_leaving)
