"""An MCP server's error is its answer. A reply that cannot be read leaves the outcome of an unsafe call unknown."""

import json
import sys
import threading
from http.server import ThreadingHTTPServer

import pydantic_ai
import pytest
from pydantic_ai.mcp import MCPToolset
from pydantic_ai.models.function import FunctionModel
from support.agents import mcp_raw_server

from agentbook import Agent, ScriptedModel, ToolCall, mcp_tools

pytestmark = pytest.mark.rule("mcp-unreadable-reply-unknown")


def reply(**fields):
    return {"body": json.dumps({"jsonrpc": "2.0", "id": "ID", **fields})}


REJECTION = reply(error={"code": -32000, "message": "Order numbers have six digits."})
UNREADABLE = {
    "an object as text": reply(result={"content": [{"type": "text", "text": {"paid": True}}]}),
    "a string as the result": reply(result="paid"),
    "half a reply": {"body": '{"jsonrpc": "2.0", "id": "ID", "result": {"cont'},
}
OVER_HTTP = UNREADABLE | {
    "a web page": {"body": "<p>Paid.</p>", "type": "text/html"},
    "an event": {"body": "data: paid\n\n", "type": "text/event-stream"},
    "202": {"body": "", "status": 202},
    "500": {"body": "", "status": 500},
}


@pytest.fixture
def log(tmp_path):
    return tmp_path / "calls"


@pytest.fixture
def command(log):
    return [sys.executable, mcp_raw_server.__file__, str(log)]


@pytest.fixture
def url(log):
    with ThreadingHTTPServer(("127.0.0.1", 0), mcp_raw_server.Handler) as server:
        server.log = log
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/mcp"
        server.shutdown()


def call(book, tools, arguments):
    model = ScriptedModel([ToolCall("pay", arguments), "Done."])
    return outcome(book.start(Agent("clerk", model=model, tools=tools), "Go."))


def outcome(run):
    run.wait()
    return next(call for call in run.calls() if call.name == "pay")


@pytest.mark.parametrize("replay", ["safe", "unsafe"])
@pytest.mark.parametrize("transport", ["command", "url"])
def test_the_general_server_error_is_an_answer(book, request, log, transport, replay):
    failed = call(book, mcp_tools(request.getfixturevalue(transport), replay=replay), REJECTION)
    assert (failed.status, log.read_text()) == ("failed", "call\n")
    assert "six digits" in str(failed.error)


@pytest.mark.parametrize("ending", [{"exit": True}, reply(error={"code": -32000, "message": "Connection closed"})])
def test_a_server_that_ends_during_a_call_has_not_answered(book, command, log, ending):
    assert call(book, mcp_tools(command), ending).status == "unknown"
    assert log.read_text() == "call\n"


@pytest.mark.parametrize("fault", UNREADABLE)
def test_an_unreadable_line_leaves_the_outcome_unknown(book, command, fault):
    assert call(book, mcp_tools(command), UNREADABLE[fault]).status == "unknown"
    assert call(book, mcp_tools(command, replay="safe"), UNREADABLE[fault]).status == "failed"


@pytest.mark.parametrize("fault", OVER_HTTP)
def test_an_unreadable_response_leaves_the_outcome_unknown(book, url, log, fault):
    assert call(book, mcp_tools(url), OVER_HTTP[fault]).status == "unknown"
    assert log.read_text() == "call\n"


def test_a_request_that_was_turned_away_has_failed(book, url):
    assert call(book, mcp_tools(url), {"body": "", "status": 429}).status == "failed"


TOOLSETS = {
    "named": lambda url: MCPToolset(url, id="shop"),
    "unnamed": MCPToolset,
    "dynamic": lambda url: lambda ctx: MCPToolset(url),
    "raising": lambda url: MCPToolset(url, tool_error_behavior="error"),
}


def call_from_pydantic_ai(book, toolset, arguments):
    def model(messages, info):
        part = pydantic_ai.ToolCallPart("pay", arguments) if len(messages) == 1 else pydantic_ai.TextPart("Done.")
        return pydantic_ai.ModelResponse([part])

    return outcome(book.start(pydantic_ai.Agent(FunctionModel(model), toolsets=[toolset]), "Go."))


@pytest.mark.sampled
@pytest.mark.parametrize("fault", OVER_HTTP)
@pytest.mark.parametrize("toolset", TOOLSETS)
def test_an_unreadable_reply_to_pydantic_ais_toolset_leaves_the_outcome_unknown(book, url, toolset, fault):
    assert call_from_pydantic_ai(book, TOOLSETS[toolset](url), OVER_HTTP[fault]).status == "unknown"


def test_the_general_server_error_is_an_answer_to_pydantic_ais_toolset(book, url):
    assert call_from_pydantic_ai(book, MCPToolset(url), REJECTION).status == "failed"
