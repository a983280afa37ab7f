"""Operations, workspaces and agents of capabilities, as the harness uses them.

`soak/libraries/test_harness.py` tests the harness itself.
"""

import asyncio

import pytest
from pydantic_ai import Agent, CompactionPart, ModelRequest, RunContext
from pydantic_ai.capabilities import (
    AbstractCapability,
    CompactionThreshold,
    Hooks,
    LocalWorkspace,
    Thinking,
    durable_operation,
)
from pydantic_ai.models.test import TestModel
from support.deadlines import DEADLINE

from agentbook import Durable


class Reading(AbstractCapability):
    """Reads its instructions from files before the run starts, as skills are read."""

    def __init__(self, *texts):
        self.texts = texts

    async def for_run(self, ctx):
        return Reading(await ctx.workspace.read_text("a"), await ctx.workspace.read_text("b"))

    async def after_output_process(self, ctx, *, output, **_):
        return " ".join(self.texts)


class Writing(AbstractCapability):
    async def before_run(self, ctx):
        await ctx.workspace.write_text("c", "written")


class Counting(AbstractCapability):
    id = "counter"

    @durable_operation("count")
    async def count(self, ctx: RunContext) -> None:
        pass

    async def before_run(self, ctx):
        await self.count(ctx)


@pytest.fixture
def workspace(tmp_path):
    (tmp_path / "a").write_text("first", encoding="utf-8")
    (tmp_path / "b").write_text("second", encoding="utf-8")
    return LocalWorkspace(tmp_path)


def clerk(*capabilities, **options):
    return Agent(TestModel(), name="clerk", capabilities=capabilities, **options)


def fork_with(book, *capabilities, **options):
    run = book.start(clerk(), "go")
    run.wait()
    return run.fork(code=clerk(*capabilities), **options)


def test_each_read_of_a_workspace_before_the_run_has_its_own_step(book, workspace):
    result = asyncio.run(clerk(workspace, Reading()).run("go", capabilities=[Durable("order")]))
    assert result.output == "first second"


@pytest.mark.filterwarnings("ignore:Fork .* made no new call")
def test_a_fork_reads_a_workspace_and_holds_a_write(book, workspace, tmp_path):
    (held,) = fork_with(book, workspace, Reading(), Writing()).pending(DEADLINE)
    assert "workspace.write_bytes" in held.prompt
    assert not (tmp_path / "c").exists()


@pytest.mark.filterwarnings("ignore:Fork .* made no new call")
def test_a_fork_holds_an_unknown_operation_and_says_how_to_allow_it(book):
    (held,) = fork_with(book, Counting()).pending(DEADLINE)
    assert "live=['capability__counter.count']" in held.prompt
    assert fork_with(book, Counting(), live=["capability__counter.count"]).wait(DEADLINE)


def test_a_request_of_an_agent_that_borrows_the_runs_model_is_one_call(book):
    hooks = Hooks()

    @hooks.on.before_model_request
    async def summarize(ctx, request):
        await Agent(request.model, name="summarizer").run("Summarize.")
        return request

    run = book.start(clerk(hooks), "go")
    run.wait()
    assert [call.kind for call in run.calls()] == ["model", "model"]


def test_the_summary_of_a_history_is_part_of_the_recorded_request(book):
    history = [ModelRequest([CompactionPart("They have talked.")])]
    asyncio.run(clerk().run("go", message_history=history, capabilities=[Durable("order")]))
    assert "They have talked." in str(book.get("order").calls()[-1].request.messages)


def test_an_agent_that_a_hook_calls_inherits_the_workspace_and_is_shown_below_the_tool(book, workspace):
    hooks = Hooks()

    @hooks.on.after_tool_execute
    async def review(ctx, *, result, **_):
        reviewer = Agent(TestModel(), name="reviewer", capabilities=[Reading()])
        return (await reviewer.run("Review.", workspace=ctx.workspace)).output

    def look() -> str:
        return "seen"

    run = book.start(clerk(workspace, hooks, tools=[look]), "go")
    assert run.wait() == '{"look":"first second"}'
    rows = {entry.who: entry for entry in run.chat.entries}
    assert rows["reviewer"].parent == rows["look"].id


def test_an_edit_of_a_capabilitys_option_starts_a_try_if_it_changes_a_request(book):
    def answered(tokens, effort):
        capabilities = [CompactionThreshold(tokens=tokens), Thinking(effort)]
        model = TestModel(profile={"supports_thinking": True})
        run = book.start(Agent(model, name="clerk", capabilities=capabilities), "go", cell="ask")
        run.wait(DEADLINE)
        return run.id

    assert [answered(900, "low"), answered(800, "low"), answered(800, "high")] == ["ask", "ask", "ask--try2"]


def test_a_try_reuses_the_calls_of_an_agent_that_runs_after_a_tool(book):
    paid = []
    hooks = Hooks()

    def pay() -> str:
        paid.append(1)
        return "paid"

    def look() -> str:
        return "seen"

    @hooks.on.after_tool_execute
    async def settle(ctx, *, result, **_):
        return (await Agent(TestModel(), name="cashier", tools=[pay]).run("Pay.")).output

    for instructions in ("Be brief.", "Be kind."):
        book.start(clerk(hooks, tools=[look], instructions=instructions), "go", cell="ask").wait(DEADLINE)
    assert paid == [1]
