"""MCP tools over HTTP, while sessions and tokens expire and the server restarts."""

import base64
import pickle
import socket
import subprocess
import sys
import traceback
from pathlib import Path

import httpx2
import pytest
from mcp.client.auth import OAuthClientProvider
from mcp.client.oauth import BearerAuth, ClientCredentialsAuth
from mcp.shared.auth import OAuthClientInformationFull, OAuthClientMetadata, OAuthToken
from support.processes import wait_until

from agentbook import Agent, ScriptedModel, ToolCall, mcp_tools
from agentbook.base.errors import ConfigError
from agentbook.crashlab.pickling import pickled

PROGRAM = Path(__file__).parents[3] / "support/agents" / "mcp_session_server.py"


class Server:
    def __init__(self, folder):
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            self.port = probe.getsockname()[1]
        self.folder = folder
        self.origin = f"http://127.0.0.1:{self.port}"
        self.url = f"{self.origin}/s3cret/mcp?key=s3cret"
        self.start()

    def start(self):
        command = [sys.executable, PROGRAM, str(self.port), self.folder]
        self.process = subprocess.Popen(command, stderr=subprocess.DEVNULL)
        wait_until(self.listens)

    def listens(self):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def kill(self):
        self.process.kill()
        self.process.wait()

    def set(self, **files):
        for name, text in files.items():
            (self.folder / name).write_text(text)

    def count(self, line):
        return (self.folder / "log").read_text().splitlines().count(line)


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    server = Server(tmp_path_factory.mktemp("mcp"))
    yield server
    server.kill()


@pytest.fixture
def server(running):
    running.set(log="", token="", fault="", listing="", unknown="", release="")
    return running


def report(request):
    last = request.messages[-1]
    if last.interrupted:
        return f"unknown: {last.interrupted.cause}"
    return f"{last.error.type}: {last.error.message}" if last.error else last.output["result"]


def start(book, tools, name, **arguments):
    return book.start(Agent("clerk", model=ScriptedModel([ToolCall(name, arguments), report]), tools=tools), "Go.")


@pytest.mark.rule("mcp-session-renewed")
@pytest.mark.parametrize("unknown", ["404", "400"])
def test_calls_after_a_restart_share_one_new_session(book, server, unknown, caplog):
    tools = mcp_tools(server.url)
    assert server.count("end") == 1, "the listing ends its session"
    assert start(book, tools, "search").wait() == "found"
    server.kill()
    server.set(log="", unknown=unknown)
    server.start()
    runs = [
        start(book, tools, "charge", card="a"),
        start(book, tools, "search"),
        start(book, tools, "charge", card="b"),
    ]
    assert [run.wait() for run in runs] == ["charged", "found", "charged"]
    assert [server.count(line) for line in ("session", "charge a", "charge b")] == [1, 1, 1]
    assert [record.message for record in caplog.records if record.name.startswith("mcp")] == []


@pytest.mark.rule("mcp-session-renewed")
def test_a_call_that_meets_404_is_sent_again_and_leaves_a_call_in_flight_alone(book, server):
    tools = mcp_tools(server.url)
    held = start(book, tools, "hold")
    wait_until(lambda: server.count("hold"))
    server.set(log="", fault="refuse 404")
    assert start(book, tools, "charge", card="a").wait() == "charged"
    assert [server.count(line) for line in ("session", "charge a", "end")] == [1, 1, 0]
    server.set(release="now")
    assert held.wait() == "released"
    wait_until(lambda: server.count("end"))


@pytest.mark.rule("mcp-session-renewed", "at-most-once")
@pytest.mark.parametrize("fault", ["resume 404", "resume 401", "lose 502"])
def test_an_accepted_call_is_not_sent_again_and_the_next_gets_a_new_session(book, server, fault):
    tools = mcp_tools(server.url)
    server.set(log="", fault=fault)
    assert start(book, tools, "charge", card="a").wait().startswith("unknown: ")
    assert start(book, tools, "charge", card="b").wait() == "charged"
    assert [server.count(line) for line in ("session", "charge lost", "charge a")] == [2, 1, 0]


def test_a_call_in_flight_at_a_kill_is_unknown_and_one_to_the_dead_server_is_not(book, server):
    tools = mcp_tools(server.url)
    held = start(book, tools, "hold")
    wait_until(lambda: server.count("hold"))
    server.kill()
    told = [held.wait(), start(book, tools, "charge", card="a").wait()]
    server.start()
    assert [text.partition(":")[0] for text in told] == ["unknown", "NotStarted"]
    assert start(book, tools, "charge", card="b").wait() == "charged"
    assert server.count("hold") == 1


@pytest.mark.rule("mcp-tools-restarts-the-server")
def test_listing_again_ends_the_old_session_after_its_calls(book, server):
    tools = mcp_tools(server.url)
    held = start(book, tools, "hold")
    wait_until(lambda: server.count("hold"))
    mcp_tools(server.url)
    server.set(log="")
    assert start(book, tools, "charge", card="a").wait() == "charged"
    assert [server.count(line) for line in ("session", "end")] == [1, 0]
    server.set(release="now")
    assert held.wait() == "released"
    wait_until(lambda: server.count("end"))


def test_a_result_does_not_depend_on_a_later_request(book, server):
    tools = mcp_tools(server.url)
    server.set(listing="403")
    assert start(book, tools, "charge", card="a").wait() == "charged"
    with pytest.raises(ConfigError, match="HTTP 403"):
        mcp_tools(server.url)


class Failing(httpx2.Auth):
    """Sends a fixed token, and raises an error with a secret if the server refuses it."""

    __hash__ = None

    def auth_flow(self, request):
        request.headers["Authorization"] = "Bearer s3cret"
        response = yield request
        if response.status_code == 401:
            raise ValueError("s3cret")


@pytest.mark.rule("mcp-refusal-named")
@pytest.mark.parametrize(
    "options", [{"headers": {"Authorization": "Bearer s3cret"}}, {"auth": BearerAuth("s3cret")}, {"auth": Failing()}]
)
def test_refused_credentials_are_named_without_a_secret(book, server, options):
    tools = mcp_tools(server.url, **options)
    held = start(book, tools, "hold")
    wait_until(lambda: server.count("hold"))
    server.set(token="other")
    with pytest.raises(ConfigError, match="HTTP 401") as listing:
        mcp_tools(server.url, **options)
    assert "s3cret" not in "".join(traceback.format_exception(listing.value))
    refused = [start(book, tools, "charge", card="a"), start(book, tools, "search")]
    for run in refused:
        assert run.wait().startswith("NotStarted: ")
        assert "HTTP 401" in run.wait()
        assert "s3cret" not in repr(run.journal())

    server.set(token="s3cret", release="now", fault="refuse 403")
    assert held.wait() == "released"
    denied = start(book, tools, "charge", card="a").wait()
    assert denied.startswith("NotStarted: ")
    assert "HTTP 403" in denied
    assert start(book, tools, "charge", card="a").wait() == "charged"
    assert server.count("charge a") == 1


class Storage:
    def __init__(self, issuer):
        self.tokens = OAuthToken(access_token="old", refresh_token="s3cret", bound_issuer=issuer, bound_client_id="me")

    async def get_tokens(self):
        return self.tokens

    async def set_tokens(self, tokens):
        self.tokens = tokens

    async def get_client_info(self):
        return OAuthClientInformationFull(client_id="me", redirect_uris=["http://127.0.0.1/back"])


def provider(server):
    metadata = OAuthClientMetadata(redirect_uris=["http://127.0.0.1/back"])
    return OAuthClientProvider(server.url, metadata, Storage(server.origin))


def client_credentials(server):
    client = {"client_id": "me", "client_secret": "s3cret"}
    return ClientCredentialsAuth(server.url, issuer=server.origin, resource=server.origin, scopes=[], **client)


@pytest.mark.rule("mcp-refusal-named")
@pytest.mark.parametrize(
    ("new_auth", "grant"), [(provider, "refresh_token"), (client_credentials, "client_credentials")]
)
def test_the_sdks_auth_objects_refresh_a_token(book, server, new_auth, grant):
    server.set(token="expired")
    tools = mcp_tools(server.url, auth=new_auth(server))
    code = Agent("clerk", model="openai:gpt-6.1-terra", tools=tools).code
    assert start(book, tools, "search").wait() == "found"

    server.set(log="", token="expired")
    assert start(book, tools, "charge", card="a").wait() == "charged"
    assert [server.count(grant), server.count("charge a")] == [1, 1]
    assert Agent("clerk", model="openai:gpt-6.1-terra", tools=tools).code == code

    copied = pickle.loads(base64.b64decode(pickled(tools, "tools")))
    assert start(book, copied, "charge", card="b").wait() == "charged"

    server.set(token="revoked")
    told = start(book, tools, "charge", card="c").wait()
    assert told.startswith("NotStarted: ")
    assert "s3cret" not in told


def test_auth_is_refused_for_a_command_and_if_it_is_a_string():
    with pytest.raises(ConfigError, match="auth= needs a server with a URL"):
        mcp_tools(["server"], auth=BearerAuth("s3cret"))
    with pytest.raises(ConfigError, match=r"expected an httpx2\.Auth, got <class 'str'>"):
        mcp_tools("http://127.0.0.1:9/mcp", auth="s3cret")
