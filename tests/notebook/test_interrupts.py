"""Wherever the agent is, a restart or an interrupt loses no answer and repeats no effect.

The agent pays, sends an email, and answers. Its model is a provider's client, and the server outlives the kernel.
"""

from __future__ import annotations

import threading
from collections import Counter
from itertools import product

import pytest
from support.agents.ledger import Ledger
from support.deadlines import DEADLINE
from support.kernels import ManagedKernel
from support.providers.script import Answer, Call
from support.providers.server import ModelServer

from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded

TOOLS = """
%load_ext agentbook
import json, os, time
import agentbook, agentbook.book.waiting.prompts
from support.agents.ledger import note

agentbook.book.waiting.prompts._CARD_SECONDS = 0.1

def hold(case):
    while not os.path.exists(os.path.join(os.environ["GATES"], case)):
        time.sleep(0.01)

def charge(case: str) -> str:
    note("payment", case)
    if "unsafe" in case:
        hold(case)
    return "charged"

def pay(case: str) -> str:
    note("payment", case, key())
    hold(case)
    return "paid"

def email(case: str, to: str) -> str:
    note("email", case, to)
    return "sent"

def ask_and_email(case: str, to: str) -> str:
    return email(case, to)
"""

AGENTS = {
    "ours": """
from agentbook import Agent, ToolCall, tool

def pay(case: str, *, call: ToolCall) -> str:
    note("payment", case, call.key)
    hold(case)
    return "paid"

unsafe = tool(replay="unsafe")
tools = [unsafe(charge), tool(replay="safe")(pay), unsafe(email), tool(replay="unsafe", approve=True)(ask_and_email)]
agent = Agent("ours", model="openai-chat:small", tools=tools)
""",
    "pydantic": """
from pydantic_ai import Agent, Tool

key = agentbook.Durable.key
keyed = Tool(pay, metadata={"agentbook": {"replay": "safe"}})
tools = [charge, keyed, email, Tool(ask_and_email, requires_approval=True)]
agent = Agent("openai-chat:small", name="pydantic", tools=tools)
""",
    "function": """
import openai

key = agentbook.journaled.key
client = openai.OpenAI()
functions = [charge, pay, email, ask_and_email]
wrapped = agentbook.journaled_tools(functions, safe=["pay"], approve=["ask_and_email"])
by_name = {function.__name__: tool for function, tool in zip(functions, wrapped)}
schemas = [{"type": "function", "function": {"name": name, "parameters": {"type": "object"}}} for name in by_name]

def ask(question, history):
    history.append({"role": "user", "content": question})
    while True:
        reply = client.chat.completions.create(model="small", messages=history, tools=schemas).choices[0].message
        history.append(reply.model_dump(exclude_none=True))
        if not reply.tool_calls:
            return reply.content
        call = reply.tool_calls[0]
        result = by_name[call.function.name](**json.loads(call.function.arguments))
        history.append({"role": "tool", "tool_call_id": call.id, "content": str(result)})

agent = agentbook.FunctionAgent(ask, name="function")
""",
}
PLACES = ("request", "unsafe", "keyed", "approval")
EVENTS = ("restart", "kill", "rerun", "edit", "message")


class Provider:
    """Answers "Pay CASE TO" with a payment, an email and "Done.", and holds the second request until it is released."""

    def __init__(self):
        self.requests = Counter()
        self.released = threading.Event()
        self.server = ModelServer(self.respond)

    def respond(self, _, body):
        messages = body["messages"]
        asked_at = max(index for index, message in enumerate(messages) if message["role"] == "user")
        last_line = messages[asked_at]["content"].splitlines()[-1]
        results = sum(message["role"] == "tool" for message in messages[asked_at:])
        self.requests[last_line, results] += 1
        if not last_line.startswith("Pay"):
            return Answer("All right.")
        _, case, to = last_line.split()
        if results == 0:
            return Answer(calls=(Call("pay" if "keyed" in case else "charge", {"case": case}),))
        if results > 1:
            return Answer("Done.")
        if "request" in case:
            self.released.wait(DEADLINE)
        return Answer(calls=(Call("ask_and_email" if "approval" in case else "email", {"case": case, "to": to}),))


@pytest.fixture(scope="module")
def provider():
    provider = Provider()
    yield provider
    provider.released.set()
    provider.server.close()


@pytest.fixture(scope="module")
def kernel(tmp_path_factory, provider):
    kernel = ManagedKernel(tmp_path_factory.mktemp("kernel"), **provider.server.environment).start()
    yield kernel
    kernel.stop()
    embedded.down(Settings(dir=kernel.folder / "store"), force=True)


def run_all(kernel, cells):
    """Execute cells by their ids, and approve all that they ask. Return the questions."""
    questions = []
    for cell_id, code in cells.items():
        cell = kernel.begin(code, allow_stdin=True, cellId=cell_id)
        while kernel.until(lambda cell=cell: cell.has_ended or kernel.is_prompting) and not cell.has_ended:
            prompt = kernel.prompt()
            questions.append(prompt["content"]["prompt"])
            kernel.type(prompt, "y")
        assert not cell.wait().errors
        assert "UsageError" not in cell.text
    return questions


def cases():
    """Yield each agent at each place with each event. The two magics take turns."""
    for (first, kind), (second, place), (third, event) in product(*map(enumerate, (AGENTS, PLACES, EVENTS))):
        yield kind, place, event, "followup" if (first + second + third) % 2 else "turn"


@pytest.mark.rule("an-interrupt-pauses-the-run")
@pytest.mark.sampled
@pytest.mark.parametrize(("kind", "place", "event", "magic"), list(cases()))
def test_a_restart_or_an_interrupt_loses_no_answer_and_repeats_no_effect(kernel, provider, kind, place, event, magic):
    case = f"{kind}-{place}-{event}"
    ledger = Ledger(kernel.folder / "ledger")

    (kernel.folder / f"{case}.ipynb").touch()  # in one notebook, a case would ask about the effects of the others

    def notebook(to):
        cells = {"agent": f"{TOOLS}{AGENTS[kind]}os.environ['JPY_SESSION_NAME'] = '{case}.ipynb'"}
        if magic == "turn":
            return cells | {case: f"%%turn agent --wait -o run\nPay {case} {to}"}
        return cells | {f"{case}-0": f"%%turn agent --wait -o run\n{case}", case: f"%followup --wait Pay {case} {to}"}

    def effects(of):
        return [entry.key for entry in ledger.entries() if (entry.kind, entry.name) == (of, case)]

    cells = notebook("ada")
    waiting_code = cells.pop(case)
    run_all(kernel, cells)
    provider.released.clear()
    waiting = kernel.begin(waiting_code, allow_stdin=True, cellId=case)
    if place == "approval":
        kernel.prompt()
    elif place == "request":
        kernel.until(lambda: provider.requests[f"Pay {case} ada", 1])
    else:
        kernel.until(lambda: effects("payment"))

    if event in ("restart", "kill"):
        kernel.restart(killed=event == "kill")
    else:
        kernel.interrupt()
        assert waiting.wait().errors[0].startswith("Paused run")
    provider.released.set()
    kernel.open_gate(case)
    if event not in ("restart", "kill"):
        assert "is paused" in kernel.execute("run.wait()").errors[0]
    assert effects("email") == [], "no effect starts during a pause"

    cells = notebook("bob" if event == "edit" else "ada")
    if event == "message":
        cells[f"{case}-no"] = "%followup --wait No, do not send it."
        questions = run_all(kernel, dict([*cells.items()][-1:]))
    else:
        questions = run_all(kernel, cells)
    assert kernel.value("run.wait()") == repr("All right." if event == "message" else "Done.")
    assert effects("email") == {"edit": ["bob"], "message": []}.get(event, ["ada"])
    payments = effects("payment")
    assert len(set(payments) if place == "keyed" else payments) == 1
    if event != "edit":
        assert kernel.value("'--try' in run.id") == "False"
        assert len(questions) == (place == "approval" and event != "message")
        unfinished = 1 if place == "request" else None
        repeated = {results for (text, results), sent in provider.requests.items() if case in text and sent > 1}
        assert repeated <= {unfinished}

    before = provider.requests.copy(), ledger.entries()
    assert run_all(kernel, cells) == []
    assert (provider.requests, ledger.entries()) == before
