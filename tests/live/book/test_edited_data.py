"""The user's edit of a global container makes work run again, and a run's own change does not."""

import linecache
import threading

import pytest
from pydantic_evals import Case, Dataset
from support.deadlines import DEADLINE

from agentbook import OperationRejected
from agentbook.durable.calls import provenance

pytestmark = [pytest.mark.anyio, pytest.mark.rule("edited-data-is-an-edit")]

SHOP = '''
import asyncio

import pydantic_ai
from pydantic_ai.models.test import TestModel
from pydantic_evals.evaluators import Evaluator

from agentbook import Agent, ToolCall, sub_agent, tool, workflow

RATES, OUTBOX, REQUESTS, READS, PASSING = {"DE": 16}, [], [], [], {"16"}

def rate() -> int:
    """Return the rate."""
    READS.append(1)
    return RATES["DE"]

def mail() -> str:
    """Send a mail."""
    OUTBOX.append("mail")
    return "sent"

async def model(request):
    REQUESTS.append(1)
    await asyncio.to_thread(while_replying)
    if not request.replies:
        return [ToolCall("mail", {}), ToolCall("rate", {})]
    return str(request.messages[-1].output)

def while_replying(): ...

tools = [tool(replay="unsafe")(mail), tool(read_only=True, cache=True)(rate)]
ours = Agent("clerk", model=model, tools=tools)
theirs = pydantic_ai.Agent(TestModel(), name="clerk")
theirs.tool_plain(mail)
theirs.tool_plain(metadata={"agentbook": {"read_only": True, "cache": True}})(rate)

async def delegate(request):
    return str(request.messages[-1].output) if request.replies else ToolCall("clerk", {"input": "Quote."})

manager = Agent("manager", model=delegate, tools=[sub_agent("clerk", "Quotes.", ours)])

@workflow()
async def steps(run, _):
    await run.step("mail", mail)
    return await run.step("rate", rate, read_only=True)

class Passes(Evaluator):
    def evaluate(self, ctx):
        READS.append("judged")
        return ctx.output in PASSING

async def sixteen(request):
    return "16"

constant = Agent("constant", model=sixteen)
'''


class Shop:
    """The variables of a new kernel that has executed `SHOP`."""

    def __init__(self, source=SHOP):
        file = f"<cell {hash(source)}>"
        linecache.cache[file] = len(source), None, source.splitlines(keepends=True), file
        vars(self)["__name__"] = "__main__"
        exec(compile(source, file, "exec"), vars(self))


def answer(book, agent, cell):
    run = book.start(agent, "Quote.", cell=cell)
    return run.id, run.wait(DEADLINE)


@pytest.mark.parametrize("name", ["ours", "theirs", "manager"])
def test_an_assignment_starts_a_try_and_run_all_does_not(book, name):
    def run_all(shop):
        first = answer(book, getattr(shop, name), "first")
        shop.RATES["DE"] = 19
        return first, answer(book, getattr(shop, name), "second")

    shop = Shop()
    first, second = run_all(shop)
    assert "16" in first[1]
    assert "19" in second[1]
    assert run_all(Shop()) == (first, second)
    assert answer(book, getattr(shop, name), "second") == second
    shop.OUTBOX.clear()
    assert answer(book, getattr(shop, name), "second") == second

    assert answer(book, getattr(shop, name), "first") == ("first--try2", second[1])
    assert shop.OUTBOX == []


def test_an_assignment_counts_while_the_model_is_replying(book):
    shop = Shop()
    requests = shop.REQUESTS
    is_replying, may_reply = threading.Event(), threading.Event()

    def while_replying():
        if len(requests) == 2:
            is_replying.set()
            may_reply.wait(DEADLINE)

    shop.while_replying = while_replying
    run = book.start(shop.ours, "Quote.", cell="quote")
    is_replying.wait(DEADLINE)
    shop.RATES["DE"] = 19
    may_reply.set()
    assert run.wait(DEADLINE) == "16"
    assert answer(book, shop.ours, "quote") == ("quote--try2", "19")


async def test_a_safe_step_runs_again_after_an_assignment_above_or_in_its_block(book):
    shop = Shop()

    async def block(**rates):
        async with book.run("quote") as run:
            await run.step("mail", shop.mail)
            shop.RATES.update(rates)
            return await run.step("rate", shop.rate, read_only=True)

    assert await block() == await block() == 16
    shop.RATES["DE"] = 19
    assert await block() == await block() == 19
    assert await block(DE=7) == await block(DE=7) == 7
    assert (len(shop.READS), len(shop.OUTBOX)) == (3, 1)


def test_a_batch_of_workflows_is_refused_only_after_the_users_edit(book):
    shop = Shop()
    for _ in range(2):
        book.map(shop.steps, ["a", "b"], name="quotes")
    shop.RATES["DE"] = 19
    with pytest.raises(OperationRejected, match="variable RATES"):
        book.map(shop.steps, ["a", "b"], name="quotes")
    assert len(shop.OUTBOX) == 2


async def passes(book, shop):
    dataset = Dataset(name="rates", cases=[Case(inputs="Quote.")], evaluators=[shop.Passes()])
    report = await book.aevaluate(shop.constant, dataset, name="rates")
    return report.cases[0].assertions["Passes"].value


async def test_an_evaluator_judges_again_after_an_edit_of_its_data(book):
    shop = Shop()
    assert [await passes(book, shop), await passes(book, shop)] == [True, True]
    shop.PASSING.clear()
    assert [await passes(book, shop), await passes(book, shop)] == [False, False]
    assert shop.READS == ["judged"] * 2


@pytest.mark.rule("a-new-python-is-no-edit")
async def test_a_new_python_runs_nothing_again_but_sees_a_later_edit(book, monkeypatch):
    async def run_all(shop):
        book.map(shop.steps, ["a"], name="quotes")
        return answer(book, shop.ours, "quote"), await passes(book, shop)

    with monkeypatch.context() as earlier:
        earlier.setattr(provenance, "_PYTHON", "a")
        before = await run_all(Shop())
    shop = Shop()
    assert await run_all(shop) == before
    assert shop.READS == shop.OUTBOX == shop.REQUESTS == []

    edited = Shop(SHOP.replace('return RATES["DE"]', 'return RATES["DE"] + 1'))
    assert answer(book, edited.ours, "quote") == ("quote--try2", "17")


@pytest.mark.rule("a-fork-repeats-an-edited-read")
@pytest.mark.parametrize("name", ["ours", "theirs", "manager", "steps"])
@pytest.mark.parametrize(("old", "new"), [('"DE": 16', '"DE": 19'), ('return RATES["DE"]', "return 19")])
def test_a_fork_repeats_an_edited_read_and_no_effect(book, name, old, new):
    run = book.start(getattr(Shop(), name), "Quote.")
    run.wait(DEADLINE)
    edited = Shop(SHOP.replace(old, new))
    assert "19" in str(run.fork(code=getattr(edited, name)).wait(DEADLINE))
    assert edited.OUTBOX == []


@pytest.mark.rule("a-fork-repeats-an-edited-read")
def test_a_fork_keeps_an_edited_read_before_its_point(book):
    run = book.start(Shop().ours, "Quote.")
    run.wait(DEADLINE)
    edited = Shop(SHOP.replace('"DE": 16', '"DE": 19'))
    assert run.fork(at=run.calls()[-1], code=edited.ours).wait(DEADLINE) == "16"
