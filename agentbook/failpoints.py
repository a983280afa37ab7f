"""Named places where a crash leaves different durable state.

`failpoint("after_intent", …)` calls a hook if one is set. Only `agentbook.crashlab` sets
one, for tests, teaching and ``agentbook demo``; unset, a failpoint is one global read.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Reached:
    """A failpoint that was reached.

    Attributes:
        iteration: the turn it was reached in; -1 where there is none.
        subject: the tool, model, step, timer or kind of record concerned; empty where there is none.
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
    "after_event": "the commit's event is published, the task is not acknowledged",
    "after_save": "the engine saved the run, its dispatch is not published",
}
"""The failpoints that an agent's turn can reach, and what is durable then."""

MODEL_FAILPOINTS: dict[str, str] = {
    "inside_model": "the model answered and is paid for, its response is not stored",
}
"""The failpoint of a request that is sent again."""

WAIT_FAILPOINTS: dict[str, str] = {
    "after_pause": "the pause is stored, its event is not published",
    "after_pause_event": "the pause's event is published, the task is not acknowledged",
    "after_timers": "the engine armed the run's timers, its dispatch is not published",
    "after_wake": "a timer fired and the engine has seen to all it leads to, it is not acknowledged",
}
"""The failpoints of waits."""

INPUT_FAILPOINTS: dict[str, str] = {
    "after_input_claim": "an input is claimed, its record is not stored",
    "after_input_placed": "the input's record is stored, the input is not said to be placed",
}
"""The failpoints of inputs."""

STEP_FAILPOINTS: dict[str, str] = {
    "after_step_attempt": "the marker of a named step is stored, its function has not started",
    "inside_step": "the function's effect has happened, the step's value is not stored",
    "after_step_value": "the step's value is stored",
    "after_timer": "the instant of a sleep is stored, the run does not wait yet",
    "after_timer_fired": "it is stored that a timer has fired, the code has not gone on from it",
}
"""The failpoints of named steps and sleeps."""

ANY_FAILPOINTS: dict[str, str] = {
    "after_append": "a record is stored, whichever it is; the subject is its kind",
}
"""The failpoint after each write of a journal: a test that kills at the first, the second … tries them all."""

SAGA_FAILPOINTS: dict[str, str] = {
    "after_saga_failed": "it is stored that a saga is rolled back, nothing is undone",
    "inside_undo": "an undo's effect has happened, it is not stored that it has",
    "after_compensated": "it is stored that a call is undone",
}
"""The failpoints of rollbacks."""

FAILPOINTS: dict[str, str] = (
    TURN_FAILPOINTS
    | MODEL_FAILPOINTS
    | WAIT_FAILPOINTS
    | INPUT_FAILPOINTS
    | STEP_FAILPOINTS
    | SAGA_FAILPOINTS
    | ANY_FAILPOINTS
)
"""Every failpoint's name, and what is durable when it is reached."""

_hook: Hook | None = None


def failpoint(name: str, iteration: int = -1, subject: str = "") -> None:
    """Reach a failpoint. Costs one global read unless a hook is set."""
    if _hook is not None:
        _hook(Reached(name, iteration, subject))


def set_hook(hook: Hook | None) -> None:
    global _hook
    _hook = hook
