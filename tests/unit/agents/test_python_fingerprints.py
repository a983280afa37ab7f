"""The Python tool notices a change inside a long column of objects."""

import numpy as np

from agentbook.agents.python_tool.pickling import fingerprint


def test_a_changed_cell_changes_the_fingerprint():
    cells = np.array([f"text {n}" for n in range(2000)], dtype=object)
    before = fingerprint(cells)
    assert fingerprint(cells) == before
    cells[7] = None  # this would free the string, whose address the next one could get
    cells[7] = f"other {len(cells)}"
    assert fingerprint(cells) != before

    cells[7] = []
    before = fingerprint(cells)
    cells[7].append(1)
    assert fingerprint(cells) != before
