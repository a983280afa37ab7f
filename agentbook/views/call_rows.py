"""A call as a row of a table. `run.calls().to_frame()`, `book.calls()` and the CLI's export share these columns."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from agentbook.history.calls import Call, usage_of

if TYPE_CHECKING:
    import pandas as pd

Row = tuple[object, ...]

_COLUMNS = (
    "position",
    "kind",
    "name",
    "status",
    "origin",
    "ms",
    "tokens",
    "cost",
    "error",
    "at",
    "tool",
    "turn",
    "attempt",
    "replay",
    "source",
    "run",
    "key",
    "parent",
    "child",
)
_TYPES = {
    "turn": "int64",
    "attempt": "int64",
    "tokens": "Float64",
    "cost": "float64",
    "ms": "float64",
    "at": "datetime64[ms, UTC]",
    "fork": "bool",
}
_REPEAT = re.compile(r"·\d+\Z")


def columns(*, values: bool) -> tuple[str, ...]:
    if values:
        return (*_COLUMNS, "input", "output")
    return _COLUMNS


def row_of(call: Call, *, values: bool) -> Row:
    """Return the cells of a call, in the order of `columns`."""
    usage = usage_of([call])
    error = f"{call.error.type}: {call.error.message}" if call.error else None
    parent = call.parent.position if call.parent else None
    row = (
        call.position,
        call.kind,
        call.name,
        call.status,
        call.origin,
        call.ms,
        usage.tokens,
        usage.cost,
        error,
        call.at,
        tool_of(call),
        call.turn,
        call.attempt,
        call.replay,
        call.source,
        call.run,
        call.key,
        parent,
        call.child,
    )
    if values:
        return (*row, call.input, call.output)
    return row


def tool_of(call: Call) -> str | None:
    """Return the name that the code gave a tool or step: ``charge`` for the step at ``2.1/charge·2``."""
    if call.kind == "tool":
        return call.name
    if call.kind != "step":
        return None
    name = call.name
    if call.within is not None:
        name = call.own_position.removeprefix(f"{call.within.own_position}/")
    return _REPEAT.sub("", name)


def frame_of(rows: Iterable[Row], names: Sequence[str]) -> pd.DataFrame:
    import pandas as pd

    table = pd.DataFrame(list(rows), columns=list(names), dtype=object)
    return table.astype({name: dtype for name, dtype in _TYPES.items() if name in names})
