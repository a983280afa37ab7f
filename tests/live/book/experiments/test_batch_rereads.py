"""The finished rows of an evaluation and of `map` read again."""

import asyncio
import itertools
import threading
import time
from collections import UserDict
from dataclasses import dataclass

import pytest
from pydantic_evals import Case, Dataset
from pydantic_evals.evaluators import EqualsExpected, Evaluator
from support import planned_agents
from support.planned_agents import log, logged, planned_agent, planned_pydantic_agent
from support.processes import wait_until

from agentbook import Agent, AgentbookWarning, AnswerInDoubt, ConfigError, FunctionAgent, tool, workflow

both_agents = pytest.mark.parametrize("make", [planned_agent, planned_pydantic_agent])


stock = UserDict()  # it stands for a database: a change of a plain dict would be an edit


@pytest.fixture(autouse=True)
def _full_stock():
    planned_agents.reset()
    stock.update(a="full", b="full", c="full")


def count(text: str) -> str:
    """Return the stock of an article."""
    log.append(f"read {text}")
    return stock[text]


def cases(inputs="ab", evaluator=None):
    listed = [Case(name=name, inputs=name, expected_output="full") for name in inputs]
    return Dataset(name="stock", cases=listed, evaluators=[evaluator or EqualsExpected()])


def outputs(report):
    return [case.output for case in report.cases]


def passed(report):
    return [result.value for case in report.cases for result in case.assertions.values()]


@both_agents
def test_the_scores_follow_a_changed_read_which_the_try_takes_from_the_check(book, make):
    def evaluate():
        log.clear()
        return passed(book.evaluate(make("read $", read=count), cases(), name="stock")), sorted(log)

    evaluate()
    assert evaluate() == ([True, True], ["read a", "read b"])
    stock["b"] = "empty"
    assert evaluate() == ([True, False], ["read a", "read b", "read b", "request"])  # one row is checked twice
    assert evaluate() == ([True, False], ["read a", "read b"])


def test_a_pretended_call_is_no_effect_that_could_have_changed_a_read(book):
    def evaluate(name, **options):
        return outputs(book.evaluate(planned_agent("read $", "mail $", read=count), cases("a"), name=name, **options))

    evaluate("pretended", pretend={"mail": "as if"})
    evaluate("live", live=["mail"])
    stock["a"] = "empty"
    assert evaluate("pretended", pretend={"mail": "as if"}) == ["empty; as if"]
    with pytest.raises(AnswerInDoubt, match="`read` now returns something else"):
        evaluate("live", live=["mail"])
    assert (evaluate("live", live=["mail"], reread=True), logged("mail")) == (["empty; sent a"], ["mail a"])


def test_an_evaluation_names_its_cached_reads_and_repeats_them_on_request(book, caplog):
    agent = planned_agent("search $", more=[tool(read_only=True, cache=True, name="search")(count)])
    book.evaluate(agent, cases(), name="stock")
    stock["b"] = "empty"
    assert passed(book.evaluate(agent, cases(), name="stock")) == [True, True]
    assert caplog.text.count("Not run again: search.") == 1
    assert passed(book.evaluate(agent, cases(), name="stock", reread=True)) == [True, False]


@pytest.mark.filterwarnings("ignore:The averages omit")
def test_a_halted_case_does_not_keep_the_others_from_reading_again(book):
    async def model(request):
        if request.messages[0].content == "c":
            raise KeyError("bug")
        return await planned_agents.planned_model(request)

    agent = Agent("clerk", model=model, tools=planned_agent(read=count).tools, instructions="|read $")
    assert "halted" in book.evaluate(agent, cases("ac"), name="stock").failures[0].error_message
    stock["a"] = "empty"
    assert outputs(book.evaluate(agent, cases("ac"), name="stock")) == ["empty"]


@pytest.mark.anyio
async def test_an_evaluation_that_resumes_reads_again_only_for_its_finished_cases(book):
    agent = planned_agent("read $", "mail $", read=count)
    planned_agents.gates["b"] = gate = threading.Event()
    first = asyncio.create_task(book.aevaluate(agent, cases(), name="stock", live=["mail"], limit=1))
    await asyncio.to_thread(wait_until, lambda: logged("mail b"))
    first.cancel()
    log.clear()
    # The new case starts after the check.
    batch = asyncio.create_task(book.aevaluate(agent, cases("abc"), name="stock", live=["mail"]))
    await asyncio.to_thread(wait_until, lambda: logged("mail c"))
    gate.set()
    report = await batch
    assert (len(report.cases), logged("read")) == (3, ["read a", "read c"])


@both_agents
@pytest.mark.rule("a-batch-reads-again")
def test_map_updates_only_the_rows_whose_reads_have_changed(book, make):
    def table(style=""):
        log.clear()
        rows = book.map(make("read $", style=style, read=count), list("abc"), name="stock")
        return rows["output"].tolist(), len(logged("request"))

    table()
    stock["b"] = "empty"
    assert (table(), table()) == ((["full", "empty", "full"], 1), (["full", "empty", "full"], 0))
    stock["c"] = "low"
    assert table("kind")[0] == ["full", "empty", "low"]


def test_rows_in_doubt_ask_once_and_nothing_starts_before_the_decision(book):
    def table(inputs="abc", **options):
        log.clear()
        return book.map(planned_agent("read $", "mail $", read=count), list(inputs), name="stock", **options)

    first = table()
    stock.update(a="empty", b="low", d="full")
    with pytest.raises(AnswerInDoubt, match=r"In 2 of 4 rows.*\(at 0, 1\)") as asked:
        table("abcd")
    assert (sorted(asked.value.runs), logged("request")) == (sorted(first["run"][:2]), [])
    table(keep_old=True)
    assert (table("abcd")["output"][0], logged("mail")) == ("full; sent a", ["mail d"])


@pytest.mark.rule("a-timestamp-pays-for-no-row")
def test_a_read_that_differs_from_itself_pays_for_no_row(book):
    clock = itertools.count()

    def stamped(text: str) -> str:
        """Return the stock of an article."""
        return f"{count(text)} at {next(clock)}"

    def table(**declared):
        log.clear()
        more = [tool(read_only=True, name="search", **declared)(stamped)]
        return book.map(planned_agent("search $", more=more), list("abc"), name="stock")["output"].tolist()

    first = table()
    with pytest.raises(AnswerInDoubt, match=r"In 3 of 3 rows.*cache=True"):
        table()
    assert logged("request") == []
    assert (table(cache=True), log) == (first, [])


def test_a_slower_clock_pays_for_many_rows_only_once(book):
    names = [str(number) for number in range(20)]

    def table(minute):
        log.clear()
        stock.update(dict.fromkeys(names, f"full at 12:0{minute}"))
        return set(book.map(planned_agent("read $", read=count), names, name="stock")["output"])

    assert (table(0), table(1)) == ({"full at 12:00"}, {"full at 12:01"})
    with pytest.raises(AnswerInDoubt, match="twice in a row"):
        table(2)
    assert logged("request") == []


@pytest.mark.rule("a-timestamp-pays-for-no-row")
def test_a_timestamp_in_the_prompt_pays_for_no_row_and_hides_no_changed_read(book):
    clock = itertools.count()
    agent = planned_pydantic_agent("read $", read=count)
    agent.system_prompt(lambda: f"It is {next(clock)}.")

    def table():
        log.clear()
        return book.map(agent, list("abc"), name="stock")["output"].tolist()

    table()
    with pytest.warns(AgentbookWarning, match="differ in each execution"):
        assert (table(), logged("request")) == (["full"] * 3, [])
    stock["b"] = "empty"
    with pytest.warns(AgentbookWarning, match="differ in each execution"):
        assert (table(), len(logged("request"))) == (["full", "empty", "full"], 2)


def test_per_minute_paces_the_reads_of_finished_rows(book):
    times = []

    def timed(text: str) -> str:
        """Return the stock of an article."""
        times.append(time.monotonic())
        return count(text)

    agent = planned_agent("read $", read=timed)
    book.map(agent, list("abc"), name="stock")
    started = time.monotonic()
    book.map(agent, list("abc"), name="stock", per_minute=120)
    assert (len(times), times[-1] - started >= 1) == (6, True)


@pytest.mark.filterwarnings("ignore:No model request")
def test_map_finds_an_edit_inside_an_object_but_does_not_follow_a_timestamp(book):
    settings = {"tone": iter(["kind"] * 3)}
    agent = FunctionAgent(lambda text: f"{next(settings['tone'])} {text}", name="clerk")

    def table():
        return book.map(agent, list("abc"), name="tones")["output"].tolist()

    table()
    settings["tone"] = itertools.repeat("brief")
    assert table() == ["brief a", "brief b", "brief c"]
    settings["tone"] = itertools.count()
    with pytest.warns(AgentbookWarning, match="differ in each execution"):
        assert table() == ["brief a", "brief b", "brief c"]


def test_reread_is_refused_for_a_workflow_and_with_keep_old(book):
    @workflow()
    async def counts(run, text):
        return await run.step("count", count, text, replay="safe")

    for what, options in [(counts, {}), (planned_agent("read $", read=count), {"keep_old": True})]:
        with pytest.raises(ConfigError, match="reread=True"):
            book.map(what, ["a"], name="stock", reread=True, **options)
        with pytest.raises(ConfigError, match="reread=True"):
            book.evaluate(what, cases(), name="stock", reread=True, **options)
    assert (log, len(book.runs())) == ([], 0)


EVALUATOR = """
def helper(text): return text + ""
CONSTANT = ""

@dataclass
class Fits(Evaluator):
    default: str = ""
    given: tuple = ()
    attribute = ""

    @staticmethod
    def static(): return ""

    @property
    def computed(self): return ""

    def evaluate(self, ctx):
        log.append("judge")
        own = ""
        parts = [helper(own), CONSTANT, self.default, *self.given, self.attribute, self.static(), self.computed]
        return not any(parts + data)

evaluator = Fits(given=[""])
"""


def test_each_edit_of_an_evaluator_gives_new_scores_and_a_reuse_gets_a_notice(book, caplog):
    def judge(source, data=()):
        module = {"__name__": __name__, "dataclass": dataclass, "Evaluator": Evaluator, "log": log, "data": list(data)}
        exec(source, module)
        return passed(book.evaluate(planned_agent(), cases("a", module["evaluator"]), name="stock"))

    assert (judge(EVALUATOR), caplog.text) == ([True], "")
    assert (judge(EVALUATOR), logged("judge")) == ([True], ["judge"])
    assert "Recorded judgements of Fits were reused" in caplog.text
    assert judge(EVALUATOR, ["x"]) == [False]
    lines = [line for line in EVALUATOR.splitlines() if '""' in line]
    assert [line for line in lines if judge(EVALUATOR.replace(line, line.replace('""', '"x"'))) != [False]] == []
