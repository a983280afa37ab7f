"""The crash laboratory: fault injection for tests, teaching, ``%crash`` and `agentbook demo`.

A *failpoint* is a named point between two durable writes. The laboratory kills or suspends a real process at a
failpoint, so that you can watch another process recover. Failpoints are armed only through this API, never by a
setting, environment variable or message, and do nothing otherwise.

    >>> from agentbook import crashlab
    >>> "after_intent" in crashlab.failpoints()
    True

Kill a child process just after it has issued a refund, then resume the run in this process. It halts,
because the outcome is unknown and this tool has ``on_unknown="halt"``:

    >>> child = crashlab.holder(agent, start="order-42", input="refund", fault="inside_tool:refund")
    >>> child.wait()
    -9
    >>> book.start(agent, "refund", run_id="order-42").wait()
    Traceback (most recent call last):
    agentbook.RunHalted: ...

`explore` does that at every point of a run, and tests an invariant. `two_holders` demonstrates fencing. `crash` and
`stall` inject a fault into the current process, as ``%crash FAILPOINT --kernel`` does.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agentbook.base.lazy_names import lazy_names

if TYPE_CHECKING:
    from agentbook.crashlab.explorer import explore
    from agentbook.crashlab.faults import Fault, crash, failpoints, parse_fault, stall
    from agentbook.crashlab.processes import HolderProcess, TwoHolders, empty_book, fresh_id, holder, two_holders
    from agentbook.crashlab.trials import Exploration, Trial

__all__ = [
    "Exploration",
    "Fault",
    "HolderProcess",
    "Trial",
    "TwoHolders",
    "crash",
    "empty_book",
    "explore",
    "failpoints",
    "fresh_id",
    "holder",
    "parse_fault",
    "stall",
    "two_holders",
]

if not TYPE_CHECKING:  # a type checker would accept any name
    __getattr__ = lazy_names(
        __name__,
        {
            ".explorer": ["explore"],
            ".faults": ["Fault", "crash", "failpoints", "parse_fault", "stall"],
            ".processes": ["HolderProcess", "TwoHolders", "empty_book", "fresh_id", "holder", "two_holders"],
            ".trials": ["Exploration", "Trial"],
        },
    )


def __dir__() -> list[str]:
    return __all__
