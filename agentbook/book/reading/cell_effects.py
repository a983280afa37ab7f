"""What a cell does about other books for the runs that have no card in it (internals/notebook.md, Other books).

When the cell ends, it leaves an invisible output with the marker of their effects. If a run is still working while the
question about another book is open, the cell shows that question, because the run would wait unseen.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Mapping

from agentbook.base.effect_markers import Effects, Shown
from agentbook.base.errors import AgentbookError
from agentbook.base.ids import first_try
from agentbook.base.notices import echo, first_few
from agentbook.base.optional_libraries import ipython_display, ipython_shell
from agentbook.book.runtime.services import Runtime
from agentbook.cell_identity.origin import here
from agentbook.durable.journal.approval_reasons import OTHER_BOOK
from agentbook.durable.runs import storage
from agentbook.durable.runs.other_books import reason_about
from agentbook.history.stored_calls import read_histories
from agentbook.jetstream.client.connection import Connection
from agentbook.reuse import made_effects, other_books

log = logging.getLogger(__name__)


class _CellEffects:
    """The runs that the running cell has started, entered or awaited, in any thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._runs: dict[str, tuple[Runtime, dict[str, bool]]] = {}
        self._with_card: set[str] = set()
        self._markers: list[str] = []

    def note_run(self, core: Runtime, run: str, *, is_started: bool = False) -> None:
        """Note a run of a notebook whose kernel knows the file. A run that `is_started` may outlast the cell."""
        with self._lock:
            _, noted = self._runs.setdefault(core.id, (core, {}))
            noted[run] = is_started or noted.get(run, False)
        self._register()

    def note_card(self, run: str) -> None:
        self._with_card.add(first_try(run))
        self._register()

    def note_batch(self, core: Runtime, shown: Shown) -> None:
        """Note the effects of a batch that has no live card."""
        if other_books.has_file(here()):
            self._markers.append(other_books.marker(core.book_id, shown))
            self._register()

    def _register(self) -> None:
        shell = ipython_shell()
        if shell is not None:
            shell.events.register("post_run_cell", self._after_cell)  # idempotent

    def read_runs(self, core: Runtime) -> None:
        """Read the effects of a book's runs. Call it before the book closes."""
        with self._lock:
            _, noted = self._runs.pop(core.id, (core, {}))
        runs = {run: is_started for run, is_started in noted.items() if first_try(run) not in self._with_card}
        if not runs or core.service.closing:
            return
        try:
            shown, working = core.call(_effects_of, runs)
            unanswered = core.call(other_books.read_notebook, here()) if working else {}
        except AgentbookError as error:
            log.warning("This cell's output does not name its effects, so a clone may repeat them: %s", error)
            return
        self._markers.append(other_books.marker(core.book_id, shown))
        if unanswered:
            question = OTHER_BOOK.format(detail=reason_about(unanswered, core.book_id).detail)
            echo(f"{question} So run {first_few(working, 3)} will wait before an effect. Answer in book.pending().")

    def _after_cell(self, _: object) -> None:
        for core, _ in list(self._runs.values()):
            self.read_runs(core)
        self._with_card.clear()
        markers = list(filter(None, self._markers))
        self._markers = []
        if markers:
            ipython_display({"text/html": "".join(f"<div hidden{marker}></div>" for marker in markers)}, raw=True)


async def _effects_of(connection: Connection, runs: Mapping[str, bool]) -> tuple[Shown, list[str]]:
    """Return the effects of some runs as one work, and those of the runs that continue without their cell."""
    parts: list[Effects | None] = []
    working: list[str] = []
    for name, is_started in runs.items():
        current = await storage.load(connection, name)
        if current is None or current.snapshot.status == "purged":
            continue
        run = current.snapshot
        if is_started and not (run.shown.ended or run.awaits_message):
            working.append(name)
        with storage.unless_unreadable(name):
            histories, _ = await read_histories(connection, run)
            parts.append(made_effects.effects_of(histories))
    return made_effects.as_work(await connection.book_id(), next(iter(runs)), parts), working


cell_effects = _CellEffects()
