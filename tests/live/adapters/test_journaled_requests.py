"""Which requests a block journals: each format, HTTP library and kind of route, and never a credential."""

import asyncio
import io
import json
import ssl
import uuid
from contextlib import closing, suppress
from importlib.util import find_spec
from pathlib import Path

import aiohttp
import httpx2
import openai
import pytest
import requests
from google import genai
from support.library_loops import Setup
from support.library_shop import FINAL, ONCE, Shop
from support.providers.script import Answer, Call, Cut, Held, Refusal
from support.providers.server import KEY, ModelServer

from agentbook import AgentbookWarning, Budget, ConfigError, FunctionAgent, RunHalted, journaled, journaled_tools

CHAT = "/v1/chat/completions"
HELLO = {"model": "gpt-5", "messages": [{"role": "user", "content": "Hello."}]}
GEMINI = "gemini-2.5-flash"
SECRET = "correct horse battery staple"
_NO_CERTIFICATES = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


def stored(book):
    return "\n".join(record.model_dump_json() for record in book.get("r").journal())


def gemini_client(url):
    options = {"base_url": url, "client_args": {"verify": _NO_CERTIFICATES}}
    options["async_client_args"] = {"ssl": _NO_CERTIFICATES}
    return genai.Client(api_key=KEY, http_options=options)


def gemini_chat(setup):
    with gemini_client(setup.url) as client:
        chat = client.chats.create(model=GEMINI, config={"tools": setup.tools, "system_instruction": "Help."})
        if setup.stream:
            return _text_of(chat.send_message_stream("Refund me."))
        return chat.send_message("Refund me.").text


def async_gemini_chat(setup):
    async def talk():
        async with gemini_client(setup.url).aio as client:
            chat = client.chats.create(model=GEMINI, config={"tools": setup.tools, "system_instruction": "Help."})
            if setup.stream:
                return _text_of([chunk async for chunk in await chat.send_message_stream("Refund me.")])
            return (await chat.send_message("Refund me.")).text

    return asyncio.run(talk())


def _text_of(chunks):
    return "".join(part.text or "" for chunk in chunks for part in chunk.parts)


def ollama_chat(setup):
    """Use Ollama's own client where it is installed, and requests elsewhere."""
    tools = {tool.__name__: tool for tool in setup.tools}
    messages = [{"role": "system", "content": "Help."}, {"role": "user", "content": "Refund me."}]
    while True:
        pieces = [chunk["message"] for chunk in _ollama_chunks(setup, messages)]
        text = "".join(piece["content"] for piece in pieces)
        calls = [call for piece in pieces for call in piece.get("tool_calls") or ()]
        if not calls:
            return text
        messages.append({"role": "assistant", "content": text, "tool_calls": calls})
        for call in calls:
            name = call["function"]["name"]
            messages.append(
                {"role": "tool", "tool_name": name, "content": tools[name](**call["function"]["arguments"])}
            )


def _ollama_chunks(setup, messages):
    request = {"model": "qwen3", "messages": messages, "stream": setup.stream}
    if find_spec("ollama"):
        import ollama

        with ollama.Client(setup.url, verify=_NO_CERTIFICATES) as client:
            reply = client.chat(**request, tools=setup.tools)
            return list(reply) if setup.stream else [reply]
    request["tools"] = [{"type": "function", "function": {"name": tool.__name__}} for tool in setup.tools]
    return map(json.loads, through_requests(f"{setup.url}/api/chat", request))


def _post(open_stream, until):
    lines = []
    with open_stream as response:
        response.raise_for_status()
        for line in filter(None, response.iter_lines()):
            lines.append(line if isinstance(line, str) else line.decode())
            if until in lines[-1]:
                break
    return lines


def through_requests(url, body, until="\0", **options):
    """Return the lines of a response, up to the one that contains `until`."""
    return _post(requests.post(url, json=body, stream=True, **options), until)


def through_httpx(url, body, until="\0", **options):
    return _post(httpx2.stream("POST", url, json=body, verify=_NO_CERTIFICATES, **options), until)


def through_aiohttp(url, body, until="\0", **options):
    async def post():
        lines = []
        session = aiohttp.ClientSession(raise_for_status=True)
        async with session, session.post(url, json=body, **options) as response:
            async for line in response.content:
                lines.append(line.decode().strip())
                if until in lines[-1]:
                    break
        return list(filter(None, lines))

    return asyncio.run(post())


with_each_library = pytest.mark.parametrize("post", [through_aiohttp, through_requests, through_httpx])
HTTP_ERRORS = (aiohttp.ClientError, requests.RequestException, httpx2.HTTPError)


@pytest.fixture
def provider():
    with closing(ModelServer()) as server:
        yield server


@pytest.fixture
def client(book, provider):
    with Setup([], provider.url).client(openai.OpenAI) as client:
        yield client


@pytest.fixture
def secretive_book(new_book, monkeypatch):
    monkeypatch.setenv("TEST_API_KEY", SECRET)
    return new_book()


@pytest.mark.filterwarnings("ignore:Inheritance class:DeprecationWarning")  # in Google's client
@pytest.mark.parametrize("stream", [True, False])
@pytest.mark.parametrize("chat", [ollama_chat, gemini_chat, async_gemini_chat])
def test_gemini_and_ollama_are_replayed_with_their_calls_usage_and_requests(book, provider, chat, stream):
    shop = Shop(provider)
    for _ in range(2):
        with journaled("r"):
            assert chat(shop.setup(stream=stream)) == FINAL
    run = book.get("r")
    assert (sorted(shop.effects), provider.replies(), run.wait()) == (ONCE, [0, 1, 2], FINAL)
    assert {call.step for call in run.calls() if call.kind == "tool"} == {"lookup-1.1", "mail-2.1", "refund-2.2"}
    total = run.costs().total
    assert (total.input > 0, total.output > 0, bool(total.cost)) == (True, True, chat is not ollama_chat)
    request = run.calls()[-1].request
    assert (request.system, [tool.name for tool in request.tools]) == ("Help.", ONCE)
    results = [message for message in request.messages if message.role == "tool"]
    assert [result.name for result in results] == ONCE
    assert len({result.call_id for result in results}) == 3


@pytest.mark.parametrize("chat", [ollama_chat, gemini_chat])
def test_gemini_and_ollama_are_not_offered_an_unwrapped_tool(book, provider, chat):
    def shred(paper: str) -> str:
        return paper

    with pytest.raises(ConfigError, match="shred"), journaled("r"):
        chat(Setup([shred], provider.url))


@pytest.mark.parametrize("chat", [gemini_chat, ollama_chat])
def test_a_split_secret_is_redacted_in_its_reply_and_in_the_next_request(secretive_book, provider, chat):
    setup = Shop(provider).setup(stream=True)
    provider.say(Answer(f"It is {SECRET} now.", (Call("refund", {"order": 1}),), thinking=SECRET), Answer(FINAL))
    for _ in range(2):
        with journaled("r"):
            assert chat(setup).endswith(FINAL)
    assert ("horse" in stored(secretive_book), provider.replies()) == (False, [0, 1])


@pytest.mark.filterwarnings("ignore:deprecated:DeprecationWarning")
def test_a_split_secret_is_redacted_in_a_stream_of_an_unknown_format(secretive_book, provider):
    pieces = ["It ", "is corr", "ect horse ", "battery", " staple", " now."]
    stream = "".join(f"data: {json.dumps({'choices': [{'text': piece}]})}\n\n" for piece in pieces)
    provider.routes["/v1/completions"] = lambda _: (200, stream.encode(), {"Content-Type": "text/event-stream"})
    for expected in (pieces, ["It ", "is «redacted: TEST_API_KEY»", "", "", "", " now."]):
        with Setup([], provider.url).client(openai.OpenAI) as client, journaled("r"):
            chunks = client.completions.create(model="old", prompt="Hello.", stream=True)
            assert [chunk.choices[0].text for chunk in chunks] == expected


@with_each_library
def test_a_stream_arrives_live_and_is_replayed_only_if_it_was_whole(book, provider, post):
    held = Held(Answer(FINAL), after=3)
    provider.say(held, Cut(Answer(FINAL), 3), Cut(Answer(FINAL), 3, politely=True), Answer(FINAL))
    request = provider.url + CHAT, {**HELLO, "stream": True}
    with journaled("r"):
        assert len(post(*request, until="order")) == 3
    held.released.set()
    for _ in range(2):
        with pytest.raises(HTTP_ERRORS), journaled("r"):
            post(*request)
    replies = []
    for _ in range(2):
        with journaled("r"):
            replies.append(post(*request))
    assert (replies[1], len(provider.asked)) == (replies[0], 4)


@pytest.mark.parametrize("is_down", [False, True])
@with_each_library
def test_a_failure_that_a_payment_followed_is_raised_again_with_its_type(book, provider, post, is_down):
    [pay] = journaled_tools([Shop(provider).functions()[-1]])
    provider.say(Refusal(503), Answer(FINAL))
    raised = []
    for url in ("http://127.0.0.1:1" if is_down else provider.url, provider.url):
        with journaled("r"):
            with pytest.raises(HTTP_ERRORS) as failure:
                post(url + CHAT, HELLO)
            pay(1)
        raised.append(failure.type)
    assert raised[0] is raised[1]


@with_each_library
def test_a_budget_holds_for_each_library(book, provider, post):
    def judge(_):
        return [post(provider.url + CHAT, HELLO) for _ in range(3)]

    provider.say(Answer(FINAL))
    with pytest.raises(RunHalted, match="max_model_calls"):
        book.start(FunctionAgent(judge, budget=Budget(max_model_calls=2)), "Go.").wait()
    assert len(provider.asked) == 2


def test_a_request_that_passes_through_two_libraries_is_one_turn(book, provider):
    def forward(request):
        return httpx2.Response(200, json=requests.post(str(request.url), data=request.content).json())

    provider.say(Answer(FINAL))
    with httpx2.Client(transport=httpx2.MockTransport(forward)) as http, journaled("r"):
        http.post(provider.url + CHAT, json=HELLO)
    assert book.get("r").costs().total.requests == 1


@pytest.mark.anyio
async def test_a_session_of_aiohttp_keeps_its_middleware_and_sends_forms(book, provider):
    async def sign(request, handler):
        request.headers["x-api-key"] = "signed"
        return await handler(request)

    provider.routes["/v1/audio/transcriptions"] = lambda form: {"text": str(b"RIFF" in form)}
    for _ in range(2):
        form = {"model": "whisper-1", "file": io.BytesIO(b"RIFF")}
        async with aiohttp.ClientSession(middlewares=[sign]) as session, journaled("r", http_clients=[session]):
            response = await session.post(f"{provider.url}/v1/audio/transcriptions", data=form)
            assert await response.json() == {"text": "True"}
    assert [request.key for request in provider.asked] == ["signed"]


@pytest.mark.rule("no-credential-in-a-block")
@pytest.mark.parametrize("post", [through_requests, through_aiohttp, through_httpx])
def test_no_credential_is_stored_and_rotating_them_sends_nothing(book, provider, tmp_path, post):
    issued = []

    def new_key():
        issued.append(uuid.uuid4().hex)
        return issued[-1]

    def cell():
        [login] = post(f"{provider.url}/login", {"model": "roadster", "password": new_key()})
        provider.routes[CHAT] = lambda _: (401, {"error": f"Invalid keys: {issued[1:]}"})
        if len(issued) > 2:
            del provider.routes[CHAT]
        headers = {name: new_key() for name in ("x-goog-api-key", "api-key", "Ocp-Apim-Subscription-Key")}
        headers["Authorization"] = f"Bearer {json.loads(login)['token']}"
        query = {name: new_key() for name in ("key", "api_key", "access_token")}
        post(provider.url + CHAT, {**HELLO, "api_key": new_key()}, headers=headers, params=query)

    book.allow_host("127.0.0.1")
    provider.routes["/login"] = lambda _: {"token": new_key()}
    provider.routes["/token"] = lambda _: (403, {})
    provider.say(Answer(FINAL))
    for _ in range(3):
        with suppress(*HTTP_ERRORS), journaled("r"):
            cell()
    with pytest.raises(HTTP_ERRORS), journaled("r"):
        post(f"{provider.url}/token", {}, params={"client_secret": new_key()})
    assert sum(request.path.startswith(CHAT) for request in provider.asked) == 2
    for text in (stored(book), book.get("r").export(tmp_path / "run.jsonl").read_text()):
        assert "Invalid keys" in text
        assert [key for key in issued if key in text] == []


def test_rotating_the_token_of_a_remote_mcp_server_sends_nothing(client, provider):
    provider.say(Answer(FINAL))
    for token in ("old", "new"):
        server = {"type": "mcp", "server_label": "bank", "authorization": token, "headers": {"X-Api-Key": token}}
        with journaled("r"):
            client.responses.create(model="gpt-5", input=HELLO["messages"], tools=[server])
    assert len(provider.asked) == 1


def test_the_chat_shows_a_prompt_that_follows_an_embedding_and_an_upload(book, client, provider):
    provider.routes["/v1/files"] = lambda _: {"id": "file-1"}
    provider.routes["/v1/embeddings"] = lambda _: {"data": [{"embedding": [0.5]}]}
    provider.say(Answer(FINAL))
    with journaled("r"):
        client.embeddings.create(model="text-embedding-3-small", input="bees")
        client.files.create(file=b"text", purpose="user_data")
        client.chat.completions.create(model="gpt-5", messages=[{"role": "user", "content": "Why do bees dance?"}])
    assert str(book.get("r").chat).count("Why do bees dance?") == 1


def test_embeddings_and_uploads_count_only_their_usage(book, client, provider):
    def search(_):
        client.files.create(file=b"text", purpose="user_data")
        client.embeddings.create(model="text-embedding-3-small", input="before")
        client.chat.completions.create(**HELLO)
        client.embeddings.create(model="text-embedding-3-small", input="after")
        return "found"

    provider.routes["/v1/files"] = lambda _: {"id": "file-1"}
    provider.routes["/v1/embeddings"] = lambda _: {"data": [{"embedding": [0.5]}], "usage": {"prompt_tokens": 100}}
    provider.say(Answer(FINAL, tokens=7))
    run = book.start(FunctionAgent(search, budget=Budget(max_model_calls=1, max_cost=1), max_iterations=1), "Go.")
    assert (run.wait(), run.costs().total.input) == ("found", 207)
    assert "request to files" in str(run.timeline)
    provider.say()
    with pytest.raises(RunHalted, match="max_cost"):
        book.start(FunctionAgent(search, budget=Budget(max_cost=1e-9)), "Go.").wait()


def test_a_poll_is_sent_until_its_job_has_finished(client, provider):
    states = iter(["validating", "in_progress", "completed"])
    provider.routes["/v1/batches"] = lambda _: {"id": "batch_1", "status": "validating"}
    provider.routes["/v1/batches/batch_1"] = lambda _: {"id": "batch_1", "status": next(states)}
    seen = []
    for _ in range(4):
        with journaled("r"):
            batch = client.batches.create(input_file_id="file-1", endpoint=CHAT, completion_window="24h")
            seen.append(client.batches.retrieve(batch.id).status)
    assert (seen, len(provider.asked)) == (["validating", "in_progress", "completed", "completed"], 4)


def test_a_file_that_the_provider_no_longer_has_is_uploaded_again(book, client, provider):
    def cell(question):
        with journaled("r"):
            file = client.files.create(file=b"lease", purpose="user_data")
            client.chat.completions.create(model="gpt-5", messages=[{"role": "user", "content": question + file.id}])
            client.files.delete(file.id)
        return file.id

    ids = iter(["file-1", "file-2"])
    provider.routes["/v1/files"] = lambda _: {"id": next(ids)}
    provider.routes |= dict.fromkeys(["/v1/files/file-1", "/v1/files/file-2"], lambda _: {"deleted": True})
    provider.say(Answer(FINAL))
    assert (cell("What is "), book.get("r").wait()) == ("file-1", FINAL)
    provider.say(Refusal(404, "Files [file-1] were not found"), Answer(FINAL))
    with pytest.raises(openai.NotFoundError), pytest.warns(AgentbookWarning, match="no longer has file-1"):
        cell("Who signed ")
    assert (cell("Who signed "), cell("Who signed "), len(provider.asked)) == ("file-2", "file-2", 4)


def test_an_upload_to_gemini_is_identified_by_all_of_its_content(book, provider, monkeypatch):
    def start(_):
        return 200, {}, {"x-goog-upload-url": f"{provider.url}/upload/parts/files?upload_id={uuid.uuid4().hex}"}

    def receive(part):
        if part != b"end":
            return 200, b"", {"x-goog-upload-status": "active"}
        return 200, {"file": {"name": f"files/{uuid.uuid4().hex}"}}, {"x-goog-upload-status": "final"}

    monkeypatch.setattr("google.genai._api_client.CHUNK_SIZE", 4)
    provider.routes |= {"/upload/v1/files": start, "/upload/parts/files": receive}
    names = []
    for content in (b"one end", b"one end", b"two end"):
        with gemini_client(provider.url) as client, journaled("r"):
            names.append(client.files.upload(file=io.BytesIO(content), config={"mime_type": "text/plain"}).name)
    assert names[0] == names[1] != names[2]


def upload_with(library, url, name, content=b"{}", purpose="batch"):
    headers = {"anthropic-version": "2023-06-01"}
    if library is not aiohttp:
        return library.post(url, data={"purpose": purpose}, files={"file": (name, content)}, headers=headers).json()

    async def post():
        form = aiohttp.FormData({"purpose": purpose}, quote_fields=False)
        form.add_field("file", content, filename=name)
        async with aiohttp.request("POST", url, data=form, headers=headers) as response:
            return await response.json()

    return asyncio.run(post())


@pytest.mark.parametrize("library", [aiohttp, requests, httpx2])
def test_an_upload_is_identified_by_its_content_extension_and_other_fields(book, provider, library):
    def upload(*file, **fields):
        with journaled("r"):
            return upload_with(library, f"{provider.url}/v1/files", *file, **fields)["number"]

    provider.routes["/v1/files"] = lambda _: {"number": len(provider.asked)}
    assert [upload(name) for name in ("tmp1.jsonl", "a.b/12.30.jsonl", 'März "1"; 2.jsonl')] == [1, 1, 1]
    assert [upload("a.other"), upload("a.jsonl", b"[]"), upload("a.jsonl", purpose="evals")] == [2, 3, 4]
    assert [upload("tmp1"), upload("a.b/tmp2")] == [5, 5]
    quoted = b'--\r\nContent-Disposition: form-data; name="file"; filename="%d.txt"\r\n\r\n'
    assert [upload("log.txt", quoted % number) for number in (1, 2)] == [6, 7]


def test_a_check_a_try_and_a_fork_repeat_no_upload_and_no_recorded_poll(book, client, provider):
    def order(message):
        file = client.files.create(file=(f"{uuid.uuid4()}.jsonl", b"{}"), purpose="batch")
        batch = client.batches.create(input_file_id=file.id, endpoint=CHAT, completion_window="24h")
        while batch.status != "completed":
            batch = client.batches.retrieve(batch.id)
        return f"{message} {batch.status}"

    provider.routes["/v1/files"] = lambda _: {"id": "file-1"}
    provider.routes["/v1/batches"] = lambda _: {"id": "batch_1", "status": "validating"}
    states = iter(["in_progress"])
    provider.routes["/v1/batches/batch_1"] = lambda _: {"id": "batch_1", "status": next(states, "completed")}
    for message in ("Job", "Job", "Batch"):
        run = book.start(FunctionAgent(order), message, cell="order")
        assert (run.wait(), len(provider.asked)) == (f"{message} completed", 4)
    assert (run.fork(at=run.calls()[-1]).wait(), len(provider.asked)) == ("Batch completed", 5)
    with pytest.warns(AgentbookWarning, match="no new call"):
        assert (run.fork(input="Fork").wait(), len(provider.asked)) == ("Fork completed", 5)


def test_an_upload_that_the_first_release_has_journaled_still_matches(book):
    def upload(_):
        server = httpx2.MockTransport(lambda _: httpx2.Response(200, json={"id": "file-2"}))
        client = openai.OpenAI(api_key=KEY, base_url="http://provider/v1", http_client=httpx2.Client(transport=server))
        return client.files.create(file=("rows.jsonl", b"{}"), purpose="batch").id

    fork = book.fork(Path(__file__).with_name("upload_of_0.1.0.jsonl"), code=FunctionAgent(upload))
    with pytest.warns(AgentbookWarning, match="no new call"):
        assert fork.wait() == "file-1"
