"""The mapping from `%%turn` cells to runs, their ownership, and when they count as finished."""

from __future__ import annotations

import nbformat
import pytest
from soak.faults.two_notebooks import storm
from support.kernels import Kernel
from support.pydantic_ai_agents import THEIRS

ECHO = """
async def echo(request):
    return " | ".join(each.content for each in request.messages if each.role == "user")

talker = Agent("talker", model=echo)
"""


def ran(kernel, code, **metadata):
    cell = kernel.execute(code, **metadata)
    assert not cell.errors, cell.errors[0]
    return cell


def turn(kernel, text, options="", **metadata):
    """Execute a `%%turn` cell, and return its run's id."""
    cell = ran(kernel, f"%%turn talker --wait -o run {options}\n{text}", **metadata)
    assert cell.text == ""
    return kernel.value("run.id").strip("'")


def opened(kernel, name, *cells):
    """Attach the kernel to a notebook, which is first saved with any given cells."""
    path = kernel.folder / name
    if cells:
        nbformat.write(nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(id=each) for each in cells]), path)
    ran(kernel, f"os.environ['JPY_SESSION_NAME'] = {str(path)!r}")
    return path


@pytest.fixture(autouse=True)
def _in_a_notebook(kernel):
    ran(kernel, ECHO)
    opened(kernel, "first.ipynb", "a")


@pytest.fixture
def second(kernel, setup_cell):
    """Another kernel on the same book, whose front end names no notebook."""
    other = Kernel(kernel.folder).start()
    ran(other, setup_cell + ECHO)
    yield other
    other.stop()


@pytest.mark.rule("recorded-work-is-not-repeated")
@pytest.mark.parametrize(
    "sent",
    [lambda cell: {"cellId": cell}, lambda cell: {"colab": {"cell_id": cell * 2}}],
    ids=["JupyterLab", "Colab"],
)
def test_the_runs_of_a_cell_are_one_line_of_tries(kernel, sent):
    first = turn(kernel, "one", **sent("line"))
    assert turn(kernel, "one", **sent("line")) == first != turn(kernel, "one", **sent("beside"))
    later = [("two", ""), ("three", "--keep"), ("one", ""), ("one", "--again"), ("one", "")]
    ids = [turn(kernel, text, options, **sent("line")) for text, options in later]
    assert ids == [f"{first}--try{number}" for number in (2, 2, 3, 4, 4)]


def test_in_vs_code_a_cell_keeps_its_run_when_it_gets_another_number(kernel):
    assert len({turn(kernel, "code", cellId=f"vscode-notebook-cell:/n.ipynb#W{n}sZmlsZQ==") for n in (1, 2)}) == 1
    first = kernel.value("run.id").strip("'")
    assert turn(kernel, "edited", cellId="vscode-notebook-cell:/n.ipynb#W2sZmlsZQ==") == f"{first}--try2"


def test_under_nbclient_equal_cells_are_counted(second, setup_cell):
    before = [turn(second, "same", allow_stdin=False) for _ in range(2)]
    turn(second, "mine", "--run batch")
    second.stop()
    ran(second.start(), f"{setup_cell}{ECHO}# an edit above")
    assert [turn(second, "same", allow_stdin=False) for _ in range(2)] == before != before[::-1]
    assert "Run batch was started by another notebook" in ran(second, "%%turn talker --run batch\nyours").text


def test_a_moved_notebook_keeps_its_runs_though_another_takes_its_name_and_a_copy_has_its_own(kernel):
    path = opened(kernel, "Untitled.ipynb", "m")
    first = turn(kernel, "move", cellId="m")
    path = path.rename(kernel.folder / "renamed.ipynb")
    opened(kernel, "Untitled.ipynb", "unrelated")
    opened(kernel, "copy.ipynb", "m")
    assert turn(kernel, "move", cellId="m") != first
    path.rename(kernel.gates / "moved.ipynb")
    opened(kernel, "gates/moved.ipynb")
    assert turn(kernel, "move", cellId="m") == first


def test_run_id_of_another_notebook_names_its_owner(kernel):
    turn(kernel, "hello", "--run ada", cellId="a")
    plain = ["book.start(talker, 'x', run_id='ben')", "async with book.run('carla') as r:\n    await r.complete(1)"]
    assert [ran(kernel, code, cellId="a").text for code in plain * 2] == [""] * 4
    opened(kernel, "other.ipynb", "b")
    assert "Run ada belongs to first.ipynb" in ran(kernel, "%%turn talker --run ada\nother", cellId="b").text
    assert kernel.value("book.get('ada').inputs()") == "[]"
    for code in plain:
        assert "was started by first.ipynb" in ran(kernel, code, cellId="b").text
    assert "from first.ipynb" in kernel.execute("book.start(talker, 'y', run_id='ben')").errors[0]


def test_another_notebook_gets_a_run_only_when_its_kernel_is_gone_and_says_so(kernel, second):
    opened(second, "talk.ipynb", "t")
    ran(second, "async def broken(request):\n    return nothing\nclerk = Agent('clerk', model=broken)")
    assert "halted" in ran(second, "%%turn clerk --run theirs --wait\nhi", cellId="t").text
    ran(kernel, "clerk = Agent('clerk', model=echo)")
    assert "NameError" in ran(kernel, "%resume theirs --wait").text
    second.stop()
    cell = ran(kernel, "%resume theirs --wait")
    assert "started by talk.ipynb. It continues with this notebook's `clerk`" in cell.text
    assert "by first.ipynb, which has different code for `clerk`" in kernel.value("book.get('theirs').timeline")


@pytest.mark.rule("nothing-is-deleted-unasked")
def test_the_runs_of_a_kernel_are_pruned_only_on_request(kernel):
    name = turn(kernel, "Keep this for a year.")
    ran(kernel, "book.start(talker, 'Hi.', run_id='started').wait()")
    ran(kernel, "await book.once('event', lambda: 'handled')")
    ran(kernel, "async with book.run('block') as block:\n    await block.complete(None)")
    ran(kernel, "from datetime import timedelta; from agentbook.durable.runs.retention import prune")
    runs = {name, "started", "once-event", "block"}

    on_request = "book.core.call(prune, timedelta(0), notebooks=True, dry_run=True)"
    kernel.until(lambda: kernel.value(f"{runs}.issubset({on_request})") == "True")
    assert kernel.value("book.prune(0)") == "[]"


def test_answered_turn_counts_as_finished_until_a_follow_up(kernel):
    name = turn(kernel, "What do we know about the refunds of ada and ben?")
    assert kernel.value("run.info.title") == "'What do we know about the refunds of ada and ben?'"
    kernel.execute("from agentbook.book.run import as_loaded")
    kernel.execute("from datetime import timedelta; from agentbook.durable.runs.retention import old_runs")
    for true in (
        "run.info.finished",
        "run.id in [each.id for each in book.runs('completed')]",
        "as_loaded(run).info.finished",
        "run.id in book.core.call(old_runs, timedelta(0), notebooks=True)",
        "run.resume() == 'ended'",
        "run.cancel() or run.info.finished",
        "bool([each async for each in run.stream()])",
        "bool(run.check())",
        "'waits' not in str(run.timeline)",
    ):
        assert kernel.value(true) == "True", true
    ran(kernel, "book.unregister(talker)")  # as after a restart
    ran(kernel, "%followup And carla?")
    assert kernel.value("await run").endswith("ben? | And carla?'")
    assert kernel.value(f"book.purge({name!r}) or run.status") == "'purged'"


@pytest.mark.rule("ids-are-not-reused")
@pytest.mark.parametrize("name", ["", "--run purged"])
def test_after_a_purge_a_cell_starts_a_try_whose_effects_ask(kernel, ledger, name):
    before = ledger.count("pay")
    kernel.open_gate("purged")
    cell = {"cellId": f"purged{name}"}
    ran(kernel, f"%%turn holder --wait -o first {name}\npurged", **cell)
    ran(kernel, "book.purge(first.id)")
    assert "purged" in ran(kernel, f"%%turn holder --keep {name}\npurged", **cell).card
    job = kernel.execute(f"%%turn holder --wait -o run {name}\npurged", allow_stdin=False, **cell)
    # papermill reports an error output, but not what a cell has printed.
    assert 'May pay(what="purged") run? (An earlier try was purged' in "".join(job.errors)
    assert kernel.value("run.id.removeprefix(first.id)") == "'--try2'"
    assert ledger.count("pay") - before == 1


def test_no_clock_runs_while_a_turn_is_finished(kernel_with_clock):
    kernel = kernel_with_clock
    ran(kernel, ECHO)
    ran(kernel, "talker = Agent('talker', model=echo, max_duration=NEVER)")
    turn(kernel, "one", "--run timed")
    ran(kernel, "clock.advance(timedelta(seconds=2 * NEVER))")
    cell = ran(kernel, "%%turn talker --run timed --wait\ntwo")
    saved = [each for each in cell.outputs if each.kind.endswith("display_data")][-1]
    assert "one | two" in saved.content["data"]["text/plain"]
    assert kernel.value("await run") == "'one | two'"


def test_crashed_cell_resumes_but_leaves_a_later_cells_message_alone(kernel, ledger):
    before = ledger.count("pay")
    kernel.open_gate("cut")
    cell = "%%turn holder --wait -o run\ncut"
    ran(kernel, "%crash inside_tool:pay")
    assert "was killed" in ran(kernel, cell, cellId="cut").text
    assert ran(kernel, cell, cellId="cut").answer == "done"
    assert "pay" in kernel.value("run.info.warning")
    ran(kernel, "%crash inside_tool:pay")
    assert "This run has finished" in ran(kernel, cell, cellId="cut").text
    assert ledger.count("pay") - before == 1

    turn(kernel, "early", "--run both", cellId="a")
    later = "talker = Agent('talker', model=echo, tools=[pay])"
    ran(kernel, f"{later}\n%crash after_claim")
    assert "was killed" in ran(kernel, "%%turn talker --run both --wait\nlate", cellId="b").text
    ran(kernel, ECHO)
    assert "Run that cell to resume" in ran(kernel, "%%turn talker --run both --wait\nearly", cellId="a").text
    ran(kernel, later)
    assert ran(kernel, "%resume --wait").answer == "early | late"


@pytest.mark.rule("recorded-work-is-not-repeated")
@pytest.mark.parametrize("cell_id", [{"cellId": "renamed"}, {}], ids=["JupyterLab", "no id"])
def test_a_cell_whose_agent_was_renamed_pays_again_only_if_asked(kernel, ledger, cell_id):
    def cell(name, options=""):
        ran(kernel, f"payer = Agent({name!r}, model=holder.model, tools=holder.tools)")
        assert ran(kernel, f"%%turn payer --wait {options}\n{text}", **cell_id).answer == "done"
        return ledger.count("pay") - before

    before = ledger.count("pay")
    text = f"renamed-{len(cell_id)}"
    kernel.open_gate(text)
    assert [cell("old"), cell("new"), cell("old"), cell("new", "--again"), cell("new")] == [1, 1, 1, 2, 2]


def test_a_loop_pays_once_for_each_item_wherever_it_moves(kernel, ledger):
    def paid_for(items):
        before = len(ledger.entries())
        loop = "[get_ipython().run_cell_magic('turn', 'holder', item) for item in {!r}]"
        ran(kernel, f"runs = {loop.format(list(items))}\nheld = [run.pending(DEADLINE) for run in runs]", cellId="loop")
        ran(kernel, "for run, items in zip(runs, held):\n    for item in items: run.approve(item.subject)")
        assert kernel.value("{run.wait() for run in runs}") == "{'done'}"
        return sorted(entry.key for entry in ledger.entries()[before:] if entry.name == "pay")

    for item in "xyz":
        kernel.open_gate(item)
    assert [paid_for(items) for items in ("xy", "y", "zxy", "yxz")] == [["x", "y"], [], ["z"], []]


def test_a_try_can_be_crashed_and_its_cell_resumes_it(kernel, ledger):
    before = ledger.count("pay")
    kernel.open_gate("tried")
    cell = "%%turn payer --wait -o run\ntried"
    define = "payer = Agent('payer', model=holder.model, tools=holder.tools, instructions={!r})".format
    ran(kernel, define("one"))
    ran(kernel, cell, cellId="tried")
    ran(kernel, f"{define('two')}\n%crash after_model")
    assert "was killed" in ran(kernel, cell, cellId="tried").text
    assert ran(kernel, cell, cellId="tried").answer == "done"
    assert (kernel.value("run.id[-6:]"), ledger.count("pay") - before) == ("'--try2'", 1)


def test_the_name_of_a_run_may_have_a_variable_and_means_its_newest_try(kernel):
    ran(kernel, "order = 42")
    ids = [turn(kernel, text, "--run order-{order}", cellId="order") for text in ("Refnd", "Refund")]
    assert ids == ["order-42", "order-42--try2"]
    assert ran(kernel, "%chat order-42").answer == "Refund"
    assert "book.get('order-42--try2')" in ran(kernel, "old = book.get('order-42')").text
    shown = ran(kernel, "%chat old")
    assert (shown.answer, shown.text) == ("Refnd", "`old` is try 1 of its cell. The newest one is order-42--try2.\n")
    assert ran(kernel, "%followup --run old --wait more", cellId="order-more").answer == "Refund | more"


@pytest.mark.parametrize("tries", [1, 2])
def test_a_follow_up_sends_nothing_to_the_cards_of_finished_exchanges(kernel, tries):
    for number in range(tries):
        first = ran(kernel, f"%%turn talker --wait\nOpening {number}", cellId=f"silent-{tries}")

    def follow_up(text):
        return ran(kernel, f"%followup --wait {text}", cellId=f"silent-{tries}-{text}")

    def sent_to(cell):
        return len(cell.outputs), len(kernel.told(cell.chat))

    second = follow_up("two")
    third = follow_up("three")
    before = sent_to(first), sent_to(second)
    follow_up("four")
    assert (sent_to(first), sent_to(second)) == before
    assert "Continued in another cell" in kernel.told(third.chat)[-1]["chat"]["frame"]["summary"]

    saved = first.outputs[-1].content["data"]["text/html"]
    assert saved.count("This copy ends at turn 1,") == 2
    assert "<svg" in saved
    kernel.send(first.chat, {"type": "snapshot", "part": "timeline", "id": "tab"})
    assert "four" in str(kernel.until(lambda: kernel.told(first.widget)))

    ran(kernel, "%%turn talker --wait\nEdited", cellId=f"silent-{tries}")
    kernel.until(lambda: "This is an earlier try" in second.card)
    assert kernel.told(second.chat)[-1]["frame"]["tries"]["is_outdated"]


def crash_and_remove_the_tool(kernel, parameters, cell_id):
    """Crash a cell in a call of its agent's only tool, remove that tool, and return the cell's code."""
    ran(kernel, f"@tool(replay='safe')\ndef post({parameters}) -> str:\n    return 'posted'")
    ran(kernel, "mailer = Agent('mailer', model=ScriptedModel([ToolCall('post'), 'ok']), tools=[post])")
    cell = "%%turn mailer --wait -o run\nmail"
    ran(kernel, "%crash after_intent")
    assert "was killed" in ran(kernel, cell, cellId=cell_id).text
    ran(kernel, "whole, mailer = [mailer], Agent('mailer', model=mailer.model)")
    return cell


def test_a_crashed_cell_whose_agent_has_lost_a_tool_starts_a_try(kernel):
    cell = crash_and_remove_the_tool(kernel, "", "removed")
    assert ran(kernel, cell, cellId="removed").answer == "ok"
    assert kernel.value("run.id[-6:]") == "'--try2'"


def test_a_crashed_cell_halts_if_its_agent_has_lost_a_tool_that_needs_its_idempotency_key(kernel):
    cell = crash_and_remove_the_tool(kernel, "call: ToolCall", "lost")
    assert "was removed from agent" in ran(kernel, cell, cellId="lost").text
    ran(kernel, "(mailer,) = whole")
    assert ran(kernel, cell, cellId="lost").answer == "ok"
    assert kernel.value("'--try' in run.id") == "False"


def test_child_that_cannot_start_reports_the_reason(kernel):
    turn(kernel, "mine", "--run taken")
    (error,) = kernel.execute("from agentbook import crashlab\ncrashlab.two_holders(holder, run_id='taken')").errors
    assert "Run id taken is taken" in error


def test_run_never_executes_another_notebooks_code_despite_kernel_kills(tmp_path):
    storm(tmp_path, runs=4, kills=1, seed=1)


def test_an_agent_of_pydantic_ai_is_crashed_resumed_and_talked_to_as_it_is(kernel):
    ran(kernel, THEIRS + "%crash after_model")
    ran(kernel, "%%turn talker --wait --run talk\none", cellId="a")
    assert kernel.value("book.get('talk').status") == "'running'"
    assert ran(kernel, "%resume talk --wait").answer == "one"
    for _ in range(2):
        turn(kernel, "two", "--run talk", cellId="b")
        assert kernel.value("run.wait()") == "'one | two'"
