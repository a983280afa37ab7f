"""A record has no credential from the URL of an error, or of one that it wraps."""

from email.message import Message
from types import SimpleNamespace
from urllib.error import HTTPError

import aiohttp
import pytest
import yarl
from multidict import CIMultiDict

from agentbook.base.codec.exceptions import error_from_stored
from agentbook.durable.journal.redaction import LocalRedactor, Redactor
from agentbook.durable.journal.tool_results import error_info
from agentbook.durable.journal.wrapped_errors import serialized_error

pytestmark = pytest.mark.rule("no-credential-in-an-error")

KEY = "made-up-5c1d9e07b3a2"
URL = f"https://search.example/?q=tea&key={KEY}"


def with_attributes(error, **attributes):
    for name, value in attributes.items():
        setattr(error, name, value)
    return error


def recorded(error):
    return f"{error_info(error)} {serialized_error(error)}"


WRAPPERS = {
    "not wrapped": lambda inner: inner,
    "cause": lambda inner: with_attributes(LookupError(), __cause__=inner),
    "context": lambda inner: with_attributes(LookupError(), __context__=inner),
    "quoted": lambda inner: with_attributes(LookupError(f"Failed: {inner}"), __context__=inner, __cause__=None),
    "argument": lambda inner: LookupError("Failed.", [inner]),
    "attribute": lambda inner: with_attributes(LookupError(), attempts={"first": SimpleNamespace(error=inner)}),
    "group": lambda inner: ExceptionGroup("Failed.", [inner]),
}


@pytest.mark.parametrize("wrap", WRAPPERS.values(), ids=WRAPPERS)
def test_a_credential_is_redacted_however_its_error_is_wrapped(wrap):
    error = wrap(ValueError(f"403 for url '{URL}'"))
    assert KEY not in recorded(error)
    restored = error_from_stored(serialized_error(error))
    assert (type(restored), str(restored)) == (type(error), str(error).replace(f"key={KEY}", "«redacted: key»"))


@pytest.mark.parametrize(
    ("inner", "secret"),
    [
        (OSError(f"Max retries exceeded with url: /?token={KEY} (Caused by a timeout)"), KEY),
        (OSError("Cannot reach postgresql://ada:sesame@db/shop."), "sesame"),
        (OSError(f"Cannot clone https://{KEY}@git.example/shop."), KEY),
        (HTTPError(URL, 403, "Forbidden", Message(), None), KEY),
        (aiohttp.ClientResponseError(aiohttp.RequestInfo(yarl.URL(URL), "GET", CIMultiDict()), ()), KEY),
        (with_attributes(OSError(), __notes__=[URL]), KEY),
        (with_attributes(OSError(f"403 for /?api_key={KEY}."), body=f"Unknown key {KEY}".encode()), KEY),
    ],
    ids=["no host", "password", "token as user", "urllib", "aiohttp", "note", "echo"],
)
def test_a_credential_is_found_wherever_a_client_keeps_its_url(inner, secret):
    assert secret not in recorded(inner)
    error = WRAPPERS["cause"](inner)
    cause = error_from_stored(serialized_error(error)).__cause__
    assert isinstance(cause, type(inner))
    assert secret not in f"{recorded(error)} {vars(cause)}"


def test_a_message_has_no_credential():
    assert error_info(f"403 for {URL}").message == "403 for https://search.example/?q=tea&«redacted: key»"


def test_a_line_of_the_traceback_has_no_credential():
    with pytest.raises(ValueError, match="substring") as caught:
        "https://search.example/?api_key=written-1n-the-code".index("!")
    assert "written-1n-the-code" not in recorded(caught.value)


def test_the_links_in_a_response_do_not_crowd_out_the_url_of_the_error():
    page = " ".join(f"/file?api_key={number:020}" for number in range(600))
    assert KEY not in recorded(with_attributes(OSError(URL), body=page))


def test_the_outer_error_keeps_its_ordinary_data():
    error = LookupError("SUMMER2024", f"https://shop.example/?page_token={KEY}")
    error.__cause__ = OSError("404 for https://shop.example/?code=SUMMER2024")
    assert error_from_stored(serialized_error(error)).args == error.args


def test_a_link_cannot_redact_the_class_of_an_error():
    error = WRAPPERS["cause"](OSError("https://builtins:LookupError@x.example/?api_key=builtins:OSError"))
    restored = error_from_stored(serialized_error(error))
    assert (type(restored), type(restored.__cause__)) == (LookupError, OSError)


def test_a_url_that_is_a_known_secret_is_left_whole_for_the_writer():
    redactor = LocalRedactor(Redactor(environ={}))
    redactor.add(URL, "WEBHOOK")
    with redactor.activated():
        assert redactor.text(error_info(LookupError(OSError(URL))).message) == "«redacted: WEBHOOK»"
