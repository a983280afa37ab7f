"""A shop whose runs pay orders with effect keys, each in a process of its own that may be killed at a failpoint."""

import asyncio
import json
import sys
import uuid
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import agentbook
from agentbook import Agent, AgentbookError, ResumeHalt, ScriptedModel, ToolCall, tool, workflow
from agentbook.base.clock import SettableClock
from agentbook.crashlab import faults, fork_server
from support.deadlines import DEADLINE

KINDS = ("workflow", "saga", "agent", "cell")


class Bank:
    """The payments that have not been refunded, each as a file. It knows nothing about the journal."""

    def __init__(self, folder):
        self.folder = Path(folder)
        self.folder.mkdir(exist_ok=True)

    def pay(self, order: int) -> str:
        """Pay for an order."""
        receipt = f"{order}-{uuid.uuid4().hex}"
        (self.folder / receipt).touch()
        return receipt

    def refund(self, receipt: str) -> None:
        (self.folder / receipt).unlink(missing_ok=True)

    def receipts(self, order="*") -> list[str]:
        return [file.name for file in self.folder.glob(f"{order}-*")]


def execute(env, bank: Bank, run: str, failpoint: str | None = None, *, hours: int = 0) -> None:
    """Start or continue the run ``KIND-ORDER-NUMBER``, until it ends, needs an operator or is killed.

    The process's clock is `hours` ahead, so that it does not wait for the keys of earlier processes.
    """
    child = fork_server.fork(env, __name__)
    try:
        fork_server.send_json(child, [str(bank.folder), run, failpoint, hours])
        child.stdin.close()
        code = child.wait(DEADLINE)
    finally:
        child.kill()
        child.wait(DEADLINE)
    assert code == 0 or (failpoint and code != 1), f"the process of {run} ended with {code}"


def main():
    folder, run_id, failpoint, hours = json.loads(sys.stdin.readline())
    if failpoint:
        faults.install(faults.Fault(failpoint))
    clock = SettableClock(datetime.now(UTC) + timedelta(hours=hours))
    with agentbook.open(clock=clock) as book, suppress(AgentbookError, ResumeHalt):
        _start(book, Bank(folder), run_id)


def _start(book, bank, run_id):
    kind, number, _ = run_id.split("-")
    order = int(number)

    async def checkout(run, order):
        return await run.step("pay", bank.pay, order, once="pay:{order}")

    async def trip(run, order):
        async with run.saga() as saga:
            await saga.do("pay", bank.pay, order, undo=bank.refund, once="pay:{order}")
            await run.ask("go", "Shall we go?", bool)

    async def cell():
        async with book.run(run_id) as run:
            await checkout(run, order)

    # Each run has code of its own, so that a process executes no other run.
    if kind == "cell":
        asyncio.run(cell())
    elif kind == "agent":
        model = ScriptedModel([ToolCall("pay", {"order": order}), "Done."])
        agent = Agent(run_id, model=model, tools=[tool(once="pay:{order}")(bank.pay)])
        book.start(agent, "Pay.", run_id=run_id).wait(until="pause")
    else:
        code = workflow(run_id)(trip if kind == "saga" else checkout)
        book.start(code, order, run_id=run_id).wait(until="pause")
