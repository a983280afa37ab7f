"""The magics that manage runs and settle pending decisions."""

from __future__ import annotations

import ast
import json
from itertools import count

import pytest

numbers = count()

ASKING = '''
import json
from agentbook import Agent, ScriptedModel, ToolCall, ToolError, handler, tool, workflow


@workflow()
async def polite(run, given=None):
    """Ask one thing."""
    return await run.ask("size", prompt="How many, {or} $none?", schema={"type": "object"})


@workflow()
async def post(run, given=None):
    """Ask for a postcode."""
    return await run.ask("post code", prompt="Where to?", schema={"type": "string"})


@workflow()
async def form(run, given=None):
    """Ask two things."""
    return [await run.ask(each, f"Which {each}?") for each in ("colour", "day")]


@tool(replay="unsafe", approve=True)
async def wire(cents: int) -> str:
    """Ask before it runs."""
    note("tool", "wire", str(cents))
    return "wired"


payer = Agent("payer", model=ScriptedModel([ToolCall("wire", {"cents": 5}), "paid"]), tools=[wire])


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


@pytest.mark.parametrize("value", ["""{"n": 2, "why": "it's {so} $5"}""", """'{"n": 2, "why": "so"}'"""])
def test_an_answer_is_the_rest_of_the_line_as_it_is(asking, name, value):
    question = start_waiting(asking, "polite", name)
    value_of(asking.execute(f"%answer --by ann {name} '{question}' {value}"))
    given = asking.execute("print(json.dumps(await run))").text
    assert json.loads(given) == json.loads(value.strip("'"))
    assert asking.value("[each.by for each in run.inputs()]") == "['ann']"


def test_answer_shows_the_next_question(asking, name):
    question = start_waiting(asking, "form", name)
    assert f"Which day?\n    %answer {name} day VALUE" in asking.execute(f"%answer {name} {question} red").text
    assert "asks next" not in asking.execute(f"%answer {name} day Monday").text


def test_json_like_answer_to_a_string_question_stays_a_string(asking, name):
    question = start_waiting(asking, "post", name)
    value_of(asking.execute(f"%answer {name} '{question}' 12345"))
    assert asking.value("await run") == "'12345'"


def test_an_approved_call_runs_and_a_denied_one_does_not(asking, ledger, name):
    call = start_waiting(asking, "payer", name)
    value_of(asking.execute(f"%approve {name} {call}"))
    assert asking.value("await run") == "'paid'"
    runs = ledger.count("wire")
    call = start_waiting(asking, "payer", f"{name}-no")
    value_of(asking.execute(f"%deny {name}-no {call} --reason 'too {{much}}' --by ann"))
    assert asking.value("await run") == "'paid'"
    assert ledger.count("wire") == runs == 1
    assert asking.value("[(each.by, each.content) for each in run.inputs()]") == "[('ann', False)]"
    call = start_waiting(asking, "payer", f"{name}-less")
    value_of(asking.execute(f"""%approve {name}-less {call} --arguments '{{"cents": 3}}'"""))
    assert asking.value("await run, run.calls().find('wire').input") == "('paid', {'cents': 3})"


def halted(kernel, run):
    """A run whose holder died in its unsafe call."""
    cell = kernel.execute(
        "from agentbook import crashlab\n"
        f"child = crashlab.holder(sender, start={run!r}, input='x', fault=crashlab.Fault('inside_tool'))\nchild.wait()"
    )
    assert not cell.errors, cell.errors[0]
    kernel.execute("book.register(sender)")
    cell = kernel.execute(f"%attach {run} -o run")
    assert not cell.errors, cell.errors[0]
    return waits_for(kernel, run)


def test_halted_call_is_listed_and_resolving_it_resumes_the_run(asking, ledger, name):
    call = halted(asking, name)
    assert f"%resolve {name} 1.1 " in asking.execute("%pending -o found").displays[-1]["data"]["text/plain"]
    assert asking.value("found[0].kind") == "'halt'"
    for line, said in {
        f"%resolve {name} {call}": "Specify exactly one outcome",
        f"%resolve {name}": "the following arguments are required: CALL",
    }.items():
        assert said in asking.execute(line).text
    cell = asking.execute(f"""%resolve {name} {call} --value 'receipt {{7}}' --evidence 'seen in the ledger'""")
    assert cell.text == f"run {name}: {call} is resolved: it returned 'receipt {{7}}'\n"
    assert asking.value("await run") == "'done'"
    assert ledger.count("send") == 1
    assert "'receipt {7}'" in asking.value("[each.value for each in run.journal() if each.kind == 'resolution']")


def test_resume_reports_its_outcome_and_optionally_waits(asking, name):
    asking.open_gate(name)
    assert value_of(asking.execute(f"%%turn holder --run {name} --wait\n{name}")) == "'done'"
    cell = asking.execute(f"answer = %resume {name} --wait -o taken\n(answer, taken.id)")
    assert "it has ended" in cell.text
    assert value_of(cell) == f"('done', '{name}')"
    later = "def later():\n    return get_ipython().run_line_magic('attach', '{} --force')\nlater().id"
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


def test_costs_match_the_run_method(asking, name):
    asking.open_gate(name)
    asking.execute(f"%%turn holder --run {name} --wait -o run\n{name}")
    shown = asking.execute("%costs run -o kept").result
    assert shown == asking.execute("run.costs()").result
    assert asking.value("type(kept) is type(run.costs())") == "True"


def test_agents_runs_and_questions_complete(completer, name):
    question = start_waiting(completer, "post", name)
    assert "holder" in completed(completer, "%%turn ho")
    assert name in completed(completer, "%timeline peop")
    assert name in completed(completer, "%answer --by ann peop")
    assert completed(completer, f"%answer {name} ") == [f"'{question}'"]
    assert f"'{question}'" not in completed(completer, f"%approve {name} ")
    assert completed(completer, "%agentbook d") == ["down"]
    assert "halted" in completed(completer, "%runs --status ")
    assert {"--force", "--wait"} <= set(completed(completer, "%resume --"))
    assert completed(completer, "%resolve --did") == ["--did-not-happen"]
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
        f"pin = lambda: book.get({name!r} + 'alice')._snapshot().pin\n"
        f"before, report = pin(), book.resume_all(agent={name!r})"
    )
    assert not cell.errors, cell.errors[0]
    skipped = [f"{name}alice"] if identical else [f"{name}alice", f"{name}bob"]
    assert asking.value("[entry.run for entry in report.skipped]") == repr(skipped)
    assert asking.value("'book.register' in report.skipped[0].detail and pin() == before") == "True"

    assert not asking.execute(f"book.register(support); book.resume_all(agent={name!r})").errors
    assert asking.value(f"book.get('{name}alice').wait(DEADLINE)") == repr("done" if identical else "bob")
