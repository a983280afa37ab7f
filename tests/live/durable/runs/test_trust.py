"""Approvals of code, pickles and modules wait in a copied or restored book until the user trusts them."""

import json
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest
from support import planned_agents
from support.code_agents import coder, pydantic_coder
from support.deadlines import DEADLINE
from support.planned_agents import logged, planned_agent
from support.processes import wait_until
from support.stateful_libraries import ask_openai, next_calls, pydantic_agent, python_plan
from typer.testing import CliRunner

import agentbook
from agentbook import (
    Agent,
    RunHalted,
    ScriptedModel,
    ToolCall,
    UsageError,
    journaled,
    journaled_tools,
    python_tool,
    sub_agent,
)
from agentbook.base.settings import Settings
from agentbook.cli.app import app
from agentbook.jetstream.server import embedded


class Folders:
    """The books in the current folder, of which one is open."""

    def __init__(self):
        self._open = ExitStack()

    def open(self, name):
        self.close()
        self._open.callback(embedded.down, Settings(dir=Path(name).absolute()), force=True)
        return self._open.enter_context(agentbook.open(dir=name))

    def copy(self, name, to):
        self.close()
        shutil.copytree(name, to)
        return self.open(to)

    def close(self):
        self._open.close()


@pytest.fixture
def folders(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("AGENTBOOK_DURABILITY", "process")
    planned_agents.reset()
    folders = Folders()
    yield folders
    folders.close()


def command(*words):
    done = CliRunner().invoke(app, words, catch_exceptions=False)
    assert done.exit_code == 0, done.output


def chat(book, agent, text="a"):
    """Start the conversation, or continue it in another book."""
    run = book.start(agent, text, run_id="chat", conversation=True)
    run.resume()
    return run


def allow(run):
    run.approve(run.pending(DEADLINE)[0].subject, for_run=True)
    run.wait()


def asked_about(run, text):
    """Send a follow-up, and return the approval that its code needs. Return None if the code has run."""
    run.follow_up(text)
    wait_until(lambda: f"code {text}" in logged("code") or run.pending(0))
    if f"code {text}" in logged("code"):
        run.wait()
        return None
    return run.pending(0)[0]


@pytest.mark.rule("trust-does-not-travel")
@pytest.mark.parametrize("make", [coder, pydantic_coder], ids=["Agent", "Pydantic AI"])
def test_a_permission_holds_only_in_the_book_where_it_was_given_or_trusted(folders, make):
    agent = make("code $")
    allow(chat(folders.open("theirs"), agent))
    assert asked_about(chat(folders.open("theirs"), agent), "restarted") is None

    run = chat(folders.copy("theirs", "mine"), agent)
    approval = asked_about(run, "b")
    assert approval is not None
    assert "book.trust()" in approval.prompt
    allow(run)
    run = chat(folders.open("mine"), agent)
    assert asked_about(run, "own") is None

    run = chat(folders.copy("mine", "next"), agent)
    run.book.trust()
    assert asked_about(chat(folders.open("next"), agent), "trusted") is None
    assert asked_about(chat(folders.copy("next", "last"), agent), "copied again") is not None


def without_identity(folder):
    (folder / "identity.json").unlink()


def with_forged_identity(folder):
    file = folder / "identity.json"
    forged = {"path": str(folder.resolve()), "birth": None, "copy": None, "is_foreign": False}
    file.write_text(json.dumps(json.loads(file.read_text()) | forged))


def without_original(_):
    shutil.rmtree("theirs")


@pytest.mark.rule("trust-does-not-travel")
@pytest.mark.parametrize("disguise", [without_identity, with_forged_identity, without_original])
def test_a_copy_that_is_not_detected_is_not_trusted_either(folders, disguise):
    agent = coder("code $")
    allow(chat(folders.open("theirs"), agent))
    folders.close()
    disguise(shutil.copytree("theirs", Path("mine")))

    folders.open("mine")

    assert asked_about(chat(folders.open("mine"), agent), "b") is not None


def test_a_renamed_folder_keeps_its_permissions(folders):
    agent = coder("code $")
    allow(chat(folders.open("old"), agent))
    folders.close()
    Path("old").rename("new")

    assert asked_about(chat(folders.open("new"), agent), "b") is None


@pytest.mark.rule("trust-does-not-travel")
@pytest.mark.parametrize("make", [coder, pydantic_coder], ids=["Agent", "Pydantic AI"])
def test_code_that_was_approved_before_the_backup_waits_for_trust(folders, make):
    agent = make("code a")
    subject = folders.open("theirs").start(agent, "go", run_id="r").pending(DEADLINE)[0].subject
    folders.close()
    command("approve", "r", subject, "--dir", "theirs")
    command("server", "backup", "b.zip", "--dir", "theirs")
    embedded.down(Settings(dir=Path("theirs").absolute()), force=True)
    command("server", "restore", "b.zip", "--dir", "mine")

    run = folders.open("mine").start(agent, "go", run_id="r")
    run.resume()
    wait_until(lambda: run.status == "halted" or logged("code"))
    assert logged("code") == []
    with pytest.raises(RunHalted, match="its approval came with this copy"):
        run.wait()

    command("resume", "r", "--trusted", "--dir", "mine")
    assert run.wait() == "ran a"


def test_a_sub_agent_in_a_copy_uses_the_approvals_of_its_user(folders):
    folders.open("theirs")
    boss = planned_agent("helper x", helper=coder("code a", "code b"))
    run = folders.copy("theirs", "mine").start(boss, "go")

    allow(run)

    assert logged("code") == ["code a", "code b"]


def analyst(**options):
    async def model(request):
        last = request.messages[-1]
        return last.output if last.role == "tool" else next_calls(last.content, 0)

    return Agent("analyst", model=model, tools=[python_tool(**options)])


def pydantic_analyst(**options):
    return pydantic_agent([python_tool(**options)])


def outcome(run):
    try:
        return run.wait()
    except RunHalted as halt:
        return halt.cause


@pytest.mark.rule("trust-does-not-travel")
@pytest.mark.parametrize(
    ("make", "define", "use"),
    [(analyst, "f=lambda:42", "f()"), (pydantic_analyst, "open('m.py','w').write('x=42')", "__import__('m').x")],
    ids=["a pickle", "a module"],
)
def test_stored_code_waits_for_trust_and_is_not_lost(folders, make, define, use):
    agent = make(approve=False)
    chat(folders.open("theirs"), agent, python_plan(define)).wait()
    run = chat(folders.copy("theirs", "mine"), agent, python_plan(define))

    run.follow_up(python_plan(use))

    assert "came with this copy" in outcome(run)
    assert "came with this copy" in outcome(run.fork())
    run.book.trust()
    run.resume()
    assert run.wait().splitlines()[0] == "42"


def test_a_try_that_hands_a_pickle_to_a_sub_agent_waits_for_trust(folders):
    helper = sub_agent("analyst", "Delegate.", analyst(approve=False))

    def start(book, *calls):
        model = ScriptedModel([ToolCall("python", {"code": "f=lambda:42"}), *calls, "Done."])
        boss = Agent("boss", model=model, tools=[python_tool(approve=False), helper])
        return book.start(boss, "go", cell="ask")

    start(folders.open("theirs")).wait()

    run = start(folders.copy("theirs", "mine"), ToolCall("analyst", {"input": python_plan("n=f()")}))

    assert "came with this copy" in outcome(run)
    run.book.trust()
    run.resume()
    assert (run.wait(), run.state["n"]) == ("Done.", 42)


def test_only_the_pickles_that_came_with_the_copy_are_refused(folders):
    folders.open("theirs").start(analyst(approve=False), python_plan("f=lambda:1"), run_id="old").wait()
    book = folders.copy("theirs", "mine")

    with pytest.raises(UsageError, match=r"book\.trust\(\)"):
        book.get("old").state.unpickle("f")
    new = chat(book, analyst(approve=False, g=lambda: 2), python_plan("h=lambda:g()+1"))
    new.wait()
    new.follow_up(python_plan("h()"))
    assert (new.wait(), new.state.unpickle("g")()) == ("3", 2)

    fork = book.fork(book.get("old").export("old.jsonl"), at="2.0", code=analyst(approve=False), trusted=True)
    fork.wait()
    assert fork.state.unpickle("f")() == 1


def test_code_is_denied_without_trusting_its_state(folders):
    agent = pydantic_analyst()
    allow(chat(folders.open("theirs"), agent, python_plan("f=lambda:1")))
    run = chat(folders.copy("theirs", "mine"), agent, python_plan("f=lambda:1"))
    run.follow_up(python_plan("f()"))

    run.deny(run.pending(DEADLINE)[0].subject, reason="no way")

    assert "no way" in outcome(run)


def test_an_edited_block_waits_for_trust(folders):
    def cell(*codes):
        with journaled("r"):
            tools = journaled_tools([python_tool(approve=False)])
            return [ask_openai(python_plan(code), tools) for code in codes][-1]

    folders.open("theirs")
    cell("f=lambda:42")
    book = folders.copy("theirs", "mine")
    book.get("r").resume()

    with pytest.raises(RunHalted, match="came with this copy"):
        cell("f=lambda:42", "f()")
    book.trust()
    assert cell("f=lambda:42", "f()").splitlines()[0] == "42"
