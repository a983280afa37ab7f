"""Recordings of `journaled` blocks and of `FunctionAgent`, with the official clients and a server that counts."""

import asyncio
import io
import json
import os
import ssl
import threading
import uuid
from contextlib import suppress
from datetime import date

import aiohttp
import openai
import pydantic_ai
import pytest
import requests
from google import genai
from pydantic_ai.capabilities import ProcessHistory
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider
from support.deadlines import DEADLINE
from support.library_loops import LOOPS, Setup
from support.providers.script import Answer, Call, Refusal
from support.providers.server import KEY, ModelServer

import agentbook
from agentbook import (
    Agent,
    ConfigError,
    Durable,
    FunctionAgent,
    RunHalted,
    ToolCall,
    crashlab,
    journaled,
    journaled_tools,
    tool,
)
from agentbook.base.errors import NotRecorded

pytestmark = pytest.mark.usefixtures("live_afterwards")

RULE = "a-recording-answers-only-its-request"
REFUND = Answer("", (Call("refund", {"order": 42}),))
_NO_CERTIFICATES = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


@pytest.fixture
def file(tmp_path, provider):
    """The path of a recording that is being made."""
    agentbook.record(tmp_path / "answers.jsonl")
    return tmp_path / "answers.jsonl"


@pytest.fixture
def client(provider):
    with Setup([], provider.url).client(openai.OpenAI) as client:
        yield client


def replay(file, provider, **options):
    provider.asked.clear()
    return agentbook.record(file, recorded=True, **options).description


def ask(client, text="Hello.", model="gpt-6.1-terra"):
    reply = client.chat.completions.create(model=model, messages=[{"role": "user", "content": text}])
    return reply.choices[0].message.content


def refund_tool(ran, **options):
    def refund(order: int) -> dict:
        ran.append(order)
        if order < 0:
            raise KeyError(order)
        return {"on": date(2030, 5, 1), "key": journaled.key()}

    return journaled_tools([refund], **options)


@pytest.mark.rule(RULE)
@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("loop", [name for name in LOOPS if "checkpointer" not in name])
def test_a_block_is_recorded_from_its_journal_and_replayed_under_another_id(book, provider, tmp_path, loop, stream):
    def run(run_id):
        with journaled(run_id):
            return LOOPS[loop]("Refund 42.", Setup(tools, provider.url, stream=stream))

    def refund(order: int) -> str:
        """Refund an order."""
        ran.append(order)
        return f"paid under {journaled.key()}"

    ran = []
    tools = journaled_tools([LOOPS[loop].as_tool(refund)])
    provider.say(REFUND, Answer("Refunded.", thinking="Hm."))
    run("live")
    file = tmp_path / "answers.jsonl"
    agentbook.record(file)
    run("live")
    content = file.read_text("utf-8")
    run("live")
    assert file.read_text("utf-8") == content
    assert (KEY in content, content.count("Refund 42."), list(tmp_path.glob("answers*"))) == (False, 1, [file])

    replay(file, provider, live=["refund"])
    assert (run("tools-run"), ran) == ("Refunded.", [42, 42])
    assert replay(file, provider).startswith("recorded · 2 answers")
    assert (run("tools-do-not-run"), ran, provider.asked) == ("Refunded.", [42, 42], [])
    assert "(recorded)" in str(book.get("tools-run").costs())


def test_an_effect_returns_its_value_and_raises_its_error(book, provider, file, client):
    def run(run_id):
        with journaled(run_id):
            ask(client)
            with pytest.raises(KeyError, match="-1"):
                refund(-1)
            return refund(42)["on"], refund(7)["on"]

    ran = []
    [refund] = refund_tool(ran)
    provider.say(Answer("", (Call("refund", {"order": -1}), Call("refund", {"order": 42}))))
    agentbook.record(file, live=["refund"])
    run("live")
    replay(file, provider)
    with pytest.raises(NotRecorded, match=r"input\.order: .* → 7"):  # no model has read that result
        run("live-when-recorded")
    agentbook.record(file)
    run("live")
    replay(file, provider)
    assert (run("again"), ran) == ((date(2030, 5, 1),) * 2, [-1, 42, 7])


def test_a_recorded_effect_still_needs_its_approval(book, provider, file):
    ran = []
    tools = refund_tool(ran, approve=["refund"])
    agent = FunctionAgent(lambda text: LOOPS["openai"](text, Setup(tools, provider.url)), name="clerk")
    provider.say(REFUND, Answer("Refunded."))
    for _ in range(2):
        run = book.start(agent, "Refund 42.")
        assert len(run.pending(DEADLINE)) == 1
        run.approve("1.1")
        assert run.wait() == "Refunded."
        replay(file, provider)
    assert ran == [42]


@pytest.mark.rule(RULE)
def test_a_changed_request_is_refused_whatever_the_code_catches(book, provider, file, client):
    provider.say(Answer("Hi."))
    with journaled("live"):
        ask(client)
    replay(file, provider)
    changed = r"messages\[0\]\.content: 'Hello\.' → 'Hello!'"
    with pytest.raises(NotRecorded, match=changed), journaled("changed"), suppress(BaseException):
        ask(client.with_options(max_retries=2), "Hello!")
    with pytest.raises(RunHalted, match=changed):
        book.start(FunctionAgent(lambda text: ask(client, text), name="greeter"), "Hello!").wait()
    assert provider.asked == []
    agentbook.record(file)
    with journaled("changed"):  # the refusal is not replayed
        assert ask(client, "Hello!") == "Hi."


def in_a_tool(client, url):
    def search():
        return ask(client)

    journaled_tools([search], read_only=["search"])[0]()


def in_a_plain_thread(client, url):
    def work():
        try:
            ask(client)
        except BaseException as error:  # noqa: BLE001 - raised below
            errors.append(error.args[0])

    errors = []
    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    raise errors[0]


def through_aiohttp(client, url):
    async def post():
        async with aiohttp.ClientSession() as session:
            await session.post(f"{url}/v1/embeddings", json={"model": "small", "input": "tea"})

    asyncio.run(post())


UNSENT = {
    "conversation": (lambda client, url: ask(client), "no recording is selected"),
    "poll": (lambda client, url: client.batches.retrieve("batch_1"), "no recording is selected"),
    "requests": (lambda client, url: requests.post(f"{url}/api/embed", json={"model": "m"}), "no recording is"),
    "aiohttp": (through_aiohttp, "no recording is selected"),
    "other route": (lambda client, url: client.get("/organization", cast_to=object), "route is not journaled"),
    "tool": (in_a_tool, "--tools search"),
    "thread": (in_a_plain_thread, "outside of any block"),
}


@pytest.mark.rule(RULE)
@pytest.mark.parametrize("way", UNSENT)
def test_forced_recorded_mode_lets_no_request_of_a_block_reach_a_provider(book, provider, client, monkeypatch, way):
    send, reason = UNSENT[way]
    provider.say(Answer("Hi."))
    routes = ["/v1/batches/batch_1", "/api/embed", "/v1/embeddings", "/v1/organization"]
    provider.routes |= dict.fromkeys(routes, lambda _: {})
    monkeypatch.setenv("AGENTBOOK_MODELS", "recorded")
    with pytest.raises((ConfigError, NotRecorded), match=reason), journaled("r", http_clients=[]):
        send(client, provider.url)
    assert provider.asked == []


def test_equal_requests_keep_their_own_replies(book, tmp_path):
    def opinions(run_id, count=3):
        with journaled(run_id):
            return [ask(client) for _ in range(count)]

    server = ModelServer(lambda *_: Answer(uuid.uuid4().hex))
    agentbook.record(tmp_path / "answers.jsonl")
    with Setup([], server.url).client(openai.OpenAI) as client:
        live = [opinions("first"), opinions("second")]
        server.close()
        agentbook.record(tmp_path / "answers.jsonl", recorded=True)
        assert opinions("third", 1) == live[0][:1]
        assert [opinions("third"), opinions("fourth")] == live  # the journal has the first reply
        with pytest.raises(NotRecorded, match="same request 4 times"):
            opinions("fifth", 4)


def test_a_failure_is_recorded_until_a_retry_succeeds(book, provider, file, client):
    def run(run_id):
        with journaled(run_id):
            try:
                return ask(client, model="retired")
            except openai.NotFoundError:
                return ask(client.with_options(max_retries=1))

    provider.say(Refusal(404, "no such model for {key}"), Refusal(429, retry_after=0.001), Answer("Hi."))
    run("live")
    content = file.read_text("utf-8")
    assert (content.count('"failure"'), KEY in content) == (1, False)
    replay(file, provider)
    assert (run("again"), provider.asked) == ("Hi.", [])


def test_a_stream_that_the_code_leaves_is_replayed_up_to_there(book, provider, file, client):
    def first_word(run_id):
        request = {"model": "local", "messages": [{"role": "user", "content": "Count."}], "stream": True}
        with journaled(run_id), client.chat.completions.create(**request) as chunks:
            return next(filter(None, (chunk.choices[0].delta.content for chunk in chunks)))

    provider.say(Answer("One two three."))
    live = first_word("live")
    replay(file, provider)
    assert (first_word("again"), provider.asked) == (live, [])


def test_a_follow_up_is_recorded_with_its_history(book, provider, file, client):
    def chat(text, history):
        history.append({"role": "user", "content": text})
        history.append(client.chat.completions.create(model="local", messages=history).choices[0].message)
        return history[-1].content

    def talk(first):
        run = book.start(agent, first, conversation=True)
        run.wait()
        run.follow_up("Say it again.")
        return run.wait()

    agent = FunctionAgent(chat)
    for name in ("Ada", "Ben"):
        provider.say(Answer("Hi."), Answer(f"Hi, {name}."))
        assert talk(f"I am {name}.") == f"Hi, {name}."
    assert file.read_text("utf-8").count('"appended"') == 2
    replay(file, provider)
    assert [talk("I am Ben."), talk("I am Ada."), provider.asked] == ["Hi, Ben.", "Hi, Ada.", []]


def test_embeddings_uploads_polls_and_descriptions_are_replayed_as_received(book, provider, file, client):
    def run(run_id, *, waits=True):
        with journaled(run_id):
            received = [client.models.list().data, client.embeddings.create(model="small", input="tea")]
            received.append(client.files.create(file=b"lease", purpose="batch"))
            received.append(requests.post(f"{provider.url}/api/show", json={"model": "qwen3"}).json())
            received.append(client.audio.speech.create(model="tts", voice="ash", input="Hi.").content)
            while client.batches.retrieve("batch_1").status != "completed" and waits:
                pass
        return received

    states = iter(["validating", "in_progress", "completed"])
    provider.routes |= {
        "/v1/models": lambda _: {"data": [{"id": "gpt-6.1-terra"}]},
        "/v1/embeddings": lambda _: {"data": [{"embedding": [0.1, 1e-30]}], "usage": {"prompt_tokens": 1}},
        "/v1/files": lambda _: {"id": uuid.uuid4().hex},
        "/api/show": lambda _: {"capabilities": ["tools"]},
        "/v1/audio/speech": lambda _: (200, b"\xff\xfb\x00", {"Content-Type": "audio/mpeg"}),
        "/v1/batches/batch_1": lambda _: {"id": "batch_1", "status": next(states)},
    }
    live = run("live", waits=False)
    replay(file, provider)
    assert run("looks-once", waits=False) == live
    with pytest.raises(NotRecorded, match="before the job"):
        run("waits-in-vain")
    agentbook.record(file)
    run("live")
    assert "pending" not in file.read_text("utf-8")
    replay(file, provider)
    assert (run("waits"), provider.asked) == (live, [])


def test_an_upload_to_gemini_is_replayed_without_its_session(book, provider, file, monkeypatch):
    def receive(part):
        if part == b"end":
            return 200, {"file": {"name": f"files/{uuid.uuid4().hex}"}}, {"x-goog-upload-status": "final"}
        url = f"{provider.url}/upload/v1/files?upload_id=session-1&upload_protocol=resumable"
        return 200, {}, {"x-goog-upload-url": url, "x-goog-upload-status": "active"}

    def upload(run_id):
        options = {"client_args": {"verify": _NO_CERTIFICATES}, "async_client_args": {"ssl": _NO_CERTIFICATES}}
        with genai.Client(http_options=options) as client, journaled(run_id):
            return client.files.upload(file=io.BytesIO(b"one end"), config={"mime_type": "text/plain"}).name

    monkeypatch.setattr("google.genai._api_client.CHUNK_SIZE", 4)
    provider.routes["/upload/v1/files"] = receive
    name = upload("live")
    replay(file, provider)
    assert (upload("again"), provider.asked) == (name, [])
    assert "session-1" not in file.read_text("utf-8")


def greet(text):
    with openai.OpenAI() as client:
        return ask(client, text)


def started(kind):
    if kind == "function":
        return FunctionAgent(greet)
    if kind == "own":
        return Agent("greeter", model="openai:gpt-6.1-terra")
    return pydantic_ai.Agent("openai:gpt-6.1-terra", name="greeter")


@pytest.mark.parametrize("kind", ["function", "own", "pydantic-ai"])
def test_a_run_that_has_finished_is_recorded_when_it_is_started_again(book, provider, tmp_path, kind):
    agent = started(kind)
    provider.say(Answer("Hi."))
    book.redact("hunter2-hunter2")
    book.start(agent, "Hello, hunter2-hunter2.", run_id="live").wait()
    agentbook.record(tmp_path / "answers.jsonl")
    book.start(agent, "Hello, hunter2-hunter2.", run_id="live").wait()
    assert len(provider.asked) == 1
    assert "hunter2" not in (tmp_path / "answers.jsonl").read_text("utf-8")
    replay(tmp_path / "answers.jsonl", provider)
    assert (book.start(agent, "Hello, hunter2-hunter2.").wait(), provider.asked) == ("Hi.", [])


@pytest.mark.parametrize("kind", ["function", "own"])
def test_recording_again_changes_only_the_replies_that_differ(book, provider, tmp_path, kind):
    def run_all(answer):
        provider.say(REFUND, Answer(answer))
        agentbook.record(file)
        book.start(agent, "Refund 42.").wait()
        return file.read_text("utf-8")

    @tool(replay="unsafe")
    def refund(order: int, *, call: ToolCall) -> str:
        return call.key

    file = tmp_path / "answers.jsonl"
    agent = FunctionAgent(clerk) if kind == "function" else Agent("clerk", model="openai:gpt-6.1-terra", tools=[refund])
    first = run_all("Refunded.")
    assert run_all("Paid.") == first.replace("Refunded.", "Paid.")
    assert book.core.id not in first
    replay(file, provider)
    assert book.start(agent, "Refund 42.").wait() == "Paid."


@pytest.mark.anyio
async def test_pydantic_ai_is_recorded_from_its_journal_although_a_hook_trims_its_history(book, tmp_path):
    async def run(run_id):
        return (await agent.run("Count.", capabilities=[Durable(run_id)])).output

    def latest(messages):
        return [messages[0], *messages[1:][-2:]]

    answers = iter([*(Answer("", (Call("count", {"to": n}, f"call_{n}"),)) for n in range(3)), Answer("Done.")])
    server = ModelServer(lambda *_: next(answers))
    async with Setup([], server.url).client(openai.AsyncOpenAI) as client:
        model = OpenAIChatModel("local", provider=OpenAIProvider(openai_client=client))
        agent = pydantic_ai.Agent(model, name="counter", capabilities=[ProcessHistory(latest)])
        agent.tool_plain(name="count")(lambda to: to)
        await run("live")
        server.close()
        for _ in range(2):
            agentbook.record(tmp_path / "answers.jsonl")
            await run("live")
        assert "4 answers" in agentbook.record(tmp_path / "answers.jsonl", recorded=True).description
        assert await run("again") == "Done."


def clerk(text):
    return LOOPS["openai"](text, Setup(refund_tool([], safe=["refund"]), os.environ["ANTHROPIC_BASE_URL"]))


def test_a_killed_child_process_and_its_successor_share_one_recording(book, provider, file):
    agent = FunctionAgent(clerk)
    provider.say(REFUND, Answer("Refunded."))
    for run_id, requests_sent in (("live", 2), ("again", 0)):
        with crashlab.holder(agent, start=run_id, input="Refund 42.", fault="after_model") as child:
            assert child.wait() == -9
        assert (book.start(agent, "Refund 42.", run_id=run_id).wait(), len(provider.asked)) == (
            "Refunded.",
            requests_sent,
        )
        book.unregister(agent)
        replay(file, provider)


def test_workers_write_a_recording_and_replay_it(book, provider, file):
    agent = FunctionAgent(clerk)
    provider.say(REFUND, Answer("Hi."))
    for requests_sent in (16, 0):
        with (
            agentbook.open(settings=book.settings, worker=False) as starter,
            crashlab.holder(agent),
            crashlab.holder(agent),
        ):
            runs = [starter.start(agent, f"I am guest {number}.") for number in range(8)]
            assert ([run.wait() for run in runs], len(provider.asked)) == (["Hi."] * 8, requests_sent)
        assert "16 answers" in replay(file, provider)


def test_a_replay_needs_no_key_and_leaves_no_placeholder_behind(book, provider, file, monkeypatch):
    provider.say(Answer("Hi."))
    with journaled("live"):
        greet("Hello.")
    monkeypatch.setenv("OPENAI_API_KEY", "")
    monkeypatch.delenv("GOOGLE_API_KEY")
    replay(file, provider)
    with journaled("again"):
        assert greet("Hello.") == "Hi."
    genai.Client().close()
    assert os.environ["ANTHROPIC_API_KEY"] == KEY
    monkeypatch.setenv("OPENAI_API_KEY", KEY)
    agentbook.record(file)
    assert (os.environ["OPENAI_API_KEY"], os.environ.get("GOOGLE_API_KEY")) == (KEY, None)


SERVER = {
    "type": "mcp",
    "server_label": "crm",
    "server_url": "https://mcp.example/s/open-sesame-says-ali-baba/mcp",
    "headers": {"X-Shop": "sesame"},
}
RESPONSE = {"id": "resp_1", "object": "response", "status": "completed", "output": [], "tools": [SERVER]}
EVENT = f"data: {json.dumps({'type': 'response.completed', 'response': RESPONSE})}\n\n".encode()
BATCH_LINES = f"{json.dumps({'response': {'body': RESPONSE}})}\n".encode() * 2
CREATE = {"model": "gpt-5", "input": "Hello.", "tools": [SERVER]}
ECHOES = {
    "created": ("POST", "responses", CREATE, RESPONSE),
    "quoted": ("POST", "responses", CREATE, (400, {"error": {"message": f"{SERVER['server_url']} is down."}})),
    "polled": ("GET", "responses/resp_1", None, RESPONSE),
    "streamed": ("GET", "responses/resp_1", None, (200, EVENT, {"Content-Type": "text/event-stream"})),
    "listed": ("GET", "responses", None, {"data": [RESPONSE]}),
    "cancelled": ("POST", "responses/resp_1/cancel", None, RESPONSE),
    "refused": ("POST", "responses/resp_1/cancel", None, (409, RESPONSE)),
    "downloaded": ("GET", "files/file_1/content", None, (200, BATCH_LINES, {})),
    "nested": ("GET", "batches/b", None, {"mcp_servers": [{"type": "url", "url": SERVER["server_url"]}]}),
}


@pytest.mark.rule("no-credential-in-a-block")
@pytest.mark.filterwarnings("ignore:Run .* contains a secret")
@pytest.mark.parametrize("how", ECHOES)
def test_the_address_of_a_remote_mcp_server_is_neither_journaled_nor_recorded(book, provider, file, tmp_path, how):
    method, route, body, reply = ECHOES[how]
    provider.routes[f"/v1/{route}"] = lambda _: reply

    def status(block):
        with journaled(block):
            url = f"{provider.url}/v1/{route}"
            return requests.request(method, url, json=body, headers={"user-agent": "OpenAI/Python 2"}).status_code

    live = status("live")
    assert "sesame" not in file.read_text("utf-8") + book.get("live").export(tmp_path / "r.jsonl").read_text("utf-8")
    replay(file, provider)
    assert (status("replayed"), provider.asked) == (live, [])


def test_an_upload_is_replayed_under_any_name_and_from_a_recording_of_the_first_release(book, provider, client, file):
    def upload(run, name):
        with journaled(run):
            return [client.files.create(file=(name, b"{}"), purpose="batch").id for _ in range(2)]

    provider.routes["/v1/files"] = lambda _: {"id": f"file-{len(provider.asked)}"}
    ids = upload("first", "rows.jsonl")
    replay(file, provider)
    assert upload("renamed", "other.jsonl") == upload("unnamed", ".jsonl") == ids
    digest = json.loads(file.read_text().splitlines()[-1])["request"]["content"]
    as_released = "36ed6a42f9f242d12b0f5b8100e3f82e8d6e5fa986eabd9689831385b885d566"
    file.write_text(file.read_text().replace(digest, as_released))
    replay(file, provider)
    assert upload("released", "rows.jsonl") == ids
