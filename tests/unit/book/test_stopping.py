"""What Ctrl-C in a script and the stop button of a notebook say."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest

from agentbook.book.runtime.loop_thread import detached


def test_a_script_gets_its_own_interrupt_message(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delitem(sys.modules, "ipykernel.kernelapp", raising=False)
    assert detached("cc-1") == (
        "Stopped waiting for run cc-1. If this process was executing it, run the script again to resume it."
    )
    for kernel, said in ((False, "Stopped waiting"), (True, "Run cc-1 continues without this cell.")):
        # A script may import ipykernel, but only a kernel initializes one.
        app = SimpleNamespace(initialized=lambda kernel=kernel: kernel)
        monkeypatch.setitem(sys.modules, "ipykernel.kernelapp", SimpleNamespace(IPKernelApp=app))
        assert detached("cc-1").startswith(said)
