"""Injects a real SIGKILL or SIGSTOP into the current process at a failpoint."""

from __future__ import annotations

import os
import threading
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Literal

from agentbook.base import system
from agentbook.base.errors import ConfigError
from agentbook.base.failpoints import FAILPOINTS, Reached, set_hook

FaultKind = Literal["crash", "stall"]

ACTIONS = {"crash": lambda: system.kill(os.getpid()), "stall": system.suspend_self}


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault to inject, and the failpoint that triggers it.

    Attributes:
        failpoint: A name from `failpoints`.
        kind: ``crash`` sends SIGKILL. ``stall`` sends SIGSTOP, which suspends the process until SIGCONT.
        iteration: Trigger only in this iteration, counted from 0 (iteration 0 is turn 1). None matches any.
        tool: Trigger only for this tool or model. None matches any.
        nth: Trigger on the nth match, counted from 1.
    """

    failpoint: str
    kind: FaultKind = "crash"
    iteration: int | None = None
    tool: str | None = None
    nth: int = 1

    def __post_init__(self) -> None:
        if self.failpoint not in FAILPOINTS:
            raise ConfigError(f"Unknown failpoint {self.failpoint!r}. The failpoints are: {', '.join(FAILPOINTS)}")
        if self.kind not in ACTIONS:
            raise ConfigError(f"Invalid fault kind {self.kind!r}: expected 'crash' or 'stall'.")
        if self.nth < 1:
            raise ConfigError(f"Invalid nth={self.nth}: expected 1 or more.")

    def matches(self, reached: Reached) -> bool:
        """Return True if `reached` matches this fault's failpoint, iteration and tool."""
        return (
            reached.name == self.failpoint
            and self.iteration in (None, reached.iteration)
            and self.tool in (None, reached.subject)
        )


def place(fault: Fault) -> str:
    """Describe a fault's location, such as ``after_intent of refund in turn 1``."""
    text = fault.failpoint
    if fault.tool:
        text += f" of {fault.tool}"
    if fault.iteration is not None:
        text += f" in turn {fault.iteration + 1}"
    if fault.nth > 1:
        text += f" (occurrence {fault.nth})"
    return text


def parse_fault(text: str, kind: FaultKind = "crash") -> Fault:
    """Parse a fault of the form ``FAILPOINT[@ITERATION][:TOOL]``.

    Raises:
        ConfigError: The syntax is invalid, or the failpoint is unknown.

    Example:
        >>> parse_fault("inside_tool@1:refund")
        Fault(failpoint='inside_tool', kind='crash', iteration=1, tool='refund', nth=1)
    """
    head, _, tool = text.partition(":")
    failpoint, _, iteration = head.partition("@")
    if iteration and not iteration.isdigit():
        raise ConfigError(
            f"Invalid fault {text!r}: expected FAILPOINT[@ITERATION][:TOOL], such as inside_tool@1:refund."
        )
    number = int(iteration) if iteration else None
    return Fault(failpoint, kind, iteration=number, tool=tool or None)


def failpoints() -> dict[str, str]:
    """Return the name of every failpoint, with a description of the durable state at that point.

    Example:
        >>> failpoints()["after_intent"]
        'the intent is stored, the tool has not started'
    """
    return dict(FAILPOINTS)


def install(fault: Fault) -> threading.Event:
    """Arm a fault in this process, until `disarm` is called. Return an event that is set when the fault triggers."""
    triggered = threading.Event()
    count = 0

    def trigger(reached: Reached) -> None:
        nonlocal count
        if fault.matches(reached):
            count += 1
            if count == fault.nth:
                triggered.set()
                ACTIONS[fault.kind]()

    set_hook(trigger)
    return triggered


def disarm() -> None:
    set_hook(None)


@contextmanager
def crash(failpoint: str, *, iteration: int | None = None, tool: str | None = None, nth: int = 1) -> Generator[Fault]:
    """Kill this process with SIGKILL if it reaches a failpoint while the block runs.

    Nothing is saved or closed, and in a notebook the kernel dies. Any run in the process can trigger the fault. To keep
    your kernel, use `holder` to kill a child process instead.

    Args:
        failpoint: A name from `failpoints`, optionally with an iteration and a tool: ``after_intent@1:refund``.
        iteration: Trigger only in this iteration, counted from 0.
        tool: Trigger only for this tool.
        nth: Trigger on the nth match, counted from 1.

    Raises:
        ConfigError: The failpoint is unknown.

    Example:
        >>> with crashlab.crash("after_intent:refund"):
        ...     book.start(agent, "refund order 42", run_id="order-42").wait()
    """
    yield from _armed(failpoint, "crash", iteration, tool, nth)


@contextmanager
def stall(failpoint: str, *, iteration: int | None = None, tool: str | None = None, nth: int = 1) -> Generator[Fault]:
    """Like `crash`, but suspend this process with SIGSTOP until it receives SIGCONT.

    The process keeps its connections and its claim, like a suspended machine. It cannot wake itself: run ``kill -CONT
    PID`` in a terminal, or use `holder`, whose result has a `wake` method.
    """
    yield from _armed(failpoint, "stall", iteration, tool, nth)


def _armed(text: str, kind: FaultKind, iteration: int | None, tool: str | None, nth: int) -> Generator[Fault]:
    parsed = parse_fault(text, kind)
    if iteration is None:
        iteration = parsed.iteration
    fault = Fault(parsed.failpoint, kind, iteration, tool or parsed.tool, nth)
    install(fault)
    try:
        yield fault
    finally:
        disarm()
