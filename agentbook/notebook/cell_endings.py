# pyright: basic
"""Make a kernel report the end of each cell to that cell, although widgets send messages at any time.

ipykernel 7.4 handles a widget's message during an awaiting cell, and then makes that cell's request the current one
again. If the next cell has started meanwhile, its "idle" message goes to the earlier cell, and a front end waits for it
forever.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from agentbook.base import system
from agentbook.base.optional_libraries import ipython_shell

if TYPE_CHECKING:
    from IPython.core.interactiveshell import ExecutionInfo, ExecutionResult

_requests: WeakKeyDictionary[ExecutionInfo, dict[str, Any]] = WeakKeyDictionary()


def protect_cell_endings() -> None:
    """Protect all later cells of this kernel. Idempotent."""
    if not system.is_kernel():
        return
    events = ipython_shell().events
    if _restore_request not in events.callbacks["post_run_cell"]:
        events.register("pre_run_cell", _note_request)
        events.callbacks["post_run_cell"].insert(0, _restore_request)  # first, because the others may display something


def _note_request(info: ExecutionInfo) -> None:
    # An awaiting cell has its own copy of the context, in which the request stays correct.
    _requests[info] = ipython_shell().kernel.get_parent("shell")


def _restore_request(result: ExecutionResult | None) -> None:
    if result is None or result.info is None or result.info not in _requests:
        return
    request = _requests.pop(result.info)
    kernel = ipython_shell().kernel
    if kernel.get_parent("shell") is not request:
        kernel.set_parent(b"", request, "shell")  # only `input()` needs the client's identity, and the cell has ended
