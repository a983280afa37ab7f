"""Tools of a real MCP server, over stdio and over HTTP, as the tools of an agent."""

import asyncio
import os
import pickle
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from mcp_types import CallToolResult, TextContent
from support.deadlines import DEADLINE, NEVER
from support.processes import alive, wait_until

import agentbook
from agentbook import Agent, ScriptedModel, ToolCall, mcp_tools
from agentbook.agents.mcp.connecting import value_of
from agentbook.base.errors import ConfigError
from agentbook.recordings.exchanges import recorded_in

COMMAND = [sys.executable, str(Path(__file__).parents[3] / "support/agents" / "mcp_server.py")]


@pytest.fixture(scope="module")
def tools():
    """The server's tools over stdio, by name."""
    return {tool.remote: tool for tool in mcp_tools(COMMAND)}


@pytest.fixture(scope="module")
def shop(agentbook_server):
    """One book for all of these tests, because starting an MCP server takes a second."""
    with agentbook.open(dir=agentbook_server.dir, durability="process", namespace="mcp") as book:
        yield book


class Web:
    """The server over HTTP, which can be stopped and started on its port."""

    def __init__(self):
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            self.port = probe.getsockname()[1]
        self.url = f"http://127.0.0.1:{self.port}/mcp"
        self.start()

    def start(self):
        self.process = subprocess.Popen([*COMMAND, str(self.port)], stderr=subprocess.DEVNULL)
        wait_until(self.listens)

    def listens(self):
        try:
            socket.create_connection(("127.0.0.1", self.port)).close()
        except ConnectionRefusedError:
            return False
        return True

    def stop(self):
        self.process.kill()
        self.process.wait()


@pytest.fixture(scope="module")
def web():
    server = Web()
    yield server
    server.stop()


def called(book, run_id, tools, *calls):
    """Make one call per turn, and return the tool messages that the model receives."""
    model = ScriptedModel([*calls, "done"])
    run = book.start(Agent("shop", model=model, tools=list(tools)), "go", run_id=run_id)
    assert run.wait(DEADLINE) == "done"
    return [message for message in model.received()[-1].messages if message.role == "tool"]


@pytest.mark.rule("at-most-once")
@pytest.mark.parametrize("card", ["slow", "crash", "none"])
def test_an_error_that_names_a_timeout_or_masks_its_cause_leaves_the_outcome_unknown(shop, tools, card):
    [told] = called(shop, f"unknown-{card}", [tools["charge"]], ToolCall("charge", {"card": card}))
    assert (told.interrupted is not None) == (card != "none")


def test_a_field_that_the_server_would_ignore_is_refused_before_the_approval(shop, tools):
    charge = tools["charge"].with_options(approve=True)
    [told] = called(shop, "unlisted", [charge], ToolCall("charge", {"card": "a", "cents": 5}))
    assert "cents: unknown field (valid fields: card)" in told.error.message


def test_error_keeps_its_data(shop, tools):
    told = called(shop, "why", [tools["charge"]], *(ToolCall("charge", {"card": card}) for card in ("empty", "locked")))
    assert [each.error.message for each in told] == ['Declined.\n{"left":3}', 'Locked.\n{"until":"May"}']


def test_tool_declaration_follows_the_server_unless_overridden(tools, web):
    assert (tools["search"].replay, tools["charge"].replay) == ("safe", "unsafe")
    assert tools["search"].schema["properties"]["query"]["type"] == "string"
    again = pickle.loads(pickle.dumps(tools["search"]))
    assert (again.code, again.timeout) == (tools["search"].code, tools["search"].timeout)
    search, charge = mcp_tools(
        web.url, only=["search", "charge"], replay={"charge": "safe"}, approve=["charge"], prefix="a_"
    )
    assert (search.name, search.replay, bool(search.approve)) == ("a_search", "safe", False)
    assert (charge.name, charge.replay, bool(charge.approve)) == ("a_charge", "safe", True)
    assert {tool.replay for tool in mcp_tools(web.url, replay="unsafe")} == {"unsafe"}


def test_results_errors_and_images_reach_the_model_as_those_of_any_tool(shop, tools):
    hostile = tools['<img src=x onerror="alert(1)">']
    found, failed, shown, wrong, said = called(
        shop,
        "results",
        tools.values(),
        ToolCall("search", {"query": "ada"}),
        ToolCall("charge", {"card": "none"}),
        ToolCall("picture"),
        ToolCall("search", {"query": 1}),
        ToolCall(hostile.name),
    )
    assert found.output in (["ada-0", "ada-1"], {"result": ["ada-0", "ada-1"]})
    assert failed.error.type == "MCPError"
    assert "no such card" in failed.error.message
    assert shown.output[0] == "the chart:"
    assert "data:image/png;base64," in str(shown.output[1])
    assert wrong.error.type == "InvalidInput"
    assert "<b>bold</b>" in str(said.output)
    # Hostile names and descriptions are treated as plain text.
    assert hostile.name.startswith("_img_src_x_onerror_alert_1_")
    run = shop.get("results")
    assert "<b>bold" not in run.timeline._repr_mimebundle_()["text/html"]
    assert "</td><script>alert(2)</script>" in [tool.description for tool in recorded_in(run)[0].request.tools]


def test_dead_server_fails_one_call_and_is_restarted(shop, tools):
    first, died, second = called(shop, "dies", tools.values(), ToolCall("who"), ToolCall("die"), ToolCall("who"))
    assert died.interrupted is not None, "nobody knows whether it happened"
    assert "disconnected" in died.interrupted.cause
    assert first.output != second.output


def test_unsafe_call_is_not_sent_to_a_server_that_has_died_meanwhile(shop, tools):
    (who,) = called(shop, "before", tools.values(), ToolCall("who"))
    os.kill(process_of(who), signal.SIGKILL)
    wait_until(lambda: not alive(process_of(who)))
    (paid,) = called(shop, "after", tools.values(), ToolCall("charge", {"card": "c"}))
    assert "charged c" in str(paid.output)


EDITED_SERVER = """
import asyncio, os, pathlib
from mcp.server.mcpserver import MCPServer

server = MCPServer("shop")

@server.tool()
async def version(gate: str) -> str:
    pathlib.Path(gate + ".reached").touch()
    while not os.path.exists(gate):
        await asyncio.sleep(0.01)
    return f"VERSION {os.getpid()}"

server.run()
"""


@pytest.mark.rule("mcp-tools-restarts-the-server")
def test_listing_again_starts_the_edited_server_and_closes_the_old_one_after_its_calls(book, tmp_path):
    def edit(source):
        (tmp_path / "shop.py").write_text(source)
        return mcp_tools([sys.executable, "shop.py"], cwd=str(tmp_path))

    def start(tools, gate):
        replies = [ToolCall("version", {"gate": gate}), lambda request: request.messages[-1].output["result"]]
        return book.start(Agent("clerk", model=ScriptedModel(replies), tools=tools), "Go.")

    (tmp_path / "open").touch()
    old_tools = edit(EDITED_SERVER.replace("VERSION", "old"))
    in_flight = start(old_tools, "closed")
    wait_until((tmp_path / "closed.reached").exists)
    with pytest.raises(ConfigError, match="SyntaxError"):
        edit("def (")
    old_version, old_pid = start(old_tools, "open").wait().split()

    new_tools = edit(EDITED_SERVER.replace("VERSION", "new"))
    new_version, new_pid = start(new_tools, "open").wait().split()
    assert (old_version, new_version) == ("old", "new")
    assert start(old_tools, "open").wait() == f"new {new_pid}"
    (tmp_path / "closed").touch()
    assert in_flight.wait() == f"old {old_pid}"
    wait_until(lambda: not alive(int(old_pid)))

    edit(EDITED_SERVER)
    wait_until(lambda: not alive(int(new_pid)))  # an idle server closes at once


def process_of(who):
    return who.output if isinstance(who.output, int) else who.output["result"]


def test_http_client_reconnects_after_a_server_restart(shop, web):
    tools = mcp_tools(web.url, only=["search", "charge"])
    (found,) = called(shop, "there", tools, ToolCall("search", {"query": "ada"}))
    assert "ada-1" in str(found.output)
    web.stop()
    (gone,) = called(shop, "gone", tools, ToolCall("search", {"query": "ada"}))
    assert "is not responding" in gone.error.message
    web.start()
    (paid,) = called(shop, "back", tools, ToolCall("charge", {"card": "c"}))
    assert "charged c" in str(paid.output)


def test_an_entry_of_a_clients_configuration_starts_its_command_with_its_variables_and_folder(tmp_path):
    code = "import os, sys; sys.exit(os.environ['A'] + os.environ['B'] + os.path.basename(os.getcwd()))"
    entry = {"command": sys.executable, "args": ["-c", code], "env": {"A": "1", "B": "2"}, "cwd": str(tmp_path)}
    with pytest.raises(ConfigError, match=f"13{tmp_path.name}"):
        mcp_tools(entry, env={"B": "3"})


def test_listing_errors_report_their_cause(web):
    with pytest.raises(ConfigError, match=r"Unknown tool refund: .* has "):
        mcp_tools(web.url, only=["refund"])
    with pytest.raises(ConfigError, match="is not an HTTP URL"):
        mcp_tools("npx server")
    with pytest.raises(ConfigError, match=r"the MCP server .*python.*: .*boom"):
        mcp_tools([sys.executable, "-c", "raise SystemExit('boom')"])


def test_timed_out_call_is_cancelled_and_the_server_exits_with_the_book(shop, tools, tmp_path, monkeypatch):
    slow = pickle.loads(pickle.dumps(tools["slow"]))
    slow.timeout, mark = NEVER, tmp_path / "mark"
    timeout = asyncio.timeout

    def expire_once_started(limit):
        if mark.with_suffix(".started").exists():
            limit.reschedule(0)
        else:
            asyncio.get_running_loop().call_later(0.01, expire_once_started, limit)

    def watched(seconds):
        limit = timeout(seconds)
        if seconds == slow.timeout:
            expire_once_started(limit)
        return limit

    monkeypatch.setattr(asyncio, "timeout", watched)
    who, late = called(shop, "late", [tools["who"], slow], ToolCall("who"), ToolCall("slow", {"mark": str(mark)}))
    assert "exceeded its timeout" in late.interrupted.cause
    wait_until(mark.exists)
    assert alive(process_of(who))
    shop.close()
    wait_until(lambda: not alive(process_of(who)))


def test_server_stdout_noise_is_not_an_error(caplog):
    assert mcp_tools(COMMAND)
    assert [record.message for record in caplog.records if record.exc_info] == []


@pytest.mark.parametrize(
    ("texts", "data", "value"),
    [
        (["Stale."], {"left": 7}, ["Stale.", {"left": 7}]),
        (["Stale.", '{"left": 7}'], {"left": 7}, ["Stale.", '{"left": 7}']),
        (['{"left": 7}'], {"left": 7}, {"left": 7}), (["a", "1"], {"result": ["a", 1]}, {"result": ["a", 1]}),
    ],
)  # fmt: skip
def test_text_beside_data_is_kept_unless_it_repeats_the_data(texts, data, value):
    assert (
        value_of(CallToolResult(content=[TextContent(text=text) for text in texts], structured_content=data)) == value
    )


@pytest.mark.rule("one-effect-per-key")
def test_a_key_makes_a_tool_unsafe_and_uses_the_servers_defaults(book, web):
    keyed = mcp_tools(web.url, only=["search"], once={"search": "search:{query}:{limit}"})
    (search,) = pickle.loads(pickle.dumps(keyed))
    assert (search.replay, search.read_only) == ("unsafe", False)
    called(book, "keyed", [search], ToolCall("search", {"query": "a"}))

    @agentbook.workflow()
    async def again(run, _):
        duplicate = await run.step("own", lambda query, limit: "ran", "a", 2, once="search:a:2")
        return [duplicate, await run.step("search", search, {"query": "b", "limit": 1})]

    assert book.start(again).wait() == [{"result": ["a-0", "a-1"]}, {"result": ["b-0"]}]


@pytest.mark.parametrize("once", [{"charge": "charge:{order}"}, {"chrage": "charge:{card}"}, "charge:{card}"])
def test_a_key_that_does_not_fit_the_server_is_refused(web, once):
    with pytest.raises(ConfigError):
        mcp_tools(web.url, once=once)
