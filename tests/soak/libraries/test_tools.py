"""The hand-offs, inner agents, output schemas and tool classes of real libraries, without `ignore_tools`.

Run with `make soak NAME=libraries`.
"""

import asyncio
from contextlib import closing
from datetime import datetime
from types import SimpleNamespace

import agents
import anthropic
import openai
import pytest
import smolagents
from langchain.agents import AgentState, create_agent
from langchain.agents.structured_output import ToolStrategy
from langchain.messages import ToolMessage
from langchain.tools import ToolRuntime, tool
from langchain_anthropic import ChatAnthropic
from langchain_openai import ChatOpenAI
from langgraph.types import Command
from llama_index.core import PromptTemplate, SummaryIndex
from llama_index.core.agent.workflow import AgentWorkflow, FunctionAgent
from llama_index.core.schema import TextNode
from llama_index.core.tools import FunctionTool, QueryEngineTool, RetrieverTool, ToolOutput
from llama_index.core.workflow import Context
from llama_index.llms.openai import OpenAI
from pydantic import BaseModel
from support.library_shop import calls
from support.providers.script import Answer
from support.providers.server import ModelServer

from agentbook import AgentbookWarning, ConfigError, journaled, journaled_tools
from agentbook.adapters.any_library.library_contexts import noted_output

RESERVE = calls(("reserve", {"seat": "12A"}))
WITHOUT_A_MODEL = pytest.mark.filterwarnings("ignore:.*before any model request")


class Seat(BaseModel):
    row: int


_replies = []


@pytest.fixture(scope="module")
def server():
    """One server for all tests, because libraries cache their HTTP clients, each with its proxy."""
    with closing(ModelServer(lambda *_: _replies.pop(0))) as server:
        yield server


@pytest.fixture
def replies(book, server, monkeypatch):
    """The model's replies, in order. Each is given once, so a repeated request fails."""
    _replies.clear()
    for name, value in server.real_hosts.items():
        monkeypatch.setenv(name, value)
    yield _replies
    assert _replies == []


def in_block(work):
    with journaled("r"):
        result = work()
        return asyncio.run(result) if asyncio.iscoroutine(result) else result


def wrapped_twice(*tools):
    """Wrap tools as an edited cell does. If the first wrapper remained, its approval would refuse the call."""
    return journaled_tools(journaled_tools(tools, approve=["reserve"]))


def test_the_agents_sdk_hands_off_to_an_agent_whose_tool_is_an_agent(replies):
    @agents.function_tool
    def reserve(run: agents.RunContextWrapper, seat: str) -> str:
        run.context.append(seat)
        return "reserved"

    seating = agents.Agent("seating", tools=wrapped_twice(reserve))
    clerk = agents.Agent("clerk", tools=[seating.as_tool("ask_seating", "Seats.")], output_type=Seat)
    reception = agents.Agent("reception", handoffs=[agents.handoff(clerk, tool_name_override="escalate")])

    async def work():
        config = agents.RunConfig(tracing_disabled=True)
        result = await agents.Runner.run(reception, "A seat.", context=[], run_config=config)
        return result.final_output.row, result.context_wrapper.context

    replies += [calls(("escalate", {})), calls(("ask_seating", {"input": "12A"})), RESERVE]
    replies += [Answer("Done."), Answer('{"row": 12}')]
    assert in_block(work) == (12, ["12A"])
    assert in_block(work) == (12, ["12A"])


def run_sdk(tools):
    """Return the results that the model of an agent with these tools has received."""
    provider = agents.OpenAIProvider(openai_client=openai.AsyncOpenAI())  # the shared client belongs to a closed loop
    config = agents.RunConfig(tracing_disabled=True, model_provider=provider)
    result = in_block(lambda: agents.Runner.run(agents.Agent("clerk", tools=tools), "A seat.", run_config=config))
    return [item.output for item in result.new_items if item.type == "tool_call_output_item"]


def test_the_journal_sees_a_timeout_before_the_agents_sdk_and_the_tools_handler_sees_other_errors(replies):
    @agents.function_tool(failure_error_function=lambda _, error: f"Sorry: {error}")
    def reserve(seat: str) -> str:
        raise ValueError("taken") if seat == "1A" else TimeoutError

    replies += [calls(("reserve", {"seat": "1A"})), RESERVE, Answer("Done.")]
    taken, timed_out = run_sdk(wrapped_twice(reserve))
    assert taken == "Sorry: taken"
    assert timed_out.startswith("Outcome unknown")


def test_calls_of_the_agents_sdk_are_found_by_their_ids_although_it_converts_their_arguments(book, replies):
    class Reserve:
        async def __call__(self, at: datetime) -> int:
            return at.hour

    replies += [calls(("reserve", {"at": "2026-05-01 09:00"}), ("reserve", {"at": "2026-05-01 10:00"})), Answer("Ok.")]
    assert run_sdk(wrapped_twice(agents.function_tool(Reserve(), name_override="reserve"))) == [9, 10]
    assert [call.step for call in book.get("r").calls() if call.kind == "tool"] == ["reserve-1.1", "reserve-1.2"]


def test_an_unsafe_tool_whose_errors_only_the_agents_sdk_sees_is_refused(replies):
    async def invoke(context, arguments):
        raise TimeoutError

    inner = agents.Agent("seating").as_tool("ask", "Seats.")
    with pytest.raises(ConfigError, match="turns its errors into results"):
        journaled_tools([inner])
    own = agents.FunctionTool("reserve", "Reserve.", {"type": "object", "properties": {}}, invoke)
    replies += [calls(("ask", {"input": "?"})), Answer("12A"), calls(("reserve", {})), Answer("Done.")]
    answer, timed_out = run_sdk([*journaled_tools([inner], safe=["ask"]), *wrapped_twice(own)])
    assert answer == "12A"
    assert timed_out.startswith("Outcome unknown")


@WITHOUT_A_MODEL
def test_a_tool_of_anthropic_keeps_its_definition_and_its_validation(book):
    rows = []

    @anthropic.beta_tool(name="reserve", strict=True, cache_control={"type": "ephemeral"})
    def take(row: int) -> str:
        """Reserve a row."""
        rows.append(row)
        return "reserved"

    [wrapped] = wrapped_twice(take)
    assert wrapped.to_dict() == take.to_dict()
    assert [in_block(lambda: wrapped.call({"row": "12"})) for _ in range(2)] == ["reserved", "reserved"]
    assert rows == [12]


@WITHOUT_A_MODEL
def test_a_tool_of_llama_index_keeps_its_callback_and_its_preset_argument_is_not_recorded(book):
    seats = []

    def reserve(seat: str, account: str) -> str:
        seats.append(seat)
        return "reserved"

    [wrapped] = wrapped_twice(
        FunctionTool.from_defaults(reserve, callback=str.upper, partial_params={"account": "ada"})
    )
    assert [in_block(lambda: wrapped(seat="12A")).content for _ in range(2)] == ["RESERVED", "RESERVED"]
    assert seats == ["12A"]
    assert "ada" not in repr(book.get("r").calls().find("reserve").output)


def test_langchain_has_an_output_schema_beside_a_tool_with_a_context(replies):
    @tool
    def reserve(seat: str, runtime: ToolRuntime[object]) -> str:
        """Reserve a seat."""
        runtime.context.seat = seat
        return "reserved"

    agent = create_agent(ChatAnthropic(model="m"), wrapped_twice(reserve), response_format=ToolStrategy(Seat))

    def work():
        context = SimpleNamespace()
        return agent.invoke({"messages": "A seat."}, context=context)["structured_response"].row, context.seat

    replies += [RESERVE, calls(("Seat", {"row": 12}))]
    assert in_block(work) == in_block(work) == (12, "12A")


def test_a_langchain_command_updates_the_state_in_a_replay_and_answers_the_new_call_after_an_edit(replies):
    class Booking(AgentState):
        seat: str

    @tool
    def reserve(seat: str, runtime: ToolRuntime) -> Command:
        """Reserve a seat."""
        return Command(update={"seat": seat, "messages": [ToolMessage("reserved", tool_call_id=runtime.tool_call_id)]})

    agent = create_agent(ChatAnthropic(model="m"), journaled_tools([reserve]), state_schema=Booking)
    replies += [RESERVE, Answer("Done.")] * 2
    assert [in_block(lambda: agent.invoke({"messages": "A seat."}))["seat"] for _ in range(2)] == ["12A", "12A"]
    with pytest.warns(AgentbookWarning, match="is not repeated"):
        assert in_block(lambda: agent.invoke({"messages": "A seat, please."}))["seat"] == "12A"


def test_structured_output_is_no_unwrapped_tool(replies):
    def work():
        models = (ChatOpenAI(model="gpt-4o"), ChatAnthropic(model="m"))
        seats = [model.with_structured_output(Seat, method="function_calling").invoke("A seat.") for model in models]
        return [*seats, OpenAI("gpt-3.5-turbo").structured_predict(Seat, PromptTemplate("A seat."))]

    replies += [calls(("Seat", {"row": 12}))] * 3
    assert in_block(work) == in_block(work) == [Seat(row=12)] * 3


def test_llama_index_hands_off_to_an_agent_whose_tool_has_a_context_and_a_preset_argument(book, replies):
    async def reserve(ctx: Context, seat: str, password: str) -> str:
        await ctx.store.set("seat", seat)
        async with ctx.store.edit_state() as state:
            state["state"]["rows"].append(12)
        return "reserved"

    async def read(ctx: Context) -> str:
        return await ctx.store.get("seat")

    tools = wrapped_twice(FunctionTool.from_defaults(reserve, partial_params={"password": "hunter2"}), read)

    async def work():
        reception = FunctionAgent(name="reception", description="Greets.", llm=OpenAI("gpt-4o"))
        seating = FunctionAgent(name="seating", description="Seats.", llm=OpenAI("gpt-4o"), tools=tools)
        handler = AgentWorkflow([reception, seating], root_agent="reception", initial_state={"rows": []}).run("A seat.")
        return str(await handler), await handler.ctx.store.get("seat"), await handler.ctx.store.get("state")

    replies += [calls(("handoff", {"to_agent": "seating", "reason": "seat"})), RESERVE, calls(("read", {}))]
    replies += [Answer("Done.")]
    assert in_block(work) == in_block(work) == ("Done.", "12A", {"rows": [12]})
    assert book.get("r").calls().find("reserve").input == {"seat": "12A"}


def test_a_query_engine_and_a_retriever_are_one_call_each(book, replies):
    index = SummaryIndex([TextNode(text="Row 12 is free.")])
    engine = QueryEngineTool.from_defaults(index.as_query_engine(OpenAI("gpt-4o")), name="query")
    retriever = RetrieverTool.from_defaults(index.as_retriever(), name="retrieve")
    tools = journaled_tools([engine, retriever], read_only=["query", "retrieve"])

    async def work():
        answer = await FunctionAgent(llm=OpenAI("gpt-4o"), tools=tools).run("A seat.")
        queried, retrieved = (call.tool_output.raw_output for call in answer.tool_calls)
        return str(queried), queried.source_nodes[0].text, retrieved[0].text

    replies += [calls(("query", {"input": "?"})), Answer("12"), calls(("retrieve", {"input": "?"})), Answer("Done.")]
    assert in_block(work) == in_block(work) == ("12", "Row 12 is free.", "Row 12 is free.")


def test_smolagents_manages_an_agent_whose_tool_is_a_class(replies):
    reserved = []

    class Reserve(smolagents.Tool):
        name = "reserve"
        description = "Reserve a seat."
        inputs = {"seat": {"type": "string", "description": "The seat."}}  # noqa: RUF012
        output_type = "string"

        def setup(self):
            self.seats = reserved

        def forward(self, seat: str) -> str:
            self.seats.append(seat)
            return "reserved"

    model = smolagents.OpenAIModel("gpt-4o")
    seating = smolagents.ToolCallingAgent(wrapped_twice(Reserve()), model, name="seating", description="Seats.")
    manager = smolagents.ToolCallingAgent([], model, managed_agents=[seating])
    done = calls(("final_answer", {"answer": "Done."}))
    replies += [calls(("seating", {"task": "12A"})), RESERVE, done, done]
    assert [in_block(lambda: manager.run("A seat.")) for _ in range(2)] == ["Done.", "Done."]
    assert reserved == ["12A"]


# The model learns of a reviewer's edit, whatever form a library gives to a tool's result

NOTE = "A reviewer changed it."
MESSAGE = ToolMessage("Paid.", tool_call_id="c", artifact=7)
NOTED = ToolMessage(f"{NOTE}\nPaid.", tool_call_id="c", artifact=7)
BLOCK = {"type": "text", "text": "Paid."}
PICTURE = agents.ToolOutputImage(image_url="https://example.com/receipt.png")


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        (MESSAGE, NOTED),
        (Command(update={"messages": [MESSAGE], "paid": 5}), Command(update={"messages": [NOTED], "paid": 5})),
        ([Command(goto="end"), MESSAGE], [Command(goto="end"), NOTED]),
        ([Command(update=[("paid", 5)])], [Command(update=[("paid", 5)])]),
        ([BLOCK], [{"type": "text", "text": NOTE}, BLOCK]),
        (PICTURE, [agents.ToolOutputText(text=NOTE), PICTURE]),
        ([PICTURE], [agents.ToolOutputText(text=NOTE), PICTURE]),
        ([], {"reviewer_note": NOTE, "result": []}),
    ],
)
def test_a_result_that_a_library_interprets_keeps_its_form(output, expected):
    assert noted_output(output, NOTE) == expected


def test_an_output_of_llama_index_keeps_its_raw_value():
    noted = noted_output(ToolOutput(content="Paid.", tool_name="pay", raw_input={}, raw_output=5), NOTE)
    assert (noted.content, noted.raw_output) == (f"{NOTE}\nPaid.", 5)
