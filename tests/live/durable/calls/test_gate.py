"""Every kind of call passes the gate, in every host (internals/calls.md, The gate). Remote workers: gateway/."""

import asyncio
import contextlib

import pydantic_ai
import pytest
from pydantic_ai.models.test import TestModel
from support.deadlines import DEADLINE
from support.journal_steps import Step, outcome

import agentbook
from agentbook import Agent, ModelReply, ScriptedModel, ToolCall, handler, sub_agent, tool, workflow
from agentbook.base.errors import JournalError, OutcomeUnknown, RunHalted, ToolError
from agentbook.durable.calls.gate import AskApproval, Halt, Use, WaitForReplay
from agentbook.durable.calls.journal_services import JournalServices
from agentbook.durable.calls.reconcilers import did_not_happen, happened
from agentbook.durable.journal.records import ApprovalReason


class Target:
    """Code for each host that makes one call named `target`, and returns its value as text."""

    def __init__(self, book):
        self.book, self.executed = book, 0

    async def effect(self):
        self.executed += 1
        return "executed"

    def model(self):
        async def target(request):
            return await self.effect()

        return target

    def calling(self, *tools, **arguments):
        script = [ToolCall(tools[0].name, arguments), lambda request: request.messages[-1].output]
        return self.book.start(Agent("caller", model=ScriptedModel(script), tools=tools))

    def handling(self, call):
        @handler("host")
        async def host(ctx):
            await ctx.complete(await call(ctx))

        return self.book.start(host)

    def in_workflow(self, call):
        @workflow()
        async def host(run, _):
            return await call(run)

        return self.book.start(host)

    def agent_model(self):
        return self.book.start(Agent("asker", model=self.model()), "go")

    def agent_tool(self):
        @tool(replay="unsafe")
        async def target():
            return await self.effect()

        return self.calling(target)

    def agent_sub_agent(self):
        return self.calling(sub_agent("target", "-", Agent("child", model=lambda _: self.effect())), input="go")

    def tool_step(self):
        @tool(replay="safe")
        async def outer(*, call: ToolCall):
            return await call.step("target", self.effect)

        return self.calling(outer)

    def handler_model(self):
        async def call(ctx):
            return await (await ctx.journal()).model(self.effect, name="target")

        return self.handling(call)

    def handler_tool(self):
        async def call(ctx):
            return (await (await ctx.journal()).tool(ToolCall("target"), "unsafe", lambda _: self.effect())).value()

        return self.handling(call)

    def workflow_unsafe_step(self):
        return self.in_workflow(lambda run: run.step("target", self.effect))

    def workflow_safe_step(self):
        return self.in_workflow(lambda run: run.step("target", self.effect, replay="safe"))

    def workflow_agent(self):
        child = Agent("child", model=lambda _: self.effect())
        return self.in_workflow(lambda run: run.agent("target", child, "go"))

    def pydantic_ai_tool(self):
        async def target() -> str:
            return await self.effect()

        return self.book.start(pydantic_ai.Agent(TestModel(), name="theirs", tools=[target]), "go")


HOSTS = {
    "agent_model": "model",
    "agent_tool": "tool",
    "agent_sub_agent": "agent",
    "tool_step": "step",
    "handler_model": "model",
    "handler_tool": "tool",
    "workflow_unsafe_step": "step",
    "workflow_safe_step": "step",
    "workflow_agent": "agent",
    "pydantic_ai_tool": "tool",
}


@pytest.mark.parametrize(("host", "kind"), HOSTS.items())
def test_a_call_that_an_interceptor_answers_is_not_executed(book, intercept, host, kind):
    asked = intercept("target", Use(ModelReply(text="supplied").model_dump() if host == "agent_model" else "supplied"))
    target = Target(book)
    assert "supplied" in getattr(target, host)().wait()
    assert (target.executed, {call.kind for call in asked}) == (0, {kind})


@pytest.mark.parametrize("host", HOSTS)
def test_a_halt_of_the_gate_halts_the_run_before_the_call(book, intercept, host):
    intercept("target", Halt(JournalError("not this one")))
    target = Target(book)
    with pytest.raises(RunHalted, match="not this one"):
        getattr(target, host)().wait()
    assert target.executed == 0


@pytest.mark.parametrize("host", ["agent_model", "agent_tool", "workflow_unsafe_step"])
def test_a_call_that_waits_for_the_replay_asks_the_gate_again(book, intercept, host):
    asked, target = intercept("target", WaitForReplay(), WaitForReplay(), None), Target(book)
    assert getattr(target, host)().wait() == "executed"
    assert target.executed == 1
    assert len(asked) >= 3


@pytest.mark.rule("every-call-passes-the-gate")
def test_a_halt_holds_although_the_code_catches_it(book, intercept):
    intercept("target", Halt(JournalError("not this one")))
    target = Target(book)

    async def call(ctx):
        journal = await ctx.journal()
        with contextlib.suppress(JournalError):
            await journal.tool(ToolCall("target"), "unsafe", lambda _: target.effect())
        await journal.tool(ToolCall("fallback"), "unsafe", lambda _: target.effect())

    with pytest.raises(RunHalted, match="not this one"):
        target.handling(call).wait()
    assert target.executed == 0


def test_a_tool_call_waits_for_the_approval_that_an_interceptor_asks_for(book, intercept):
    intercept("target", AskApproval((ApprovalReason(kind="stepping"),)))
    target = Target(book)
    run = target.agent_tool()
    assert len(run.pending(DEADLINE)) == 1
    (question,) = [record for record in run.journal() if record.kind == "question"]
    assert (target.executed, question.reasons[0].kind) == (0, "stepping")
    run.approve(question.id)
    assert run.wait() == "executed"


@pytest.mark.rule("every-call-passes-the-gate")
def test_a_model_request_that_would_need_an_approval_is_not_sent(book, intercept):
    intercept("target", AskApproval((ApprovalReason(kind="stepping"),)))
    target = Target(book)
    with pytest.raises(RunHalted, match="cannot wait for an approval"):
        target.agent_model().wait()
    assert target.executed == 0


@pytest.mark.anyio
async def test_the_steps_of_a_cell_and_the_requests_of_pydantic_ai_pass_the_gate(book, intercept):
    target = Target(book)
    async with book.run("cell") as run:
        intercept("target", Use("supplied"))
        assert await run.step("target", target.effect) == "supplied"
        intercept("safe target", Use(error=KeyError("supplied")))
        with pytest.raises(KeyError):
            await run.step("safe target", target.effect, replay="safe")
    intercept("test:test", Halt(ToolError("Refused", "no request")))
    with pytest.raises(ToolError, match="no request"):
        await pydantic_ai.Agent("test").run("go", capabilities=[agentbook.Durable("agent")])
    assert target.executed == 0


async def _dies(_):
    raise asyncio.CancelledError


@pytest.mark.anyio
@pytest.mark.parametrize("replay", ["safe", "unsafe"])
async def test_a_call_that_starts_again_passes_the_gate_again(connection, replay):
    """A safe call after a crash, and an unsafe one that its reconciler does not find."""

    async def not_found(value, key):
        return did_not_happen

    step = Step(connection)
    await outcome((await step.open()).tool(ToolCall("pay"), replay, _dies))
    journal = await step.open(dispatch=2, services=JournalServices(interceptors=lambda: (lambda _: Use("supplied"),)))
    assert (
        await journal.tool(ToolCall("pay"), replay, lambda _: "executed", reconcile=not_found)
    ).value() == "supplied"
    await step.audit()


@pytest.mark.rule("every-call-passes-the-gate")
@pytest.mark.anyio
async def test_no_reconciler_is_asked_about_a_tool_call_that_an_interceptor_answered(connection):
    async def found(value, key):
        return happened("reconciled")

    services = JournalServices(interceptors=lambda: (lambda _: Use(error=OutcomeUnknown("as recorded")),))
    journal = await Step(connection).open(services=services)
    assert (await journal.tool(ToolCall("pay"), "unsafe", _dies, reconcile=found)).interrupted is not None


@pytest.mark.rule("every-call-passes-the-gate")
def test_no_reconciler_is_asked_about_a_step_that_an_interceptor_answered(book, intercept):
    intercept("target", Use(error=OutcomeUnknown("as recorded")))
    target = Target(book)
    run = target.in_workflow(lambda run: run.step("target", target.effect, reconcile=lambda *_: happened("found")))
    with pytest.raises(RunHalted, match="as recorded"):
        run.wait()
