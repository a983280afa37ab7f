"""Inputs over the death of holders: each is read once, at one place, in the order of submission."""

from __future__ import annotations

import asyncio
import random

import pytest
from support.agents import fleet
from support.deadlines import DEADLINE
from support.processes import wait_until

from agentbook.book.runtime.definitions import first_snapshot
from agentbook.durable.journal.records import InputPlaced
from agentbook.durable.runs import inputs


def start(book, name, run="r"):
    book.core.service.call(book._starter.create, first_snapshot(fleet.INPUTS[name], run, "go", book=book.core.id))
    return book.get(run)


def placed(run):
    return [record.request_id for record in run.journal() if isinstance(record, InputPlaced)]


@pytest.mark.rule("messages-are-read-once")
@pytest.mark.parametrize(
    ("failpoint", "nth", "proof"),
    [
        ("after_claim", 1, lambda kinds, states: kinds[-1] == "claim" and states == ["queued"] * 3),
        ("after_input_reserved", 2, lambda kinds, states: states == ["placed", "reserved", "queued"]),
        (
            "after_input_placed", 2,
            lambda kinds, states: kinds[-2:] == ["input.placed"] * 2 and states == ["placed", "reserved", "queued"],
        ),
        ("after_commit", 1, lambda kinds, states: kinds[-1] == "commit" and states == ["placed"] * 3),
    ],
)  # fmt: skip
def test_a_holder_that_dies_while_it_reads_has_its_inputs_read_once_and_in_order(reader, member, failpoint, nth, proof):
    member("engine")
    run = start(reader, "reader")
    for number in range(3):
        run.steer(number, request_id=f"z{3 - number}")
    victim = member("worker", failpoint, nth)
    assert victim.wait(DEADLINE) == -9
    states = [each.state for each in run.inputs()]
    assert proof([record.kind for record in run.journal()], states), (states, run.journal())
    member("worker")
    run.steer("end", request_id="end")
    assert run.wait() == [0, 1, 2, "end"]
    assert placed(run) == ["z3", "z2", "z1", "end"]
    wait_until(lambda: [each.state for each in run.inputs()] == ["done"] * 4)
    assert run.check()


def test_an_input_that_comes_after_the_recorded_answer_is_not_done_unseen(reader, member):
    member("engine")
    victim = member("worker", "after_model", 1)
    run = start(reader, "listener")
    assert victim.wait(DEADLINE) == -9
    assert [record.kind for record in run.journal()] == ["claim", "model"]
    run.steer("after the answer", request_id="late")
    member("worker")
    assert run.wait() == "told ['go', 'after the answer']"
    wait_until(lambda: [each.state for each in run.inputs()] == ["done"])
    assert run.inputs()[0].iteration == 1
    assert sum(record.kind == "model" for record in run.journal()) == 2
    assert run.check()


def test_the_inputs_of_twenty_clients_are_each_read_once_though_the_worker_is_killed_twice(reader, member):
    seed = random.SystemRandom().randrange(1_000_000)
    print(f"seed {seed}")
    rng = random.Random(seed)
    member("engine")
    workers = [member("worker")]
    run = start(reader, "reader")
    sent, killed_twice = [], asyncio.Event()

    async def client(number):
        for at in range(15):
            if at == 14:
                await killed_twice.wait()
            request_id = f"c{number}-{at}"
            await inputs.submit(
                reader.core.connection,
                "r",
                None,
                request_id=request_id,
                mode="steer",
                content=request_id,
                redactor=reader.core.redactor,
            )
            sent.append(request_id)
            await asyncio.sleep(rng.random() * 0.3)

    async def clients():
        await asyncio.gather(*(client(number) for number in range(20)))

    sending = reader.core.service.submit(clients())
    for share in (75, 180):
        wait_until(lambda share=share: len(sent) >= share)
        assert not sending.done(), "the kill fell after the last submission"
        workers[-1].kill()
        workers.append(member("worker"))
    reader.core.service.loop.call_soon_threadsafe(killed_twice.set)
    sending.result(DEADLINE)
    run.steer("end", request_id="end")
    read = run.wait()
    assert len(read) == len(set(read)) == 301
    for number in range(20):
        mine = [each for each in read if each.startswith(f"c{number}-")]
        assert mine == [f"c{number}-{at}" for at in range(15)], "one client's inputs keep their order"
    wait_until(lambda: {each.state for each in run.inputs()} == {"done"})
    assert len(run.inputs()) == 301
    assert placed(run) == [each.request_id for each in run.inputs()]
    assert run.check()
