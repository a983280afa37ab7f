"""Registered secrets are replaced with a placeholder before they reach a record."""

import base64
import html
import json
import logging
from urllib.parse import quote, quote_plus
from uuid import UUID

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.journal_records import KINDS, seqs, stamp
from support.tiers import times

from agentbook.base import codec, notices
from agentbook.base.errors import ConfigError
from agentbook.durable.journal.records import ErrorInfo, ToolResult, decode
from agentbook.durable.journal.redaction import Redactor

SECRETS = ["sk-12345678", 'with "quotes" and \\', "schlüssel-ß-😀", "line\nbreak", "sk-1234567890"]
filler = st.text('sk-123 ü"\\\n', max_size=6)
texts = st.builds(lambda a, secret, b: a + secret + b, filler, st.sampled_from([*SECRETS, "", "harmless"]), filler)
values = st.recursive(
    st.none() | st.integers() | st.booleans() | texts,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(texts, inner, max_size=3),
    max_leaves=8,
)


@pytest.fixture(scope="module")
def secrets():
    redactor = Redactor()
    for number, secret in enumerate(SECRETS):
        redactor.add(secret, f"KEY{number}")
    return redactor


def holds_a_secret(value):
    match value:
        case str():
            return any(secret in value for secret in SECRETS)
        case list():
            return any(map(holds_a_secret, value))
        case dict():
            return any(map(holds_a_secret, value)) or any(map(holds_a_secret, value.values()))
        case _:
            return False


@given(values)
@settings(max_examples=times(1000), deadline=None)
def test_no_secret_is_left_in_any_value_or_key(secrets, value):
    clean = secrets.value(value)
    assert not holds_a_secret(clean)
    assert secrets.value(clean) == clean
    if not holds_a_secret(value):
        assert clean == value


@given(values, values)
@settings(max_examples=times(500), deadline=None)
def test_no_secret_is_left_in_a_record_and_it_is_still_that_record(secrets, output, partial):
    for ending in ({"output": output}, {"interrupted": {"partial": [partial], "cause": "sk-12345678"}}):
        record = stamp(ToolResult.model_validate({"position": 1, "intent": 2, **ending}))
        read = decode(secrets.encoded(record.encode()), 7)
        assert not holds_a_secret(json.loads(read.encode()))
        assert (read.run, read.claim, read.n, read.intent) == (record.run, record.claim, record.n, record.intent)


@given(st.one_of(list(KINDS.values())), seqs)
@settings(max_examples=times(500), deadline=None)
def test_a_record_without_a_secret_is_stored_byte_for_byte(secrets, record, seq):
    data = stamp(record).encode()
    if not holds_a_secret(json.loads(data)):
        assert secrets.encoded(data) is data


WORDS = ["tool.result", "tool.intent", "unsafe", "order-42", "commit", "continue", "did_not_happen", "requested"]


@given(st.one_of(list(KINDS.values())), seqs)
@settings(max_examples=times(300), deadline=None)
def test_secret_equal_to_a_structural_word_leaves_records_valid(record, seq):
    redactor = Redactor()
    for word in WORDS:
        redactor.add(word, "x")
    written = stamp(record)
    read = decode(redactor.encoded(written.encode()), seq)
    assert (type(read), read.run, read.kind) == (type(written), written.run, written.kind)


def test_secret_equal_to_a_type_name_leaves_values_decodable():
    from decimal import Decimal

    redactor = Redactor()
    redactor.add("decimal")
    redactor.add("Decimal")
    stored = redactor.value(codec.encode({"price": Decimal("1.50"), "unit": "a Decimal"}, "v"))
    assert codec.decode(stored) == {"price": Decimal("1.50"), "unit": "a «redacted: secret»"}


def test_an_error_is_redacted_with_its_traceback(secrets):
    error = ErrorInfo(type="ValueError", message="no sk-12345678", traceback="line 1: sk-12345678")
    record = stamp(ToolResult(position=1, intent=2, error=error))
    read = decode(secrets.encoded(record.encode()), 7)
    assert (read.error.message, read.error.traceback) == ("no «redacted: KEY0»", "line 1: «redacted: KEY0»")


def test_the_longest_secret_is_replaced_as_a_whole(secrets):
    assert secrets.text("a sk-1234567890 b sk-12345678") == "a «redacted: KEY4» b «redacted: KEY0»"


@pytest.mark.parametrize("short", ["", "a", "12345"])
def test_a_secret_too_short_is_refused(short):
    with pytest.raises(ConfigError, match="at least 6"):
        Redactor().add(short, "PIN")


def test_secrets_come_from_the_environment_by_name():
    redactor = Redactor(["API_KEY", "EMPTY", "MISSING"], {"API_KEY": "sk-12345678", "EMPTY": ""})
    assert redactor.text("sk-12345678") == "«redacted: API_KEY»"
    with pytest.raises(ConfigError, match="PIN"):
        Redactor(["PIN"], {"PIN": "1234"})


@pytest.mark.parametrize(
    ("text", "kept"),
    [("", 0), ("all clear", 0), ("key s", 1), ("key sk-1234567", 10), ("key sk-12345678", 0), ("sk-sk-", 3)],
)
def test_suffix_that_could_start_a_secret_is_detected(text, kept):
    secrets = Redactor()
    secrets.add("sk-12345678", "KEY")
    assert secrets.partial_match_length(text) == kept


KEY = 's3cret/k?>~+of "ada\'s" ü&=='
SPELLED = [
    quote(KEY), quote(KEY, safe="").lower(), quote_plus(KEY), quote(quote(KEY)), json.dumps(KEY), repr(KEY),
    json.dumps(json.dumps(KEY)), repr(KEY.encode()), html.escape(KEY), KEY.encode().hex(),
    *(
        spell(b"a" * before + KEY.encode() + b"z").decode()
        for before in (42, 43, 44)
        for spell in (base64.b64encode, base64.urlsafe_b64encode, base64.encodebytes)
    ),
]  # fmt: skip


def written(value, secret=KEY):
    record = stamp(ToolResult(position=1, intent=2, output=codec.encode(value)))
    return codec.decode(decode(Redactor(["KEY"], {"KEY": secret}).encoded(record.encode()), 7).output)


@pytest.mark.parametrize("text", SPELLED)
def test_secret_is_found_in_any_encoding_and_value_type(text):
    clean = written(text)
    assert "«redacted: KEY»" in clean
    for make in (str.encode, lambda text: {f"${text}": 1}, lambda text: f"\ud800{text}", lambda text: {(text,): 1}):
        assert written(make(text)) == make(clean)


@pytest.mark.parametrize("text", SPELLED)
def test_no_encoding_of_a_secret_leaks_through_streamed_chunks(text):
    secrets, sent, kept = Redactor(["KEY"], {"KEY": KEY}), "", ""
    for character in text:
        kept = secrets.text(kept + character)
        end = len(kept) - secrets.partial_match_length(kept)
        sent, kept = sent + kept[:end], kept[end:]
    assert "«redacted: KEY»" in sent


def test_redacted_value_is_still_decodable():
    assert written(np.array([KEY, "a"])).tolist() == ["*" * len(KEY), "a"]
    assert written(UUID(int=7), str(UUID(int=7))) == "«redacted: KEY»"
    assert written(ErrorInfo(type="a", message="message"), "message").message == "«redacted: KEY»"
    assert written({"$type": "bytes", "base64": KEY}) == {"$type": "bytes", "base64": "«redacted: KEY»"}
    assert written({"$type": "str", "kind": KEY})["kind"] == "«redacted: KEY»"


def test_secret_added_later_is_redacted_from_then_on(caplog):
    environ = {"KEY": "the-first"}
    secrets = Redactor(["KEY"], environ)
    environ |= {"KEY": "the-second\n", "AGENTBOOK_SECRETS": "PIN, MORE", "MORE": "the-third", "PIN": "1234"}
    assert secrets.text("the-first the-second the-third") == "«redacted: KEY» «redacted: KEY» «redacted: MORE»"
    assert secrets.text("1234") == "1234"
    assert caplog.text.count("PIN has 4 characters") == 1


def test_placeholder_is_kept_although_it_contains_a_secret():
    secrets = Redactor()
    secrets.add("secret")
    assert secrets.text(secrets.text("a secret")) == "a «redacted: secret»"


def test_log_formatter_gets_redacted_arguments(caplog):
    from uvicorn.logging import AccessFormatter

    redactor = Redactor()
    redactor.add("sk-in-an-address", "KEY")
    notices.guard_log(redactor.text)
    logging.getLogger("access").warning('%s - "%s %s HTTP/%s" %d', "me", "GET", "/?k=sk-in-an-address", "1.1", 200)
    (record,) = caplog.records
    assert len(record.args) == 5
    assert AccessFormatter("%(request_line)s").format(record) == "GET /?k=«redacted: KEY» HTTP/1.1"


@pytest.mark.parametrize("number", ["text", float("nan"), float("inf")])
def test_log_record_with_mismatched_arguments_is_redacted(number):
    redactor = Redactor()
    redactor.add("sk-in-an-address", "KEY")
    notices.guard_log(redactor.text)
    record = logging.getLogRecordFactory()("any", logging.WARNING, "", 0, "%s %d", ("sk-in-an-address", number), None)
    assert "«redacted: KEY»" in record.getMessage()


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-be"])
def test_a_secret_is_redacted_in_bytes_and_files_of_wide_text(secrets, encoding):
    def forms(text):
        data = text.encode(encoding)
        return [codec.encode(data), f"data:text/plain;base64,{base64.b64encode(data).decode()}"]

    for dirty, clean in zip(forms("Zoë: sk-12345678\r\n"), forms("Zoë: «redacted: KEY0»\r\n"), strict=True):
        assert json.loads(secrets.encoded(json.dumps({"output": dirty}).encode())) == {"output": clean}
