"""The refund example in IPython, on a pseudo-terminal."""

from __future__ import annotations

import re
from contextlib import closing, contextmanager

import pexpect
from support.deadlines import DEADLINE
from support.documented_code import edited
from support.refund_example import ANSWER, FULL_REFUND, GRAPH, HALF_REFUND, HELD_SETUP, SETUP, TURN, payments

_ESCAPE = re.compile(r"\x1b\[[0-9;?]*[ ]?[a-zA-Z]")
_CELL_START = "<cell>"
_CELL_END = "</cell>"
# The prompt is redrawn with each key, so it does not tell where a cell's output starts and ends.
_MARK_CELLS = (
    f"get_ipython().events.register('pre_run_cell', lambda _: print({_CELL_START!r}));"
    f"get_ipython().events.register('post_run_cell', lambda _: print({_CELL_END!r}))"
)


class Terminal:
    def __init__(self, process):
        self.process = process

    def paste(self, cell):
        """Paste a cell at the next prompt, and execute it."""
        self.process.expect_exact("\x1b[?2004h")  # the prompt enables bracketed paste
        self.process.send(f"\x1b[200~{cell}\x1b[201~\x1b\r")
        self.process.expect_exact(_CELL_START)

    def output(self):
        """Wait for the end of the cell, and return what it has printed."""
        self.process.expect_exact(_CELL_END)
        return _ESCAPE.sub("", self.process.before)

    def execute(self, cell):
        self.paste(cell)
        return self.output()


@contextmanager
def ipython(workspace):
    arguments = ["--no-banner", f"--InteractiveShellApp.exec_lines={_MARK_CELLS}"]
    environment = {**workspace.environment, "TERM": "xterm-256color", "PROMPT_TOOLKIT_NO_CPR": "1"}
    process = pexpect.spawn(
        "ipython", arguments, DEADLINE, cwd=workspace.notebooks, env=environment, encoding="utf-8", dimensions=(50, 120)
    )
    with closing(process):
        yield Terminal(process)
        process.expect_exact("\x1b[?2004h")
        process.send("exit\r")
        process.expect(pexpect.EOF)


def test_the_answer_is_printed_and_only_another_text_pays_again(workspace):
    with ipython(workspace) as terminal:
        terminal.execute(SETUP)
        assert ANSWER in terminal.execute(TURN)
        assert "flowchart TB" in terminal.execute(GRAPH)
    assert payments(workspace.notebooks) == [FULL_REFUND]

    with ipython(workspace) as terminal:
        terminal.execute(SETUP)
        assert ANSWER in terminal.execute(TURN)
        terminal.execute(edited(SETUP, ANSWER, "The money is on its way."))
        assert "The money is on its way." in terminal.execute(TURN)
        assert payments(workspace.notebooks) == [FULL_REFUND]

        # A terminal has no cell ids, so another text is other work.
        terminal.execute(edited(TURN, "Please", "Kindly"))
    assert payments(workspace.notebooks) == [FULL_REFUND] * 2


def test_a_run_is_steered_from_the_next_prompt(workspace):
    hold = workspace.notebooks / "hold"
    hold.touch()
    with ipython(workspace) as terminal:
        terminal.execute(HELD_SETUP)
        terminal.execute(edited(TURN, " --wait", ""))
        terminal.execute("%steer only half")
        hold.unlink()
        assert ANSWER in terminal.execute("%followup --wait Is it paid?")
    assert payments(workspace.notebooks) == [HALF_REFUND]
