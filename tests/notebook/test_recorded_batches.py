"""A notebook that its author has already run is recorded without a request, and passes CI in a clone."""

import itertools

import nbformat
import pytest
from nbclient import NotebookClient
from support.deadlines import DEADLINE
from support.git import git
from support.providers.script import Answer, Call
from support.providers.server import ModelServer
from support.recorded_notebooks import environment_without_keys, run_guides_job

from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded

pytestmark = pytest.mark.rule("what-is-reused-is-recorded")

AGENT = '''
import agentbook
from agentbook import Agent, tool

MODEL = "openai-chat:gpt-4o"


@tool(replay="unsafe")
def pay(invoice: str) -> str:
    """Pay an invoice."""
    with open("ledger.txt", "a") as ledger:
        ledger.write(f"{invoice}\\n")
    return f"Paid {invoice}."


book = agentbook.current()
clerk = Agent("clerk", model=MODEL, tools=[pay])
'''

MAP = """
results = book.map(clerk, [f"Invoice {number}" for number in range(40)], name="january")
print(results.drop(columns=["seconds", "run"]).to_csv())
"""

EVALUATION = """
from pydantic_evals import Case, Dataset
from pydantic_evals.evaluators import LLMJudge

cases = [Case(inputs=f"Invoice {number}") for number in range(40, 45)]
dataset = Dataset(name="invoices", cases=cases, evaluators=[LLMJudge("It is polite.", model=MODEL)])
report = book.evaluate(clerk, dataset, name="scores", pretend={"pay": "Paid."})
print(report.averages().assertions, [case.output for case in report.cases])
"""


@pytest.fixture
def server():
    """A model that pays what the user names. No two of its answers are equal."""
    numbers = itertools.count()

    def respond(_path, body):
        last = body["messages"][-1]
        tools = [offered["function"]["name"] for offered in body.get("tools", ())]
        if "final_result" in tools:
            return Answer("", (Call("final_result", {"reason": "It is.", "pass": True, "score": 1}),))
        if tools and last["role"] == "user":
            return Answer("", (Call("pay", {"invoice": last["content"]}),))
        return Answer(f"Answer {next(numbers)}.")

    server = ModelServer(respond)
    yield server
    server.close()


def run_and_then_record(project, server, cells):
    """Run all cells, name a recording in the first one, and run all again in a new kernel. Commit the project."""
    folder = project / "notebooks"
    folder.mkdir(parents=True)
    git(project, "init")
    (project / ".gitignore").write_text("ledger.txt\n", "utf-8")
    sources = ["%load_ext agentbook", *cells]
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(source.strip()) for source in sources])
    environment = environment_without_keys() | server.environment

    def run_all():
        server.asked.clear()
        client = NotebookClient(notebook, startup_timeout=DEADLINE, shutdown_kernel="immediate")
        client.execute(cwd=str(folder), env=environment)

    try:
        run_all()
        assert server.asked
        notebook.cells[0].source += "\n%agentbook record billing.jsonl"
        run_all()
    finally:
        embedded.down(Settings(dir=folder / ".agentbook"), force=True)
    assert not server.asked
    nbformat.write(notebook, folder / "billing.ipynb")
    git(project, "add", ".")
    git(project, "commit", "-m", "Record the notebook")
    return notebook


def assert_passes_in_a_clone(project, server, notebook):
    git(project.parent, "clone", project.name, "ci")
    done = run_guides_job(project.parent / "ci")
    assert f"{len(notebook.cells)} passed" in done.stdout, done.stdout + done.stderr
    assert not server.asked
    assert not list((project.parent / "ci").rglob("ledger.txt"))


def test_a_finished_batch_and_evaluation_pass_ci_without_a_key_or_an_effect(tmp_path, server):
    project = tmp_path / "laptop"
    notebook = run_and_then_record(project, server, [AGENT, MAP, EVALUATION])
    assert str(notebook.cells[2].outputs[-1]).count("completed") == 40
    assert len((project / "notebooks/ledger.txt").read_text("utf-8").splitlines()) == 40
    assert_passes_in_a_clone(project, server, notebook)


def test_each_answer_of_a_finished_conversation_is_recorded_with_the_agent_of_its_cell(tmp_path, server):
    cells = [
        AGENT,
        "%%turn clerk --wait\nInvoice 1",
        "%followup --wait Invoice 2",
        'clerk = Agent("clerk", model=MODEL, instructions="Be brief.", tools=[pay])',
        "%followup --wait --keep Invoice 3",  # a check would also report its requests
    ]
    notebook = run_and_then_record(tmp_path / "laptop", server, cells)
    assert_passes_in_a_clone(tmp_path / "laptop", server, notebook)
