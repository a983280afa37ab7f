"""What Ctrl-C in a script and the stop button of a notebook say."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest

from agentbook.book.runtime.loop_thread import detached


def test_a_script_gets_its_own_interrupt_message(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delitem(sys.modules, "IPython", raising=False)
    assert detached("cc-1") == (
        "Stopped waiting for run cc-1. If this process was executing it, run the script again to resume it."
    )
    for shell, said in ((None, "Stopped waiting"), (object(), "Only the wait for run cc-1 has ended.")):
        # A script may import IPython, but only a kernel or a terminal has a shell.
        monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(get_ipython=lambda shell=shell: shell))
        assert detached("cc-1").startswith(said)
