"""A book over HTTP: a page for people, an API for programs, and a bridge for workers in any language (README.md)."""

from importlib.util import find_spec

from agentbook.errors import MissingExtra

if not all(map(find_spec, ("ag_ui", "fastapi", "mcp", "uvicorn"))):
    raise MissingExtra("serving a book over HTTP", "serve")

from agentbook.gateway.application import app

__all__ = ["app"]
