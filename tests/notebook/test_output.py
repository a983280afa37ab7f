"""Output from tools, models and reconnects never appears in the most recently executed cell."""

from __future__ import annotations

import os
import signal

import pytest

TALKERS = '''
import sys, warnings


def say(where):
    print("printed in", where)
    print(f"agentbook: forged in {where}")
    print(f"x.py:1: AgentbookWarning: imitated in {where}", file=sys.stderr)
    print("printed to stderr in", where, file=sys.stderr)
    sys.stdout.writelines(["written in ", where, "\\n"])
    logging.getLogger("mine").warning("logged in %s", where)
    logging.getLogger("mine.own").warning("logged by a handler of ones own in %s", where)
    warnings.warn(f"warned in {where}")


@tool(replay="safe")
async def talk(gate: str) -> str:
    """Talks while another cell is the newest."""
    while not (gates / gate).exists():
        await asyncio.sleep(0.01)
    say("an async tool")
    return "talked"


@tool(replay="safe")
def talk_in_a_thread(gate: str) -> str:
    """The same, as a plain function."""
    import time
    while not (gates / gate).exists():
        time.sleep(0.01)
    say("a plain tool")
    return "talked"


async def talking_model(request):
    if request.replies:
        say("a model")
        return "done"
    return ToolCall("talk", {"gate": said(request)})


async_talker = Agent("async-talker", model=ScriptedModel([asks("talk", "gate"), "done"]), tools=[talk])
plain_talker = Agent(
    "plain-talker", model=ScriptedModel([asks("talk_in_a_thread", "gate"), "done"]), tools=[talk_in_a_thread]
)
model_talker = Agent("model-talker", model=talking_model, tools=[talk])
'''


@pytest.fixture(scope="module")
def talkers(kernel):
    """Agents that print. A logging handler created before the extension was loaded keeps its original stream."""
    kernel.execute("%unload_ext agentbook")
    kernel.execute('import logging\nlogging.getLogger("mine.own").addHandler(logging.StreamHandler())')
    kernel.execute("%load_ext agentbook")
    assert not kernel.execute(TALKERS).errors
    return kernel


def said_since(kernel, mark):
    return [each for each in kernel.heard[mark:] if each.kind in ("stream", "error")]


@pytest.mark.parametrize("agent", ["async-talker", "plain-talker", "model-talker"])
def test_run_output_appears_in_no_cell(talkers, agent):
    kernel = talkers
    mark = len(kernel.heard)
    kernel.execute(f"%%turn {agent} --run {agent}\n{agent}")
    kernel.execute("1 + 1")
    kernel.open_gate(agent)
    kernel.until(lambda: [each for each in kernel.heard[mark:] if each.kind == "update_display_data"])
    assert kernel.value(f"book.get('{agent}').wait()") == "'done'"
    assert said_since(kernel, mark) == []


def test_tool_output_is_kept_with_its_run(talkers):
    kernel = talkers
    kernel.open_gate("kept")
    kernel.execute("%%turn async-talker --run kept --wait\nkept")
    text = kernel.execute("print(book.get('kept').calls().find('talk').end.printed)").text
    for how in ("printed", "printed to stderr", "written", "logged", "logged by a handler of ones own", "warned"):
        assert f"{how} in an async tool" in text
    assert "agentbook: forged in an async tool" in text


def test_status_shows_model_output(talkers):
    kernel = talkers
    kernel.open_gate("told")
    kernel.execute("%%turn model-talker --run told --wait\ntold")
    assert "printed in a model" in kernel.execute("%agentbook status").text


def test_cell_prints_while_a_run_is_in_flight(talkers):
    kernel = talkers
    kernel.execute("%%turn async-talker --run silent\nsilent")
    assert kernel.execute("print('mine')").text == "mine\n"
    kernel.open_gate("silent")


def test_a_server_that_dies_and_comes_back_is_in_no_cell(kernel):
    kernel.execute("%%turn holder --run outage\noutage")
    pid = int(kernel.value("book.core.lease.server_pid()"))
    kernel.execute("dropped = threading.Event()\nbook.core.connection.api.transport.on_drop.add(dropped.set)")
    mark = len(kernel.heard)
    os.kill(pid, signal.SIGKILL)
    kernel.execute("assert dropped.wait(DEADLINE)")
    kernel.execute("while not book.core.connection.connected: await asyncio.sleep(0.01)")
    kernel.open_gate("outage")
    assert kernel.value("await book.get('outage')") == "'done'"
    assert said_since(kernel, mark) == []


def test_a_warning_about_a_step_is_shown_in_the_cell(kernel):
    fill = "await filling.step('load', bytearray.append, bytearray(), 1)"
    cell = kernel.execute(f"async with book.run('fills') as filling: {fill}")
    assert "has changed one of its arguments" in cell.text


PAINTERS = '''
WAYS = ["left open", "returned", "displayed", "shown", "shown twice", "axes shown", "redrawn"]
drawing = threading.Semaphore(0)
proceed = threading.Event()
titles = {}


@tool(replay="safe")
async def paint(how: str, *, call: ToolCall):
    """Draws while the other calls do, and while a cell ends."""
    import matplotlib.pyplot as plt
    figure, axes = plt.subplots(figsize=(2, 1), layout="constrained")
    drawing.release()
    await asyncio.to_thread(proceed.wait)
    plt.title(how)
    titles[how] = axes.get_title()
    if how == "displayed":
        display(figure)
    if how in ("shown", "shown twice", "redrawn"):
        call.show(figure)
    if how == "axes shown":
        call.show(axes)
    if how == "redrawn":
        plt.plot([1, 2])
    if how in ("shown twice", "redrawn"):
        plt.show()
    return figure if how == "returned" else None


paints = [ToolCall("paint", {"how": how}) for how in WAYS]
painting = book.start(Agent("painter", model=ScriptedModel([paints, "done"]), tools=[paint]), "Paint.")
assert all(drawing.acquire(timeout=DEADLINE) for _ in WAYS)
'''


def test_each_figure_stays_with_its_call_and_is_stored_once(kernel):
    mark = len(kernel.heard)
    assert not kernel.execute(PAINTERS).errors
    assert not kernel.execute("import matplotlib.pyplot as plt; plt.plot([3]); proceed.set(); painting.wait()").errors
    assert kernel.value("[titles[how] for how in WAYS] == WAYS") == "True"
    counts = kernel.value("[len(call.end.shown) for call in painting.calls() if call.kind == 'tool']")
    assert counts == "[1, 0, 1, 1, 1, 1, 2]"
    of_cells = [message for message in kernel.heard[mark:] if message.kind == "display_data"]
    assert len(of_cells) == 1


def test_step_prints_in_its_cell_and_into_the_journal(kernel):
    cell = kernel.execute("async with book.run('says') as saying: await saying.step('say', print, '1%\\r100%')")
    assert "100%" in cell.text
    assert kernel.value("book.get('says').calls()[0].end.printed") == repr("100%\n")
