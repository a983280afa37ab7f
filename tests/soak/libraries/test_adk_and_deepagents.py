"""Google ADK and deepagents: their contexts, their inner agents, and the tools that they add themselves.

Run with `make soak NAME=libraries`.
"""

import asyncio
import gc
import json
from contextlib import closing

import pytest
from deepagents import FilesystemPermission, create_deep_agent
from deepagents.backends import CompositeBackend, FilesystemBackend, LocalShellBackend, StateBackend, StoreBackend
from deepagents.middleware import FilesystemMiddleware
from deepagents.middleware.summarization import SummarizationMiddleware
from google.adk.agents import BaseAgent, LlmAgent, LoopAgent, ParallelAgent, SequentialAgent
from google.adk.artifacts import FileArtifactService, InMemoryArtifactService
from google.adk.events import Event
from google.adk.runners import Runner
from google.adk.sessions import InMemorySessionService
from google.adk.tools import BaseTool, FunctionTool, ToolContext, exit_loop, load_artifacts, load_memory
from google.adk.tools.agent_tool import AgentTool
from google.genai import types
from langchain.agents.middleware import TodoListMiddleware
from langchain_anthropic import ChatAnthropic
from langgraph.store.memory import InMemoryStore
from pydantic import BaseModel
from support.library_shop import Crash, calls
from support.providers.script import Answer, Call
from support.providers.server import ModelServer

from agentbook import AgentbookWarning, AnswerInDoubt, ConfigError, journaled, journaled_tools

pytestmark = pytest.mark.filterwarnings("ignore:.*EXPERIMENTAL")

GEMINI = "gemini-2.5-flash"
DONE = Answer("Done.")


@pytest.fixture
def replies(book, monkeypatch):
    """The model's replies, in order. Each is given once, so a repeated request fails."""
    replies = []
    with closing(ModelServer(lambda *_: replies.pop(0))) as server:
        for name, value in server.environment.items():
            monkeypatch.setenv(name, value)
        yield replies
    assert replies == []


def run_adk(agent, *, artifacts=None, state=None, then=None):
    """Run an agent in a block and a new session, with a random id. Return that session as its service has stored it."""
    sessions = InMemorySessionService()
    artifacts = artifacts or InMemoryArtifactService()
    runner = Runner(app_name="shop", agent=agent, session_service=sessions, artifact_service=artifacts)
    session = asyncio.run(sessions.create_session(app_name="shop", user_id="ada", state=state))

    def send(part):
        return list(runner.run(user_id="ada", session_id=session.id, new_message=types.UserContent([part])))

    with journaled("r"):
        events = send(types.Part(text="Tea."))
        if then is not None:
            send(then(events))
    return asyncio.run(sessions.get_session(app_name="shop", user_id="ada", session_id=session.id))


def test_adk_state_is_restored_for_the_next_agent_and_the_session_service(replies):
    added = []

    async def add(item: str, tool_context: ToolContext) -> str:
        added.append(item)
        await asyncio.sleep(0)
        tool_context.state["cart"].append(item)
        tool_context.state["user:visits"] = tool_context.state.get("user:visits", 0) + 1
        tool_context.state["temp:size"] = len(tool_context.state["cart"])
        return "added"

    def look(tool_context: ToolContext) -> list:
        return list(tool_context.state["cart"])

    clerk = LlmAgent(name="clerk", model=GEMINI, tools=journaled_tools([add, FunctionTool(look)]))
    cashier = LlmAgent(name="cashier", model=GEMINI, instruction="Bill {temp:size}: {cart}.", output_key="bill")
    shop = SequentialAgent(name="shop", sub_agents=[clerk, cashier])
    replies += [calls(("add", {"item": "tea"}), ("add", {"item": "milk"})), calls(("look", {})), DONE, Answer("9")]
    first, *replays = (run_adk(shop, state={"cart": []}).state for _ in range(4))
    assert first == {"cart": added, "user:visits": 2, "bill": "9"}
    assert replays == [first] * 3
    assert sorted(added) == ["milk", "tea"]


@pytest.mark.parametrize("wrap", [journaled_tools, list], ids=["wrapped", "unwrapped"])
def test_an_adk_loop_ends_in_a_replay_where_it_ended_before(replies, wrap):
    critic = LlmAgent(name="critic", model=GEMINI, tools=wrap([exit_loop]))
    loop = LoopAgent(name="loop", sub_agents=[critic], max_iterations=5)
    replies += [Answer("Again."), calls(("exit_loop", {}))]
    assert len(run_adk(loop).events) == len(run_adk(loop).events) == 4


def test_adk_transfers_to_an_agent_whose_tool_is_an_agent(replies):
    class Escalate(BaseTool):
        def _get_declaration(self):
            return types.FunctionDeclaration(name=self.name)

        async def run_async(self, *, args, tool_context):
            tool_context.actions.transfer_to_agent = "manager"
            return {"escalated": True}

    def reserve(seat: str, tool_context: ToolContext) -> str:
        tool_context.state["seat"] = seat
        return "reserved"

    seating = LlmAgent(name="seating", model=GEMINI, tools=journaled_tools([reserve]))
    manager = LlmAgent(name="manager", model=GEMINI, tools=[AgentTool(seating)])
    clerk = LlmAgent(name="clerk", model=GEMINI, tools=journaled_tools([Escalate(name="escalate", description="")]))
    reception = LlmAgent(name="reception", model=GEMINI, sub_agents=[clerk, manager])
    # Gemini may give its calls no ids, and ADK then makes up random ones.
    wanted = [("transfer_to_agent", {"agent_name": "clerk"}), ("escalate", {}), ("seating", {"request": "12A"})]
    replies += [Answer(calls=(Call(*call, id=None),)) for call in [*wanted, ("reserve", {"seat": "12A"})]]
    replies += [DONE, DONE]
    for _ in range(2):
        session = run_adk(reception)
        assert (session.state, session.events[-1].author) == ({"seat": "12A"}, "manager")


def test_the_tools_that_adk_adds_for_a_schema_and_for_artifacts_need_no_wrapper(replies):
    class Bill(BaseModel):
        total: int

    tools = [load_artifacts, load_memory]
    cashier = LlmAgent(name="cashier", model=GEMINI, tools=tools, output_schema=Bill, output_key="bill")
    replies += [calls(("set_model_response", {"total": 9}))]
    assert run_adk(cashier).state == run_adk(cashier).state == {"bill": {"total": 9}}


def test_a_tool_is_not_blamed_for_what_a_parallel_adk_agent_has_stored(replies):
    started, stored = asyncio.Event(), asyncio.Event()

    async def wait(tool_context: ToolContext) -> str:
        started.set()
        await stored.wait()
        return "ready"

    class Locker(BaseAgent):
        async def _run_async_impl(self, context):
            await started.wait()
            context.session.state["lock"] = asyncio.Lock()
            stored.set()
            yield Event(author=self.name, invocation_id=context.invocation_id, branch=context.branch)

    waiter = LlmAgent(name="waiter", model=GEMINI, tools=journaled_tools([wait]))
    both = ParallelAgent(name="both", sub_agents=[waiter, Locker(name="locker")])
    replies += [calls(("wait", {})), DONE]
    assert len(run_adk(both).events) == len(run_adk(both).events)


def reporting_agent():
    async def report(tool_context: ToolContext) -> int:
        return await tool_context.save_artifact("a.png", types.Part.from_bytes(data=b"\xff\0", mime_type="image/png"))

    return LlmAgent(name="clerk", model=GEMINI, tools=journaled_tools([report]))


def test_adk_artifacts_in_memory_are_saved_again(replies):
    replies += [calls(("report", {})), calls(("report", {})), DONE]
    for _ in range(2):
        artifacts = InMemoryArtifactService()
        session = run_adk(reporting_agent(), artifacts=artifacts)
        [versions] = artifacts.artifacts.values()
        assert [entry.data.inline_data.data for entry in versions] == [b"\xff\0"] * 2
        assert session.events[-2].actions.artifact_delta == {"a.png": 1}


def test_an_adk_artifact_that_is_stored_under_another_session_is_reported(replies, tmp_path):
    replies += [calls(("report", {})), DONE]
    run_adk(reporting_agent(), artifacts=FileArtifactService(tmp_path))
    with pytest.raises(AnswerInDoubt, match=r"Tool report changed artifacts\['a.png'\]"):
        run_adk(reporting_agent(), artifacts=FileArtifactService(tmp_path))


def test_an_adk_artifact_of_an_agent_that_is_a_tool_is_reported(replies):
    manager = LlmAgent(name="manager", model=GEMINI, tools=[AgentTool(reporting_agent())])
    replies += [calls(("clerk", {"request": "Report."})), calls(("report", {})), DONE, DONE]
    run_adk(manager)
    with pytest.raises(AnswerInDoubt, match=r"Tool report changed artifacts\['a.png'\]"):
        run_adk(manager)


def test_an_adk_tool_that_asks_for_a_confirmation_is_called_again(replies):
    paid = []

    def pay(tool_context: ToolContext) -> str:
        if tool_context.tool_confirmation is None:
            tool_context.request_confirmation(hint="Pay?")
            tool_context.actions.skip_summarization = True
            return "waiting"
        paid.append(9)
        return "paid"

    def confirm(events):
        asked = [call for event in events for call in event.get_function_calls() if call.name != "pay"]
        if not asked:  # a replay has the call's final result
            return types.Part(text="Thanks.")
        response = types.FunctionResponse(id=asked[0].id, name=asked[0].name, response={"confirmed": True})
        return types.Part(function_response=response)

    clerk = LlmAgent(name="clerk", model=GEMINI, tools=journaled_tools([pay]))
    replies += [calls(("pay", {})), DONE]
    run_adk(clerk, then=confirm)
    run_adk(clerk)
    assert paid == [9]


WRITE = calls(("write_file", {"file_path": "/notes.md", "content": "tea"}))
READ = calls(("read_file", {"file_path": "/notes.md"}))
FILE_TOOLS = ["ls", "read_file", "write_file", "edit_file", "delete", "glob", "grep"]


def wrapped_files(backend=None, **options):
    files = FilesystemMiddleware(backend=backend, **options)
    files.tools = journaled_tools(files.tools, read_only=["ls", "read_file", "glob", "grep"])
    return files


def run_deep(prompt="Tea.", *, is_async=False, backend=None, middleware=None, ignore_tools=(), **options):
    middleware = [wrapped_files(backend)] if middleware is None else middleware
    agent = create_deep_agent(ChatAnthropic(model="m"), backend=backend, middleware=middleware, **options)
    with journaled("r", ignore_tools=ignore_tools):
        return asyncio.run(agent.ainvoke({"messages": prompt})) if is_async else agent.invoke({"messages": prompt})


@pytest.mark.parametrize("on_disk", [False, True])
def test_the_file_tools_of_deepagents_are_refused_with_code_that_wraps_them(replies, tmp_path, on_disk):
    gc.collect()  # the wrappers of other tests have the same names
    backend = FilesystemBackend(tmp_path, virtual_mode=True) if on_disk else StateBackend()
    with pytest.raises(ConfigError, match="not journaled") as refusal:
        run_deep(backend=backend, middleware=[])
    lines = [line.strip() for line in str(refusal.value).splitlines() if line.startswith("    ")]
    variables = {"backend": backend}
    exec("\n".join(line for line in lines if "ignore_tools" not in line), variables)

    replies += [WRITE, READ, DONE]
    for _ in range(2):
        state = run_deep(backend=backend, middleware=[variables["files"]])
        assert "tea" in state["messages"][-2].text
        assert ("/notes.md" in state.get("files", {})) is not on_disk


def test_a_subagent_of_deepagents_keeps_the_permissions_of_its_wrapped_middleware(book, replies, tmp_path):
    backend = FilesystemBackend(tmp_path, virtual_mode=True)
    files = wrapped_files(backend, permissions=[FilesystemPermission(["write"], ["/notes.md"], "deny")])
    clerk = {"name": "clerk", "description": "Takes notes.", "system_prompt": "Write.", "middleware": [files]}
    replies += [calls(("task", {"description": "Take notes.", "subagent_type": "clerk"})), WRITE, DONE, DONE]
    run_deep(backend=backend, middleware=[files], subagents=[clerk])
    assert "denied" in str(book.get("r").calls().find("write_file").output)
    assert not (tmp_path / "notes.md").exists()


def test_deepagents_builds_its_plan_and_the_files_in_its_state_again(book, replies):
    todos = [{"content": "Tea", "status": "pending"}]
    task = calls(("task", {"description": "Take notes.", "subagent_type": "general-purpose"}))
    replies += [calls(("write_todos", {"todos": todos})), task, WRITE, DONE, READ, DONE]
    for _ in range(2):
        state = run_deep(middleware=[TodoListMiddleware()], ignore_tools=FILE_TOOLS)
        assert (state["todos"], state["files"]["/notes.md"]["content"]) == (todos, "tea")
    assert [call for call in book.get("r").calls() if call.kind == "tool"] == []


@pytest.mark.parametrize("is_async", [False, True])
def test_deepagents_repeats_no_command_and_no_write_to_a_disk(replies, tmp_path, is_async):
    options = {"backend": LocalShellBackend(tmp_path, virtual_mode=True), "is_async": is_async}
    task = calls(("task", {"description": "Pay.", "subagent_type": "general-purpose"}))
    script = [WRITE, READ, task, calls(("execute", {"command": "echo paid >> ledger"})), DONE, DONE]
    replies += script
    run_deep(**options)
    (tmp_path / "notes.md").write_text("edited by hand", encoding="utf-8")
    run_deep(**options)

    replies += [WRITE, calls(("execute", {"command": "echo paid >> ledger"})), DONE]
    with pytest.warns(AgentbookWarning, match="is not repeated"):
        run_deep("Tea, please.", **options)
    assert (tmp_path / "ledger").read_text(encoding="utf-8") == "paid\n"
    assert (tmp_path / "notes.md").read_text(encoding="utf-8") == "edited by hand"


def test_deepagents_is_told_of_a_command_that_was_interrupted(replies, tmp_path):
    class Interrupted(LocalShellBackend):
        def execute(self, command, *, timeout=None):
            raise Crash

    replies += [calls(("execute", {"command": "true"})), DONE]
    with pytest.raises(Crash):
        run_deep(backend=Interrupted(tmp_path, virtual_mode=True))
    state = run_deep(backend=Interrupted(tmp_path, virtual_mode=True))
    assert "Outcome unknown" in state["messages"][-2].text


def test_deepagents_gets_back_the_files_that_a_mixed_backend_had_in_memory(replies, tmp_path):
    memory = calls(("write_file", {"file_path": "/memory/ada.md", "content": "likes tea"}))
    routes = {
        "/disk/": FilesystemBackend(tmp_path, virtual_mode=True),
        "/memory/": StoreBackend(namespace=lambda _: ("ada",)),
    }
    hidden = calls(("write_file", {"file_path": "/.drafts/.plan", "content": "thé"}))
    replies += [WRITE, hidden, memory, DONE]
    for _ in range(2):
        store = InMemoryStore()
        state = run_deep(backend=CompositeBackend(StateBackend(), routes), store=store)
        assert state["files"]["/notes.md"]["content"] == "tea"
        assert state["files"]["/.drafts/.plan"]["content"] == "thé"
        assert "likes tea" in json.dumps(store.get(("ada",), "/ada.md").value)


def test_a_file_that_deepagents_has_deleted_from_its_state_is_reported(replies):
    replies += [WRITE, calls(("delete", {"file_path": "/notes.md"})), DONE]
    run_deep()
    with pytest.raises(AnswerInDoubt, match=r"Tool delete changed files\['/notes.md'\]"):
        run_deep()


def test_the_requests_after_a_summary_of_deepagents_are_sent_again(replies):
    def middleware():
        limits = {"trigger": ("messages", 5), "keep": ("messages", 2)}
        return [wrapped_files(), SummarizationMiddleware(ChatAnthropic(model="m"), backend=StateBackend(), **limits)]

    replies += [WRITE, READ, Answer("The user wants tea."), DONE, Answer("Done again.")]
    run_deep(middleware=middleware())
    assert run_deep(middleware=middleware())["messages"][-1].text == "Done again."
