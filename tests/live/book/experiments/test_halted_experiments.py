"""`book.start` refuses the id of a fork, so a halted fork or row names its own way to resume. Each way is followed."""

import pytest
from pydantic_evals import Case, Dataset
from support.deadlines import DEADLINE

from agentbook import Agent, ScriptedModel, ToolCall, sub_agent, tool
from agentbook.base.errors import RunHalted
from agentbook.book.forks import forking
from agentbook.reuse.forks import ForkChange

pytestmark = [pytest.mark.anyio]


async def broken(request):
    raise KeyError("eur")


async def fixed(request):
    return "fixed"


def clerk(model):
    return Agent("clerk", model=model)


def manager(model):
    replies = [ToolCall("clerk", {"input": "Go."}), lambda request: request.messages[-1].output]
    return Agent("manager", model=ScriptedModel(replies), tools=[sub_agent("clerk", "Ask.", clerk(model))])


def cause_of(run):
    with pytest.raises(RunHalted) as halted:
        run.wait(DEADLINE)
    return str(halted.value)


@pytest.mark.parametrize("make", [clerk, manager])
def test_a_halted_fork_resumes_if_it_is_forked_again(make, new_book):
    with new_book() as book:
        original = book.start(make(ScriptedModel(["old"])), "Go.", run_id="r")
        original.wait()
        at = original.calls().find("clerk").position + "/1.0" if make is manager else "1.0"
        assert "fork run r again with the id f" in cause_of(original.fork("f", at=at, code=make(broken)))
    assert new_book().fork("r", "f", at=at, code=make(fixed)).wait() == "fixed"


def test_a_fork_whose_code_is_gone_resumes_if_it_is_forked_again(new_book):
    with new_book() as first:
        first.start(clerk(ScriptedModel(["old"])), "Go.", run_id="r").wait()
    book = new_book()
    book.core.service.call(forking.fork, book.core, "r", ForkChange("f", at=0), elsewhere=True)
    book.register(clerk(broken))
    assert "fork run r again with the id f" in cause_of(book.get("f"))
    assert book.fork("r", "f", at=0, code=clerk(fixed)).wait() == "fixed"


def test_a_run_that_a_fork_started_resumes_with_registered_code(book):
    @tool(read_only=True)
    async def delegate() -> str:
        """Start a run."""
        return (await book.astart(clerk(broken), "Go.", run_id="inner")).id

    replies = [ToolCall("delegate", {}), lambda request: request.messages[-1].output]
    original = book.start(Agent("starter", model=ScriptedModel(replies), tools=[delegate]), "Go.")
    original.wait()
    inner = original.fork(at="delegate").wait()
    assert f"book.register() the new code and call book.get({inner!r}).resume()" in cause_of(book.get(inner))
    book.register(clerk(fixed))
    book.get(inner).resume()
    assert book.get(inner).wait() == "fixed"


def test_a_halted_row_resumes_with_its_fix(book):
    (run,) = book.map(clerk(broken), ["Go."], name="rows", progress=False)["run"]
    assert "book.map() again with name='rows'." in cause_of(book.get(run))
    again = book.map(clerk(fixed), ["Go."], name="rows", progress=False)
    assert (*again["run"], *again["output"]) == (run, "fixed")


@pytest.mark.filterwarnings("ignore::agentbook.base.notices.AgentbookWarning")
async def test_a_halted_case_resumes_with_its_fix(book):
    dataset = Dataset(name="cases", cases=[Case(inputs="Go.")])
    (failure,) = (await book.aevaluate(clerk(broken), dataset, name="cases", progress=False)).failures
    assert "book.evaluate() again with name='cases'." in failure.error_message
    (case,) = (await book.aevaluate(clerk(fixed), dataset, name="cases", progress=False)).cases
    assert case.output == "fixed"
