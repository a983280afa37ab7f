"""The providers' API keys and addresses in the environment, and the redaction of the keys."""

from __future__ import annotations

import os
from collections.abc import Mapping

from agentbook.durable.journal.redaction import LocalRedactor, Redactor

_ENDINGS = ("_API_KEY", "_AUTH_TOKEN", "_ACCESS_TOKEN")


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
    """Redact secrets, each given with its name."""
    redactor = LocalRedactor(Redactor(environ={}))
    redactor.learn(secrets)
    return redactor.text(text)
