"""Which calls of a run a retry has discarded, so that no try, check or fork takes them for the run's course. Pure.

An `Agent` retries a turn as its next attempt, with the same keys. An adapter's agent keeps its turns in steps, and
counts the retries in their names: ``model-2r1`` replaces ``model-2``, and ``refund-2r1.1`` is a call of that new reply
(internals/adapters.md, A session).
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from agentbook.history.calls import Call

_REQUEST = re.compile(r"model-(?P<turn>\d+)(r(?P<retries>\d+))?(·\d+)?")
_OF_REPLY = re.compile(r".+-(?P<turn>\d+)(r(?P<retries>\d+))?\..+")
_RETRIES = re.compile(r"(?P<turn>-\d+)r\d+(?=[./·]|\Z)")


class TurnId(NamedTuple):
    """A request and the calls of its reply. `scope` and `number` tell apart the turns of an adapter's agents."""

    run: str
    iteration: int
    scope: str = ""
    number: int = 0


def attempts_of(call: Call) -> dict[TurnId, int]:
    """Return the attempt, from 1, of each turn that a call belongs to. That of an enclosing agent comes first."""
    if call.step is None:
        is_positional = call.kind in ("model", "tool")
        return {TurnId(call.run, call.iteration): call.attempt} if is_positional else {}
    attempts: dict[TurnId, int] = {}
    scope = ""
    for name in call.step.split("/"):
        label = _REQUEST.fullmatch(name) or _OF_REPLY.fullmatch(name)
        if label is not None:
            turn = TurnId(call.run, call.iteration, scope, int(label["turn"]))
            attempts[turn] = int(label["retries"] or 0) + 1
        scope += f"{name}/"
    return attempts


def discarded(calls: Sequence[Call], keeping: Sequence[Call] = ()) -> set[Call]:
    """Return the calls that do not belong to the last attempt of a turn, and all but the last try of a request.

    Args:
        keeping: calls whose attempts count instead of the last ones, such as the point of a fork.
    """
    counting: dict[TurnId, int] = {}
    requests_and_tools = [call for call in calls if call.kind in ("model", "tool")]
    for call in (*requests_and_tools, *keeping):
        counting |= attempts_of(call)
    by_end = sorted(requests_and_tools, key=lambda call: call.events[-1].seq)  # a resume starts with the first try
    last_tries = {call.first_try or call: call for call in (*by_end, *keeping)}

    def is_discarded(call: Call) -> bool:
        if last_tries.get(call.first_try or call, call) is not call:
            return True
        return any(attempt != counting.get(turn, attempt) for turn, attempt in attempts_of(call).items())

    return set(filter(is_discarded, calls))


def without_retries(key: str) -> str:
    """Return the key that an adapter's step has in a run that needs no retry: ``refund-2.1`` for ``refund-2r1.1``."""
    return _RETRIES.sub(r"\g<turn>", key)
