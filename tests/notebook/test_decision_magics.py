"""The magics that manage runs, and the list of pending decisions."""

from __future__ import annotations

import ast
from itertools import count

import pytest

numbers = count()

ASKING = '''
import json
from agentbook import Agent, ScriptedModel, ToolCall, ToolError, handler, tool, workflow


@workflow()
async def post(run, given=None):
    """Ask for a postcode."""
    return await run.ask("post code", prompt="Where to?", schema={"type": "string"})


@tool(replay="unsafe", on_unknown="halt")
async def send(what: str) -> str:
    """Is left open by whoever dies in it."""
    note("tool", "send", what)
    return "sent"


sender = Agent("sender", model=ScriptedModel([ToolCall("send", {"what": "x"}), "done"]), tools=[send])
'''


@pytest.fixture(scope="module")
def asking(kernel):
    cell = kernel.execute(ASKING)
    assert not cell.errors, cell.errors[0]
    return kernel


@pytest.fixture
def name():
    return f"people-{next(numbers)}"


def value_of(cell):
    assert not cell.errors, cell.errors[0]
    assert "UsageError" not in cell.text, cell.text
    return cell.result["text/plain"]


def waits_for(kernel, run):
    """Return the subject of a run's pending decision."""
    found = f"[each.subject for each in book.pending() if each.run == {run!r}]"
    return kernel.until(lambda: ast.literal_eval(kernel.value(found)))[0]


def start_waiting(kernel, what, run):
    """Start a run, and return the subject of its first pending decision."""
    cell = kernel.execute(f"run = book.start({what}, run_id={run!r})")
    assert not cell.errors, cell.errors[0]
    return waits_for(kernel, run)


def completed(kernel, line):
    """Return the completions at the end of a line."""
    return ast.literal_eval(kernel.value(f"sorted(each.text for each in completed({line!r}))"))


@pytest.fixture(scope="module")
def completer(asking):
    cell = asking.execute(
        "from IPython.core.completer import provisionalcompleter\n"
        "def completed(line):\n"
        "    with provisionalcompleter():\n"
        "        return list(get_ipython().Completer.completions(line, len(line)))"
    )
    assert not cell.errors, cell.errors[0]
    return asking


def halted(kernel, run):
    """A run whose holder died in its unsafe call."""
    cell = kernel.execute(
        "from agentbook import crashlab\n"
        f"child = crashlab.holder(sender, start={run!r}, input='x', fault=crashlab.Fault('inside_tool'))\nchild.wait()"
    )
    assert not cell.errors, cell.errors[0]
    kernel.execute("book.register(sender)")
    cell = kernel.execute(f"run = book.attach({run!r})")
    assert not cell.errors, cell.errors[0]
    return waits_for(kernel, run)


def test_halted_call_is_listed_and_resolving_it_resumes_the_run(asking, ledger, name):
    call = halted(asking, name)
    listed = asking.execute("book.pending()")
    assert f"book.get({name!r}).resolve(" in listed.displays[-1]["data"]["text/plain"]
    resolve = {"type": "resolve", "id": "1", "run": name, "subject": call, "outcome": "happened", "text": "receipt {7}"}
    asking.send(listed.dashboard, resolve)
    asking.until(lambda: asking.value("run.status") == "'completed'")
    assert asking.value("await run") == "'done'"
    assert ledger.count("send") == 1
    assert "'receipt {7}'" in asking.value("[each.value for each in run.journal() if each.kind == 'resolution']")


def test_resume_optionally_waits(asking, name):
    asking.open_gate(name)
    assert asking.execute(f"%%turn holder --run {name} --wait\n{name}").answer == "done"
    cell = asking.execute(f"answer = %resume {name} --wait -o taken\n(answer, taken.id)")
    assert value_of(cell) == f"('done', '{name}')"
    later = "def later():\n    return get_ipython().run_line_magic('resume', '{} --force')\nlater().id"
    cell = asking.execute(later.format(name))
    assert value_of(cell) == f"'{name}'"


def test_cancel_ends_a_run_and_says_so(asking, name):
    asking.execute(f"%%turn holder --run {name} -o run\n{name}")
    cell = asking.execute(f"%cancel {name} --reason 'no {{more}}'")
    assert cell.text == f"run {name} is cancelled\n"
    assert asking.value("run.info.cause") == "'no {more}'"


def test_runs_are_a_table_and_a_list(asking, name):
    asking.open_gate(name)
    asking.execute(f"%%turn holder --run {name} --wait\n{name}")
    cell = asking.execute("%runs --status completed --limit 3 -o found")
    assert name in value_of(cell)
    assert f"<bdi>{name}</bdi>" in cell.result["text/html"]
    assert asking.value("found[0].id, len(found) <= 3") == f"('{name}', True)"
    assert "Invalid status 'sleepy'" in asking.execute("%runs --status sleepy").text
    asking.execute("renamed = holder\n%runs --agent renamed -o found\ndel renamed")
    assert asking.value("[info.id for info in found[:1]]") == repr([name])


def test_agents_runs_and_options_complete(completer, name):
    start_waiting(completer, "post", name)
    assert "holder" in completed(completer, "%%turn ho")
    assert name in completed(completer, "%timeline peop")
    for line in ("%followup --run peop", "%steer --run peop", "%%followup peop", "%%steer peop"):
        assert name in completed(completer, line)
    assert name not in completed(completer, "%followup peop")
    assert completed(completer, "%agentbook d") == ["down"]
    assert "halted" in completed(completer, "%runs --status ")
    assert {"--force", "--wait"} <= set(completed(completer, "%resume --"))
    completer.execute(f"%cancel {name}")


def test_other_lines_use_the_default_completer(completer):
    assert "enumerate" in completed(completer, "enumer")
    assert not [each for each in completed(completer, "%cd peop") if each.startswith("people")]


@pytest.mark.parametrize(
    "command", ["%resume --all --agent {name} --reason interrupted", "book.get('{name}').resume()"]
)
def test_a_crashed_run_is_resumed_with_the_code_of_the_notebook(asking, name, command):
    cell = asking.execute(
        "from agentbook import Agent, ScriptedModel, crashlab\n"
        f"crashing = Agent({name!r}, model=ScriptedModel(['done']))\n"
        f"crashlab.holder(crashing, start={name!r}, input='x', fault=crashlab.Fault('after_claim')).wait()"
    )
    assert not cell.errors, cell.errors[0]
    assert not asking.execute(command.format(name=name)).errors
    assert asking.value(f"book.get({name!r}).wait(DEADLINE)") == "'done'"


CUSTOMERS = """
from agentbook import Agent, ModelReply, ScriptedModel, crashlab
def by_instructions(name, customer):
    return Agent(name, model=ScriptedModel(["done"]), instructions=f"Serve {customer}.")
def by_closure(name, customer):
    account = {"customer": customer}
    async def model(request):
        return ModelReply(text=account["customer"])
    return Agent(name, model=model)
"""


@pytest.mark.parametrize(("factory", "identical"), [("by_instructions", True), ("by_closure", False)])
def test_resume_all_does_not_give_one_customers_agent_to_other_customers_runs(asking, name, factory, identical):
    cell = asking.execute(
        f"{CUSTOMERS}\nfor customer in ('alice', 'bob'):\n"
        f"    support = {factory}({name!r}, customer)\n"
        f"    crashlab.holder(support, start={name!r} + customer, fault=crashlab.Fault('after_claim')).wait()\n"
        f"pin = lambda: book.core.snapshot_of({name!r} + 'alice').pin\n"
        f"before, report = pin(), book.resume_all(agent={name!r})"
    )
    assert not cell.errors, cell.errors[0]
    skipped = [f"{name}alice"] if identical else [f"{name}alice", f"{name}bob"]
    assert asking.value("[entry.run for entry in report.skipped]") == repr(skipped)
    assert asking.value("'book.register' in report.skipped[0].detail and pin() == before") == "True"

    assert not asking.execute(f"book.register(support); book.resume_all(agent={name!r})").errors
    assert asking.value(f"book.get('{name}alice').wait(DEADLINE)") == repr("done" if identical else "bob")


def test_the_costs_of_a_book_sum_up_its_runs(kernel, name):
    kernel.execute(f"%%turn greeter --wait\n{name}")
    requests = kernel.value("sum(book.get(info.id).costs().total.requests for info in book.runs(limit=1000))")
    assert kernel.value("book.costs().total.requests") == requests != "0"
