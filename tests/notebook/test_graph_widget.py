"""The live graph, the selection shared by a run's views, and the notice of a server outage."""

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
    (answer,) = kernel.until(lambda: [each for each in kernel.told(comm) if each.get("id") == request])
    return answer


def told(kernel, comm, kind):
    return [each for each in kernel.told(comm) if each["type"] == kind]


def labels(graph):
    return [node["label"] for node in graph["nodes"]]


def test_live_graph_grows_until_the_run_ends(kernel):
    kernel.execute("%%turn holder --run grows -o run\ngrows")
    cell = kernel.execute("%graph grows")
    assert not cell.errors, cell.errors[0]
    first = kernel.until(lambda: drawn(kernel, cell.graph, "hold"))
    assert first["boxes"][-1]["incident"] == "running"
    before = len(told(kernel, cell.graph, "graph"))
    kernel.open_gate("grows")
    last = kernel.until(lambda: completed(kernel, cell.graph, before))
    assert len(last["nodes"]) > len(first["nodes"])
    assert ask(kernel, cell.graph, type="snapshot")["nodes"] == last["nodes"]


def drawn(kernel, comm, name):
    graph = ask(kernel, comm, type="snapshot")
    found = any(node["kind"] == "tool" and node["label"].startswith(name) for node in graph["nodes"])
    return graph if found else None


def completed(kernel, comm, since):
    found = [each for each in told(kernel, comm, "graph")[since:] if each["head"]["status"] == "completed"]
    return found[-1] if found else None


def test_graph_includes_sub_agents(kernel):
    cell = kernel.execute(
        "from agentbook import sub_agent\n"
        "inner = Agent('inner', model=ScriptedModel([ToolCall('pay', {'what': 'x'}), 'paid']), tools=[pay])\n"
        "outer = Agent('outer', model=ScriptedModel([ToolCall('ask', {'input': 'x'}), 'done']),\n"
        "              tools=[sub_agent('ask', 'Ask it.', inner)])\n"
        "await book.start(outer, 'x', run_id='tree')"
    )
    assert not cell.errors, cell.errors[0]
    cell = kernel.execute("%graph tree --live")
    graph = ask(kernel, cell.graph, type="snapshot")
    assert any("pay" in label for label in labels(graph))


def test_selection_is_shared_between_views_and_matches_the_frame(kernel):
    kernel.open_gate("chosen")
    kernel.execute("%%turn holder --run chosen --wait -o run\nchosen")
    timeline = kernel.execute("%timeline chosen").widget
    graph = kernel.execute("%graph chosen --live").graph
    ask(kernel, timeline, type="snapshot")
    nodes = ask(kernel, graph, type="snapshot")["nodes"]
    seq = next(node["seqs"][0] for node in nodes if node["kind"] == "tool" and node["label"].startswith("hold"))
    kernel.send(graph, {"type": "select", "id": "view.chooses", "seq": seq})
    assert kernel.until(lambda: told(kernel, timeline, "select"))[-1]["seq"] == seq
    # The timeline opens the record; the selection is not echoed to the graph.
    assert ask(kernel, timeline, type="record", seq=seq)["record"]["kind"] == "tool.result"
    assert kernel.value(f"run.frame().loc[{seq}]['name']") == "'hold'"
    assert told(kernel, graph, "select") == []
    other = int(kernel.value("run.journal()[1].seq"))
    ask(kernel, timeline, type="record", seq=other)
    assert kernel.until(lambda: told(kernel, graph, "select"))[-1]["seq"] == other


def test_a_run_that_ended_is_a_static_picture_unless_it_is_asked_for_live(kernel):
    kernel.open_gate("still")
    kernel.execute("%%turn holder --run still --wait\nstill")
    cell = kernel.execute("%graph still")
    assert cell.displays == []
    assert "turn 1" in cell.result["text/html"]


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

HEADED = ("head", "runs", "graph")
GONE = "the server is not responding; retrying. If this persists, run `agentbook doctor`"


def gone(kernel, comm):
    """Return whether a view's latest message reports the outage."""
    last = [each for each in kernel.told(comm) if each["type"] in HEADED][-1:]
    return [each["head"]["headline"] if "head" in each else each["alarm"] for each in last] == [GONE]


def test_each_view_reports_a_server_outage_until_it_ends(kernel):
    shown = kernel.execute("%%turn holder --run outlives -o run\noutlives").widget
    board = kernel.execute("%agentbook").dashboard
    graph = kernel.execute("%graph outlives").graph
    for comm in (shown, board, graph):
        ask(kernel, comm, type="snapshot")
    server, supervisor = kernel.value(PROCESSES)[1:-1].split(",")
    # The supervisor would start another one at once.
    os.kill(int(supervisor), signal.SIGSTOP)
    os.kill(int(server), signal.SIGKILL)
    try:
        for comm in (shown, board, graph):
            kernel.until(lambda comm=comm: gone(kernel, comm))
    finally:
        os.kill(int(supervisor), signal.SIGCONT)
    for comm in (shown, board, graph):
        kernel.until(lambda comm=comm: not gone(kernel, comm))
    kernel.open_gate("outlives")
    assert kernel.value("await run") == "'done'"
    kernel.until(lambda: told(kernel, graph, "graph")[-1]["head"]["status"] == "completed")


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
    shown = {"dashboard": kernel.execute("%agentbook").dashboard, "graph": kernel.execute(f"%graph {view}").graph}
    ask(kernel, shown["dashboard"], type="snapshot")
    kernel.until(lambda: drawn(kernel, shown["graph"], "hold"))
    server = int(kernel.value(PROCESSES)[1:-1].split(",")[0])
    os.kill(server, signal.SIGSTOP)
    try:
        kernel.until(lambda: gone(kernel, shown[view]))
    finally:
        os.kill(server, signal.SIGCONT)
        kernel.open_gate(view)
    assert kernel.value("await run") == "'done'"
    kernel.until(lambda: not gone(kernel, shown[view]))
