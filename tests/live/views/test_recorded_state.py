"""The views of real runs that have a state: forks, sub-agents, files, `run.state` and the agent's outline."""

import re

import pandas as pd
import pytest
from support import planned_agents
from support.stateful_agents import note_taker

import agentbook
from agentbook import Agent, ScriptedModel, ToolCall
from agentbook.views.timeline.slider import Past


@pytest.fixture
def run(book):
    planned_agents.reset()
    boss = note_taker("note a", "note bad", "helper x", helper=note_taker("note $"))
    run = book.start(boss, "go", state={"./a.txt": b"abc"})
    run.wait()
    return run


def lines(run):
    return re.findall(r"(?m)^ +((?:new|changed|no variable) .*)", str(run.chat))


def test_a_fork_and_a_loaded_file_say_what_each_call_changed(run, tmp_path):
    fork = run.fork(at="4.0")
    fork.wait()
    loaded = agentbook.load(run.export(tmp_path / "run.jsonl"))

    of_helper = "changed notes 1 → 2 items"  # below the sub-agent's row, and below its own call
    expected = ["new notes 1 item", "no variable or file was changed", of_helper, of_helper]
    assert lines(run) == lines(fork) == lines(loaded) == expected
    (below,) = loaded.below.values()
    assert lines(below) == [of_helper]


def test_the_code_at_the_slider_loads_the_state_that_it_shows(run):
    past = Past(run.timeline)
    positions = set()
    for number in range(1, past.at(1)["records"] + 1):
        html = past.at(number)["variables"]
        for position in re.findall(r"state_at\(&quot;(.*?)&quot;", html):
            positions.add(position)
            shown = re.search(r"<td>list</td><td>(\d) item", html)
            assert len(run.state_at(position).get("notes", ())) == (int(shown[1]) if shown else 0)

    assert positions >= {"1.0", "1.1", "3.1/1.0", "3.1/1.1", "3.1"}


def test_the_state_displays_as_a_table_and_helps_with_names(run):
    state = run.state

    assert [line.split()[:4] for line in repr(state).splitlines()[2:]] == [
        ["notes", "list", "2", "items"],
        ["./a.txt", "file", "3", "bytes"],
    ]
    assert "1 variable and 1 file" in state._repr_html_()
    assert state._ipython_key_completions_() == ["./a.txt", "notes"]
    with pytest.raises(KeyError, match=r"no 'note'\. It has notes, \./a\.txt"):
        state["note"]
    with pytest.raises(KeyError, match=r"name of that file is '\./a\.txt'"):
        state["a.txt"]


def test_a_tool_that_uses_the_state_is_not_called_read_only():
    agent = note_taker()

    assert "note · safe · uses state" in str(agent.graph())
    assert "<code>note</code> safe · uses state" in agent._repr_html_()


def test_the_python_tool_reads_like_cells_that_say_everything_once(book):
    codes = ["print('rows')\nsmall = df[:2]\nsmall", "df", "len(df)", "n = 1", "print('before')\n1 / 0"]
    model = ScriptedModel([*(ToolCall("python", {"code": code}) for code in codes), "done"])
    table = pd.DataFrame({"day": range(500)})
    analyst = Agent("analyst", model=model, tools=[agentbook.python_tool(df=table, approve=False)])
    run = book.start(analyst, "go")
    run.wait()

    calls = [row for row in run.chat.rows if row.kind == "call"]
    assert [row.listings for row in calls] == [(("", code),) for code in codes]
    rows = "(The table has 500 rows. The first 100 are recorded.)"
    assert [row.output for row in calls] == ["rows", rows, "500", "", "before"]
    assert "<table>" in calls[0].panel.tables
    assert re.fullmatch(r"(?s)Traceback.*ZeroDivisionError: division by zero", calls[-1].error)
    assert "python · safe · uses state · runs code without a sandbox" in str(analyst.graph())
