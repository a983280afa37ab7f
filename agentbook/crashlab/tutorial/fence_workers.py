"""Runs a student's function as one process of "Build a fence", and pauses it before each call.

The pause is a replay: the function runs from the top, each call gets its earlier reply, and the first new call unwinds
the stack. The grader therefore needs no threads, and the function must be deterministic.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from types import FrameType
from typing import Any, NamedTuple, NoReturn, cast

MAX_LINES = 20_000


class Rejected(Exception):
    """The log or the bank rejected a call. If you do not catch this, your process steps down without an answer."""


@dataclass(frozen=True, repr=False)
class Opaque:
    """A value that equals no string or number, so that a receipt cannot be guessed."""

    _name: str

    def __repr__(self) -> str:
        return self._name


UNKNOWN = Opaque("UNKNOWN")
REJECTED = Opaque("REJECTED")


class Move(NamedTuple):
    """A call of the log, the bank or the model. Without a `service`: an answer, a step down, an error or a crash."""

    service: str
    name: str
    arguments: tuple[Any, ...] = ()
    options: tuple[tuple[str, Any], ...] = ()
    line: int = 0

    def __str__(self) -> str:
        shown = [*map(repr, self.arguments), *(f"{name}={value!r}" for name, value in self.options)]
        return f"{self.name}({', '.join(shown)})"


Replies = tuple[tuple[Move, Any], ...]
Caller = Callable[..., Any]


def error(message: str) -> Move:
    return Move("", "error", (message,))


def _frozen(value: object) -> Hashable:
    if isinstance(value, list | tuple):
        return tuple(map(_frozen, cast("Sequence[object]", value)))
    if value is None or isinstance(value, str | int | float | Opaque):
        return value
    raise TypeError(f"expected a string, a number, a receipt or a list of those, not a {type(value).__name__}")


@dataclass(frozen=True)
class _Log:
    _call: Caller

    def read(self) -> list[tuple[object, object]]:
        return list(self._call("log", "read"))

    def append(self, name: object, value: object = None, *, after: int | None = None) -> int:
        if value is None:
            return self._call("log", "append", name, after=after)
        return self._call("log", "append", name, value, after=after)


@dataclass(frozen=True)
class _Bank:
    _call: Caller

    def pay(self, who: str, amount: object, *, key: object = None, fence: int | None = None) -> Opaque:
        if not isinstance(amount, int) or amount <= 0:
            raise ValueError(f"the amount must be a positive integer, not {amount!r}")
        return self._call("bank", "pay", who, amount, key=key, fence=fence)

    def find(self, who: str, *, fence: int | None = None) -> Opaque | None:
        return self._call("bank", "find", who, fence=fence)


@dataclass(frozen=True)
class _Model:
    _call: Caller

    def ask(self) -> int:
        return self._call("model", "ask")


class _Unwind(BaseException):
    """Unwinds the student's code. Its argument is called when the exception is discarded."""

    def __del__(self) -> None:
        for restore in self.args:
            restore()


class Watchdog:
    """Runs the code of one namespace, and stops it on request or in an endless loop, even if it has a bare `except`."""

    def __init__(self, namespace: dict[str, Any]) -> None:
        self._namespace = namespace
        self._stopped_at: Move | None = None
        self._running = False
        self._lines = 0
        self._line = 0

    def run(self, function: Callable[[], object]) -> Move:
        """Call `function`, and return how it ended or where it was stopped."""
        previous = sys.gettrace()
        self._running = True
        sys.settrace(self._trace)
        try:
            end = Move("", "answer", (_frozen(function()),))
        except Rejected:
            end = Move("", "step down")
        except (Exception, SystemExit, _Unwind) as raised:  # noqa: BLE001 - reported to the student
            end = error(f"raises {type(raised).__name__} in line {self._line}: {raised}")
        finally:
            self._running = False
            sys.settrace(previous)
        return self._stopped_at or end

    def stop(self, move: Move) -> NoReturn:
        """Unwind the running code, so that `run` returns `move`."""
        self._stopped_at = self._stopped_at or move
        raise _Unwind

    def _trace(self, frame: FrameType, event: str, _: object) -> Caller | None:
        if frame.f_globals is not self._namespace:
            return None
        if event == "call" and frame.f_locals is not frame.f_globals and "sleep" in frame.f_code.co_names:
            self._stopped_at = error("calls sleep, but the exercise has no clock: the other worker may be dead")
        if event == "call" and "input" in frame.f_code.co_names:
            self._stopped_at = error("uses `input`, but it runs thousands of times and cannot wait for the keyboard")
        if event == "line":
            self._lines = self._lines + 1
            self._line = frame.f_lineno
            if self._lines > MAX_LINES and not self._stopped_at:
                self._stopped_at = error(f"is in an endless loop around line {self._line}")
            if self._stopped_at:
                raise _Unwind(lambda: self._restore(frame))
        return self._trace

    def _restore(self, frame: FrameType) -> None:
        """Trace again after the code has swallowed `_Unwind`, because Python removes a trace function that raises."""
        if self._running:
            sys.settrace(self._trace)
            frame.f_trace = self._trace


def next_move(work: Caller, features: Sequence[str], replies: Replies) -> Move:
    """Replay `work` with `replies`, and return its next move. `features` are the calls and options it may use."""
    watchdog = Watchdog(work.__globals__)
    remaining = deque(replies)
    diverged = error("is not deterministic: it uses random numbers, a clock or global state")

    def call(service: str, name: str, *arguments: object, **options: object) -> object:
        passed = {option: _frozen(value) for option, value in options.items() if value is not None}
        for feature in (name, *passed):
            if feature not in ("read", "append", "pay", *features):
                raise TypeError(f"`{feature}` is not available in this level")
            if feature in ("after", "fence") and not isinstance(passed[feature], int):
                raise TypeError(f"`{feature}` must be an integer, not {passed[feature]!r}")
        line = sys._getframe(2).f_lineno  # pyright: ignore[reportPrivateUsage] - documented
        move = Move(service, name, tuple(map(_frozen, arguments)), tuple(passed.items()), line)
        if not remaining:
            watchdog.stop(move)
        recorded, reply = remaining[0]
        if recorded != move:
            watchdog.stop(diverged)
        remaining.popleft()
        if reply is REJECTED:
            raise Rejected(str(move))
        return reply

    services: list[object] = [_Log(call), _Bank(call)]
    if "ask" in features:
        services.append(_Model(call))
    end = watchdog.run(lambda: work(*services))
    return diverged if remaining else end
