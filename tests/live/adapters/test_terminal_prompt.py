"""A script's `journaled` block asks for approvals in its terminal."""

import sys
from pathlib import Path

import pytest
from support.deadlines import DEADLINE
from support.processes import environment

pexpect = pytest.importorskip("pexpect")

pytestmark = pytest.mark.posix

SCRIPT = """
from agentbook import journaled
from support.refund_desk import ask, refunded

with journaled("r"):
    ask("Refund 1, 2 and 3.", pool=True)
print("refunded", refunded, "for", input("Name? "))
"""

PROMPT = r"Approve refund\(order=(\d)\)\? \[.*?\] "


def test_a_wait_ends_by_an_interrupt_a_typed_line_or_an_answer_from_elsewhere(book, settings):
    def start():
        env = environment(settings) | {"PYTHON_COLORS": "0"}  # or a traceback has colors
        options = {"env": env, "cwd": Path(__file__).parents[2], "timeout": DEADLINE}
        return pexpect.spawn(sys.executable, ["-c", SCRIPT], encoding="utf-8", **options)

    with start() as script:
        script.expect(PROMPT)
        script.sendintr()
        script.expect(pexpect.EOF)
        assert "KeyboardInterrupt: Stopped waiting" in script.before

    with start() as script:
        script.sendline("y")  # before the prompt, so it decides nothing
        script.expect(PROMPT)
        script.sendline("n")
        script.expect(PROMPT)
        approved = script.match[1]
        script.sendline("y")
        script.expect(PROMPT)
        book.get("r").deny(f"1.{script.match[1]}")
        script.expect_exact("Name? ")
        script.sendline("Ada")
        script.expect(pexpect.EOF)
        assert f"refunded [{approved}] for Ada" in script.before
