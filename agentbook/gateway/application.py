"""The ASGI app: the routers, and what stands before them."""

from __future__ import annotations

from fastapi import FastAPI

import agentbook
from agentbook.book import Book
from agentbook.gateway import agui, api, bridge, mcp, page, streams
from agentbook.gateway.problems import answer_with_problems


def app(book: Book) -> FastAPI:
    """Return the ASGI app that serves a book."""
    served = FastAPI(title="agentbook", version=agentbook.__version__, docs_url=None, redoc_url=None)
    served.state.book = book
    served.state.shared = {}
    answer_with_problems(served)
    for topic in (streams, api, bridge, agui, mcp, page):
        served.include_router(topic.router)
    return served
