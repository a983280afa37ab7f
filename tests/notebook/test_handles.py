"""A run outlives the cell that started it, whether the cell ends, waits or is interrupted."""

from __future__ import annotations

import pytest
from support.ipykernels import INSTALLED, versions


@pytest.fixture(scope="module", params=versions())
def ipykernel(request):
    return request.param


@pytest.fixture(scope="module", autouse=True)
def _patient_pauses(kernel):
    """Let an interrupted cell wait until its run has paused, however slow the machine is."""
    kernel.execute("from agentbook.notebook import cell_waiting")
    kernel.execute("cell_waiting._PAUSE_SECONDS = cell_waiting._ENDING_SECONDS = DEADLINE")


def test_kernel_has_the_requested_version(kernel, ipykernel):
    import ipykernel as installed

    wanted = installed.__version__ if ipykernel == INSTALLED else ipykernel
    kernel.execute("import ipykernel")
    assert kernel.value("ipykernel.__version__").strip("'").startswith(wanted)


def start(kernel, gate, *options):
    """A run that waits for its gate."""
    cell = kernel.execute(f"%%turn holder --run {gate} {' '.join(options)}\n{gate}")
    assert not cell.errors, cell.errors[0]
    return cell


def status(kernel, run):
    return kernel.value(f"book.get({run!r}).status")


def ended(kernel, run):
    """Wait for the display update at a run's end, without executing a cell."""
    return kernel.until(lambda: [each for each in kernel.heard if is_end(each, run)])


def is_end(heard, run):
    return heard.kind == "update_display_data" and f"<bdi>{run}</bdi>" in heard.content["data"]["text/html"]


ANNOUNCE_BLOCKED = """
import sys, time, traceback

def announce(thread):
    while not any(frame.filename.endswith("loop_thread.py") for frame in stack_of(thread)):
        time.sleep(0.01)
    print("waiting")

def stack_of(thread):
    return traceback.extract_stack(sys._current_frames()[thread])

threading.Thread(target=announce, args=[threading.get_ident()]).start()
"""


def announced(code):
    """Return a cell that prints a line only once `code` is waiting, so that an interrupt cannot come before that."""
    if code.startswith("await"):
        return f"asyncio.get_running_loop().call_soon(print, 'waiting')\n{code}"
    return ANNOUNCE_BLOCKED + code


def interrupted(kernel, code):
    """Interrupt a waiting cell, and wait until it has ended."""
    cell = kernel.begin(code)
    kernel.until(lambda: cell.outputs)
    kernel.interrupt()
    return cell.wait()


def test_turn_returns_its_handle_immediately(kernel):
    start(kernel, "at-once", "-o kept")
    assert kernel.value("kept, kept.status") == "(<Run at-once>, 'running')"
    kernel.open_gate("at-once")
    assert kernel.value("await kept") == "'done'"


def test_without_o_a_turn_writes_no_name_of_the_notebook(kernel):
    kernel.execute("names = set(dir())")
    start(kernel, "no-name")
    new = "sorted(name for name in set(dir()) - names if not name.startswith('_') and name != 'names')"
    assert kernel.value(new) == "[]"
    kernel.open_gate("no-name")


def test_the_handle_is_the_cell_value(kernel):
    start(kernel, "value")
    assert kernel.value("_.id") == "'value'"
    kernel.open_gate("value")


def test_with_wait_the_cell_ends_with_the_answer(kernel):
    cell = kernel.begin("%%turn holder --run waits --wait -o kept\nwaits")
    kernel.until(lambda: cell.displays)
    assert cell.is_running_after(0.5)
    kernel.open_gate("waits")
    assert cell.wait().answer == "done"
    assert kernel.value("kept.id, kept.status") == "('waits', 'completed')"


def test_a_waiting_turn_leaves_the_kernel_free_for_widgets(kernel):
    kernel.execute("import ipykernel")
    if kernel.value("ipykernel.version_info < (7, 4)") == "True":
        pytest.skip("before ipykernel 7.4 no message is taken while a cell waits; the chat says so")
    cell = kernel.begin("%%turn holder --run free --wait\nfree")
    kernel.until(lambda: cell.displays)
    kernel.send(cell.widget, {"type": "snapshot", "id": "while-waiting"})
    kernel.until(lambda: [each for each in kernel.told(cell.widget) if each.get("id") == "while-waiting"])
    assert cell.is_running_after(0.1)
    kernel.open_gate("free")
    assert not cell.wait().errors


def test_several_runs_are_awaited_at_once(kernel):
    for name in ("one", "two"):
        start(kernel, name, f"-o {name}")
        kernel.open_gate(name)
    assert kernel.value("await asyncio.gather(one, two)") == "['done', 'done']"


@pytest.mark.parametrize(("code", "gate"), [("await run", "cut-await"), ("run.wait()", "cut-wait")])
def test_interrupt_frees_the_waiting_cell_and_the_run_continues(kernel, code, gate):
    start(kernel, gate, "-o run")
    cell = interrupted(kernel, announced(code))
    (text,) = cell.errors
    assert f"Only the wait for run {gate} has ended. To end the run: %cancel {gate}" == text
    assert status(kernel, gate) == "'running'"
    kernel.open_gate(gate)
    assert kernel.value(code) == "'done'"


EARLY_INTERRUPT = "import signal; signal.raise_signal(signal.SIGINT)\n"  # a kernel delivers it at the first await


def test_only_the_cell_with_the_last_message_ends_a_pause(kernel):
    above = ["%%turn holder --run cut-queue -o run\ncut-queue", "%resume"]
    for number, code in enumerate(above):
        kernel.execute(code, cellId=f"above-{number}")
    (error,) = kernel.execute(f"{EARLY_INTERRUPT}%followup --wait Own.", cellId="own").errors
    assert error.startswith("Paused run cut-queue")
    for number, code in enumerate(above):
        kernel.execute(code, cellId=f"above-{number}")
    assert kernel.value("run.info.status_text, [item.state for item in run.inputs()]") == "('paused', ['queued'])"
    kernel.execute("%followup Own.", cellId="own")
    assert kernel.value("run.info.status_text") == "'running'"
    kernel.execute("run.cancel()")


def test_an_interrupt_of_an_answered_cell_leaves_a_later_answer_alone(kernel, ledger):
    kernel.execute("late = Agent('late', model=ScriptedModel(['one', asks('hold', 'gate'), 'two']), tools=[hold])")
    turn = "get_ipython().run_cell_magic('turn', 'late --run cut-late --wait', 'cut-late')"
    kernel.execute(turn)
    kernel.execute("book.get('cut-late').follow_up('Later.')")
    kernel.until(lambda: ledger.starts()["hold", "cut-late"])
    (error,) = kernel.execute(EARLY_INTERRUPT + turn).errors
    assert error.startswith("Nothing was paused")
    kernel.open_gate("cut-late")
    assert kernel.value("book.get('cut-late').wait()") == "'two'"


def test_an_interrupt_says_that_a_run_without_a_conversation_continues(kernel):
    kernel.execute("book.start(holder, 'no-stop', run_id='no-stop');")
    (error,) = kernel.execute(f"{EARLY_INTERRUPT}%resume no-stop --wait").errors
    assert error.startswith("Run no-stop may continue without this cell. Only a conversation")
    kernel.open_gate("no-stop")


def test_cancelling_a_user_task_raises_cancelled_error(kernel):
    start(kernel, "own-task", "-o run")
    cell = kernel.execute(
        "async def waits():\n    return await run\n"
        "task = asyncio.create_task(waits())\nawait asyncio.sleep(0.05)\ntask.cancel()\n"
        "try:\n    await task\nexcept asyncio.CancelledError:\n    print('cancelled')"
    )
    assert (cell.text, cell.errors) == ("cancelled\n", [])
    kernel.open_gate("own-task")


@pytest.mark.parametrize(
    "code", ["await asyncio.gather(run, run)", "await asyncio.create_task(asyncio.wait_for(run, NEVER))"]
)
def test_an_interrupt_of_tasks_that_wait_leaves_the_kernel_alive(kernel, code):
    """A KeyboardInterrupt in a task that is not the cell's ends the kernel's loop."""
    gate = f"tasks-{len(code)}"
    start(kernel, gate, "-o run")
    cell = interrupted(kernel, announced(code))
    assert "CancelledError" in cell.errors[0]
    assert status(kernel, gate) == "'running'"
    kernel.open_gate(gate)
    assert kernel.value("await run") == "'done'"


@pytest.mark.parametrize(
    "code", ["await asyncio.wait_for(run, 0.2)", "async with asyncio.timeout(0.2):\n    await run", "run.wait(0.2)"]
)
def test_user_timeout_raises_timeout_error(kernel, code):
    gate = f"late-{len(code)}"
    start(kernel, gate, "-o run")
    (text,) = kernel.execute(code).errors
    assert text.splitlines()[-1].startswith("TimeoutError")
    assert status(kernel, gate) == "'running'"
    kernel.open_gate(gate)
    assert kernel.value("await run") == "'done'"


def test_a_run_ends_with_no_further_cell_executed(kernel):
    cell = start(kernel, "alone")
    executed = [each for each in kernel.heard if each.kind == "execute_input"]
    kernel.open_gate("alone")
    places = [each["transient"]["display_id"] for each in cell.displays[1::2]]
    found = kernel.until(lambda: len(ends := ended(kernel, "alone")) == 1 and ends)
    assert executed == [each for each in kernel.heard if each.kind == "execute_input"]
    assert sorted(end.content["transient"]["display_id"] for end in found) == sorted(places)


def test_run_progresses_while_a_cell_blocks_the_kernel(kernel, ledger):
    start(kernel, "blocked")
    cell = kernel.begin("import time\nprint('blocking')\nwhile not (gates / 'unblock').exists(): time.sleep(0.01)")
    kernel.until(lambda: "blocking" in cell.text)
    kernel.open_gate("blocked")
    ended(kernel, "blocked")
    assert cell.is_running_after(0.1)
    kernel.open_gate("unblock")
    cell.wait()


def test_an_interrupted_batch_shows_its_progress_and_continues_in_the_next_cell(kernel):
    def cards():
        return [heard.content["data"] for heard in kernel.heard if heard.kind == "update_display_data"]

    code = "book.map(holder, ['first&amp', 'second', 'third'], name='gates', limit=1)"
    kernel.open_gate("first&amp")
    cell = kernel.begin(code)
    card, *_ = kernel.until(lambda: [card for card in cards() if card["text/plain"].startswith("gates · 1 of 3")])
    assert "first&amp;amp" in card["text/html"]
    kernel.interrupt()
    assert cell.wait().errors[0].startswith("Stopped batch 'gates'.")
    assert int(kernel.value("len(book.runs(label='batch=gates'))")) < 3
    kernel.open_gate("second")
    kernel.open_gate("third")
    assert kernel.value(f"list({code}['output'])") == "['done', 'done', 'done']"
    kernel.until(lambda: any(card["text/plain"].startswith("gates · 3 rows") for card in cards()))
