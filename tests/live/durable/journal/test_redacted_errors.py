"""No error takes the key in its URL into a record, a view, a log or a model's request."""

import logging
from contextlib import suppress

import httpx2
import pydantic_ai
import pytest
from pydantic_ai.models.function import FunctionModel
from support.agent_hosts import AGENT_HOSTS, HostedTool
from support.deadlines import DEADLINE

from agentbook import (
    Agent,
    AgentbookError,
    AgentbookWarning,
    Durable,
    Failure,
    ModelError,
    OutcomeUnknown,
    ScriptedModel,
    ToolCall,
    handler,
    tool,
    workflow,
)

pytestmark = pytest.mark.rule("no-credential-in-an-error")

KEY = "made-up-5c1d9e07b3a2"
URL = f"https://search.example/?q=tea&api_key={KEY}"


def refuse(*_):
    httpx2.Response(429, request=httpx2.Request("GET", URL)).raise_for_status()


def raising(kind):
    def function(*_):
        raise kind(f"No answer from {URL}")

    return function


@pytest.fixture
def assert_redacted(caplog):
    caplog.set_level(logging.INFO, "agentbook")

    def check(run, *sent):
        with suppress(AgentbookError):
            run.wait(DEADLINE, until="pause")
        stored = f"{run.journal()} {run.info} {run.pending()}"
        assert "«redacted: api_key»" in stored
        assert KEY not in f"{stored} {sent} {caplog.text}"

    return check


@pytest.mark.parametrize("host", AGENT_HOSTS)
@pytest.mark.parametrize(
    ("fail", "options"),
    [
        (refuse, {"replay": "safe"}),
        (raising(OutcomeUnknown), {}),
        (raising(OutcomeUnknown), {"on_unknown": "halt"}),
        (raising(pydantic_ai.ModelRetry), {}),
        (raising(TimeoutError), {"reconcile": refuse, "on_unknown": "halt"}),
    ],
    ids=["failure", "unknown", "halt", "model retry", "reconciler"],
)
def test_the_error_of_a_tool_is_redacted(book, assert_redacted, host, fail, options):
    sent = []

    async def search(*_):
        fail()

    async def model(entries):
        sent.append(entries)
        return "It is down." if len(sent) > 1 else [("search", {})]

    assert_redacted(
        book.start(AGENT_HOSTS[host]("finder", model, [HostedTool("search", search, **options)]), "Go."), sent
    )


async def in_step(run):
    await run.step("search", refuse, replay="safe")


async def in_unknown_step(run):
    await run.step("search", raising(TimeoutError), reconcile=refuse)


async def in_code(_):
    refuse()


async def as_failure(_):
    raise Failure(URL)


async def in_saga(run):
    async with run.saga() as saga:
        await saga.do("book", str, "room", undo=refuse)
        refuse()


@pytest.mark.parametrize("code", [in_step, in_unknown_step, in_code, as_failure, in_saga])
def test_the_error_of_a_workflow_is_redacted(book, assert_redacted, code):
    @workflow()
    async def flow(run, _):
        await code(run)

    assert_redacted(book.start(flow))


def test_the_message_with_which_a_handler_fails_is_redacted(book, assert_redacted):
    @handler("give-up")
    async def give_up(turn):
        await turn.fail(f"No answer from {URL}", retriable=False)

    assert_redacted(book.start(give_up))


def test_the_error_of_an_approval_rule_is_redacted(book, assert_redacted):
    @tool(replay="unsafe", approve=lambda words: refuse(words))
    def order(words: str) -> None:
        """Order."""

    model = ScriptedModel([ToolCall("order", {"words": "tea"})])
    assert_redacted(book.start(Agent("buyer", model=model, tools=[order]), "Go."))


def test_a_failed_model_request_is_redacted(book, assert_redacted):
    async def model(_):
        raise ModelError(f"403 for {URL}", retriable=False)

    assert_redacted(book.start(Agent("finder", model=model), "Go."))


@pytest.mark.anyio
async def test_a_retry_that_an_output_validator_asks_for_is_redacted(book):
    sent = []

    def reply(messages, _):
        sent.append(str(messages))
        return pydantic_ai.ModelResponse([pydantic_ai.TextPart("Tea.")])

    agent = pydantic_ai.Agent(FunctionModel(reply), name="finder")

    @agent.output_validator
    def check(output: str) -> str:
        if len(sent) == 1:
            raise pydantic_ai.ModelRetry(f"No answer from {URL}")
        return output

    await agent.run("Go.", capabilities=[Durable("r", book=book)])
    assert "«redacted: api_key»" in sent[-1]
    assert KEY not in f"{sent} {book.get('r').journal()}"


@pytest.mark.filterwarnings("ignore:Step .search. has raised an error")
def test_an_error_that_cannot_be_restored_reaches_the_code_redacted(book):
    class Local(Exception):
        pass

    @workflow()
    async def flow(run, _):
        try:
            await run.step("search", raising(Local), replay="safe")
        except Local as error:
            return str(error)

    assert book.start(flow).wait().endswith("api_key=«redacted: api_key»")


@pytest.mark.parametrize("is_set_later", [False, True])
def test_the_keys_in_the_environment_are_known_without_a_model(new_book, monkeypatch, is_set_later):
    book = new_book() if is_set_later else None
    monkeypatch.setenv("SEARCH_API_KEY", KEY)
    book = book or new_book()
    assert is_set_later or book.core.redactor.text(KEY) == "«redacted: SEARCH_API_KEY»"

    @workflow()
    async def flow(run, _):
        raise Failure(f"Unknown key {KEY}")

    run = book.start(flow)
    with pytest.raises(AgentbookError, match="Unknown key «redacted: SEARCH_API_KEY»"):
        run.wait()


@pytest.mark.anyio
async def test_a_block_knows_a_key_that_was_set_after_the_book_was_opened(book, monkeypatch):
    monkeypatch.setenv("SEARCH_API_KEY", KEY)
    with pytest.warns(AgentbookWarning, match="contains a secret"):
        async with book.run("r") as run:
            assert await run.step("read", lambda: KEY, read_only=True) == "«redacted: SEARCH_API_KEY»"
