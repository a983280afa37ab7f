"""The environment in which a provider's client can be created without a key, and no library exports traces."""

from __future__ import annotations

import os

# Too short for a key, so that it is not redacted as one.
_PLACEHOLDER = "no-key"

_PROVIDERS = (
    "ANTHROPIC",
    "AZURE_OPENAI",
    "CEREBRAS",
    "CO",
    "COHERE",
    "DEEPSEEK",
    "FIREWORKS",
    "GOOGLE",
    "GROQ",
    "MISTRAL",
    "MOONSHOTAI",
    "OPENAI",
    "OPENROUTER",
    "TOGETHER",
    "VOYAGE",
    "XAI",
)

OFFLINE = {
    **{f"{provider}_API_KEY": _PLACEHOLDER for provider in _PROVIDERS},
    "OPENAI_AGENTS_DISABLE_TRACING": "true",  # it exports whenever there is an OpenAI key, even a placeholder
    "LANGSMITH_TRACING_V2": "false",  # of LangSmith's four variables, this one is read first
    "CREWAI_DISABLE_TELEMETRY": "true",
    "LITELLM_LOCAL_MODEL_COST_MAP": "true",
}
"""The variables that a replay sets if they have no value. ``pytest --agentbook`` sets them in any case."""

_filled: list[str] = []


def fill() -> None:
    """Set each variable of `OFFLINE` that is unset or empty. GitHub passes a withheld secret as an empty string."""
    for name, value in OFFLINE.items():
        # Google's client would prefer the placeholder to the key under its other name, with a warning.
        has_alias = name == "GOOGLE_API_KEY" and os.environ.get("GEMINI_API_KEY")
        if not (os.environ.get(name) or has_alias):
            os.environ[name] = value
            _filled.append(name)


def restore() -> None:
    """Remove what `fill` has set, unless the user has changed it since."""
    while _filled:
        name = _filled.pop()
        if os.environ.get(name) == OFFLINE[name]:
            del os.environ[name]
