"""Parsing of connection strings."""

import sys

import pytest

from agentbook.base.errors import ConfigError
from agentbook.jetstream.client.connection import parse


@pytest.mark.parametrize(
    ("written", "url", "user", "password", "token"),
    [
        ("nats://h:4333", "nats://h:4333", None, None, None),
        ("localhost", "nats://localhost:4222", None, None, None),
        ("localhost:4333", "nats://localhost:4333", None, None, None),
        ("a:1, nats://b", "nats://a:1,nats://b:4222", None, None, None),
        ("tls://h", "tls://h:4222", None, None, None),
        ("[::1]", "nats://[::1]:4222", None, None, None),
        ("nats://bob:secret@[::1]:4333", "nats://[::1]:4333", "bob", "secret", None),
        ("bob:secret@h", "nats://h:4222", "bob", "secret", None),
        ("bob:p%40s%2Fs@h", "nats://h:4222", "bob", "p@s/s", None),
        ("bob:@h", "nats://h:4222", "bob", "", None),
        ("t0ken@h", "nats://h:4222", None, None, "t0ken"),
        ("nats://bob:secret@a,nats://b", "nats://a:4222,nats://b:4222", "bob", "secret", None),
    ],
)
def test_valid_url_is_parsed(written, url, user, password, token):
    target = parse(written)
    assert (target.url, target.user, target.password, target.token) == (url, user, password, token)
    assert not target.embedded


@pytest.mark.parametrize(
    ("written", "says"),
    [
        ("", "is empty"),
        (" , ", "is empty"),
        ("nats://", "no valid host"),
        ("http://h", "unknown scheme 'http'"),
        ("nats://h:port", "invalid port"),
        ("nats://h:99999", "invalid port"),
        ("nats://h:0", "no valid host and port"),
        ("::1", "needs brackets"),
        ("nats://::1:4222", "needs brackets"),
        ("nats://h:4222/x", "after the port"),
        ("a host", "no valid host"),
        ("nats://a,ws://b", "cannot mix"),
        ("nats://u:p@a,nats://v:p@b", "the same user"),
    ],
)
def test_invalid_url_raises_a_one_line_error(written, says):
    with pytest.raises(ConfigError) as refused:
        parse(written)
    assert says in str(refused.value)
    assert "\n" not in str(refused.value)


@pytest.mark.parametrize("password", ["hush/hush", "hush#hush", "hush?hush", "hush,hush", "hush:hush@x:y", "hush hush"])
def test_password_is_never_shown_even_where_it_breaks_the_url(password):
    for written in (f"nats://bob:{password}@h:port", f"bob:{password}@h:port", f"bob:{password}@a,nats://b:port"):
        with pytest.raises(ConfigError) as refused:
            parse(written)
        assert "hush" not in str(refused.value)
        assert "Percent-encode" in str(refused.value)


def test_target_does_not_show_its_credentials():
    assert "secret" not in repr(parse("bob:secret@h"))
    assert "t0ken" not in repr(parse("t0ken@h"))


def test_websocket_url_without_aiohttp_names_the_package(monkeypatch):
    monkeypatch.setitem(sys.modules, "aiohttp", None)
    monkeypatch.setattr("agentbook.jetstream.client.connection.find_spec", lambda name: None)
    with pytest.raises(ConfigError, match="pip install aiohttp"):
        parse("ws://h:8080")


def test_websockets_with_aiohttp_keep_their_path(monkeypatch):
    monkeypatch.setattr("agentbook.jetstream.client.connection.find_spec", lambda name: object())
    assert parse("wss://bob:secret@h/nats").url == "wss://h:443/nats"
