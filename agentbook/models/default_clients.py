"""What a provider's client would be, where its documented variables say so (internals/tries.md, Without the SDK)."""

from __future__ import annotations

import os
from collections.abc import Sequence

from agentbook.base import codec
from agentbook.base.credentials import server_address
from agentbook.models.messages import ToolSpec

OLLAMA = "http://localhost:11434/v1"
"""Ollama's default address."""

_OPENAI = ("OPENAI_", "OPENAI_BASE_URL", "https://api.openai.com/v1")

PROVIDERS = {
    "openai": _OPENAI,
    "openai-chat": _OPENAI,
    "openai-responses": _OPENAI,
    "ollama": ("OPENAI_", "OLLAMA_BASE_URL", OLLAMA),
    "anthropic": ("ANTHROPIC_", "ANTHROPIC_BASE_URL", "https://api.anthropic.com"),
    "google": ("GOOGLE_", "GOOGLE_GEMINI_BASE_URL", "https://generativelanguage.googleapis.com"),
}
"""For each provider, the prefix of its SDK's variables, the variable with its address, and the default address."""


def default_server(model: str) -> str | None:
    """Return the `server_address` of ``provider:name``, or None if only its SDK knows the address and the secrets.

    That is the case if the SDK has any other variable than a key or an address, or if the address holds a credential.
    """
    provider = model.partition(":")[0]
    if provider not in PROVIDERS:
        return None
    prefix, variable, default = PROVIDERS[provider]
    if any(name.startswith(prefix) and not name.endswith(("_API_KEY", "_BASE_URL")) for name in os.environ):
        return None
    url = os.environ.get(variable, default)
    if "@" in url or "?" in url:
        return None
    return server_address(url)


def dialect_key(model: str, server: str, tools: Sequence[ToolSpec]) -> str:
    """Return a digest of all that decides how a client rewrites the schemas of declared tools."""
    return codec.digest(codec.encode([model, server, {tool.name: tool.schema for tool in tools}]))
