"""The commands ``serve`` and ``token``: a book over HTTP, and who may use it."""

from __future__ import annotations

import socket
from typing import Annotated

import typer

from agentbook.book.code_loading import load_source
from agentbook.cli.output import Folder, Url, opened, say
from agentbook.runs import tokens
from agentbook.worker.registry import startables_in


def add_serve(app: typer.Typer) -> None:
    """Add the command ``serve``."""
    app.command()(serve)


def serve(
    sources: Annotated[list[str] | None, typer.Argument()] = None,
    port: int = 8080,
    folder: Folder = None,
    url: Url = None,
) -> None:
    """Serve the book over HTTP: a page for people, an API for programs, a bridge for workers in any language."""
    import uvicorn

    from agentbook import gateway

    found = [each for source in sources or () for each in startables_in(load_source(source)).values()]
    with opened(folder, url, new=True) as book, socket.create_server(("127.0.0.1", port)) as listener:
        book.register(*found)
        token = book.service.call(tokens.issue, book.connection, tokens.Grant(name="owner", right="all"))
        say(f"http://127.0.0.1:{listener.getsockname()[1]}/#token={token}")
        uvicorn.Server(uvicorn.Config(gateway.app(book), log_level="warning", timeout_graceful_shutdown=1)).run(
            [listener]
        )
