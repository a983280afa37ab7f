"""A loop of `library_loops.py` that pays: ``python library_payer.py LOOP[+stream][+once] RUN``."""

import os
import sys
import time
from pathlib import Path

from agentbook import journaled, journaled_tools
from support.library_loops import KILLED_LOOPS, Setup

LEDGER = Path(os.environ["LEDGER"])


def pay(order: int) -> str:
    """Pay an order."""
    time.sleep(0.01)
    with LEDGER.open("a") as ledger:
        ledger.write(f"{order}\n")
    time.sleep(0.02)
    return f"paid {order}"


def wire(order: int) -> str:
    """Pay an order by wire."""
    return pay(order)


name, *options = sys.argv[1].split("+")
stream = "stream" in options
once = dict.fromkeys(("pay", "wire"), sys.argv[2] + ":{order}") if "once" in options else None
# Each tool is called in many turns, also after one of its calls was interrupted.
tools = journaled_tools(map(KILLED_LOOPS[name].as_tool, (pay, wire)), on_unknown="tell_model", once=once)
with journaled(sys.argv[2]):
    print(KILLED_LOOPS[name](str(LEDGER), Setup(tools, os.environ["ANTHROPIC_BASE_URL"], stream=stream, thread="t")))
