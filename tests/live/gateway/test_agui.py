"""`/agui/{agent}`, with the official AG-UI client, which also checks the order and the form of all events."""

import asyncio
import json
import re
import socket
import subprocess
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pydantic_ai
import pytest
from ag_ui import core as ui
from pydantic_ai.models.function import DeltaToolCall, FunctionModel
from support.deadlines import DEADLINE
from support.gateways import serve_command
from support.planned_agents import planned_agent
from support.prerequisites import require_node
from support.shop_agents import AGENTS, refunded

from agentbook import Agent, OutcomeUnknown, ScriptedModel, ToolCall, tool, workflow
from agentbook.base.effect_markers import Effects, attribute
from agentbook.cell_identity.origin import acting_for
from agentbook.durable.runs.snapshots import Origin
from agentbook.gateway import agui, tokens
from agentbook.jetstream.client.streams import INPUTS
from agentbook.views.events import StreamEvent

WIDGETS = Path(__file__).parents[3] / "widgets"

TALKER = '''
import asyncio, pathlib
from agentbook import Agent, ScriptedModel, ToolCall, tool

@tool(replay="unsafe")
def pay() -> str:
    """Pay."""
    with open("paid", "a") as paid:
        paid.write("once")
    return "ok"

async def reply(request):
    while not pathlib.Path("killed").exists():
        yield "Well, "
        await asyncio.sleep(0.05)
    yield "It is paid."

talker = Agent("talker", model=ScriptedModel([ToolCall("pay", {}), reply]), tools=[pay])
'''


@tool(replay="safe")
async def size(*, call: ToolCall) -> int:
    """Ask for a shoe size."""
    return await call.ask("Which size?", int)


async def note(request):
    if request.messages[-1].role == "user" and request.messages[-1].content == "Shoes":
        return ToolCall("size", {})
    return "Noted: " + ", ".join(
        each.content for each in request.messages if each.role == "user" and " " not in each.content
    )


desk = Agent("desk", model=note, tools=[size])
SHEET = {"type": "document", "source": {"type": "data", "mimeType": "text/csv", "value": "YQ=="}}
BUBBLE = {"role": "assistant", "content": "No connection."}


@pytest.fixture(autouse=True)
def shop(gateway):
    gateway.book.register(*AGENTS, desk)
    refunded.clear()


@pytest.fixture(scope="module")
def chat(gateway):
    """Make one request from a browser's tab, which keeps its messages."""
    require_node()

    def request(agent, thread, *, tab="", at=gateway, token=None, watch=lambda event: None, **what):
        where = {"tab": thread + tab, "url": f"{at.url}/agui/{agent}", "token": token or at.token, "threadId": thread}
        print(json.dumps(where | what), file=client.stdin, flush=True)
        events = []
        while "event" in (line := json.loads(client.stdout.readline())):
            events.append(line["event"])
            watch(line["event"])
        return SimpleNamespace(events=events, shown=[shown(each) for each in line["messages"]], **line)

    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "encoding": "utf-8"}
    with subprocess.Popen(["node", "tests/agui_client.mjs"], cwd=WIDGETS, **pipes) as client:
        yield request
        client.kill()


def shown(message):
    calls = "".join("{name}{arguments}".format(**call["function"]) for call in message.get("toolCalls", ()))
    return f"{message['role']}: {message.get('content', '')}{calls}"


def resolved(seen, payload):
    return [{"interruptId": each["id"], "status": "resolved", "payload": payload} for each in seen.interrupts]


def cancelled(seen):
    return [{"interruptId": each["id"], "status": "cancelled"} for each in seen.interrupts]


def user(content):
    return {"role": "user", "content": content}


def notices(seen):
    return {event["name"]: event["value"] for event in seen.events if event["type"] == "CUSTOM"}


def customer(gateway, agent, thread):
    wanted = {"customer": "4711", "thread": thread, "agent": agent}
    return gateway.http.post("/chat-tokens", json=wanted).raise_for_status().json()["token"]


@pytest.mark.parametrize("agent", ["ours", "theirs"])
def test_a_thread_is_one_run_with_its_calls_approvals_and_follow_ups(gateway, chat, agent):
    asked = chat(agent, agent, say="Refund 42")
    assert ["refund" in each["message"] for each in asked.interrupts] == [True]
    assert asked.shown[-1] == 'assistant: refund{"order":42}'
    assert asked.interrupts[0]["toolCallId"] == asked.messages[-1]["toolCalls"][0]["id"]
    assert refunded == []
    ada = gateway.issue(f"ada-{agent}", "talk", run=agent)
    for _ in range(2):
        assert chat(agent, agent, token=ada, resume=resolved(asked, {"approved": True})).error is None
    seen = chat(agent, agent, token=ada, say="Thanks")
    assert seen.shown == [
        "user: Refund 42",
        'assistant: refund{"order":42}',
        "tool: paid back",
        "assistant: That is settled.",
        "user: Thanks",
        "assistant: Goodbye.",
    ]
    assert "".join(event.get("delta", "") for event in seen.events) == "Goodbye."
    assert chat(agent, agent, tab="another").shown == seen.shown
    assert refunded == [42]
    assert [each.by for each in gateway.book.get(agent).inputs()] == [f"ada-{agent}"] * 2


def test_the_question_about_another_book_has_its_own_payload(gateway, chat, tmp_path):
    notebook = tmp_path / "clone.ipynb"
    notebook.write_text(attribute([Effects("other:work", 1, "stamp", Counter(mail=1))]))
    agent = planned_agent("mail a", "mail b")
    with acting_for(Origin(notebook=str(notebook), host=socket.gethostname())):
        run = gateway.book.start(agent, "go", run_id="clone")
    asked = chat(agent.name, "clone")
    assert "allow_effects" in json.dumps(asked.interrupts[0]["responseSchema"])
    answer = resolved(asked, {"allow_effects": True})
    assert "403" in chat(agent.name, "clone", token=gateway.issue("bob", "talk", run="clone"), resume=answer).error
    assert not chat(agent.name, "clone", tab="staff", resume=answer).interrupts
    assert [call.status for call in run.calls() if call.name == "mail"] == ["completed"] * 2


def test_a_question_is_an_interrupt_and_a_workflows_output_a_message(chat):
    thread = "any text/is a thread"
    asked = chat("survey", thread, say="Ada")
    assert [(each["message"], each["responseSchema"]) for each in asked.interrupts] == [
        ("Your postcode?", {"type": "string"})
    ]
    assert "wrong_answer" in chat("survey", thread, resume=resolved(asked, [1])).error
    seen = chat("survey", thread, resume=resolved(asked, "N1"))
    assert seen.events[-1]["result"] == json.loads(seen.messages[-1]["content"]) == {"name": "Ada", "postcode": "N1"}


@pytest.mark.parametrize("elsewhere", [False, True])
def test_a_cancelled_approval_is_denied_unless_it_was_given_elsewhere(gateway, chat, elsewhere):
    thread = f"cancel-{elsewhere}"
    (asked,) = chat("ours", thread, say="Refund 42").interrupts
    if elsewhere:
        gateway.book.get(thread).approve(asked["id"])
    seen = chat("ours", thread, resume=[{"interruptId": asked["id"], "status": "cancelled"}])
    assert (seen.shown[-1], refunded) == ("assistant: That is settled.", [42] * elsewhere)


@pytest.mark.parametrize("agent", ["ours", "theirs"])
def test_a_denied_call_is_shown_once_with_its_result(chat, agent):
    asked = chat(agent, f"denied-{agent}", say="Refund 42")
    seen = chat(agent, f"denied-{agent}", resume=resolved(asked, False))
    assert seen.shown[:2] == asked.shown
    assert seen.messages[2]["toolCallId"] == asked.interrupts[0]["toolCallId"]


def test_a_halt_and_a_cancellation_are_not_taken_for_success(gateway, chat):
    @tool(replay="unsafe", on_unknown="halt")
    def wire() -> str:
        """Send money."""
        raise OutcomeUnknown("the bank hung up")

    gateway.book.register(Agent("banker", model=ScriptedModel([ToolCall("wire", {})]), tools=[wire]))
    assert chat("banker", "halts", say="Pay").events[-1].get("code") == "halted"
    gateway.book.get("halts").cancel()
    assert chat("banker", "halts").events[-1]["outcome"] == {"type": "cancelled"}


def test_a_stop_ends_the_answer_and_keeps_the_thread(gateway, chat):
    speaking = threading.Semaphore(0)

    async def model(request):
        yield "Once upon"
        if request.messages[-1].content != "The end?":
            speaking.release()
            await asyncio.Future()

    gateway.book.register(Agent("bard", model=model))
    run = gateway.book.start("bard", "A story", run_id="bard", conversation=True)
    assert speaking.acquire(timeout=DEADLINE)
    reader = gateway.issue("listener", "read", run="bard")
    assert "403" in chat("bard", "bard", token=reader, forwardedProps={"stop": True}).error
    stopped = chat("bard", "bard", forwardedProps={"stop": True})
    assert stopped.shown == ["user: A story", "assistant: Once upon"]
    assert stopped.events[-1]["outcome"] == {"type": "cancelled"}
    run.follow_up("Another")
    assert speaking.acquire(timeout=DEADLINE)
    assert gateway.http.post("/runs/bard/stop").status_code == 202
    seen = chat("bard", "bard", say="The end?")
    assert seen.shown.count("assistant: Once upon") == 3
    assert seen.events[-1]["result"] == "Once upon"


def test_a_stream_that_the_gateway_cuts_is_not_taken_for_success(gateway, chat):
    def revoke(event):
        if event["type"] == "RUN_STARTED":
            gateway.book.core.call(tokens.revoke, "leaver")

    gateway.book.register(Agent("slow", model=ScriptedModel(["At last."], delay=600)))
    seen = chat("slow", "cut", token=gateway.issue("leaver", "run"), say="Hello", watch=revoke)
    assert seen.events[-1].get("code") == "invalid_token"
    gateway.book.get("cut").cancel()


def test_after_a_killed_gateway_nothing_is_done_or_shown_twice(gateway, chat, tmp_path):
    def kill(event):
        if event["type"] == "TEXT_MESSAGE_CONTENT":
            doomed.process.kill()

    (tmp_path / "talker.py").write_text(TALKER, "utf-8")
    redelivering = {"AGENTBOOK_ACK_WAIT": "1"}  # the first worker sets the ack wait of its agent's queue
    with serve_command(gateway.book, "talker.py", cwd=tmp_path, env=redelivering) as doomed:
        assert chat("talker", "killed", at=doomed, say="Pay", watch=kill).shown[-1].startswith("assistant: Well")
    (tmp_path / "killed").touch()
    with serve_command(gateway.book, "talker.py", cwd=tmp_path) as again:
        seen = chat("talker", "killed", at=again)
    assert seen.shown == ["user: Pay", "assistant: pay{}", "tool: ok", "assistant: It is paid."]
    assert (tmp_path / "paid").read_text("utf-8") == "once"


def test_message_is_deduplicated_and_authorized(gateway):
    def post(*contents, thread="once", agent="echo", http=gateway.http):
        messages = [{"id": f"m{n}", "role": "user", "content": each} for n, each in enumerate(contents)]
        return http.post(f"/agui/{agent}", json={"threadId": thread, "runId": "r", "messages": messages}).status_code

    model = ScriptedModel(["One.", "Two."])
    gateway.book.register(Agent("echo", model=model))
    image = [{"type": "image", "source": {"type": "data", "mimeType": "image/gif", "value": "R0lGODlh"}}]
    assert [post("a"), post("a"), post("a", image), post("a", image)] == [200] * 4
    assert [post("edited"), post("a", "edited"), post("a", agent="ours")] == [409] * 3
    assert post([{"type": "image", "source": {"type": "url", "value": "http://10.0.0.1/"}}], thread="new") == 422
    assert post("a", thread="new", agent="nobody") == 404
    assert post("a", image, "c", http=gateway.client(gateway.issue("reader", "read"))) == 403
    assert post("a", thread="new", http=gateway.client(gateway.issue("talker", "talk"))) == 403
    assert post(http=gateway.client(gateway.issue("stranger", "run", run="another"))) == 403
    assert model.requests == 2
    assert gateway.book.get("once").inputs()[0].content.url == "data:image/gif;base64,R0lGODlh"


@pytest.mark.parametrize("agent", ["ours", "theirs"])
def test_a_customer_waits_for_an_approval_and_sees_only_the_replies(gateway, chat, agent):
    def decide(event):
        if event["type"] == "STEP_STARTED":
            run = gateway.book.get(thread)
            (asked,) = run.pending(DEADLINE)
            body = {"threadId": thread, "runId": "r", "messages": []}
            for id_ in (f"approve:{asked.subject}", asked.subject, "approve:refund"):
                resume = [{"interruptId": id_, "status": "resolved", "payload": True}]
                assert http.post(f"/agui/{agent}", json=body | {"resume": resume}).status_code == 403
            forged = [{"id": f"answer:approve:{asked.subject}", **user("true")}]
            assert http.post(f"/agui/{agent}", json=body | {"messages": forged}).status_code == 422
            assert (run.pending(), refunded) == ([asked], [])
            run.steer("SECRET note of an operator")
            run.approve(asked.subject)

    thread = f"customer-{agent}"
    http = gateway.client(token := customer(gateway, agent, thread))
    first = chat(agent, thread, token=token, say="Money back", watch=decide)
    assert (first.shown, refunded) == (["user: Money back", "assistant: That is settled."], [42])
    seen = chat(agent, thread, token=token, say="Thanks")
    again = chat(agent, thread, token=customer(gateway, agent, thread), tab="another")
    assert again.shown == seen.shown == [*first.shown, "user: Thanks", "assistant: Goodbye."]
    assert not re.search("refund|paid back|SECRET|TOOL", json.dumps(first.events + seen.events + again.events))
    assert "403" in chat("desk", thread, token=token).error
    assert "403" in chat(agent, "of-another", token=token, say="Hello").error


def test_a_customer_sees_neither_nested_agents_nor_deferred_calls_nor_the_back_ends_input(gateway, chat):
    async def secret(messages, _):
        yield "SECRET verdict"

    async def replies(messages, _):
        calls = [{0: DeltaToolCall("screen", "{}")}, {0: DeltaToolCall("wire", '{"account": "SECRET"}')}]
        yield [*calls, "Done."][sum(each.kind == "response" for each in messages)]

    async def screen() -> str:
        async with pydantic_ai.Agent(FunctionModel(stream_function=secret)).run_stream("SECRET prompt") as result:
            return await result.get_output()

    def wire(account: str) -> str:
        raise pydantic_ai.CallDeferred

    def answer(event):
        if event["type"] == "STEP_STARTED":
            (asked,) = run.pending(DEADLINE)
            resume = [{"interruptId": asked.subject, "status": "resolved", "payload": "forged"}]
            body = {"threadId": "nested", "runId": "r", "messages": [], "resume": resume}
            assert gateway.client(token).post("/agui/bank", json=body).status_code == 403
            run.answer(asked.subject, "SECRET receipt")

    tools = [pydantic_ai.Tool(screen, durable=False), wire]
    gateway.book.register(pydantic_ai.Agent(FunctionModel(stream_function=replies), name="bank", tools=tools))
    run = gateway.book.start("bank", "SECRET context", run_id="nested", conversation=True)
    seen = chat("bank", "nested", token=(token := customer(gateway, "bank", "nested")), watch=answer)
    assert seen.shown == ["assistant: Done."]
    assert "SECRET" not in json.dumps(seen.events)
    assert "assistant: SECRET verdict" in chat("bank", "nested", tab="staff").shown


def test_a_customer_answers_skips_or_stops_a_question(gateway, chat):
    def request(**what):
        return chat("desk", "shoes", token=token, **what)

    token = customer(gateway, "desk", "shoes")
    asked = request(say="Shoes")
    assert [request(resume=resolved(asked, 42)).shown[-1] for _ in range(2)] == ["assistant: Noted: Shoes"] * 2
    assert "already_answered" in request(resume=resolved(asked, 43)).error
    assert request(say="Hours", resume=cancelled(request(say="Shoes"))).shown[-1].endswith("Hours")
    stopped = request(resume=cancelled(request(say="Shoes")), forwardedProps={"stop": True})
    assert stopped.events[-1]["outcome"] == {"type": "cancelled"}
    assert request(say="Shoes").interrupts
    assert request(say="Socks", tab="another").shown[-1].endswith("Socks")
    assert "not_stoppable" in chat("survey", "skip", resume=cancelled(chat("survey", "skip", say="Ada"))).error


def test_an_error_has_a_reference_to_the_log_and_no_internals(gateway, chat, caplog):
    @tool(replay="safe")
    def look() -> str:
        """Look."""
        raise ValueError("SECRET of a tool")

    async def broken(request):
        if len(request.messages) == 1:
            return ToolCall("look", {})
        raise ValueError("SECRET of a model")

    gateway.book.register(Agent("broken", model=broken, tools=[look]))
    halted, unknown = chat("broken", "broken", say="Hello"), chat("nobody", "nobody", say="Hello")
    assert not re.search(r"SECRET|ValueError|\.py", json.dumps(halted.events))
    assert "survey" not in unknown.error
    for error, details in ((halted.events[-1]["message"], "SECRET of a model"), (unknown.error, "survey")):
        reference = re.search(r"Reference: \w+", error)[0]
        assert [details in line for line in caplog.messages if reference in line] == [True]
    gateway.book.get("broken").cancel()


def test_every_message_is_read_once_or_reported_as_ignored(gateway, chat):
    def request(**what):
        return chat("desk", "messages", **what)

    assert request().events[-1]["type"] == "RUN_FINISHED"
    imported = request(
        add=[user("old"), BUBBLE], say="a", tools=[{"name": "paint", "description": "", "parameters": {}}]
    )
    assert imported.shown == ["assistant: No connection.", "user: a", "assistant: Noted: a"]
    assert [len(each) for each in notices(imported)["agentbook.ignored"].values()] == [1, 1]
    assert "unsupported_content" in request(add=[user([SHEET])]).error
    assert "empty_message" in request(say=" ").error
    assert request(say="b").shown[-3:] == ["assistant: Noted: a", "user: b", "assistant: Noted: a, b"]
    assert request(add=[user("c"), BUBBLE], say="d").shown[-1] == "assistant: Noted: a, b, c, d"
    # Settled inputs expire after seven days.
    connection = gateway.book.core.connection
    expired = {"filter": connection.names.subject("input", "messages", ">")}
    gateway.book.core.service.call(connection.api.call, f"STREAM.PURGE.{connection.names.stream(INPUTS)}", expired)
    assert request(say="e").shown[-1] == "assistant: Noted: a, b, c, d, e"


def test_regenerating_editing_and_a_second_tab_show_what_the_agent_has_read(chat):
    first = chat("desk", "edits", say="a")
    again = chat("desk", "edits", keep=1)
    assert (again.shown, list(notices(again))) == (first.shown, ["agentbook.already_received"])
    edited = chat("desk", "edits", keep=0, say="b")
    assert edited.shown == [*first.shown, "user: b", "assistant: Noted: a, b"]
    assert "differs" in chat("desk", "edits", keep=2, add=[edited.messages[2] | {"content": "x"}]).error
    assert chat("desk", "edits", say="c").shown == [*edited.shown, "user: c", "assistant: Noted: a, b, c"]


def test_many_wrong_and_new_messages_are_corrected_with_few_snapshots(chat):
    def snapshots(seen):
        return sum(event["type"] == "MESSAGES_SNAPSHOT" for event in seen.events)

    for text in "abc":
        chat("desk", "snapshots", say=text)
    delivered = chat("desk", "snapshots", add=[user(text) for text in "defghijk"])
    forged = [each | {"content": "wrong"} if each["role"] == "assistant" else each for each in delivered.messages]
    corrected = chat("desk", "snapshots", keep=0, add=forged)
    assert delivered.shown == corrected.shown == chat("desk", "snapshots", tab="another").shown
    assert snapshots(corrected) <= 2
    assert snapshots(delivered) <= 4


def test_streamed_text_is_retracted_early_after_each_failed_request():
    client = agui._Chat("thread", [], set(), tokens.Grant(name="ada", right="talk"))
    for _ in range(2):
        for kind in ("token", "model_failed"):
            list(client.apply(StreamEvent(kind=kind, run="thread", value="Well")))
        assert client.may_correct_early
        assert [snapshot.messages for snapshot in client.corrections()] == [[]]


def test_ignored_messages_are_not_compared_with_each_other():
    comparisons = []

    class CountedId(str):
        __hash__ = str.__hash__

        def __eq__(self, other):
            comparisons.append(other)
            return super().__eq__(other)

    history = [ui.UserMessage(id=str(number), content="old") for number in range(100)]
    client = agui._Chat("thread", history, set(), tokens.Grant(name="ada", right="talk"))
    client.remove([CountedId(message.id) for message in history])
    assert len(comparisons) <= 2 * len(history)


def test_a_request_with_too_many_new_messages_delivers_none(gateway):
    messages = [{"id": str(number), **user("a")} for number in range(101)]
    refused = gateway.http.post("/agui/desk", json={"threadId": "flood", "runId": "r", "messages": messages})
    assert refused.status_code == 413
    assert gateway.http.get("/runs/flood").status_code == 404


def test_what_a_request_repeats_is_read_from_the_server_once(gateway):
    def downloaded(**what):
        statistics = gateway.book.core.connection._transport._client.stats
        before = statistics["in_bytes"]
        body = {"threadId": "repeats", "runId": "r", "messages": []}
        gateway.http.post("/agui/desk", json=body | what).raise_for_status()
        return statistics["in_bytes"] - before

    downloaded(messages=[{"id": "first", **user("Shoes")}])
    (asked,) = gateway.book.get("repeats").pending()
    assert downloaded(resume=[{"interruptId": asked.subject, "status": "resolved", "payload": 42}] * 500) < 200_000
    large = {"id": "second", **user(" a" * 10_000)}
    assert downloaded(messages=[large, *[large | user("a")] * 99]) < 1_000_000


def test_two_tabs_that_start_a_thread_at_once_are_both_read(gateway):
    def post(text):
        body = {"threadId": "tabs", "runId": "r", "messages": [{"id": text, **user(text)}]}
        return gateway.http.post("/agui/desk", json=body).status_code

    with ThreadPoolExecutor() as tabs:
        assert list(tabs.map(post, "abcd")) == [200] * 4
    assert sorted(gateway.book.get("tabs").wait().removeprefix("Noted: ").split(", ")) == list("abcd")


def test_a_typed_number_starts_a_workflow_that_takes_one(gateway, chat):
    @workflow()
    async def double(run, number: int):
        return 2 * number

    gateway.book.register(double)
    assert "invalid_input" in chat("double", "double", say="five").error
    assert chat("double", "double", say="5").events[-1]["result"] == 10
    assert chat("double", "double").shown == ["user: 5", "assistant: 10"]
