"""Retry policies: how often a failed turn is attempted, and with which backoff. `transitions.failed` applies them."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import Literal, get_args

from agentbook.base.errors import ConfigError
from agentbook.durable.runs.limits import LONGEST_SECONDS

Backoff = Literal["fixed", "linear", "exponential"]


@dataclass(frozen=True, slots=True, kw_only=True)
class RetryPolicy:
    """How many times a failed turn is attempted, and the delay between attempts.

    A new attempt calls models and safe tools again. It never repeats an unsafe call that an earlier attempt started. A
    permanent failure, such as a provider's status 400, is not retried. A server's ``Retry-After`` overrides the
    backoff.

    If an agent's last attempt fails, its run halts, as it does without a policy. A workflow or a handler fails instead,
    unless that attempt ended by timeout or restart limit. A `Failure`, or an error in a saga, never halts a run.

    Attributes:
        max_attempts: attempts per turn, including the first.
        backoff: how the delay grows: ``fixed``, ``linear`` or ``exponential`` (doubling).
        delay: seconds before the second attempt.
        max_delay: upper limit on the delay in seconds. It also caps ``Retry-After``.
        jitter: the largest fraction (0 to 1) by which a delay is randomly shortened, so that runs that failed together
            do not retry together.

    Raises:
        ConfigError: a value is out of range, or `backoff` is invalid.

    Example:
        >>> RetryPolicy(max_attempts=4, delay=0.5).pause(2, "")
        1.0
    """

    max_attempts: int = 3
    backoff: Backoff = "exponential"
    delay: float = 1.0
    max_delay: float = 60.0
    jitter: float = 0.0

    def __post_init__(self) -> None:
        if self.backoff not in get_args(Backoff):
            raise ConfigError(f"Invalid backoff {self.backoff!r}: expected one of {', '.join(get_args(Backoff))}.")
        if self.max_attempts < 1:
            raise ConfigError(f"max_attempts must be at least 1, not {self.max_attempts}")
        for name in ("delay", "max_delay"):
            if not 0 <= getattr(self, name) <= LONGEST_SECONDS:
                raise ConfigError(
                    f"Invalid {name} {getattr(self, name)}: expected a number of seconds, at most ten years."
                )
        if not 0 <= self.jitter <= 1:
            raise ConfigError(f"jitter must be between 0 and 1, not {self.jitter}")

    def pause(self, failed: int, seed: str, retry_after: float | None = None) -> float:
        """Return the delay in seconds between a failed attempt and the next one.

        Args:
            failed: the number of the failed attempt, from 1.
            seed: makes the jitter deterministic, so that every engine computes the same delay for the same failure.
            retry_after: the delay in seconds that the failure requested. It overrides the backoff.
        """
        if retry_after is not None:
            return min(retry_after, self.max_delay)
        match self.backoff:
            case "fixed":
                pause = self.delay
            case "linear":
                pause = self.delay * failed
            case "exponential":
                # Cap the exponent: a float overflows at 2**1024, far above any `max_delay`.
                pause = self.delay * 2.0 ** min(failed - 1, 64)
        pause = min(pause, self.max_delay)
        if self.jitter:
            pause *= 1 - self.jitter * _fraction(seed)
        return pause


def _fraction(seed: str) -> float:
    return int.from_bytes(hashlib.sha256(seed.encode()).digest()[:6]) / 2**48
