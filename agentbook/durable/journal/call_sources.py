"""Where the outcome of a call has come from, if the call was not executed.

A record stores that as one string, its ``source``, which users see as `Call.source`:

    order-42#2.1         a fork or a try has copied call 2.1 of run order-42
    kept order-42#2.1    the user has kept that call's result, instead of approving this call
    once order-42        a call of that run owns the same effect key
    pretend              any other kind is its own word

This module writes the forms that name a run, and `read_source` is the only function that reads them.
"""

from __future__ import annotations

import functools
from typing import Literal, NamedTuple, cast, get_args

PlainSource = Literal[
    "supplied",  # the user has answered the call's approval with a result
    "edited",  # the user has given the value of the call at a fork's point
    "pretend",
    "recording",
    "denial",
    "stop",
    "invalid",  # the model's arguments were refused
    "no key",  # its effect key could not be computed
    "equal",  # a step got the result of an equal step
    "prevented",  # a step was not started, because the run had stopped
]

SourceKind = Literal["executed", "copied", "kept", "once", "other"] | PlainSource
"""``executed`` stands for a call without a source, and ``other`` for a source that this version does not know."""

_KEPT = "kept "
_ONCE = "once "


class CallSource(NamedTuple):
    """A source, as it was read.

    Attributes:
        run: the run that has executed the call, if `kind` is ``copied``, ``kept`` or ``once``.
        position: the position of the call in that run, if `kind` is ``copied`` or ``kept``.
    """

    kind: SourceKind
    run: str = ""
    position: str = ""


def source_of_copy(run: str, position: str) -> str:
    """Return the source of every copy of a call. That string also identifies the call among the calls of all tries."""
    return f"{run}#{position}"


def source_of_kept(original: str) -> str:
    """Return the source of a call for which the user has kept the result of `original`, a `source_of_copy`."""
    return _KEPT + original


def source_of_duplicate(owner: str) -> str:
    """Return the source of a call whose effect key belongs to a call of the run `owner`."""
    return _ONCE + owner


@functools.lru_cache(maxsize=1024)
def read_source(stored: str | None) -> CallSource:
    if stored is None:
        return CallSource("executed")
    if stored in get_args(PlainSource):
        return CallSource(cast("PlainSource", stored))
    if stored.startswith(_ONCE):
        return CallSource("once", stored.removeprefix(_ONCE))
    run, separator, position = stored.removeprefix(_KEPT).partition("#")
    if stored.startswith(_KEPT):
        return CallSource("kept", run, position)
    return CallSource("copied", run, position) if separator else CallSource("other")
