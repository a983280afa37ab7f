"""Which errors are known failures, which leave the outcome unknown, and which are in doubt."""

import asyncio
import functools
import smtplib
import socket
import sqlite3
import ssl
import threading
from contextlib import closing
from datetime import datetime
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import repeat

import httpx2
import openai
import pydantic
import pydantic_ai
import pytest
import requests
import sqlalchemy
import tenacity
from urllib3.util import Retry

from agentbook import Failure, NotStarted, ToolError
from agentbook.base.errors import InvalidInput
from agentbook.durable.calls.named.step_functions import call
from agentbook.durable.journal.error_outcomes import classify, doubt_about, doubt_about_report

pytestmark = pytest.mark.rule("an-error-repeats-no-effect")

_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # loading the default certificates takes longer than a test


def verdict(function, *arguments, home=__name__, **options):
    """Call a function as a step does. Return ``known``, ``unknown``, or the doubt about its error."""
    try:
        asyncio.run(call(function, arguments, {}))
    except Exception as error:  # noqa: BLE001 - it is classified
        error.__traceback__ = error.__traceback__.tb_next  # only agentbook's frames precede those of a call
        if classify(error, **options) == "unknown":
            return "unknown"
        return doubt_about(error, home, **options) or "known"
    pytest.fail("The function has not raised an error.")


def fail(error, cause=None):
    raise error from cause


def typo():
    return dict.fromkeys(["id"])["Id"]


def assertion():
    assert {}.get("id")


def sql(script):
    with closing(sqlite3.connect(":memory:")) as database:
        database.executescript(script)


def handling(function, handle):
    def handled():
        try:
            function()
        except Exception as error:  # noqa: BLE001 - as application code does
            handle(error)

    return handled


constraint = functools.partial(sql, "create table users(name not null); insert into users values (null)")


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        pytest.param(typo, "other", id="a typo"),
        pytest.param(assertion, "other", id="an assertion"),
        pytest.param(lambda: pydantic.TypeAdapter(int).validate_python("x"), "other", id="an invalid reply"),
        pytest.param(lambda: typo(typo.__name__.upper()), "other", id="a misfit inside the function"),
        pytest.param(lambda: int("x".upper()), "other", id="a built-in function's ValueError"),
        pytest.param(lambda: smtplib.SMTP(local_hostname="shop").login("", ""), "unknown", id="a lost SMTP server"),
        pytest.param(constraint, "other", id="a constraint"),
        pytest.param(lambda: sql("selec 1"), "other", id="an embedded database's OperationalError"),
        pytest.param(lambda: fail(KeyError("tea")), "known", id="an own raise"),
        pytest.param(handling(typo, lambda _: fail(ValueError())), "other", id="an own raise from None"),
        pytest.param(handling(typo, lambda error: fail(ValueError(), error)), "other", id="an own raise from a typo"),
        pytest.param(handling(constraint, fail), "other", id="a library's error that is raised again"),
        pytest.param(handling(constraint, lambda error: fail(error, error)), "other", id="its own cause"),
        pytest.param(handling(lambda: fail(ValueError()), lambda _: typo()), "other", id="a typo in a handler"),
        pytest.param(handling(typo, lambda error: fail(ToolError("No", "no"), error)), "known", id="a declared typo"),
    ],
)
def test_only_listed_errors_are_known_failures(function, expected):
    assert verdict(function) == expected


def pay():
    return "receipt"


def parses_first(text):
    cents = int(text)
    return pay(), cents


def parses_a_date(text):
    return datetime.strptime(text, "%d.%m.%Y %z"), pay()


def looks_up_first(text):
    return {"ada": 1}[text], pay()


def explains(text):
    try:
        return int(text)
    except ValueError:
        raise ValueError("Give a number.") from None


def parses_afterwards(text):
    pay()
    return int(text)


def stores_before_it_parses(text, stock={}):  # noqa: B006 - it outlives the call
    stock[text] = 1
    return int(text)


def parses_in_a_loop(text):
    for each in ("1", text):
        int(each)
        pay()


def pays_in_a_handler(text):
    try:
        text = {}[text]
    except KeyError:
        pay()
    return int(text)


def executes(text):
    with closing(sqlite3.connect(":memory:")) as database:
        return database.execute(text).fetchall()


def executes_through_a_library(text):
    with sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool).connect() as connection:
        return connection.execute(sqlalchemy.text(text))


@pytest.mark.parametrize(("method", "expected"), [("execute", "argument"), ("executescript", "other")])
def test_a_script_may_have_run_in_part(method, expected):
    with closing(sqlite3.connect(":memory:", check_same_thread=False)) as database:
        tools = {"execute": lambda: database.execute("selec 1"), "executescript": lambda: database.executescript("x")}
        assert verdict(tools[method]) == expected


def pays_and_logs(text):
    pay()
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("insert into refunds values (?)", [text])


def pays_and_logs_in_a_helper(text):
    pay()
    executes("insert into refunds values (1)")


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        *zip(
            [parses_first, parses_a_date, looks_up_first, explains, executes, executes_through_a_library],
            repeat("argument"),
        ),
        *zip([parses_afterwards, stores_before_it_parses, parses_in_a_loop, pays_in_a_handler], repeat("other")),
        *zip([pays_and_logs, pays_and_logs_in_a_helper], repeat("other")),
    ],
)
def test_an_argument_may_be_corrected_only_if_nothing_has_run_or_it_is_a_rejected_statement(function, expected):
    assert verdict(function, "selec 1") == expected


@pytest.mark.parametrize(
    "error",
    [NotStarted("busy"), ToolError("No", "no"), Failure("no"), InvalidInput("no"), pydantic_ai.ModelRetry("no")],
    ids=repr,
)
def test_some_errors_declare_a_failure_in_any_package(error):
    assert verdict(fail, error, home="") == "known"


def test_a_raise_declares_a_failure_only_in_the_users_package():
    assert verdict(fail, ValueError(), home=__name__.partition(".")[0]) == "known"
    assert verdict(fail, ValueError(), home="shop") == "other"


def test_a_raise_in_the_standard_library_is_never_the_users():
    assert verdict(smtplib.SMTP(local_hostname="shop").connect, "shop:port", home="smtplib") == "other"


def test_failed_on_declares_a_failure_also_inside_a_wrapper():
    wrapped = handling(constraint, lambda error: fail(RuntimeError(), error))
    assert verdict(wrapped, failed_on=sqlite3.IntegrityError) == "known"
    assert verdict(typo, failed_on=sqlite3.IntegrityError) == "other"


@pytest.mark.parametrize(("second", "expected"), [(lambda: fail(ValueError()), "known"), (typo, "other")])
def test_a_group_is_a_known_failure_only_if_every_member_is(second, expected):
    async def as_task(function):
        function()

    async def both():
        tasks = (as_task(lambda: fail(NotStarted("busy"))), as_task(second))
        raise ExceptionGroup("both", await asyncio.gather(*tasks, return_exceptions=True))

    assert verdict(both) == expected


# HTTP.


@pytest.mark.parametrize(
    ("status", "headers", "expected"),
    [
        *((status, {}, "known") for status in (400, 402, 404, 429, 501, 505)),
        *((status, {"Retry-After": "1"}, "known") for status in (503, 529)),
        *((status, {}, "unknown") for status in (500, 502, 503, 529)),
        (500, {"Retry-After": "1"}, "unknown"),
        *((status, {}, "other") for status in (303, 408, 409)),
    ],
)
def test_a_status_means_the_same_in_each_client(status, headers, expected):
    response = httpx2.Response(status, headers=headers, request=httpx2.Request("POST", "https://bank.example"))
    of_requests = requests.Response()
    of_requests.status_code = status
    of_requests.headers.update(headers)
    of_openai = openai.APIStatusError("no", response=response, body=None)

    assert verdict(response.raise_for_status) == expected
    assert verdict(fail, requests.HTTPError(response=of_requests), home="") == expected
    assert verdict(fail, of_openai, home="") == expected


def test_a_conflict_of_a_request_with_an_idempotency_key_is_unknown():
    request = httpx2.Request("POST", "https://bank.example", headers={"Idempotency-Key": "7"})
    assert verdict(httpx2.Response(409, request=request).raise_for_status) == "unknown"


def test_a_refused_mailbox_is_no_http_status():
    assert verdict(fail, smtplib.SMTPDataError(550, b"mailbox unavailable"), home="") == "other"


@pytest.fixture
def refusing_url():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{reserved.getsockname()[1]}"


@pytest.fixture
def answering_once():
    """Return the URL of a server that answers one request with a status, and refuses all later connections."""
    threads = []

    def serve(status):
        class Handler(BaseHTTPRequestHandler):
            def do_POST(self):
                self.rfile.read(int(self.headers.get("Content-Length", 0)))
                self.server.socket.close()
                self.send_response(status)
                self.send_header("Location", "/receipt")
                self.send_header("Retry-After-Ms", "1")
                self.send_header("Content-Length", "0")
                self.end_headers()

            def log_message(self, *_):
                pass

        server = HTTPServer(("127.0.0.1", 0), Handler)
        threads.append(threading.Thread(target=server.handle_request, daemon=True))
        threads[-1].start()
        return f"http://127.0.0.1:{server.server_port}"

    yield serve
    for thread in threads:
        thread.join()


def with_httpx(url):
    with httpx2.Client(verify=_TLS, trust_env=False, follow_redirects=True) as client:
        client.post(url).raise_for_status()


def with_requests(url):
    retry = Retry(total=2, allowed_methods=None, status_forcelist=[500])
    with requests.Session() as session:
        session.trust_env = False
        session.mount("http://", requests.adapters.HTTPAdapter(max_retries=retry))
        session.post(url).raise_for_status()


def with_openai(url, retries=0):
    http = httpx2.Client(verify=_TLS, trust_env=False)
    with openai.OpenAI(base_url=url, api_key="made-up", max_retries=retries, http_client=http) as client:
        client.post("/batches", cast_to=object)


def with_tenacity(url, *, reraise=False):
    tenacity.Retrying(stop=tenacity.stop_after_attempt(2), reraise=reraise)(with_httpx, url)


@pytest.mark.parametrize("client", [with_httpx, with_requests, with_openai])
def test_a_refused_connection_is_a_known_failure(refusing_url, client):
    assert verdict(client, refusing_url) == "known"


@pytest.mark.parametrize(
    ("client", "status"),
    [
        pytest.param(with_httpx, 303, id="a redirect of httpx"),
        pytest.param(with_requests, 303, id="a redirect of requests"),
        pytest.param(with_requests, 500, id="a retry of urllib3"),
        pytest.param(functools.partial(with_openai, retries=1), 500, id="a retry of the OpenAI SDK"),
        pytest.param(with_tenacity, 500, id="a retry of tenacity"),
        pytest.param(functools.partial(with_tenacity, reraise=True), 500, id="tenacity with reraise"),
    ],
)
def test_a_refused_connection_after_an_earlier_request_is_unknown(answering_once, client, status):
    assert verdict(client, answering_once(status)) == "unknown"


@pytest.mark.parametrize(("first", "last", "expected"), [(500, 400, "other"), (429, 429, "known"), (400, 400, "known")])
def test_a_rejected_retry_may_follow_the_effect(first, last, expected):
    statuses = [first, last]
    transport = httpx2.MockTransport(lambda _: httpx2.Response(statuses.pop(0), headers={"Retry-After-Ms": "1"}))
    client = openai.OpenAI(api_key="made-up", max_retries=1, http_client=httpx2.Client(transport=transport))
    assert verdict(functools.partial(client.post, "/batches", cast_to=object)) == expected


def test_a_missing_page_after_a_redirect_is_in_doubt():
    responses = [httpx2.Response(303, headers={"Location": "/receipt"}), httpx2.Response(404)]
    client = httpx2.Client(transport=httpx2.MockTransport(lambda _: responses.pop(0)), follow_redirects=True)
    assert verdict(lambda: client.post("https://bank.example/pay").raise_for_status()) == "other"


# Databases. No driver of a database server is installed, so these classes have the names that the DB-API prescribes.


class OperationalError(Exception):
    def __init__(self, *arguments, sqlstate=None):
        super().__init__(*arguments)
        self.sqlstate = sqlstate


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (OperationalError(2013, "Lost connection to MySQL server during query"), "unknown"),
        (OperationalError(2003, "Can't connect to MySQL server"), "known"),
        (OperationalError(1213, "Deadlock found"), "other"),
        (OperationalError("server closed the connection unexpectedly"), "unknown"),
        (OperationalError("terminating connection", sqlstate="57P01"), "unknown"),
        (OperationalError("deadlock detected", sqlstate="40P01"), "other"),
    ],
    ids=str,
)
def test_only_a_lost_database_connection_is_unknown(error, expected):
    assert verdict(fail, error, home="") == expected


def test_sqlalchemy_is_judged_by_the_error_of_its_driver():
    def query():
        engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool)
        with engine.connect() as connection:
            connection.exec_driver_sql("selec 1")

    assert verdict(query) == "other"


@pytest.mark.parametrize(
    ("kind", "message", "expected"),
    [
        ("ToolError", "declined", None),
        ("Error", "connect ECONNREFUSED 127.0.0.1:80", None),
        ("AxiosError", "Request failed with status code 402", None),
        ("AxiosError", "Request failed with status code 409", "other"),
        ("Error", "declined", "other"),
        ("TypeError", "Cannot read properties of undefined", "other"),
    ],
)
def test_a_remote_error_is_judged_by_its_type_and_message(kind, message, expected):
    assert doubt_about_report(kind, message) == expected
