"""An agent that a tool runs is journaled with one line, which a notice names before that agent's first request."""

import pytest
from pydantic_ai import Agent, ModelHTTPError, ModelResponse, RunContext, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from support.processes import wait_until

from agentbook import AgentbookWarning, Durable, PydanticAgent

pytestmark = pytest.mark.anyio

ADVISED = {"durable": False, "metadata": {"agentbook": {"read_only": True}}}
LINE = '@agent.tool(durable=False, metadata={"agentbook": {"read_only": True}})'


def lead(options, on_request=lambda messages: None, *, instructions="Tea:", price=10, model="small", **run_options):
    """Return an agent whose tool `ask` runs another one. It finds that agent in a dict, so only a replay sees edits."""

    def reply(messages, info):
        if info.instructions:
            on_request(messages)
        if len(messages) == 1:
            return ModelResponse([ToolCallPart(info.function_tools[0].name, {}, "call")])
        return ModelResponse([TextPart(f"{info.instructions or ''}{messages[-1].parts[0].content}")])

    staff = {"clerk": Agent(FunctionModel(reply, model_name=model), name="clerk", instructions=instructions)}
    outer = Agent(FunctionModel(reply), name="lead")

    @staff["clerk"].tool_plain(metadata={"agentbook": {"read_only": model != "buyer"}})
    def look():
        return price

    @outer.tool(**options)
    async def ask(ctx: RunContext):
        return (await staff["clerk"].run("How much?", usage=ctx.usage, **run_options)).output

    return outer


async def run(agent, **options):
    return await agent.run("go", capabilities=[Durable("order", **options)])


async def test_a_notice_names_the_line_before_the_inner_agents_first_request(book, caplog):
    logged = []
    await run(lead({}, lambda _: logged.append(caplog.text)))
    assert "Tool ask runs another agent" in logged[0]
    assert LINE in logged[0]


def test_adding_the_line_repeats_no_effect_of_the_inner_agent_unasked(book):
    book.start(PydanticAgent(lead({}, model="buyer"), stream=False), "go", cell="order").wait()
    advised = book.start(PydanticAgent(lead(ADVISED, model="buyer"), stream=False), "go", cell="order")
    wait_until(lambda: advised.pending() or advised.status == "completed")
    assert ["has already called ask(" in approval.prompt for approval in advised.pending()] == [True]


def test_the_notice_is_repeated_when_a_try_reuses_the_call(book, caplog):
    book.start(PydanticAgent(lead({}), stream=False), "go", cell="order").wait()
    caplog.clear()
    edited = PydanticAgent(lead({}, instructions="Milk:"), stream=False, instructions="Be brief.")
    book.start(edited, "go", cell="order").wait()
    assert LINE in caplog.text


@pytest.mark.parametrize(
    ("tool", "inner", "outer"),
    [
        (ADVISED, {}, {}),
        ({"metadata": {"agentbook": {"replay": "unsafe"}}}, {}, {}),
        ({}, {}, {"replay": "safe"}),
        ({}, {"capabilities": [Durable("price")]}, {}),
    ],
    ids=["advised", "declared", "safe", "own run"],
)
async def test_there_is_no_notice_once_the_user_has_chosen(book, caplog, tool, inner, outer):
    assert (await run(lead(tool, **inner), **outer)).output == "Tea:10"
    assert "another agent" not in caplog.text


async def test_with_that_line_the_inner_agent_resumes_and_an_edit_of_a_completed_run_is_reported(book):
    requests = []

    def fail_second(messages):
        requests.append(len(messages))
        if len(requests) == 2:
            raise ModelHTTPError(503, "small")

    with pytest.raises(ModelHTTPError):
        await run(lead(ADVISED, fail_second))
    result = await run(lead(ADVISED, fail_second))
    assert (result.output, result.usage.requests, requests) == ("Tea:10", 4, [1, 3, 3])
    with pytest.warns(AgentbookWarning, match="other code .*instructions"):
        await run(lead(ADVISED, fail_second, instructions="Milk:"))
