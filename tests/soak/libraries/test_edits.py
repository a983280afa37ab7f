"""An agent of each library in a real kernel: killed, run again and edited. Each uses its provider's real host name.

Run with `make soak NAME=libraries`. CrewAI has an environment of its own.
"""

import json
import re
import threading
import uuid
from contextlib import closing

import pytest
from support.deadlines import DEADLINE
from support.kernels import Kernel
from support.providers.hosts import HOSTS
from support.providers.script import Answer, Call
from support.providers.server import ModelServer

from agentbook.adapters.any_library.routes import IGNORED_FIELDS

TOOLS = '''
import json, os, signal, threading, time
import agentbook
from agentbook import journaled, journaled_tools

book = agentbook.open()

def lookup(customer: str) -> str:
    """Find a customer's order.

    Args:
        customer: the customer's name.
    """
    return "order-found"

def refund(order: int) -> str:
    """Pay an order back.

    Args:
        order: the order's number.
    """
    with open("ledger", "a") as ledger:
        print(order, file=ledger)
    if order == 13:
        os.kill(os.getpid(), signal.SIGKILL)
    return "money-sent"

def wrapped(as_tool=lambda function: function):
    return journaled_tools([as_tool(lookup), as_tool(refund)], read_only=["lookup"])

def deny_next():
    while not book.pending():
        time.sleep(0.05)
    book.get("order").deny(book.pending()[0].subject)
'''

CHAT_LOOP = """
tools = {tool.__name__: tool for tool in wrapped()}
offered = [{"type": "function", "function": {"name": name, "parameters": {"type": "object"}}} for name in tools]

def agent(prompt, model, stream):
    messages = [{"role": "user", "content": prompt}]
    while True:
        reply = complete(stream, model=model, messages=messages, tools=offered).choices[0].message
        if not reply.tool_calls:
            return reply.content
        messages.append(reply.model_dump(exclude_none=True))
        for call in reply.tool_calls:
            result = tools[call.function.name](**json.loads(call.function.arguments))
            messages.append({"role": "tool", "tool_call_id": call.id, "content": result})
"""

AGENTS = {}

AGENTS["openai"] = f"""
import openai
client = openai.OpenAI()

def complete(stream, **request):
    if not stream:
        return client.chat.completions.create(**request)
    with client.chat.completions.stream(**request) as events:
        return events.get_final_completion()
{CHAT_LOOP}"""

AGENTS["litellm"] = f"""
import litellm

def complete(stream, **request):
    response = litellm.completion(**request, stream=stream)
    return litellm.stream_chunk_builder(list(response)) if stream else response
{CHAT_LOOP}"""

AGENTS["litellm-async"] = f"""
import litellm

async def complete(stream, model, **request):
    response = await litellm.acompletion("anthropic/" + model, **request, stream=stream)
    return litellm.stream_chunk_builder([chunk async for chunk in response]) if stream else response
{re.sub(r"complete[(].*offered[)]", lambda call: f"(await {call[0]})", CHAT_LOOP).replace("def ", "async def ")}"""

AGENTS["litellm-openrouter"] = AGENTS["litellm-async"].replace('"anthropic/"', '"openrouter/openai/"')

AGENTS["anthropic"] = """
import anthropic
client = anthropic.Anthropic()
tools = wrapped(anthropic.beta_tool)

def agent(prompt, model, stream):
    messages = [{"role": "user", "content": prompt}]
    runner = client.beta.messages.tool_runner(model=model, max_tokens=99, tools=tools, messages=messages, stream=stream)
    return runner.until_done().content[-1].text
"""

AGENTS["google-genai"] = """
from google import genai
client = genai.Client()
tools = wrapped()

def agent(prompt, model, stream):
    chat = client.chats.create(model=model, config={"tools": tools})
    if not stream:
        return chat.send_message(prompt).text
    return "".join(part.text or "" for chunk in chat.send_message_stream(prompt) for part in chunk.parts or ())
"""

AGENTS["ollama"] = """
import ollama
tools = {tool.__name__: tool for tool in wrapped()}

def agent(prompt, model, stream):
    messages = [{"role": "user", "content": prompt}]
    while True:
        response = ollama.chat(model, messages, tools=list(tools.values()), stream=stream)
        pieces = [chunk.message for chunk in (response if stream else [response])]
        calls = [call for piece in pieces for call in piece.tool_calls or ()]
        if not calls:
            return "".join(piece.content for piece in pieces)
        messages.append({"role": "assistant", "tool_calls": calls})
        for call in calls:
            result = tools[call.function.name](**call.function.arguments)
            messages.append({"role": "tool", "tool_name": call.function.name, "content": result})
"""

AGENTS["langchain"] = """
from langchain.agents import create_agent
from langchain.tools import tool
from langchain_openai import ChatOpenAI
tools = wrapped(tool)

def agent(prompt, model, stream):
    state = create_agent(ChatOpenAI(model=model, streaming=stream), tools).invoke({"messages": prompt})
    return state["messages"][-1].text
"""

AGENTS["langgraph"] = """
from langchain_anthropic import ChatAnthropic
from langchain_core.tools import tool
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
tools = wrapped(tool)

async def agent(prompt, model, stream):
    chat = ChatAnthropic(model=model, streaming=stream).bind_tools(tools)
    graph = StateGraph(MessagesState)
    graph.add_node("model", lambda state: {"messages": chat.invoke(state["messages"])})
    graph.add_node("tools", ToolNode(tools))
    graph.add_edge(START, "model").add_conditional_edges("model", tools_condition).add_edge("tools", "model")
    state = await graph.compile().ainvoke({"messages": prompt})
    return state["messages"][-1].text
"""

AGENTS["openai-agents"] = """
import agents
tools = wrapped(agents.function_tool)

async def agent(prompt, model, stream):
    clerk = agents.Agent("clerk", model=model, tools=tools)
    if not stream:
        return (await agents.Runner.run(clerk, prompt)).final_output
    result = agents.Runner.run_streamed(clerk, prompt)
    async for _ in result.stream_events():
        pass
    return result.final_output
"""

AGENTS["llama-index"] = """
from llama_index.core.agent.workflow import FunctionAgent
from llama_index.core.tools import FunctionTool
from llama_index.llms.openai import OpenAI
tools = wrapped(FunctionTool.from_defaults)

async def agent(prompt, model, stream):
    llm = OpenAI(model)
    return str(await FunctionAgent(tools=tools, llm=llm, streaming=stream).run(prompt))
"""

AGENTS["smolagents"] = """
import smolagents
tools = wrapped(smolagents.tool)

def agent(prompt, model, stream):
    llm = smolagents.OpenAIModel(model)
    return smolagents.ToolCallingAgent(tools, llm, stream_outputs=stream, verbosity_level=0).run(prompt)
"""

AGENTS["smolagents-code"] = AGENTS["smolagents"].replace("ToolCallingAgent", "CodeAgent")

AGENTS["google-adk"] = """
from google.adk.agents import LlmAgent, RunConfig
from google.adk.agents.run_config import StreamingMode
from google.adk.models import Gemini
from google.adk.runners import InMemoryRunner
from google.genai import types
tools = wrapped()

def agent(prompt, model, stream):
    runner = InMemoryRunner(LlmAgent(name="clerk", model=Gemini(model=model), tools=tools))
    runner.auto_create_session = True
    config = RunConfig(streaming_mode=StreamingMode.SSE if stream else StreamingMode.NONE)
    message = types.UserContent(prompt)
    *_, last = runner.run(user_id="ada", session_id=os.urandom(8).hex(), new_message=message, run_config=config)
    return "".join(part.text for part in last.content.parts)
"""

DEEP_FILES = """
from deepagents import create_deep_agent
from deepagents.middleware import FilesystemMiddleware
files = FilesystemMiddleware()
files.tools = journaled_tools(files.tools)
"""

AGENTS["deepagents"] = f"""{DEEP_FILES}
from langchain_anthropic import ChatAnthropic
tools = wrapped()

def agent(prompt, model, stream):
    graph = create_deep_agent(ChatAnthropic(model=model, streaming=stream), tools, middleware=[files])
    return graph.invoke(dict(messages=prompt))["messages"][-1].text
"""

AGENTS["crewai"] = """
import crewai
from crewai.tools import tool
tools = wrapped(tool)

async def agent(prompt, model, stream):
    options = {"goal": "Help.", "backstory": "Careful.", "llm": crewai.LLM(model=model, stream=stream)}
    clerk = crewai.Agent(role="Clerk", tools=tools, allow_delegation=True, **options)
    task = crewai.Task(description=prompt, expected_output="A word.", agent=clerk)
    crew = crewai.Crew(agents=[clerk, crewai.Agent(role="Lawyer", **options)], tasks=[task])
    return (await crew.kickoff_async()).raw
"""

OFFLINE = {
    "CREWAI_TRACING_ENABLED": "false",
    "LITELLM_LOCAL_MODEL_COST_MAP": "True",
}


class Notebook:
    """A kernel with one library's agent, and a model whose answer shows what it was asked."""

    def __init__(self, library, folder):
        self.library = library
        self.server = ModelServer(self.respond)
        self.kernel = Kernel(folder, AGENTBOOK_SERVER_GRACE="30", **self.server.real_hosts, **OFFLINE)
        self.options = {
            "run": "order",
            "order": 42,
            "tone": "kind",
            "model": "gpt-4o",
            "stage": "mail",
            "stream": False,
        }
        self.history = ""
        self.reached_answer = threading.Event()
        self.may_answer = threading.Event()

    def close(self):
        self.may_answer.set()
        self.kernel.stop()
        self.server.close()

    def restart(self):
        self.kernel.stop()
        self.kernel.start()
        for code in (TOOLS, AGENTS[self.library]):
            assert self.kernel.execute(code).errors == []

    def begin(self, **edits):
        """Edit the cell with the block, and start it."""
        self.options |= edits
        self.server.asked.clear()
        code = (
            "with journaled({run!r}):\n"
            "    answer = agent('Refund order-{order} in tone-{tone}.', {model!r}, {stream})\n"
            "    answer = agent('stage-{stage}/' + answer, {model!r}, {stream})"
        )
        if "async def agent" in AGENTS[self.library]:
            code = "async " + code.replace("= agent", "= await agent")
        return self.kernel.begin(code.format(**self.options))

    def run(self, **edits):
        """Return the answer of the edited cell, and the number of requests that it has sent."""
        self.cell = self.begin(**edits).wait()
        assert not self.cell.errors, self.cell.errors[0]
        return self.kernel.value("str(answer)").strip("'"), len(self.server.asked)

    @property
    def refunds(self):
        return (self.kernel.folder / "ledger").read_text().split()

    def respond(self, path, body):
        request = path + json.dumps(body)
        if "previous_message_id" in request:  # Anthropic's tool runner leaves the history on the server
            request += self.history
        self.history = request
        stage = re.search(r"stage-([\w/-]+)", request)
        if stage:
            return self.answer(stage[1])
        outcome = re.search(r"money-(sent)|(denied) it|Outcome (unknown)", request)
        if outcome:
            self.reached_answer.set()
            self.may_answer.wait(DEADLINE)
            tone = re.search(r"tone-(\w+)", request)[1]
            model = re.search(r"gpt-4o(-mini)?", request)[0]
            return self.answer(f"{outcome[outcome.lastindex]}/{tone}/{model}")
        if "order-found" in request:
            return self.call("refund", order=int(re.search(r"order-(\d+)", request)[1]))
        return self.call("lookup", customer="ada")

    def answer(self, text):
        if self.library.startswith("smolagents"):
            return self.call("final_answer", answer=text)
        return Answer(text)

    def call(self, name, **arguments):
        if self.library == "smolagents-code":
            return Answer(f"<code>print({name}({', '.join(map(repr, arguments.values()))}))</code>")
        return Answer(calls=(Call(name, arguments, f"call_{uuid.uuid4().hex}"),))


def identifying(body):
    return {name: value for name, value in body.items() if name not in IGNORED_FIELDS}


@pytest.mark.parametrize("library", AGENTS)
def test_a_cell_pays_only_for_what_has_changed_and_repeats_no_effect(library, tmp_path):
    with closing(Notebook(library, tmp_path)) as notebook:
        notebook.restart()
        cell = notebook.begin()
        notebook.kernel.until(lambda: notebook.reached_answer.is_set() or cell.errors)
        assert not cell.errors, cell.errors[0]
        interrupted = identifying(notebook.server.asked[-1].body)
        assert notebook.server.tunnels.intersection(HOSTS) or library == "ollama"
        notebook.restart()
        notebook.may_answer.set()
        assert notebook.run() == ("mail/sent/kind/gpt-4o", 2)
        assert "first difference" not in notebook.cell.text
        assert identifying(notebook.server.asked[0].body) == interrupted

        assert notebook.run() == ("mail/sent/kind/gpt-4o", 0)
        assert "AgentbookWarning" not in notebook.cell.text
        assert notebook.run(stage="poem") == ("poem/sent/kind/gpt-4o", 1)
        assert notebook.run(tone="brief") == ("poem/sent/brief/gpt-4o", 4)
        assert re.search(r"first difference in \w+\[\d\]\.\S+: .*tone-kind.* → .*tone-brief", notebook.cell.text)
        assert notebook.run(model="gpt-4o-mini") == ("poem/sent/brief/gpt-4o-mini", 4)
        assert notebook.run(stream=True) == ("poem/sent/brief/gpt-4o-mini", 4)
        assert notebook.run() == ("poem/sent/brief/gpt-4o-mini", 0)

        notebook.kernel.execute("threading.Thread(target=deny_next).start()")
        assert notebook.run(order=43) == ("poem/denied/brief/gpt-4o-mini", 4)
        assert notebook.refunds == ["42"]

        notebook.begin(run="killed-in-the-tool", order=13)
        notebook.kernel.died()
        notebook.restart()
        assert notebook.run() == ("poem/unknown/brief/gpt-4o-mini", 2)
        assert notebook.refunds == ["42", "13"]
        assert notebook.kernel.value("bool(book.get('order').check())") == "True"


GLOBAL_AGENTS = {}
"""Each keeps its agent in a global."""

GLOBAL_AGENTS["langchain"] = """
from langchain.agents import create_agent
from langgraph.checkpoint.memory import InMemorySaver
graph = create_agent("openai:gpt-4o", wrapped(), system_prompt="Use tone-kind.", checkpointer=InMemorySaver())

def ask(message):
    config = {"configurable": {"thread_id": os.urandom(16).hex()}}
    return graph.invoke({"messages": message}, config)["messages"][-1].text
"""

GLOBAL_AGENTS["langgraph"] = """
from langchain_anthropic import ChatAnthropic
from langchain_core.prompts import ChatPromptTemplate
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
tools = wrapped()
prompt = ChatPromptTemplate([("system", "Use tone-kind."), ("placeholder", "{messages}")])
chain = prompt | ChatAnthropic(model="gpt-4o").bind_tools(tools)
builder = StateGraph(MessagesState)
builder.add_node("model", lambda state: {"messages": chain.invoke(state)}).add_node("tools", ToolNode(tools))
builder.add_edge(START, "model").add_conditional_edges("model", tools_condition).add_edge("tools", "model")
graphs = {"clerk": builder.compile()}

def state_after(message):
    return graphs["clerk"].invoke({"messages": message})

def ask(message):
    return state_after(message)["messages"][-1].text
"""

GLOBAL_AGENTS["deepagents"] = f"""{DEEP_FILES}
graph = create_deep_agent("anthropic:gpt-4o", wrapped(), system_prompt="Use tone-kind.", middleware=[files])

def ask(message):
    return graph.invoke(dict(messages=message))["messages"][-1].text
"""

GLOBAL_AGENTS["openai-agents"] = """
import agents
clerk = agents.Agent("clerk", model="gpt-4o", instructions="Use tone-kind.", tools=wrapped(agents.function_tool))
clerk.handoffs = [agents.Agent("lawyer", handoffs=[clerk])]

async def ask(message):
    session = agents.SQLiteSession(os.urandom(8).hex())
    return (await agents.Runner.run(clerk, message, session=session)).final_output
"""

GLOBAL_AGENTS["google-adk"] = """
from google.adk.agents import LlmAgent
from google.adk.models import Gemini
from google.adk.runners import InMemoryRunner
from google.genai import types
clerk = LlmAgent(name="clerk", model=Gemini(model="gpt-4o"), instruction="Use tone-kind.", tools=wrapped())
runner = InMemoryRunner(clerk)
runner.auto_create_session = True

async def ask(message):
    events = runner.run_async(user_id="ada", session_id=os.urandom(8).hex(), new_message=types.UserContent(message))
    return [event async for event in events][-1].content.parts[0].text
"""

GLOBAL_AGENTS["llama-index"] = """
from llama_index.core.agent.workflow import FunctionAgent
from llama_index.core.tools import FunctionTool
from llama_index.core.workflow import Context
from llama_index.llms.openai import OpenAI
clerk = FunctionAgent(tools=wrapped(FunctionTool.from_defaults), llm=OpenAI("gpt-4o"), system_prompt="Use tone-kind.")

async def ask(message):
    return str(await clerk.run(message, ctx=Context(clerk)))
"""

GLOBAL_AGENTS["smolagents"] = """
import smolagents
llm = smolagents.OpenAIModel("gpt-4o")
clerk = smolagents.ToolCallingAgent(wrapped(smolagents.tool), llm, instructions="Use tone-kind.", verbosity_level=0)

def ask(message):
    return clerk.run(message)
"""

GLOBAL_AGENTS["smolagents-code"] = GLOBAL_AGENTS["smolagents"].replace("ToolCallingAgent", "CodeAgent")

GLOBAL_AGENTS["crewai"] = """
import crewai
from crewai.tools import tool
clerk = crewai.Agent(role="Clerk", goal="Help.", backstory="Use tone-kind.", llm="gpt-4o", tools=wrapped(tool))
crew = crewai.Crew(agents=[clerk], tasks=[crewai.Task(description="{message}", expected_output="A word.", agent=clerk)])

def ask(message):
    return crew.kickoff({"message": message}).raw
"""


@pytest.mark.parametrize("library", GLOBAL_AGENTS)
def test_an_edit_of_a_global_agent_starts_a_try_and_its_use_does_not(library, tmp_path):
    tools = TOOLS.replace('return "order-found"', 'seen.append(customer)\n    return "order-found"') + "seen = []"
    cells = [tools, GLOBAL_AGENTS[library], "support = agentbook.FunctionAgent(ask)"]
    with closing(Notebook(library, tmp_path)) as notebook:
        kernel = notebook.kernel
        notebook.may_answer.set()

        def run(*code):
            """Run some cells and the turn. Return the number of tries, and whether a request was sent."""
            notebook.server.asked.clear()
            for source in (*code, "%%turn support --run order --wait\nRefund order-42."):
                notebook.cell = kernel.execute(source)
                assert notebook.cell.errors == []
            assert not re.search("Traceback|Retrying|never retrieved|Signal", notebook.cell.text), notebook.cell.text
            return int(kernel.value("len(book.runs())")), bool(notebook.server.asked)

        kernel.start()
        assert run("%load_ext agentbook", *cells) == (1, True)
        assert run() == (1, False)
        assert run(*cells) == (1, False)
        assert "Checked: `lookup` returned the same." in notebook.cell.card
        kernel.stop()
        kernel.start()
        assert run("%load_ext agentbook", *cells) == (1, False)
        edits = [("tone-kind", "tone-brief"), ("gpt-4o", "gpt-4o-mini"), ('"order-found"', '"order-found!"')]
        for tries, (old, new) in enumerate(edits, 2):
            cells = [source.replace(old, new) for source in cells]
            assert run(*cells) == (tries, True), new
            assert run() == (tries, False), new
        assert "sent/brief/gpt-4o-mini" in notebook.cell.card
        assert notebook.refunds == ["42"]
        kernel.until(lambda: kernel.value("[it for it in threading.enumerate() if it.name == 'journaled']") == "[]")


def test_a_global_context_of_llama_index_halts_the_try_after_a_check_until_the_function_creates_it(tmp_path):
    """A stated limit: LlamaIndex cannot use a `Context` again after any cancellation, and a check ends with one."""
    local = GLOBAL_AGENTS["llama-index"] + "support = agentbook.FunctionAgent(ask)\n"
    shared = local.replace("Context(clerk)", "context") + "context = Context(clerk)"
    with closing(Notebook("llama-index", tmp_path)) as notebook:
        kernel = notebook.kernel
        notebook.may_answer.set()

        def run(*code):
            for source in code:
                assert kernel.execute(source).errors == []
            return kernel.execute("%%turn support --run order --wait\nRefund order-42.")

        kernel.start()
        assert "sent/kind" in run("%load_ext agentbook", TOOLS, shared).card
        assert "not found in state" in run(shared.replace("tone-kind", "tone-brief")).card
        assert kernel.value("book.get('order--try2').status") == "'halted'"
        assert "sent/brief" in run(local.replace("tone-kind", "tone-brief")).card
        assert notebook.refunds == ["42"]
