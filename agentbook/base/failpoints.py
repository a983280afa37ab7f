"""Failpoints: named points at which a crash leaves a distinct durable state.

`failpoint("after_intent", …)` calls a hook if one is set. `substituted` has a second hook, through which
`crashlab.explore` counts and replaces the functions that have effects. Only `agentbook.crashlab` sets the hooks.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class Reached:
    """The failpoint that execution has reached.

    Attributes:
        iteration: The current iteration, counted from 0, or -1 if there is none.
        subject: The tool, model, step, timer or record kind involved, or an empty string.
    """

    name: str
    iteration: int
    subject: str


Hook = Callable[[Reached], None]

TURN_FAILPOINTS: dict[str, str] = {
    "before_claim": "the task was delivered, nothing is written yet",
    "after_claim": "the claim is stored, no call has run",
    "after_model": "the model answered, its response is stored",
    "after_intent": "the intent is stored, the tool has not started",
    "inside_tool": "the tool's effect has happened, its result is not stored",
    "after_result": "the tool's result is stored",
    "after_spill": "a large value is in the object store, its record is not stored",
    "after_commit": "the commit is stored, its event is not published",
    "after_save": "the run's new state is saved, no other process was told",
    "after_event": "the commit's event is published, the task is not acknowledged",
}
"""The failpoints of an agent's turn, each with a description of the durable state at that point."""

MODEL_FAILPOINTS: dict[str, str] = {
    "inside_model": "the model call completed and was billed, its response is not stored",
}

WAIT_FAILPOINTS: dict[str, str] = {
    "after_pause": "the pause is stored, its event is not published",
    "after_pause_event": "the pause's event is published, the task is not acknowledged",
    "after_timers": "the engine armed the run's timers, its dispatch is not published",
    "after_wake": "a timer fired and the engine has handled it, the timer is not acknowledged",
}

INPUT_FAILPOINTS: dict[str, str] = {
    "after_input_reserved": "an input is reserved, its record is not stored",
    "after_input_placed": "the input's record is stored, the input is not marked as placed",
}

STEP_FAILPOINTS: dict[str, str] = {
    "after_step_attempt": "the step's intent is stored, its function has not started",
    "inside_step": "the function's effect has happened, the step's value is not stored",
    "after_step_value": "the step's value is stored",
    "after_timer": "the sleep's wake-up time is stored, the run is not waiting yet",
    "after_timer_fired": "the timer's firing is stored, the code has not resumed",
}

SAGA_FAILPOINTS: dict[str, str] = {
    "after_saga_failed": "the start of the saga's rollback is stored, no compensation has run",
    "inside_undo": "a compensation's effect has happened, its result is not stored",
    "after_compensated": "the compensation's result is stored",
}

FAILPOINTS: dict[str, str] = {
    **TURN_FAILPOINTS,
    **MODEL_FAILPOINTS,
    **WAIT_FAILPOINTS,
    **INPUT_FAILPOINTS,
    **STEP_FAILPOINTS,
    **SAGA_FAILPOINTS,
    "after_reservation": "the call's effect key is reserved, its intent is not stored",
    "before_sweep": "a purge has found the values that no run owns, and has not deleted them",
    # With `Fault.nth`, a test can crash at each write in turn.
    "after_append": "a record of any kind is stored; the subject is the kind",
}

_hook: Hook | None = None
_substitute: Callable[..., Any] | None = None


def failpoint(name: str, iteration: int = -1, subject: str = "") -> None:
    """Mark a failpoint. Without a hook, this costs one global lookup."""
    if _hook is not None:
        _hook(Reached(name, iteration, subject))


def set_hook(hook: Hook | None) -> None:
    global _hook
    _hook = hook


def substituted[F](function: F, call: object, prefix: str = "", role: str = "") -> F:
    """Return the function to call now for a tool or step: `function` itself, unless a hook replaces it.

    Args:
        call: A `PreparedCall`, a `StepCall` with the `prefix` of its name, or the name of a tool.
        role: ``undo`` or ``reconcile`` if `function` is the call's compensation or reconciler.
    """
    return function if _substitute is None else _substitute(function, call, prefix, role)


def set_substitute(substitute: Callable[..., object]) -> None:
    global _substitute
    _substitute = substitute
