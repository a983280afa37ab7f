"""The providers' API keys in the environment, and their redaction."""

from __future__ import annotations

import os
from collections.abc import Mapping

_ENDINGS = ("_API_KEY", "_AUTH_TOKEN", "_ACCESS_TOKEN")


MIN_KEY_LENGTH = 16
"""The minimum length of an API key. Shorter values are placeholders, such as ``ollama`` for a local server."""


def keys() -> dict[str, str]:
    found = {name: bare(os.environ.get(name, "")) for name in os.environ if name.endswith(_ENDINGS)}
    return {name: text for name, text in found.items() if len(text) >= MIN_KEY_LENGTH}


def bare(key: str) -> str:
    return key.removeprefix("\ufeff").strip()


def without_keys(text: str, known: Mapping[str, str]) -> str:
    for name, key in known.items():
        text = text.replace(key, f"«redacted: {name}»")
    return text
