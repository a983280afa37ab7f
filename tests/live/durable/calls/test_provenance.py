"""A result that other code has produced is returned with a warning (internals/calls.md, Results of other code)."""

import subprocess
import sys
import warnings

import pydantic_ai
import pytest
from pydantic_ai.models.test import TestModel
from support.deadlines import DEADLINE
from support.processes import wait_until

from agentbook import Agent, AgentbookWarning, RunHalted, ScriptedModel, Task, sub_agent, tool, workflow
from agentbook.durable.calls.provenance import provenance_of
from agentbook.models.provider import ProviderModel

pytestmark = [pytest.mark.anyio]

ASK = """
PROMPT, STYLES, API_KEY, calls, seen = "French", frozenset("abcd"), "k1", 0, []
DATABASE = "postgres://ada:first@host/db"

class Config:
    TONE = "dry"

def count():
    global calls
    calls += 1

def prefix(sep=": "):
    return PROMPT + sep

def ask(review):
    seen.append((API_KEY, DATABASE, STYLES, calls, Config.TONE, review in {"a", "b", "c"}))
    return prefix() + "".join(sorted(review, key=len))
"""


def defined(source=ASK, file="<cell 1>"):
    namespace = {"__name__": "__main__"}
    exec(compile(source, file, "exec"), namespace)
    return namespace


@pytest.mark.parametrize(
    ("old", "new", "changed"),
    [
        ('"French"', '"German"', "variable PROMPT"),
        ('"dry"', '"warm"', "variable TONE"),
        ('": "', '" - "', "variable sep"),
        ("PROMPT + sep", "sep + PROMPT", "code"),
        ("key=len", "reverse=len", "code"),
        ("def ask(review):", '\n\ndef ask(review):\n    """Ask."""\n    # a comment\n', ""),
        ('"k1"', '"k2"', ""),
        (":first@", ":second@", ""),
        ("0, []", "7, [1]", ""),
    ],
)
def test_only_code_and_constants_count_as_a_change_of_a_runs_code(old, new, changed):
    before = provenance_of(defined()["ask"]).stored
    assert provenance_of(defined(ASK.replace(old, new), "<cell 2>")["ask"]).changes(before) == changed


def test_the_digests_are_equal_in_a_process_with_another_hash_seed(monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "7")
    script = f"{ASK}\nfrom agentbook.durable.calls.provenance import provenance_of\nprint(provenance_of(ask).stored)"
    printed = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout
    assert printed.strip() == provenance_of(defined()["ask"]).stored


async def echo(request):
    return request.system


def test_each_part_of_an_agent_is_named():
    @tool(replay="safe")
    def look() -> None: ...

    def agent(model="openai:a", temperature=0.0, **options):
        return Agent("a", model=ProviderModel(model, settings={"temperature": temperature}), **options)

    before = provenance_of(agent(tools=[look])).stored
    assert provenance_of(agent(tools=[look], max_iterations=3)).changes(before) == ""
    assert (
        provenance_of(agent("openai:b", 0.5, instructions="x")).changes(before)
        == "model, instructions, tools, settings"
    )


@pytest.mark.rule("stale-results-are-flagged")
@pytest.mark.parametrize("together", [False, True])
async def test_a_cell_returns_old_results_and_warns_once_each_time_it_runs(book, together):
    code = defined()

    async def cell():
        async with book.run("r") as run:
            tasks = [Task(each, code["ask"], each) for each in "ab"]
            if together:
                return list(await run.parallel(*tasks))
            return [await run.step(each.name, each.function, *each.args) for each in tasks]

    assert await cell() == await cell() == ["French: a", "French: b"]
    code["PROMPT"] = "German"
    for _ in range(2):
        with pytest.warns(AgentbookWarning, match=r"Step 'a' .*\(changed: variable PROMPT\).*new run id") as warned:
            assert await cell() == ["French: a", "French: b"]
        assert len(warned) == 1


@pytest.mark.rule("stale-results-are-flagged")
async def test_an_event_that_other_code_has_handled_is_labelled(book):
    code = defined()
    await book.once("e", code["ask"], "a")
    code["PROMPT"] = "German"
    with pytest.warns(AgentbookWarning, match=r"with other code \(changed: variable PROMPT\)") as warned:
        assert await book.once("e", code["ask"], "a") == "French: a"
    assert len(warned) == 1


@pytest.mark.rule("stale-results-are-flagged")
def test_finished_runs_that_are_started_with_a_changed_agent_give_one_warning(book):
    def answers(instructions):
        return [
            book.start(Agent("a", model=echo, instructions=instructions), "?", run_id=id_).wait(DEADLINE)
            for id_ in "xy"
        ]

    assert answers("old") == answers("old") == ["old", "old"]
    with pytest.warns(AgentbookWarning, match=r"Run x of `a` .*changed: instructions.*new run id") as warned:
        assert answers("new") == ["old", "old"]
    assert len(warned) == 1


def asking(source=ASK):
    ask = defined(source)["ask"]

    @workflow("flow")
    async def flow(run, _):
        return [await run.step("ask", ask, "a"), await run.ask("ok", "OK?")]

    return flow


@pytest.mark.rule("stale-results-are-flagged")
def test_a_workflow_warns_of_its_old_steps_and_then_counts_as_the_work_of_the_new_code(new_book):
    with new_book() as first:
        run = first.start(asking(), run_id="r")
        wait_until(lambda: run.status == "waiting")
    book, german = new_book(), ASK.replace("French", "German")
    run = book.get("r")
    run.answer("ok", "yes")
    with pytest.warns(AgentbookWarning, match="Step 'ask' .*changed: variable PROMPT"):
        assert book.start(asking(german), run_id="r").wait() == ["French: a", "yes"]
    with warnings.catch_warnings(record=True, action="always") as warned:
        book.start(asking(german), run_id="r")
    assert not [each for each in warned if each.category is AgentbookWarning]
    with pytest.warns(AgentbookWarning, match=r"Run r of `flow` .*changed: variable PROMPT"):
        book.start(asking(), run_id="r")


def test_a_definition_that_is_registered_in_place_of_a_waiting_runs_gives_one_warning(book):
    run = book.start(asking(), run_id="r")
    wait_until(lambda: run.status == "waiting")
    book.register(asking())
    with pytest.warns(AgentbookWarning, match="`flow` was redefined .* run r continues with the old definition"):
        book.register(new := asking(ASK.replace("PROMPT + sep", "sep")))
    book.register(new)


@pytest.mark.parametrize("library", ["ours", "pydantic_ai"])
def test_a_changed_tool_is_named(library):
    def clerk(*functions):
        if library == "ours":
            return Agent("clerk", model="openai:gpt-5", tools=[tool(replay="safe")(each) for each in functions])
        return pydantic_ai.Agent(TestModel(), name="clerk", tools=functions)

    def count() -> int:
        return 0

    def look() -> int:
        return 1

    before = provenance_of(clerk(count, look)).stored

    def look() -> int:
        return 2

    changed = provenance_of(clerk(count, look)).changes(before)
    assert changed == "tool look"
    assert provenance_of(clerk(count)).changes(before) == "tools"


@pytest.mark.parametrize("library", ["ours", "pydantic_ai"])
@pytest.mark.parametrize(("old", "new"), [("Refund", "Never refund"), ("in cents", "in euros"), (": int", ": str")])
def test_what_the_model_reads_about_a_tool_counts_as_a_change(library, old, new):
    source = 'def refund(amount: int):\n """Refund.\n\n Args:\n  amount: in cents\n """'

    def clerk(source):
        refund = defined(source)["refund"]
        if library == "ours":
            return Agent("clerk", model="openai:gpt-5", tools=[tool(replay="safe")(refund)])
        return pydantic_ai.Agent(TestModel(), name="clerk", tools=[refund])

    def manager(source):
        return Agent("manager", model="openai:gpt-5", tools=[sub_agent("clerk", "Refunds.", clerk(source))])

    for agent, part in ((clerk, "tool refund"), (manager, "tool clerk")):
        before = provenance_of(agent(source)).stored
        assert provenance_of(agent(source)).changes(before) == ""
        assert provenance_of(agent(source.replace(old, new))).changes(before) == part


def candidate(name):
    return Agent("candidate", model=ScriptedModel([f"from {name}"], name=name))


async def test_equal_calls_of_several_models_keep_their_answers_in_any_order(book):
    for names in (["small", "large"], ["large", "small"]):
        async with book.run("r") as run:
            for name in names:
                assert await run.agent("ask", candidate(name), "?") == f"from {name}"


@pytest.mark.filterwarnings("ignore::agentbook.AgentbookWarning")
def test_the_halt_for_another_model_says_how_to_keep_the_recorded_answer(new_book):
    names = ["small"]

    @workflow()
    async def compare(run, _):
        return [await run.agent("ask", candidate(names[-1]), "?"), await run.ask("rating", "How was it?")]

    run = new_book(replay_waits=True).start(compare, None)
    subject = run.pending(DEADLINE)[0].subject
    names.append("large")
    run.answer(subject, 5)
    with pytest.raises(RunHalted, match=r"override\('renamed', 'ask', 'ask'\)"):
        run.wait(DEADLINE)
    run.override("renamed", "ask", "ask")
    assert run.wait(DEADLINE) == ["from small", 5]
