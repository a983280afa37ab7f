"""The magics in IPython's terminal, on a pseudo-terminal."""

from __future__ import annotations

import os
import re
import sys

import pytest
from support.deadlines import DEADLINE

from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded

pexpect = pytest.importorskip("pexpect")
pytestmark = pytest.mark.posix

SHOP = '''
import os, time
from agentbook import Agent, ScriptedModel, ToolCall, tool


@tool(read_only=True)
def look_up(gate: str) -> str:
    """Wait until the test creates a file."""
    print("searching")
    while not os.path.exists(gate):
        time.sleep(0.01)
    return "found"


@tool(replay="unsafe", approve=True)
def refund(order: int) -> str:
    """Pay money back."""
    return "paid"


def looks_up(request):
    return ToolCall("look_up", {"gate": request.messages[0].content})


finder = Agent("finder", model=ScriptedModel([looks_up, "It is a teapot.", "It is blue."]), tools=[look_up])
billing = Agent("billing", model=ScriptedModel([ToolCall("refund", {"order": 42}), "Refunded."]), tools=[refund])
'''


class Terminal:
    def __init__(self, folder):
        self.folder = folder
        (folder / "shop.py").write_text(SHOP, encoding="utf-8")
        environment = {
            **os.environ,
            "AGENTBOOK_DIR": str(folder / "store"),
            "AGENTBOOK_DURABILITY": "process",
            "IPYTHONDIR": str(folder / "ipython"),
            "TERM": "xterm",
        }
        arguments = ["-m", "IPython", "--simple-prompt", "--no-banner", "--colors=nocolor"]
        self.process = pexpect.spawn(
            sys.executable, arguments, cwd=str(folder), env=environment, encoding="utf-8", timeout=DEADLINE
        )
        self.rest()

    def type(self, text):
        self.process.sendline(text)

    def read_until(self, pattern):
        self.process.expect(pattern)
        return re.sub(r"\x1b\[[\d;]*m|\r", "", self.process.before + self.process.after)

    def rest(self):
        """Return what is printed until IPython's next prompt."""
        return self.read_until(r"In \[\d+\]: ")

    def execute(self, cell):
        self.type(cell)
        return self.rest()


@pytest.fixture(scope="module")
def terminal(tmp_path_factory):
    terminal = Terminal(tmp_path_factory.mktemp("terminal"))
    try:
        terminal.execute("%load_ext agentbook")
        terminal.execute("from shop import *")
        yield terminal
    finally:
        terminal.process.close(force=True)
        embedded.down(Settings(dir=terminal.folder / "store"), force=True)


@pytest.mark.rule("saved-with-answer")
def test_wait_shows_the_progress_and_then_the_answer_once(terminal):
    terminal.type("%%turn finder --run first --wait\nfirst\n\n")
    shown = terminal.read_until("│ searching|In \\[")
    assert "searching" in shown
    (terminal.folder / "first").touch()
    shown += terminal.rest()
    assert shown.count("It is a teapot.") == 1
    assert "<" not in shown

    for magic, answer in [("%followup --wait Color?", "blue"), ("%resume --wait", "blue"), ("%fork --wait", "teapot")]:
        assert terminal.execute(magic).count(f"It is {'a ' * (answer == 'teapot')}{answer}.") == 1


def test_without_wait_it_says_how_to_see_the_answer(terminal):
    shown = terminal.execute("%%turn finder --run later\nlater\n\n")
    assert "%resume later --wait" in shown
    (terminal.folder / "later").touch()
    assert terminal.execute("%resume later --wait").count("It is a teapot.") == 1


def test_an_approval_is_answered_at_a_prompt(terminal):
    terminal.type("%%turn billing --wait\nRefund.\n\n")
    shown = terminal.read_until(r"Approve refund\(order=42\)\? .*\] |Run: agentbook")
    assert "Answer below" in shown
    shown += terminal.execute("y")
    assert shown.count("needs your input") == 1
    assert shown.count("Refunded.") == 1


@pytest.mark.parametrize("wait", ["%resume RUN --wait", "await book.get('RUN')"])
def test_ctrl_c_ends_the_wait_and_gives_the_keyboard_back(terminal, wait):
    run = "magic" if "%" in wait else "awaited"
    terminal.execute("from agentbook.notebook import cell_waiting")
    terminal.execute(f"cell_waiting._PAUSE_SECONDS = cell_waiting._ENDING_SECONDS = {DEADLINE}")
    terminal.execute(f"%%turn billing --run {run}\nRefund.\n\n")
    terminal.type(wait.replace("RUN", run))
    terminal.read_until(r"pretend RESULT\] ")
    terminal.process.sendintr()
    shown = terminal.rest()
    if run == "magic":
        assert "Paused run magic" in shown
        assert "Traceback" not in shown
    terminal.execute("from agentbook.book.runtime import front_end")
    assert "True" in terminal.execute("print(front_end.keyboard.acquire()); front_end.keyboard.release()")
    status = "'paused'" if run == "magic" else "'needs your answer'"
    assert status in terminal.execute(f"book.get({run!r}).info.status_text")


def test_the_same_follow_up_goes_to_each_conversation_that_it_follows(terminal):
    for gate in ("ada", "ben"):
        (terminal.folder / gate).touch()
        terminal.execute(f"%%turn finder --run {gate} --wait\n{gate}\n\n")
        assert f"{gate} · finder" in terminal.execute("%followup --wait And?")
