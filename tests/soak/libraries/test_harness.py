"""Planning, skills, compaction and sub-agents of pydantic-ai-harness. Run with `make soak NAME=libraries`."""

import asyncio
import json
import re
import subprocess
import sys
from contextlib import closing

import pytest
from pydantic_ai import Agent, ModelHTTPError
from pydantic_ai.capabilities import CompactionThreshold, Hooks, LocalWorkspace, PrefixTools
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.test import TestModel
from pydantic_ai.workspaces import LocalWorkspaceBackend
from pydantic_ai_harness.compaction import (
    ClearToolResults,
    CompactOnRequest,
    RelevanceCompaction,
    SummarizingCompaction,
    TieredCompaction,
)
from pydantic_ai_harness.file_system import FileSystem
from pydantic_ai_harness.planning import InMemoryPlanStore, Planning, SqlitePlanStore
from pydantic_ai_harness.skills import Skills
from pydantic_ai_harness.sub_agents import SubAgent, SubAgents
from pydantic_ai_harness.tool_output_limits import Band, Summarize, ToolOutputLimits
from pydantic_evals import Case, Dataset
from support.deadlines import DEADLINE
from support.documented_code import ROOT, blocks
from support.harness_agents import STEPS, Office
from support.kernels import Kernel
from support.processes import environment
from support.providers.script import Answer, Call
from support.providers.server import ModelServer

from agentbook import Budget, Durable, LimitReached, RunHalted, crashlab, record
from agentbook.testing import assert_replays

WHOLE = "plan skill file delegate dump read finish add read"
PLAN = ["[x] Check the order", "[ ] Refund it", "[ ] Tell the customer"]
ONCE = {"manager": 10, "cashier": 2, "summary": 1, "refund": 1}


@pytest.fixture
def office(tmp_path):
    return Office(tmp_path)


def plan_in(answer):
    return [" ".join(step) for step in re.findall(r"(\[.\]) \[\w+\] (.*)", answer)]


def counts(office):
    return {name: office.count(name) for name in ONCE}


def requests_of(run):
    return [call.name for call in run.calls() if call.kind == "model"]


def failing_once(turn):
    """Return a capability that interrupts the first execution before the request of a turn."""
    hooks = Hooks()
    failures = [KeyError("interrupted")]

    @hooks.on.before_node_run
    async def fail(ctx, *, node):
        if Agent.is_model_request_node(node) and ctx.run_step + 1 == turn and failures:
            raise failures.pop()
        return node

    return hooks


def answer_of(agent):
    return asyncio.run(agent.run("go", capabilities=[Durable("order")])).output


def resumed(office, script, capabilities, turn):
    agent = office.manager(script, [*capabilities, failing_once(turn)])
    with pytest.raises(KeyError):
        answer_of(agent)
    return answer_of(agent)


def evaluated(book, agent, **options):
    return book.evaluate(agent, Dataset(name="orders", cases=[Case(name="one", inputs="go")]), name="e", **options)


def test_a_recording_has_the_summaries_and_delegated_requests_of_a_finished_run(book, office, monkeypatch):
    named = ["refund", "write_plan", "add_task", "read_plan", "update_task_status"]
    monkeypatch.setattr(FunctionModel, "system", "provider")  # a scripted model is not recorded
    file = office.folder / "answers.jsonl"
    answer = book.start(office.manager(WHOLE), "go", run_id="live").wait()
    try:
        record(file)
        book.start(office.manager(WHOLE), "go", run_id="live").wait()
        asked = counts(office)
        record(file, recorded=True, tools=named)
        assert (book.start(office.manager(WHOLE), "go").wait(), counts(office)) == (answer, asked)
    finally:
        record(None)


def test_a_run_counts_each_summary_and_delegated_request_once(book, office):
    run = book.start(office.manager(WHOLE), "go")
    assert plan_in(run.wait()) == PLAN
    assert counts(office) == ONCE
    assert len(requests_of(run)) == 13
    assert "13 model requests" in str(run.costs())
    nested = [call.position for call in run.calls() if "/" in call.position]
    assert nested == ["4.1/cashier/1.0", "4.1/cashier/1.1", "4.1/cashier/2.0", "6.summarize/summarizing_compaction/1.0"]


@pytest.mark.parametrize("limit", [5, 7, 8])  # in the sub-agent, and before and after the summary
def test_a_budget_counts_them_once(book, office, limit):
    run = book.start(office.manager(WHOLE), "go", budget=Budget(max_model_calls=limit))
    with pytest.raises(LimitReached):
        run.wait()
    assert office.count("manager") + office.count("cashier") + office.count("summary") == limit
    run.resume(max_model_calls=13)
    assert (plan_in(run.wait()), counts(office)) == (PLAN, ONCE)


@pytest.mark.parametrize("turn", [2, 7])
def test_durable_resumes_with_its_plan_and_its_summary(book, office, turn):
    assert plan_in(resumed(office, WHOLE, office.everything(), turn)) == PLAN
    assert counts(office)["summary"] == counts(office)["refund"] == 1


@pytest.mark.parametrize("fault", ["inside_tool:refund", "inside_tool:update_task_status"])
def test_a_killed_run_resumes_with_its_plan_and_refunds_once(book, office, fault):
    agent = office.manager(WHOLE)
    with crashlab.holder(agent, start="order", input="go", fault=fault) as process:
        assert process.wait() == -9
    book.register(agent)
    assert (plan_in(book.attach("order").wait()), counts(office)) == (PLAN, ONCE)


SCRIPT = """
import os, sys
from pathlib import Path
from agentbook import Durable
from support.harness_agents import Office

class Dying(Office):
    def note(self, what):
        super().note(what)
        if what == "manager" and self.count(what) == 7:
            os.kill(os.getpid(), 9)

print(Dying(Path.cwd()).manager(sys.argv[1]).run_sync("go", capabilities=[Durable("order")]).output)
"""


def test_a_killed_script_resumes_with_its_plan_and_its_summary(book, settings, office):
    options = {"cwd": office.folder, "env": environment(settings) | {"PYTHONPATH": str(ROOT / "tests")}, "text": True}
    command = [sys.executable, "-c", SCRIPT, WHOLE]
    assert subprocess.call(command, **options) == -9
    assert plan_in(subprocess.check_output(command, **options)) == PLAN
    assert counts(office) == ONCE | {"manager": 11}


def test_the_laboratory_needs_a_stand_in_only_for_the_refund(office):
    def check(trial):
        plan = plan_in(trial.run.calls()[-2].output)
        return trial.executed["refund"] <= 1 and len(plan) == 2

    agent = office.manager("plan delegate dump read")
    result = crashlab.explore(agent, "go", stand_ins={"refund": "refunded"}, check=check, at="inside_tool")
    assert result, str(result)
    assert office.count("refund") == 0


def test_an_evaluation_needs_only_the_sub_agents_tool_to_be_declared(book, office):
    report = evaluated(book, office.manager(WHOLE), pretend={"refund": "refunded"})
    assert (plan_in(report.cases[0].output), counts(office)) == (PLAN, ONCE | {"refund": 0})


def test_a_delegation_can_be_pretended(book, office):
    report = evaluated(book, office.manager("delegate"), pretend={"delegate_task": "Done."})
    assert (report.cases[0].output, office.count("cashier")) == ("Done.", 0)


def tiered(office):
    return TieredCompaction([ClearToolResults(), SummarizingCompaction(keep_messages=2)], target_tokens=10)


def capable_cashier(office):
    cashier = office.manager("plan skill file dump read", [*office.everything()[1:-1]])
    return SubAgents([SubAgent(cashier, name="cashier")])


FREE = {
    "the run's model summarizes": (
        "read dump read",
        lambda office: [Planning(), CompactionThreshold(tokens=3000), SummarizingCompaction(keep_messages=2)],
    ),
    "tiers": ("read dump read", lambda office: [Planning(), CompactionThreshold(tokens=3000), tiered(office)]),
    "on request": ("dump dump compact dump", lambda office: [CompactOnRequest(), office.summarizing()]),
    "of a result": (
        "dump",
        lambda office: [ToolOutputLimits(bands=[Band(over=100, action=Summarize(model=office.summarizing().model))])],
    ),
    "untrusted skills": (
        "list load",
        lambda office: [LocalWorkspace(office.folder, authority="user"), Skills("skills")],
    ),
    "own workspace": ("skill", lambda office: [Skills("skills", workspace=LocalWorkspaceBackend(office.folder))]),
    "a sub-agent with all of them": (
        "delegate",
        lambda office: [LocalWorkspace(office.folder), capable_cashier(office)],
    ),
    "wrapped": ("prefixed", lambda office: [PrefixTools(Planning(), prefix="my")]),
    "itself": ("self delegate", lambda office: [SubAgents([SubAgent(office.cashier())], include_self=True)]),
    "folders": (
        "delegate",
        lambda office: [LocalWorkspace(office.folder), SubAgents([SubAgent(office.cashier())], agent_folders="agents")],
    ),
}


@pytest.mark.parametrize("case", FREE)
def test_other_configurations_run_in_an_evaluation_and_each_request_is_a_call(book, office, case):
    script, capabilities = FREE[case]
    report = evaluated(book, office.manager(script, capabilities(office)), pretend={"refund": "refunded"})
    assert not report.failures
    sent = office.count("manager") + office.count("cashier") + office.count("summary")
    assert len(requests_of(book.get(report.cases[0].attributes["run"]))) == sent > len(script.split())
    assert office.count("refund") == 0


class OwnPlanning(Planning):
    pass


class OwnSummaries(SummarizingCompaction):
    pass


class OwnSkills(Skills):
    pass


class OwnSubAgents(SubAgents):
    pass


def with_itself(office):
    cashier = office.cashier(capabilities=[OwnPlanning()])
    return [SubAgents([SubAgent(cashier)], include_self=True)]


HELD = {
    "refund": ("delegate", lambda office: office.everything()),
    "planning.read_plan, in a file": (
        "plan",
        lambda office: [Planning(store=SqlitePlanStore(str(office.folder / "db")))],
    ),
    "planning.read_plan, shared": ("plan", lambda office: [Planning(store=InMemoryPlanStore())]),
    "planning.read_plan, of a subclass": ("plan", lambda office: [OwnPlanning()]),
    "planning.read_plan, of a sub-agent": ("delegate", with_itself),
    "write_plan": ("plan", lambda office: [OwnPlanning(inject=False)]),
    "summarizing_compaction.summarize": (
        "dump dump dump",
        lambda office: [CompactionThreshold(tokens=3000), office.summarizing(OwnSummaries)],
    ),
    "read_skill_file": (
        "skill file",
        lambda office: [LocalWorkspace(office.folder), OwnSkills("skills", read_files=True)],
    ),
    "delegate_task": ("delegate", lambda office: [OwnSubAgents([SubAgent(office.cashier())])]),
    "write_file": ("write", lambda office: [LocalWorkspace(office.folder), FileSystem()]),
}


@pytest.mark.parametrize("case", HELD)
def test_what_may_have_an_effect_is_held(book, office, case):
    script, capabilities = HELD[case]
    with pytest.warns(match=r"To run it, pass live=\["):
        report = evaluated(book, office.manager(script, capabilities(office)))
    assert f"{case.partition(',')[0]}(" in report.failures[0].error_message
    assert office.count("refund") == 0


def test_a_fork_copies_the_calls_and_continues_with_the_plan(book, office):
    run = book.start(office.manager(WHOLE), "go")
    run.wait()
    fork = run.fork(at="8.1")
    assert plan_in(fork.wait()) == PLAN
    assert counts(office) == ONCE | {"manager": 12}


def test_a_fork_with_another_plan_does_not_read_the_originals(book, office):
    run = book.start(office.manager("plan read"), "go")
    run.wait()
    fork = run.fork(at="1.0", code=office.manager("replan read"))
    assert plan_in(fork.wait()) == ["[ ] Apologize"]


def test_a_fork_with_another_summary_asks_the_model_again(book, office):
    run = book.start(office.manager("plan dump read"), "go")
    run.wait()
    fork = run.fork(at="3.summarize/summarizing_compaction/1.0", value="They have quarreled.")
    fork.wait()
    assert (office.count("manager"), office.count("summary")) == (6, 1)
    assert "They have quarreled." in str(fork.calls()[-1].request.messages)


def test_an_edited_cell_keeps_the_refund_and_gets_its_own_plan(book, office):
    book.start(office.manager("plan delegate read"), "go", cell="ask").wait()
    edited = book.start(office.manager("replan delegate read"), "go on", cell="ask")
    assert plan_in(edited.wait(DEADLINE)) == ["[ ] Apologize"]
    assert office.count("refund") == 1


def test_a_try_reuses_the_requests_before_an_edited_tool(book, office):
    def dump() -> str:
        """Return a text that fills the context."""
        return "".join(["order "] * 3000)

    book.start(office.manager(WHOLE), "go", cell="ask").wait()
    edited = book.start(office.manager(WHOLE, dump=dump), "go", cell="ask")
    assert (plan_in(edited.wait(DEADLINE)), counts(office)) == (PLAN, ONCE)
    assert any(call.source for call in edited.calls())


def test_the_random_ids_of_a_plan_start_no_try(book, office):
    first = book.start(office.manager("plan add read", [Planning()]), "go", cell="ask")
    first.wait(DEADLINE)
    assert book.start(office.manager("plan add read", [Planning()]), "go", cell="ask").id == first.id


def test_a_try_does_not_write_an_equal_plan_to_a_database_again(book, office):
    capabilities = [Planning(store=SqlitePlanStore(str(office.folder / "db")))]
    book.start(office.manager("plan", capabilities), "go", cell="ask").wait()
    edited = book.start(office.manager("plan", capabilities), "go on", cell="ask")
    edited.wait(DEADLINE)
    assert [bool(call.source) for call in edited.calls() if call.name == "write_plan"] == [True]


def test_a_cell_starts_a_try_only_after_an_edit_also_of_a_sub_agent(book, office):
    def started(instructions):
        capabilities = [*office.everything()[:-1], SubAgents([SubAgent(office.cashier(instructions=instructions))])]
        agent = office.manager("plan delegate", capabilities)
        run = book.start(agent, "go", cell="ask")
        run.wait(DEADLINE)
        assert book.start(agent, "go", cell="ask").id == run.id
        return run.id

    assert started("Be brief.") == started("Be brief.") != started("Be kind.")
    assert counts(office) == {"manager": 3, "cashier": 4, "summary": 0, "refund": 1}


def test_parallel_sub_agents_are_replayed_each_with_its_own_calls(book, office):
    answer = resumed(office, "delegate+delegate dump", [SubAgents([SubAgent(office.cashier())])], turn=3)
    assert (answer[:5], office.count("cashier"), office.count("refund")) == ("order", 4, 2)


def test_the_judges_of_relevance_are_model_calls(book, office):
    judge = TestModel(custom_output_args={"needed_verbatim": 0, "still_matters": 1}, model_name="judge")
    relevance = RelevanceCompaction(judge, summarizer=office.summarizing(), target_tokens=10, keep_tokens=10)
    report = evaluated(
        book, office.manager("read read dump read", [Planning(), CompactionThreshold(tokens=3000), relevance])
    )
    positions = [call.position for call in book.get(report.cases[0].attributes["run"]).calls()]
    assert any(position.startswith("4.judge/") for position in positions)


def test_a_follow_up_continues_from_the_summary(book, office):
    run = book.start(office.manager("plan dump read"), "go", conversation=True)
    run.wait()
    run.follow_up("Thanks.")
    run.wait()
    assert office.count("summary") == 1
    assert_replays(run, office.manager("plan dump read"))


def test_the_calls_of_one_reply_change_the_plan_in_their_order(book, office):
    answer = resumed(office, "plan+add+add read", [Planning()], turn=2)
    assert len(plan_in(answer)) == 4


def test_a_users_store_in_memory_is_filled_again_after_a_crash(book, office):
    with pytest.raises(KeyError):
        answer_of(office.manager("plan add read", [Planning(store=InMemoryPlanStore()), failing_once(3)]))
    assert len(plan_in(answer_of(office.manager("plan add read", [Planning(store=InMemoryPlanStore())])))) == 3


def test_the_limit_of_delegations_holds_after_a_replay(book, office):
    answer = resumed(office, "delegate delegate", [SubAgents([SubAgent(office.cashier(), max_calls=1)])], turn=2)
    assert ("exhausted" in answer, office.count("refund")) == (True, 1)


def test_a_sub_agent_waits_for_an_approval(book, office):
    run = book.start(office.manager("delegate", [SubAgents([SubAgent(office.cashier(approve=True))])]), "go")
    (waiting,) = run.pending(DEADLINE)
    assert office.count("refund") == 0
    run.approve(waiting.subject)
    assert (run.wait(), office.count("refund")) == ("The bank says: refunded", 1)


@pytest.mark.parametrize("host", ["Durable", "book"])
@pytest.mark.parametrize("failure", ["error", "timeout"])
def test_a_sub_agent_that_the_model_has_given_up_does_not_continue_in_a_replay(book, office, failure, host):
    hooks = Hooks()
    is_replay = []

    @hooks.on.before_model_request
    async def fail(ctx, request):
        if is_replay:
            return request
        if failure == "timeout":
            await asyncio.Event().wait()
        raise ModelHTTPError(500, "cashier")

    cashier = SubAgent(office.cashier(capabilities=[hooks]), timeout=0.5 if failure == "timeout" else None)
    capabilities = [Planning(), SubAgents([cashier], contain_errors=True), failing_once(4)]
    agent = office.manager("delegate plan read read", capabilities)
    if host == "Durable":
        with pytest.raises(KeyError):
            answer_of(agent)
        is_replay.append(True)
        answer = answer_of(agent)
    else:
        run = book.start(agent, "go")
        with pytest.raises(RunHalted):
            run.wait()
        is_replay.append(True)
        run.resume()
        answer = run.wait()
    assert (len(plan_in(answer)), office.count("cashier")) == (2, 0)


@pytest.fixture
def following_the_guide():
    """A provider whose models plan, load the skill, delegate and refund."""

    def respond(_, body):
        offered = [tool.get("name") for tool in body["tools"]]
        calls = [STEPS["plan"], STEPS["skill"], STEPS["delegate"]]
        if "refund" in offered:
            calls = [("refund", {"order": 42})]
        made = sum(item.get("type") == "function_call" for item in body["input"])
        return Answer(calls=(Call(*calls[made]),)) if made < len(calls) else Answer("Order 42 is refunded.")

    with closing(ModelServer(respond)) as provider:
        yield provider


def test_the_cells_of_the_guide_run_and_a_new_kernel_pays_nothing_again(settings, following_the_guide, tmp_path):
    variables = {"AGENTBOOK_DIR": str(settings.dir), "AGENTBOOK_NAMESPACE": settings.namespace}
    for _ in range(2):
        kernel = Kernel(tmp_path, **variables, **following_the_guide.environment).start()
        try:
            for block in blocks("docs/how-to/pydantic-ai.md", "ipython"):
                cell = kernel.execute(block.code)
                assert cell.errors == []
                assert "UsageError" not in cell.text
        finally:
            kernel.stop()
        assert len(following_the_guide.asked) == 12  # six for the turn, and six for the evaluation


def test_pip_installs_the_newest_harness_beside_agentbook():
    """Each harness pins one Pydantic AI. If ours excludes it, pip silently takes an old harness."""

    def harness_of(*arguments):
        command = [sys.executable, "-m", "pip", "install", "--dry-run", "--ignore-installed", "--quiet", "--report=-"]
        report = json.loads(subprocess.check_output([*command, *arguments, "pydantic-ai-harness"], cwd=ROOT))
        versions = {item["metadata"]["name"]: item["metadata"]["version"] for item in report["install"]}
        return versions["pydantic-ai-harness"]

    assert harness_of(".[lab,models,evals]") == harness_of("--no-deps")
