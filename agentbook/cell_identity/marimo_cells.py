# pyright: basic
"""The marimo cell that the calling thread executes (internals/notebook.md, marimo).

marimo keeps its context per thread, because ``marimo run`` serves each visitor in a thread of one process.
"""

from __future__ import annotations

import queue
import re
import sys
import threading
import uuid
from collections.abc import Callable, Generator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import ContextVar
from html import escape
from pathlib import Path
from typing import Any

from agentbook.base import codec
from agentbook.base.errors import UsageError
from agentbook.base.notices import one_message, redacted

_POLL_SECONDS = 0.2
_LONGEST_NAME = 48  # so that a try's suffix fits in a run id


class _ServedSession(threading.local):
    """The session that a thread of marimo serves.

    Attributes:
        names: For each `default_cell` in use, a thread that never starts. marimo sets its ``should_exit`` when the
            cell that created it is rerun or deleted.
    """

    def __init__(self) -> None:
        self.token = uuid.uuid4().hex
        self.names: dict[str, Any] = {}


_session = _ServedSession()


def marimo_mode() -> str | None:
    """Return ``edit``, ``run`` or ``script`` if marimo executes the calling thread, and otherwise None."""
    app_meta = getattr(sys.modules.get("marimo"), "app_meta", None)
    mode = None if app_meta is None else app_meta().mode
    return None if mode == "test" else mode


def in_marimo_page() -> bool:
    """Return True if the calling thread's output goes to a page of marimo."""
    return marimo_mode() in ("edit", "run")


def app_visitor() -> str:
    """Return a token for the visitor of ``marimo run`` whom the calling thread serves, or "" if there is none."""
    return _session.token if marimo_mode() == "run" else ""


def call_after_visit(function: Callable[[], object], caller: Mapping[str, object]) -> None:
    """Call `function` when the visitor's session ends, if `caller` is the globals of an app's cells.

    All visitors share the objects of an imported module, although one of them has imported it.
    """
    if not app_visitor() or caller is not _context().globals:
        return
    session = threading.current_thread()

    def wait() -> None:
        session.join()
        function()

    threading.Thread(target=wait, name="agentbook-visit", daemon=True).start()


def append_output(value: object) -> None:
    sys.modules["marimo"].output.append(value)


def is_rerun_by_marimo() -> bool:
    """Return True in the code of a cell. The callback of a button or a chat is called only once for each event."""
    if not in_marimo_page():
        return marimo_mode() == "script"
    context = _context()
    cell = context.graph.cells.get(context.cell_id)
    return cell is None or cell.runtime_state == "running"  # the scratchpad is not in the graph


def default_cell(agent: str) -> str:
    """Return the ``cell=`` of a start that has none. marimo's own cell ids change when a notebook is reopened.

    Raises:
        UsageError: Another start in this notebook has that name, so the two would replace each other.
    """
    notebook = Path(_context().filename or "notebook").stem
    name = f"{notebook}-{agent}"
    if not re.fullmatch(r"[A-Za-z0-9]+([_-][A-Za-z0-9]+)*", name) or len(name) > _LONGEST_NAME:
        name = f"notebook-{codec.digest(name)[:8]}"
    user = _session.names.get(name)
    if user is not None and not user.should_exit:
        raise UsageError(
            f"This notebook already starts `{agent}` elsewhere, and marimo may rerun either cell. Give this start a "
            f'name of its own, as in book.start({agent}, …, cell="second"), or use book.map() for many inputs.'
        )
    _session.names[name] = sys.modules["marimo"].Thread()
    return name


def _context() -> Any:
    """Return marimo's private context. No public name gives the notebook's file, or tells a cell from a callback."""
    return sys.modules["marimo._runtime.context"].get_context()


class CellThread:
    """A thread that acts for the calling cell. marimo drops the output and the new widgets of all other threads.

    It ends when the cell is rerun or deleted, when the visitor's session ends, or at `stop`. Then it calls `on_end`.
    """

    def __init__(self, on_end: Callable[[], object] = lambda: None) -> None:
        self._on_end = on_end
        self._session = threading.current_thread()
        self._stopped = False
        self._work = queue.SimpleQueue[tuple[Future[Any], Callable[[], object]]]()
        self._thread = sys.modules["marimo"].Thread(target=self._serve, name="agentbook-marimo", daemon=True)
        self._thread.start()

    def submit[T](self, function: Callable[[], T]) -> Future[T]:
        future = Future[T]()
        self._work.put((future, function))
        return future

    def stop(self) -> None:
        self._stopped = True

    def _serve(self) -> None:
        while self._session.is_alive() and not (self._stopped or self._thread.should_exit):
            try:
                future, function = self._work.get(timeout=_POLL_SECONDS)
            except queue.Empty:
                continue
            if not future.set_running_or_notify_cancel():
                continue
            try:
                future.set_result(function())
            except Exception as error:  # noqa: BLE001 - the future holds it
                future.set_exception(error)
        self._on_end()

    def show_notice(self, text: str) -> None:
        """Append plain text, which may be untrusted, to the cell's output."""
        marimo = sys.modules["marimo"]
        html = f'<div style="white-space:pre-wrap">{escape(one_message(redacted(text)))}</div>'
        self.submit(lambda: append_output(marimo.callout(marimo.Html(html), kind="warn")))


waiting_cell: ContextVar[CellThread | None] = ContextVar("waiting_cell", default=None)
"""The cell on whose behalf the current task waits for a run."""


@contextmanager
def waiting_in_marimo() -> Generator[None]:
    """Set `waiting_cell` during the block, if a cell is calling. marimo does not show what other threads print."""
    if not in_marimo_page():
        yield
        return
    cell = CellThread()
    token = waiting_cell.set(cell)
    try:
        yield
    finally:
        cell.stop()
        waiting_cell.reset(token)
