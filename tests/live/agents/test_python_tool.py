"""A run's kernel: what it keeps, what it restores, what it shows, and when it ends."""

import asyncio
import contextlib
import json
import os
import pickle
import signal
import sys
from pathlib import Path

import psutil
import pytest
from support.deadlines import DEADLINE
from support.processes import alive, environment, python, wait_until

import agentbook
from agentbook import Agent, ConfigError, RecordedModel, ScriptedModel, ToolCall, python_tool, sub_agent, tool
from agentbook.agents.python_tool import kernel_pool, processes
from agentbook.base import system
from agentbook.base.notices import RESTARTED, restart_notice
from agentbook.views.listings import remark_of

CRASH = "__import__('os')._exit(3)"
PID = "__import__('os').getpid()"


def coder(*steps, tools=(), **options):
    """Return an agent that makes some calls. A text is code for the Python tool."""
    script = [*(ToolCall("python", {"code": step}) if isinstance(step, str) else step for step in steps), "done"]
    tools = [python_tool(**{"approve": False, **options}), *tools]
    return Agent("coder", model=ScriptedModel(script), tools=tools, max_iterations=20)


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
FAILS = "Box.made = 1; prices.append(0); pair[0](); open('kept', 'w').close(); print('so far'); power('x')"


@pytest.mark.parametrize("between", ["pass", CRASH], ids=["same-kernel", "restored"])
def test_definitions_and_the_changes_before_an_error_are_kept(new_book, between):
    agent = coder(
        DEFINITIONS,
        "base = 2; pair[0]()",
        FAILS,
        between,
        "power(3), pair[1](), isinstance(box, Box), box.made, prices, xml.dom.minidom.Text, open('kept').read()",
        prices=[3],
    )
    _, changed, failed, _, values = results(new_book().start(agent, "go"))
    assert changed == "[Created: base. Changed: pair.]"
    assert failed.startswith("so far\nTraceback")
    assert "in power" in failed
    assert failed.endswith("[Created: ./kept. Changed: Box, box, pair, prices.]")
    notice = [restart_notice("")] if between == CRASH else []
    assert values.splitlines() == ["(8, 2, True, 1, [3, 0], <class 'xml.dom.minidom.Text'>, '')", *notice]


def test_what_cannot_be_stored_stays_in_the_kernel_and_is_named_after_a_restart(new_book):
    agent = coder(
        "open('shapes.py', 'w').write('x = 1')\nimport os, shapes\nrows = n = iter(i for i in [1, 2])",
        "big = bytes(300 * 2**20); open('big.db', 'w').truncate(300 * 2**20); os.remove('shapes.py')",
        "next(n), len(big) == os.path.getsize('big.db')",
        "exit()",
        CRASH,
        "'n' in globals(), os.listdir()",
        "pass",
        n=1,
    )
    run = new_book().start(agent, "go")
    first, large, used, exited, _, restored, later = results(run)
    assert first.splitlines() == [
        "[Created: ./shapes.py, os, shapes.]",
        "[n can be used, but is not saved, so a restart loses it: cannot pickle 'generator' object]",
    ]
    assert large.count("the limit is 256 MB") == 2
    assert used == "(1, True)"
    assert exited.endswith("SystemExit")
    assert restored.splitlines() == [
        "(False, [])",
        "[shapes is stored, but cannot be loaded here: No module named 'shapes']",
        restart_notice("big, n, rows, ./big.db"),
    ]
    assert later == "[No output.]"
    assert list(run.state) == ["os", "shapes"]


@tool(state_only=True)
def change(code: str, *, call: ToolCall) -> str:
    """Execute code on the state, as one of the user's own tools."""
    exec(code, {}, call.state)
    return "changed"


def own(code):
    return ToolCall("change", {"code": code})


def test_another_tool_changes_the_variables_and_files_of_a_running_kernel(new_book):
    orders = [{"amount": 1}]
    agent = coder(
        "class Box: pass\nbox = Box(); box.first = by_id[1]; ticks = iter(i for i in 'ab'); open('a', 'w').write('1');",
        own("orders[0]['amount'] = 2; locals()['./a'] = b'2'; del spare"),
        "by_id, box.first is orders[0], open('a').read(), 'spare' in globals(), next(ticks)",
        own("by_id = {1: dict(by_id[1])}"),
        own("orders.clear(); 1 / 0"),
        "by_id[1] is orders[0], next(ticks)",
        tools=[change],
        orders=orders,
        by_id={1: orders[0]},
        spare=1,
    )
    found = results(new_book().start(agent, "go"))
    assert found[2].splitlines()[0] == "({1: {'amount': 2}}, True, '2', False, 'a')"
    assert found[5] == "(False, 'b')"


def test_another_tool_replaces_an_open_file_and_a_folder(new_book):
    agent = coder(
        "import os; os.makedirs('a/b'); open('a/b/f', 'w').close(); log = open('log', 'a'); log.write('a');",
        own("state = locals(); state['./log'] += b'b'; del state['./a/b/f']; state['./a'] = b'file'; del state"),
        "log.write('c'); log.flush(); open('log').read(), open('a').read()",
        tools=[change],
    )
    assert results(new_book().start(agent, "go"))[2] == "('abc', 'file')\n[Changed: ./log.]"


def test_own_objects_with_a_hash_or_slots_keep_their_references_through_a_restart(new_book):
    code = """
class Order:
    def __hash__(self): return 1
class Shop:
    __slots__ = ("orders",)
first, second, shop = Order(), Order(), Shop()
first.partner, second.partner = second, first
orders = shop.orders = [first]
"""
    agent = coder(code, CRASH, "shop.orders is orders, orders[0] is second.partner is first")
    assert results(new_book().start(agent, "go"))[2].startswith("(True, True)")


def test_a_restore_imports_no_file_that_another_tool_has_changed_and_an_import_changes_no_file(new_book):
    files = {"./prepare.py": b"with open('total', 'w') as file: file.write('0')"}
    agent = coder(
        "import prepare, pathlib; pathlib.Path('total').write_text('320');",
        CRASH,
        "pathlib.Path('total').read_text()",
        own("locals()['./prepare.py'] = b'print(\"other code\")'"),
        CRASH,
        "1 + 1",
        tools=[change],
    )
    found = results(new_book().start(agent, "go", state=files))
    assert found[2].startswith("'320'\n[Python")
    assert found[5].startswith("2\n[prepare is stored, but cannot be loaded here")


def helper(name, *steps, **options):
    script = [ToolCall("python", {"code": step}) if isinstance(step, str) else step for step in steps]
    model = ScriptedModel([*script, "done"])
    return sub_agent(name, "Helps.", Agent(name, model=model, tools=[python_tool(approve=False, **options)]))


def test_a_restart_in_a_sub_agent_is_told_to_its_parent_which_gets_none_of_its_environment(new_book, monkeypatch):
    monkeypatch.setenv("SHOP_URL", "private")
    look = "__import__('os').environ.get('SHOP_URL')"
    crashing = helper("crashing", CRASH, look, look, env=["SHOP_URL"])
    agent = coder("ticks = (i for i in 'a')", ToolCall("crashing", {"input": "go"}), look, look, tools=[crashing])
    notice = restart_notice("ticks")
    found = results(new_book().start(agent, "go"))
    assert found[3:] == [f"'private'\n{notice}", "'private'", f"[No output.]\n{notice}", "[No output.]"]


def test_a_sub_agent_continues_with_the_kernel_and_its_failure_restarts_it(new_book):
    def fail(_):
        raise agentbook.Failure("no answer")

    agent = coder(
        "ticks = (i for i in 'abc')",
        ToolCall("good", {"input": "go"}),
        "next(ticks)",
        ToolCall("bad", {"input": "go"}),
        "pass",
        tools=[helper("good", "next(ticks)"), helper("bad", "next(ticks)", fail)],
    )
    _, _, of_good, of_parent, _, of_bad, last = results(new_book().start(agent, "go"))
    assert (of_good, of_parent, of_bad) == ("'a'", "'b'", "'c'")
    assert last == f"[No output.]\n{restart_notice('ticks')}"


def test_a_file_of_the_run_is_imported_only_at_the_request_of_the_code(new_book):
    files = {"./json.py": b"1 / 0", "./optional.py": b"print('imported')", "./shapes.py": b"class Square: pass"}
    agent = coder(
        "import json, pkgutil, shapes\nsquare = shapes.Square()\npkgutil.resolve_name('optional')",
        "import optional",
        CRASH,
        "square.__class__",
    )
    probed, asked, _, restored = results(new_book().start(agent, "go", state=files))
    assert "No module named 'optional'" in probed
    assert asked.startswith("imported\n")
    assert "<class 'shapes.Square'>" in restored


def test_pictures_and_tables_are_shown_and_other_rich_output_is_announced(new_book):
    agent = coder(
        "import plotly.graph_objects as go\ngo.Figure(go.Bar(y=[3])).show()",
        "from IPython.display import HTML, Image, Markdown\ndisplay(Markdown('**a**'))\nHTML('<script>x</script>')",
        "import PIL.Image\nPIL.Image.new('RGB', (2, 2)).save('a.png')\nImage('a.png')",
        "import pandas as pd, polars as pl\nwide = {f'column_{n}': [n] for n in range(25)}\nprint(pd.DataFrame(wide))",
        "pl.DataFrame(wide)",
        "import duckdb\nduckdb.sql('select 1')",
    )
    run = new_book().start(agent, "go")
    chart, html, _, *tables, query = results(run)
    calls = [call for call in run.calls() if call.kind == "tool"]
    assert "is not shown to the user" in chart
    assert chart.count("not shown") == 1
    assert "is not shown. The model was told." in remark_of(calls[0])
    assert html.startswith("**a**\n<IPython.core.display.HTML object>\n(This HTML")
    assert [len(call.end.shown) for call in calls] == [0, 0, 1, 0, 1, 0]
    assert "not shown to the user" in query
    assert (remark_of(calls[-1]), calls[-1].end.printed.splitlines()[-1]) == (None, "(Its HTML form is not shown.)")
    assert [n for n in range(25) for text in tables if f"column_{n}" not in text] == []


@pytest.mark.posix
def test_a_series_may_have_the_label_columns_and_the_working_directory_may_be_gone(new_book):
    agent = coder(
        "import pandas as pd\npd.Series({'rows': 3, 'columns': 5})",
        "import os; os.mkdir('a'); os.chdir('a'); os.rmdir('../a')\nimport missing",
    )
    series, imported = results(new_book().start(agent, "go"))
    assert (series.split()[:4], "No module named 'missing'" in imported) == (["rows", "3", "columns", "5"], True)


def test_the_user_is_told_how_to_pass_a_file_that_the_code_cannot_find(new_book, tmp_path, monkeypatch):
    book = new_book()
    monkeypatch.chdir(tmp_path)
    Path("sales.csv").write_text("a")
    reads = [
        "open('sales.csv')",
        "import duckdb; duckdb.read_csv('sales.csv')",
        "import polars; polars.read_csv('sales.csv')",
    ]
    with pytest.warns(agentbook.AgentbookWarning, match=r"did not find 'sales.csv'.*agentbook\.files") as warned:
        found = results(run := book.start(coder(*reads, "open('other.csv')"), "go"))
    assert "agentbook.files('sales.csv')" in remark_of(run.calls().find("1.1"))
    assert agentbook.files("sales.csv") == {"./sales.csv": b"a"}
    assert len(warned) == len(reads)
    assert "agentbook.files" not in str(found)


def test_a_recording_matches_whether_or_not_the_kernel_was_restarted(new_book):
    book = new_book()
    agent = coder("rows = (i for i in [1])", "1 + 1", "pass")
    run = book.start(agent, "go")
    results(run)
    replayed = Agent("coder", model=RecordedModel(run), tools=agent.tools)
    assert RESTARTED in results(run.fork(at="2.1", code=replayed))[1]


@pytest.mark.rule("kernel-inherits-only-named-variables")
def test_the_kernel_gets_only_basic_environment_variables_and_the_named_ones(new_book, monkeypatch):
    for name in ("SHOP_TOKEN", "SHOP_URL", "AGENTBOOK_URL_NOTE"):
        monkeypatch.setenv(name, "private")
    names = "[name for name in __import__('os').environ if name.startswith(('SHOP_', 'AGENTBOOK_')) or name == 'PATH']"
    inherited = "'SHOP_TOKEN' in __import__('psutil').Process().environ()"
    run = new_book().start(coder(f"{names}, {inherited}", env=["SHOP_URL", "SHOP_UNSET"]), "go")
    assert results(run) == ["(['PATH', 'SHOP_URL'], False)"]


def test_the_code_can_use_a_named_credential_which_is_redacted_when_printed(new_book, monkeypatch):
    monkeypatch.setenv("SHOP_TOKEN", "hunter2-hunter2")
    token = "__import__('os').environ['SHOP_TOKEN']"
    [result] = results(
        new_book(secrets=("SHOP_TOKEN",)).start(coder(f"len({token}), {token}", env=["SHOP_TOKEN"]), "go")
    )
    assert result.startswith("(15, ")
    assert "hunter2" not in result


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
    [
        ("while True: pass", 2, "stopped after its timeout of 2 s"),
        ("os._exit(3)", None, "exit code 3"),
        ("data = b'x' * 600 * 2**20\nwhile True: pass", None, "used over 0.5 GB of memory"),
    ],
    ids=["timeout", "exit", "memory"],
)
def test_code_that_does_not_return_changes_nothing_and_leaves_nothing(
    new_book, tmp_path, monkeypatch, then, timeout, error
):
    monkeypatch.setattr(processes, "MOST_BYTES", 2**29)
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


def chat(book, code=PID, **options):
    """Start a conversation. Return it with the result of its code, which each follow-up executes again."""

    async def model(request):
        last = request.messages[-1]
        return ToolCall("python", {"code": code}) if last.role == "user" else last.output

    agent = Agent("chat", model=model, tools=[python_tool(**{"approve": False, **options})])
    run = book.start(agent, "go", conversation=True)
    if options:
        run.approve(run.pending(DEADLINE)[0].subject)
    return run, int(run.wait(DEADLINE).splitlines()[0])


@pytest.fixture
def frequent_reviews(monkeypatch):
    monkeypatch.setattr(kernel_pool, "_REVIEW_SECONDS", 0.05)


@pytest.mark.usefixtures("frequent_reviews")
def test_a_kernel_ends_with_its_run_or_when_it_is_idle_but_not_during_an_approval(new_book, monkeypatch):
    book = new_book()
    [of_completed] = results(book.start(coder(PID), "go"))
    wait_until(lambda: not alive(int(of_completed)))
    cancelled, of_cancelled = chat(book)
    idle, of_idle = chat(book)
    asking, of_asking = chat(book, approve=True)
    cancelled.cancel()
    wait_until(lambda: not alive(of_cancelled))
    assert alive(of_idle)

    asking.follow_up("again")
    [question] = asking.pending(DEADLINE)
    monkeypatch.setattr(kernel_pool, "IDLE_SECONDS", 0.5)
    wait_until(lambda: not alive(of_idle))
    idle.follow_up("again")
    restarted, notice = idle.wait(DEADLINE).splitlines()
    assert notice == restart_notice("")
    wait_until(lambda: not alive(int(restarted)))  # so the approval has taken longer than the limit
    asking.approve(question.subject)
    assert asking.wait(DEADLINE) == str(of_asking)


@pytest.mark.parametrize(("limit", "value"), [("MOST_KERNELS", 2), ("IDLE_BYTES", 700 * 2**20)])
def test_the_longest_idle_kernel_ends_at_a_limit(new_book, monkeypatch, limit, value):
    monkeypatch.setattr(kernel_pool, limit, value)
    book = new_book()
    code = f"__import__('sys').ballast = b'x' * 240 * 2**20\n{PID}"
    oldest, *others = (chat(book, code)[1] for _ in range(3))
    wait_until(lambda: not alive(oldest))
    assert all(map(alive, others))


def test_a_kernel_starts_while_the_model_writes(new_book):
    def kernel_ids():
        found = set()
        for child in psutil.Process().children(recursive=True):
            with contextlib.suppress(psutil.Error):
                if Path(child.cwd()).parent.name.startswith("agentbook-python-"):
                    found.add(str(child.pid))
        return found

    earlier = kernel_ids()
    ready = set()

    async def model(request):
        if request.replies:
            return request.messages[-1].output
        await asyncio.to_thread(wait_until, lambda: kernel_ids() - earlier)
        ready.update(kernel_ids() - earlier)
        return ToolCall("python", {"code": PID})

    run = new_book().start(Agent("coder", model=model, tools=[python_tool(approve=False)]), "go")
    assert {run.wait(DEADLINE)} == ready


@pytest.mark.skipif(not system.FORKS, reason="this platform has no fork server")
def test_a_killed_fork_server_is_replaced_and_a_closed_book_leaves_none(new_book):
    book = new_book()
    run, pid = chat(book)
    os.kill(psutil.Process(pid).parent().ppid(), signal.SIGKILL)
    wait_until(lambda: not alive(pid))
    run.follow_up("again")
    kernel = psutil.Process(int(run.wait(DEADLINE).splitlines()[0]))
    pids = [kernel.pid, kernel.ppid(), kernel.parent().ppid()]
    book.close()
    assert list(filter(alive, pids)) == []


def test_a_copy_of_the_tool_keeps_its_variables_which_are_not_part_of_its_code():
    declared = python_tool({"name": "Ada"}, prices=[3], timeout=5)
    copy = pickle.loads(pickle.dumps(declared.with_options(approve=False)))
    assert (copy.initial_values, copy.timeout, copy.approve) == ({"name": "Ada", "prices": [3]}, 5, False)
    assert "- prices: list" in copy.description
    assert declared.code == python_tool(timeout=5).code != python_tool(timeout=5, env=["URL"]).code
    with pytest.raises(ConfigError, match=r"write python_tool\(\{'name': …\}\)"):
        python_tool(name="Ada")
    with pytest.raises(ConfigError, match="For a variable named env"):
        python_tool(env={"TOKEN": "a"})


def test_matplotlibs_notice_about_its_font_cache_is_not_a_part_of_the_result(new_book):
    code = """
import logging
fonts = logging.getLogger("matplotlib.font_manager")
fonts.warning("Matplotlib is building the font cache; this may take a moment.")
fonts.warning("Font not found.")
del fonts, logging
"""
    assert results(new_book().start(coder(code), "go")) == ["Font not found."]


@pytest.mark.parametrize("env", [[], ["PATH"]])
def test_shell_commands_use_the_kernels_python_and_report_a_failure(new_book, monkeypatch, env):
    book = new_book()
    monkeypatch.setenv("PATH", os.defpath)
    agent = coder('!python3 -c "import sys; print(sys.prefix)"', "def end(n):\n    !exit {n}\nend(3)", env=env)
    prefix, failed = results(book.start(agent, "go"))
    assert prefix.strip() == sys.prefix
    assert failed.startswith("The command exited with status 3.")
