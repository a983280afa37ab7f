"""A retry policy waits as long as a server asks, whichever library has made the request."""

import time
from contextlib import closing
from email.utils import formatdate

import httpx2
import openai
import pydantic_ai
import pytest
from pydantic_ai.models.fallback import FallbackModel
from support.deadlines import NEVER
from support.providers.script import Answer, Refusal
from support.providers.server import ModelServer

from agentbook import FunctionAgent, PydanticAgent, RetryPolicy
from agentbook.base.provider_errors import retry_after_of

pytestmark = pytest.mark.rule("retry-after-honoured")

POLICY = RetryPolicy(delay=0, max_delay=NEVER)
MODEL = "openai-chat:local"


@pytest.fixture(scope="module")
def _provider():
    with closing(ModelServer(keeps_alive=False)) as server:  # nothing closes the clients of a FallbackModel
        yield server


def pydantic_agent(model):
    return PydanticAgent(pydantic_ai.Agent(model, model_settings={"max_retries": 0}), retry=POLICY)


def ask(prompt):
    with openai.OpenAI(max_retries=0) as client:
        reply = client.chat.completions.create(model="local", messages=[{"role": "user", "content": prompt}])
    return reply.choices[0].message.content


def ask_through_library(prompt):
    try:
        return ask(prompt)
    except openai.APIError as error:
        raise RuntimeError("The model has failed.") from error


AGENTS = {
    "Pydantic AI": lambda: pydantic_agent(MODEL),
    "FallbackModel": lambda: pydantic_agent(FallbackModel(MODEL)),
    "a client": lambda: FunctionAgent(ask, retry=POLICY),
    "a wrapped error": lambda: FunctionAgent(ask_through_library, retry=POLICY),
}


@pytest.mark.parametrize("agent", AGENTS)
def test_the_next_attempt_waits_for_the_providers_delay(book, provider, agent):
    provider.say(Refusal(429, retry_after=1), Answer("At nine."))
    assert book.start(AGENTS[agent](), "When do you open?").wait() == "At nine."
    first, second = provider.asked
    assert second.at - first.at >= 1


def refused(delay):
    response = httpx2.Response(429, headers={"Retry-After": delay})
    return httpx2.HTTPStatusError("Too many requests", request=None, response=response)


@pytest.mark.parametrize(("header", "seconds"), [("12", 12), ("-1", None), ("inf", None), ("nan", None), ("x", None)])
def test_only_a_valid_delay_counts(header, seconds):
    assert retry_after_of(refused(header)) == seconds


def test_a_delay_may_be_a_date():
    assert 0 < retry_after_of(refused(formatdate(time.time() + 3600, usegmt=True))) <= 3600
    assert retry_after_of(refused(formatdate(0, usegmt=True))) == 0
