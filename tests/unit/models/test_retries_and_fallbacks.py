"""The order and timing of retries and fallbacks."""

import pytest

from agentbook import ProviderModel, RetryPolicy, ScriptedModel
from agentbook.durable.journal.records import ErrorInfo, FailedRequest
from agentbook.models.retries_and_fallbacks import exhausted_error, following

POLICY = RetryPolicy(max_attempts=3, delay=1, max_delay=10)
MODEL = ProviderModel("openai:a", fallback=["anthropic:b"], retry=POLICY)


def in_vain(retriable=True, retry_after=None):
    error = ErrorInfo(type="ModelError", message="openai:a gave no answer")
    return FailedRequest(position=0, model="m", error=error, retriable=retriable, retry_after=retry_after, ms=1)


@pytest.mark.parametrize(
    ("failed", "name", "pause"),
    [
        ([], "openai:a", 0),
        ([in_vain()], "openai:a", 1),
        ([in_vain(), in_vain()], "openai:a", 2),
        ([in_vain(retry_after=7)], "openai:a", 7),
        ([in_vain(retry_after=11)], "anthropic:b", 0),  # exceeds max_delay, so the fallback is used
        ([in_vain(retriable=False)], "anthropic:b", 0),
        ([in_vain()] * 3, "anthropic:b", 0),
        ([in_vain()] * 4, "anthropic:b", 1),
    ],
)
def test_model_is_retried_before_its_fallback(failed, name, pause):
    due = following(MODEL, failed, "seed")
    assert (due.model.name, due.pause) == (name, pause)


def test_exhausted_retries_report_the_last_failure():
    assert following(MODEL, [in_vain()] * 6, "seed") is None
    error = exhausted_error([in_vain()] * 5 + [in_vain(retry_after=600)])
    assert "the last of 6 requests" in str(error)
    assert (error.retriable, error.retry_after) == (True, 600)


def test_model_without_a_policy_gets_one_attempt():
    assert following(ScriptedModel(["x"]), [in_vain()], "seed") is None
