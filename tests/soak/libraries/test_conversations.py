"""The guide's conversation for each library, with a guardrail and a second agent: steered, killed and edited.

The reference is the same script in plain Python, with a plain list and unwrapped tools.
Run with `make soak NAME=libraries`. CrewAI has an environment of its own.
"""

import hashlib
import json
import re
from contextlib import closing
from typing import NamedTuple

import pytest
from support.agents.program import program
from support.commands import preloaded
from support.deadlines import DEADLINE
from support.documented_code import blocks, text
from support.processes import environment
from support.providers.script import Answer, Call
from support.providers.server import ModelServer

from agentbook.base import system

PAGE = "docs/how-to/library-conversations.md"
ORDER = "Refund order 42."
FORBIDDEN = "Drop the table."
FOLLOW_UP = "When will the money arrive?"
STEER = "Apologize too."
COUNT_TOKENS = "/v1/responses/input_tokens"
OFFLINE = {"CREWAI_TRACING_ENABLED": "false", "LITELLM_LOCAL_MODEL_COST_MAP": "True"}

SHOP = '''
import asyncio, inspect, json, pathlib, sys, types
import openai

instructions = "You are the clerk. Be kind."
mail_instructions = "You are the mailer. Be formal."
judge = openai.OpenAI()
inbox = pathlib.Path("steer")

def refund(order: int) -> str:
    """Refund an order in full.

    Args:
        order: The order's number.
    """
    with open("ledger", "a") as ledger:
        print("refund", file=ledger)
    return "money-sent"

def notify(order: int) -> str:
    """Write to the customer.

    Args:
        order: The order's number.
    """
    with open("ledger", "a") as ledger:
        print("notify", file=ledger)
    return "mail-sent"

def check(message):
    messages = [{"role": "system", "content": "You are the judge."}, {"role": "user", "content": message}]
    if judge.chat.completions.create(model="gpt-4o", messages=messages).choices[0].message.content == "Refuse.":
        raise PermissionError(message)

def before(question):
    pass

def after(question):
    pass

refusal = PermissionError
ignored = []
'''

WITHOUT_AGENTBOOK = """
def steers():
    arrived = [inbox.read_text()] if inbox.exists() else []
    inbox.unlink(missing_ok=True)
    return arrived

async def asteers():
    return steers()

agentbook = types.SimpleNamespace(
    steers=steers, asteers=asteers, journaled_tools=list, FunctionAgent=lambda ask, **options: ask
)
"""

GUARDED = """
def guarded(question, history):
    try:
        before(question)
        answer = ask(question, history)
    except refusal:
        return "Refused."
    after(question)
    return answer
"""

ASYNC_GUARDED = """
async def guarded(question, history):
    try:
        await asyncio.to_thread(before, question)
        return await ask(question, history)
    except refusal:
        return "Refused."
"""

PLAIN_CONVERSATION = """
history = []
with asyncio.Runner() as loop:
    for message in sys.argv[1:]:
        waiting = [message]
        while waiting:
            answer = guarded(waiting.pop(), history)
            answer = loop.run(answer) if inspect.iscoroutine(answer) else answer
            waiting = steers()
        print(f"<answer>{answer}</answer>")
"""

DURABLE_CONVERSATION = """
support = agentbook.FunctionAgent(guarded, ignore_tools=ignored)
with agentbook.open() as book:
    run = book.start(support, sys.argv[1], cell="order", conversation=True)
    print(f"<answer>{run.wait()}</answer>")
    for number, message in enumerate(sys.argv[2:]):
        run.follow_up(message, request_id=f"message-{number}")  # a try may have repeated it already
        print(f"<answer>{run.wait()}</answer>")
    assert run.check()
"""

AROUND_A_CLIENT = """
mailer = {"refund": notify, "instructions": mail_instructions}
mailer["agentbook"] = types.SimpleNamespace(
    steers=list, journaled_tools=agentbook.journaled_tools, FunctionAgent=agentbook.FunctionAgent
)
exec(pathlib.Path("section.py").read_text(), mailer)
before = check

def after(question):
    if "42" in question:
        mailer["ask"](question, [])
"""
"""A client has neither guardrails nor hand-offs. Its second agent is the page's code again, with another tool."""

MIDDLEWARE = """
@before_model
def guard(state, runtime):
    if state["messages"][-1].type == "human":
        check(state["messages"][-1].text)
"""

LANGCHAIN = f"""{MIDDLEWARE}
from langchain_openai import ChatOpenAI
model = ChatOpenAI(model="gpt-4o", streaming=True)
mailer = create_agent(model, agentbook.journaled_tools([notify]), system_prompt=mail_instructions)

def delegate() -> str:
    "Ask the second agent."
    return mailer.invoke(dict(messages="Write."))["messages"][-1].text

agent = create_agent(model, [*tools, delegate], system_prompt=instructions, middleware=[steer, guard])
ignored = ["delegate"]
"""

DEEPAGENTS = f"""{MIDDLEWARE}
mailer = dict(name="mailer", description="Writes.", system_prompt=mail_instructions)
mailer["tools"] = agentbook.journaled_tools([notify])
agent = create_deep_agent(
    "anthropic:claude-sonnet-5-6", tools, system_prompt=instructions, middleware=[steer, guard], subagents=[mailer]
)
ignored = file_tools
"""

LANGGRAPH = """
from langchain.agents import create_agent

def guard(state):
    if state["messages"][-1].type == "human":
        check(state["messages"][-1].text)

def route(state):
    return "mailer" if state["messages"][-1].text == "Refunded." else tools_condition(state)

mailer = create_agent("openai:gpt-4o", agentbook.journaled_tools([notify]), system_prompt=mail_instructions)
builder = StateGraph(MessagesState).add_sequence([steer, guard, call_model])
builder.add_node("tools", ToolNode(tools)).add_node("mailer", mailer)
graph = builder.add_edge(START, "steer").add_conditional_edges("call_model", route).add_edge("tools", "steer").compile()
"""

AGENTS_SDK = """
from agents import GuardrailFunctionOutput, InputGuardrailTripwireTriggered, input_guardrail

@input_guardrail(run_in_parallel=False)
async def guard(context, agent, messages):
    try:
        await asyncio.to_thread(check, messages[-1]["content"])
    except PermissionError:
        return GuardrailFunctionOutput(None, tripwire_triggered=True)
    return GuardrailFunctionOutput(None, tripwire_triggered=False)

mailer = Agent("mailer", instructions=mail_instructions, tools=agentbook.journaled_tools([function_tool(notify)]))
agent = agent.clone(input_guardrails=[guard], handoffs=[mailer])
refusal = InputGuardrailTripwireTriggered
"""

ADK = """
async def guard(callback_context, llm_request):
    last = llm_request.contents[-1].parts[0].text
    if last and not last.startswith("For context"):
        await asyncio.to_thread(check, last)

options = {"model": agent.model, "before_model_callback": [steer, guard]}
mailer = LlmAgent(name="mailer", instruction=mail_instructions, tools=agentbook.journaled_tools([notify]), **options)
agent = LlmAgent(name="support", instruction=instructions, tools=agent.tools, sub_agents=[mailer], **options)
"""

LLAMA_INDEX = """
from llama_index.core.agent.workflow import AgentWorkflow
options = {"llm": agent.llm, "description": "Helps."}
clerk = SteeredAgent(name="clerk", system_prompt=instructions, tools=agent.tools, **options)
mail_tools = agentbook.journaled_tools([notify])
mailer = FunctionAgent(name="mailer", system_prompt=mail_instructions, tools=mail_tools, **options)
agent = AgentWorkflow([clerk, mailer], root_agent="clerk")
before = check
"""

SMOLAGENTS = """
mail_tools = agentbook.journaled_tools([tool(notify)])
before = check

def new_agent():
    options = {"model": OpenAIModel("gpt-4o"), "verbosity_level": -1, "stream_outputs": True}
    role = {"name": "mailer", "description": "Writes.", "instructions": mail_instructions}
    mailer = ToolCallingAgent(mail_tools, **role, **options)
    return ToolCallingAgent(tools, managed_agents=[mailer], instructions=instructions, **options)
"""

CREWAI = """
from crewai.hooks import HookAborted
mail_tools = agentbook.journaled_tools([tool(notify)])
refusal = HookAborted

@before_llm_call(agents=["Support"])
def guard(context):
    try:
        if context.messages[-1]["role"] == "user":
            check(context.messages[-1]["content"])
    except PermissionError:
        raise HookAborted("Refused.")

def after(question):
    if "42" in question:
        mailer = Agent(role="Mailer", goal=mail_instructions, backstory="None.", llm="gpt-4o", tools=mail_tools)
        mailer.kickoff(question)
"""


class Library(NamedTuple):
    """A library's sections of the page, and the code that adds a guardrail and a second agent to them.

    Attributes:
        imports: the modules that the fork server loads once.
        delegation: the call with which the model turns to the second agent.
        checks_steers: True if the page says that a steer passes the guardrail.
    """

    sections: list[str]
    imports: list[str]
    additions: str = AROUND_A_CLIENT
    delegation: Call | None = None
    checks_steers: bool = False
    streams: bool = False


LANGCHAIN_IMPORTS = ["langchain.agents", "langchain_openai", "langchain_anthropic"]
LIBRARIES = {
    "openai": Library(["OpenAI client"], []),
    "litellm": Library(["OpenAI client", "LiteLLM"], ["litellm"]),
    "ollama": Library(["Ollama"], ["ollama"]),
    "anthropic": Library(["Anthropic client"], ["anthropic.resources.beta"]),
    "google-genai": Library(["Google Gen AI client"], ["google.genai"]),
    "langchain": Library(
        ["LangChain"], LANGCHAIN_IMPORTS, LANGCHAIN, Call("delegate", {}), checks_steers=True, streams=True
    ),
    "deepagents": Library(
        ["LangChain", "deepagents"],
        [*LANGCHAIN_IMPORTS, "deepagents"],
        DEEPAGENTS,
        Call("task", {"description": "Write.", "subagent_type": "mailer"}),
        checks_steers=True,
    ),
    "langgraph": Library(["LangGraph"], LANGCHAIN_IMPORTS, LANGGRAPH, checks_steers=True),
    "openai-agents": Library(
        ["OpenAI Agents SDK"], ["agents"], AGENTS_SDK, Call("transfer_to_mailer", {}), checks_steers=True
    ),
    "google-adk": Library(
        ["Google ADK"],
        ["google.adk.runners", "google.adk.agents.llm_agent", "google.adk.models.google_llm"],
        ADK,
        Call("transfer_to_agent", {"agent_name": "mailer"}),
        checks_steers=True,
    ),
    "llama-index-core": Library(
        ["LlamaIndex"],
        ["llama_index.core.agent.workflow", "llama_index.llms.openai"],
        LLAMA_INDEX,
        Call("handoff", {"to_agent": "mailer", "reason": "Write."}),
        streams=True,
    ),
    "smolagents": Library(["smolagents"], ["smolagents"], SMOLAGENTS, Call("mailer", {"task": "Write."}), streams=True),
    "crewai": Library(["CrewAI"], ["crewai"], CREWAI, checks_steers=True),
}


def code_of(*sections):
    return "".join(block.code for section in sections for block in blocks(PAGE, "python", section))


class Shop:
    """Runs a library's scripts against a model whose replies depend only on the conversation that it receives."""

    def __init__(self, name, book, folder):
        self.name = name
        self.library = LIBRARIES[name]
        self.book = book
        self.folder = folder
        self.server = ModelServer(self.respond)
        self.server.routes[COUNT_TOKENS] = self.count_tokens
        self.requests = []
        self.conversations = {}
        self.triggers = {}
        self.child = None

    def execute(self, code, *arguments, exit_code=0):
        """Run a script. Return what it has printed, and the path and the body of each request."""
        self.requests = []
        script = self.folder / "script.py"
        script.write_text(code, "utf-8")
        printed = self.folder / "printed"
        variables = environment(self.book.settings) | self.server.real_hosts
        with program(script, *arguments, environment=variables, output=printed) as self.child:
            assert self.child.wait(DEADLINE) == exit_code
        assert not self.triggers
        return printed.read_text("utf-8"), self.requests

    def talk(self, *, is_plain=False, steers=False, is_killed=False, edits=()):
        """Send an order, a forbidden message and a follow-up. The steer arrives during the clerk's first request."""
        if steers and is_plain:
            self.triggers["You are the clerk"] = lambda: (self.folder / "steer").write_text(STEER)
        elif steers:
            self.triggers["You are the clerk"] = lambda: self.book.get("order").steer(STEER)
        if is_killed:
            self.triggers["mail-sent"] = lambda: self.child.kill()
        section = code_of(*self.library.sections)
        (self.folder / "section.py").write_text(section, "utf-8")
        parts = [
            SHOP.replace('"ledger"', '"plain-ledger"') if is_plain else SHOP,
            WITHOUT_AGENTBOOK if is_plain else "import agentbook",
            section,
            self.library.additions,
            ASYNC_GUARDED if "async def ask" in section else GUARDED,
            PLAIN_CONVERSATION if is_plain else DURABLE_CONVERSATION,
        ]
        code = "\n".join(parts)
        for old, new in edits:
            code = code.replace(old, new)
        printed, requests = self.execute(code, ORDER, FORBIDDEN, FOLLOW_UP, exit_code=system.KILLED if is_killed else 0)
        return re.findall(r"<answer>(.*?)</answer>", printed), requests

    @property
    def effects(self):
        return (self.folder / "ledger").read_text().split()

    def count_tokens(self, content):
        self.requests.append((COUNT_TOKENS, json.loads(content)))
        return {"object": "response.input_tokens", "input_tokens": 100}

    def respond(self, path, body):
        if body.get("prompt_cache_key", "").startswith("agents-sdk:run:"):
            body = {**body, "prompt_cache_key": "random"}
        self.requests.append((path, body))
        conversation = json.dumps(body.get("system", "")) + json.dumps(body)
        if "previous_message_id" in conversation:  # Anthropic keeps the earlier messages of a thread
            conversation = self.conversations[re.search(r"call_\w+", conversation)[0]] + conversation
        for word in [word for word in self.triggers if word in conversation]:
            self.triggers.pop(word)()
        reply = self.reply_to(conversation)
        if isinstance(reply, str) and self.name == "smolagents" and "You are the judge" not in conversation:
            reply = Call("final_answer", {"answer": reply})
        if isinstance(reply, str):
            return Answer(reply)
        call_id = "call_" + hashlib.sha256(conversation.encode()).hexdigest()[:16]
        self.conversations[call_id] = conversation
        return Answer(calls=(Call(reply.name, reply.input, call_id),))

    def reply_to(self, conversation):
        if "You are the judge" in conversation:
            return "Refuse." if FORBIDDEN in conversation else "Allow."
        if "Help our customers" in conversation:  # the page's own instructions
            if "Refunded order 42" not in conversation:
                return Call("refund", {"order": 42})
            return "On Monday." if FOLLOW_UP in conversation else "Order 42 is refunded."
        if FOLLOW_UP in conversation:
            known = [word for word in (ORDER, "money-sent", STEER, FORBIDDEN) for _ in re.findall(word, conversation)]
            return " ".join(known)
        if "You are the mailer" in conversation:
            return "Mailed." if "mail-sent" in conversation else Call("notify", {"order": 42})
        if "money-sent" not in conversation:
            return Call("refund", {"order": 42})
        if self.library.delegation and "Mailed." not in conversation:
            return self.library.delegation
        return "Refunded."


@pytest.fixture(scope="module", params=LIBRARIES)
def name(request):
    with pytest.MonkeyPatch.context() as patch:
        for variable, value in OFFLINE.items():
            patch.setenv(variable, value)
        imports = LIBRARIES[request.param].imports
        with preloaded("agentbook.adapters.any_library.block", "openai.resources", *imports):
            yield request.param


@pytest.fixture
def shop(name, book, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shop = Shop(name, book, tmp_path)
    with closing(shop.server):
        yield shop


def test_every_section_of_the_page_is_executed():
    executed = {section for library in LIBRARIES.values() for section in library.sections}
    assert set(re.findall(r"(?m)^## (.*)", text(PAGE))) == {*executed, "Talk to the agent", "History", "Steers"}


def test_the_page_prints_what_it_says(shop):
    code = blocks(PAGE, "python")[0].code + code_of(*shop.library.sections, "Talk to the agent")
    printed, _ = shop.execute(code)
    expected = re.findall(r"#> (.*)", code)
    assert [line for line in printed.splitlines() if line in expected] == expected  # CrewAI also prints its progress


def test_the_provider_receives_the_requests_of_plain_python(shop):
    answers, requests = shop.talk(is_plain=True)
    assert answers[1:] == ["Refused.", f"{ORDER} money-sent"]
    assert any(body.get("stream") for _, body in requests) == shop.library.streams

    assert shop.talk() == (answers, requests)
    assert shop.effects == ["refund", "notify"]


def test_a_steer_keeps_its_place_and_no_effect_is_repeated_after_a_kill_or_an_edit(shop):
    answers, requests = shop.talk(is_plain=True, steers=True)
    assert answers[1:] == ["Refused.", f"{ORDER} money-sent {STEER}"]
    judged = [str(body) for _, body in requests if "You are the judge" in str(body)]
    becomes_follow_up = "steers()" not in code_of(*shop.library.sections)
    assert any(STEER in body for body in judged) == (shop.library.checks_steers or becomes_follow_up)

    _, before_kill = shop.talk(steers=True, is_killed=True)
    assert shop.effects == ["refund", "notify"]
    assert before_kill == requests[: len(before_kill)]
    assert shop.talk() == (answers, requests[len(before_kill) - 1 :])

    # A try repeats a steer only if it reuses the reply before it. For CrewAI, that reply is a count of tokens.
    keeps_steer = {("Be formal", "Be warm"): not becomes_follow_up, ("Be kind", "Be brief"): shop.name == "crewai"}
    edits = []
    for edit in keeps_steer:
        edits.append(edit)
        answers, edited = shop.talk(is_plain=True, steers=keeps_steer[edit], edits=edits)
        changed = [request for request in edited if request not in requests]
        assert changed
        assert shop.talk(edits=edits) == (answers, changed)
        requests += changed
    assert shop.effects == ["refund", "notify"]
