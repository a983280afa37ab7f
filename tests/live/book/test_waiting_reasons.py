"""The notices for a script that waits for a run: what blocks the run, and which command to use."""

import logging
import os
import pty
import subprocess
import sys
import threading
from datetime import timedelta
from pathlib import Path

import pytest
from support.agents import held
from support.agents.ledger import Ledger
from support.deadlines import DEADLINE, NEVER
from support.processes import python, wait_until

from agentbook import (
    Agent,
    ModelError,
    ModelReply,
    RetryPolicy,
    ScriptedModel,
    ToolCall,
    crashlab,
    handler,
    tool,
    workflow,
)
from agentbook.book.runtime.definitions import first_snapshot
from agentbook.book.waiting import waiting_reasons
from agentbook.durable.runs import liveness

ENVIRONMENT = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}


@tool(replay="unsafe", approve=True)
async def refund(cents: int) -> str:
    """Pay back."""
    return "paid back"


@pytest.fixture
def told(caplog, monkeypatch):
    """What was said so far."""
    monkeypatch.setattr(waiting_reasons, "_PAUSE", 0.05)
    caplog.set_level(logging.INFO, "agentbook.book.waiting.waiting_reasons")
    return lambda: [
        record.getMessage() for record in caplog.records if record.name == "agentbook.book.waiting.waiting_reasons"
    ]


@pytest.fixture
def waiting():
    """Waits for runs as a script does, until the test ends."""
    threads = []

    def wait(run):
        threads.append(threading.Thread(target=run.wait))
        threads[-1].start()

    yield wait
    for thread in threads:
        thread.join(DEADLINE)


@pytest.fixture
def polls(monkeypatch):
    """What each poll of a waiting script has found. A reason is reported after the second poll that finds it."""
    found, poll = [], waiting_reasons.waiting_reasons

    async def recorded(book, run, known):
        reasons = await poll(book, run, known)
        found.append(reasons)
        return reasons

    monkeypatch.setattr(waiting_reasons, "waiting_reasons", recorded)
    return found


@pytest.fixture
def patient_probes(monkeypatch):
    """Keep a holder that is slow to reply from being reported as unresponsive."""
    monkeypatch.setattr(liveness, "SILENCE", NEVER)


def test_an_approval_is_reported_once_with_its_command(book, told, waiting, polls, caplog):
    run = book.start(Agent("payer", model=ScriptedModel([ToolCall("refund", {"cents": 5}), "done"]), tools=[refund]))
    wait_until(lambda: run.status == "waiting")
    waiting(run)
    wait_until(told)
    (line,) = told()
    assert f"run {run.id} needs your input: May refund(cents=5) run?" in line
    assert f"agentbook approve {run.id} 1.1" in line
    assert f"AGENTBOOK_NAMESPACE={book.settings.namespace} agentbook approve" in line
    polls.clear()
    waiting(run)
    wait_until(lambda: len(polls) >= 6)
    assert told() == [line]
    run.approve(f"{run.id}.agent.0.1")
    assert (waiting_reasons.log.name, logging.WARNING, line) in caplog.record_tuples, "it shows without a terminal"


@pytest.mark.usefixtures("patient_probes")
def test_model_retries_are_reported_with_the_cause(book, told, waiting):
    up = threading.Event()

    class Away:
        name = "away"
        retry = RetryPolicy(max_attempts=100, backoff="fixed", delay=0.5)

        async def respond(self, request):
            if not up.is_set():
                raise ModelError("away gave no answer: the connection failed.", retriable=True)
            return ModelReply(text="here")

    run = book.start(Agent("clerk", model=Away()), run_id="r")
    wait_until(lambda: any(record.kind == "model.failed" for record in run.journal()))
    waiting(run)
    wait_until(told)
    (line,) = told()
    assert line.startswith("run r is retrying its model: away gave no answer: the connection failed. Is the model")
    up.set()


def test_a_wait_for_an_instant_says_that_no_process_is_needed(new_book, clock, told, waiting):
    @handler("later")
    async def later(ctx):
        if ctx.woken is None:
            await ctx.pause(until=clock.now() + timedelta(hours=1))
        await ctx.complete("woken")

    run = new_book(clock=clock).start(later, run_id="r")
    wait_until(lambda: run.status == "waiting")
    waiting(run)
    wait_until(told)
    (line,) = told()
    clock.advance(timedelta(hours=1))
    assert line.startswith("run r is waiting until 20")
    assert "No process is needed until then" in line


@pytest.mark.usefixtures("patient_probes")
def test_a_call_with_a_timeout_is_not_reported_as_a_wait(book, told, waiting, polls):
    began, go = threading.Event(), threading.Event()

    def look():
        began.set()
        go.wait(DEADLINE)

    @workflow("bounded")
    async def bounded(run, _):
        async with run.timeout("decide", days=3):
            await run.step("look", look, replay="safe")

    run = book.start(bounded, run_id="r")
    assert began.wait(DEADLINE)
    waiting(run)
    wait_until(lambda: len(polls) >= 3)
    notices = told()
    go.set()
    assert notices == []


def test_a_run_without_a_worker_reports_which_one_is_needed(book, told, waiting):
    clerk = Agent("clerk", model=ScriptedModel(["done"]))
    book.core.service.call(book._starter.create, first_snapshot(clerk, "r", "hi", book=book.core.id))
    waiting(book.get("r"))
    wait_until(told)
    (line,) = told()
    assert line.startswith("run r needs its script, or an available worker for clerk. Run: ")
    assert line.endswith("agentbook worker FILE")
    book.register(clerk)


def test_a_run_of_a_dead_process_reports_when_and_how_it_recovers(new_book, told, waiting, tmp_path, monkeypatch):
    monkeypatch.setenv("LEDGER", str(tmp_path / "ledger"))
    book = new_book(ack_wait=600)
    with crashlab.holder(held.agent, settings=book.settings, start="r", input="hi") as child:
        wait_until(lambda: Ledger(tmp_path / "ledger").count("hold") == 1)
        child.kill()
    wait_until(lambda: book.core.call(liveness.ask_holder, "r", "agent") is None)
    book.register(held.agent)
    waiting(book.get("r"))
    wait_until(told)
    (line,) = told()
    assert "run r lost its worker, and will be recovered within 600 s" in line
    subprocess.run(line.split("Run: ")[1], shell=True, check=True, env=ENVIRONMENT, stdout=subprocess.DEVNULL)


SCRIPT = """
import agentbook

@agentbook.workflow("release")
async def release(run, version):
    return await run.ask("go", f"Release {version}?", bool)

with agentbook.open(dir=DIR, durability="process", namespace=NAMESPACE) as book:
    print(book.start(release, "1.0", run_id="r").wait())
"""


def test_the_command_printed_on_a_terminal_works(agentbook_settings, tmp_path):
    names = {"DIR": str(agentbook_settings.dir), "NAMESPACE": agentbook_settings.namespace}
    script = "".join(f"{name} = {value!r}\n" for name, value in names.items()) + SCRIPT
    ours, theirs = pty.openpty()
    with python(script, stderr=theirs, env=ENVIRONMENT) as child, os.fdopen(ours, "rb", 0) as terminal:
        os.close(theirs)
        # On a slow machine, other notices may come first.
        line = next(line for line in map(bytes.decode, terminal) if "needs your input" in line)
        assert line.startswith("agentbook: run r needs your input: Release 1.0? Run: ")
        command = line.partition("Run: ")[2].strip().rpartition(" ")[0]
        subprocess.run(f"{command} true", shell=True, check=True, env=ENVIRONMENT, stdout=subprocess.DEVNULL)
        assert child.communicate(timeout=DEADLINE)[0] == "True\n"


@pytest.mark.usefixtures("patient_probes")
def test_a_fast_run_prints_no_notice(book, told, waiting, polls):
    began, go = threading.Event(), threading.Event()

    @tool(replay="safe")
    def slow() -> str:
        """Take a while, as work does."""
        began.set()
        go.wait(DEADLINE)
        return "slow"

    run = book.start(Agent("a", model=ScriptedModel([ToolCall("slow"), "done"]), tools=[slow]))
    assert began.wait(DEADLINE)
    waiting(run)
    wait_until(lambda: len(polls) >= 3)
    notices = told()
    go.set()
    assert notices == []


@pytest.mark.usefixtures("patient_probes")
def test_starting_a_held_run_reports_the_holder_and_how_to_take_over(book, new_book, told, waiting):
    began, go = threading.Event(), threading.Event()

    @workflow()
    async def slow(run, given):
        return await run.step("work", lambda: began.set() or go.wait(DEADLINE))

    book.start(slow, run_id="r")
    assert began.wait(DEADLINE)
    late = new_book()
    late.core.name = "another process"
    waiting(late.start(slow, run_id="r"))
    wait_until(told)
    go.set()
    assert f"is held by {book.core.name}" in told()[0]
    assert "book.attach('r', force=True)" in told()[0]
