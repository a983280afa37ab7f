"""The live graph, and the notice of a server outage."""

from __future__ import annotations

import os
import signal
from itertools import count

import pytest

numbers = count()


def ask(kernel, comm, **question):
    """Send a request as a view does, and wait for its reply."""
    request = f"view.{next(numbers)}"
    kernel.send(comm, {**question, "id": request})

    def replies():
        return [each for each in kernel.told(comm) if each.get("id") == request and each["type"] != "heard"]

    return kernel.until(replies)[0]


def told(kernel, comm, kind):
    return [each for each in kernel.told(comm) if each["type"] == kind]


def labels(kernel, comm):
    """The labels of the newest drawing."""
    return [node["label"] for node in told(kernel, comm, "graph")[-1]["forms"][0]["nodes"]]


def test_live_graph_follows_a_run_and_its_sub_agent(kernel):
    kernel.execute(
        "from agentbook import sub_agent\n"
        "script = ScriptedModel([ToolCall('ask', {'input': 'grows'}), 'done'])\n"
        "run = book.start(Agent('outer', model=script, tools=[sub_agent('ask', 'Ask it.', holder)]), 'x')"
    )
    card = kernel.execute("%graph run")
    graph = card.graph
    ask(kernel, graph, type="snapshot")
    kernel.until(lambda: '1.1/2.1 hold("grows") · ⋯ started' in labels(kernel, graph))
    kernel.open_gate("grows")
    kernel.until(lambda: labels(kernel, graph)[-3:] == ["1.1/3.0 model", "2.0 model", "finished"])
    hold = told(kernel, graph, "graph")[-1]["forms"][0]["nodes"][-4]
    assert "held" in str(ask(kernel, card.chat, type="panel", position=hold["position"]))
    (past,) = ask(kernel, graph, type="graph", record=2, folded=False)["forms"]
    assert [node["label"] for node in past["nodes"]] == ["x", "1.0 model", "running"]


def test_nothing_is_drawn_for_a_hidden_tab(kernel):
    kernel.execute("run = book.start(holder, 'unseen')")
    hidden, shown = (kernel.execute("%graph run").graph for _ in range(2))
    ask(kernel, shown, type="snapshot")
    kernel.until(lambda: '2.1 hold("unseen") · ⋯ started' in labels(kernel, shown))
    kernel.send(hidden, {"type": "hide", "id": ask(kernel, hidden, type="snapshot")["id"]})
    ask(kernel, hidden, type="graph", record=1)  # by its reply, the kernel has handled `hide`
    drawn = len(told(kernel, hidden, "graph"))
    kernel.open_gate("unseen")
    kernel.until(lambda: labels(kernel, shown)[-1] == "finished")
    ask(kernel, hidden, type="snapshot")  # its reply follows any drawing that is in progress
    assert "id" in told(kernel, hidden, "graph")[drawn]


PROCESSES = """
from contextlib import suppress
mine = str(book.settings.dir.absolute())
ours = {}
for each in Path("/proc").glob("[0-9]*"):
    with suppress(OSError):  # it may have ended meanwhile
        words = (each / "cmdline").read_text().split(chr(0))
        if any(mine in word for word in words) and int(each.name) != os.getpid():
            ours[int(each.name)] = words
(next(pid for pid, words in ours.items() if "nats-server" in words[0]),
 next(pid for pid, words in ours.items() if "nats-server" not in words[0]))
"""

GONE = "the server is not responding; retrying. If this persists, run `agentbook doctor`"


def gone(kernel, comm):
    """Return whether a view's latest message reports the outage."""
    last = [each for each in kernel.told(comm) if "frame" in each or each["type"] == "runs"][-1:]
    return GONE in str(last)


def test_each_view_reports_a_server_outage_until_it_ends(kernel):
    shown = kernel.execute("%%turn holder --run outlives -o run\noutlives").chat
    board = kernel.execute("%agentbook").dashboard
    graph = kernel.execute("%graph outlives").graph
    for comm in (shown, board, graph):
        ask(kernel, comm, type="snapshot")
    server, supervisor = kernel.value(PROCESSES)[1:-1].split(",")
    # The supervisor would start another one at once.
    os.kill(int(supervisor), signal.SIGSTOP)
    os.kill(int(server), signal.SIGKILL)
    try:
        for comm in (shown, board):
            kernel.until(lambda comm=comm: gone(kernel, comm))
    finally:
        os.kill(int(supervisor), signal.SIGCONT)
    for comm in (shown, board):
        kernel.until(lambda comm=comm: not gone(kernel, comm))
    kernel.open_gate("outlives")
    assert kernel.value("await run") == "'done'"
    kernel.until(lambda: labels(kernel, graph)[-1] == "finished")


@pytest.mark.parametrize("view", ["dashboard", "graph"])
def test_a_view_reports_an_outage_that_blocks_one_of_its_reads(kernel, view):
    # The dashboard polls a cell's run, and the graph a sub-agent, more often than a frozen server is detected.
    cell = kernel.execute(
        "async with book.run('polled') as polled:\n"
        "    await polled.step('read', str, replay='safe')\n"
        "from agentbook import sub_agent\n"
        f"script = ScriptedModel([ToolCall('ask', {{'input': '{view}'}}), 'done'])\n"
        f"parent = Agent('{view}', model=script, tools=[sub_agent('ask', 'Ask it.', holder)])\n"
        f"run = book.start(parent, 'x', run_id='{view}')"
    )
    assert not cell.errors, cell.errors[0]
    card = kernel.execute("%graph run")
    shown = {"dashboard": kernel.execute("%agentbook").dashboard, "graph": card.chat}
    ask(kernel, card.graph, type="snapshot")
    ask(kernel, shown["dashboard"], type="snapshot")
    kernel.until(lambda: f'1.1/2.1 hold("{view}") · ⋯ started' in labels(kernel, card.graph))
    server = int(kernel.value(PROCESSES)[1:-1].split(",")[0])
    os.kill(server, signal.SIGSTOP)
    try:
        kernel.until(lambda: gone(kernel, shown[view]))
    finally:
        os.kill(server, signal.SIGCONT)
        kernel.open_gate(view)
    assert kernel.value("await run") == "'done'"
    kernel.until(lambda: not gone(kernel, shown[view]))
