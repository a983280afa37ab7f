"""`InventedResults`: the calls that a run has pretended. A real effect after one needs an approval.

The model does not know that ``create_ticket`` was pretended, and would email its ticket number to a real customer.
"""

from __future__ import annotations

from collections.abc import Iterable

from agentbook.base.ids import call_key, child_id
from agentbook.base.notices import first_few
from agentbook.durable.calls.gate import AskApproval, NewCall, NewToolCall
from agentbook.durable.journal.fenced_writer import Place
from agentbook.durable.journal.records import ApprovalReason, Envelope

_MOST_SHOWN = 5


class InventedResults:
    """The names that a run and its sub-agents have pretended, each with the turn in which that happened."""

    def __init__(self) -> None:
        self._calls: set[tuple[str, str]] = set()

    def note(self, place: Place | Envelope, names: Iterable[str]) -> None:
        self._calls.update((_turn_of(place), name) for name in names)

    def question(self, place: Place, call: NewCall) -> AskApproval | None:
        """Return the approval that a call with an effect needs, if an invented result may have reached it."""
        turn = _turn_of(place)
        # An `Agent` has fixed the arguments of all calls of a turn before the first of them starts.
        is_fixed = isinstance(call, NewToolCall) and call.origin is not None
        return _question(name for made_in, name in self._calls if not (is_fixed and made_in.startswith(turn)))

    def question_inside(self, place: Place) -> AskApproval | None:
        """Like `question`, for a call inside a permitted tool. That decision has covered the earlier turns."""
        turn = _turn_of(place)
        return _question(name for made_in, name in self._calls if made_in.startswith(turn))


def _question(names: Iterable[str]) -> AskApproval | None:
    pretended = sorted(set(names))
    if not pretended:
        return None
    reason = ApprovalReason(kind="invented_result", detail=first_few(pretended, _MOST_SHOWN))
    return AskApproval((reason,), may_replace=())


def _turn_of(place: Place | Envelope) -> str:
    """Return a name for a turn, with which the names of its sub-agents' turns start."""
    return child_id(call_key(place.run, place.step, place.iteration, 0).removesuffix("0"))
