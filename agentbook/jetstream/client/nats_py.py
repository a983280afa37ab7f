# pyright: basic
"""Imports nats-py without aiohttp, which costs 0.15 s and 10 MB and is needed only for WebSockets."""

from __future__ import annotations

import sys
from importlib import import_module

_hidden = "aiohttp" not in sys.modules
if _hidden:
    sys.modules["aiohttp"] = None  # pyright: ignore[reportArgumentType] - so that importing it fails
try:
    from nats import errors
    from nats.aio import transport
    from nats.aio.client import DEFAULT_BUFFER_SIZE, Client
finally:
    if _hidden:
        del sys.modules["aiohttp"]


def enable_websockets() -> None:
    """Load the modules that nats-py needs for ``ws://`` addresses. Raises `ImportError` without aiohttp."""
    for name in ("aiohttp", "multidict"):
        setattr(transport, name, import_module(name))


__all__ = ["DEFAULT_BUFFER_SIZE", "Client", "enable_websockets", "errors", "transport"]
