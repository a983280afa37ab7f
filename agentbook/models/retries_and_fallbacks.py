"""Retries and fallbacks: if a provider is down, its model is asked again, and then another model is asked.

A model's `retry` says how often it is asked again, and after which pauses. Its `fallback` holds the models that are
asked after it. `following` decides from the failures that the journal holds, and from nothing else. So a process that
takes a run over goes on where the last one was, and waits as long as the provider asked for.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from agentbook.errors import ModelError
from agentbook.journal.records import FailedRequest
from agentbook.models.model import Model
from agentbook.runs.limits_and_retries import RetryPolicy


class Next(NamedTuple):
    """The next request.

    Attributes:
        pause: seconds after the last failure.
    """

    model: Model
    pause: float


def following(model: Model, failed: Sequence[FailedRequest], seed: str) -> Next | None:
    """The next request for a response, or None if there is none left to make.

    A model is asked again as its `retry` says, if the failure may pass, and then the next one of its `fallback`.
    A model without these is asked once.

    Args:
        failed: the requests in vain for this response, the oldest first.
        seed: decides the jitter of the pauses.
    """
    models = [model, *getattr(model, "fallback", ())]
    at, times, pause = 0, 0, 0.0
    for each in failed:
        policy: RetryPolicy | None = getattr(models[at], "retry", None)
        times += 1
        if policy is not None and _asks_again(policy, times, each):
            pause = policy.pause(times, f"{seed}.{at}.{times}", each.retry_after)
            continue
        at, times, pause = at + 1, 0, 0.0
        if at == len(models):
            return None
    return Next(models[at], pause)


def given_up(failed: Sequence[FailedRequest]) -> ModelError:
    """What the call raises when no request is left to make: the last failure, and how many there were."""
    last = failed[-1]
    several = f" (the last of {len(failed)} requests)" if len(failed) > 1 else ""
    return ModelError(last.error.message + several, retriable=last.retriable, retry_after=last.retry_after)


def _asks_again(policy: RetryPolicy, times: int, failure: FailedRequest) -> bool:
    # A provider that wants a longer pause would refuse a request after a shorter one too.
    bearable = failure.retry_after is None or failure.retry_after <= policy.max_delay
    return failure.retriable and times < policy.max_attempts and bearable
