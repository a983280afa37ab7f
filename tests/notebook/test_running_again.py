"""The two rules of reference/running-again.md, for every route and kind of agent.

A server outside the kernel is the provider, the shop and the bank, and counts what they receive.
"""

import json
import uuid
from contextlib import closing

import pytest
from support.processes import wait_until
from support.providers.script import Answer, Call
from support.providers.server import KEY, ModelServer

import agentbook

AGENTS = """
import agentbook, os, pydantic_ai, urllib.request
from support.library_loops import Setup, openai_loop

os.environ.update(OPENAI_BASE_URL=URL + "/v1", OPENAI_API_KEY=API_KEY)

@agentbook.tool(read_only=True)
def look() -> str:
    return urllib.request.urlopen(URL + "/order", b"{}").read().decode()

@agentbook.tool(replay="unsafe")
def refund(amount: int) -> str:
    return urllib.request.urlopen(URL + "/refund", b"%d" % amount).read().decode()

wrapped = agentbook.journaled_tools([look, refund])

def loop(message):
    return openai_loop(message, Setup(wrapped, URL, MODEL, INSTRUCTIONS))

@agentbook.workflow()
async def unfinished(run, _):
    raise InterruptedError(await run.agent("ask", agent, MESSAGE))

options = dict(name="clerk", model=f"openai-chat:{MODEL}", instructions=INSTRUCTIONS, tools=[look, refund])
"""

KINDS = {
    "Agent": "agentbook.Agent(**options)",
    "Pydantic AI": "pydantic_ai.Agent(**options)",
    "loop": "agentbook.FunctionAgent(loop)",
}

CELLS = {
    "%%turn": "%%turn agent --wait\n{MESSAGE}",
    "cell=": "print(book.start(agent, MESSAGE, cell=ID).wait())",
    "journaled": "with agentbook.journaled(ID): print(loop(MESSAGE))",
}
RUN_IDS = {
    "run_id=": "print(book.start(agent, MESSAGE, run_id=ID).wait())",
    "Durable": "print((await agent.run(MESSAGE, capabilities=[agentbook.Durable(ID)])).output)",
    "run.agent in a block": "async with book.run(ID) as run: print(await run.agent('ask', agent, MESSAGE))",
    "run.agent in a workflow": "book.start(unfinished, None, run_id=ID).wait()",
}
ONLY_KIND = {"journaled": "loop", "Durable": "Pydantic AI"}
ROUTES = [(route, kind) for route in CELLS | RUN_IDS for kind in KINDS if ONLY_KIND.get(route, kind) == kind]

FIRST = {"MESSAGE": "Refund order 42", "INSTRUCTIONS": "Pay 60", "MODEL": "small", "ORDER": "late"}

TABLE = {
    # what changes: its new value, and what follows for a cell and for a run id
    "nothing": ({}, "recorded", "recorded"),
    "data": ({"ORDER": "lost"}, "in doubt", "recorded"),
    "model": ({"MODEL": "large"}, "sent", "reported"),
    "message": ({"MESSAGE": "Refund order 42."}, "sent", "refused"),
    "amount": ({"INSTRUCTIONS": "Pay 30"}, "asks", "reported"),
}


def expected(route, kind, change):
    """Return what the rules say, or one of the exceptions that the reference lists."""
    _, in_cell, with_id = TABLE[change]
    if route in CELLS:
        return in_cell
    if change == "model" and route != "run_id=" and kind != "loop":
        return "refused"
    if change == "data" and route == "Durable":
        return "in doubt"
    return with_id


def respond(_, body):
    messages = body["messages"]
    amount = int(messages[0]["content"].split()[1])
    plan = [("look", {}), ("refund", {"amount": amount})][sum(message["role"] == "tool" for message in messages) :]
    return Answer(calls=(Call(*plan[0], uuid.uuid4().hex),)) if plan else Answer(f"Answer of {body['model']}")


class Desk:
    def __init__(self, kernel, book, server, route, kind):
        self.paid = []
        self._kernel = kernel
        self._book = book
        self._server = server
        self._cell = (CELLS | RUN_IDS)[route]
        self._agent = KINDS[kind]
        self._id = uuid.uuid4().hex[:12]
        notebook = kernel.folder / f"{self._id}.ipynb"  # a second equal cell of one notebook would ask
        notebook.touch()
        assert not kernel.execute(f"os.environ['JPY_SESSION_NAME'] = {notebook.name!r}").errors
        server.routes["/refund"] = lambda body: self.paid.append(json.loads(body)) or (200, b"paid")

    def execute(self, values):
        """Define the agent, run the route's cell, deny any approval, and name what has happened."""
        self._server.routes["/order"] = lambda _: (200, values["ORDER"].encode())
        self._server.asked.clear()
        constants = {**values, "ID": self._id, "URL": self._server.url, "API_KEY": KEY}
        assert not self._kernel.execute(f"globals().update({constants!r})\n{AGENTS}\nagent = {self._agent}").errors

        cell = self._kernel.begin(self._cell, cellId=self._id)
        wait_until(lambda: cell.has_ended or self._approvals())
        approvals = self._approvals()
        for approval in approvals:
            self._book.get(approval.run).deny(approval.subject)
        cell.wait()

        shown = " ".join([cell.text, *cell.errors, cell.card if self._cell.startswith("%%") else ""])
        print(values, shown)  # for the report of a failure
        if approvals:
            return "asks"
        if any(request.path.startswith("/v1") for request in self._server.asked):
            return "sent" if f"Answer of {values['MODEL']}" in shown else shown
        if "may be out of date" in cell.refusal:
            return "in doubt"
        if "Answer of small" not in shown.replace("returned: 'Answer of small", ""):
            return "refused" if any(name in shown for name in ("OperationRejected", "StepMismatch")) else shown
        return "reported" if "with other code" in shown else "recorded"

    def _approvals(self):
        return [item for item in self._book.pending() if item.kind == "approval"]


@pytest.fixture(scope="module")
def reviewer(kernel):
    assert not kernel.execute("book = %agentbook up").errors
    with agentbook.open(dir=kernel.folder / "store", durability="process") as book:
        yield book


@pytest.mark.sampled
@pytest.mark.rule("a-cell-follows-your-edits")
@pytest.mark.rule("a-run-id-names-one-piece-of-work")
@pytest.mark.parametrize(("route", "kind"), ROUTES)
def test_a_refund_is_paid_once_whatever_changes(kernel, reviewer, route, kind):
    with closing(ModelServer(respond)) as server:
        desk = Desk(kernel, reviewer, server, route, kind)
        assert desk.execute(FIRST) == "sent"
        observed = {change: desk.execute(FIRST | values) for change, (values, _, _) in TABLE.items()}
    assert desk.paid == [60]
    assert observed == {change: expected(route, kind, change) for change in TABLE}
