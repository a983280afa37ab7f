"""After an edit, each row of an agent's batch gets its next try."""

import pytest
from pydantic_evals import Case, Dataset
from pydantic_evals.evaluators import EqualsExpected
from support import planned_agents
from support.planned_agents import edited_read, log, logged, planned_agent, planned_pydantic_agent
from support.processes import wait_until

from agentbook import Agent, Failure, ModelReply, OperationRejected, ScriptedModel, UsageError, compare, workflow
from agentbook.book.starting import Starter

both_agents = pytest.mark.parametrize("make", [planned_agent, planned_pydantic_agent])


@pytest.fixture(autouse=True)
def _nothing_logged():
    planned_agents.reset()


def tries_of(table):
    return [run.partition("--")[2] for run in table["run"]]


@pytest.mark.rule("a-try-repeats-no-effect")
@both_agents
def test_rows_pay_only_for_changed_calls_and_ask_before_another_effect(book, make):
    def table(*plan, **options):
        return book.map(make(*plan, **options), ["a", "b"], name="rows")

    table("mail $", "read")
    log.clear()
    fixed = table("mail $", "read", read=edited_read)
    assert fixed["output"].tolist() == ["sent a; saw the fix", "sent b; saw the fix"]
    assert sorted(log) == ["read", "read", "request", "request"]
    log.clear()
    assert table("mail $", "read", read=edited_read).equals(fixed)
    undone = table("mail $", "read")
    assert undone["output"].tolist() == ["sent a; saw nothing", "sent b; saw nothing"]
    assert (tries_of(undone), logged("mail")) == (["try3"] * 2, [])
    assert {info.id for info in book.runs(batch="rows")} == set(undone["run"])

    held = table("mail dear $")
    assert (held["status"].tolist(), logged("mail")) == (["waiting"] * 2, [])
    approved = book.get(held["run"][0])
    approved.approve(next(item.subject for item in book.pending() if item.run == approved.id))
    approved.wait()
    assert table("mail dear $")["status"].tolist() == ["completed", "waiting"]
    assert logged("mail") == ["mail dear a"]


def test_a_call_that_is_run_again_from_a_rows_card_gives_that_row_its_newest_run(book):
    book.map(planned_agent("mail $"), ["a"], name="rows")
    agent = planned_agent("mail $", style="kind")
    (run,) = book.map(agent, ["a"], name="rows")["run"]
    again = Starter(book.core).start_again(run, agent, "1.1")
    assert book.map(agent, ["a"], name="rows")["run"].tolist() == [again]
    assert ([info.id for info in book.runs(batch="rows")], logged("mail")) == ([again], ["mail a"] * 2)


def test_an_effect_of_any_try_keeps_an_omitted_row_from_being_replaced(book):
    book.map(planned_agent("mail $"), ["Adda"], name="rows")
    book.map(planned_agent(), ["Adda"], name="rows")
    with pytest.raises(OperationRejected, match="made unsafe calls"):
        book.map(planned_agent("mail $"), ["Ada"], name="rows")


def test_a_renamed_agent_is_an_edit_and_a_purged_row_stays_purged(book):
    def table(name):
        return book.map(Agent(name, model=planned_agents.planned_model, instructions="|"), ["a", "b"], name="rows")

    book.purge(table("clerk")["run"][0])
    renamed = table("scribe")
    assert (renamed["status"].tolist(), tries_of(renamed)) == (["purged", "completed"], ["", "try2"])


def _model_that(fault):
    async def model(request):
        if len(request.messages) > 1 and fault:
            raise fault.pop()
        return await planned_agents.planned_model(request)

    return model


def _faulty(fault, *plan, style=""):
    tools = planned_agent().tools
    return Agent("clerk", model=_model_that(fault), tools=tools, instructions=f"{style}|{','.join(plan)}")


def test_a_halted_row_resumes_with_its_fix_and_gets_its_try_in_the_same_call(book):
    assert book.map(_faulty([KeyError("bug")], "mail old"), ["a"], name="rows")["status"][0] == "halted"
    for _ in range(2):
        table = book.map(planned_agent("read", "mail old"), ["a"], name="rows", keep_old=True)
        assert (tries_of(table), "instructions" in table["changed"][0]) == ([""], True)

    assert book.map(_faulty([KeyError("bug")], "mail $"), ["b"], name="more")["status"][0] == "halted"
    table = book.map(planned_agent("mail $", style="kind"), ["b"], name="more")
    assert (tries_of(table), table["output"][0], logged("mail b")) == (["try2"], "sent b", ["mail b"])


outage = []


def test_a_failed_try_starts_again_and_still_knows_the_earlier_effects(book):
    async def model(request):
        if outage:
            raise Failure(outage.pop())
        return await planned_agents.planned_model(request)

    book.map(planned_agent("mail $"), ["a"], name="rows")
    edited = Agent("clerk", model=model, tools=planned_agent().tools, instructions="kind|mail $")
    outage.append("rate limit")
    tables = [book.map(edited, ["a"], name="rows") for _ in range(3)]
    assert [table["status"][0] for table in tables] == ["failed", "completed", "completed"]
    assert (tries_of(tables[2]), logged("mail")) == (["again1--try2"], ["mail a"])
    assert tries_of(book.map(planned_agent("mail $"), ["a"], name="rows")) == ["again1--try3"]
    assert logged("mail") == ["mail a"]


@pytest.mark.filterwarnings("ignore::agentbook.AgentbookWarning")
def test_the_replay_of_a_calling_run_sees_the_tries_that_it_has_seen(book):
    agents = [planned_agent()]

    @workflow()
    async def report(run, _):
        table = await book.amap(agents[-1], ["a"], name="rows")
        if len(agents) == 1:
            raise KeyError("bug")
        return tries_of(table)

    book.map(planned_agent(style="first"), ["a"], name="rows")
    run = book.start(report)
    wait_until(lambda: run.status == "halted")
    agents.append(planned_agent("read"))
    assert tries_of(book.map(planned_agent(style="third"), ["a"], name="rows")) == ["try3"]
    log.clear()
    run.resume()
    assert (run.wait(), log) == (["try2"], [])


def is_sent(ctx):
    log.append("judge output")
    return "sent" in ctx.output


def is_first_try(ctx):
    log.append("judge run")
    return "--try" not in ctx.attributes["run"]


@both_agents
@pytest.mark.filterwarnings("ignore:The averages omit")
def test_a_case_gets_a_try_when_live_or_pretend_changes_and_repeats_no_live_effect(book, make):
    dataset = Dataset(name="cases", cases=[Case(inputs="a")])

    def outcome(plan="mail $", style="", **options):
        report = book.evaluate(make(plan, style=style), dataset, name="cases", **options)
        return report.cases[0].output if report.cases else report.failures[0].error_message

    assert "wanted mail(" in outcome()
    assert "wanted mail(" in outcome(style="kind")
    assert outcome(pretend={"mail": "as if"}) == "as if"
    assert outcome(pretend={"mail": "or so"}) == "or so"
    assert "wanted mail(" in outcome()
    assert logged("mail") == []
    assert outcome(live=["mail"]) == outcome(style="kind", live=["mail"]) == "sent a"
    assert "wanted mail(" in outcome("mail dear $", live=["mail"])
    requests = len(logged("request"))
    assert outcome(pretend={"mail": "as if"}) == "as if"
    assert outcome(live=["mail"]) == "sent a"
    assert (logged("mail"), len(logged("request")), book.pending()) == (["mail a"], requests, [])


def test_an_unchanged_output_is_judged_again_only_by_an_evaluator_that_looks_at_the_run(book):
    dataset = Dataset(name="cases", cases=[Case(inputs="a")])
    dataset.add_evaluator(is_sent)
    dataset.add_evaluator(is_first_try)

    def scores(style, mail="sent"):
        log.clear()
        report = book.evaluate(planned_agent("mail $", style=style), dataset, name="cases", pretend={"mail": mail})
        return [result.value for result in report.cases[0].assertions.values()], sorted(logged("judge"))

    assert scores("") == ([True, True], ["judge output", "judge run"])
    assert scores("kind") == ([True, False], ["judge run"])
    assert scores("kind") == ([True, False], [])
    assert scores("kind", "lost") == ([False, False], ["judge output", "judge run"])


def test_reused_requests_are_counted_once_in_the_costs_and_still_in_a_cases_metrics(book):
    def priced(style):
        reply = ModelReply(text="ok", usage={"input_tokens": 10, "cost": 0.25})
        return Agent("clerk", model=ScriptedModel([reply]), instructions=style)

    dataset = Dataset(name="cases", cases=[Case(inputs="a")])
    reports = [book.evaluate(priced(style), dataset, name="cases") for style in ("brief", "kind", "brief")]
    assert [report.cases[0].metrics for report in reports] == [{"tokens": 10, "cost": 0.25}] * 3
    assert book.calls(batch="cases")["cost"].sum() == 0.5


def _answering(**answers):
    return Agent("clerk", model=ScriptedModel([lambda request: answers[request.messages[0].content]]))


def test_two_tables_are_compared_by_input(book):
    old = book.map(_answering(a="1", b="2", c="3"), ["a", "b", "c"], name="old")
    new = book.map(_answering(a="1", b="20", d="4"), {"x": "d", "y": "b", "z": "a"}, name="new")
    comparison = compare(old, new)
    assert comparison.summary == "1 changed · 1 new · 1 unchanged · 1 only in the first"
    changed = comparison.to_frame()
    assert changed[["output_before", "output"]].to_dict("index") == {"y": {"output_before": "2", "output": "20"}}
    assert "[-2-] {+20+}" in str(comparison)
    assert list(compare(old, old).to_frame()) == list(changed)
    for arguments, problem in [
        ((old, book.get(old["run"][0])), "got: table, Run"),
        ((old, new, new), "two tables"),
        ((old, new[["output"]]), "without the columns input"),
        ((old, new[:1]), "no input in common"),
    ]:
        with pytest.raises(UsageError, match=problem):
            compare(*arguments)


@pytest.mark.filterwarnings("ignore:The averages omit")
def test_two_reports_are_compared_by_their_scores(book):
    cases = [Case(name=name, inputs=name, expected_output="yes") for name in "abcd"]
    dataset = Dataset(name="cases", cases=cases, evaluators=[EqualsExpected()])
    old = book.evaluate(_answering(a="no", b="yes", c="yes"), dataset, name="old")
    new = book.evaluate(_answering(a="yes", b="no", c="yes", d="yes"), dataset, name="new")
    text = str(compare(old, new))
    assert text.startswith("new · compared with old · 4 cases · 3 passed (was 2) · 1 failed")
    assert text.index("now fails") < text.index("now passes")
    changed = compare(old, new).to_frame()
    assert changed["EqualsExpected"].to_dict() == {"a": True, "b": False, "d": True}
    assert changed["status_before"]["d"] == "halted"
