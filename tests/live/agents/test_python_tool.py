"""The Python tool's process is only a cache, and nothing of it outlives its use."""

import json
import os
import pickle
from pathlib import Path

import pytest
from support.deadlines import DEADLINE
from support.processes import alive, environment, python, wait_until

from agentbook import Agent, ConfigError, ScriptedModel, ToolCall, python_tool
from agentbook.agents.python_tool import processes


def coder(*codes, **options):
    script = [*(ToolCall("python", {"code": code}) for code in codes), "done"]
    return Agent("coder", model=ScriptedModel(script), tools=[python_tool(approve=False, **options)], max_iterations=20)


def results(run):
    run.wait(DEADLINE)
    return [call.error.message if call.error else call.output for call in run.calls() if call.kind == "tool"]


DEFINITIONS = """
import functools, xml.dom.minidom
@functools.cache
def power(n): return 1 if n == 0 else base * power(n - 1)
def counter():
    n = 0
    def add():
        nonlocal n
        n += 1
    return add, lambda: n
pair = counter()
class Box:
    made = 0
box = Box()
"""
FAILS = "Box.made = Box.extra = 1; prices.append(0); pair[0](); open('lost', 'w').close(); print('so far'); power('x')"
SETTINGS = "import decimal, os; decimal.getcontext().prec = 2; os.environ['LEFT'] = '1'; os.chdir(os.sep)"


@pytest.mark.rule("warm-process-is-like-a-new-one")
@pytest.mark.parametrize("ending", ["", "\nimport math; math.pi = 3"], ids=["warm", "replaced"])
def test_a_call_sees_only_what_earlier_calls_have_returned_with(new_book, ending):
    agent = coder(
        DEFINITIONS,
        "base = 2; pair[0]()",
        FAILS,
        SETTINGS + ending,
        "power(3), pair[1](), isinstance(box, Box), box.made, hasattr(Box, 'extra'), prices, xml.dom.minidom.Text",
        "print(os.listdir(), os.environ.get('LEFT'), decimal.getcontext().prec, __import__('math').pi > 3)",
        prices=[3],
    )
    _, changed, failed, _, values, settings = results(new_book().start(agent, "go"))
    assert changed == "[Created: base. Changed: pair.]"
    assert failed.startswith("so far\nTraceback")
    assert "in power" in failed
    assert values == "(8, 1, True, 0, False, [3], <class 'xml.dom.minidom.Text'>)"
    assert settings == "[] None 28 True"


def test_the_model_is_told_what_is_not_kept_and_no_name_is_lost_silently(new_book):
    agent = coder(
        "with open('tools.py', 'w') as file: file.write('x = 1')\nimport tools\nrows = n = (i for i in [1])",
        "import os; os.remove('tools.py')",
        "n",
        "del tools",
        "big = bytes(300 * 2**20); n = 2",
        n=1,
    )
    run = new_book().start(agent, "go")
    first, _, unloadable, deleted, large = results(run)
    assert first.splitlines() == [
        "[Created: ./tools.py, tools.]",
        "[n keeps its earlier value. The new one is lost: cannot pickle 'generator' object]",
        "[rows is not kept for later calls: cannot pickle 'generator' object]",
    ]
    assert unloadable == "1\n[tools is stored, but cannot be loaded here: No module named 'tools']"
    assert deleted.startswith("[Deleted: tools.]")
    assert "the limit is 256 MB" in large
    assert (list(run.state), run.state["n"]) == (["n", "os"], 1)


def test_the_process_gets_no_secret(new_book, monkeypatch):
    monkeypatch.setenv("SHOP_TOKEN", "hunter2-hunter2")
    monkeypatch.setenv("AGENTBOOK_URL_NOTE", "private")
    code = "[name for name in __import__('os').environ if name.startswith(('SHOP_', 'AGENTBOOK_'))]"
    assert results(new_book(secrets=("SHOP_TOKEN",)).start(coder(code), "go")) == ["[]"]


def busy(report: Path, then: str = "re.match('(a*)*b', 'a' * 99)") -> str:
    """Return code that starts a process, reports what must not be left behind, and by default holds the GIL."""
    return f"""
import json, os, re, subprocess, sys
n = 2
child = subprocess.Popen([sys.executable, '-c', 'import time; time.sleep(300)'])
with open({f"{report}.new"!r}, 'w') as file:
    json.dump([os.path.dirname(os.getcwd()), os.getpid(), os.getppid(), child.pid], file)
os.rename(file.name, {str(report)!r})
print('started')
{then}
"""


def left_behind(report: Path) -> list[object]:
    folder, *pids = json.loads(report.read_text())
    return [*filter(alive, pids), *filter(os.path.exists, [folder])]


@pytest.mark.parametrize(
    ("then", "timeout", "error"),
    [("while True: pass", 2, "stopped after its timeout of 2 s"), ("os._exit(3)", None, "exit code 3")],
    ids=["timeout", "exit"],
)
def test_code_that_does_not_return_changes_nothing_and_leaves_nothing(new_book, tmp_path, then, timeout, error):
    report = tmp_path / "report"
    failed, after = results(new_book().start(coder(busy(report, then), "n", n=1, timeout=timeout), "go"))
    assert failed.startswith("started\n")
    assert error in failed
    assert after == "1"
    assert left_behind(report) == []


@pytest.mark.parametrize("how", ["cancel", "close"])
def test_an_interrupted_call_leaves_nothing(new_book, tmp_path, how):
    report = tmp_path / "report"
    book = new_book()
    run = book.start(coder(busy(report), n=1), "go")
    wait_until(report.exists)
    if how == "cancel":
        run.cancel()
    else:
        book.close()
    wait_until(lambda: not left_behind(report))
    assert new_book().get(run.id).state["n"] == 1


WORKER = """
import dataclasses, sys, agentbook
from agentbook import Agent, ScriptedModel, ToolCall

@dataclasses.dataclass
class Order:
    cents: int
    def doubled(self): return Order(2 * self.cents)

codes = ["order = order.doubled()", sys.argv[1]]
model = ScriptedModel([ToolCall("python", {"code": code}) for code in codes])
agent = Agent("coder", model=model, tools=[agentbook.python_tool(order=Order(2), approve=False)])
run = agentbook.open().start(agent, "go")
sys.stdin.readline()
print(run.state["order"], flush=True)
sys.stdin.readline()
"""


@pytest.mark.rule("python-tool-leaves-nothing")
def test_a_killed_worker_leaves_nothing_and_its_own_dataclass_stays_data(new_book, agentbook_settings, tmp_path):
    new_book()
    report = tmp_path / "report"
    with python(WORKER, busy(report), env=environment(agentbook_settings), stdin=-1) as worker:
        wait_until(report.exists)
        print(file=worker.stdin, flush=True)
        assert worker.stdout.readline() == "Order(cents=4)\n"
    wait_until(lambda: not left_behind(report))


def test_runs_beyond_the_limit_take_turns_and_idle_processes_end(new_book, monkeypatch):
    monkeypatch.setattr(processes, "MOST_PROCESSES", 1)
    book = new_book()
    agent = coder("print('mine' in globals(), __import__('os').getpid()); mine = 1")
    runs = [book.start(agent, str(number)) for number in range(3)]
    printed = {results(run)[0].splitlines()[0] for run in runs}
    assert len(printed) == 1
    has_mine, pid = printed.pop().split()
    assert has_mine == "False"
    monkeypatch.setattr(processes, "IDLE_SECONDS", 0)
    results(book.start(agent, "last"))
    wait_until(lambda: not alive(int(pid)), 20)


def test_a_copy_of_the_tool_keeps_its_variables_which_are_not_part_of_its_code():
    declared = python_tool({"name": "Ada"}, prices=[3], timeout=5)
    copy = pickle.loads(pickle.dumps(declared.with_options(approve=False)))
    assert (copy.initial_values, copy.timeout, copy.approve) == ({"name": "Ada", "prices": [3]}, 5, False)
    assert "- prices: list" in copy.description
    assert declared.code == python_tool(timeout=5).code
    with pytest.raises(ConfigError, match=r"write python_tool\(\{'name': …\}\)"):
        python_tool(name="Ada")


def test_matplotlibs_notice_about_its_font_cache_is_not_a_part_of_the_result(new_book):
    code = """
import logging
fonts = logging.getLogger("matplotlib.font_manager")
fonts.warning("Matplotlib is building the font cache; this may take a moment.")
fonts.warning("Font not found.")
del fonts, logging
"""
    assert results(new_book().start(coder(code), "go")) == ["Font not found."]
