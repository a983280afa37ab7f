"""A holder goes from turn to turn under one task (internals/runs.md, The holder continues)."""

from __future__ import annotations

import asyncio
import json
import re
import threading
from contextlib import contextmanager
from datetime import timedelta

import pytest
from support.deadlines import DEADLINE, NEVER
from support.processes import wait_until

from agentbook import Agent, RunStopped, ToolCall, crashlab, handler, tool
from agentbook.agents.worker import worker
from agentbook.agents.worker.time_limits import Stopwatch, end_if_overdue
from agentbook.base import failpoints
from agentbook.base.errors import LimitReached, RunCancelledError
from agentbook.book.forks import forking
from agentbook.book.run import snapshot_of
from agentbook.durable.journal import fenced_writer
from agentbook.durable.runs import control, inputs, storage, write_notices
from agentbook.durable.runs.dispatching import dispatch_of
from agentbook.durable.runs.events import decode
from agentbook.durable.runs.timers import now_of
from agentbook.durable.runs.transitions import continued_in_place
from agentbook.jetstream.client.streams import HISTORY, JOURNAL, RUNS, TASKS
from agentbook.reuse.forks import ForkChange

TURNS = 6


@tool(read_only=True)
async def look(number: int) -> int:
    return number


async def model(request):
    return ToolCall("look", {"number": request.replies}) if request.replies < TURNS - 1 else "Done."


looker = Agent("looker", model=model, tools=[look])


def claims(run):
    return [record for record in run.journal() if record.kind == "claim"]


def dispatches(run):
    return [claim.dispatch for claim in claims(run)]


def commits(run):
    return [record.seq for record in run.journal() if record.kind == "commit"]


def announced(book, run):
    """Return the `journal_seq` of each event in the run's history."""

    async def read():
        history = book.core.connection.read(HISTORY, book.core.connection.names.history(run.id))
        return [decode(stored.data) async for stored in history]

    if run.status == "completed":  # the last events follow the result
        wait_until(lambda: "run.completed" in [event.type for event in book.core.service.call(read)])
    return [event.journal_seq for event in book.core.service.call(read) if event.type.startswith("step.")]


async def redeliver(connection):
    """Do to the task of the run `r` what the end of its ack wait would do."""
    task = await connection.last(TASKS, connection.names.task("looker", "r", "agent", 1))
    assert task is not None, "the task was acknowledged"
    consumer = f"{connection.names.stream(TASKS)}.{connection.names.stream('w-looker')}"
    info = await connection.api.call(f"CONSUMER.INFO.{consumer}")
    subject = f"$JS.ACK.{consumer}.1.{task.seq}.{info['delivered']['consumer_seq']}.0.0"
    await connection.request(subject, b"-NAK", DEADLINE)


@contextmanager
def held(book, failpoint, iteration, agent=looker, **options):
    """Start the run `r`, and keep its holder at a failpoint during the block."""
    reached = threading.Event()
    released = threading.Event()

    def hook(point):
        if (point.name, point.iteration) == (failpoint, iteration):
            reached.set()
            assert released.wait(DEADLINE)

    failpoints.set_hook(hook)
    try:
        run = book.start(agent, "Go.", run_id="r", **options)
        assert reached.wait(DEADLINE)
        yield run
    finally:
        failpoints.set_hook(None)
        released.set()


def test_each_turn_has_a_claim_a_commit_and_an_event_but_no_dispatch(book):
    run = book.start(looker, "Go.")
    assert run.wait() == "Done."
    fork = run.fork(at=4, code=looker)
    assert fork.wait() == "Done."

    for finished in (run, fork):
        assert dispatches(finished) == [1] * TURNS
        assert announced(book, finished) == commits(finished)
        assert finished.info.turns == TURNS
    assert book.core.engine.counts == {"accepted": 2}


def test_a_turn_writes_only_its_records_a_snapshot_and_an_event(new_book):
    book = new_book(ack_wait=NEVER)
    subjects = []

    async def note(message):
        is_delivery = (message.reply or "").startswith("$JS.ACK")
        if not is_delivery:
            subjects.append(message.subject)

    with held(book, "after_commit", 0) as run:
        book.core.service.call(book.core.connection.subscribe, ">", note)
    run.wait()

    names = book.core.connection.names
    wait_until(lambda: subjects.count(names.run("r")) >= TURNS)
    records = [names.journal("r", "agent")] * 5  # the claim, the reply, the intent, the result and the commit
    turn = [names.run("r"), names.event("r", applied=True), *records]
    task_ack = rf"\$JS\.ACK\.{names.stream(TASKS)}"
    sent = [subject for subject in subjects if subject in turn or re.match(task_ack, subject)]
    assert sent[: 4 * len(turn)] == 4 * turn


def requests_to(book, subject):
    """Return a list that collects the bodies of the JetStream API requests on `subject`."""
    bodies = []

    async def note(message):
        bodies.append(message.data.decode())

    book.core.service.call(book.core.connection.subscribe, f"$JS.API.{subject}", note)
    return bodies


def test_only_a_chosen_id_is_checked_for_a_leftover_journal(book):
    lookups = requests_to(book, f"STREAM.INFO.{book.core.connection.names.stream(JOURNAL)}")

    generated = book.start(looker, "Go.")
    book.start(looker, "Go.", run_id="chosen")

    wait_until(lambda: any("chosen" in lookup for lookup in lookups))
    assert not any(generated.id in lookup for lookup in lookups)


def test_the_engine_does_not_read_the_snapshot_that_its_own_holder_has_saved(new_book, monkeypatch):
    monkeypatch.setattr(write_notices, "_POLL_SECONDS", NEVER)
    book = new_book(ack_wait=NEVER)
    reads_at_save = []

    def hook(point):
        if (point.name, point.iteration) == ("after_save", TURNS - 1):
            reads_at_save.append(len(reads))

    reads = requests_to(book, f"DIRECT.GET.{book.core.connection.names.stream(RUNS)}")
    failpoints.set_hook(hook)
    try:
        book.start(looker, "Go.", run_id="r")
        wait_until(lambda: reads_at_save)
    finally:
        failpoints.set_hook(None)

    assert reads_at_save == [1], "only the worker reads it, when it takes the task"


def test_a_new_run_reads_only_its_snapshot_and_sends_an_engine_only_its_end(new_book, monkeypatch):
    monkeypatch.setattr(write_notices, "TRUSTED_SECONDS", NEVER)
    monkeypatch.setattr(write_notices, "_POLL_SECONDS", NEVER)
    monkeypatch.setattr(fenced_writer, "_JUST_NOW", -1)
    monkeypatch.setattr(fenced_writer, "_AFTER_CLAIM", NEVER)
    book = new_book(ack_wait=NEVER)
    connection = book.core.connection
    requests = requests_to(book, ">")

    run = book.start(looker, "Go.")

    def reads():
        return [json.loads(body) for body in requests if run.id in body]

    settling = {"subjects_filter": connection.names.subject("input", run.id, ">")}
    wait_until(lambda: settling in reads())
    assert reads() == [{"last_by_subj": connection.names.run(run.id)}, settling]
    wait_until(lambda: not book.core.worker.holding)
    assert book.core.service.call(connection.subjects, HISTORY, connection.names.history(run.id)) == {
        connection.names.event(run.id, applied=True): TURNS,
        connection.names.event(run.id): 1,
    }


@pytest.mark.rule("the-holder-continues")
def test_a_run_that_has_changed_during_its_last_turn_is_completed_by_its_event(book):
    with held(book, "after_commit", TURNS - 1) as run:
        book.core.call(control.allow, run.id, {"max_iterations": 77})
    wait_until(lambda: not book.core.worker.holding)
    assert book.core.service.call(book.core.connection.count, HISTORY, book.core.connection.names.event("r"))
    assert run.wait() == "Done."
    assert snapshot_of(run).step.loop.max_iterations == 77
    assert announced(book, run) == commits(run)


def test_a_waiter_decodes_no_snapshot_between_turns(book):
    turns = []

    def has_ended(snapshot):
        turns.append(storage.decode_snapshot(snapshot, "r").step.turns)
        return turns[-1] == TURNS

    async def watch():
        async with book.core.connection.notices(book.core.connection.names.run("r"), has_ended) as ended:
            await asyncio.to_thread(book.start, looker, "Go.", run_id="r")
            await asyncio.wait_for(ended.wait(), DEADLINE)

    book.core.service.call(watch)
    assert set(turns) == {0, TURNS}


def test_a_heartbeat_does_not_mistake_the_next_turn_for_a_takeover(new_book):
    run = new_book(ack_wait=NEVER, heartbeat=0.0001).start(looker, "Go.")
    assert run.wait() == "Done."
    assert {(claim.dispatch, claim.delivery) for claim in claims(run)} == {(1, 1)}


def test_an_overdue_turn_that_has_committed_does_not_time_out_the_next(book):
    connection = book.core.connection
    timed = Agent("looker", model=model, tools=[look], timeout=NEVER)
    overdue = Stopwatch(connection)
    overdue._started -= timedelta(seconds=10 * NEVER)

    with held(book, "after_claim", 1, timed) as run:
        current = book.core.call(storage.require, "r")
        seen = current.snapshot.with_step(iteration=0)  # by a heartbeat, just before the first turn's commit
        book.core.call(end_if_overdue, seen, dispatch_of(seen), overdue)
        assert book.core.call(storage.require, "r").seq == current.seq

    assert run.wait() == "Done."


@pytest.mark.rule("the-holder-continues")
def test_a_limit_that_is_set_between_turns_halts_the_run(book):
    with held(book, "after_commit", 1) as run:
        book.core.call(control.allow, run.id, {"max_iterations": 4})
    wait_until(lambda: run.status == "halted" or len(claims(run)) == TURNS)
    assert claims(run)[-1].iteration == 3
    with pytest.raises(LimitReached):
        run.wait()


def test_a_cancellation_between_turns_starts_no_further_turn(book):
    with held(book, "after_commit", 1) as run:
        run.cancel()
    with pytest.raises(RunCancelledError):
        run.wait()
    assert book.core.service.call(book.core.worker.drain, DEADLINE)
    assert claims(run)[-1].iteration == 1


def test_a_stop_between_turns_ends_the_answer_in_the_next_turn(book):
    with held(book, "after_commit", 1, conversation=True) as run:
        assert run.stop()
    with pytest.raises(RunStopped):
        run.wait()
    assert [record.iteration for record in run.journal() if record.kind == "stopped"] == [2]


@pytest.mark.rule("the-holder-continues")
def test_a_steer_between_turns_is_read_by_the_next_turn_and_settled(book):
    with held(book, "after_event", 1) as run:
        run.steer("Hurry.")
    run.wait()

    assert [record.iteration for record in run.journal() if record.kind == "input.placed"] == [2]
    (steer,) = book.core.call(inputs.listed, "r", "agent")
    assert steer.state == "done"
    assert dispatches(run) == [1] * TURNS


@pytest.mark.rule("the-holder-continues")
@pytest.mark.parametrize("failpoint", ["after_commit", "after_save"])
def test_a_resume_between_turns_leaves_the_run_to_its_holder(book, failpoint):
    with held(book, failpoint, 1) as run:
        assert book.core.call(control.resume, "r") == "viewing"
    run.wait()
    assert dispatches(run) == [1] * TURNS


@pytest.mark.rule("the-holder-continues")
@pytest.mark.parametrize("how", ["drain", "unregister"])
def test_a_worker_that_takes_no_more_tasks_releases_the_run_after_its_turn(book, how):
    with held(book, "after_model", 1) as run:
        if how == "drain":
            book.core.service.call(book.core.worker.drain, 0)
        else:
            book.unregister(looker)
    wait_until(lambda: not book.core.worker.holding)
    assert len(claims(run)) == len(commits(run)) == 2


@pytest.mark.rule("the-holder-continues")
def test_the_next_turn_uses_the_agent_that_has_replaced_the_first(book):
    async def edited_model(_):
        return "Edited."

    edited = book.core.definitions.as_started(Agent("looker", model=edited_model, tools=[look]))
    with held(book, "after_model", 1) as run:
        # As a notebook does for a steer after an edit. The snapshot does not change.
        book.core.service.call(book.core.worker.known.schedule, snapshot_of(run), edited, "steer")
    assert run.wait() == "Edited."
    assert run.info.turns == 3


def test_a_waiter_gets_the_snapshot_that_its_book_is_saving_only_if_that_is_stored(book):
    connection = book.core.connection

    async def save_and_wait(current):
        saving = storage.save(connection, current.snapshot, current.seq)
        return await asyncio.gather(saving, storage.being_saved(connection, "r", DEADLINE))

    book.start(looker, "Go.", run_id="r").wait()
    current = book.core.call(storage.require, "r")
    saved, handed = book.core.service.call(save_and_wait, current)
    assert saved.seq > current.seq
    assert handed is saved
    assert book.core.service.call(save_and_wait, current) == [None, None]


@pytest.mark.rule("the-holder-continues")
def test_a_long_run_lets_a_queued_run_have_the_only_slot(new_book, monkeypatch):
    monkeypatch.setattr(worker, "_TIME_SLICE", 0)
    book = new_book(concurrency=1)
    with held(book, "after_model", 0) as run:
        queued = book.start(looker, "Go.")
    assert run.wait() == queued.wait() == "Done."
    assert claims(queued)[0].seq < claims(run)[1].seq

    wait_until(lambda: not book.core.service.call(book.core.connection.count, TASKS, ">"))
    alone = book.start(looker, "Go.")
    alone.wait()
    assert dispatches(alone) == [1] * TURNS


def test_a_long_run_does_not_hold_back_the_ack_floor_that_reveals_lost_tasks(book, monkeypatch):
    monkeypatch.setattr(worker, "_MAX_TASK_SECONDS", -1)

    with held(book, "after_commit", 2) as run:
        assert dispatches(run) == [1, 2, 3]
        wait_until(lambda: book.core.service.call(book.core.connection.ack_floor, TASKS, "w-looker") > 0)

    assert run.wait() == "Done."


def test_the_next_turn_does_not_wait_for_a_handler_that_never_returns(new_book):
    @handler("lingering")
    async def lingering(ctx):
        await ctx.journal()
        if ctx.iteration == 1:
            await ctx.complete("Done.")
            return
        await ctx.continue_()
        await asyncio.Event().wait()

    assert new_book(ack_wait=NEVER, heartbeat=0.01).start(lingering).wait(DEADLINE) == "Done."


@pytest.mark.rule("the-holder-continues")
def test_a_holder_that_finds_a_later_turn_of_its_dispatch_leaves_the_task(book, caplog):
    async def overtake():
        current = await storage.require(book.core.connection, "r")
        event = await storage.unaccepted_event(book.core.connection, current.snapshot)
        following = continued_in_place(current.snapshot, event, now_of(book.core.connection))
        assert await storage.save(book.core.connection, following, current.seq)

    book.core.service.call(book.core.engine.stop)  # it would replace a missing task
    with held(book, "after_commit", 1) as run:
        book.core.service.call(overtake)
    wait_until(lambda: not book.core.worker.holding)
    book.core.call(redeliver)
    wait_until(lambda: len(commits(run)) == TURNS or "Run r is halted" in caplog.text)
    assert len(commits(run)) == TURNS
    assert claims(run)[2].delivery > 1


@pytest.mark.rule("a-fork-survives-crashes")
@pytest.mark.parametrize("failpoint", ["after_save", "after_commit"])
def test_a_redelivery_resumes_a_later_turn_of_its_dispatch_and_loses_no_event(failpoint, new_book):
    with new_book(ack_wait=NEVER) as first:
        first.start(looker, "Go.", run_id="original").wait()
    book = new_book(ack_wait=NEVER)
    book.core.service.call(forking.fork, book.core, "original", ForkChange("r", at=-1), elsewhere=True)
    with crashlab.holder(looker, settings=book.settings, fault=f"{failpoint}@2") as child:
        child.wait()
    book.core.call(redeliver)
    run = book.get("r")
    with crashlab.holder(looker, settings=book.settings):
        assert run.wait(DEADLINE) == "Done."
        assert announced(book, run) == commits(run)
    assert [claim.iteration for claim in claims(run)] == list(range(TURNS))


@pytest.mark.parametrize("failpoint", ["after_commit", "after_save", "after_event"])
def test_a_holder_that_was_killed_between_turns_is_replaced_without_the_ack_wait(failpoint, new_book):
    book = new_book(ack_wait=NEVER)
    with crashlab.holder(looker, settings=book.settings, fault=f"{failpoint}@2", start="r", input="Go.") as child:
        child.wait()
    run = book.start(looker, "Go.", run_id="r")
    assert run.wait(DEADLINE) == "Done."
    assert announced(book, run) == commits(run)


@pytest.mark.rule("the-holder-continues")
def test_publishing_the_event_of_another_holder_leaves_the_task(book):
    """That holder may be alive, and about to save the next turn under the same dispatch."""
    book.core.service.call(book.core.engine.stop)
    options = {"engine": False, "fault": "after_commit@0", "start": "r", "input": "Go."}
    with crashlab.holder(looker, settings=book.settings, **options) as child:
        child.wait()
    book.register(looker)
    book.core.call(redeliver)
    wait_until(lambda: announced(book, book.get("r")))
    assert book.core.service.call(book.core.worker.drain, DEADLINE)
    task = book.core.connection.names.task("looker", "r", "agent", 1)
    assert book.core.service.call(book.core.connection.last, TASKS, task)
