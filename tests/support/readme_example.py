"""The README's example, read from the README, and the bank in which it pays."""

from __future__ import annotations

from pathlib import Path

from support.documented_code import blocks


def _cell(start: str, part: str = "") -> str:
    cells = [block.code for block in blocks("README.md", "ipython")]
    return next(cell for cell in cells if cell.startswith(start) and part in cell).strip()


def edited(code: str, old: str, new: str) -> str:
    """Replace a text that must be there, so that a test notices when its example changes."""
    assert old in code, f"The example no longer contains {old!r}:\n{code}"
    return code.replace(old, new)


SETUP = _cell("%load_ext")
TURN = _cell("%%turn")
STEER = _cell("%crash", "--steer")
CRASH = _cell("%crash", "inside_tool")
GRAPH = edited(_cell("%graph"), "graphviz", "mermaid")  # which depends on the front end
ANSWER = "Please check your account."
FULL_REFUND = "order 42: $60"
HALF_REFUND = "order 42: $30"

_LOOKUP = '    return "headphones, $60"'
_WAIT = '    import os, time\n    while os.path.exists("hold"):\n        time.sleep(0.05)\n'
HELD_SETUP = edited(SETUP, _LOOKUP, _WAIT + _LOOKUP)
"""The first cell, with a lookup that waits while the file `hold` exists. That leaves time to steer."""


def payments(folder: Path) -> list[str]:
    """Return the lines of `bank.txt`, which counts the refunds without the journal."""
    bank = folder / "bank.txt"
    return bank.read_text(encoding="utf-8").splitlines() if bank.exists() else []
