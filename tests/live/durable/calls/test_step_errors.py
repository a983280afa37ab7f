"""Exceptions of steps and tools: which chain decides the outcome, and what a replay restores."""

import sys
from functools import partial
from types import SimpleNamespace

import httpx2
import openai
import pytest
import requests
from support.compose_runs import Runs, outcome
from support.reasons import raises_reason

import agentbook
from agentbook import Agent, AgentbookWarning, ScriptedModel, ToolCall, tool
from agentbook.base.errors import OperationRejected, ResumeHalt, RunHalted
from agentbook.durable.calls.named.step_functions import call
from agentbook.durable.journal.error_outcomes import classify

pytestmark = [pytest.mark.anyio]

KEY = "made-up-5c1d9e07b3a2"


@pytest.fixture
async def runs(connection):
    runs = Runs(connection)
    yield runs
    await runs.step.audit()


def pay_and_wrap() -> None:
    try:
        raise TimeoutError
    except TimeoutError:
        raise RuntimeError("payment failed") from None


async def decline() -> None:
    raise RuntimeError("declined")


@pytest.mark.rule("timeouts-count-as-unknown")
async def test_a_step_that_wraps_a_timeout_halts(runs):
    run = await runs.holder("pauses")
    assert isinstance(await outcome(run.step("pay", pay_and_wrap)), ResumeHalt)


@pytest.mark.rule("timeouts-count-as-unknown")
def test_a_tool_that_wraps_a_timeout_halts(book):
    pay = tool(replay="unsafe", on_unknown="halt", name="pay")(pay_and_wrap)
    run = book.start(Agent("shop", model=ScriptedModel([ToolCall("pay", {}), "done"]), tools=[pay]), "pay")
    with pytest.raises(RunHalted, match="pay may or may not have happened"):
        run.wait()


@pytest.mark.parametrize(("function", "expected"), [(decline, "failed"), (pay_and_wrap, "unknown")])
async def test_the_chain_ends_at_the_exception_that_was_being_handled_when_the_call_began(function, expected):
    try:
        raise TimeoutError
    except TimeoutError:
        with pytest.raises(RuntimeError) as caught:
            await call(function, (), {})
    assert classify(caught.value) == expected


def rate_limited(body):
    headers = {"Retry-After": "7", "Set-Cookie": "session=1"}
    response = httpx2.Response(429, headers=headers, text=body, request=httpx2.Request("POST", "http://127.0.0.1/"))
    return openai.RateLimitError("slow down", response=response, body=None)


def rate_limited_in_requests(body):
    response = requests.Response()
    response.status_code, response._content = 429, body.encode()
    response.headers["Retry-After"] = "7"
    return requests.HTTPError("slow down", response=response, request=requests.Request())


@pytest.mark.rule("errors-are-ordinary-exceptions")
@pytest.mark.parametrize("make", [rate_limited, rate_limited_in_requests])
async def test_an_error_keeps_its_response_and_explains_a_dropped_attribute_live_and_in_a_replay(runs, make):
    for _ in ("live", "replay"):
        run = await runs.holder("pauses")
        error = await outcome(run.step("ask", runs.does("ask", make('{"code": 3}')), replay="safe"))
        assert (error.response.status_code, error.response.json()) == (429, {"code": 3})
        assert error.response.headers["RETRY-after"] == "7"
        assert "set-cookie" not in error.response.headers
        with pytest.raises(AttributeError, match=r"Error\.request was not recorded.*inside the step"):
            _ = error.request.url
        with pytest.raises(AttributeError, match=r"response\.elapsed was not recorded"):
            _ = error.response.elapsed
        await run.step("fallback", runs.does("fallback"))
    assert runs.starts == ["ask", "fallback"]


async def test_an_inner_error_is_replayed_with_a_warning_if_only_the_step_imports_its_class(runs, monkeypatch):
    duplicate = type("Duplicate", (Exception,), {"__module__": "driver"})
    monkeypatch.setitem(sys.modules, "driver", SimpleNamespace(Duplicate=duplicate))
    run = await runs.holder("pauses")
    error = await outcome(run.step("add", runs.does("add", ValueError(duplicate("UNIQUE")))))
    assert type(error.args[0]) is duplicate
    await run.step("update", runs.does("update"))
    monkeypatch.delitem(sys.modules, "driver")
    duplicate.__qualname__ = "AsInAnotherProcess"
    run = await runs.holder("pauses")
    with pytest.warns(AgentbookWarning, match="contains a driver:Duplicate"):
        error = await outcome(run.step("add", runs.does("add")))
    assert repr(error) == "ValueError(Duplicate('UNIQUE'))"


def test_a_halt_names_the_cause_of_a_librarys_connection_error(book):
    @agentbook.workflow()
    async def flow(run, _):
        raise ConnectionError("Connection error.") from httpx2.ProxyError(f"407 from http://ada:pw@proxy?key={KEY}")

    with pytest.raises(RunHalted, match=r"Connection error: 407 from http://«redacted: login»@proxy\?«redacted: key»"):
        book.start(flow).wait()


def search(words: str) -> None:
    try:
        raise ValueError(f"403 for https://search.example/?api_key={KEY}&q={words}")
    except ValueError as error:
        raise LookupError("The search has failed.") from error


@pytest.mark.rule("no-credential-in-an-error")
async def test_a_wrapped_error_has_no_credential_live_or_in_a_replay(runs):
    for _ in ("live", "replay"):
        run = await runs.holder("pauses")
        error = await outcome(run.step("search", search, "tea", replay="safe"))
        assert (
            repr(error.__cause__) == "ValueError('403 for https://search.example/?api_key=«redacted: api_key»&q=tea')"
        )
        await run.step("fallback", runs.does("fallback"))
    assert runs.starts == ["fallback"]


def test_a_response_body_is_redacted_before_it_is_truncated(book):
    secret = "sk-0123456789abcdef"
    book.redact(secret)

    def ask():
        raise rate_limited("x" * 15_988 + secret + "y" * 100_000)

    @agentbook.workflow()
    async def flow(run, _):
        try:
            await run.step("ask", ask, replay="safe")
        except openai.RateLimitError as error:
            return error.response.text

    assert book.start(flow).wait() == "x" * 15_988 + "«redacted: s… (truncated)"


async def test_a_local_exception_class_is_reported_when_recorded_and_found_once_it_is_moved(runs, monkeypatch):
    class Rejected(LookupError):
        pass

    run = await runs.holder("pauses")
    with pytest.warns(AgentbookWarning, match="Rejected is defined inside a function.*Move it"):
        assert type(await outcome(run.step("pay", runs.does("pay", Rejected("no"))))) is Rejected
    await run.step("invoice", runs.does("invoice"))
    run = await runs.holder("pauses")
    with pytest.warns(AgentbookWarning, match="raises it as LookupError"):
        assert isinstance(await outcome(run.step("pay", runs.does("pay"))), LookupError)
    moved = type("Rejected", (Exception,), {})
    monkeypatch.setattr(sys.modules[__name__], "Rejected", moved, raising=False)
    run = await runs.holder("pauses")
    error = await outcome(run.step("pay", runs.does("pay")))
    assert (type(error), error.args, runs.starts) == (moved, ("no",), ["pay", "invoice"])


def test_a_repeated_resolution_with_a_revision_does_not_apply_to_the_next_attempt(book):
    attempts = []

    def pay():
        attempts.append(None)
        raise TimeoutError

    @agentbook.workflow()
    async def checkout(run, _):
        await run.step("pay", pay)

    with pytest.raises(RunHalted) as halted:
        (run := book.start(checkout)).wait()
    resolve = partial(run.resolve, halted.value.halt.subject, did_not_happen=True, revision=run.revision)
    resolve()
    with pytest.raises(RunHalted):
        run.wait()
    with raises_reason(OperationRejected, "moved_on"):
        resolve()
    assert len(attempts) == 2
