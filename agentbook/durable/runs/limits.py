"""Limits on a run's turns and duration, and the parsing of all limits that `Run.resume` can raise.

They are stored in the run's snapshot, so a run keeps the values that it started with until the user raises them.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

from agentbook.base.clock import LONGEST_WAIT
from agentbook.base.errors import ConfigError
from agentbook.base.typed_values import MistypedValue, read_limit
from agentbook.durable.runs.budgets import BUDGET_BOUNDS

LONGEST_SECONDS = LONGEST_WAIT.total_seconds()


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopBounds:
    """Limits on a run's turns and duration. None means no limit.

    A run that reaches a limit halts until the user raises the limit (`Run.resume`) or fails the run. This keeps a model
    that never finishes from spending money indefinitely.

    Attributes:
        max_iterations: maximum number of turns per answer. The count resets after an agent's final answer, and when a
            message ends a wait.
        max_duration: maximum seconds from the first dispatch to the end of the run, including waits.
        loop_delay: seconds between turns, unless a turn requests its own wait.

    Raises:
        ConfigError: a value is out of range.
    """

    max_iterations: int | None = None
    max_duration: float | None = None
    loop_delay: float | None = None

    def __post_init__(self) -> None:
        if self.max_iterations is not None and self.max_iterations < 1:
            raise ConfigError(f"max_iterations must be at least 1, not {self.max_iterations}")
        for name in ("max_duration", "loop_delay"):
            value = getattr(self, name)
            if value is not None and not 0 < value <= LONGEST_SECONDS:
                raise ConfigError(f"Invalid {name} {value}: expected a positive number of seconds, at most ten years.")


STEP_BOUNDS = ("max_iterations", "timeout", "max_duration")
COUNTS = ("max_iterations", "max_tokens", "max_model_calls")


def bounds_in(options: Mapping[str, object]) -> dict[str, float]:
    """Extract the limits from options. `math.inf` means no limit. Raises `ConfigError` for an invalid value."""
    bounds: dict[str, float] = {}
    for name in (*STEP_BOUNDS, *BUDGET_BOUNDS):
        value = options.get(name)
        if value is None:
            continue
        try:
            is_count = name in COUNTS
            limit = read_limit(value, name, is_count=is_count) if isinstance(value, str) else float(str(value))
        except MistypedValue as error:
            raise ConfigError(str(error)) from None
        except ValueError:
            raise ConfigError(f"Invalid {name} {value!r:.40}: expected a positive number.") from None
        if not limit > 0:
            raise ConfigError(f"Invalid {name} {value}: expected a positive number, or math.inf for no limit.")
        if name == "max_iterations" and limit % 1 > 0:
            raise ConfigError(f"Invalid max_iterations {value}: expected a whole number.")
        if name in ("timeout", "max_duration") and LONGEST_SECONDS < limit < math.inf:
            raise ConfigError(
                f"Invalid {name} {value}: expected a number of seconds, at most ten years, or math.inf for no limit."
            )
        bounds[name] = limit
    return bounds
