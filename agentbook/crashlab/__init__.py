"""The crash laboratory: failpoints used on purpose, for tests, teaching, ``%crash`` and `agentbook demo`.

A *failpoint* is a named place between two durable writes. The laboratory kills or stops a real process exactly there,
so that you can see what another one makes of it. Nothing here happens unless it is asked for: no setting, no
environment variable and no message arms a failpoint, and a failpoint that is not armed does nothing.

    >>> from agentbook import crashlab
    >>> "after_intent" in crashlab.failpoints()
    True

A child process that dies right after it has refunded money, and this one goes on:

    >>> child = crashlab.holder(agent, start="order-42", input="refund", fault="inside_tool:refund")  # doctest: +SKIP
    >>> child.wait()  # doctest: +SKIP
    -9
    >>> book.start(agent, "refund", run_id="order-42").wait()  # doctest: +SKIP

Two processes that both believe that they hold a run (`two_holders`), and this very process (`crash`, `stall`), which
is what ``%crash FAILPOINT --kernel`` does.
"""

from __future__ import annotations

from agentbook.crashlab.faults import Fault, crash, failpoints, parse_fault, stall
from agentbook.crashlab.processes import HolderProcess, TwoHolders, empty_book, holder, two_holders

__all__ = [
    "Fault", "HolderProcess", "TwoHolders", "crash", "empty_book", "failpoints", "holder", "parse_fault", "stall",
    "two_holders",
]  # fmt: skip
