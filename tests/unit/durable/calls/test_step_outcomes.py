"""internals/calls.md, step: how an exception classifies the effect of an unsafe step."""

import asyncio
import contextlib
import errno
import gzip
import http.client
import json
import multiprocessing
import pickle
import smtplib
import socket
import subprocess
import urllib.error
import urllib.request
import xmlrpc.client
import zlib
from concurrent import futures
from types import SimpleNamespace
from xml.etree import ElementTree

import aiohttp
import anthropic
import httpcore2
import httpx2
import openai
import pydantic
import pytest
import requests
import tenacity
import urllib3

from agentbook.base.errors import Fenced, NotStarted, OutcomeUnknown, ToolError
from agentbook.durable.journal.error_outcomes import classify, names_interruption


class Declined(Exception):
    """A bank's definite refusal."""


def made(name, *bases):
    """An exception of a client that is not installed here."""
    module, _, qualname = name.rpartition(".")
    return type(qualname, bases or (Exception,), {"__module__": module})


def caused_by(error, cause):
    error.__cause__ = cause
    return error


def handled_after(error, before):
    error.__context__ = before
    return error


def holding(**attributes):
    error = RuntimeError(*attributes)
    vars(error).update(attributes)
    return error


REPORTS_BACK = [
    holding(order=504), holding(http_status=402), RuntimeError("Order 504 is declined"),
    ValueError("Invalid timeout: -1"), RuntimeError("Gave up: [Errno 111] Connection refused"),
    ValueError("no"), Declined("no funds"), ToolError("Declined", "no"), OSError(errno.ENOENT, "no such file"),
    made("httpx.HTTPStatusError")(), made("requests.exceptions.HTTPError")(),
    urllib.error.HTTPError("", 402, "no funds", {}, None), ZeroDivisionError(),
    subprocess.CalledProcessError(1, "pay"), smtplib.SMTPDataError(554, b"spam"),
    handled_after(requests.exceptions.InvalidURL(), urllib3.exceptions.LocationParseError("http://[")),
]  # fmt: skip
NOT_STARTED = [
    NotStarted("no"), ConnectionRefusedError(), socket.gaierror(-2, "name not known"),
    urllib.error.URLError(ConnectionRefusedError()), urllib.error.URLError(socket.gaierror(-2, "unknown")),
    caused_by(OSError("all attempts failed"), ConnectionRefusedError()),
    caused_by(OSError("all"), ExceptionGroup("", [ConnectionRefusedError(), ConnectionRefusedError()])),
    caused_by(
        made("httpx.ConnectError", made("httpx.TransportError"))(),
        caused_by(made("httpcore.ConnectError")(), ConnectionRefusedError()),
    ),
    ExceptionGroup("", [NotStarted(), ConnectionRefusedError()]),
]  # fmt: skip
CUT = [
    asyncio.CancelledError(), KeyboardInterrupt(), SystemExit(1), GeneratorExit(), TimeoutError(), OutcomeUnknown("?"),
    ConnectionResetError(), BrokenPipeError(), ConnectionAbortedError(), ConnectionError(), EOFError(),
    asyncio.IncompleteReadError(b"", 3), OSError(errno.ETIMEDOUT, "timed out"), OSError(errno.EHOSTUNREACH, "no route"),
    Fenced("r", "kernel 2", 7, ""), http.client.RemoteDisconnected(), http.client.IncompleteRead(b""),
    urllib.error.URLError("timed out"), made("httpx.ReadTimeout", made("httpx.TransportError"))(),
    made("httpx._exceptions.TransportError")(), made("httpcore.ReadError", made("httpcore.NetworkError"))(),
    made("requests.exceptions.ConnectionError", OSError)(), made("requests.exceptions.Timeout")(),
    made("aiohttp.client.Disconnected", made("aiohttp.client_exceptions.ClientConnectionError"))(),
    httpx2.ReadTimeout(""), httpx2.ReadError(""), httpx2.RemoteProtocolError(""), httpcore2.ReadTimeout(),
    made("botocore.exceptions.ConnectionClosedError", made("botocore.exceptions.HTTPClientError"))(),
    made("grpc.aio._call.AioRpcError", made("grpc.RpcError"))(), made("urllib3.exceptions.HTTPError")(),
    made("botocore.exceptions.ConnectionError")(), made("botocore.exceptions.ReadTimeoutError")(),
    made("psycopg.OperationalError")(), made("psycopg2.InterfaceError")(), made("redis.exceptions.TimeoutError")(),
    made("redis.exceptions.ConnectionError")(), made("stripe.APIConnectionError")(), made("bank.GatewayTimeout")(),
    subprocess.TimeoutExpired("pay", 1), subprocess.CalledProcessError(-9, "pay"), smtplib.SMTPServerDisconnected(),
    subprocess.CalledProcessError(137, "sh -c pay"), subprocess.CalledProcessError(124, "timeout 9 pay"),
    ToolError("OutcomeUnknown", "an inner run got no response"), made("tornado.HTTPStreamClosedError")(),
    urllib.error.HTTPError("", 504, "gateway", {}, None), caused_by(TimeoutError(), ConnectionRefusedError()),
    urllib.error.HTTPError("", 502, "gateway", {}, None), handled_after(ConnectionRefusedError(), TimeoutError()),
    holding(http_status=504), holding(code=599), holding(response={"ResponseMetadata": {"HTTPStatusCode": 502}}),
    holding(reply=SimpleNamespace(statusCode="524")), RuntimeError("HTTP 504"), RuntimeError("502 Bad Gateway"),
    RuntimeError(f"Gave up: {TimeoutError()!r}"), Declined("last error: The read operation timed out"),
    OSError("got end of file during message"),
    RuntimeError("Gave up: [Errno 104] Connection reset by peer"), RuntimeError("Gave up: ReadTimeout('')"),
    caused_by(RuntimeError(), aiohttp.http_exceptions.BadStatusLine()),
    holding(replies=[{"status": 504}, {"status": 402}]),
    # The refusal was caught and the request repeated, so it may have arrived.
    handled_after(TimeoutError(), ConnectionRefusedError()),
    ExceptionGroup("", [ValueError(), TimeoutError()]), ExceptionGroup("", [ConnectionRefusedError(), EOFError()]),
]  # fmt: skip


@pytest.mark.parametrize("error", REPORTS_BACK, ids=repr)
def test_an_ordinary_exception_is_a_definite_failure(error):
    assert classify(error) == "failed"


@pytest.mark.parametrize("error", NOT_STARTED, ids=repr)
def test_an_error_provably_raised_before_the_effect_has_not_started(error):
    assert classify(error) == "not_started"


@pytest.mark.rule("timeouts-count-as-unknown")
@pytest.mark.parametrize("error", CUT, ids=repr)
def test_an_interruption_is_unknown(error):
    assert classify(error) == "unknown"


@pytest.mark.parametrize(
    ("reported", "is_unknown"),
    [
        ("context deadline exceeded", True), ("server closed the connection", True), ("unexpected EOF", True),
        ("Unexpected end of JSON input", True), ("JSONDecodeError: Expecting value", True),
        ("TypeError: fetch failed", True), ("Expecting value: line 1 column 1 (char 0)", True),
        ("HTTP 504", True), ("dial tcp: connection refused", False), ("card declined", False),
    ],
)  # fmt: skip
def test_the_error_of_a_remote_worker_is_unknown_if_it_names_an_interruption(reported, is_unknown):
    assert names_interruption(reported) == is_unknown


def test_a_wrapped_connection_refusal_counts_as_failed():
    assert classify(caused_by(Declined(), ConnectionRefusedError())) == "failed"


async def with_httpx2(port):
    async with httpx2.AsyncClient(trust_env=False, verify=False) as client:
        await client.post(url(port), timeout=httpx2.Timeout(20, read=0.1))


async def with_aiohttp(port):
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(sock_read=0.1)) as session:
        await session.post(url(port))


def with_requests(port):
    with requests.Session() as session:
        session.trust_env = False
        session.post(url(port), timeout=0.1)


def with_provider(client, port):
    http = httpx2.Client(trust_env=False, verify=False)
    with client(api_key="none", base_url=url(port), timeout=0.1, max_retries=0, http_client=http) as provider:
        provider.models.list()


def with_http_client(port):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=0.1)) as connection:
        connection.request("POST", "/")
        connection.getresponse()


def url(port):
    return f"http://127.0.0.1:{port}/"


CLIENTS = {
    "aiohttp": lambda port: asyncio.run(with_aiohttp(port)),
    "anthropic": lambda port: with_provider(anthropic.Anthropic, port),
    "async httpx2": lambda port: asyncio.run(with_httpx2(port)),
    "http.client": with_http_client,
    "httpx2": lambda port: httpx2.post(url(port), timeout=0.1, trust_env=False, verify=False),
    "openai": lambda port: with_provider(openai.OpenAI, port),
    "requests": with_requests,
    "smtplib": lambda port: smtplib.SMTP("127.0.0.1", port, timeout=0.1),
    "urllib": lambda port: urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url(port), timeout=0.1),
    "urllib3": lambda port: urllib3.request("POST", url(port), timeout=0.1, retries=0),
}


@pytest.mark.parametrize("client", CLIENTS)
def test_a_refused_connection_of_a_real_client_has_not_started_and_one_without_an_answer_is_unknown(client):
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        for expected in ("not_started", "unknown"):
            with pytest.raises(Exception) as caught:  # noqa: PT011 - each client has its own classes
                CLIENTS[client](server.getsockname()[1])
            assert classify(caught.value) == expected
            server.listen()


@pytest.mark.rule("at-most-once")
@pytest.mark.parametrize(
    "read",
    [
        json.loads, ElementTree.fromstring, xmlrpc.client.loads, pickle.loads, zlib.decompress, gzip.decompress,
        pydantic.TypeAdapter(dict).validate_json,
        bytes.decode, lambda body: httpx2.Response(200, content=body).json(),
        lambda body: httpx2.Response(200, content=body, headers={"Content-Encoding": "gzip"}),
    ],
)  # fmt: skip
def test_a_response_that_cannot_be_decoded_leaves_the_outcome_unknown(read):
    with pytest.raises(Exception) as caught:  # noqa: PT011 - each decoder has its own class
        read(b'{"name": "Ren\xc3' if read is bytes.decode else b'{"receipt": ')
    assert classify(caught.value) == "unknown"
    assert classify(caught.value, failed_on=caught.type) == "failed"


def raised_from_none(inner):
    try:
        try:
            raise inner
        except type(inner):
            raise Declined from None
    except Declined as error:
        return error


def retried(inner):
    def attempt():
        raise inner

    with pytest.raises(tenacity.RetryError) as caught:
        tenacity.Retrying(stop=tenacity.stop_after_attempt(2))(attempt)
    return caught.value


WRAPPERS = {
    "cause": lambda inner: caused_by(Declined(), inner),
    "context": lambda inner: handled_after(Declined(), inner),
    "from None": raised_from_none,
    "argument": Declined,
    "list": lambda inner: Declined([KeyError(), inner]),
    "attempts by host": lambda inner: Declined("all hosts failed", {"a": (1, inner)}),
    "report": lambda inner: Declined(SimpleNamespace(attempts=[SimpleNamespace(error=inner)])),
    "group": lambda inner: caused_by(Declined(), ExceptionGroup("", [ValueError(), caused_by(KeyError(), inner)])),
    "tenacity": retried,
}


@pytest.mark.rule("timeouts-count-as-unknown")
@pytest.mark.parametrize("wrap", WRAPPERS.values(), ids=WRAPPERS)
def test_an_error_is_unknown_if_any_error_in_its_chain_is(wrap):
    assert classify(wrap(TimeoutError())) == "unknown"
    assert classify(wrap(ZeroDivisionError())) == "failed"
    assert classify(wrap(ZeroDivisionError()), unknown_on=ZeroDivisionError) == "unknown"
    assert classify(wrap(TimeoutError()), failed_on=TimeoutError) == "failed"
    assert classify(wrap(caused_by(NotStarted(), TimeoutError()))) == "failed"


def test_a_cancelled_future_is_unknown():
    assert classify(futures.CancelledError()) == "unknown"


def test_a_chain_that_a_process_pool_has_reduced_to_text_is_unknown():
    wraps = "try: raise TimeoutError\nexcept TimeoutError: raise ValueError"
    with futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        assert classify(pool.submit(exec, wraps).exception()) == "unknown"
        assert classify(pool.submit(exec, "raise ValueError").exception()) == "failed"


def test_failed_on_and_not_started_override_what_they_wrap():
    assert classify(caused_by(Declined(), TimeoutError()), failed_on=Declined) == "failed"
    assert classify(caused_by(NotStarted(), TimeoutError())) == "not_started"
    assert classify(caused_by(TimeoutError(), NotStarted())) == "unknown"


def test_a_chain_may_be_circular():
    first = ConnectionError()
    assert classify(caused_by(first, caused_by(ConnectionError(), first))) == "unknown"


def test_one_part_of_a_group_that_is_unknown_makes_the_whole_unknown():
    assert classify(ExceptionGroup("", [ValueError(), NotStarted()])) == "failed"
    assert classify(ExceptionGroup("", [ValueError(), ExceptionGroup("", [EOFError()])])) == "unknown"


@pytest.mark.parametrize("name", ["bank.wire.Lost", "bank.Lost"])
def test_settings_name_more_errors_by_their_qualified_name_without_an_import(name):
    lost = made("bank.wire.Lost")
    assert classify(lost()) == "failed"
    assert classify(lost(), unknown_errors=(name,)) == "unknown"
    assert classify(made("bank.wire.Slower", lost)(), unknown_errors=(name,)) == "unknown", "what derives from it, too"


def test_a_step_can_override_the_classification():
    assert classify(Declined(), unknown_on=Declined) == "unknown"
    assert classify(TimeoutError(), failed_on=TimeoutError) == "failed"
    assert classify(TimeoutError(), failed_on=(Declined, OSError)) == "failed"
    assert classify(NotStarted(), unknown_on=NotStarted) == "unknown"
    both = {"unknown_on": Declined, "failed_on": Exception}
    assert classify(Declined(), **both) == "unknown", "doubt comes first"
    assert classify(ExceptionGroup("", [Declined(), ValueError()]), unknown_on=Declined) == "unknown"
