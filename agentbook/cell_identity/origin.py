"""Identify the notebook and cell that this process executes, and which notebook owns a run (internals/notebook.md)."""

from __future__ import annotations

import functools
import json
import logging
import os
import secrets
import socket
import sys
import threading
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Literal

from agentbook.base import system
from agentbook.base.ids import text_token
from agentbook.base.optional_libraries import ipython_shell, kernel_request
from agentbook.cell_identity.marimo_cells import app_visitor
from agentbook.cell_identity.saved_cells import cells_of, editor, is_lasting
from agentbook.durable.journal.error_locations import warn
from agentbook.durable.runs.snapshots import Origin, RunSnapshot

log = logging.getLogger(__name__)

_SERVER_SECONDS = 2.0
_THIS_KERNEL = secrets.token_hex(16)


class _ActedFor(threading.local):
    """The cell that this thread acts for. A context variable would leak into tools, and the runs that they start."""

    origin: Origin | None = None


_acting = _ActedFor()


def here() -> Origin | None:
    """Return the notebook and cell that are executing, or None outside a kernel."""
    if _acting.origin is not None or not system.is_kernel():
        return _acting.origin
    shell = ipython_shell()
    request = shell.get_parent()
    path = (
        shell.user_ns.get("__vsc_ipynb_file__")
        or _path_by_server(request.get("msg_id"))
        or os.environ.get("JPY_SESSION_NAME", "")
    )
    notebook = Path(shell.starting_dir, path).resolve()
    uri = editor.note(request)
    cell = cell_named_in(request) if uri is None else editor.id_of(uri, notebook)
    host = socket.gethostname()
    return Origin(notebook=str(notebook), host=host, inode=_inode(notebook), cell=cell, visitor=visitor())


def cell_named_in(request: dict[str, Any]) -> str | None:
    """Return the front end's name for the cell of an ``execute_request``. Except in VS Code, that is the cell's id."""
    metadata = request.get("metadata", {})
    return str(metadata.get("cellId") or metadata.get("colab", {}).get("cell_id") or "") or None


def visitor() -> str:
    """Return a token for the visitor of an application, or "" outside one. Voilà starts a kernel for each visitor."""
    is_voila = "VOILA_BASE_URL" in os.environ and system.is_kernel()
    return _THIS_KERNEL if is_voila else app_visitor()


def why_no_check() -> str:
    """Return why the executing code never reads again for a finished answer, as a clause; empty if it does."""
    return "the notebook is served as an application" if visitor() else ""


def is_unattended() -> bool:
    """Return whether a program such as nbclient executes the notebook, and so executes each cell only once."""
    return kernel_request().get("content", {}).get("allow_stdin") is False


def own_name(name: str) -> str:
    """Return the id of the conversation that a cell calls `name`. Each visitor has one of their own."""
    if not visitor():
        return name
    return f"{name[:47]}-{text_token(f'{visitor()} {name}')[:16]}"


@contextmanager
def acting_for(origin: Origin | None) -> Generator[None]:
    """Attribute the work in this block to the cell `origin`, on whose behalf a button or child process acts."""
    before = _acting.origin
    _acting.origin = origin
    try:
        yield
    finally:
        _acting.origin = before


@functools.lru_cache(maxsize=1)
def _path_by_server(_execution: str | None) -> Path | None:
    """Ask the Jupyter server for the notebook's path, once per cell. ``JPY_SESSION_NAME`` does not follow a rename."""
    from urllib.request import ProxyHandler, Request, build_opener

    connection = Path(sys.modules["ipykernel.kernelapp"].IPKernelApp.instance().abs_connection_file)
    try:
        server = json.loads(connection.with_name(f"jpserver-{system.jupyter_pid()}.json").read_bytes())
        request = Request(f"{server['url']}api/sessions", headers={"Authorization": f"token {server['token']}"})  # noqa: S310 - our parent's address
        with build_opener(ProxyHandler({})).open(request, timeout=_SERVER_SECONDS) as answer:
            notebooks = [
                session for session in json.load(answer) if session["type"] == "notebook" and session["kernel"]
            ]
        paths = (session["path"] for session in notebooks if session["kernel"]["id"] in connection.name)
        return next((Path(server["root_dir"], path) for path in paths), None)
    except (OSError, KeyError, ValueError) as error:
        log.debug("Could not get the notebook's path from the Jupyter server: %r", error)
        return None


def whose(original: Origin | None, now: Origin | None) -> Literal["own", "other", "gone"]:
    """Return whether a run belongs to this notebook, another one, or one that no longer exists.

    If either side is not a notebook, the result is ``own``. Each visitor counts as a notebook.
    """
    if original is None or now is None:
        return "own"
    if original.visitor != now.visitor:
        return "other"
    if _is_pair(Path(original.notebook), Path(now.notebook)):
        return "own"
    found = _found(original, now)
    if found is not None:
        return "own" if str(found) == now.notebook else "other"
    if original.notebook == now.notebook:
        return "own"
    # A checkout replaces the file and perhaps its ids, but a notebook that has moved takes its ids along.
    has_moved = is_lasting(original.cell) and _contains_cell(Path(now.notebook), original.cell)
    is_replaced = Path(original.notebook).exists() and not has_moved
    return "other" if is_replaced else "gone"


def has_copied_cell(original: Origin, now: Origin) -> bool:
    """Return whether a notebook has a copy of another one's ``%%turn``, whose run it cannot use."""
    is_others = original.turn is not None and whose(original, now) == "other"
    return is_others and _has_id_or_text(Path(now.notebook), original, by_text=True)


def _is_pair(one: Path, other: Path) -> bool:
    """Return whether two files differ only in their suffixes, as the two forms of a notebook do in jupytext."""
    return "" not in (one.suffix, other.suffix) and one != other and one.with_suffix("") == other.with_suffix("")


def name_now(original: Origin, now: Origin) -> str:
    """Return the current name of a run's notebook, or its path if it is in another folder."""
    if original.visitor:
        return original.name
    path = _found(original, now) or Path(original.notebook)
    return path.name if path.parent == Path(now.notebook).parent else str(path)


def warn_if_foreign(run: RunSnapshot, now: Origin | None) -> None:
    original = run.origin
    if original is None or now is None:
        return
    kind = whose(original, now)
    if kind == "own":
        return
    if kind == "other" or not (original.turn == "unnamed" or _contains_cell(Path(now.notebook), original.cell)):
        warn(
            f"Run {run.run} was started by {name_now(original, now)}, and its completed calls are not repeated. "
            "For a separate run in this notebook, use another id."
        )


def _found(original: Origin, now: Origin) -> Path | None:
    """Find a notebook that may have been renamed. Its old name is not enough, as names like Untitled.ipynb recur."""
    path = Path(original.notebook)
    if original.host != now.host:
        return path  # another host's files cannot be checked

    inode = _inode(path)
    if inode is not None:
        is_same_notebook = inode == original.inode or not original.cell or _contains_cell(path, original.cell)
        if is_same_notebook:
            return path

    for folder in {path.parent, Path(now.notebook).parent}:
        for file in folder.glob("*.ipynb"):
            if _inode(file) != original.inode:
                continue
            # The inode number of a deleted or replaced file can be reused.
            is_this_notebook = str(file) == now.notebook
            may_lack_cell = inode is None or not original.text or original.cell == now.cell
            if (is_this_notebook and may_lack_cell) or _has_id_or_text(file, original, by_text=is_this_notebook):
                return file
    return None


def _has_id_or_text(path: Path, original: Origin, *, by_text: bool) -> bool:
    """Return whether a file has the cell of an origin. Every stripped notebook has the ids 0, 1 and so on."""
    if is_lasting(original.cell) and _contains_cell(path, original.cell):
        return True
    may_be_renumbered = by_text or not is_lasting(original.cell)
    return may_be_renumbered and any(original.text == saved.turn_text != "" for saved in cells_of(path))


def _inode(path: Path) -> int | None:
    try:
        return path.stat().st_ino
    except OSError:
        return None


def _contains_cell(path: Path, cell: str | None) -> bool:
    return cell is not None and any(saved.id == cell for saved in cells_of(path))
