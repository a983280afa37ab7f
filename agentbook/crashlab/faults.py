"""Faults at failpoints of this very process: a real SIGKILL, a real SIGSTOP."""

from __future__ import annotations

import os
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Literal

from agentbook import system
from agentbook.errors import ConfigError
from agentbook.failpoints import FAILPOINTS, Reached, set_hook

FaultKind = Literal["crash", "stall"]

_STRIKES = {"crash": lambda: system.kill(os.getpid()), "stall": system.stand_still}


@dataclass(frozen=True, slots=True)
class Fault:
    """What happens to this process, and where.

    Attributes:
        failpoint: the failpoint's name; see `failpoints`.
        kind: ``crash`` is SIGKILL, ``stall`` is SIGSTOP until somebody sends SIGCONT.
        iteration: only in this iteration, counted from 0, which views call round 1; None for any.
        tool: only at this tool (or model); None for any.
        nth: at the nth time all that holds, from 1.
    """

    failpoint: str
    kind: FaultKind = "crash"
    iteration: int | None = None
    tool: str | None = None
    nth: int = 1

    def __post_init__(self) -> None:
        if self.failpoint not in FAILPOINTS:
            raise ConfigError(f"there is no failpoint {self.failpoint!r}; the failpoints are: {', '.join(FAILPOINTS)}")
        if self.kind not in _STRIKES:
            raise ConfigError(f"a fault is a 'crash' or a 'stall', not {self.kind!r}")
        if self.nth < 1:
            raise ConfigError(f"nth counts from 1, not {self.nth}")

    def matches(self, reached: Reached) -> bool:
        """True if this is the place."""
        return (
            reached.name == self.failpoint
            and self.iteration in (None, reached.iteration)
            and self.tool in (None, reached.subject)
        )


def parse_fault(text: str, kind: FaultKind = "crash") -> Fault:
    """Read a fault as it is written on a command line.

    Args:
        text: ``FAILPOINT[@ITERATION][:TOOL]``, for example ``inside_tool@1:refund``.
        kind: ``crash`` or ``stall``.

    Raises:
        ConfigError: it is not of that form, or there is no such failpoint.
    """
    head, _, tool = text.partition(":")
    failpoint, _, iteration = head.partition("@")
    if iteration and not iteration.isdigit():
        raise ConfigError(f"{text!r}: write FAILPOINT[@ITERATION][:TOOL], for example inside_tool@1:refund")
    return Fault(failpoint, kind, iteration=int(iteration) if iteration else None, tool=tool or None)


def failpoints() -> dict[str, str]:
    """Every failpoint, and what is durable when it is reached.

    Example:
        >>> failpoints()["after_intent"]
        'the intent is stored, the tool has not started'
    """
    return dict(FAILPOINTS)


def install(fault: Fault) -> None:
    """Arm a fault in this process until it ends. `crash` and `stall` disarm it again."""
    count = 0

    def strike(reached: Reached) -> None:
        nonlocal count
        if fault.matches(reached):
            count += 1
            if count == fault.nth:
                _STRIKES[fault.kind]()

    set_hook(strike)


def disarm() -> None:
    """Undo `install`."""
    set_hook(None)


@contextmanager
def crash(failpoint: str, *, iteration: int | None = None, tool: str | None = None, nth: int = 1) -> Generator[Fault]:
    """Kill this process (SIGKILL) when it comes to a failpoint while the block runs.

    It really dies, a notebook's kernel too: nothing is saved or closed. Whatever comes to the failpoint in the meantime
    does it, another run too. To keep your kernel, let a child die instead: `holder`.

    Args:
        failpoint: its name (see `failpoints`); ``after_intent:refund`` and ``after_intent@1`` also give the next two.
        iteration: only in this turn.
        tool: only at this tool.
        nth: at the nth time all that holds.

    Raises:
        ConfigError: there is no such failpoint.

    Example:
        >>> with crashlab.crash("after_intent:refund"):  # doctest: +SKIP
        ...     book.start(agent, "refund order 42", run_id="order-42").wait()
    """
    with _armed(failpoint, "crash", iteration, tool, nth) as fault:
        yield fault


@contextmanager
def stall(failpoint: str, *, iteration: int | None = None, tool: str | None = None, nth: int = 1) -> Generator[Fault]:
    """Stop this process (SIGSTOP) at a failpoint while the block runs, until somebody sends it SIGCONT.

    It keeps its connections and its claim, as a machine that was suspended does. Arguments and errors as for `crash`.
    A kernel cannot wake itself: from a terminal, ``kill -CONT`` and its process id. `holder` has a `wake`.
    """
    with _armed(failpoint, "stall", iteration, tool, nth) as fault:
        yield fault


@contextmanager
def _armed(text: str, kind: FaultKind, iteration: int | None, tool: str | None, nth: int) -> Generator[Fault]:
    read = parse_fault(text, kind)
    fault = Fault(read.failpoint, kind, read.iteration if iteration is None else iteration, tool or read.tool, nth)
    install(fault)
    try:
        yield fault
    finally:
        disarm()
