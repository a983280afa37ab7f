"""What bounds a step: how a failed attempt is tried again, how long its loop may go on, what it may spend.

They are part of the run's snapshot: they hold for a run as they were when it was started, until a person raises them.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Literal, get_args

from agentbook.clock import LONGEST_WAIT
from agentbook.errors import ConfigError
from agentbook.journal.records import Overrun
from agentbook.usage import Spent

Backoff = Literal["fixed", "linear", "exponential"]

LONGEST_SECONDS = LONGEST_WAIT.total_seconds()


@dataclass(frozen=True, slots=True, kw_only=True)
class RetryPolicy:
    """How often a failed attempt of a turn is tried again, and after which pause.

    A new attempt means "do it again": models and safe tools run afresh, an unsafe call that an earlier
    attempt has started is never started again. A permanent failure is not tried again; one that names its
    own pause (``retry_after``) is given it. The last attempt fails the run; without a policy an error that nobody has
    declared to be a `Failure` halts it. So does a last attempt that ends by its time-out or the restart limit.

    Attributes:
        max_attempts: attempts of one turn, the first included.
        backoff: how the pause grows from attempt to attempt: ``fixed``, ``linear`` or ``exponential`` (doubling).
        delay: seconds before the second attempt.
        max_delay: seconds that no pause exceeds; not even one that a failure asks for.
        jitter: share of the pause, 0 to 1, by which it is shortened at random, so that many runs that failed
            together do not come back together.

    Raises:
        ConfigError: a value is out of range, or there is no such back-off.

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
            raise ConfigError(f"backoff is one of {', '.join(get_args(Backoff))}, not {self.backoff!r}")
        if self.max_attempts < 1:
            raise ConfigError(f"max_attempts must be at least 1, not {self.max_attempts}")
        for name in ("delay", "max_delay"):
            if not 0 <= getattr(self, name) <= LONGEST_SECONDS:
                raise ConfigError(f"{name} is a number of seconds, at most ten years, not {getattr(self, name)}")
        if not 0 <= self.jitter <= 1:
            raise ConfigError(f"jitter is from 0 to 1, not {self.jitter}")

    def pause(self, failed: int, seed: str, retry_after: float | None = None) -> float:
        """Seconds between an attempt that failed and the next one.

        Args:
            failed: the number of the attempt that failed, from 1.
            seed: decides the jitter: the same for the same failure, so that whoever repeats a decision
                comes to the same one.
            retry_after: what the failure asked for, in seconds; it wins over the back-off.
        """
        if retry_after is not None:
            return min(retry_after, self.max_delay)
        match self.backoff:
            case "fixed":
                pause = self.delay
            case "linear":
                pause = self.delay * failed
            case "exponential":
                # The exponent is bounded: a float overflows at 1,024, long after any cap.
                pause = self.delay * 2.0 ** min(failed - 1, 64)
        pause = min(pause, self.max_delay)
        return pause * (1 - self.jitter * _share(seed)) if self.jitter else pause


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopBounds:
    """How long a step may go from turn to turn. None is no bound.

    A run that turns too often, or lasts too long, halts until a person raises the bound (`Run.resume`) or gives it up:
    a model that never comes to an end would else spend money for ever.

    Attributes:
        max_iterations: turns towards one answer; the run halts where one more would begin. They are counted anew after
            an agent's final answer, and when a message ends a wait.
        max_duration: seconds from its first dispatch to its end, waits included.
        loop_delay: seconds between two turns; not where a turn asks for a wait of its own.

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
                raise ConfigError(f"{name} is a positive number of seconds, at most ten years, not {value}")


@dataclass(frozen=True, slots=True, kw_only=True)
class Budget:
    """What a run may spend on its models, sub-agents included. None is no bound.

    It is looked at before each request, and counted from the journal: over restarts and retries, and by whoever holds
    the run. A run that has used it up halts, and goes on where it is once somebody raises it (`Run.resume`). Requests
    that are under way at the same time may together go beyond it.

    Attributes:
        max_tokens: tokens sent and received, as the providers count them.
        max_cost: money, as the models report it: US dollars where agentbook knows the price.
        max_model_calls: answers of models.

    Raises:
        ConfigError: a bound is not positive, or there is none.

    Example:
        >>> Budget(max_cost=0.5, max_model_calls=40)
        Budget(max_tokens=None, max_cost=0.5, max_model_calls=40)
    """

    max_tokens: float | None = None
    max_cost: float | None = None
    max_model_calls: float | None = None

    def __post_init__(self) -> None:
        bounds = {name: getattr(self, name) for name in BUDGET_BOUNDS}
        if all(value is None for value in bounds.values()):
            raise ConfigError(f"a Budget has at least one of {', '.join(BUDGET_BOUNDS)}")
        for name, value in bounds.items():
            if value is not None and not value > 0:
                raise ConfigError(f"{name} is a positive number, not {value}; math.inf is no bound")

    def over(self, other: Budget | None) -> Budget:
        """This budget, with the bounds of another one where it has none."""
        return self if other is None else self._with(other, lambda mine, its: its if mine is None else mine)

    def raised(self, other: Budget | None) -> Budget:
        """This budget, with the bounds of another one where those are higher."""
        return self if other is None else self._with(other, lambda mine, its: max(mine or 0, its or 0) or None)

    def exceeded(self, run: str, spent: Spent) -> tuple[Overrun, str] | None:
        """The first bound that one more request would exceed, and what to tell a person of it.

        Args:
            run: whose budget it is.
            spent: what it has spent so far.
        """
        calls, limit = spent.model_calls, self.max_model_calls
        if limit is not None and calls >= limit:
            told = f"max_model_calls of run {run} is {_figure(limit)}, and it has made {calls:,} model calls"
            return Overrun(run=run, bound="max_model_calls", limit=limit, reached=calls), told
        for bound, limit, reached, untold in (
            ("max_tokens", self.max_tokens, spent.tokens, spent.tokens_untold),
            ("max_cost", self.max_cost, spent.cost, spent.cost_untold),
        ):
            if limit is None or limit == math.inf:
                continue
            if reached >= limit:
                told = f"{bound} of run {run} is {_figure(limit)}, and it has spent {_figure(reached)}"
                return Overrun(run=run, bound=bound, limit=limit, reached=reached), told
            if untold:
                told = (
                    f"{bound} of run {run} is {_figure(limit)}, and nobody knows what it has spent: its models did not "
                    f"say for {untold} of {calls} answers. No higher {bound} helps, only inf"
                )
                return Overrun(run=run, bound=bound, limit=limit), told
        return None

    def _with(self, other: Budget, choose: Callable[[float | None, float | None], float | None]) -> Budget:
        return Budget(**{name: choose(getattr(self, name), getattr(other, name)) for name in BUDGET_BOUNDS})


BUDGET_BOUNDS = ("max_tokens", "max_cost", "max_model_calls")
STEP_BOUNDS = ("max_iterations", "timeout", "max_duration")


def bounds_in(given: Mapping[str, object]) -> dict[str, float]:
    """Return the bounds that a person has named, among other options; `math.inf` stands for none.

    Raises:
        ConfigError: one is no positive number, or not one that its bound can have.
    """
    bounds: dict[str, float] = {}
    for name in (*STEP_BOUNDS, *BUDGET_BOUNDS):
        if (value := given.get(name)) is None:
            continue
        try:
            limit = bounds[name] = float(str(value))
        except ValueError:
            raise ConfigError(f"{name} is a positive number, not {value!r:.40}") from None
        if not limit > 0:
            raise ConfigError(f"{name} is a positive number, not {value}; math.inf is no bound")
        if name == "max_iterations" and limit % 1 > 0:
            raise ConfigError(f"max_iterations is a whole number, not {value}")
        if name in ("timeout", "max_duration") and LONGEST_SECONDS < limit < math.inf:
            raise ConfigError(f"{name} is a number of seconds, at most ten years, not {value}; math.inf is no bound")
    return bounds


def _figure(amount: float) -> str:
    return f"{amount:,.0f}" if float(amount).is_integer() else f"{amount:,.4f}"


def _share(seed: str) -> float:
    return int.from_bytes(hashlib.sha256(seed.encode()).digest()[:6]) / 2**48
