"""The interceptors of a turn, and `ReusePort`, through which the package `reuse` adds its own.

An interceptor is asked about each call that the journal cannot answer, before the gate's own rules apply (`gate.py`).
It can supply an outcome, require an approval or halt the run. The worker does not know where an outcome comes from.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

from agentbook.durable.calls.gate import AskApproval, Decision, Interceptor, NewCall, NewStep, refuse_new_call
from agentbook.durable.calls.reuse_ports import CodePort, CopiesPort, OtherBooksPort
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.records import ApprovalReason
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.jetstream.client.connection import Connection
from agentbook.models.messages import FINAL_ANSWER


class ReuseInterceptors(NamedTuple):
    """The interceptors that a `ReusePort` adds to one journal.

    Attributes:
        first: those that the gate asks before ``step=True`` can hold a call, in order.
        holds: those of them that hold every effect for an approval.
        copies: the one that also answers questions and sleeps, and supplies messages.
        last: returns one to ask after all others. It may change while the turn is executing.
        other_books: as in `JournalServices`.
    """

    first: tuple[Interceptor, ...]
    holds: tuple[Interceptor, ...]
    copies: CopiesPort | None
    last: Callable[[], Interceptor | None]
    other_books: OtherBooksPort | None = None


class ReusePort(Protocol):
    """Answers new calls from outside the run's journal. `reuse.earlier_runs.EarlierRuns` implements it.

    The consecutive turns of one holder share one object with their sub-agents. No parameter of this type has a default:
    a turn that had no port would execute calls that must wait for an approval.
    """

    def enter(self, run: RunSnapshot) -> None:
        """Apply the run's restrictions to the rest of the current task. Call it after `enter_run`."""

    def call_code(self, run: RunSnapshot) -> CodePort | None:
        """Return an object for one turn, with which the records of its calls describe their code."""

    async def load(self, connection: Connection, run: RunSnapshot) -> None:
        """Read the calls of earlier runs. Call it before the claim."""

    def is_loaded_for(self, run: RunSnapshot) -> bool:
        """Return False if the run now needs interceptors that its suspended code lacks, and so must be replayed."""
        ...

    def interceptors(self, run: RunSnapshot, writer: Writer, code: CodePort | None) -> ReuseInterceptors:
        """Return the interceptors for a journal that `writer` has just claimed."""
        ...

    async def catch_up(self, connection: Connection, run: RunSnapshot, writer: Writer) -> None:
        """Read the calls that the run has made so far. Call it after the claim, when no other holder can add any."""

    def instructions(self, run: RunSnapshot, declared: str) -> str:
        """Return the instructions for the run's agent: the `declared` ones, unless the user has replaced them."""
        ...


def ask_before_each(call: NewCall) -> Decision | None:
    """Intercept the calls of a run that was started with ``step=True``. A call inside another belongs to that one."""
    if call.within or call.name == FINAL_ANSWER or call.kind not in ("tool", "step"):
        return None
    if isinstance(call, NewStep) and call.role is not None and call.role.kind != "tool":
        return None
    return AskApproval((ApprovalReason(kind="stepping"),))


class Interceptors:
    """Returns the interceptors that the gate asks about each new call of a turn. See `JournalServices`."""

    __slots__ = ("_all", "_last", "holds")

    def __init__(self, run: RunSnapshot, reuse: ReuseInterceptors, *, is_stopping: bool) -> None:
        stopping = (refuse_new_call,) if is_stopping else ()
        stepping = (ask_before_each,) if run.stepping else ()
        self.holds: tuple[Interceptor, ...] = (*reuse.holds, *stepping)
        self._all: tuple[Interceptor, ...] = (*stopping, *reuse.first, *stepping)
        self._last = None if is_stopping else reuse.last

    def __call__(self) -> tuple[Interceptor, ...]:
        last = self._last and self._last()
        if last is None:
            return self._all
        return *self._all, last
