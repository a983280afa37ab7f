"""Inputs are placed once across replays, retries and crashes at each failpoint (internals/runs.md, Inputs)."""

import asyncio

import pytest
from support.compose_runs import Dies, dies_at
from support.deadlines import DEADLINE, NEVER
from support.journal_steps import Step, outcome

from agentbook.base import failpoints
from agentbook.base.errors import ConfigError, Fenced
from agentbook.base.ids import CELL_REQUEST
from agentbook.durable.calls.tool_call_types import ToolCall
from agentbook.durable.journal.records import InputPlaced
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.runs import inputs, storage
from agentbook.durable.runs.inputs import Placement, queued, settle_committed
from agentbook.durable.runs.snapshots import RunSnapshot, StepSnapshot
from agentbook.jetstream.client.streams import INPUTS

pytestmark = [pytest.mark.anyio]


class Talk:
    """A run, its senders and its successive holders."""

    def __init__(self, connection):
        self.connection = connection
        self.step = Step(connection)
        self.run = self.step.run
        self.dispatch = 0

    async def begin(self):
        step = StepSnapshot(status="running", dispatch=1)
        snapshot = RunSnapshot(run=self.run, what="agent", type="clerk", created="2026-01-01T00:00:00.000Z", step=step)
        await storage.create(self.connection, snapshot)
        return self

    async def says(self, *names, mode="steer"):
        for name in names:
            await inputs.submit(
                self.connection, self.run, None, request_id=name, mode=mode, content=f"{name}!", redactor=Redactor()
            )

    async def holder(self, iteration=0, attempt=1):
        self.dispatch += 1
        journal = await self.step.open(iteration, attempt, dispatch=self.dispatch, worker=f"kernel {self.dispatch}")
        return journal, Placement(self.connection, journal.writer)

    async def states(self):
        return {each.request_id: each.state for each in await inputs.listed(self.connection, self.run, "agent")}

    async def recorded(self):
        return [record.request_id for record in await self.step.audit() if isinstance(record, InputPlaced)]


@pytest.fixture
async def talk(connection):
    return await Talk(connection).begin()


async def call(journal, n=1):
    """One tool call at the next position."""

    async def work(_):
        return n

    return await journal.tool(ToolCall("work", {"n": n}, "c"), "safe", work)


def ids(placed):
    return [record.request_id for record in placed]


async def test_inputs_are_placed_in_the_order_of_their_first_submission(talk):
    await talk.says("z", "m", "a")
    await talk.says("m")
    journal, placement = await talk.holder()
    assert ids(await placement.place("steer", journal.position)) == ["z", "m", "a"]
    assert await talk.recorded() == ["z", "m", "a"]
    assert await talk.states() == dict.fromkeys(["z", "m", "a"], "placed")
    assert placement.placed == ["z", "m", "a"]
    assert await placement.place("steer", journal.position) == []


async def test_the_inputs_of_one_request_keep_their_order_in_a_replay(talk):
    await talk.says("f1", mode="follow_up")
    await talk.says("s1")
    _, placement = await talk.holder()
    assert ids(await placement.place("steer", 0, "follow_up")) == ["f1", "s1"]
    await talk.says("s2")
    await talk.says("f2", mode="follow_up")
    for _ in range(2):
        _, placement = await talk.holder()
        assert ids(await placement.place("steer", 0, "follow_up")) == ["f1", "s1", "s2", "f2"]


async def test_a_steer_overtakes_the_follow_up_of_a_cell_that_stays_queued(talk):
    await talk.says(f"{CELL_REQUEST}1", f"{CELL_REQUEST}2", mode="follow_up")
    await talk.says("s")
    _, placement = await talk.holder()
    assert ids(await placement.place("steer", 0, "follow_up")) == [f"{CELL_REQUEST}1", "s"]


async def test_a_request_of_an_older_journal_is_replayed_with_its_steers_first(talk):
    journal, _ = await talk.holder()
    for name, mode in [("f", "follow_up"), ("s", "steer")]:
        await journal.writer.append(InputPlaced(request_id=name, mode=mode, content=name, position=0), what=name)
    await call(journal)
    _, placement = await talk.holder()
    assert ids(await placement.place("steer", 0, "follow_up")) == ["s", "f"]


async def test_each_mode_is_placed_where_it_is_requested(talk):
    await talk.says("f", mode="follow_up")
    await talk.says("s")
    journal, placement = await talk.holder()
    assert ids(await placement.place("steer", 0)) == ["s"]
    assert ids(await placement.place("follow_up", 0)) == ["f"]
    with pytest.raises(ConfigError):
        await placement.place("answer", 0)
    assert (await talk.recorded(), journal.position) == (["s", "f"], 0)


@pytest.mark.rule("messages-are-read-once")
async def test_replay_receives_only_the_inputs_recorded_at_its_position(talk):
    await talk.says("first")
    journal, placement = await talk.holder()
    await placement.place("steer", journal.position)
    await call(journal)
    await talk.says("second")
    await placement.place("steer", journal.position)
    await call(journal)
    await talk.says("third")
    journal, placement = await talk.holder()
    assert ids(await placement.place("steer", journal.position)) == ["first"]
    await call(journal)
    assert ids(await placement.place("steer", journal.position)) == ["second"]
    assert (await talk.states())["third"] == "queued"
    await call(journal)
    assert ids(await placement.place("steer", journal.position)) == ["third"]
    assert await talk.recorded() == ["first", "second", "third"]


async def test_new_attempt_receives_earlier_inputs_before_new_ones(talk):
    await talk.says("first")
    journal, placement = await talk.holder()
    await placement.place("steer", journal.position)
    await call(journal)
    await talk.says("second")
    await placement.place("steer", journal.position)
    await talk.says("third")
    journal, placement = await talk.holder(attempt=2)
    assert ids(await placement.place("steer", journal.position)) == ["first", "second", "third"]
    assert placement.placed == ["first", "second", "third"]
    journal, placement = await talk.holder(attempt=2)
    assert ids(await placement.place("steer", journal.position)) == ["first", "second", "third"], "on its replay too"
    assert await talk.recorded() == ["first", "second", "third"]


async def test_input_of_an_earlier_turn_is_not_placed_again(talk):
    await talk.says("first")
    journal, placement = await talk.holder()
    await placement.place("steer", journal.position)
    commit = await journal.commit("continue", inputs=placement.placed)
    run = (await storage.load(talk.connection, talk.run)).snapshot
    await settle_committed(talk.connection, run.with_step(placed=commit.inputs))
    assert await talk.states() == {"first": "done"}
    await talk.says("first", "second")
    journal, placement = await talk.holder(iteration=1)
    assert ids(await placement.place("steer", journal.position)) == ["second"]
    assert await talk.recorded() == ["first", "second"]


@pytest.mark.rule("messages-are-read-once")
@pytest.mark.parametrize("attempt", [1, 2])
@pytest.mark.parametrize(
    ("failpoint", "nth", "left"),
    [
        ("after_input_reserved", 1, ["reserved", "queued", "queued"]),
        ("after_input_reserved", 2, ["placed", "reserved", "queued"]),
        ("after_input_placed", 1, ["reserved", "queued", "queued"]),
        ("after_input_placed", 3, ["placed", "placed", "reserved"]),
    ],
)
async def test_successor_finishes_an_interrupted_placement(talk, failpoint, nth, left, attempt):
    await talk.says("c", "b", "a")
    journal, placement = await talk.holder()
    with dies_at(failpoint, nth=nth), pytest.raises(Dies):
        await placement.place("steer", journal.position)
    assert list((await talk.states()).values()) == left
    journal, placement = await talk.holder(attempt=attempt)
    assert ids(await placement.place("steer", journal.position)) == ["c", "b", "a"]
    assert set((await talk.states()).values()) == {"placed"}
    assert await talk.recorded() == ["c", "b", "a"]


async def test_replay_marks_its_recorded_inputs_as_placed(talk):
    """Otherwise a placed input would look queued, and wake the run again."""
    await talk.says("a")
    journal, placement = await talk.holder()
    with dies_at("after_input_placed"), pytest.raises(Dies):
        await placement.place("steer", journal.position)
    await call(journal)
    journal, placement = await talk.holder()
    assert ids(await placement.place("steer", journal.position)) == ["a"]
    assert await talk.states() == {"a": "placed"}


async def test_concurrent_calls_place_each_input_once(talk):
    """A second call starts while the first is between its reservation and its record."""
    names = [f"m{number}" for number in range(10)]
    await talk.says(*names)
    journal, placement = await talk.holder()
    others = []

    def begin_another(reached):
        if reached.name == "after_input_reserved":
            others.append(asyncio.create_task(placement.place("steer", journal.position)))

    failpoints.set_hook(begin_another)
    try:
        placed = ids(await placement.place("steer", journal.position))
    finally:
        failpoints.set_hook(None)
    for other in others:
        placed += ids(await other)
    assert sorted(placed) == names
    assert len(others) == 10
    assert sorted(await talk.recorded()) == names


async def test_input_reserved_by_a_fenced_holder_is_placed_by_its_successor(talk):
    _, fenced = await talk.holder()
    journal, placement = await talk.holder()
    await talk.says("a")
    assert isinstance(await outcome(fenced.place("steer", 0)), Fenced)
    assert await talk.states() == {"a": "reserved"}
    assert ids(await placement.place("steer", journal.position)) == ["a"]
    assert await talk.recorded() == ["a"]


async def test_input_reserved_by_a_fenced_holder_counts_as_unread(talk):
    """The reservation follows the successor's last read. A wait that missed the input would never end."""
    _, fenced = await talk.holder()
    await talk.holder()
    await talk.says("a")
    assert isinstance(await outcome(fenced.place("steer", 0)), Fenced)
    assert await queued(talk.connection, talk.run, "agent", ["steer"]) == [("steer", "a")]


@pytest.mark.rule("messages-are-read-once")
async def test_input_withdrawn_between_read_and_reservation_is_not_placed(talk, monkeypatch):
    await talk.says("a", "b")
    journal, placement = await talk.holder()
    listing = inputs.listed

    async def then_withdrawn(*arguments, **options):
        found = await listing(*arguments, **options)
        await inputs.withdraw(talk.connection, talk.run, None, "a")
        return found

    monkeypatch.setattr("agentbook.durable.runs.inputs.listed", then_withdrawn)
    assert ids(await placement.place("steer", journal.position)) == ["b"]
    assert await talk.states() == {"a": "withdrawn", "b": "placed"}


@pytest.mark.rule("messages-are-read-once")
async def test_input_reserved_by_a_fenced_holder_between_read_and_reservation_is_placed(talk, monkeypatch):
    """The fenced holder reserves the next input and cannot record it, so the successor must place it."""
    await talk.says("a", "b")
    journal, placement = await talk.holder()
    listing = inputs.listed

    async def then_reserved(*arguments, **options):
        found = await listing(*arguments, **options)
        await inputs.move(talk.connection, found[0], state="reserved")
        return found

    monkeypatch.setattr("agentbook.durable.runs.inputs.listed", then_reserved)
    assert ids(await placement.place("steer", journal.position)) == ["a", "b"]
    assert await talk.recorded() == ["a", "b"]
    assert await talk.states() == {"a": "placed", "b": "placed"}


async def test_state_change_with_a_lost_ack_is_recognized(talk, monkeypatch):
    await talk.says("a")
    publish = type(talk.connection).publish_decided
    lost = []

    async def twice(self, subject, data, **more):
        """The server stores it, the ack gets lost, and the same message is sent again."""
        if subject.startswith(talk.connection.names.subject("input")) and not lost:
            lost.append(await publish(self, subject, data, **more))
        return await publish(self, subject, data, **more)

    monkeypatch.setattr(type(talk.connection), "publish_decided", twice)
    given = await inputs.get(talk.connection, talk.run, "agent", "a")
    moved = await inputs.move(talk.connection, given, state="reserved")
    assert moved is not None, "taken for another's move"
    assert (moved.state, moved.seq) == ("reserved", lost[0].seq)
    stored = await talk.connection.last(INPUTS, talk.connection.names.input(talk.run, "agent", "a"))
    assert stored.seq == lost[0].seq


@pytest.mark.parametrize("nth", range(6))
async def test_cancelled_placement_happens_once(talk, monkeypatch, nth):
    """Cancel the handler after each write: the reservation, record and state change of each of two inputs."""
    await talk.says("a", "b")
    journal, placement = await talk.holder()
    cut, written = asyncio.Event(), []

    def slow(write):
        async def then_waits(self, subject, data, **more):
            ack = await write(self, subject, data, **more)
            written.append(subject)
            if len(written) == nth + 1:
                cut.set()
                await asyncio.sleep(NEVER)
            return ack

        return then_waits

    kind = type(talk.connection)
    with monkeypatch.context() as patched:
        for name in ("publish", "publish_decided"):
            patched.setattr(kind, name, slow(getattr(kind, name)))
        placing = asyncio.create_task(placement.place("steer", journal.position))
        async with asyncio.timeout(DEADLINE):
            await cut.wait()
        placing.cancel()
        await asyncio.gather(placing, return_exceptions=True)
    assert ids(await placement.place("steer", journal.position)) == ["a", "b"]
    assert await talk.recorded() == ["a", "b"]
    assert await talk.states() == {"a": "placed", "b": "placed"}
