"""`JournalServices`: what the holder of a run provides to the calls of its `TurnJournal`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import NamedTuple

from agentbook.durable.calls import gate
from agentbook.durable.calls.call_previews import PreviewPort
from agentbook.durable.calls.model_concurrency import ModelSlots
from agentbook.durable.calls.reuse_ports import CodePort, CopiesPort, OtherBooksPort
from agentbook.durable.calls.step_roles import TallyPort
from agentbook.durable.calls.tool_call_types import Answers, CodeHost, ToolContextPort, no_answers
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.records import Replay, StepAttempt, ToolIntent
from agentbook.durable.journal.repeated_calls import EarlierCall

MakeToolContext = Callable[[str, str, Replay], ToolContextPort]

_UNLIMITED = ModelSlots({})


class LateResult(NamedTuple):
    """The return value of an unsafe call that arrived too late for its turn to record it.

    Attributes:
        start: the intent of the call.
        in_flight: returns whether that turn is still recording the call's outcome.
    """

    start: ToolIntent | StepAttempt
    value: object
    writer: Writer
    in_flight: Callable[[], bool]


@dataclass(frozen=True, slots=True, kw_only=True)
class JournalServices:
    """The collaborators of a `TurnJournal`. With the defaults, it works without a worker.

    Attributes:
        host: keeps the code suspended while the run waits. If None, signals are raised through the code instead.
        answers: looks up the answer to a request for approval.
        inside: creates the context of a running tool from the call's key, the tool's name and its replay policy.
        slots: limits the concurrent requests to each model.
        tally: returns what checks model steps against the budget, or None if there can be no budget.
        interceptors: returns the interceptors that the gate asks about a new call.
        copies: the interceptor that answers from an earlier run. It also decides about questions and sleeps.
        code: set if the records of calls name their code.
        holds: the interceptors that hold every effect for an approval, such as that of ``step=True``.
        other_books: set if the run may have had its effects in another book.
        earlier_calls: returns the calls in this run's tree that a new call could repeat.
        record_late: records a late result in the background.
        previews: shows viewers what the calls in flight do.
        is_draining: returns whether the worker is shutting down, so that another one must start the next unsafe call.
    """

    host: CodeHost | None = None
    answers: Answers = no_answers
    inside: MakeToolContext | None = None
    slots: ModelSlots = _UNLIMITED
    tally: Callable[[], TallyPort | None] = lambda: None
    interceptors: Callable[[], tuple[gate.Interceptor, ...]] = lambda: ()
    copies: CopiesPort | None = None
    code: CodePort | None = None
    holds: tuple[gate.Interceptor, ...] = ()
    other_books: OtherBooksPort | None = None
    earlier_calls: Callable[[], Awaitable[list[EarlierCall]]] | None = None
    record_late: Callable[[LateResult], None] | None = None
    previews: PreviewPort | None = None
    is_draining: Callable[[], bool] = lambda: False

    def inherited_key(self, key: str) -> str | None:
        """See `CopiesPort.inherited_key`."""
        return None if self.copies is None else self.copies.inherited_key(key)


WITHOUT_WORKER = JournalServices()
