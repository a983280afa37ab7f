"""A fleet of processes for the crash tests: `member` begins one, `reader` looks at what they do."""

from __future__ import annotations

from contextlib import ExitStack

import pytest
from support.agents import fleet

from agentbook import crashlab
from agentbook.crashlab import Fault

pytest.register_assert_rewrite("crash.cells")


@pytest.fixture
def agentbook_settings(agentbook_settings):
    """Settings with which a dead worker's task is soon redelivered.

    An early redelivery is harmless while only one worker is alive, because a worker skips a task that it holds. A test
    with two live workers sets ``ack_wait=NEVER``.
    """
    return agentbook_settings.replace(ack_wait=1.0)


@pytest.fixture
def fleet_ledger(tmp_path, monkeypatch):
    path = tmp_path / "ledger"
    path.touch()
    monkeypatch.setenv("FLEET_LEDGER", str(path))
    return path


@pytest.fixture
def reader(new_book):
    """A book that starts and reads, and moves nothing."""
    book = new_book()
    book.core.service.call(book.core.engine.stop)
    return book


@pytest.fixture
def member(reader, fleet_ledger):
    """Begins members of the fleet; a fault is a failpoint, the how-many-eth time it strikes, and how."""
    with ExitStack() as members:

        def begin(role, failpoint=None, nth=1, kind="crash", **more):
            fault = None if failpoint is None else Fault(failpoint, kind, nth=nth)
            serves = fleet.SERVED if role == "worker" else ()
            child = crashlab.holder(*serves, engine=role == "engine", settings=reader.settings, fault=fault, **more)
            return members.enter_context(child)

        yield begin
