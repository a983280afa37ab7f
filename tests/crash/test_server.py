"""The server's death in the middle of a turn, and the life of a folder's server with its books."""

import threading
import time

import pytest
from support.agents.ledger import Ledger
from support.deadlines import DEADLINE, NEVER
from support.processes import alive, wait_until

import agentbook
from agentbook import Agent, ScriptedModel, ToolCall, crashlab, tool
from agentbook.base import system
from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded
from agentbook.testing import audit

GRACE = 2.0


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """Settings of a folder of the test's own."""
    monkeypatch.setenv("LEDGER", str(tmp_path / "ledger"))
    return Settings(dir=tmp_path / "store", durability="process", server_grace=GRACE, ack_wait=NEVER)


@pytest.mark.rule("a-killed-server-loses-nothing")
@pytest.mark.parametrize("where", ["model", "tool"])
def test_the_supervisor_brings_a_killed_server_back_and_the_turn_goes_on(folder, monkeypatch, where):
    monkeypatch.setattr(
        "agentbook.agents.worker.worker._IDLE_SECONDS", NEVER
    )  # only the reconnect renews the worker's fetch
    reached, go_on = threading.Event(), threading.Event()
    starts = []

    def stop_at(place):
        starts.append(place)
        if place == where and not reached.is_set():
            reached.set()
            assert go_on.wait(DEADLINE)

    @tool(replay="unsafe")
    def refund() -> str:
        """Pay money back."""
        stop_at("tool")
        return "refunded"

    def first(request):
        stop_at("model")
        return ToolCall("refund")

    agent = Agent("billing", model=ScriptedModel([first, "refunded"]), tools=[refund])
    with agentbook.open(settings=folder) as book:
        run = book.start(agent, "hi", run_id="r")
        assert reached.wait(DEADLINE)
        server = embedded.status(folder).server_pid
        system.kill(server)
        wait_until(lambda: embedded.status(folder).server_pid not in (None, server))
        go_on.set()
        assert run.wait() == "refunded"
        assert starts == ["model", "tool"]
        assert len([record for record in run.journal() if record.kind == "claim"]) == 2
        assert embedded.status(folder).restarts == 1
    audit(folder)


def test_two_processes_in_one_folder_share_a_server_which_outlives_both_by_the_grace(folder):
    with (
        crashlab.holder("support.agents.billing:agent", settings=folder) as one,
        crashlab.holder("support.agents.billing:agent", settings=folder) as two,
    ):
        wait_until(lambda: (found := embedded.status(folder)) and len(found.leases) == 2)
        found = embedded.status(folder)
        assert found.grace == GRACE
        assert sorted(found.leases) == sorted([one.pid, two.pid])
        one.kill()
        one.wait(DEADLINE)
        wait_until(lambda: embedded.status(folder).leases == [two.pid])
        assert alive(found.server_pid)
        killed = time.monotonic()
        two.kill()
        two.wait(DEADLINE)
        wait_until(lambda: not alive(found.server_pid) and not alive(found.supervisor_pid))
        assert time.monotonic() - killed > GRACE - 0.5
    assert embedded.status(folder) is None


def test_the_last_book_out_does_not_take_the_others_server(folder):
    with agentbook.open(settings=folder) as book:
        with crashlab.holder("support.agents.billing:agent", settings=folder, start="r", input="hi"):
            wait_until(lambda: book.runs(status="completed"))
        assert book.get("r").check()
        assert book.start(Agent("other", model=ScriptedModel(["hello"])), "hi").wait() == "hello"
        assert Ledger(folder.dir.with_name("ledger")).count("refund") == 1
    audit(folder)
