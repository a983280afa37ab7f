"""The command that `why_stuck` advises continues the run. Each case leaves the run `r` stuck in one way."""

import asyncio
import shlex
import subprocess
import sys
from functools import partial

import pytest
from support.agents import held
from support.agents.ledger import Ledger
from support.deadlines import NEVER
from support.halting_agents import asks, calling, charge, look, send, start_with_bug
from support.handler_runs import snapshot
from support.processes import environment, wait_until
from typer.testing import CliRunner

from agentbook import Budget, crashlab, handler
from agentbook.blocks.claims import first_snapshot_of_block
from agentbook.book.reading.live_facts import at_work
from agentbook.book.reading.stuck_runs import why_stuck
from agentbook.book.runtime.code_loading import load_source
from agentbook.cli.app import app
from agentbook.durable.runs import storage

PLACEHOLDERS = {"VALUE": "blue", "TEXT": "Go on.", "N": "10", "FILE": "stuck_desk.py"}


def reason_of(book, kind):
    """Wait until the run is stuck for a reason of this kind, or with a pending item of this kind."""
    found = {}

    def is_stuck():
        for reason in book.core.call(why_stuck, snapshot(book.get("r")), positions=True):
            found[(reason.item or reason).kind] = reason
        return kind in found

    wait_until(is_stuck)
    return found[kind]


def advised_arguments(book, kind):
    first_choice = reason_of(book, kind).command.partition(" (")[0]
    program, *words = shlex.split(first_choice)
    assert program == "agentbook"
    return [PLACEHOLDERS.get(word, word) for word in words]


def follow_advice(book, kind):
    result = CliRunner().invoke(app, advised_arguments(book, kind), env=environment(book.settings))
    assert result.exit_code == 0, (result.output, result.exception)


def start(code, book, **options):
    return book.start(code, "Hello.", run_id="r", **options)


def waits_for(mode):
    @handler("listener")
    async def listener(ctx):
        if await ctx.place_inputs(mode):
            await ctx.complete()
        else:
            await ctx.continue_(until_input=mode)

    return listener


def suspended(book):
    run = start(asks, book)
    wait_until(lambda: run.status == "waiting")
    book.core.call(storage.change, "r", lambda run: run.model_copy(update={"suspended": "a copy"}))


CASES = {
    "approval": (partial(start, calling(send)), ["approval"]),
    "question": (partial(start, asks), ["question"]),
    "unknown outcome": (partial(start, calling(charge)), ["halt"]),
    "budget": (partial(start, calling(look), budget=Budget(max_model_calls=1)), ["budget"]),
    "limit": (partial(start, calling(look, max_iterations=1)), ["limit"]),
    "error": (partial(start_with_bug, r="billing"), ["error"]),
    "steer": (partial(start, waits_for("steer")), ["wait"]),
    "follow-up": (partial(start, waits_for("follow_up")), ["wait"]),
    "suspended": (suspended, ["suspended", "question"]),
}


@pytest.mark.parametrize(("provoke", "kinds"), CASES.values(), ids=CASES)
def test_the_advised_command_continues_the_run(book, provoke, kinds):
    provoke(book)
    for kind in kinds:
        follow_advice(book, kind)
    wait_until(lambda: book.get("r").status == "completed")


def test_the_advised_command_recovers_the_run_of_a_dead_worker(new_book, tmp_path, monkeypatch):
    monkeypatch.setenv("LEDGER", str(tmp_path / "ledger"))
    book = new_book(ack_wait=NEVER)
    with crashlab.holder(held.agent, settings=book.settings, start="r", input="hi") as child:
        wait_until(lambda: Ledger(tmp_path / "ledger").count("hold") == 1)
        child.kill()
    (tmp_path / held.GATE).touch()
    assert reason_of(book, "no_worker").is_interrupted
    book.register(held.agent)
    follow_advice(book, "lost_worker")
    assert book.get("r").wait() == held.ANSWER


@pytest.mark.parametrize(("version", "kind"), [(None, "no_worker"), ("1", "no_version")])
def test_the_advised_worker_continues_the_run(new_book, tmp_path, monkeypatch, version, kind):
    monkeypatch.setattr(sys, "path", list(sys.path))
    source = tmp_path / PLACEHOLDERS["FILE"]
    source.write_text(
        "from agentbook import Agent, ScriptedModel\n"
        f"desk = Agent('desk', model=ScriptedModel(['Hello.', 'Bye.']), version={version!r})\n"
    )
    with new_book() as first:
        start(load_source(str(source))["desk"], first, conversation=True).wait()
    sys.modules.pop(source.stem, None)
    book = new_book()
    book.get("r").follow_up("Bye.")
    command = [sys.executable, "-m", "agentbook", *advised_arguments(book, kind)]
    with subprocess.Popen(command, cwd=tmp_path, env=environment(book.settings)) as worker:
        try:
            assert book.get("r").wait() == "Bye."
        finally:
            worker.terminate()


def test_no_command_is_advised_for_a_run_that_only_its_cell_can_continue(new_book):
    async def cell(book):
        async with book.run("r") as run:
            await run.step("count", int)

    with new_book() as first:
        asyncio.run(cell(first))
    assert reason_of(new_book(), "no_caller").command == ""


@pytest.mark.anyio
async def test_a_holder_that_dies_while_it_is_probed_is_shown_as_gone(connection):
    run = first_snapshot_of_block("order", book="gone", created="2026-01-01T00:00:00.000Z")

    async def die(_):
        await holder.close()

    holder = await connection.subscribe(connection.names.holder(run.run, run.step_name), die)
    found = await at_work(connection, run, pauses={})
    assert (found.no_holder, found.silent) == (True, False)
