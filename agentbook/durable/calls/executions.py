"""Which calls this process is still executing, and how another process asks (internals/calls.md, Late results).

Python cannot stop a thread. So a function may outlive its timeout, its turn and its claim, and only its own process
can tell. Each book answers for the calls that it has started.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Container, Iterable
from contextlib import ExitStack
from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

from pydantic import BaseModel, ValidationError

from agentbook.base import codec
from agentbook.durable.calls.scopes import Scope

if TYPE_CHECKING:  # `%load_ext` imports this module, and must not wait for the journal's or the client's
    from agentbook.durable.journal.unknown_outcomes import Start
    from agentbook.jetstream.client.connection import Connection
    from agentbook.jetstream.client.messages import Message


_PROBE_SECONDS = 1.0

# Each change of these is one atomic operation, so threads need no lock.
_executing: dict[object, Start] = {}
"""The intent of a call, for each task or thread that is executing it."""
_returned: set[str] = set()


def _id_of(start: Start) -> str:
    return f"{start.claim}.{start.seq}"


@dataclass(slots=True, eq=False)
class ExecutionScope(Scope):
    """Encloses the function of the call with the intent `start`. The call is executing until all such blocks end."""

    start: Start | None

    def __enter__(self) -> Self:
        if self.start is not None:
            _executing[self] = self.start
        return self.enter()

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.leave()
        _executing.pop(self, None)


def executing_calls() -> list[Start]:
    """Return the intents of the calls around the current code. A task that has outlived its call is part of none."""
    return [scope.start for scope in ExecutionScope.enclosing() if scope.start and scope in _executing]


def prolong(calls: Iterable[Start]) -> ExitStack:
    """Keep calls executing until the returned stack is closed, in any thread."""
    stack = ExitStack()
    for start in calls:
        token = object()
        _executing[token] = start
        stack.callback(_executing.pop, token)
    return stack


def prolonging[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Wrap a function for another thread, so that the calls around the current code are executing while it runs."""
    calls = executing_calls()
    if not calls:
        return function

    def work(*args: P.args, **kwargs: P.kwargs) -> T:
        with prolong(calls):
            return function(*args, **kwargs)

    return work


def note_returned(start: Start) -> None:
    """Remember that a call has returned late. Its value may be recorded only later, or never."""
    _returned.add(_id_of(start))


def returned_under(claims: Container[str]) -> list[str]:
    """Return the ids of the calls that have started under these claims and returned late, for `learn_returned`."""
    return [id_ for id_ in _returned.copy() if id_.partition(".")[0] in claims]


def learn_returned(ids: Iterable[str]) -> None:
    """Remember the calls that a fenced process reports as returned, so that `ask_about` can answer after it exits."""
    _returned.update(ids)


class ExecutionReport(BaseModel, frozen=True, defer_build=codec.DEFER_BUILD):
    """What a process says about a call. `executing_in` is its name if it is still executing the call, otherwise ""."""

    executing_in: str = ""
    has_returned: bool = False


def _report(id_: str, name: str) -> ExecutionReport:
    # In this order: a thread notes its return before it ends its execution.
    is_executing = id_ in map(_id_of, _executing.copy().values())
    executing_in = f"{name} on {socket.gethostname()}" if is_executing else ""
    return ExecutionReport(executing_in=executing_in, has_returned=id_ in _returned)


async def answer_for(connection: Connection, process: str, name: str) -> None:
    """Answer the questions about the calls that were started under claims with this `Claim.process`."""

    async def reply(question: Message) -> None:
        report = _report(question.data.decode(errors="replace"), name)
        await connection.respond(question, report.model_dump_json().encode())

    await connection.subscribe(connection.names.executions(process), reply, wait=False)


async def ask_about(connection: Connection, process: str, start: Start) -> ExecutionReport:
    """Ask the process that has started a call. If it is gone, report what this process knows."""
    try:
        answer = await connection.request(connection.names.executions(process), _id_of(start).encode(), _PROBE_SECONDS)
        if answer is None:  # its book is closed, but that may have been a book of this process
            return _report(_id_of(start), f"process {os.getpid()}")
        return ExecutionReport.model_validate_json(answer)
    except (TimeoutError, ValidationError):
        return ExecutionReport()
