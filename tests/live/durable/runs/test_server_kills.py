"""A killed server brings back nothing that was withdrawn or purged (internals/storage.md, Replaced entries)."""

import pytest
from support.deadlines import DEADLINE
from support.nats_servers import NatsServer
from support.processes import wait_until

import agentbook
from agentbook import Agent, ScriptedModel, ToolCall, tool
from agentbook.base.errors import RunEnded
from agentbook.durable.journal import fold_cache
from agentbook.durable.runs import inputs, retention
from agentbook.jetstream.client.streams import INPUTS, JOURNAL, MEMO, RUNS


@tool(read_only=True, approve=True)
def look_up() -> str:
    return "Found."


AGENT = Agent("clerk", model=ScriptedModel([ToolCall("look_up"), "Done.", "Noted."]), tools=[look_up])


@pytest.fixture
def server(tmp_path):
    server = NatsServer(tmp_path / "nats").start()
    yield server
    server.kill()


@pytest.fixture
def book(server):
    with agentbook.open(f"nats://127.0.0.1:{server.port}") as book:
        yield book


def asking(book, run_id, **options):
    run = book.start(AGENT, "secret question", run_id=run_id, **options)
    (approval,) = run.pending(DEADLINE)
    return run, approval.subject


def stored(book, stream, *subject):
    connection = book.core.connection

    async def read():
        if await connection.last(stream, connection.names.subject(*subject)) is None:
            return []
        return [message.data async for message in connection.read(stream, connection.names.subject(*subject))]

    return book.core.service.call(read)


def kill(server, book):
    """Kill and restart the server, after a write to each stream that outdates its index."""
    connection = book.core.connection
    run, _ = asking(book, "bystander")
    run.steer("Hello.")
    book.core.service.call(connection.publish, connection.names.memo("bystander", "other"), b"")
    server.kill()
    server.start()


@pytest.mark.rule("removed-stays-removed")
def test_a_settled_input_does_not_return_after_it_has_expired(server, book, monkeypatch):
    monkeypatch.setattr(inputs, "SETTLED_TTL", "1s")
    asking(book, "older")[0].steer("This input keeps the server from deleting the whole file.")
    run, approval = asking(book, "r", conversation=True)
    assert run.withdraw(run.follow_up("Close my account.").request_id)
    run.follow_up("What do you charge?")
    run.approve(approval)
    assert run.wait() == "Noted."
    wait_until(lambda: all(item.mode == "answer" for item in run.inputs()))
    kill(server, book)
    assert [item.state for item in run.inputs() if item.mode != "answer"] == []


@pytest.mark.rule("removed-stays-removed")
def test_an_input_stays_withdrawn_if_the_server_dies_before_it_deletes_the_queued_state(book, monkeypatch):
    """Each write here lacks its deletion, as if the server had been killed between the two."""
    monkeypatch.setattr(inputs, "SETTLED_TTL", "1s")
    monkeypatch.setattr(inputs, "REPLACE", {})
    run, _ = asking(book, "r")
    assert run.withdraw(run.steer("Close my account.").request_id)
    connection = book.core.connection
    subject = connection.names.subject("input", "r", ">")
    wait_until(lambda: "Nats-TTL" not in book.core.service.call(connection.last, INPUTS, subject).headers)
    assert [item.state for item in run.inputs()] == ["withdrawn"]


@pytest.mark.rule("removed-stays-removed")
def test_a_purged_run_does_not_return_after_its_journal_has_expired(server, book, monkeypatch):
    monkeypatch.setattr(retention, "TOMBSTONE_TTL", "1s")
    monkeypatch.setattr(fold_cache, "_SMALLEST_MEMO", 0)
    book.core.service.call(book.core.connection.publish, book.core.connection.names.memo("older", "other"), b"")
    asking(book, "older")[0].steer("This input keeps the server from deleting the whole file.")
    run, approval = asking(book, "r", conversation=True)
    run.approve(approval)
    run.wait()
    run.follow_up("secret " * 5000)
    run.wait()
    run.cancel()
    wait_until(lambda: all(item.state == "done" for item in run.inputs()))
    book.purge("r")
    wait_until(lambda: not stored(book, JOURNAL, "journal", "r", "*"))
    kill(server, book)
    found = {
        "snapshots": [b"secret" in data for data in stored(book, RUNS, "run", "r")],
        "records": len(stored(book, JOURNAL, "journal", "r", "*")),
        "inputs": len(stored(book, INPUTS, "input", "r", ">")),
        "memos": len(stored(book, MEMO, "memo", "r", "*")),
    }
    assert found == {"snapshots": [False], "records": 0, "inputs": 0, "memos": 0}
    with pytest.raises(RunEnded, match="purged"):
        asking(book, "r", conversation=True)
