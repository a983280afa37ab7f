"""Refuses a version of a library that lacks a private name, where the loss of that name would raise no error.

For example, an override of a renamed method is never called. tests/unit/test_private_names.py lists all private names.
"""

from __future__ import annotations

import platform

from agentbook.base.errors import ConfigError

KNOWN_TO_WORK = {
    "aiohttp": "3.14.5",
    "google-genai": "3.12.0",
    "ipykernel": "7.4.0",
    "nats-py": "2.17.0",
    "pydantic-ai-slim": "2.85.0",
    "Python": "3.15",
}


def require_private_names(library: str, owner: object, *names: str) -> None:
    """Raise `ConfigError` unless `owner`, a class or an instance of `library`, has all of these attributes."""
    for name in names:
        if not hasattr(owner, name):
            owner_class = owner if isinstance(owner, type) else type(owner)
            raise ConfigError(
                f"Cannot use {library} {_version_of(library)}: it has no {owner_class.__name__}.{name}, which "
                f"agentbook needs. Install {library} {KNOWN_TO_WORK[library]}, which is known to work, or upgrade "
                "agentbook."
            )


def _version_of(library: str) -> str:
    from importlib import metadata  # lazy: it is slow to import

    return platform.python_version() if library == "Python" else metadata.version(library)
