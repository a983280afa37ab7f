"""The HTTP gateway: a web page, an API, and a bridge for workers in any language (see reference/gateway.md)."""

from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING

from agentbook.base.errors import MissingExtra

if TYPE_CHECKING:
    from agentbook.gateway.application import app

__all__ = ["app"]


def require_extra() -> None:
    """Raise `MissingExtra` unless the web server's packages are installed. Only `tokens` works without them."""
    if not all(map(find_spec, ("ag_ui", "fastapi", "prometheus_client", "uvicorn"))):
        raise MissingExtra("serving a book over HTTP", "serve")


def __getattr__(name: str) -> object:
    if name != "app":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    require_extra()
    return import_module("agentbook.gateway.application").app
