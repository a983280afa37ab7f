"""What encloses the current code: a run, a block, a saga, a tool, a step.

All of them are on one stack, which tasks and threads inherit from the code that starts them. To let code find out that
it runs inside something else, subclass `Scope` instead of adding a context variable.
"""

from __future__ import annotations

import sys
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

if TYPE_CHECKING:
    from agentbook.durable.journal.fenced_writer import Writer
    from agentbook.durable.journal.records import Replay

_stack: ContextVar[tuple[Scope, ...]] = ContextVar("scopes", default=())


class Scope:
    """Encloses the code in its ``with`` block, and the tasks that this code starts, even if they outlive the block."""

    __slots__ = ()

    def __enter__(self) -> Self:
        _stack.set((*_stack.get(), self))
        return self

    enter = __enter__

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.leave()

    def leave(self) -> None:
        """Take the current task out of this scope, if it is inside."""
        stack = _stack.get()
        if stack and stack[-1] is self:
            _stack.set(stack[:-1])
        else:  # a generator may exit its block later than its caller, or in another task
            _stack.set(tuple(scope for scope in stack if scope != self))

    @classmethod
    def enclosing(cls) -> list[Self]:
        """Return the scopes of this class around the current code, outermost first."""
        stack = _stack.get()
        if not stack:
            return []
        return [scope for scope in stack if isinstance(scope, cls)]

    @classmethod
    def innermost(cls) -> Self | None:
        """Return the nearest scope of this class around the current code."""
        for scope in reversed(_stack.get()):
            if isinstance(scope, cls):
                return scope
        return None


@dataclass(slots=True, eq=False)
class RunScope(Scope):
    """Encloses the code of a run, in a worker or in a `book.run` block."""

    run: str


class CallScope(Scope):
    """The scope of the function of a step or a tool. It prepares the chain of the function's error for `classify`.

    The exception being handled on entry is unlinked: Python makes it the `__context__` of every new error, but it says
    nothing about this call.
    """

    __slots__ = ("_handled",)

    def __enter__(self) -> Self:
        self._handled = sys.exception()
        return self.enter()

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.leave()
        if error is not None and self._handled is not None:
            from agentbook.durable.journal.error_outcomes import unlink_context  # `%load_ext` needs no records

            unlink_context(error, self._handled)
        self._handled = None  # a task that outlives the call keeps this scope alive


@dataclass(slots=True, eq=False)
class ApprovedCall(CallScope):
    """The scope of a library's tool that has its approval, and may reach `function` through a declared `Tool`."""

    function: object


@dataclass(slots=True, eq=False)
class ToolScope(Scope):
    """Encloses the function of a tool whose call `writer` journals."""

    writer: Writer
    name: str
    replay: Replay


def running_tool(writer: Writer) -> ToolScope | None:
    """Return the innermost running tool that `writer` journals, or None."""
    for scope in reversed(ToolScope.enclosing()):
        if scope.writer is writer:
            return scope
    return None
