"""The parts of an agent that an edit can change, and the reasons for which a try starts (internals/tries.md).

A snapshot stores each reason as a string, such as ``tool search``. `str` writes that form, and `read_reason` is the
only function that reads it.
"""

from __future__ import annotations

from typing import Annotated, Literal, NamedTuple, cast, get_args

from pydantic import PlainSerializer, PlainValidator

Why = Literal[
    "message",
    "cells",
    "agent",
    "options",
    "requests",
    "conversation twice",
    "reread",
    "run again",
    "afresh",
    "purged",
    "replaced",
    "recorded",
]
"""The reasons for a try other than an edited part of the agent or a changed read.

``cells``: a follow-up's cell was inserted, deleted or moved. ``agent``: it has another name. ``options``: those of the
start. ``requests``: a check has found another request or answer. ``conversation twice``: that request starts with the
recorded one and its reply. ``reread``, ``run again`` and ``afresh``: the user has asked to repeat all reads, one call
or all calls. ``purged`` and ``replaced``: the previous try has no result. ``recorded``: a recording has answered an
effect that would now run.
"""


class EditedPart(NamedTuple):
    """A part of the code or of the initial values that can be edited.

    Attributes:
        kind: ``setting`` stands for every part that is not named by the user, such as ``instructions`` or ``model``.
    """

    kind: Literal["tool", "variable", "file", "setting"]
    name: str

    def __str__(self) -> str:
        return self.name if self.kind == "setting" else f"{self.kind} {self.name}"


class ChangedRead(NamedTuple):
    """A tool for which a check has got another result. It `varies` if that also happened in the check before."""

    tool: str
    varies: bool = False

    def __str__(self) -> str:
        return f"varying {self.tool}" if self.varies else f"result {self.tool}"


TryReason = Why | EditedPart | ChangedRead

PRETENDED_VALUES = EditedPart("setting", "pretended values")


def is_data(reason: TryReason) -> bool:
    """Return True for a constant or an initial value, which may change although the user has edited no function."""
    return isinstance(reason, EditedPart) and reason.kind in ("variable", "file")


def read_reason(stored: object) -> TryReason:
    """Return the reason that a snapshot has stored. Raises `ValueError` for anything that is no reason."""
    if isinstance(stored, EditedPart | ChangedRead):
        return stored
    if not isinstance(stored, str):
        raise ValueError("expected a string")  # pydantic reports only a ValueError as invalid data
    if stored in get_args(Why):
        return cast("Why", stored)
    kind, _, name = stored.partition(" ")
    if name and kind in ("result", "varying"):
        return ChangedRead(name, varies=kind == "varying")
    if name and kind in ("tool", "variable", "file"):
        return EditedPart(kind, name)
    return EditedPart("setting", stored)


StoredReason = Annotated[
    TryReason, PlainValidator(read_reason, json_schema_input_type=str), PlainSerializer(str, return_type=str)
]
"""A `TryReason` as a field of a snapshot."""
