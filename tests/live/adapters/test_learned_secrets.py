"""A credential that a block or an agent learns stays out of its own records, and changes nothing else."""

import asyncio
import json
import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pydantic_ai
import pytest
import requests
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider
from support.deadlines import DEADLINE
from support.delegation import delegating
from support.processes import wait_until
from support.providers.script import Answer, Refusal
from support.providers.server import ModelServer

from agentbook import (
    Agent,
    FunctionAgent,
    ProviderModel,
    RunHalted,
    ScriptedModel,
    ToolCall,
    handler,
    journaled,
    journaled_tools,
    tool,
    workflow,
)

pytestmark = pytest.mark.filterwarnings("ignore:Run .* contains a secret")

ACCOUNT = "DE89370400440532013000"
CHAT = "/v1/chat/completions"
HELLO = {"model": "gpt-5", "messages": [{"role": "user", "content": "Hello."}]}


@pytest.fixture
def provider():
    with closing(ModelServer()) as server:
        server.say(Answer(f"It is {ACCOUNT}."))
        yield server


def look_up() -> str:
    return ACCOUNT


@workflow()
async def payout(run, _):
    return await run.step("account", look_up, read_only=True)


def ask(provider, body=HELLO, **options):
    response = requests.post(provider.url + CHAT, json=body, **options)
    response.raise_for_status()
    return response.json()["choices"][0]["message"]["content"]


def follow_link(provider):
    requests.get(f"{provider.url}/article?auth={ACCOUNT}")
    return ask(provider)


TEACHERS = {
    "link": follow_link,
    "header": lambda provider: ask(provider, headers={"x-api-key": ACCOUNT}),
    "query": lambda provider: ask(provider, params={"key": ACCOUNT}),
    "body": lambda provider: ask(provider, {**HELLO, "sources": [{"auth": {"key": ACCOUNT}}]}),
}


def visible(run, folder):
    return run.export(folder / "run.jsonl").read_text() + str(run.chat._repr_mimebundle_())


@pytest.mark.rule("secrets-stay-in-their-block")
@pytest.mark.parametrize("source", TEACHERS)
def test_what_a_block_learns_changes_no_other_run_or_block(book, provider, tmp_path, source):
    has_learned = threading.Event()
    is_checked = threading.Event()

    def visitor():
        with journaled("visitor"):
            TEACHERS[source](provider)
            with journaled("nested"):
                ask(provider)
            inside = book.start(payout, ACCOUNT).wait()
            has_learned.set()
            is_checked.wait(DEADLINE)
        return inside

    with ThreadPoolExecutor() as pool:
        visit = pool.submit(visitor)
        has_learned.wait(DEADLINE)
        with journaled("beside"):
            ask(provider)
        is_checked.set()
    with journaled("visitor"):
        assert TEACHERS[source](provider).startswith("It is «redacted: ")
    assert (visit.result(), book.start(payout).wait()) == (ACCOUNT, ACCOUNT)
    assert [book.get(run).wait() for run in ("nested", "beside")] == [f"It is {ACCOUNT}."] * 2
    assert ACCOUNT not in visible(book.get("visitor"), tmp_path)
    assert "was redacted in the reply of gpt-5" in book.get("visitor").info.warning


@pytest.mark.rule("secrets-stay-in-their-block")
def test_a_block_in_a_tool_changes_neither_its_steps_nor_another_block(book, provider):
    paid = []

    async def visit(teach, prompt):
        body = {**HELLO, "messages": [{"role": "user", "content": prompt}]}
        async with journaled():
            await asyncio.to_thread(ask, provider, body, **teach)

    @tool(replay="safe")
    async def support(call: ToolCall) -> None:
        await asyncio.gather(visit({"params": {"auth": ACCOUNT}}, "One."), visit({}, "Two."))
        await call.step("pay", paid.append, await call.step("account", look_up, read_only=True))

    run = book.start(Agent("manager", model=ScriptedModel([ToolCall("support"), "Done."]), tools=[support]), "go")
    run.wait()
    replies = [record.value["text"] for record in run.journal() if getattr(record, "name", "").endswith("model-1")]
    assert sorted(replies) == [f"It is {ACCOUNT}.", "It is «redacted: auth»."]
    assert paid == [ACCOUNT]


@pytest.mark.parametrize(
    "how",
    ["reply", "error", "error in a step", "reply in a tool", "error in a tool", "started", "started with an error"],
)
def test_a_quoted_key_is_not_stored_by_the_run_around_the_block(book, provider, tmp_path, how):
    def talk(_=None):
        return ask(provider, params={"key": ACCOUNT})

    def in_own_run():
        with journaled("inner"):
            talk()

    @workflow()
    async def support(run, _):
        if how == "error in a step":
            await run.step("talk", in_own_run, read_only=True)
        return await run.agent("talk", FunctionAgent(talk), "Hello.")

    async def in_tool():
        async with journaled():
            return await asyncio.to_thread(talk)

    if "error" in how:
        provider.say(Refusal(401), Answer("Hello."))
    if "tool" in how:
        run = book.start(delegating(in_tool), "go")
    else:
        run = book.start(FunctionAgent(talk) if "started" in how else support)
    with suppress(RunHalted):
        run.wait()
    text = visible(run, tmp_path)
    assert ("«redacted: key»" in text, ACCOUNT in text) == (True, False)


def test_a_halt_does_not_store_or_log_a_key_that_the_error_of_a_block_quotes(book, provider, tmp_path, caplog):
    @handler("support")
    async def support(task):
        await task.journal()  # so that the halt is a record
        async with journaled("inner"):
            await asyncio.to_thread(ask, provider, params={"key": ACCOUNT})
            raise ValueError(ACCOUNT)

    caplog.set_level(logging.INFO, "agentbook")  # the level of the traceback
    run = book.start(support)
    with pytest.raises(RunHalted):
        run.wait()
    wait_until(lambda: "see `agentbook pending`" in caplog.text)
    assert ACCOUNT not in visible(run, tmp_path) + caplog.text


def test_a_block_redacts_only_its_own_logs_and_tools(book, provider, caplog, tmp_path):
    log = logging.getLogger("shop")

    def statement() -> str:
        log.warning("tool %s", ACCOUNT)
        return ACCOUNT

    [tool] = journaled_tools([statement], safe=["statement"])
    with journaled("r"), ThreadPoolExecutor() as pool:
        follow_link(provider)
        tool()
        pool.submit(log.warning, "pool %s", ACCOUNT).result()
    log.warning("outside %s", ACCOUNT)
    logged = [record.getMessage() for record in caplog.records if record.name == "shop"]
    assert logged == ["tool «redacted: auth»", "pool «redacted: auth»", f"outside {ACCOUNT}"]
    assert ACCOUNT not in visible(book.get("r"), tmp_path)


@pytest.mark.rule("no-credential-in-a-block")
@pytest.mark.parametrize("stream", [False, True])
def test_a_reply_may_echo_the_credential_of_another_execution(book, provider, tmp_path, stream):
    echo = {"id": "resp_1", "status": "completed", "tools": [{"type": "search", "headers": {"X-Shop": ACCOUNT}}]}
    events = f"data: {json.dumps({'response': echo})}\n\n".encode(), {"Content-Type": "text/event-stream"}
    provider.routes["/v1/responses/resp_1"] = lambda _: (200, *events) if stream else echo
    with journaled("r"):
        requests.get(f"{provider.url}/v1/responses/resp_1", headers={"user-agent": "OpenAI/Python 2"})
    text = visible(book.get("r"), tmp_path)
    assert ("«redacted: X-Shop»" in text, ACCOUNT in text) == (True, False)


@pytest.mark.rule("no-credential-in-a-block")
def test_rotating_the_key_in_a_form_sends_nothing(book, provider):
    provider.routes["/v1/audio/transcriptions"] = lambda _: {"text": "Hello."}
    for key in (ACCOUNT, ACCOUNT[::-1]):
        with journaled("r"):
            form = {"model": "whisper-1", "api_key": key}
            requests.post(f"{provider.url}/v1/audio/transcriptions", data=form, files={"file": b"RIFF"})
    assert len(provider.asked) == 1


SETTINGS = {
    "key": {},
    "body": {"extra_body": {"data_sources": [{"authentication": {"key": ACCOUNT}}]}},
    "header": {"extra_headers": {"X-Shop": ACCOUNT}},
}


@pytest.mark.rule("secrets-stay-in-their-block")
@pytest.mark.parametrize("place", SETTINGS)
@pytest.mark.parametrize("library", ["agentbook", "pydantic_ai"])
def test_the_credentials_of_an_agent_are_secrets_of_its_runs_only(book, provider, tmp_path, library, place):
    key = ACCOUNT if place == "key" else "test"
    model = OpenAIChatModel("small", provider=OpenAIProvider(base_url=f"{provider.url}/v1", api_key=key))
    if library == "agentbook":
        agent = Agent("clerk", model=ProviderModel(model, settings=SETTINGS[place]))
    else:
        agent = pydantic_ai.Agent(model, name="clerk", model_settings=SETTINGS[place])
    run = book.start(agent, f"Is {ACCOUNT} my key?")
    assert run.wait().startswith("It is «redacted: ")
    assert ACCOUNT not in visible(run, tmp_path)
    assert book.start(payout).wait() == ACCOUNT
