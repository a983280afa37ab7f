"""The errors that a run's code has received. The code may catch any of them, and pay in another way::

    try:
        await run.step("card", charge, order)
    except Exception:
        await run.step("invoice", send_invoice, order)

If the card was declined, the invoice is sent, and its intent *pins* the error: a new try raises the error again instead
of charging the card after all (`ReceivedErrors`). If agentbook raised the error, for example because the recorded step
has other arguments, the card may have been charged, so the invoice is refused (`Refusals`).
"""

from __future__ import annotations

from typing import NamedTuple

from agentbook.base.errors import ConfigError, StepMismatch
from agentbook.durable.calls.replay.code_tasks import CodeTask
from agentbook.durable.calls.replay.replay_catch_up import StepLike, may_have_effect
from agentbook.durable.journal.fold import Facts


class RaisedError(NamedTuple):
    """An error that the code has received from a step, and the sequence of its record."""

    error: BaseException
    seq: int
    call: StepLike
    children: dict[tuple[int, ...], int]  # how many tasks the caller and each of its ancestors had started, by path


class ReceivedErrors:
    """The recorded errors, timeouts and closed questions that one execution has received, each by its sequence.

    They count for all of its tasks, because one task may catch an error and let another make the fallback.

    Attributes:
        raised: the step errors, by `id`. If one leaves the code, `escaped_errors.py` finds its record here.
    """

    __slots__ = ("_observed", "_unpinned", "raised")

    def __init__(self) -> None:
        self.raised: dict[int, RaisedError] = {}
        self._observed: dict[int, None] = {}  # smaller than a set while empty, as in most suspended runs
        # Without this list, each step of a loop that catches errors would check all errors before it.
        self._unpinned: list[int] = []

    def __bool__(self) -> bool:
        return bool(self._observed)

    def mark_observed(self, seq: int) -> None:
        """Record that the code has received the error, timeout or closed question at `seq`."""
        self._observed[seq] = None
        self._unpinned.append(seq)

    def mark_raised(self, error: BaseException, seq: int, call: StepLike, root: CodeTask) -> None:
        """Record that the code has received a step's error, whose record is at `seq`."""
        self.mark_observed(seq)
        children = {task.path: task.children for task in (call.caller or root).lineage()}
        self.raised[id(error)] = RaisedError(error, seq, call, children)  # holding the error reserves its id

    def was_observed(self, seq: int) -> bool:
        return seq in self._observed

    def observed(self) -> list[int]:
        return list(self._observed)

    def unpinned(self, facts: Facts) -> list[int]:
        """Return the observed errors that a new try would not raise again. Call it in any thread."""
        return sorted(set(self._unpinned) - facts.pinned_errors)

    def to_pin(self, facts: Facts) -> list[int]:
        """Return the `unpinned` errors for the record of a new call, and forget the others."""
        if self._unpinned:
            self._unpinned = self.unpinned(facts)
        return list(self._unpinned)


class Refusals:
    """The errors of agentbook itself after which one execution starts no unsafe call.

    Attributes:
        mismatch: why the gate has refused a call. After ``with suppress(StepMismatch): await run.step("card", …)``,
            every later unsafe call is refused for the same reason, and so is the end of the code.
        withheld: set if an unsafe step may have taken effect, but the code has received an error for it: for example,
            its recorded value no longer fits the function's return type. The code may still end.
    """

    __slots__ = ("mismatch", "withheld")

    def __init__(self) -> None:
        self.mismatch: StepMismatch | None = None
        self.withheld: ConfigError | None = None

    @property
    def error(self) -> StepMismatch | ConfigError | None:
        """The error that a new unsafe call raises, if any."""
        return self.mismatch or self.withheld

    def withhold(self, facts: Facts, call: StepLike, error: Exception) -> None:
        """Note that a step could not be matched, decoded or compensated, so that no fallback starts after `error`."""
        if self.withheld is None and call.replay == "unsafe" and may_have_effect(facts, call.name):
            self.withheld = ConfigError(
                f"The call was not started: it may be a fallback for step {call.asked!r}, which may have taken "
                f"effect. Fix this error first: {error}"
            )
            self.withheld.__cause__ = error
