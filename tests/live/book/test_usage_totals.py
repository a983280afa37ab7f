"""Every reader of a run's usage arrives at the same total (internals/journal.md, Usage)."""

import pytest
from support.model_steps import model_step

from agentbook import Agent, Budget, ModelReply, ScriptedModel, ToolCall, compare, sub_agent, tool, workflow
from agentbook.base.errors import LimitReached, RunHalted
from agentbook.base.notices import AgentbookWarning
from agentbook.book.monitoring.metrics import COST, TOKENS, MetricsReader
from agentbook.durable.journal.fold import fold
from agentbook.models import ToolRequest

PRICED = {"input_tokens": 90, "output_tokens": 10, "cost": 0.25}
IN_OTHER_WORDS = {"prompt_tokens": 15, "completion_tokens": 5, "total_cost": 0.5}
UNPRICED = {"input_tokens": 2, "output_tokens": 1}


def calling(name, usage, **arguments):
    return ModelReply(tool_calls=[ToolRequest(id="c", name=name, input=arguments)], usage=usage)


def summarize():
    return ModelReply(text="Short.", usage=IN_OTHER_WORDS).model_dump()


@tool(replay="safe")
async def shorten(call: ToolCall) -> None:
    """Shorten."""
    await call.step("summarize", model_step(summarize, "small"), replay="safe")


def copy_of(run):
    fork = run.fork()
    with pytest.warns(AgentbookWarning, match="made no new call"):
        fork.wait()
    return fork


def totals_of(book, run):
    """Return the tokens and the cost of a run, by the reader that reports them."""
    costs = run.costs().total
    card = run.timeline.history.totals
    calls = run.calls().to_frame()
    listed = book.runs().to_frame().loc[run.id]
    compared = compare(run, run).to_frame().iloc[0]
    return {
        "costs": ((costs.input or 0) + (costs.output or 0), costs.cost or 0),
        "card": (card.tokens or 0, card.cost or 0),
        "calls": (calls["tokens"].sum(), calls["cost"].sum()),
        "list": tuple(listed[["tokens", "cost"]].astype("Float64").fillna(0)),
        "comparison": tuple(compared[["tokens", "cost"]].astype("Float64").fillna(0)),
    }


@pytest.mark.rule("one-sum-of-usage")
def test_all_readers_agree_on_the_usage_of_a_run_and_of_its_fork(book):
    finishes = iter(["length", "stop"])
    replies = [calling("shorten", PRICED), lambda _: ModelReply(text="Filed.", usage=PRICED, finish=next(finishes))]
    clerk = Agent("clerk", model=ScriptedModel(replies), tools=[shorten])
    model = ScriptedModel([calling("file", PRICED, input="this"), ModelReply(text="Done.", usage=UNPRICED)])
    boss = Agent("boss", model=model, tools=[sub_agent("file", "File it.", clerk)])

    run = book.get(book.map(boss, ["a letter"], name="letters", budget=Budget(max_tokens=400))["run"].iloc[0])
    with pytest.raises(RunHalted, match="cut off"):
        run.wait()
    run.resume()
    with pytest.raises(LimitReached) as over_budget:
        run.wait()
    assert over_budget.value.reached == 420
    run.resume(max_tokens=1000)
    assert run.wait() == "Done."
    fork = copy_of(run)

    totals = totals_of(book, run)
    with pytest.warns(AgentbookWarning, match="`shorten` did not run again"):
        totals["batch"] = tuple(book.map(boss, ["a letter"], name="letters").iloc[0][["tokens", "cost"]])
    metrics = book.core.service.call(MetricsReader(book.core.connection).read)
    totals["metrics"] = sum(metrics[TOKENS].values()), sum(metrics[COST].values())
    assert totals == dict.fromkeys(totals, (423, 1.5))
    assert run.result().usage == {"input_tokens": 362, "output_tokens": 41, "cost": 1.0, **IN_OTHER_WORDS}
    assert set(totals_of(book, fork).values()) == {(0, 0)}


def test_a_copied_reply_to_an_unsafe_request_is_no_model_call_for_a_budget(book):
    @workflow()
    async def ask(run, _):
        await run.step("summarize", model_step(summarize, "small"), replay="unsafe")

    run = book.start(ask)
    run.wait()
    fork = copy_of(run)
    assert [fold(each.journal()).spent.model_calls for each in (run, fork)] == [1, 0]
