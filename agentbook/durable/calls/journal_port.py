"""`JournalPort`: the interface of a `TurnJournal` for its own parts, which therefore need not import it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Protocol

from agentbook.base.errors import Paused, Signal
from agentbook.durable.calls import gate
from agentbook.durable.calls.tool_call_types import Answers, CallProgress, CodeHost, ToolContextPort
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.records import Replay, StepAttempt, ToolIntent

MakeToolContext = Callable[[str, str, Replay], ToolContextPort]


class JournalPort(Protocol):
    """What tool calls, approvals, waits and executions use of a `TurnJournal`, which documents each member."""

    writer: Writer
    answers: Answers
    inside: MakeToolContext | None
    host: CodeHost | None
    holds: tuple[gate.Interceptor, ...]
    stopped: bool
    tool_names: Collection[str] | None

    @property
    def execution(self) -> object: ...
    @property
    def position(self) -> int: ...
    @property
    def busy(self) -> bool: ...
    @property
    def cancelled(self) -> bool: ...

    async def admit(self, call: gate.NewCall) -> gate.Admission: ...
    async def admitted(self) -> None: ...
    async def block(self, signals: Sequence[Paused]) -> Paused: ...
    async def return_to_code(self, raised: BaseException | None) -> None: ...
    def suspend(self, signal: Signal, *, early: bool = False) -> Awaitable[None]: ...
    def late_result(self, start: ToolIntent | StepAttempt, value: object) -> None: ...
    def report(self, progress: CallProgress) -> None: ...
    def unmatched_tool(self, step: str) -> str | None: ...
