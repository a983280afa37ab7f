"""Chooses the next model request after a failure: a retry, or a fallback model.

`following` depends only on the journaled failures. A process that takes over a run therefore continues the same retry
sequence, and still honors the provider's Retry-After.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from agentbook.base.errors import ModelError
from agentbook.durable.journal.records import FailedRequest
from agentbook.durable.runs.retries import RetryPolicy
from agentbook.models.model import Model


class Next(NamedTuple):
    """The model to call next, and the `pause` in seconds since the last failure."""

    model: Model
    pause: float


def following(model: Model, failed: Sequence[FailedRequest], seed: str) -> Next | None:
    """Return the next attempt after those in `failed` (oldest first), or None if there is none.

    Transient failures are retried according to the model's `retry` policy, and then each model in its `fallback` is
    tried in order. A model without these attributes gets one attempt. `seed` makes the jitter deterministic.
    """
    models = [model, *getattr(model, "fallback", ())]
    index = 0
    attempts = 0
    pause = 0.0
    for failure in failed:
        policy: RetryPolicy | None = getattr(models[index], "retry", None)
        attempts += 1
        if policy is not None and _should_retry(policy, attempts, failure):
            pause = policy.pause(attempts, f"{seed}.{index}.{attempts}", failure.retry_after)
            continue
        index += 1
        attempts = 0
        pause = 0.0
        if index == len(models):
            return None
    return Next(models[index], pause)


def exhausted_error(failed: Sequence[FailedRequest]) -> ModelError:
    last = failed[-1]
    message = last.error.message
    if len(failed) > 1:
        message += f" (the last of {len(failed)} requests)"
    return ModelError(message, retriable=last.retriable, retry_after=last.retry_after, status=last.status)


def _should_retry(policy: RetryPolicy, attempts: int, failure: FailedRequest) -> bool:
    # Retrying sooner than the provider asked would only fail again.
    delay_allowed = failure.retry_after is None or failure.retry_after <= policy.max_delay
    return failure.retriable and attempts < policy.max_attempts and delay_allowed
