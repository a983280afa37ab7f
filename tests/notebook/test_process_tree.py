"""VS Code signals every descendant of a kernel: SIGINT for an interrupt, and SIGTERM for a restart."""

from __future__ import annotations

import json
import signal
import sys
import threading
from contextlib import contextmanager

import psutil
import pytest
from support.kernels import TESTS, Kernel
from support.processes import alive, wait_until

from agentbook.base import system
from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded
from agentbook.jetstream.server.folder import Folder

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="On Windows, VS Code interrupts only the kernel")

# Like Node.js and Go programs, this one takes no notice of an inherited signal mask or handler.
INTERRUPTIBLE = """
import os, pathlib, signal, sys, time
signal.signal(signal.SIGINT, signal.SIG_DFL)
signal.pthread_sigmask(signal.SIG_SETMASK, [])
"""

WAITS_AT_GATE = f"""{INTERRUPTIBLE}
gate = pathlib.Path(os.environ["GATES"], sys.argv[1])
gate.with_suffix(".draft").write_text(str(os.getpid()))
gate.with_suffix(".draft").rename(gate.with_suffix(".pid"))
while not gate.exists():
    time.sleep(0.01)
"""

CODER = f"""
from agentbook import python_tool

def run_program(request):
    command = ["-c", {WAITS_AT_GATE!r}, said(request)]
    return ToolCall("python", {{"code": f"import subprocess, sys; subprocess.call([sys.executable, *{{command}}])"}})

script = ScriptedModel([run_program, lambda request: f"Exit code {{request.messages[-1].output.split()[0]}}"])
coder = Agent("coder", model=script, tools=[python_tool(approve=False, timeout=None, env=["GATES"])])
"""


def execute(kernel, code):
    cell = kernel.execute(code, cellId=code)
    assert not cell.errors, cell.errors[0]
    return cell


def program_at(kernel, gate):
    """Wait until a program waits at the gate, and return its pid."""
    file = kernel.gates / f"{gate}.pid"
    wait_until(file.exists)
    return int(file.read_text(encoding="utf-8"))


def pause(kernel, name):
    """Start an experiment, and return its bar and its paused process."""
    cell = execute(kernel, f'%crash run holder "{name}" --pause after_result:pay -o paused')
    assert kernel.value("paused.status") == "'running'"
    claim = kernel.value("next(record.worker for record in paused.journal() if record.kind == 'claim')")
    pid = int(claim.strip("'").split()[-1])
    wait_until(lambda: system.is_suspended(pid))
    return cell.laboratory, pid


@contextmanager
def interrupting_descendants(kernel):
    """Interrupt the kernel's descendants again and again, to hit each while it starts."""
    is_over = threading.Event()

    def interrupt():
        while not is_over.wait(0.005):
            kernel.signal_descendants(signal.SIGINT)

    thread = threading.Thread(target=interrupt)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


@pytest.fixture
def new_kernel(tmp_path):
    kernel = Kernel(tmp_path).start()
    try:
        yield kernel
    finally:
        kernel.stop()
        embedded.down(Settings(dir=kernel.folder / "store"), force=True)


def server_pid(kernel):
    return json.loads(Folder(kernel.folder / "store").state_file.read_text(encoding="utf-8"))["server"]


@pytest.mark.rule("interrupt-ends-no-process")
def test_an_interrupt_ends_only_the_wait_of_the_cell(kernel):
    server = server_pid(kernel)
    bar, paused = pause(kernel, "paused")
    execute(kernel, CODER)
    waiting = kernel.begin("run = book.start(coder, 'coding', run_id='coding')\nawait run")
    program_at(kernel, "coding")

    kernel.signal_tree(signal.SIGINT)

    assert waiting.wait().errors == ["Only the wait for run coding has ended. To end the run: %cancel coding"]
    kernel.open_gate("coding")
    assert kernel.value("await book.get('coding')") == "'Exit code 0'"
    kernel.open_gate("paused")
    assert system.is_suspended(paused)
    kernel.send(bar, {"type": "continue"})
    wait_until(lambda: kernel.value("paused.status") != "'running'" or not alive(paused))
    assert kernel.value("paused.status") == "'completed'"
    assert kernel.value("len({record.worker for record in paused.journal() if record.kind == 'claim'})") == "1"
    assert server_pid(kernel) == server


def test_an_interrupt_ends_no_process_while_it_starts(new_kernel, setup_cell):
    kernel = new_kernel
    program = str(TESTS / "support/agents/mcp_server.py")
    server = f"{INTERRUPTIBLE}\nos.execv(sys.executable, [sys.executable, {program!r}])"
    kernel.open_gate("open")
    with interrupting_descendants(kernel):
        execute(kernel, setup_cell + CODER)
        assert kernel.value("await book.start(coder, 'open')") == "'Exit code 0'"
        assert kernel.value("'<svg' in coder.graph().to_svg()") == "True"
        execute(kernel, f"from agentbook import mcp_tools\ntools = mcp_tools([{sys.executable!r}, '-c', {server!r}])")
        assert kernel.value("tools[0].remote") == "'search'"
        pause(kernel, "started")


@pytest.mark.parametrize("ending", ["restart", "kill"])
def test_no_process_outlives_its_kernel_for_long(new_kernel, setup_cell, ending):
    kernel = new_kernel
    execute(kernel, setup_cell + CODER)
    _, paused = pause(kernel, "left")
    execute(kernel, "book.start(coder, 'left')")
    processes = {paused, program_at(kernel, "left"), server_pid(kernel)}
    for pid in list(processes):
        processes.update(parent.pid for parent in psutil.Process(pid).parents())
    processes.update(child.pid for child in psutil.Process(kernel.pid).children())
    this_test = psutil.Process()
    processes -= {process.pid for process in (this_test, *this_test.parents())}

    if ending == "restart":
        kernel.signal_tree(signal.SIGTERM)
    else:
        kernel.stop()

    wait_until(lambda: not any(map(alive, processes)))


def test_cancelling_a_run_ends_the_programs_of_its_python_tool(kernel):
    execute(kernel, CODER + "run = book.start(coder, 'cancelled')")
    program = program_at(kernel, "cancelled")
    execute(kernel, "run.cancel()")
    wait_until(lambda: not alive(program))


def test_a_missing_mcp_server_is_named(kernel):
    cell = kernel.execute("from agentbook import mcp_tools\nmcp_tools(['no-such-server'])")
    assert "No such file or directory: 'no-such-server'" in cell.text + "".join(cell.errors)
