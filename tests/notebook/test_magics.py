"""The behavior and the error messages of each magic."""

from __future__ import annotations

import pytest

from agentbook.notebook.magics import MAGICS


@pytest.fixture(scope="module")
def done(kernel):
    """A run that has ended."""
    kernel.open_gate("done")
    kernel.execute("%%turn holder --run done --wait\ndone")
    return kernel


def usage_error(cell):
    """Return a cell's single usage error, which must have no traceback."""
    assert not cell.errors, cell.errors[0]
    _, *said = cell.text.split("UsageError: ")
    assert len(said) == 1
    return said[0]


def value_of(cell):
    assert not cell.errors, cell.errors[0]
    return cell.result["text/plain"]


UNKNOWN = {
    "agentbook": ["nope_1", "--nope", "status --dir nope", "connect nats://127.0.0.1:1 --dir nope"],
    "turn": ["nope_1", "greeter --nope", "nope_1 --wait --run new"],
    "steer": ["--run nope_1 hello", "--nope hello", "--run done --nope hello"],
    "followup": ["--run nope_1 hello", "--nope hello", "--run done --wait --nope hello"],
    "chat": ["nope_1", "--nope", "'nope 1*'"],
    "timeline": ["nope_1", "--nope"],
    "graph": ["nope_1", "--nope", "--format nope"],
    "journal": ["nope_1", "--nope"],
    "runs": ["--nope", "--status nope", "--limit nope"],
    "resume": ["nope_1", "--nope", "--all --agent nope_1", "--all --reason nope"],
    "cancel": ["nope_1", "done --nope"],
    "fork": ["nope_1", "--nope", "done --code nope_1", "done --at nope_1", "done -o nope-1"],
    "compare": ["done nope_1", "--nope"],
    "crash": ["nope_1", "--nope", "explore nope_1 --check said", "explore greeter --check nope_1"],
}

WRITTEN = """
from agentbook.jetstream.client.streams import INPUTS, JOURNAL, RUNS, TASKS
streams = (INPUTS, JOURNAL, RUNS, TASKS)
[book.core.service.call(book.core.connection.info, name)["state"]["last_seq"] for name in streams]
"""


def test_an_unknown_agent_run_or_option_gets_one_line_and_writes_nothing(done):
    assert set(UNKNOWN) == {name for owner in MAGICS for names in owner.magics.values() for name in names}
    before = done.value(WRITTEN)
    for magic, lines in UNKNOWN.items():
        for line in lines:
            code = f"%%turn {line}\nhello" if magic == "turn" else f"%{magic} {line}"
            cell = done.execute(code)
            assert cell.text.startswith("UsageError: "), code
            assert "nope" in usage_error(cell), code
            assert cell.text.count("\n") == 1, code
    assert done.value(WRITTEN) == before


@pytest.mark.parametrize(
    "body",
    [
        "# begins like a comment\nand goes on",
        'quotes: "double", \'single\', """three""", back\\slash',
        "cost $5, {not} a {template}, %s %d",
        "größer, 日本語, 🚀, e\u0301",
        "%timeline is no magic here\n!nor a command",
        "two\n\nparagraphs",
        "In [1]: why does this fail?\n>>> if x:\n...     y",
    ],
)
@pytest.mark.parametrize("wait", ["", "--wait"])
def test_the_text_of_a_cell_is_the_message_as_it_is(kernel, body, wait):
    cell = kernel.execute(f"%%turn greeter {wait} -o run\n\n  {body}  \n")
    assert not cell.errors, cell.errors[0]
    assert kernel.value(f"(await run) == 'You said: ' + {body!r}") == "True"


@pytest.mark.parametrize(
    ("cell", "said"),
    [
        ("%%turn\nhi", "the following arguments are required: AGENT. Usage: %%turn"),
        ("%%turn greeter --rum x\nhi", "unrecognized arguments: --rum x. Usage: %%turn"),
        ("%%turn greeter --wait --rum x\nhi", "unrecognized arguments: --rum x. Usage: %%turn"),
        ("%%turn greeter --run 'open\nhi", "No closing quotation. Usage: %%turn"),
        ("%%turn greeter", "the cell body is empty"),
        ("%%turn greeter --wait\n  \n", "Write the message to greeter below the first line"),
        ("%%turn nobody\nhi", "'nobody' not found in this notebook. Available agents: greeter, holder"),
        ("%%turn book\nhi", "`book` has the type Book (from agentbook), which agentbook cannot run as an agent."),
        ("%graph book", "`book` has the type Book"),
        ("%%turn greeter --run done\nhi", "not of `greeter`. Omit `--run done`"),
        ("%%turn greeter --run 'cost $5, {book}'\nhi", "cost $5, {book}"),
        ("%steer --run done", "Usage: %steer [--run NAME] TEXT"),
        ("%followup --run --wait hello", "Name one run"),
        ("%%followup donee\nhello", "'donee' not found"),
        ("%%followup done and also\nhello", "not 'done and also'. Write the whole message below it"),
        ("%%turn greeter and also\nhello", "unrecognized arguments: and also"),
        ("%timeline nothing", "'nothing' not found in this book. List the runs with %runs"),
        ("%graph nothing", "'nothing' not found"),
        ("%graph done --format png", "invalid choice: 'png'"),
        ("%journal nothing", "'nothing' not found"),
        ("%agentbook sideways", "`%agentbook` alone shows the dashboard."),
        ("%agentbook connect", "URL: %agentbook connect nats://127.0.0.1:4222"),
        ("%agentbook up nats://127.0.0.1:1", "up takes no URL"),
        ("%agentbook connect nats://127.0.0.1:1", "127.0.0.1:1"),
        ("%agentbook up --durability tape", "invalid choice: 'tape'"),
    ],
)
def test_usage_error_has_no_traceback(done, cell, said):
    assert said in usage_error(done.execute(cell))


def test_a_run_that_fails_is_one_sentence_without_a_traceback(kernel):
    kernel.execute('import agentbook; failing = Agent("failing", model=ScriptedModel([agentbook.Failure("no")]))')
    line = usage_error(kernel.execute("%%turn failing --run fails --wait\nhi"))
    assert "Run fails failed: Failure: no" in line
    line = usage_error(kernel.execute("%%turn failing --run fails\nho"))
    assert (
        line == "Run fails has ended, and was started with a different text. Omit `--run fails` to start a new run.\n"
    )
    assert "Run fails is failed and accepts no more inputs" in usage_error(kernel.execute("%steer --run fails hello"))


def test_the_handle_of_a_failed_run_raises_its_error(kernel):
    kernel.execute('import agentbook; failing = Agent("failing", model=ScriptedModel([agentbook.Failure("no")]))')
    kernel.execute("%%turn failing --run raises\nhi")
    for code in ("await book.get('raises')", "book.get('raises').wait()"):
        (text,) = kernel.execute(code).errors
        assert text.splitlines()[-1].startswith("RunFailed: ")


def test_an_error_in_a_cell_shows_the_lines_of_the_cell_and_tb_the_rest(kernel):
    code = "def look():\n    return book.get('nothing')\n\nlook()"
    (text,) = kernel.execute(code).errors
    assert "----> 2     return book.get('nothing')" in text
    assert "----> 4 look()" in text
    assert text.splitlines()[-1].startswith("RunNotFound: ")
    assert "… inside agentbook (%tb shows all frames)" in text
    assert "book.py" not in text
    (text,) = kernel.execute("%tb").errors
    assert "book.py" in text
    assert "inside agentbook" not in text


@pytest.mark.parametrize("kind", ["def", "async def"])
def test_step_error_shows_only_user_frames_and_tb_shows_all(kernel, kind):
    function = f"{kind} convert(order):\n    return order['cents']\n\n"
    code = f"{function}async with book.run('{kind.split()[0]}') as run:\n    await run.step('convert', convert, {{}})"
    (text,) = kernel.execute(code).errors
    assert "----> 5     await run.step('convert', convert, {})" in text
    assert "----> 2     return order['cents']" in text
    assert "… inside agentbook (%tb shows all frames)\n\nKeyError: 'cents'\nStep 'convert' may have" in text
    assert "agentbook/" not in text
    (text,) = kernel.execute("%tb").errors
    assert "agentbook/" in text


def test_agentbook_error_keeps_its_context_and_works_in_a_group(kernel):
    code = "try:\n    {}['missing']\nexcept KeyError as error:\n    try:\n        book.get('nothing')\n"
    (text,) = kernel.execute(f"{code}    except Exception as ours:\n        kept = ours\n        raise").errors
    assert text.index("KeyError: 'missing'") < text.index("RunNotFound: ")
    assert kernel.value("type(kept.__context__).__name__, kept.__suppress_context__") == "('KeyError', False)"
    cell = kernel.execute("raise ExceptionGroup('several', [kept])")
    assert "RunNotFound" in cell.text


def test_help_names_the_python_call_of_a_magic(kernel):
    for magic, call in {
        "%%turn": ".start(",
        "%timeline": "run.timeline",
        "%graph": "run.graph()",
        "%journal": "run.frame()",
        "%chat": "run.chat",
        "%agentbook": "agentbook.open(",
        "%runs": ".runs(",
        "%resume": "run.resume()",
        "%cancel": "run.cancel(",
        "%fork": "run.fork(",
    }.items():
        assert call in kernel.value(f"get_ipython().find_magic({magic.lstrip('%')!r}, '{kind(magic)}').__doc__")


def kind(magic):
    return "cell" if magic.startswith("%%") else "line"


def test_fork_repeats_a_run_with_an_edited_call(done):
    cell = done.execute("%fork done --at -1 --value edited --pretend a=1 --pretend b=2 --wait -o forked")
    assert not cell.errors, cell.errors[0]
    assert done.execute("assert forked.wait() == 'edited' and forked.calls()[0].source == 'done#1.0'").errors == []


def test_a_magic_takes_the_name_of_a_handle_too(done):
    done.execute("named = book.get('done')")
    assert "done · " in done.execute("%timeline named").displays[1]["data"]["text/plain"]


def test_timeline_shows_a_live_view_with_a_static_one(done):
    live, saved = done.execute("%timeline done").displays
    assert "application/vnd.jupyter.widget-view+json" in live["data"]
    assert "text/html" in saved["data"]


def test_graph_shows_the_requested_format_and_mermaid_has_a_picture_as_its_fallback(done):
    cell = done.execute("%graph done --format mermaid")
    assert value_of(cell)
    assert "flowchart TB" in cell.result["text/vnd.mermaid"]
    svg = done.execute("%graph done --format svg").result
    assert cell.result.get("image/svg+xml") == svg["image/svg+xml"]
    assert "text/html" not in cell.result  # JupyterLab would show it instead of Mermaid's drawing
    assert "</svg>" in svg["image/svg+xml"]
    assert "ab-drawing" in svg["text/html"]  # which follows a dark theme
    assert "text/vnd.mermaid" not in svg
    assert done.execute("%graph done --format graphviz").result == svg
    assert "rankdir=LR" in done.execute("%graph done --format dot --direction LR").result["text/plain"]
    assert "model call" in done.execute("%graph done --folded").result["text/plain"]
    assert "hold · safe" in done.execute("%graph holder").result["text/plain"]


def test_resume_of_a_run_that_ended_shows_it(done):
    cell = done.execute("again = %resume done\nagain.status")
    assert value_of(cell) == "'completed'"


def test_resume_says_which_cell_is_missing(kernel):
    kernel.execute(
        "import threading\n"
        "from agentbook import crashlab\n"
        'stranger = Agent("stranger", model=ScriptedModel([ToolCall("pay", {"what": "x"}), "done"]), tools=[pay])\n'
        'child = crashlab.holder(stranger, start="strange", input="x", fault=crashlab.Fault("inside_tool"))\n'
        "child.wait()\n"
        "elsewhere = [stranger]\ndel stranger"
    )
    cell = kernel.execute("run = %resume strange\nrun")
    assert cell.text == "Waiting for a worker for stranger. Run the cell that defines it, then %resume strange\n"
    assert not kernel.execute("(stranger,) = elsewhere\nrun = %resume strange").text
    assert value_of(kernel.execute("await run")) == "'done'"


def test_up_is_the_book_that_is_open(kernel):
    assert value_of(kernel.execute("other = %agentbook up\nother is book")) == "True"


def test_status_reports_each_component(kernel):
    lines = dict(line.split(maxsplit=1) for line in kernel.execute("%agentbook status").text.splitlines()[:6])
    assert lines["server"].startswith("nats://127.0.0.1:")
    assert (lines["durability"], lines["engine"], lines["worker"]) == ("process", "healthy", "healthy")


def test_down_keeps_the_runs_and_the_next_use_opens_them_again(done):
    assert "its runs are kept" in done.execute("%agentbook down").text
    assert done.execute("del book\n%agentbook down").text == "No book is open.\n"
    assert not done.execute("%runs").errors
    assert done.value("book.get('done').status") == "'completed'"


def test_up_in_another_folder_is_refused_while_a_book_is_open(done):
    assert "`%agentbook down` first" in usage_error(done.execute("%agentbook up --dir elsewhere"))


ECHO = """
import agentbook

async def echo(request):
    return f"You said: {request.messages[-1].content}"

talker = agentbook.Agent("talker", model=echo)
"""


def test_new_text_is_a_follow_up_and_repeated_text_is_deduplicated(kernel):
    kernel.execute(ECHO)
    assert "You said: hi" in kernel.execute("%%turn talker --run talk --conversation --wait\nhi").card
    for _ in range(2):  # the cell is run again
        assert "You said: and?" in kernel.execute("%%turn talker --run talk --wait\nand?").card
    said = "[each.content for each in agentbook.current().get('talk').inputs()]"
    assert kernel.value(said) == "['and?']"
    kernel.execute("%%turn talker --run talk --wait --again\nand?")
    assert kernel.value(said) == "['and?', 'and?']"
    assert kernel.value("agentbook.current().get('talk').status") == "'waiting'"


def test_steer_and_followup_send_their_text_verbatim(kernel):
    kernel.execute(ECHO)
    kernel.execute("%%turn talker --run steered --conversation --wait\nhi")
    assert "steer" in kernel.execute("%steer --run steered use 'staging' for $5").card
    assert "follow-up" in kernel.execute("%followup --run steered and then, {why}").card
    kernel.execute("await agentbook.current().get('steered')")
    assert kernel.value("[each.content for each in agentbook.current().get('steered').inputs()]") == (
        "[\"use 'staging' for $5\", 'and then, {why}']"
    )
    states = "{each.state for each in agentbook.current().get('steered').inputs()}"
    kernel.until(lambda: kernel.value(states) == "{'done'}")
