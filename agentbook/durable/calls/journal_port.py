"""`JournalPort`: the interface of a `TurnJournal` for its own parts, which therefore need not import it."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import Protocol

from agentbook.base.errors import Paused, Signal
from agentbook.durable.calls import gate
from agentbook.durable.calls.call_progress import CallCounts, Positions
from agentbook.durable.calls.journal_services import JournalServices
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.records import StepAttempt, ToolIntent


class JournalPort(Protocol):
    """What calls, approvals, waits and executions use of a `TurnJournal`, which documents each member."""

    writer: Writer
    services: JournalServices
    positions: Positions
    counts: CallCounts
    stopped: bool

    @property
    def execution(self) -> object: ...
    @property
    def position(self) -> int: ...
    @property
    def busy(self) -> bool: ...
    @property
    def cancelled(self) -> bool: ...

    async def admit(self, call: gate.NewCall) -> gate.Admission: ...
    async def admit_without_approval(self, call: gate.NewCall) -> gate.Use | None: ...
    async def admitted(self) -> None: ...
    async def block(self, signals: Sequence[Paused]) -> Paused: ...
    async def return_to_code(self, raised: BaseException | None) -> None: ...
    def suspend(self, signal: Signal, *, early: bool = False) -> Awaitable[None]: ...
    def late_result(self, start: ToolIntent | StepAttempt, value: object) -> None: ...
