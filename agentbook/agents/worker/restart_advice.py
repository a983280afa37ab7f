"""What a halt advises once the code is fixed. That depends on how the run was started, which a turn does not know."""

from __future__ import annotations

from agentbook.base.halt_messages import handle_code, how_to_resume
from agentbook.durable.runs.snapshots import BATCH_LABEL, CODE_LABEL, RunSnapshot


def how_to_restart(root: RunSnapshot, ordinary: str = "") -> str:
    """Say how a halted run gets its fixed code, as an imperative clause. `book.start` refuses the id of a fork.

    Args:
        ordinary: another wording for a run that is neither a fork nor a row of a batch.
    """
    if CODE_LABEL in root.labels:
        method = "map" if root.fork is None else "evaluate"
        again = f"call book.{method}() again with name={root.labels[BATCH_LABEL]!r}"
        return again if root.as_try else f"{again} and keep_old=True"
    in_notebook = root.origin is not None
    if root.is_block and in_notebook:
        return ordinary or "run its cell again"
    if root.fork is None or root.is_block:
        return ordinary or how_to_resume(root.run, in_notebook=in_notebook)
    if root.fork.of is None:  # a fork has started it, and no other process may change its code (`Definitions.renew`)
        return (
            f"book.register() the new code and call {handle_code(root.run)}.resume() in its own process, or cancel it"
        )
    return f"fork run {root.fork.of} again with the id {root.run}, the same change and the new code"
