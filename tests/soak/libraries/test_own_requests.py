"""The traces and token requests of libraries, which users cannot wrap. Run with `make soak NAME=libraries`."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import agents
import langsmith
import pytest
from agents.tracing.processors import BackendSpanExporter, BatchTraceProcessor
from google.auth.transport.requests import Request
from google.oauth2.credentials import Credentials
from support.library_loops import Setup, openai_loop
from support.providers.script import Answer

from agentbook import AgentbookWarning, AnswerInDoubt, FunctionAgent

pytestmark = pytest.mark.rule("no-unwrapped-write-is-repeated")


@pytest.fixture
def service():
    """Takes any POST, notes its path, and replies with a token."""

    class Service(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            server.posted.append(self.path)
            self.do_GET()

        def do_GET(self):
            body = json.dumps({"access_token": "a-token", "expires_in": 3600}).encode()
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def do_PATCH(self):
            self.do_POST()

        def log_message(self, *_):
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Service)
    server.posted = []
    server.url = f"http://127.0.0.1:{server.server_port}"
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield server
    server.shutdown()
    server.server_close()


def cell_around(book, provider, wrap):
    provider.say(Answer("Done."))
    agent = FunctionAgent(wrap(lambda text: openai_loop(text, Setup([], provider.url))), name="clerk")
    return lambda: book.start(agent, "Write.", cell="letter").wait(until="pause")


def with_google_token(url):
    credentials = Credentials(None, "refresh", token_uri=url, client_id="id", client_secret="secret")
    return lambda ask: lambda text: credentials.refresh(Request()) or ask(text)


def with_langsmith(url, **options):
    client = langsmith.Client(url, api_key="a-key", **options)

    def wrap(ask):
        def traced(text):
            with langsmith.tracing_context(enabled=True, client=client):
                answer = langsmith.traceable(ask)(text)
            client.flush()
            return answer

        return traced

    return wrap


def with_sdk_trace(url):
    processor = BatchTraceProcessor(BackendSpanExporter("a-key", endpoint=url))
    agents.set_trace_processors([processor])

    def wrap(ask):
        def traced(text):
            with agents.trace("letter"):
                answer = ask(text)
            processor.force_flush()
            return answer

        return traced

    return wrap


@pytest.mark.parametrize(
    "library",
    [with_google_token, with_sdk_trace, lambda url: with_langsmith(url, auto_batch_tracing=False)],
    ids=["google-auth", "agents-sdk", "langsmith"],
)
def test_one_answer_allows_the_requests_of_a_library(book, provider, service, library):
    cell = cell_around(book, provider, library(service.url))
    with pytest.warns(AgentbookWarning, match="allow_host"):
        cell()
    first = len(service.posted)
    with pytest.raises(AnswerInDoubt, match="allow_host"):
        cell()
    assert len(service.posted) == first > 0
    book.allow_host("127.0.0.1")
    assert (cell(), cell(), len(provider.asked)) == ("Done.", "Done.", 1)
    agents.set_trace_processors([])


def test_a_trace_from_a_librarys_own_thread_asks_nothing(book, provider, service):
    cell = cell_around(book, provider, with_langsmith(service.url))
    assert (cell(), cell(), len(provider.asked)) == ("Done.", "Done.", 1)
    assert service.posted
