"""A book that is opened with `worker=False` submits runs, and workers execute them."""

import asyncio
import sys

import pytest
from support.deadlines import DEADLINE

import agentbook
from agentbook import Agent, RunHalted, ScriptedModel, workflow
from agentbook.base.errors import NotFound, UsageError
from agentbook.durable.journal.records import Claim


@pytest.fixture
def client(book):
    with agentbook.open(settings=book.settings, worker=False) as opened:
        opened.core.worker.name = "the client"  # both books are in this process
        yield opened


def claimants(run):
    return {record.worker for record in run.journal() if isinstance(record, Claim)}


@workflow()
async def paint(run, wall):
    colour = await run.ask("colour", "Which colour?", str)
    return f"{colour} {wall}"


@pytest.mark.rule("a-client-executes-nothing")
def test_a_client_starts_answers_and_awaits_a_run_that_a_worker_executes(book, client, caplog):
    book.register(paint)
    run = client.start(paint, "door", run_id="r")
    run.pending(timeout=DEADLINE)
    assert client.start(paint, "door", run_id="r").id == "r"
    run.answer("colour", "red")
    assert run.wait() == "red door"
    assert claimants(run) == {book.core.name}
    assert (client.status()["worker"], client.status()["types"]) == ("external", [])
    assert "No worker" not in caplog.text


@pytest.mark.rule("a-client-executes-nothing")
def test_a_run_without_a_worker_is_announced_and_outlives_its_client(book, client, caplog):
    agent = Agent("greeter", model=ScriptedModel(["Hello."]))
    run = client.start(agent, "Hi.", run_id="r")
    assert "No worker has answered that it serves this `greeter`, so run r waits" in caplog.text
    assert run.journal() == []
    client.close()
    book.register(agent)
    assert book.get("r").wait() == "Hello."


def test_a_client_needs_no_api_key(client, monkeypatch):
    monkeypatch.delenv("ANTHROPIC_API_KEY", raising=False)
    run = client.start(Agent("greeter", model="anthropic:claude-sonnet-4-5"), "Hi.")
    assert run.status == "running"
    run.cancel()


def test_the_rows_of_a_clients_batch_are_executed_by_a_worker(book, client):
    agent = Agent("greeter", model=ScriptedModel(["Hello."]))
    book.register(agent)
    client.map(agent, ["Hi.", "Hey."], name="greetings")
    runs = [client.get(info.id) for info in client.runs()]
    assert [(run.wait(), claimants(run)) for run in runs] == [("Hello.", {book.core.name})] * 2


@pytest.mark.rule("a-client-executes-nothing")
@pytest.mark.parametrize("how", ["resume", "resume_all", "attach", "start"])
def test_a_client_with_a_draft_of_the_code_leaves_a_resumed_run_to_the_worker(book, client, how, monkeypatch):
    errors = [LookupError("the bank is closed")]

    @workflow("pay")
    async def deployed(run, _):
        if errors:
            raise errors.pop()
        return "deployed"

    @workflow("pay")
    async def draft(run, _):
        return "draft"

    book.register(deployed)
    with pytest.raises(RunHalted):
        client.start(deployed, run_id="r").wait()
    monkeypatch.setattr(sys.modules["__main__"], "pay", draft, raising=False)
    resume = {
        "resume": client.get("r").resume,
        "resume_all": client.resume_all,
        "attach": lambda: client.attach("r", force=True),
        "start": lambda: client.start(draft, run_id="r"),
    }
    resume[how]()
    assert client.get("r").wait() == "deployed"
    assert client.status()["types"] == []


@pytest.mark.rule("a-client-executes-nothing")
def test_a_client_refuses_to_execute_code_and_says_what_to_do(client):
    async def block():
        async with client.run("r"):
            pass

    refused = (lambda: client.register(paint), lambda: asyncio.run(block()), lambda: asyncio.run(client.once("k", str)))
    for execute in refused:
        with pytest.raises(UsageError, match=r"opened with worker=False.*book\.start"):
            execute()
    with pytest.raises(NotFound, match="Import the agent or workflow"):
        client.start("paint")
    assert client.runs() == []
