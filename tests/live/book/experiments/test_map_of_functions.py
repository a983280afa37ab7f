"""A batch replays a `FunctionAgent`'s finished rows, to find the changes that its code does not show."""

import uuid

import pytest
from pydantic_evals import Case, Dataset
from support.library_loops import Setup, openai_loop
from support.library_shop import calls
from support.providers.script import Answer
from support.providers.server import ModelServer

from agentbook import AgentbookWarning, AnswerInDoubt, FunctionAgent, journaled_tools


def respond(_, body):
    if body["messages"][-1]["role"] == "tool":
        return Answer("Paid.")
    return calls(("pay", {"what": "cup"}))([])


class Library:
    """Keeps its instructions where no comparison of code finds them."""

    def __init__(self):
        self.provider = ModelServer(respond)
        self.instructions = lambda: "Be brief."
        self.paid = []

        def pay(what):
            self.paid.append(what)
            return "paid"

        def support(question):
            setup = Setup(tools, self.provider.url, instructions=self.instructions())
            return openai_loop(question, setup)

        tools = journaled_tools([pay])
        self.agent = FunctionAgent(support)


@pytest.fixture
def library():
    library = Library()
    yield library
    library.provider.close()


def test_a_hidden_change_is_found_without_a_request_an_effect_or_a_record(book, library):
    old = book.map(library.agent, ["a"], name="v1")
    records = len(book.get(old["run"][0]).frame())
    assert book.map(library.agent, ["a"], name="v1").equals(old)

    library.instructions = lambda: "Be kind."
    mixed = book.map(library.agent, ["a"], name="v1", keep_old=True)
    assert mixed["changed"].tolist() == ["requests"]
    assert (len(library.provider.asked), library.paid, len(book.runs())) == (2, ["cup"], 1)
    assert len(book.get(old["run"][0]).frame()) == records


def test_a_hidden_change_starts_a_try_and_its_undo_is_free(book, library):
    tries = []
    for instructions in ("Be brief.", "Be kind.", "Be kind.", "Be brief."):
        library.instructions = lambda text=instructions: text
        (row,) = book.map(library.agent, ["a"], name="v1").itertuples()
        tries.append((row.run.partition("--")[2], row.output, len(library.provider.asked)))
    assert tries == [("", "Paid.", 2), ("try2", "Paid.", 4), ("try2", "Paid.", 4), ("try3", "Paid.", 4)]
    assert library.paid == ["cup"]


def test_rows_whose_requests_differ_in_each_execution_are_returned_with_a_warning(book, library):
    old = book.map(library.agent, ["a"], name="v1")
    library.instructions = lambda: uuid.uuid4().hex
    with pytest.warns(AgentbookWarning, match="differ in each execution"):
        assert book.map(library.agent, ["a"], name="v1").equals(old)


def test_rows_whose_code_now_raises_ask(book, library):
    book.map(library.agent, ["a"], name="v1")
    library.instructions = lambda: {}["API_KEY"]
    with pytest.raises(AnswerInDoubt, match="The code now stops"):
        book.map(library.agent, ["a"], name="v1")


@pytest.mark.filterwarnings("ignore::agentbook.AgentbookWarning")
def test_a_row_that_finished_after_a_halt_is_not_taken_for_changed(book, library):
    failures = [ValueError("unreadable")]

    def checked(question):
        answer = library.agent.agent(question)
        if failures:
            raise failures.pop()
        return answer

    statuses = [book.map(FunctionAgent(checked), ["a"], name="v1")["status"][0] for _ in range(3)]
    assert statuses == ["halted", "completed", "completed"]


@pytest.mark.anyio
async def test_the_replay_of_a_case_or_a_cell_runs_no_pretended_tool(book, library):
    dataset = Dataset(name="cases", cases=[Case(inputs="a")])
    for _ in range(2):
        await book.aevaluate(library.agent, dataset, name="v1", pretend={"pay": "ok"})
    library.instructions = lambda: "Be kind."
    await book.aevaluate(library.agent, dataset, name="v1", pretend={"pay": "ok"})
    assert (len(library.provider.asked), library.paid) == (4, [])
    for _ in range(2):
        run = await book.astart(library.agent, "a", cell="tuned", pretend={"pay": "ok"})
        assert (await run, run.id, library.paid) == ("Paid.", "tuned", [])
