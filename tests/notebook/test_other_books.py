"""A notebook that shows another book's effects asks before it has them in this one."""

import json
import os
import re
import shutil
import subprocess
import sys

import pytest
from support.git import commit, git
from support.kernels import Kernel

from agentbook.base.effect_markers import read_commit
from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded

pytestmark = pytest.mark.rule("other-books-effects-ask")

SETUP = """
%load_ext agentbook
import os, pydantic_ai, agentbook
from pydantic_ai.models.function import FunctionModel
from agentbook import Agent, ToolCall, crashlab, tool, workflow

def bank(what):
    with open(os.environ["BANK"], "a") as file:
        print(what, file=file)
    return "done"

@tool(replay="unsafe", once="pay:{what}")
def pay(what: str) -> str:
    return bank(what)

@tool(replay="unsafe", approve=True)
def wire(what: str) -> str:
    return bank(what)

@tool(read_only=True)
def look(what: str) -> str:
    return "seen"

async def model(request):
    last = request.messages[-1]
    return ToolCall(last.content.split()[0], dict(what=last.content.split()[1])) if last.role == "user" else "Done."

clerk = Agent("clerk", model=model, tools=[pay, wire, look])
book = %agentbook up
"""

LIBRARY = """
def reply(messages, info):
    last = messages[-1].parts[-1]
    if last.part_kind != "user-prompt":
        return pydantic_ai.ModelResponse([pydantic_ai.TextPart("Done.")])
    name, what = last.content.split()
    return pydantic_ai.ModelResponse([pydantic_ai.ToolCallPart(name, {"what": what})])

other = pydantic_ai.Agent(FunctionModel(reply), name="other")

@other.tool_plain
def send(what: str) -> str:
    return bank(what)

@other.tool_plain(requires_approval=True)
def guarded(what: str) -> str:
    return bank(what)

@other.tool
def asking(ctx: pydantic_ai.RunContext, what: str) -> str:
    if not ctx.tool_call_approved:
        raise pydantic_ai.ApprovalRequired
    return bank(what)
"""

TURN = "%%turn clerk --wait\npay A-17"
ASKED = "This notebook has already had 1 call of pay in another book"


class Checkout:
    """A folder with the notebook, its own book, and a kernel that knows the file."""

    def __init__(self, folder, bank):
        self.file = folder / "invoices.ipynb"
        self.bank = bank
        self.kernel = None
        self.cells = []
        folder.mkdir(exist_ok=True)

    def start(self, *, knows_file=True, **environment):
        environment |= {"BANK": str(self.bank), "JPY_SESSION_NAME": str(self.file) if knows_file else ""}
        self.kernel = Kernel(self.file.parent, **environment).start()
        self.cells = []
        self.run(SETUP)
        return self

    def restart(self):
        self.kernel.stop()
        self.start()

    def run(self, code):
        self.cells.append(self.kernel.execute(code, cellId=f"cell-{abs(hash(code))}"))
        assert not self.cells[-1].refusal, self.cells[-1].refusal
        return self.cells[-1]

    def outputs(self):
        """The newest state of each output."""
        shown = {}
        for output in [output for cell in self.cells for output in cell.outputs if "data" in output.content]:
            shown[output.content.get("transient", {}).get("display_id") or id(output)] = output.content["data"]
        return json.dumps([{"output_type": "display_data", "data": data} for data in shown.values()])

    def save(self):
        cell = {"cell_type": "code", "source": TURN, "outputs": json.loads(self.outputs())}
        self.file.write_text(json.dumps({"cells": [cell]}, indent=1))

    def pull(self, other):
        shutil.copy(other.file, self.file)
        return self

    def question(self, start):
        """Start a run, and return the text of its first request. The run is `run`, and the request `asked`."""
        self.run(f"run = {start}\n[asked] = run.pending(600)")
        return self.kernel.value("asked.text")

    def command(self, *words):
        command = [sys.executable, "-m", "agentbook", *words, "--dir", self.file.parent / "store"]
        environment = {**os.environ, "AGENTBOOK_DURABILITY": "process"}
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stdout

    @property
    def paid(self):
        return self.bank.read_text().split() if self.bank.exists() else []

    def stop(self):
        if self.kernel is not None:
            self.kernel.stop()
            self.kernel = None
        embedded.down(Settings(dir=self.file.parent / "store"), force=True)


@pytest.fixture
def checkout(tmp_path):
    made = []

    def make(name):
        made.append(Checkout(tmp_path / name, tmp_path / "bank.txt"))
        return made[-1]

    yield make
    for each in made:
        each.stop()


@pytest.fixture(scope="module")
def published(tmp_path_factory):
    """A saved notebook whose card shows one payment."""
    folder = tmp_path_factory.mktemp("author")
    author = Checkout(folder, folder / "bank.txt").start()
    try:
        author.run(TURN)
        author.save()
    finally:
        author.stop()
    return author


@pytest.fixture
def clone(checkout, published):
    return checkout("clone").pull(published).start()


def test_only_the_notebooks_answer_lets_other_calls_run_and_it_gives_no_tools_approval(clone):
    assert clone.kernel.value("book.start(clerk, 'look A').wait()") == "'Done.'"
    assert clone.kernel.value("book.start(clerk, 'pay A', cell='a', pretend={'pay': 'ok'}).wait()") == "'Done.'"
    text = clone.question("book.start(clerk, 'pay one')")
    assert ASKED in text
    assert "--pretend pay=RESULT" in text
    assert "%agentbook up --dir FOLDER" in text
    assert clone.kernel.value("[answer.name for answer in asked.answers if answer.is_default]") == "[]"
    clone.run("run.approve(asked.subject); run.wait()")
    assert clone.paid == ["one"]

    assert ASKED in clone.question("two = book.start(clerk, 'pay two')")
    assert ASKED in clone.question("denied = book.start(clerk, 'pay denied')")
    clone.run("run.deny(asked.subject)")
    assert ASKED in clone.question("book.start(clerk, 'wire three', run_id='wired')")
    answered = clone.command("control", "allow-effects", "wired", "1.1")
    assert "1 waiting call approved. This call still needs its own approval" in answered
    clone.run("two.wait(); denied.wait(); book.start(clerk, 'pay four').wait()")
    assert clone.paid == ["one", "two", "four"]
    assert "another book" not in clone.question("run")
    clone.run("run.approve(asked.subject); run.wait()")
    assert clone.paid[-1] == "three"


def test_the_notebooks_answer_gives_no_approval_that_another_library_requires(clone):
    clone.run(LIBRARY)
    for name in ("send", "guarded", "asking"):
        assert ASKED in clone.question(f"{name}_run = book.start(other, '{name} {name}')")
    clone.run("run.allow_effects(asked.subject); send_run.wait()")
    for name in ("guarded", "asking"):
        assert "another book" not in clone.question(f"{name}_run")
        assert name not in clone.paid
        clone.run("run.approve(asked.subject); run.wait()")
    assert clone.paid == ["send", "guarded", "asking"]


def test_the_question_outlasts_a_save_and_a_restart_and_travels_on(clone, checkout):
    clone.run("%%turn clerk --wait\nlook A-17")
    clone.save()
    third = checkout("third").pull(clone).start()
    assert ASKED in third.question("book.start(clerk, 'pay A-17')")

    clone.file.write_text("{}")
    clone.restart()
    assert ASKED in clone.question("book.start(clerk, 'pay A-17')")
    assert clone.paid == []


def test_a_clone_asks_although_a_failed_run_all_has_erased_its_outputs(checkout, published):
    clone = checkout("clone").pull(published)
    commit(clone.file)
    clone.file.write_text("{}")
    assert ASKED in clone.start().question("book.start(clerk, 'pay A-17')")


def test_the_author_is_not_asked_for_own_work_and_a_later_trip_asks_again(checkout):
    author = checkout("author").start()
    author.run("%%turn clerk --wait --run first\npay A-17")
    author.save()
    clone = checkout("clone").pull(author).start()
    clone.question("book.start(clerk, 'pay A-17')")
    clone.run("run.allow_effects(asked.subject); run.wait()")
    clone.save()

    author.pull(clone).restart()
    assert author.run("%%turn clerk --wait --run first\npay A-17").answer == "Done."
    assert author.paid == ["A-17"] * 2
    assert ASKED in author.question("book.start(clerk, 'pay B')"), "that is the colleague's payment"
    author.run("run.allow_effects(asked.subject); run.wait()")
    author.save()

    assert ASKED in clone.pull(author).question("book.start(clerk, 'pay B')")


def test_a_copy_of_the_book_knows_the_effects_that_it_has(checkout):
    author = checkout("author").start()
    author.run("book.start(clerk, 'pay old').wait()")
    author.save()
    author.stop()
    copy = checkout("copy").pull(author)
    shutil.copytree(author.file.parent / "store", copy.file.parent / "store")
    copy.start().run("book.start(clerk, 'pay new').wait()")
    assert copy.paid == ["old", "new"]


def test_a_repository_that_git_cannot_read_is_named(tmp_path, caplog):
    notebook = tmp_path / "invoices.ipynb"
    git(tmp_path, "init")
    read_commit(notebook)
    assert not caplog.text, "a file that is not committed is no error"
    (tmp_path / ".git/config").write_text("[")
    read_commit(notebook)
    assert "git cannot read invoices.ipynb" in caplog.text


def test_in_a_shared_book_only_the_effects_of_a_copied_turn_ask(checkout):
    batch = "_ = book.map(clerk, ['pay B'], name='rows')"
    author = checkout("author")
    author.file.write_text("{}")
    author.start().run(TURN)
    author.run("turn = book.get(book.last_run)")
    author.run(batch)
    author.save()
    colleague = checkout("colleague").pull(author).start(AGENTBOOK_DIR=str(author.file.parent / "store"))
    assert "1 finished" in colleague.run(batch).card
    assert "already had 1 call of pay in another copy of its file" in colleague.question("book.start(clerk, 'pay C')")
    assert colleague.paid == ["A-17", "B"]

    author.run("turn.cancel(); book.purge(turn.id)")
    third = checkout("third").pull(author).start(AGENTBOOK_DIR=str(author.file.parent / "store"))
    assert "already had 1 call of pay" in third.question("book.start(clerk, 'pay D')"), "its run is purged"


BLOCK = "async with book.run('order') as run:\n    await run.step('pay-17', bank, 'block')"


def test_a_block_prompts_and_asks_again_after_a_denial(clone):
    kernel = clone.kernel
    cell = kernel.begin(BLOCK, allow_stdin=True)
    prompt = kernel.prompt()
    assert "here (run its effects here too" in prompt["content"]["prompt"]
    kernel.until(lambda: ASKED in str(cell.displays))  # outputs come on another socket than the prompt
    kernel.type(prompt, "n")
    assert "Denied" in cell.wait().refusal

    cell = kernel.begin("await book.once('event', bank, 'event')", allow_stdin=True)
    kernel.type(kernel.prompt(), "y")
    assert not cell.wait().refusal

    cell = kernel.begin(BLOCK, allow_stdin=True)
    kernel.type(kernel.prompt(), "here")
    assert not cell.wait().refusal
    assert clone.paid == ["event", "block"]


def test_a_wrapped_tool_a_sub_agent_and_a_live_case_ask(clone):
    kernel = clone.kernel
    clone.run("[send] = agentbook.journaled_tools([bank])")
    cell = kernel.begin("with agentbook.journaled('letter'):\n    send('letter')", allow_stdin=True)
    kernel.type(kernel.prompt(), "y")
    assert not cell.wait().refusal
    assert ASKED in str(cell.displays)

    clone.run(
        "from pydantic_evals import Case, Dataset\n"
        "cases = Dataset(name='cases', cases=[Case(name='one', inputs='pay case')])\n"
        "@workflow()\nasync def manager(run, _):\n    return await run.agent('clerk', clerk, 'pay below')"
    )
    evaluate = "_ = book.evaluate(clerk, cases, name='cases', live=['pay'])"
    assert ASKED in clone.run(evaluate).card
    assert ASKED in clone.question("book.start(manager)")
    assert clone.paid == ["letter"]
    assert kernel.value("run.allow_effects(asked.subject)") == "2"
    clone.run("run.wait()")
    assert "another book" not in clone.run(evaluate).card
    assert sorted(clone.paid) == ["below", "case", "letter"]


def test_a_replayed_recording_does_not_ask(clone):
    recording = clone.file.with_name("answers.jsonl")
    clone.run(LIBRARY)
    work = "[book.start(clerk, 'pay A').wait(), book.start(other, 'send B').wait()]"
    clone.run(f"agentbook.record({str(recording)!r}); book = crashlab.empty_book(); {work}")
    clone.run(f"book = %agentbook up\nagentbook.record({str(recording)!r}, recorded=True)")
    assert clone.kernel.value(work) == "['Done.', 'Done.']"
    assert clone.paid == ["A", "B"]


def test_a_safe_step_asks_only_if_it_sends_its_key_and_a_start_says_that_it_will_wait(clone):
    clone.run(
        "@workflow()\nasync def order(run, _):\n"
        "    await run.step('read', lambda: 1, replay='safe')\n"
        "    await run.step('charge', lambda: bank('keyed' if run.key('charge') else ''), replay='safe')"
    )
    assert ASKED in clone.run("run = book.start(order)").text
    assert re.search(f"May charge.*{ASKED}", clone.question("run"))
    assert clone.paid == []
    clone.run("run.allow_effects(asked.subject); run.wait()")
    assert clone.paid == ["keyed"]


def test_work_without_a_card_leaves_a_marker_without_its_arguments(checkout):
    author = checkout("author").start()
    author.run(BLOCK)
    author.run("_ = book.map(clerk, ['pay secret-1', 'pay secret-2'], name='rows', progress=False)")
    author.run("with book:\n    book.start(clerk, 'pay secret-3').wait()")
    assert not re.search("secret|pay-17", author.outputs())
    author.save()
    text = checkout("clone").pull(author).start().question("book.start(clerk, 'pay A')")
    assert "already had 3 calls of pay, 1 call of bank in another book" in text


def test_a_batch_asks_once_and_its_saved_card_gains_the_effects_that_follow(clone):
    cell = clone.run("table = book.map(clerk, [f'pay {number}' for number in range(5)], name='rows')")
    assert cell.card.count(ASKED) == 1
    assert clone.paid == []
    clone.kernel.send(cell.batch, {"type": "allow_effects"})
    clone.kernel.until(lambda: "5 finished" in cell.card)
    assert "another book" not in cell.card
    assert sorted(clone.paid) == list("01234")
    assert ":pay=5'" in clone.outputs()


def test_a_job_and_an_empty_book_do_not_ask_and_an_empty_book_leaves_no_marker(checkout, published):
    job = checkout("job").pull(published).start(knows_file=False)
    job.run(TURN)
    teacher = checkout("teacher").pull(published).start()
    teacher.run("book = crashlab.empty_book()")
    teacher.run(TURN)
    assert teacher.paid == ["A-17"] * 2
    assert "data-agentbook-effects" not in teacher.outputs()
