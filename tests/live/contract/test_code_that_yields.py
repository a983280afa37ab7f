"""Calling a function that yields executes none of it, so such a call never counts as happened or compensated."""

from contextlib import contextmanager
from functools import partial, wraps

import pydantic_ai
import pytest
from support.deadlines import DEADLINE

from agentbook import (
    Agent,
    ConfigError,
    Durable,
    ResumeHalt,
    RunHalted,
    ScriptedModel,
    Task,
    ToolCall,
    ToolError,
    handler,
    journaled,
    journaled_tools,
    tool,
    workflow,
)

pytestmark = [
    pytest.mark.anyio,
    pytest.mark.rule("yielding-code-has-not-happened"),
    pytest.mark.filterwarnings("ignore:Tool send was called before any model request"),
]


def send():
    yield "sent"


async def async_send():
    yield "sent"


class Sender:
    def __call__(self):
        yield "sent"


def decorated(function, effects):
    @wraps(function)
    def wrapper():
        effects.append("wrapper")
        return function()

    return wrapper


YIELDING = {
    "function": send,
    "async": async_send,
    "partial": partial(send),
    "object": Sender(),
    "method": Sender().__call__,
    "partial of an object": partial(Sender()),
}

RETURNING = {
    "generator": lambda: send(),
    "async generator": lambda: async_send(),
    "context manager": contextmanager(send),
    "map": lambda: map(print, ["sent"]),
    "list": lambda: [send()],
}


@pytest.mark.parametrize("function", YIELDING.values(), ids=YIELDING)
async def test_a_step_that_yields_is_refused_before_it_is_recorded(book, function):
    started = []
    async with book.run("newsletter") as run, run.saga() as saga:
        calls = [
            lambda: run.step("send", function),
            lambda: run.step("send", function, replay="safe"),
            lambda: run.parallel(Task("first", started.append, 1), Task("send", function)),
            lambda: saga.do("send", function),
            lambda: saga.do("book", started.append, 1, undo=function),
            lambda: run.step("book", started.append, 1, reconcile=function),
        ]
        for call in calls:
            with pytest.raises(ConfigError, match="yields, so calling it executes none of its code"):
                await call()
        assert (started, list(book.get("newsletter").calls())) == ([], [])


async def test_an_event_whose_function_yields_leaves_its_key_free(book):
    with pytest.raises(ConfigError, match="yields"):
        await book.once("event-1", send)
    assert await book.once("event-1", lambda: list(send())) == ["sent"]


@pytest.mark.parametrize("function", YIELDING.values(), ids=YIELDING)
def test_a_tool_that_yields_is_refused_when_it_is_declared(function):
    with pytest.raises(ConfigError, match="is a generator"):
        tool(replay="unsafe", name="send")(function)
    for option in ("compensate", "reconcile", "approve"):
        with pytest.raises(ConfigError, match=f"its {option}= yields"):
            tool(replay="unsafe", name="send", **{option: function})(lambda: None)


@pytest.mark.parametrize("function", [send, async_send])
async def test_another_librarys_tool_that_yields_is_refused(book, function):
    with pytest.raises(ConfigError, match="yields"):
        journaled_tools([function])
    with pytest.raises(ConfigError, match="yields"):
        await pydantic_ai.Agent("test", tools=[function]).run("Send.", capabilities=[Durable("newsletter")])


async def test_a_decorator_may_consume_the_generator(book):
    @wraps(send)
    def listed():
        return list(send())

    async with book.run("newsletter") as run:
        assert await run.step("send", listed) == ["sent"]
        assert await run.step("tool", tool(replay="unsafe")(listed)) == ["sent"]
    assert journaled_tools([listed])[0]() == ["sent"]


def in_step(function):
    @workflow()
    async def newsletter(run, _):
        await run.step("send", function, failed_on=Exception)

    return newsletter


def in_agent(function):
    declared = tool(replay="unsafe", name="send", on_unknown="halt")(function)
    return Agent("clerk", model=ScriptedModel([ToolCall("send", {}), "Done."]), tools=[declared])


def in_handler(function):
    @handler("newsletter")
    async def newsletter(ctx):
        journal = await ctx.journal()
        await journal.tool(ToolCall("send", {}), "unsafe", lambda _: function(), on_unknown="halt")
        await ctx.complete(None)

    return newsletter


@pytest.mark.parametrize("route", [in_step, in_agent, in_handler])
@pytest.mark.parametrize("function", RETURNING.values(), ids=RETURNING)
def test_a_call_that_returns_a_generator_is_unknown_and_is_not_started_again(book, route, function):
    effects = []
    run = book.start(route(decorated(function, effects)), "Send.")
    with pytest.raises(RunHalted, match="whose code was not executed") as halt:
        run.wait()
    assert "has happened" not in str(halt.value)
    (item,) = run.pending(DEADLINE)
    assert "did_not_happen" in [answer.name for answer in item.answers]

    run.resume()
    with pytest.raises(RunHalted):
        run.wait()
    assert effects == ["wrapper"]


async def test_a_corrected_step_runs_once_the_user_says_that_it_did_not_happen(book):
    async def newsletter(function):
        async with book.run("newsletter") as run:
            return await run.step("send", function, once="newsletter")

    with pytest.raises(ResumeHalt, match="whose code was not executed"):
        await newsletter(lambda: send())
    book.get("newsletter").resolve("send", did_not_happen=True)
    assert await newsletter(lambda: list(send())) == ["sent"]


async def test_a_wrapped_tool_that_returns_a_generator_is_unknown(book):
    effects = []
    [wrapped] = journaled_tools([decorated(send, effects)])
    for error in (ResumeHalt, ToolError):  # the rerun gets what a model is told of an unknown outcome
        with pytest.raises(error, match="whose code was not executed"):
            async with journaled("newsletter"):
                wrapped()
    assert effects == ["wrapper"]


def in_saga(book, undo):
    @workflow()
    async def trip(run, _):
        async with run.saga() as saga:
            await saga.do("book", lambda: "booked", undo=undo)
            raise ValueError("no hotel")

    return book.start(trip)


def in_saga_run(book, undo):
    @tool(replay="unsafe", compensate=undo)
    def flight() -> str:
        return "booked"

    @tool(replay="unsafe")
    def hotel() -> str:
        raise ValueError("no hotel")

    model = ScriptedModel([ToolCall("flight", {}), ToolCall("hotel", {}), "Done."])
    return book.start(Agent("clerk", model=model, tools=[flight, hotel]), "Book.", saga=True)


@pytest.mark.parametrize("start", [in_saga, in_saga_run])
@pytest.mark.parametrize("function", RETURNING.values(), ids=RETURNING)
def test_a_compensation_that_returns_a_generator_halts_the_rollback(book, start, function):
    with pytest.raises(RunHalted, match=r"compensating .* whose code was not executed"):
        start(book, decorated(function, [])).wait()


def test_a_compensation_may_return_another_iterator(book):
    with pytest.raises(Exception, match="no hotel") as aborted:
        in_saga(book, lambda: iter(["like a database's cursor"])).wait()
    assert not isinstance(aborted.value, RunHalted)
