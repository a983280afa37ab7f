"""Sagas with sub-agents: one order of compensation for the whole tree (internals/calls.md, Sagas)."""

import asyncio
import threading
from datetime import timedelta

import pytest
from support.deadlines import DEADLINE, NEVER

from agentbook import Agent, ModelReply, RetryPolicy, ScriptedModel, ToolCall, sub_agent, tool
from agentbook.base.errors import OutcomeUnknown, RunCancelledError, RunHalted, SagaAborted


class Trip:
    """Tools that book and cancel, with a log of their effects."""

    def __init__(self):
        self.did, self.undid, self.broken, self.lost = [], [], set(), set()
        self.unwilling = set()

        async def cancel(what, result, call):
            if what in self.unwilling:
                raise RuntimeError(f"cannot cancel {what} now")
            self.undid.append((what, result, call.subject))

        @tool(replay="unsafe", compensate=cancel)
        async def book(what: str) -> str:
            self.did.append(what)
            if what in self.lost:
                raise OutcomeUnknown("no answer")
            if what in self.broken:
                raise ValueError(f"no {what}")
            return f"{what} booked"

        self.book = book

    def agent(self, name, *turns, tools=(), **more):
        return Agent(name, model=ScriptedModel([*turns, f"{name} done"]), tools=[self.book, *tools], **more)


def wants(*what):
    return [ToolCall("book", {"what": each}) for each in what]


def hand(name):
    return ToolCall(name, {"input": "go"})


def tree(trip):
    """A clerk below a desk below the boss: car, [desk: hotel, [clerk: flight, seat], bike], dinner."""
    clerk = trip.agent("clerk", wants("flight"), wants("seat"))
    desk = trip.agent("desk", wants("hotel"), [hand("clerk")], wants("bike"), tools=[sub_agent("clerk", "-", clerk)])
    return trip.agent("boss", wants("car"), [hand("desk")], wants("dinner"), tools=[sub_agent("desk", "-", desk)])


def undone(trip):
    return [what for what, _, _ in trip.undid]


ORDER = ["bike", "seat", "flight", "hotel", "car"]


def test_a_failure_at_the_root_compensates_completed_sub_agents_in_reverse_order(book, trip):
    trip.broken = {"dinner"}
    run = book.start(tree(trip), "go", run_id="r", saga=True)
    with pytest.raises(SagaAborted) as aborted:
        run.wait()
    assert undone(trip) == ORDER
    assert len(trip.did) == 6
    keys = [f"{call.removesuffix('.undo')}" for _, _, call in trip.undid]
    assert [run.calls().find(name.removesuffix(" book")).key for name in aborted.value.compensated] == keys
    assert aborted.value.compensated[:2] == ("2.1/3.1 book", "2.1/2.1/2.1 book")
    assert all(result == f"{what} booked" for what, result, _ in trip.undid)
    children = ["r~agent~1~1", "r~agent~1~1~agent~1~1"]
    assert [book.get(each).status for each in children] == ["aborted"] * 2
    assert run.status == "aborted"
    assert run.check()


def test_a_failure_deep_in_the_tree_rolls_back_its_own_run_before_its_ancestors(book, trip):
    trip.broken = {"seat"}
    run = book.start(tree(trip), "go", run_id="r", saga=True)
    with pytest.raises(SagaAborted, match="no seat"):
        run.wait()
    assert undone(trip) == ["flight", "hotel", "car"]
    assert run.check()


def test_a_tree_that_completes_compensates_nothing(book, trip):
    run = book.start(tree(trip), "go", run_id="r", saga=True)
    assert run.wait() == "boss done"
    assert trip.undid == []


def test_cancelling_the_root_rolls_back_the_whole_tree(book, trip):
    inside = threading.Event()

    @tool(replay="safe")
    async def linger() -> str:
        inside.set()
        await asyncio.sleep(NEVER)
        return "never"

    clerk = trip.agent("clerk", wants("flight"), [ToolCall("linger")], tools=[linger])
    boss = trip.agent("boss", wants("car"), [hand("clerk")], tools=[sub_agent("clerk", "-", clerk)])
    run = book.start(boss, "go", run_id="r", saga=True)
    assert inside.wait(DEADLINE)
    run.cancel("enough")
    with pytest.raises(RunCancelledError):
        run.wait()
    assert undone(trip) == ["flight", "car"]
    assert run.check()


def test_an_unknown_outcome_in_a_child_blocks_the_rollback_until_it_is_resolved(book, trip):
    trip.lost = {"seat"}
    run = book.start(tree(trip), "go", run_id="r", saga=True)
    with pytest.raises(RunHalted) as halted:
        run.wait()
    deep = "r~agent~1~1~agent~1~1"
    assert halted.value.halt.subject == f"{deep}.agent.1.1"
    assert trip.undid == []
    run.cancel()
    with pytest.raises(RunHalted) as again:
        run.wait()
    assert again.value.halt.subject == f"{deep}.agent.1.1"
    assert trip.undid == []
    run.resolve(f"{deep}.agent.1.1", value="seat booked, says the airline")
    with pytest.raises(RunCancelledError):
        run.wait()
    assert undone(trip) == ["seat", "flight", "hotel", "car"]
    assert trip.undid[0][1] == "seat booked, says the airline"
    assert trip.did == ["car", "hotel", "flight", "seat"]
    assert run.check()


def test_a_failing_compensation_in_a_child_halts_the_root_and_resumes_there(book, trip):
    trip.broken, trip.unwilling = {"dinner"}, {"flight"}
    run = book.start(tree(trip), "go", run_id="r", saga=True)
    with pytest.raises(RunHalted, match="cannot cancel flight now"):
        run.wait()
    assert undone(trip) == ["bike", "seat"]
    trip.unwilling = set()
    run.resume()
    with pytest.raises(SagaAborted):
        run.wait()
    assert undone(trip) == ORDER
    assert run.check()


@pytest.mark.parametrize("unwilling", [False, True])
def test_a_sub_agent_that_a_later_attempt_does_not_call_again_is_rolled_back_before_the_commit(
    new_book, clock, trip, unwilling
):
    book, tries, inside = new_book(clock=clock), [], threading.Event()
    trip.unwilling = {"flight"} if unwilling else set()

    @tool(replay="safe")
    async def linger() -> str:
        inside.set()
        await asyncio.sleep(NEVER)
        return "never"

    async def changes_its_mind(request):
        if len(request.messages) > 1:
            return ModelReply(text="done")
        tries.append(1)
        return [hand("clerk")] if len(tries) == 1 else wants("train")

    clerk = trip.agent("clerk", wants("flight"), [ToolCall("linger")], tools=[linger])
    boss = Agent(
        "boss",
        model=changes_its_mind,
        tools=[trip.book, sub_agent("clerk", "-", clerk)],
        retry=RetryPolicy(max_attempts=2, delay=0),
        timeout=60,
    )
    run = book.start(boss, "go", run_id="r", saga=True)
    assert inside.wait(DEADLINE)
    clock.advance(timedelta(seconds=70))
    (asked,) = run.pending(DEADLINE)  # the train may be the sub-agent's booking in other words
    run.approve(asked.subject)
    if unwilling:
        with pytest.raises(RunHalted, match="cannot cancel flight now"):
            run.wait()
        trip.unwilling = set()
        run.resume()
    assert run.wait() == "done"
    assert undone(trip) == ["flight"]
    assert book.get("r~agent~0~1").status == "aborted"
    assert run.check()


@pytest.fixture
def trip():
    return Trip()
