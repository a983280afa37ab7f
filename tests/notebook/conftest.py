"""One kernel per module, with agents whose tools block until the test opens a gate."""

from __future__ import annotations

import pytest
from support.agents.ledger import Ledger
from support.ipykernels import INSTALLED, path_of
from support.kernels import Kernel

from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded

SETUP = '''
%load_ext agentbook
import asyncio, logging, os, threading
from pathlib import Path
from agentbook import Agent, ScriptedModel, ToolCall, tool
from support.agents.ledger import note
from support.deadlines import DEADLINE, NEVER

book = %agentbook up
gates = Path(os.environ["GATES"])


@tool(replay="unsafe")
async def pay(what: str) -> str:
    """Is never started twice."""
    note("tool", "pay", what)
    return "paid"


@tool(replay="safe")
async def hold(gate: str) -> str:
    """Wait until the test opens the gate."""
    note("tool", "hold", gate)
    while not (gates / gate).exists():
        await asyncio.sleep(0.01)
    return "held"


def said(request):
    return request.messages[0].content


def asks(name, argument):
    def reply(request):
        note("model", "model", said(request))
        return ToolCall(name, {argument: said(request)})

    return reply


greeter = Agent("greeter", model=ScriptedModel([lambda request: f"You said: {said(request)}"]))
# The message is the name of the gate.
holder = Agent("holder", model=ScriptedModel([asks("pay", "what"), asks("hold", "gate"), "done"]), tools=[pay, hold])
'''

WITH_CLOCK = """
from datetime import UTC, datetime, timedelta

import agentbook
from agentbook.base.clock import SettableClock

clock = SettableClock(datetime.now(UTC))
agentbook.open(clock=clock)
"""


@pytest.fixture(scope="module")
def ipykernel():
    """The ipykernel version. Modules that test several versions override this fixture."""
    return INSTALLED


@pytest.fixture(scope="module")
def kernel(tmp_path_factory, ipykernel):
    """A kernel with `greeter`, whose answer is the message, and `holder`, which waits for a gate."""
    environment = path_of(ipykernel, tmp_path_factory.mktemp("ipykernel"))
    kernel = Kernel(tmp_path_factory.mktemp("kernel"), **environment).start()
    try:
        cell = kernel.execute(SETUP)
        assert not cell.errors, cell.errors[0]
        yield kernel
    finally:
        kernel.stop()
        embedded.down(Settings(dir=kernel.folder / "store"), force=True)


@pytest.fixture
def kernel_with_clock(tmp_path):
    """A kernel of the test's own, in which time passes only by ``clock.advance(timedelta(…))``."""
    kernel = Kernel(tmp_path).start()
    try:
        cell = kernel.execute(WITH_CLOCK + SETUP + "assert book.core.connection.clock is clock")
        assert not cell.errors, cell.errors[0]
        yield kernel
    finally:
        kernel.stop()
        embedded.down(Settings(dir=kernel.folder / "store"), force=True)


@pytest.fixture
def ledger(kernel):
    """The calls that actually started, recorded outside the journal."""
    return Ledger(kernel.folder / "ledger")


@pytest.fixture(scope="module")
def setup_cell():
    """The first cell to run in a new kernel."""
    return SETUP
