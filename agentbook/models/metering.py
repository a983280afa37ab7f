"""Prices a response of Pydantic AI from the reply that the provider sent.

The library drops a part of the bill: a router's cost unless the model is an ``openrouter:`` one, and the name of an
advisor's model. It also drops some errors in a reply with the status 200.
So a hook on its HTTP client keeps a copy of the reply. The hook ignores all other requests.
"""

# pyright: basic

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Generator, Iterator
from contextlib import aclosing, contextmanager, suppress
from contextvars import ContextVar
from decimal import Decimal
from typing import Any

from pydantic_ai.messages import ModelResponse
from pydantic_ai.models import Model

from agentbook.base.optional_libraries import loaded_class
from agentbook.base.prices import usage_of_reply
from agentbook.base.private_names import require_private_names
from agentbook.models.chat_completions import failure_in

_listening: ContextVar[Meter | None] = ContextVar("meter", default=None)


class Meter:
    """Reads the bill of one request to a model. It needs a client of OpenAI's, Anthropic's or Google's kind."""

    def __init__(self, model: Model) -> None:
        self._model_name = model.model_name
        self._replies: list[tuple[Any, bytearray]] = []
        for http in http_clients(model):
            if _keep_copy not in http.event_hooks["response"]:
                http.event_hooks["response"].append(_keep_copy)

    @contextmanager
    def listening(self) -> Generator[Meter]:
        """Copy the replies to the requests that are sent in this block. A stream may be read after its end."""
        token = _listening.set(self)
        try:
            yield self
        finally:
            _listening.reset(token)

    def copy(self, reply: Any) -> None:
        """Copy the body of an HTTP response while its client reads it."""
        body = bytearray()
        self._replies.append((reply.headers, body))
        read = reply.aiter_bytes

        async def read_and_copy(*args: Any, **kwargs: Any) -> AsyncGenerator[bytes]:
            del reply.aiter_bytes  # ends the reference cycle
            async with aclosing(read(*args, **kwargs)) as chunks:
                async for chunk in chunks:
                    body.extend(chunk)
                    yield chunk

        reply.aiter_bytes = read_and_copy

    def priced(self, response: ModelResponse) -> ModelResponse:
        """Set the cost of a complete response, and return it."""
        if len(self._replies) != 1:  # the library has combined several replies, and knows their sum
            return response
        [(headers, body)] = self._replies
        url = "" if response.pricing_provider else response.provider_url or ""
        provider = response.pricing_provider or response.provider_name or ""
        usage = usage_of_reply(_parts_of(body), headers, model=self._model_name, url=url, provider=provider)
        if "cost" in usage:
            response.usage.cost = Decimal(str(usage["cost"]))
        return response

    def failure_of(self, response: ModelResponse) -> str | None:
        """Return the failure that the reply of a complete response reports, and that the library has dropped."""
        if not self._replies:
            return None
        _, body = self._replies[-1]
        id_ = response.provider_response_id
        if response.parts and not (id_ and id_.encode() in body):  # a fallback without the hook has answered
            return None
        return next(filter(None, map(failure_in, _parts_of(body))), None)


async def _keep_copy(reply: Any) -> None:
    meter = _listening.get()
    if meter is not None and reply.status_code == 200 and reply.request.method == "POST":
        meter.copy(reply)


def inner_client(client: Any) -> Any:
    """Return the object that has a client's key and connections. Google's client has no public accessor for it."""
    if not isinstance(client, loaded_class("google.genai", "Client")):
        return client
    require_private_names("google-genai", client, "_api_client")
    require_private_names("google-genai", client._api_client, "_http_options")
    return client._api_client


def http_clients(model: Model) -> Iterator[Any]:
    """Yield the HTTP clients of a model and of its fallbacks."""
    for fallback in getattr(model, "models", ()):
        yield from http_clients(fallback)
    client = inner_client(getattr(model.provider, "client", None))
    for value in getattr(client, "__dict__", {}).values():
        if hasattr(value, "event_hooks") and hasattr(value, "aclose"):
            yield value


def _parts_of(body: bytearray) -> Iterator[dict[str, Any]]:
    """Yield a JSON body, or the events of a stream."""
    texts = [body]
    if not body.lstrip().startswith(b"{"):
        texts = [line.removeprefix(b"data:") for line in body.splitlines() if line.startswith(b"data:")]
    for text in texts:
        with suppress(ValueError):
            part = json.loads(text)
            if isinstance(part, dict):
                yield part
