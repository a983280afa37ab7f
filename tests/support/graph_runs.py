"""Runs whose graphs have each kind of structure."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from agentbook import Agent, SagaAborted, ScriptedModel, Task, ToolCall, sub_agent, tool, workflow
from agentbook.views.graph.run_graph import forms_of
from agentbook.views.timeline.run_timeline import build
from support.views_stories import Story

VERBS = ["search", "summarize", "validate", "download", "reconcile"]
NOUNS = ["orders", "invoices", "customers", "shipments", "returns", "vendors", "stock", "prices", "taxes", "contracts"]
NAMES = [f"{verb}_{noun}" for noun in NOUNS for verb in VERBS]


def ended(book, declared, title):
    run = book.start(declared, title)
    with suppress(SagaAborted):
        run.wait()
    return run


def tool_named(name):
    @tool(name=name, read_only=True)
    async def look() -> str:
        return "nothing"

    return look


def agent_calling(name, *turns):
    """An agent that calls the named tools in each turn, and then answers."""
    script = [[ToolCall(each, {}) for each in turn] for turn in turns]
    tools = [tool_named(each) for each in sorted({each for turn in turns for each in turn})]
    return Agent(name, model=ScriptedModel([*script, "Done."]), tools=tools, max_iterations=200)


def turns(book, count):
    calls = [NAMES[turn * turn % 7 :][: 1 + turn % 3] for turn in range(count - 1)]
    return ended(book, agent_calling("analyst", *calls), "Find my order")


def fan_of_tools(book):
    return ended(book, agent_calling("auditor", NAMES), "Check everything")


def fan_of_steps(book):
    all_started = asyncio.Barrier(50)

    async def fetch(page):
        await all_started.wait()
        return 1 / (page - 7)

    @workflow()
    async def crawl(run, _):
        await run.step("list", str, replay="safe")
        tasks = [Task(f"fetch-{page}", fetch, page, replay="safe") for page in range(50)]
        await run.parallel(*tasks, return_exceptions=True)
        await run.step("report", str, replay="safe")

    return ended(book, crawl, "Crawl")


def pipelines(book):
    """Eight tasks that each book and pay a room in a saga. One of the sagas is rolled back."""
    all_started = asyncio.Barrier(8)

    async def meet():
        await all_started.wait()

    def pay(guest):
        if guest == 3:
            raise ValueError("declined")

    @workflow()
    async def conference(run, _):
        async def host(guest):
            with suppress(SagaAborted):
                async with run.saga(f"stay-{guest}") as saga:
                    await saga.do(f"room-{guest}", meet, undo=lambda: None)
                    await saga.do(f"pay-{guest}", pay, guest, failed_on=ValueError)

        await asyncio.gather(*map(host, range(8)))

    return ended(book, conference, "Host the guests")


def rollback(book):
    def reserve(what):
        if what == "car":
            raise ValueError("sold out")

    @workflow()
    async def trip(run, _):
        async with run.saga() as saga:
            await saga.do("deposit", str)
            for what in ("flight", "hotel", "car"):
                await saga.do(what, reserve, what, undo=lambda: None, failed_on=ValueError)

    return ended(book, trip, "Book a trip")


def delegating(name, *agents):
    tools = [sub_agent(f"ask_{agent.name}", "Delegate a question.", agent) for agent in agents]
    calls = [ToolCall(each.name, {"input": "Go."}) for each in tools]
    return Agent(name, model=ScriptedModel([calls, "Done."]), tools=tools)


def nested_sub_agents(book):
    researcher = delegating("researcher", agent_calling("clerk", NAMES[:2]))
    return ended(book, delegating("editor", researcher, agent_calling("checker", NAMES[:3])), "Write a report")


def forms(story):
    return forms_of(build(story.records))


def steered_and_recovered():
    story = Story()
    story.claim("kernel 1", "aaaa")
    story.model(0)
    for intent in [story.intent(1, "find_order"), story.intent(2, "read_policy")]:
        story.result(intent)
    story.commit()
    story.turn(1).claim("kernel 1", "bbbb")
    story.placed(0, "steer", "only half")
    story.model(0)
    refund = story.intent(1, "refund", "unsafe", {"order": 42, "dollars": 30})
    receipt = story.intent(2, "write_receipt")
    story.result(refund)
    story.claim("kernel 2", "cccc")
    story.result(receipt)
    story.commit()
    story.turn(2).claim("kernel 2", "dddd")
    story.model(0)
    story.commit("complete")
    return story


def calling(names):
    """A journal with one turn for each name, which may be one that no tool could have."""
    story = Story()
    for turn, name in enumerate(names):
        story.turn(turn).claim("kernel 1", f"{turn:04x}")
        story.tool(1, name)
        story.commit()
    return story
