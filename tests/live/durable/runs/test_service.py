"""The engine's loop under crashes, duplicates, races, poison messages and restarts."""

import asyncio
import dataclasses
import json
import os
import signal
import subprocess
import sys
import textwrap
from contextlib import aclosing

import pytest
from support.deadlines import DEADLINE, NEVER
from support.engine_driver import Holder, a_run, ends, eventually, newest_task, reached, serving, tasks_of
from support.processes import suspend

from agentbook.base import failpoints
from agentbook.base.errors import JournalFull, UsageError
from agentbook.durable.runs import storage
from agentbook.durable.runs.consumer import replay_dead_letter
from agentbook.durable.runs.control import cancel, resume
from agentbook.durable.runs.engine import DURABLE, MAX_DELIVERED, Engine
from agentbook.durable.runs.idempotent_start import start
from agentbook.jetstream.client.connection import connect
from agentbook.jetstream.client.reading import Delivery
from agentbook.jetstream.client.streams import DEAD, HISTORY, RUNS, TASKS
from agentbook.jetstream.server import embedded

pytestmark = [pytest.mark.anyio]


def ended(snapshot):
    return snapshot.ended


def at_iteration(number):
    return lambda snapshot: snapshot.step.iteration == number


async def end_published(connection, run):
    return await eventually(lambda: ends(connection, run))


async def test_duplicated_and_late_events_dispatch_nothing_twice(connection):
    await start(connection, a_run())
    holder = Holder(connection, "r")
    async with serving(connection, 2) as engines:
        first = await holder.commit("continue")
        await holder.publish(first, repeat=4)
        holder.iteration = 1
        await reached(connection, "r", at_iteration(1))
        second = await holder.commit("continue")
        await holder.publish(second, repeat=2)
        await reached(connection, "r", at_iteration(2))
        await holder.publish(first, repeat=3)
        holder.iteration = 2
        await holder.turn("complete", repeat=5)
        await reached(connection, "r", ended)
        await eventually(lambda: total(engines, "accepted", 3))
        await eventually(lambda: idle(connection))
        assert await tasks_of(connection, "r") == [1, 2, 3]
        assert await ends(connection, "r") == ["run.completed"]
        assert await total(engines, "accepted") == 3


async def total(engines, name, wanted=None):
    found = sum(engine.counts[name] for engine in engines)
    return found if wanted is None else found == wanted


async def idle(connection):
    """True once the consumer has nothing left, delivered or not."""
    stream, durable = connection.names.stream(HISTORY), connection.names.stream(DURABLE)
    answer = await connection.api.call(f"CONSUMER.INFO.{stream}.{durable}")
    return answer["num_pending"] == answer["num_ack_pending"] == 0


async def test_two_engines_racing_on_every_event_advance_each_run_once(connection):
    """Each event is there twice, so that both engines meet it; compare-and-swap lets one through."""
    names = [f"r{number}" for number in range(10)]
    for name in names:
        await start(connection, a_run(name))
    async with serving(connection, 2) as engines:
        for turn in range(5):
            holders = [Holder(connection, name) for name in names]
            for holder in holders:
                holder.iteration = turn
            await asyncio.gather(*(holder.turn("continue", repeat=3) for holder in holders))
            # As with real holders, a turn starts only after an engine has accepted the previous one.
            for name in names:
                await reached(connection, name, at_iteration(turn + 1))
        await eventually(lambda: idle(connection))
        assert await total(engines, "accepted") == 50
        assert await total(engines, "dead") == 0
    for name in names:
        assert await tasks_of(connection, name) == [1, 2, 3, 4, 5, 6]
        assert (await storage.load(connection, name)).snapshot.step.turns == 5


async def test_compare_and_swap_conflict_is_decided_again_from_the_winner(connection, monkeypatch):
    await start(connection, a_run())
    holder = Holder(connection, "r")
    saved = storage.save

    async def overtaken(connection, snapshot, expect):
        monkeypatch.setattr(storage, "save", saved)
        await cancel(connection, "r", "overtaken")
        return await saved(connection, snapshot, expect)

    monkeypatch.setattr(storage, "save", overtaken)
    async with serving(connection) as engine:
        await holder.turn("continue")
        await eventually(lambda: counted(engine, "dropped.run_ended"))
    assert engine.counts["lost"] == 1
    assert (await storage.load(connection, "r")).snapshot.status == "cancelled"


async def counted(engine, name, least=1):
    return engine.counts[name] >= least


CHILD = """
    import asyncio, json, os, sys
    from agentbook.base import failpoints
    from agentbook.jetstream.client.connection import connect
    from agentbook.jetstream.client.messages import Target
    from agentbook.durable.runs import control
    from agentbook.durable.runs.engine import Engine
    from agentbook.base.settings import Settings

    def die(reached):
        if reached.name == "after_save":
            os._exit(77)

    async def main(target, namespace, what):
        settings = Settings(namespace=namespace, ack_wait=1.0)
        connection = await connect(Target(**target), settings)
        failpoints.set_hook(die)
        await {"engine": lambda: Engine(connection, settings).run(),
               "cancel": lambda: control.cancel(connection, "r"),
               "resume": lambda: control.resume(connection, "r")}[what]()

    asyncio.run(main(json.loads(sys.stdin.read()), *sys.argv[1:]))
"""


async def dies_after_save(server, connection, what):
    """A crash between a save and its effects."""
    child = await asyncio.create_subprocess_exec(
        sys.executable, "-c", textwrap.dedent(CHILD), connection.names.namespace, what, stdin=subprocess.PIPE
    )
    await child.communicate(json.dumps(dataclasses.asdict(dataclasses.replace(server.target, lease=None))).encode())
    assert child.returncode == 77


@pytest.mark.parametrize(
    ("action", "tasks", "end"),
    [("continue", [1, 2], []), ("complete", [1], ["run.completed"]), ("fail", [1], ["run.failed"])],
)
async def test_engine_crash_between_save_and_effect_is_repaired_by_the_next_engine(
    server, connection, action, tasks, end
):
    await start(connection, a_run())
    await Holder(connection, "r").turn(action)
    await dies_after_save(server, connection, "engine")
    assert await tasks_of(connection, "r") == [1]
    assert await ends(connection, "r") == []
    async with serving(connection) as engine:
        await eventually(lambda: counted(engine, "again"))
        await eventually(lambda: idle(connection))
        assert engine.counts["accepted"] == 0
    assert await tasks_of(connection, "r") == tasks
    assert await ends(connection, "r") == end


async def test_crashed_cancel_is_finished_by_a_late_event(server, connection):
    await start(connection, a_run())
    await dies_after_save(server, connection, "cancel")
    assert await ends(connection, "r") == []
    async with serving(connection) as engine:
        await Holder(connection, "r").turn("continue")
        await eventually(lambda: counted(engine, "dropped.run_ended"))
    assert await ends(connection, "r") == ["run.cancelled"]
    assert await tasks_of(connection, "r") == [1]


async def test_crashed_resume_is_finished_by_the_next_resume(server, connection):
    await start(connection, a_run())
    await Holder(connection, "r").claim()
    await dies_after_save(server, connection, "resume")
    assert await tasks_of(connection, "r") == [1]
    assert await resume(connection, "r") == "dispatched"
    assert (await newest_task(connection, "r")).dispatch == 2


@pytest.mark.rule("an-event-is-accepted-once")
async def test_the_end_is_published_once_even_when_the_server_has_forgotten_its_id(connection):
    await start(connection, a_run())
    holder = Holder(connection, "r")
    async with serving(connection) as engine:
        commit = await holder.commit("complete")
        await holder.publish(commit)
        await end_published(connection, "r")
        # Simulate a recovery after the deduplication window. The server forgets message ids when the window shrinks.
        await window(connection, HISTORY, 100_000_000)
        await asyncio.sleep(0.3)
        await holder.publish(commit, repeat=2)
        await eventually(lambda: counted(engine, "again"))
        await eventually(lambda: idle(connection))
    assert await ends(connection, "r") == ["run.completed"]


async def window(connection, stream, nanoseconds):
    await change(connection, stream, duplicate_window=nanoseconds)


async def change(connection, stream, **properties):
    info = await connection.info(stream)
    config = {**info["config"], **properties}
    await connection.api.call(f"STREAM.UPDATE.{connection.names.stream(stream)}", config)


async def dead_letters(connection, run):
    return [stored async for stored in connection.read(DEAD, connection.names.dead(run), upto=None)]


async def test_malformed_event_becomes_a_dead_letter_and_others_continue(connection):
    await start(connection, a_run("good"))
    await connection.publish(connection.names.event("bad"), b'{"type": "step.continue", "run": 1')
    await connection.publish(connection.names.event("bad"), b"\xff\x00")
    async with serving(connection):
        await Holder(connection, "good").turn("complete")
        await end_published(connection, "good")
        first, second = await eventually(lambda: of_length(dead_letters(connection, "bad"), 2))
    assert first.data == b'{"type": "step.continue", "run": 1'
    assert first.headers["Agentbook-Subject"] == connection.names.event("bad")
    assert "not an event" in first.headers["Agentbook-Error"]
    assert second.data == b"\xff\x00"


@pytest.fixture
def no_backoff(monkeypatch):
    """Redeliver an event as soon as the engine refuses it."""
    nak = Delivery.nak
    monkeypatch.setattr(Delivery, "nak", lambda delivery, delay=None: nak(delivery))
    monkeypatch.setattr("agentbook.durable.runs.engine._ACK_WAIT", NEVER)


@pytest.mark.usefixtures("no_backoff")
async def test_dead_letters_of_two_streams_can_share_a_sequence(connection):
    await connection.publish(connection.names.event("bad"), b"no event")
    await connection.publish(connection.names.wake("bad", "agent"), b"no timer")
    async with serving(connection):
        letters = await eventually(lambda: of_length(dead_letters(connection, "bad"), 2))
    assert {letter.headers["Agentbook-Sequence"] for letter in letters} == {"1"}
    assert {letter.data for letter in letters} == {b"no event", b"no timer"}


@pytest.mark.parametrize("seq", [0, -1, 2**63, 10**30])
async def test_out_of_range_dead_letter_is_not_found(connection, seq):
    with pytest.raises(UsageError, match=f"Dead letter {seq}"):
        await replay_dead_letter(connection, seq)


async def of_length(found, length):
    found = await found
    return found if len(found) == length else None


@pytest.mark.usefixtures("no_backoff")
async def test_an_event_that_fails_eight_times_goes_to_the_dead_letters_with_its_error(connection):
    await start(connection, a_run("good"))
    await connection.publish(connection.names.run("bad"), b'{"v": 99}')
    await Holder(connection, "bad").turn("continue")
    async with serving(connection) as engine:
        await Holder(connection, "good").turn("complete")
        await end_published(connection, "good")
        (letter,) = await eventually(lambda: of_length(dead_letters(connection, "bad"), 1))
        assert engine.healthy
    assert engine.counts["refused"] == MAX_DELIVERED - 1
    assert "format version 99" in letter.headers["Agentbook-Error"]


async def test_event_is_retried_while_a_stream_is_full(connection):
    await start(connection, a_run())
    await change(connection, TASKS, max_msgs=1)
    async with serving(connection) as engine:
        await Holder(connection, "r").turn("continue")
        error = await eventually(lambda: trouble(engine))
        assert isinstance(error, JournalFull)
        assert not engine.healthy
        await change(connection, TASKS, max_msgs=-1)
        assert (await newest_task(connection, "r")).dispatch == 2
        await eventually(lambda: healthy(engine))
        await eventually(lambda: idle(connection))
    assert await dead_letters(connection, "r") == []


async def trouble(engine):
    return engine.error


async def healthy(engine):
    return engine.healthy


async def test_events_of_unknown_runs_are_dropped(connection):
    async with serving(connection) as engine:
        await Holder(connection, "nobody").turn("continue")
        await eventually(lambda: counted(engine, "dropped.unknown_run"))
        await eventually(lambda: idle(connection))


async def test_deleted_consumer_is_recreated(connection):
    await start(connection, a_run())
    stream, durable = connection.names.stream(HISTORY), connection.names.stream(DURABLE)
    async with serving(connection) as engine:
        await eventually(lambda: healthy(engine))
        await connection.api.call(f"CONSUMER.DELETE.{stream}.{durable}")
        await Holder(connection, "r").turn("complete")
        await end_published(connection, "r")
        await eventually(lambda: healthy(engine))


async def test_engine_reports_a_failed_loop(connection):
    await start(connection, a_run())
    engine = Engine(connection, connection.settings)
    assert not engine.healthy
    task = asyncio.create_task(engine.run())

    class Killed(BaseException):
        pass

    def die(reached):
        raise Killed

    failpoints.set_hook(die)
    try:
        await Holder(connection, "r").turn("continue")
        with pytest.raises(BaseExceptionGroup) as died:
            await task
        assert died.group_contains(Killed)
    finally:
        failpoints.set_hook(None)
    assert not engine.healthy
    assert engine.error is not None
    await engine.stop()


@pytest.fixture
async def own_server(tmp_path, settings):
    """A server that a test may kill or stall, and a connection to it."""
    settings = settings.replace(dir=tmp_path / "book", ack_wait=1)  # an extra redelivery is harmless
    lease = embedded.acquire(settings)
    connection = await connect(lease.target, settings, provision=True)
    yield lease, connection
    await connection.close()
    lease.release()


async def test_engine_continues_after_a_server_crash(own_server, capfd):
    lease, connection = own_server
    await start(connection, a_run())
    holder = Holder(connection, "r")
    async with serving(connection) as engine:
        await holder.turn("continue")
        await reached(connection, "r", at_iteration(1))
        os.kill(lease.server_pid(), signal.SIGKILL)
        while engine.healthy:  # noqa: ASYNC110 - a longer pause could miss the whole outage
            await asyncio.sleep(0)
        await eventually(lambda: healthy(engine))
        await holder.turn("complete")
        assert await end_published(connection, "r") == ["run.completed"]
    assert capfd.readouterr() == ("", "")


async def test_an_engine_stops_promptly_while_the_server_does_not_answer(own_server):
    """The engine also stops in the middle of an event, which the next engine finishes."""
    lease, connection = own_server
    await start(connection, a_run())
    await Holder(connection, "r").turn("continue")
    stalled = asyncio.Event()
    pid = lease.server_pid()

    def stall(reached):
        failpoints.set_hook(None)
        suspend(pid)
        stalled.set()

    failpoints.set_hook(stall)
    try:
        async with serving(connection):
            await asyncio.wait_for(stalled.wait(), DEADLINE)
    finally:
        failpoints.set_hook(None)
        os.kill(pid, signal.SIGCONT)
    async with serving(connection):
        assert (await newest_task(connection, "r")).dispatch == 2
        await eventually(lambda: idle(connection))
    assert await tasks_of(connection, "r") == [1, 2]


async def test_many_runs_advance_concurrently(connection):
    names = [f"r{number}" for number in range(150)]
    await asyncio.gather(*(start(connection, a_run(name)) for name in names))
    async with serving(connection) as engine:
        await asyncio.gather(*(Holder(connection, name).turn("complete") for name in names))
        async with (
            asyncio.timeout(DEADLINE),
            aclosing(connection.follow(RUNS, connection.names.run("*"))) as stored,
        ):
            done = set()
            async for message in stored:
                if b'"status":"completed"' in message.data:
                    done.add(message.subject)
                if len(done) == len(names):
                    break
        await eventually(lambda: idle(connection))
    assert engine.counts["accepted"] == len(names)


async def test_dead_letter_is_replayed_only_to_the_subjects_of_its_book(connection):
    elsewhere = {"Agentbook-Subject": connection.names.memo("r", "main")}
    letter = await connection.publish(connection.names.dead("r"), b"", headers=elsewhere)
    with pytest.raises(UsageError, match="not found"):
        await replay_dead_letter(connection, letter.seq)
