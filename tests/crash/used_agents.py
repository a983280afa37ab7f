"""A script that lets one of these agents answer, and then crashes a run of the same object."""

import sys
from functools import partial

from agentbook import Agent, FunctionAgent, ProviderModel, crashlab

QUESTION = "The capital of Norway?"


def named(model):
    return Agent("atlas", model=ProviderModel(model, fallback=["openai:other"]))


def as_object(name):
    from pydantic_ai.models import infer_model

    return Agent("atlas", model=infer_model(name))


def with_own_client():
    from openai import AsyncOpenAI
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    return Agent("atlas", model=OpenAIChatModel("m", provider=OpenAIProvider(openai_client=AsyncOpenAI())))


def of_pydantic_ai(model):
    import pydantic_ai

    return pydantic_ai.Agent(model, name="atlas")


def openai_loop():
    from openai import OpenAI

    client = OpenAI()
    return FunctionAgent(
        lambda text: client.responses.create(model="m", input=[{"role": "user", "content": text}]).output_text,
        name="atlas",
    )


def anthropic_loop():
    from anthropic import AsyncAnthropic

    client = AsyncAnthropic()

    async def atlas(text):
        reply = await client.messages.create(model="m", max_tokens=9, messages=[{"role": "user", "content": text}])
        return reply.content[0].text

    return FunctionAgent(atlas)


def gemini_loop():
    from google import genai

    client = genai.Client(http_options={"api_version": "v1beta"})

    async def atlas(text):
        reply = await client.aio.models.generate_content(model="m", contents=text)
        return reply.text

    return FunctionAgent(atlas)


AGENTS = {
    "named": partial(named, "openai:m"),
    "openai loop": openai_loop,
    "own client": with_own_client,
    "anthropic object": partial(as_object, "anthropic:m"),
    "pydantic-ai google": partial(of_pydantic_ai, "google:m"),
    "anthropic loop": anthropic_loop,
    "gemini loop": gemini_loop,
}


if __name__ == "__main__":
    agent = AGENTS[sys.argv[1]]()
    book = crashlab.empty_book()
    print(book.start(agent, QUESTION).wait())
    book.unregister(agent)
    with crashlab.holder(agent, start="crashed", input=QUESTION, fault="after_commit") as child:
        if child.process.wait() != -9:
            sys.exit(child.fatal_error)
    print(book.start(agent, QUESTION, run_id="crashed").wait())
