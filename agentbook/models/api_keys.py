"""The providers' API keys and addresses in the environment, and the redaction of the keys."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from urllib.parse import unquote

from agentbook.durable.journal.redaction import LocalRedactor, Redactor

_ENDINGS = ("_API_KEY", "_AUTH_TOKEN", "_ACCESS_TOKEN")
_LOGIN = re.compile(r"(?<=://)[^/\s]*@")

MIN_KEY_LENGTH = 16
"""The minimum length of an API key. Shorter values are placeholders, such as ``ollama`` for a local server."""


def keys() -> dict[str, str]:
    found = {name: bare(os.environ.get(name, "")) for name in os.environ if name.endswith(_ENDINGS)}
    return {name: text for name, text in found.items() if len(text) >= MIN_KEY_LENGTH}


def addresses() -> dict[str, str]:
    return {name: os.environ[name] for name in os.environ if name.endswith(("_BASE_URL", "_ENDPOINT"))}


def bare(key: str) -> str:
    return key.removeprefix("\ufeff").strip()


def redact_environment(redactor: Redactor) -> None:
    """Redact the API keys in the environment in all runs of a book."""
    for name, key in keys().items():
        redactor.of_book.add(key, name)


def without_keys(text: str, secrets: Mapping[str, str]) -> str:
    """Redact secrets, each given with its name, the passwords of proxies, and the login in any URL."""
    redactor = LocalRedactor(Redactor(environ={}))
    redactor.learn(secrets)
    for name, url in os.environ.items():
        if name.lower().endswith("_proxy"):
            login = url.rpartition("@")[0].split("://")[-1]
            pieces = re.split("[:/?#]", login)[1:]  # a parser's error quotes an unescaped password up to one of these
            redactor.learn({unquote(secret): name for secret in (login, *pieces)})
    return redactor.text(_LOGIN.sub("", text))
