"""`journaled` with the checkpoints, interrupts and sessions of LangGraph and the Agents SDK.

Run with `make soak NAME=libraries`.
"""

import asyncio
import json
import uuid
from contextlib import closing
from datetime import date
from typing import Annotated

import agents
import httpx
import httpx2
import openai
import pytest
from langchain.agents import create_agent
from langchain.agents.structured_output import ToolStrategy
from langchain.tools import BaseTool, ToolRuntime
from langchain_core.messages import ToolMessage
from langchain_core.tools import InjectedToolCallId, tool
from langchain_openai import ChatOpenAI
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, interrupt
from pydantic import BaseModel
from support.deadlines import DEADLINE, NEVER
from support.library_loops import LOOPS, Setup, graph_of
from support.library_shop import FINAL, MAIL, ONCE, REFUND, Crash, Shop, calls
from support.providers.script import Answer
from support.providers.server import ModelServer
from support.steered_loops import outline

from agentbook import (
    AgentbookWarning,
    ConfigError,
    FunctionAgent,
    RunHalted,
    RunStopped,
    journaled,
    journaled_tools,
    workflow,
)
from agentbook.adapters.any_library import matching


@pytest.fixture
def shop(provider, book, monkeypatch):
    monkeypatch.setattr(matching, "CATCH_UP_SECONDS", 0.0)  # these loops replay in one task
    return Shop(provider)


@pytest.fixture
def patient(shop, monkeypatch):
    monkeypatch.setattr(matching, "CATCH_UP_SECONDS", NEVER)


def test_an_edited_graph_resumes_from_its_checkpoint_without_repeating_a_call(shop):
    with shop.crashing("mail"):
        LOOPS["langgraph"]("Refund me.", shop.setup("langgraph"))
    shop.provider.say(calls(MAIL), calls(("lookup", {"customer": "ada"})), Answer(FINAL))
    graph = graph_of(shop.setup("langgraph"), InMemorySaver())
    with pytest.warns(AgentbookWarning, match="not repeated"), shop.crashing("lookup"):
        graph.invoke({"messages": "Write to me."}, {"thread_id": "t"})
    with journaled("r"):
        assert graph.invoke(None, {"thread_id": "t"})["messages"][-1].text == FINAL
    assert shop.effects.count("mail") == 1


@pytest.mark.parametrize("interrupting", [["refund"], ["mail", "refund"]])
def test_interrupts_in_tools_do_not_repeat_their_siblings(shop, interrupting):
    act = shop._act
    shop._act = lambda name: (name not in interrupting or interrupt("Sure?")) and act(name)
    graph = graph_of(shop.setup("langgraph"), InMemorySaver())
    state, config = {"messages": "Refund me."}, {"configurable": {"thread_id": "t"}, "max_concurrency": 1}
    for given in (state, *[Command(resume=True)] * len(interrupting)):
        with journaled("r"):
            state = graph.invoke(given, config)
    assert (state["messages"][-1].text, shop.effects, shop.provider.replies()) == (FINAL, ONCE, [0, 1, 2])


def test_resuming_from_any_earlier_checkpoint_repeats_nothing(shop):
    graph, config = graph_of(shop.setup("langgraph"), InMemorySaver()), {"configurable": {"thread_id": "t"}}
    with journaled("r"):
        graph.invoke({"messages": "Refund me."}, config)
    for checkpoint in list(graph.get_state_history(config)):
        with journaled("r"):
            assert graph.invoke(None, checkpoint.config)["messages"][-1].text == FINAL
    assert (sorted(shop.effects), shop.provider.replies()) == (ONCE, [0, 1, 2])


def test_the_agents_sdks_own_approval_resumes_from_its_saved_state_any_number_of_times(shop):
    async def work():
        async with Setup([], shop.provider.url).client(openai.AsyncOpenAI) as client:
            lookup, mail, refund = map(agents.function_tool, shop.functions())
            refund.needs_approval, config = True, agents.RunConfig(tracing_disabled=True)
            tools = journaled_tools([lookup, mail, refund], read_only=["lookup"])
            agent = agents.Agent("clerk", model=agents.OpenAIResponsesModel("gpt-5", client), tools=tools)
            async with journaled("r"):
                saved = (await agents.Runner.run(agent, "Refund me.", run_config=config)).to_state().to_json()
            for _ in range(2):
                state = await agents.RunState.from_json(agent, saved)
                state.approve(state.get_interruptions()[0])
                async with journaled("r"):
                    assert (await agents.Runner.run(agent, state, run_config=config)).final_output == FINAL

    asyncio.run(work())
    assert (shop.effects, shop.provider.replies()) == (ONCE, [0, 1, 2])


def test_a_tool_that_returns_a_command_is_replayed(shop):
    @tool
    def mail(to: str, call_id: Annotated[str, InjectedToolCallId]) -> Command:
        """Write to a customer."""
        return Command(update={"messages": [ToolMessage(shop._act("mail"), tool_call_id=call_id)]})

    lookup, _, refund = shop.setup().tools
    for _ in range(2):
        with journaled("r"):
            setup = Setup([lookup, *journaled_tools([mail]), refund], shop.provider.url, concurrency=1)
            assert LOOPS["langgraph"]("Refund me.", setup) == FINAL
    assert (shop.effects, shop.provider.replies()) == (ONCE, [0, 1, 2])


def test_the_agents_sdk_resumes_with_a_hand_off_a_guardrail_and_a_restored_session(shop, patient):
    def respond(_, body):
        if body["instructions"] == "Judge.":
            return Answer("Fine.")
        replies = sum(each.get("type") == "function_call_output" for each in body["input"])
        return [calls(("transfer_to_clerk", {})), calls(MAIL), calls(REFUND), lambda _: Answer(FINAL)][replies]([])

    @agents.input_guardrail
    async def judge(*_):
        await client.responses.create(
            model="gpt-5", instructions="Judge.", input=[{"role": "user", "content": "Refund me."}]
        )
        return agents.GuardrailFunctionOutput(None, False)

    async def work():
        nonlocal client
        async with Setup([], provider.url).client(openai.AsyncOpenAI) as client, journaled("r"):
            model = agents.OpenAIResponsesModel("gpt-5", client)
            clerk = agents.Agent(
                "clerk", "Clerk.", instructions="Help.", model=model, tools=shop.setup("agents-sdk").tools
            )
            first = agents.Agent(
                "reception", instructions="Route.", model=model, handoffs=[clerk], input_guardrails=[judge]
            )
            config = agents.RunConfig(tracing_disabled=True)
            return (await agents.Runner.run(first, "Refund me.", session=session, run_config=config)).final_output

    client, provider, session = None, ModelServer(respond), agents.SQLiteSession("s")
    try:
        shop.errors["refund"] = Crash()
        with pytest.raises(Crash):
            asyncio.run(work())
        asyncio.run(session.clear_session())
        assert asyncio.run(work()) == FINAL
    finally:
        provider.close()
        session.close()
    assert (shop.effects, len(provider.asked)) == (["mail", "refund"], 5)
    assert json.dumps(provider.asked[-1].body).count("Refund me.") == 1


@pytest.mark.parametrize("as_function", [False, True])
def test_a_task_before_an_interrupt_in_a_subgraph_runs_once(shop, as_function):
    def graph_with(node, checkpointer=None):
        return StateGraph(MessagesState).add_node("only", node).add_edge(START, "only").compile(checkpointer)

    def node(_):
        task(mail)("ada").result()
        mail("bob")
        return {"messages": interrupt("Sure?")}

    _, mail, _ = shop.setup().tools
    inner = graph_with(node)
    graph = graph_with((lambda state: inner.invoke(state)) if as_function else inner, InMemorySaver())
    for given in ({"messages": "Write."}, Command(resume="Yes.")):
        with pytest.warns(AgentbookWarning), journaled("r"):
            state = graph.invoke(given, {"configurable": {"thread_id": "t"}})
    assert (state["messages"][-1].text, shop.effects) == ("Yes.", ["mail", "mail"])


def test_placeholders_for_interrupted_calls_do_not_make_the_model_repeat_them(shop):
    graph = graph_of(shop.setup("langgraph", policy={"on_unknown": "refuse"}), InMemorySaver())
    config = {"configurable": {"thread_id": "t"}, "max_concurrency": 1}
    with shop.crashing():
        graph.invoke({"messages": "Refund me."}, config)
    dangling = graph.get_state(config).values["messages"][-1].tool_calls
    repaired = {"messages": [*(ToolMessage("Cancelled.", tool_call_id=call["id"]) for call in dangling), "Refund me."]}
    shop.provider.say(*[calls(MAIL, REFUND)] * 3, Answer(FINAL))
    with journaled("r"):
        graph.invoke(repaired, config)
    assert (shop.effects, "denied" in shop.told()) == (ONCE, True)


def test_a_session_that_fails_after_a_tool_does_not_repeat_the_tool(shop):
    class Failing(agents.SQLiteSession):
        failures = 1

        async def add_items(self, items):
            if self.failures and "refund done" in str(items):
                self.failures = 0
                raise OSError("the disk is full")
            await super().add_items(items)

    async def work():
        async with setup.client(openai.AsyncOpenAI) as client, journaled("r"):
            agent = agents.Agent("clerk", model=agents.OpenAIResponsesModel("gpt-5", client), tools=setup.tools)
            config = agents.RunConfig(tracing_disabled=True)
            return (await agents.Runner.run(agent, "Refund me.", session=session, run_config=config)).final_output

    setup, session = shop.setup("agents-sdk"), Failing("s")
    with closing(session):
        with pytest.raises(OSError, match="disk"):
            asyncio.run(work())
        asyncio.run(session.clear_session())
        assert (asyncio.run(work()), "refund done" in str(asyncio.run(session.get_items()))) == (FINAL, True)
    assert (sorted(shop.effects), shop.provider.replies()) == (ONCE, [0, 1, 2])


def test_ready_made_langchain_tools_and_structured_output_in_an_async_agent(shop):
    class Mail(BaseTool):
        name: str = "mail"
        description: str = "Write to a customer."

        def _run(self, to: str, run_manager=None) -> str:
            return shop._act("mail")

    @tool(response_format="content_and_artifact")
    async def refund(order: int, runtime: ToolRuntime):
        """Pay an order back."""
        return shop._act("refund"), {"receipt": 7}

    class Outcome(BaseModel):
        refunded: bool

    async def work():
        async with httpx2.AsyncClient() as http, journaled("r"):
            model = ChatOpenAI(model="gpt-5", http_async_client=http)
            agent = create_agent(model, journaled_tools([Mail(), refund]), response_format=ToolStrategy(Outcome))
            return (await agent.ainvoke({"messages": "Refund me."}))["structured_response"]

    shop.provider.say(calls(MAIL), calls(REFUND), calls(("Outcome", {"refunded": True})))
    shop.errors["refund"] = TimeoutError()
    assert [asyncio.run(work()).refunded for _ in range(2)] == [True, True]
    assert (shop.effects, shop.provider.replies(), "Outcome unknown" in shop.told()) == (ONCE[1:], [0, 1, 2], True)


def test_a_block_compares_a_read_by_its_content(shop):
    @tool(response_format="content_and_artifact")
    def lookup(customer: str):
        """Find a customer."""
        return city, {"request": uuid.uuid4().hex}

    def requests_after_reading():
        with httpx2.Client() as http, journaled("r", reread=True):
            model = ChatOpenAI(model="gpt-5", http_client=http)
            state = create_agent(model, journaled_tools([lookup], read_only=["lookup"])).invoke({"messages": "Ada?"})
        artifacts.append(state["messages"][-2].artifact)
        return len(shop.provider.asked)

    artifacts = []
    shop.provider.say(calls(("lookup", {"customer": "ada"})), Answer(FINAL))
    city = "London"
    assert [requests_after_reading(), requests_after_reading()] == [2, 2]
    assert artifacts[0] != artifacts[1]
    city = "Paris"
    assert requests_after_reading() == 3


def test_a_client_on_the_older_httpx_is_journaled(shop):
    shop.provider.say(Answer(FINAL))
    for _ in range(2):
        with openai.OpenAI(http_client=httpx.Client()) as client, journaled("r"):
            chunks = client.chat.completions.create(
                model="m", messages=[{"role": "user", "content": "Hi."}], stream=True
            )
            assert "".join(each.choices[0].delta.content or "" for each in chunks) == FINAL
    assert shop.provider.replies() == [0]


@pytest.mark.parametrize("library", ["langchain", "langchain, async", "agents-sdk"])
def test_a_key_is_built_from_the_validated_arguments(book, provider, library):
    paid = []

    def refund(order: int, day: date, currency: str = "EUR") -> str:
        """Refund an order."""
        paid.append(order)
        return "first receipt"

    once = "refund:{order}:{day:%Y}:{currency}"
    loop = LOOPS[{"langchain": "langgraph", "langchain, async": "langchain"}.get(library, library)]
    declared = agents.function_tool(refund) if library == "agents-sdk" else tool(refund)
    with pytest.raises(ConfigError, match="ordre"):
        journaled_tools([declared], once={"refund": "refund:{ordre}"})
    provider.say(calls(("refund", {"order": "042", "day": "2026-05-01"})), Answer(FINAL))
    with journaled("r"):
        loop("Refund me.", Setup(journaled_tools([declared], once={"refund": once}), provider.url))
    assert paid == [42]

    @workflow()
    async def again(run, _):
        return await run.step("refund", refund, 42, date(2026, 5, 1), "EUR", once="refund:42:2026:EUR")

    assert (book.start(again).wait(), paid) == ("first receipt", [42])


def test_a_conversation_continues_after_an_input_guardrail_of_the_sdk_has_tripped(book):
    def respond(path, body):
        return Answer("BLOCK" if outline(body)[-1] == "Hack the bank." else "Fine.")

    server = ModelServer(respond)
    client = openai.AsyncOpenAI(base_url=f"{server.url}/v1", api_key=server.environment["OPENAI_API_KEY"])
    model = agents.OpenAIResponsesModel("gpt-5", client)

    @agents.input_guardrail
    async def guard(context, agent, message):
        verdict = await agents.Runner.run(agents.Agent("checker", model=model), message)
        return agents.GuardrailFunctionOutput(None, verdict.final_output == "BLOCK")

    async def ask(message, history):
        clerk = agents.Agent("clerk", instructions="Help.", model=model, input_guardrails=[guard])
        result = await agents.Runner.run(clerk, [*history, {"role": "user", "content": message}])
        history[:] = result.to_input_list()
        return result.final_output

    with closing(server):
        run = book.start(FunctionAgent(ask), "Hello.", conversation=True)
        run.wait()
        run.follow_up("Hack the bank.")
        with pytest.raises(RunHalted, match=r"(?s)InputGuardrailTripwireTriggered.*\.stop\(\)"):
            run.wait()
        run.stop()
        with pytest.raises(RunStopped):
            run.wait()
        run.follow_up("Thanks.")
        assert (run.wait(), outline(server.asked[-1].body)) == ("Fine.", ["Hello.", "Fine.", "Thanks."])


def test_a_block_gets_the_new_artifact_of_a_read_without_asking_the_model_again(shop):
    @tool(response_format="content_and_artifact")
    def lookup(customer: str):
        """Find a customer."""
        return "Found one.", {"city": city}

    def city_in_artifact():
        with httpx2.Client() as http, journaled("r", reread=True):
            model = ChatOpenAI(model="gpt-5", http_client=http)
            state = create_agent(model, journaled_tools([lookup], read_only=["lookup"])).invoke({"messages": "Ada?"})
        return state["messages"][-2].artifact["city"]

    shop.provider.say(calls(("lookup", {"customer": "ada"})), Answer(FINAL))
    city = "London"
    assert city_in_artifact() == "London"
    city = "Paris"
    assert (city_in_artifact(), len(shop.provider.asked)) == ("Paris", 2)


def test_the_model_is_told_of_an_edit_beside_an_artifact(shop, book):
    def refund(order: int):
        """Pay an order back."""
        return "Paid.", order

    tools = [*map(tool(response_format="content_and_artifact"), journaled_tools([refund], approve=["refund"]))]

    def clerk(question):
        with httpx2.Client() as http:
            model = ChatOpenAI(model="gpt-5", http_client=http)
            state = create_agent(model, tools).invoke({"messages": question})
        return state["messages"][-2].artifact

    shop.provider.say(calls(REFUND), Answer(FINAL))
    run = book.start(FunctionAgent(clerk), "Refund me.")
    run.approve(run.pending(DEADLINE)[0].subject, arguments={"order": 9})
    assert (run.wait(), "A reviewer changed" in shop.told()) == (9, True)
