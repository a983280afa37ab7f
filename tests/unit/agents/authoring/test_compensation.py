"""`@tool(compensate=…)`: the parameters that a compensation may declare, and the values it receives."""

import pickle

import pytest

from agentbook import Agent, ScriptedModel, ToolCall, tool
from agentbook.base.errors import ConfigError
from agentbook.durable.calls.tool_call_types import Binding

pytestmark = pytest.mark.anyio


def declared(undo, **options):
    @tool(replay="unsafe", compensate=undo, **options)
    def book(seat: str, price: int = 5) -> tuple[str, int]:
        """Book a seat."""
        return seat, price

    return book


def a_call(key="r.agent.0.1.undo"):
    return ToolCall("book", {}, binding=Binding("r", 0, 1, key, 7, None))


async def undone(undo, given, result):
    await declared(undo).undo(given, result, a_call())


async def test_a_compensation_receives_the_arguments_and_the_typed_result():
    seen = []

    def undo(seat, price, result, call):
        seen.append((seat, price, result, call.key, call.position))

    await undone(undo, {"seat": "7a"}, ["7a", 5])
    assert seen == [("7a", 5, ("7a", 5), "r.agent.0.1.undo", 1)]


async def test_an_undo_takes_only_what_it_names_and_may_be_async_or_take_nothing():
    seen = []

    async def by_price(*, price):
        seen.append(price)

    await undone(by_price, {"seat": "7a", "price": "9"}, None)
    await undone(lambda: seen.append("nothing"), {"seat": "7a"}, None)
    await undone(lambda result, scale=2: seen.append(result[1] * scale), {"seat": "7a"}, ["7a", 5])
    assert seen == [9, "nothing", 10]


async def test_a_compensation_has_the_tools_timeout():
    import asyncio

    async def hangs():
        await asyncio.Event().wait()

    with pytest.raises(TimeoutError):
        await declared(hangs, timeout=0.01).undo({"seat": "7a"}, None, a_call())


@pytest.mark.parametrize(
    ("undo", "says"),
    [
        ("cancel", "must be a function"),
        (lambda seat, refund: None, "also takes refund"),
        (lambda *seats: None, "also takes seats"),
        (lambda **more: None, "also takes more"),
        (lambda seat, /: None, "also takes seat"),
    ],
)
def test_a_compensation_with_unknown_parameters_is_rejected_at_declaration(undo, says):
    with pytest.raises(ConfigError, match=says):
        declared(undo)


def test_a_tool_argument_named_result_conflicts_with_the_compensations():
    with pytest.raises(ConfigError, match="Rename the argument"):

        @tool(replay="unsafe", compensate=lambda result: None)
        def book(result: str) -> None:
            """Book."""


def cancel(seat):
    """Cancel a seat."""


def cancel_otherwise(seat):
    """Cancel a seat, in another way."""


def named(seat: str) -> None:
    """Book a seat."""


def test_a_tool_with_an_undo_travels_to_another_process():
    # As a decorated one does: by its function and its declaration.
    sent = pickle.loads(pickle.dumps(tool(replay="unsafe", compensate=cancel, name="book")(named)))
    assert sent.compensation.undo is cancel


def test_the_undo_is_part_of_an_agents_code():
    def code(**options):
        return Agent("clerk", model=ScriptedModel(["x"]), tools=[tool(replay="unsafe", **options)(named)]).code

    assert len({code(), code(compensate=cancel), code(compensate=cancel_otherwise)}) == 3


def test_unsafe_and_compensated_tools_are_transactional():
    assert tool(replay="unsafe")(named).transactional
    assert tool(replay="safe", compensate=cancel)(named).transactional
    assert not tool(replay="safe")(named).transactional
