"""Each repair of the reconciler, and the runs that it must not touch."""

import asyncio
import shutil
from collections import Counter
from datetime import UTC, datetime, timedelta

import pytest
from support.engine_driver import Holder, a_run, ends, newest_task
from support.processes import wait_until

from agentbook import Agent, LoopBounds, ScriptedModel, ToolCall, handler, tool
from agentbook.agents.worker.worker import ensure_queue
from agentbook.base import failpoints
from agentbook.base.errors import RunHalted
from agentbook.durable.journal.records import Wait, decode
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.runs import control, inputs, liveness, periodic_repair, storage
from agentbook.durable.runs.dispatching import ensure
from agentbook.durable.runs.engine import Engine
from agentbook.durable.runs.events import StepEvent
from agentbook.durable.runs.idempotent_start import start
from agentbook.durable.runs.periodic_repair import PeriodicRepair
from agentbook.durable.runs.retention import purge
from agentbook.durable.runs.run_index import IndexEntry
from agentbook.durable.runs.snapshots import Final, StepSnapshot
from agentbook.durable.runs.transitions import dispatched, finish
from agentbook.jetstream.client.connection import connect
from agentbook.jetstream.client.streams import DEAD, HISTORY, INPUTS, JOURNAL, MEMO, RUNS, TASKS, TIMERS

pytestmark = [pytest.mark.anyio]


def soon(seconds):
    return datetime.now(UTC) + timedelta(seconds=seconds)


def text(instant):
    return instant.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def a_reconciler(connection, retention=3600.0, happened=None):
    engine = Engine(connection, connection.settings)
    return PeriodicRepair(connection, happened or engine._advance, retention, Counter())


async def tasks(connection):
    return await connection.count(TASKS, connection.names.task("*", "*", "*", "*"))


async def test_run_with_a_missing_dispatch_is_dispatched(connection):
    assert await storage.create(connection, a_run())  # and its starter died
    look = a_reconciler(connection)
    await look.look(soon(5))
    assert (await tasks(connection), look.counts) == (0, Counter()), "too young: its starter may be at it"
    await look.look(soon(100))
    assert (await tasks(connection), look.counts) == (1, Counter(wedged=1))
    await look.look(soon(100))
    assert (await tasks(connection), look.counts) == (1, Counter(wedged=1)), "it has its task"


async def test_forgotten_task_is_resent_if_it_has_no_holder(connection):
    """A server crash has left the consumer past an unacknowledged message."""
    run = (await start(connection, a_run()))[0].snapshot
    names, kind, look = connection.names, run.type, a_reconciler(connection)
    await ensure_queue(connection, kind, 30)
    await look.look(soon(100))
    assert look.counts == Counter(), "it waits for a worker"
    task = await connection.last(TASKS, names.task(kind, "r", "agent", 1))
    consumer = f"{names.stream(TASKS)}.{names.stream(f'w-{kind}')}"
    await connection.api.call(f"CONSUMER.RESET.{consumer}", {"seq": task.seq + 1})
    assert await connection.last(TASKS, task.subject) == task

    alive = liveness.Holder(worker="w", claim="c", position=0, since=text(soon(0))).encode()
    holder = await connection.subscribe(names.holder("r", "agent"), lambda asked: connection.respond(asked, alive))
    await look.look(soon(100))
    assert look.counts == Counter()
    await holder.close()
    await look.look(soon(100))
    puller = await connection.pull(TASKS, f"w-{kind}")
    assert [each.data for each in await puller.fetch(1, 2)] == [task.data]
    await puller.close()


async def test_run_that_changed_since_the_scan_is_skipped(connection):
    await start(connection, a_run())
    behind = await connection.last(RUNS, connection.names.run("r"))
    moved = dispatched((await storage.load(connection, "r")).snapshot, text(soon(0)))
    await ensure(connection, await storage.save(connection, moved, behind.seq))
    look = a_reconciler(connection)
    await look._reconcile(IndexEntry.of(behind), soon(100))
    assert (await tasks(connection), look.counts) == (1, Counter())


async def test_cell_run_is_skipped(connection):
    assert await storage.create(connection, a_run(driver="cell"))
    look = a_reconciler(connection)
    await look.look(soon(100))
    assert (await tasks(connection), look.counts) == (0, Counter())


async def test_a_wait_whose_timer_was_lost_is_ended(connection):
    versioned, _ = await start(connection, a_run())
    engine = Engine(connection, connection.settings)
    wait = Wait(until=text(soon(3600)))
    run = versioned.snapshot.run
    turn = {"run": run, "step": "agent", "iteration": 0, "attempt": 1, "dispatch": 1}
    await engine._advance(StepEvent(type="step.continue", wait=wait, **turn))
    assert await connection.count(TIMERS, connection.names.subject("timer", ">")) == 1
    await connection.purge(TIMERS, connection.names.subject("timer", ">"))
    look = a_reconciler(connection, happened=engine._advance)
    await look.look(soon(3605))
    assert (await storage.load(connection, run)).snapshot.status == "waiting", "not late yet"
    await look.look(soon(3640))
    step = (await storage.load(connection, run)).snapshot.step
    assert (step.status, step.woken, look.counts) == ("running", "timer", Counter(late=1))


async def test_an_ended_run_past_its_retention_is_purged_and_a_younger_one_kept(connection):
    versioned, _ = await start(connection, a_run())
    await control.cancel(connection, versioned.snapshot.run)
    look = a_reconciler(connection, retention=100)
    await look.look(soon(50))
    assert (await storage.load(connection, versioned.snapshot.run)).snapshot.status == "cancelled"
    await look.look(soon(150))
    assert (await storage.load(connection, versioned.snapshot.run)).snapshot.status == "purged"
    assert look.counts == Counter(purged=1)


async def test_sub_agent_is_purged_only_with_its_root(connection):
    await start(connection, a_run("root~agent~0~1", parent="root"))
    await control.end(connection, "root~agent~0~1")
    look = a_reconciler(connection, retention=100)
    await look.look(soon(1000))
    assert (await storage.load(connection, "root~agent~0~1")).snapshot.status == "cancelled"


async def test_interrupted_purge_is_finished(connection):
    await start(connection, a_run())
    await Holder(connection, "r").claim()
    await control.cancel(connection, "r")

    def dies(reached):
        if reached.name == "after_save":
            failpoints.set_hook(None)
            raise SystemExit

    failpoints.set_hook(dies)
    with pytest.raises(SystemExit):
        await purge(connection, "r")
    look = a_reconciler(connection)
    await look.look(soon(5))
    assert look.counts == Counter(), "whoever purges it may be at it"
    await look.look(soon(100))
    assert look.counts == Counter(purged=1)
    assert await connection.count(HISTORY, connection.names.history("r")) == 0
    tail = await connection.last(JOURNAL, connection.names.journal("r", "agent"))
    assert decode(tail.data, tail.seq).kind == "purged"
    await look.look(soon(100))
    assert look.counts == Counter(purged=1), "it is purged"


@pytest.mark.parametrize("run", ["r", "r~agent~0~1"])
@pytest.mark.parametrize("stream", [JOURNAL, MEMO, INPUTS, DEAD])
async def test_content_that_a_restarted_server_brings_back_is_purged_again(own_server, tmp_path, stream, run):
    connection = await connect(own_server.target, own_server.settings, provision=True)
    names = connection.names
    subject = {
        JOURNAL: names.journal(run, "agent"),
        MEMO: names.memo(run, "agent"),
        INPUTS: names.input(run, "agent", "steer"),
        DEAD: names.dead(run),
    }[stream]
    await start(connection, a_run(run))
    await Holder(connection, run).claim()
    await control.end(connection, run)
    if stream != JOURNAL:
        await connection.publish(subject, b"secret")
    content = await connection.last(stream, subject)
    (messages,) = own_server.folder.glob(f"jetstream/*/streams/{names.stream(stream)}/msgs")
    shutil.copytree(messages, tmp_path / "before")
    await purge(connection, run)
    await storage.create(connection, a_run("r"))  # the sub-agent's root, unless that id is taken
    await connection.close()

    own_server.kill()
    shutil.rmtree(messages)
    shutil.copytree(tmp_path / "before", messages)
    connection = await connect(own_server.start().target, own_server.settings)
    try:
        assert await connection.at(stream, content.seq) == content
        look = a_reconciler(connection)
        await look.look(soon(100))
        assert await connection.at(stream, content.seq) is None
        await look.look(soon(100))
        assert look.counts["purged"] == 1
    finally:
        await connection.close()


async def test_interrupted_end_is_published_and_its_inputs_settled(connection):
    await start(connection, a_run())
    await inputs.submit(connection, "r", None, request_id="m", mode="steer", content="x", redactor=Redactor())
    current = await storage.load(connection, "r")
    final = Final(status="cancelled", at=text(soon(0)))
    assert await storage.save(connection, finish(current.snapshot, final), current.seq)  # and its canceller died
    look = a_reconciler(connection)
    await look.look(soon(5))
    assert (await ends(connection, "r"), look.counts) == ([], Counter()), "whoever ended it may be at it"
    await look.look(soon(100))
    assert (await ends(connection, "r"), look.counts) == (["run.cancelled"], Counter(ended=1))
    assert (await inputs.get(connection, "r", "agent", "m")).state == "unanswered"
    await look.look(soon(100))
    assert (await ends(connection, "r"), look.counts) == (["run.cancelled"], Counter(ended=1)), "it is told"


async def test_unreadable_snapshot_does_not_block_other_runs(connection):
    for wrong in (b'{"v": 10, "run": "x"}', b'{"v": 99}', b"\xff"):
        await connection.publish(connection.names.run("broken"), wrong)
        await connection.blobs.put("broken/value", b"x")
        assert await storage.create(connection, a_run(run := f"r{len(wrong)}"))
        look = a_reconciler(connection)
        await look.look(soon(2 * 3600))
        assert await connection.count(TASKS, connection.names.task("billing", run, "agent", 1)) == 1
        assert await connection.blobs.size("broken/value") == 1, "nobody knows whether its run is gone"


async def test_a_lost_timer_is_found_although_the_snapshot_is_recent(connection):
    await start(connection, a_run())
    engine = Engine(connection, connection.settings)
    wait = Wait(until=text(soon(-40)))
    event = StepEvent(type="step.continue", run="r", step="agent", iteration=0, attempt=1, dispatch=1, wait=wait)
    await engine._advance(event)
    await connection.purge(TIMERS, connection.names.subject(">"))
    look = a_reconciler(connection)
    await look.look(soon(0))
    assert look.counts == Counter(late=1), "the snapshot is young, the instant is not"
    assert (await storage.load(connection, "r")).snapshot.step.woken == "timer"


async def test_lost_timeout_does_not_interrupt_a_turn_that_ended_in_time(connection):
    step = StepSnapshot(timeout=5)
    await start(connection, a_run().model_copy(update={"created": text(soon(-60)), "step": step}))
    await connection.purge(TIMERS, connection.names.subject(">"))
    await Holder(connection, "r").commit("continue")
    engine = Engine(connection, connection.settings)
    await engine.repair.look(soon(0))
    step = (await storage.load(connection, "r")).snapshot.step
    assert (step.status, step.iteration, step.turns) == ("running", 1, 1)


async def test_limit_reached_during_a_halt_prevents_resuming(connection):
    step = StepSnapshot(loop=LoopBounds(max_duration=5))
    await start(connection, a_run().model_copy(update={"created": text(soon(-60)), "step": step}))
    engine = Engine(connection, connection.settings)
    holder = Holder(connection, "r")
    await holder.claim()
    await engine._advance(await holder.publish(await holder.pause("halt", cause="charge may have happened")))
    await connection.purge(TIMERS, connection.names.subject(">"))  # the timer fired during the halt and had no effect
    await engine.repair.look(soon(0))
    assert (await storage.load(connection, "r")).snapshot.status == "halted"
    await control.resume(connection, "r")
    await engine.repair.look(soon(0))
    step = (await storage.load(connection, "r")).snapshot.step
    assert (step.status, step.over.bound) == ("halted", "max_duration")


async def test_parked_run_waits_for_new_code(connection):
    await start(connection, a_run())
    engine = Engine(connection, connection.settings)
    holder = Holder(connection, "r")
    await holder.claim()
    await engine._advance(await holder.publish(await holder.pause("parked", cause="ReplayMismatch")))
    look = a_reconciler(connection)
    await look.look(soon(1000))
    assert ((await storage.load(connection, "r")).snapshot.status, look.counts) == ("halted", Counter())


async def test_engine_reconciles_periodically_by_the_server_clock(connection):
    before = soon(-1)
    assert before < await connection.read_clock() < soon(1)
    assert await storage.create(connection, a_run())
    engine = Engine(connection, connection.settings, reconcile_every=0.2)
    engine.repair.settled = 0.5
    running = asyncio.create_task(engine.run())
    assert (await newest_task(connection, "r")).dispatch == 1
    await engine.stop()
    await running
    assert engine.repair.counts == Counter(wedged=1)


async def test_engine_purges_a_run_only_after_observing_the_retention(connection):
    current, _ = await start(connection, a_run())
    by_a_late_clock = Final(status="cancelled", at=text(soon(-86400)))
    await storage.save(connection, finish(current.snapshot, by_a_late_clock), current.seq)
    engine = Engine(connection, connection.settings.replace(retention=0.5), reconcile_every=0.05)
    running, earliest = asyncio.create_task(engine.run()), soon(0.5)
    await asyncio.to_thread(wait_until, lambda: engine.repair.counts["purged"])
    purged = soon(0)
    await engine.stop()
    await running
    assert purged > earliest


async def test_orphaned_large_value_is_deleted_but_referenced_and_recent_ones_are_kept(connection):
    versioned, _ = await start(connection, a_run())
    mine = f"{versioned.snapshot.run}/value"
    for name in (mine, "gone/value"):
        await connection.blobs.put(name, b"x" * 1000)
    look = a_reconciler(connection)
    await look.look(soon(60))
    assert {name async for name, _ in connection.blobs.stored()} == {mine, "gone/value"}
    await look.look(soon(2 * 3600))
    assert {name async for name, _ in connection.blobs.stored()} == {mine}
    assert look.counts["swept"] == 1


async def test_the_sweep_of_ended_runs_is_bounded_and_another_engine_continues_it(connection, monkeypatch):
    monkeypatch.setattr(periodic_repair, "AT_ONCE", 2)
    final = Final(status="cancelled", at=text(soon(0)))
    for number in range(5):
        assert await storage.create(connection, finish(a_run(run=f"ended{number}"), final))
    for number in range(3):
        assert await storage.create(connection, a_run(run=f"lost{number}"))
    repairs = []
    for _ in range(3):
        look = a_reconciler(connection)
        await look.look(soon(100))
        repairs.append(look.counts)
    assert repairs == [Counter(wedged=3, ended=2), Counter(ended=2), Counter(ended=1)]


def test_resolution_with_a_lost_event_resumes_its_run(book, monkeypatch):
    from agentbook.durable.runs import answers

    @tool(replay="unsafe", on_unknown="halt")
    async def charge():
        from agentbook import OutcomeUnknown

        raise OutcomeUnknown("the line went dead")

    run = book.start(Agent("payer", model=ScriptedModel([ToolCall("charge"), "done"]), tools=[charge]), run_id="r")
    with pytest.raises(RunHalted) as halted:
        run.wait()

    async def dies(*_, **__):
        raise RuntimeError("the process died here")

    monkeypatch.setattr(answers.storage, "publish_event", dies)
    with pytest.raises(RuntimeError):
        run.resolve(halted.value.halt.subject, value="receipt")
    assert run.status == "halted"
    look = book.core.engine.repair
    book.core.service.call(look.look, soon(30))
    assert run.status == "halted", "whoever resolved it may be at it"
    book.core.service.call(look.look, soon(100))
    assert run.wait() == "done"
    assert look.counts == Counter(resolved=1)


def test_unresolved_halted_run_is_skipped(book):
    @tool(replay="unsafe", on_unknown="halt")
    async def charge():
        from agentbook import OutcomeUnknown

        raise OutcomeUnknown("the line went dead")

    run = book.start(Agent("payer", model=ScriptedModel([ToolCall("charge"), "done"]), tools=[charge]), run_id="r")
    with pytest.raises(RunHalted):
        run.wait()
    book.core.service.call(book.core.engine.repair.look, soon(1000))
    assert (run.status, book.core.engine.repair.counts) == ("halted", Counter())


def test_run_sleeping_past_the_retention_keeps_its_journal_and_input(new_book):
    book = new_book(retention=0.2)

    @handler("sleeps")
    async def sleeps(ctx):
        await ctx.journal()
        ctx.checkpoint({"turn": ctx.iteration})
        if ctx.iteration == 0:
            await ctx.continue_(delay=3600, until_input="follow_up")
        else:
            said = [each.content for each in await ctx.place_inputs("steer")]
            await ctx.place_inputs("follow_up")
            await ctx.complete([(await ctx.load_checkpoint())["turn"], said])

    run = book.start(sleeps, run_id="r")
    run.steer("before the sleep")
    wait_until(lambda: run.status == "waiting")
    ended = book.start(Agent("done", model=ScriptedModel(["done"])), 1, run_id="ended")
    ended.wait()
    book.core.service.call(book.core.engine.repair.look, soon(5))
    assert ended.status == "purged", "nothing was past its retention"
    run.follow_up("wake up")
    assert run.wait() == [1, ["before the sleep"]]
    # The engine publishes this after the end.
    wait_until(lambda: [each.state for each in run.inputs()] == ["done"] * 2)


async def test_sub_agent_started_while_its_root_ended_is_cancelled(connection):
    await start(connection, a_run("root"))
    await start(connection, a_run("root~agent~0~1", parent="root", driver="parent"))
    look = a_reconciler(connection)
    await look.look(soon(5))
    assert look.counts == Counter()
    await control.cancel(connection, "root")
    await look.look(soon(5))
    assert look.counts == Counter(orphaned=1)
    assert (await storage.load(connection, "root~agent~0~1")).snapshot.status == "cancelled"
