"""Cells of a matrix run side by side: each waits for seconds, and computes for a fraction of one.

A cell is an ordinary test function whose first argument is a `Place` of its own. The first test of a module begins
all that were selected, a few at a time; each test then waits for its own cell and fails as that did.
"""

from __future__ import annotations

import functools
import inspect
import os
from collections.abc import Callable, Generator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from agentbook import crashlab
from agentbook.base.settings import Settings
from agentbook.book import open as open_book
from agentbook.crashlab import Fault, HolderProcess
from agentbook.jetstream.server.embedded import Lease
from agentbook.testing import audit
from support.agents import fleet

WIDTH = 8
"""How many cells run at once."""


@dataclass(frozen=True)
class Place:
    """Where one cell runs: names of its own on the shared server, and a folder of its own."""

    settings: Settings
    folder: Path

    @contextmanager
    def book(self, *, engine: bool = True):
        """A book there; at its end every journal is audited."""
        with open_book(settings=self.settings, engine=engine) as book:
            yield book
        audit(self.settings)

    @contextmanager
    def fleet(self, serves: tuple[str, ...] = fleet.SERVED):
        """A book that starts and reads and moves nothing, what begins members of a fleet, and their ledger."""
        ledger = self.folder / "ledger"
        ledger.touch()
        with self.book(engine=False) as reader, ExitStack() as members:

            def begin(role: str, failpoint: str | None = None, nth: int = 1, kind: str = "crash") -> HolderProcess:
                child = crashlab.holder(
                    *(serves if role == "worker" else ()),
                    engine=role == "engine",
                    settings=self.settings,
                    fault=None if failpoint is None else Fault(failpoint, kind, nth=nth),
                    environment={"FLEET_LEDGER": str(ledger)},
                )
                return members.enter_context(child)

            yield reader, begin, ledger


def cell(function: Callable[..., None]) -> Callable[..., None]:
    """A test that runs beside the other cells of its module."""
    names = list(inspect.signature(function).parameters)[1:]

    def test(side_by_side, request, **_):
        side_by_side[request.node.nodeid].result()

    functools.update_wrapper(test, function)
    test.__signature__ = inspect.Signature(
        [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY) for name in ("side_by_side", "request", *names)]
    )
    test.cell = function
    return test


@contextmanager
def beginning(request, lease: Lease, folder: Path, *, ack_wait: float) -> Generator[dict[str, Future[None]]]:
    """Begin every selected cell of a module."""
    settings = Settings(dir=lease.dir, durability="process", server_grace=2.0, ack_wait=ack_wait)
    with ThreadPoolExecutor(WIDTH, thread_name_prefix="cell") as pool:
        running = {}
        for item in request.session.items:
            if item.path == request.path and hasattr(item.function, "cell"):
                place = Place(settings.replace(namespace=f"cell{os.urandom(4).hex()}"), folder / str(len(running)))
                place.folder.mkdir()
                running[item.nodeid] = pool.submit(item.function.cell, place, **item.callspec.params)
        yield running
        pool.shutdown(cancel_futures=True)
