"""The ASGI app: the routers, and what stands before them."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from fastapi import FastAPI
from starlette.middleware.body_limit import RequestBodyLimitMiddleware
from starlette.middleware.cors import CORSMiddleware

import agentbook
from agentbook.book import Book
from agentbook.errors import ConfigError
from agentbook.gateway import agui, api, bridge, docs, mcp, page, streams
from agentbook.gateway.access import check_closed
from agentbook.gateway.guard import Guard, host_of, origin_of
from agentbook.gateway.problems import answer_with_problems

MAX_BODY = 16 * 2**20

_INTRODUCTION = """Start durable runs, talk to them, answer what they ask, and read what they did.

1. Press **Authorize** and paste a token: what follows `#token=` in the link that `agentbook serve` has printed.
2. `GET /agents` names what can be started, and `POST /runs` starts it.
3. `GET /runs/{run}?wait=30s` has its `output`; or what is `pending`, each with the `path` that settles it.

If an answer is lost, or is 503, send the same request again: nothing is done twice.
"""
_TAGS = {
    "runs": "Start, read and stop runs.",
    "answers": "What waits for a person: questions, approvals, calls whose outcome is unknown.",
    "inputs": "Messages to a run. An agent's step is `agent`, a workflow's is `main`.",
    "journal": "What a run has recorded.",
    "bridge": "For workers in other languages.",
    "gateway": "This server.",
}


def app(
    book: Book, *, public_urls: Sequence[str] = (), allow_origins: Sequence[str] = (), max_body: int = MAX_BODY
) -> FastAPI:
    """Return the ASGI app that serves a book, to run or to mount in an app of yours.

    It offers what the book has registered, to whoever has a token of ``agentbook token``. Your server does TLS.

    Args:
        public_urls: where it is reached beside loopback, such as ``https://example.com/agents``.
        allow_origins: other sites whose pages may use it (CORS), such as ``http://localhost:3000``.
        max_body: the largest body of a request, in bytes.

    Raises:
        ConfigError: an address is not that of one site.

    Example:
        >>> yours.mount("/agents", agentbook.gateway.app(book))  # doctest: +SKIP
    """
    if isinstance(public_urls, str) or isinstance(allow_origins, str):
        raise ConfigError("public_urls and allow_origins are lists: put the address into [ ]")
    own, others = [origin_of(url) for url in public_urls], [origin_of(url) for url in allow_origins]
    served = FastAPI(
        title="agentbook", version=agentbook.__version__, docs_url=None, redoc_url=None, redirect_slashes=False,
        generate_unique_id_function=lambda route: route.name, description=_INTRODUCTION,
        openapi_tags=[{"name": name, "description": text} for name, text in _TAGS.items()],
    )  # fmt: skip
    served.state.book = book
    served.state.max_body = max_body
    served.state.shared = {}
    served.state.stopping = asyncio.Event()
    answer_with_problems(served)
    for topic in (streams, api, bridge, agui, mcp, docs, page):
        check_closed(topic.router)
        served.include_router(topic.router)
    # The last one is the outermost.
    served.add_middleware(RequestBodyLimitMiddleware, max_body)
    served.add_middleware(Guard, book, {host_of(url) for url in own}, own + others, max_body, served.state.stopping)
    if others:
        served.add_middleware(CORSMiddleware, others, allow_methods=["*"], allow_headers=["*"], expose_headers=["*"])
    return served
