"""`book.evaluate`: cases have no effects, and neither a case nor a judgement is made twice."""

import json
import random
import subprocess
import sys
from pathlib import Path

import pydantic_ai
import pytest
from pydantic_ai.models.test import TestModel
from pydantic_evals import Case, Dataset
from pydantic_evals.evaluators import EqualsExpected, HasMatchingSpan
from support.processes import environment
from support.tiers import EXHAUSTIVE

from agentbook import (
    Agent,
    ConfigError,
    FunctionAgent,
    OperationRejected,
    ScriptedModel,
    ToolCall,
    UsageError,
    handler,
    sub_agent,
    tool,
    workflow,
)
from agentbook.base.notices import AgentbookWarning

pytestmark = [pytest.mark.anyio]

effects = []
judged = []


@pytest.fixture(autouse=True)
def _nothing_happened():
    effects.clear()
    judged.clear()


def refund(order: int) -> str:
    """Refund an order."""
    effects.append(order)
    return "paid"


def ours():
    replies = [ToolCall("refund", {"order": 0}), lambda request: request.messages[-1].output]
    return Agent("billing", model=ScriptedModel(replies), tools=[tool(replay="safe")(refund)])


def theirs():
    return pydantic_ai.Agent(TestModel(), name="billing", tools=[refund])


def steps():
    @workflow()
    async def billing(run, _):
        return await run.step("refund", refund, order=0, replay="unsafe")

    return billing


def dataset_of(*inputs, evaluators=()):
    cases = [Case(inputs=value, expected_output="ok") for value in inputs]
    return Dataset(name="refunds", cases=cases, evaluators=evaluators)


@pytest.mark.parametrize("make", [ours, theirs, steps])
@pytest.mark.filterwarnings("ignore:The averages omit")
async def test_a_call_runs_only_if_it_is_named_in_live(book, make):
    dataset, billing = dataset_of("Refund it."), make()
    for _ in range(2):
        (held,) = (await book.aevaluate(billing, dataset, name="held")).failures
        assert "wanted refund(order=0) " in held.error_message
    (pretended,) = (await book.aevaluate(billing, dataset, name="pretended", pretend={"refund": "ok"})).cases
    assert ("ok" in pretended.output, effects, book.pending()) == (True, [], [])
    if make is steps:  # an agent's cases get a try instead
        with pytest.raises(OperationRejected, match="changed: live"):
            await book.aevaluate(billing, dataset, name="held", live=["refund"])
        with pytest.raises(OperationRejected, match="changed: pretend"):
            await book.aevaluate(billing, dataset, name="pretended", pretend={"refund": "no"})
    with pytest.raises(OperationRejected, match="evaluate"):
        await book.amap(billing, ["Refund it."], name="pretended", keep_old=True)
    (real,) = (await book.aevaluate(billing, dataset, name="real", live=["refund"])).cases
    assert ("paid" in real.output, effects) == (True, [0])


async def test_a_question_or_a_long_held_call_ends_its_case_and_a_handler_is_refused(book):
    @workflow()
    async def asks(run, text):
        return await (run.step("mail", effects.append, text, replay="safe") if text else run.ask("go", "Go on?", bool))

    @handler("unseen")
    async def unseen(ctx):
        effects.append(ctx.input)

    with pytest.warns(AgentbookWarning, match="averages omit 2 of 2 cases"):
        question, mail = (await book.aevaluate(asks, dataset_of("", "x" * 200), name="asks")).failures
    assert "wanted to ask: Go on?" in question.error_message
    assert "wanted mail(" in mail.error_message
    assert "x" * 200 in mail.error_message
    with pytest.raises(UsageError):
        await book.aevaluate(unseen, dataset_of("a"), name="unseen")
    assert (effects, book.pending()) == ([], [])


async def test_a_task_of_pydantic_evals_is_told_what_it_needs_and_what_it_loses(book):
    module = {}
    exec("import pydantic_evals\ndef task(_): pydantic_evals.increment_eval_metric('calls', 1)", module)
    with pytest.raises(ConfigError, match=r"FunctionAgent\(task\)"):
        await book.aevaluate(module["task"], dataset_of(), name="plain")
    with pytest.warns(AgentbookWarning, match="increment_eval_metric"):
        await book.aevaluate(FunctionAgent(module["task"]), dataset_of(), name="plain")


def longer_than(length):
    async def is_long(ctx):
        judged.append(ctx.attributes["run"])
        if len(judged) == 1:
            raise ConnectionError("the judge is down")
        return len(ctx.output) > length

    return is_long


async def test_only_a_failed_judgement_or_a_changed_evaluator_is_repeated(book):
    async def evaluate(length):
        evaluators = [longer_than(length), EqualsExpected(), HasMatchingSpan({"name_contains": "refund"})]
        dataset = dataset_of("a", evaluators=evaluators)
        with pytest.warns(AgentbookWarning, match="2 of 2 cases"):
            report = await book.aevaluate(ours(), dataset, name="judged", pretend={"refund": "ok"}, times=2, limit=1)
        assert all("HasMatchingSpan" in [failure.name for failure in case.evaluator_failures] for case in report.cases)
        assert len({case.attributes["run"] for case in report.cases}) == 2
        return [{name: result.value for name, result in case.assertions.items()} for case in report.cases]

    passed = {"is_long": True, "EqualsExpected": True}
    assert await evaluate(1) == [{"EqualsExpected": True}, passed]
    assert (await evaluate(1), judged[2:]) == ([passed] * 2, judged[:1])
    assert (await evaluate(5), len(judged)) == ([passed | {"is_long": False}] * 2, 5)


CASES, KILLS = (300, 10) if EXHAUSTIVE else (12, 2)
LIMIT = 8 if EXHAUSTIVE else 2


def test_a_killed_evaluation_reports_each_case_once_and_repeats_only_the_requests_in_flight(settings, tmp_path):
    log = tmp_path / "requests"
    log.touch()

    def evaluate(kill_at=0):
        options = json.dumps({"cases": CASES, "limit": LIMIT, "log": str(log), "kill_at": kill_at})
        command = [sys.executable, Path(__file__).with_name("killed_evaluation.py"), options]
        before = len(log.read_text().splitlines())
        ended = subprocess.run(command, env=environment(settings), capture_output=True, text=True, check=False)
        assert ended.returncode == (-9 if kill_at else 0), ended.stderr
        return log.read_text().splitlines()[before:], ended.stdout

    # One kill in each equal stretch of the work, so that both the agent and the judge are interrupted.
    stretch, chance, lives = 3 * CASES // (KILLS + 1), random.Random(0), []
    for kill in range(1, KILLS + 1):
        lives.append(evaluate(kill_at=kill * stretch + chance.randint(3, 5))[0])
    last, printed = evaluate()
    whole, unchanged, changed = map(json.loads, printed.splitlines())

    assert whole["passed"] == [[f"order {number}", True] for number in range(CASES)]
    assert {life[-1].split()[0] for life in lives} == {"agent", "judge"}
    seen = set()
    for life in [*lives, last[: whole["requests"]]]:
        assert len(seen.intersection(life)) <= LIMIT
        assert len(set(life)) == len(life)
        seen.update(life)
    assert len(seen) == 3 * CASES, "two turns and one judgement for each case, and no refund"
    assert unchanged == whole
    assert last[whole["requests"] :] == ["judge 1"]
    assert [name for name, passed in changed["passed"] if not passed] == ["order 1"]


async def test_the_advice_for_a_held_tool_names_what_holds_it(book):
    with pytest.warns(AgentbookWarning, match=r"live=\['refund'\]") as warned:
        await book.aevaluate(theirs(), dataset_of("Refund it."), name="unlisted")
    assert "approve=" not in str(warned[0].message)
    asking = Agent("asking", model=ours().model, tools=[tool(replay="safe", approve=True)(refund)])
    with pytest.warns(AgentbookWarning, match="declare it with approve=False"):
        await book.aevaluate(asking, dataset_of("Refund it."), name="asking", live=["refund"])
    delegates = ScriptedModel([ToolCall("billing", {"input": "Refund it."}), "ok"])
    desk = Agent("desk", model=delegates, tools=[sub_agent("billing", "Refunds orders.", ours())])
    with pytest.warns(AgentbookWarning, match=r"live=\['refund'\]"):
        await book.aevaluate(desk, dataset_of("Refund it."), name="delegated")
