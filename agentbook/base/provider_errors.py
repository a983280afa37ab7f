"""Reads a model provider's error: its reason, and whether and when the request may be sent again."""

from __future__ import annotations

import json
import math
import time
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC
from email.utils import parsedate_to_datetime
from operator import attrgetter
from typing import Any, NamedTuple, cast

from agentbook.base.errors import ModelError
from agentbook.base.optional_libraries import loaded_class

_CLIENTS = ("openai", "anthropic", "groq")
"""The clients that have an ``APIStatusError`` with `status_code` and `body`."""

_REFUSING = (400, 413, 422)
"""The statuses with which a provider objects to what a request contains."""

_TRANSIENT = (408, 409, 425, 429)
"""The statuses below 500 after which the same request may succeed."""


class ProviderFailure(NamedTuple):
    """What a provider has answered instead of a reply: `reason` is a sentence, and `body` is indented JSON or text."""

    reason: str
    body: str


def provider_failure(error: BaseException) -> ProviderFailure | None:
    """Return what an error of Pydantic AI or of a provider's client reports. Return None for any other error."""
    fields: Any = error
    if isinstance(error, loaded_class("pydantic_ai.exceptions", "UnexpectedModelBehavior")) and fields.body:
        return ProviderFailure(fields.message, fields.body)
    if isinstance(error, loaded_class("pydantic_ai.exceptions", "ModelHTTPError")):
        suggestion = fields.suggested_model_id and f"Did you mean {fields.suggested_model_id!r}?"
        return _of_status(fields.status_code, fields.body, suggestion, getattr(error, "hint", None))
    if any(isinstance(error, loaded_class(client, "APIStatusError")) for client in _CLIENTS):
        return _of_status(fields.status_code, fields.body)
    if isinstance(error, loaded_class("google.genai.errors", "APIError")):
        return _of_status(fields.code, fields.details)
    return None


def is_refusal(error: BaseException) -> bool:
    """Return True if an error may mean that a provider objects to the messages of a request."""
    if isinstance(error, ModelError):
        return not error.retriable and error.status in (None, *_REFUSING)  # a filtered reply has no error status
    status = _status_of(error)
    if status is not None:
        return status in _REFUSING
    filtered = (
        loaded_class("pydantic_ai.exceptions", "ContentFilterError"),
        loaded_class("openai", "ContentFilterFinishReasonError"),
    )
    return isinstance(error, filtered)


def is_permanent(error: BaseException) -> bool:
    """Return True if a provider has rejected a request, and would reject the same request again."""
    if isinstance(error, ModelError):
        return not error.retriable
    status = _status_of(error)
    if status is None:
        return is_refusal(error)
    return status >= 400 and not is_transient_status(status)  # an error in a stream arrives after the status 200


def is_outage(error: BaseException) -> bool:
    """Return True if a provider has reported that it cannot serve a request now."""
    if isinstance(error, ModelError):
        return error.retriable and error.status is not None
    status = _status_of(error)
    return status is not None and is_transient_status(status)


def is_transient_status(status: int) -> bool:
    return status in _TRANSIENT or status >= 500


def is_turned_away(status: int, headers: Mapping[str, str]) -> bool:
    """Return True if an HTTP status shows that the server has not acted on the request.

    After 408 it may have read a part of it, and 409 may be the conflict with an earlier copy of the same request.
    """
    if status in (503, 529):  # a router also answers 503 when it gives up on a slow request, but names no time
        return _delay_in(headers) is not None
    if 400 <= status < 500:
        return status not in (408, 409)
    return status in (301, 307, 308, 501, 505)


def offers_remote_tools(body: object) -> bool:
    """Return True if the body of a request lets the provider call MCP servers while it answers."""
    if not isinstance(body, Mapping):
        return False
    fields = cast("Mapping[str, Any]", body)
    tools: Any = fields.get("tools")
    for tool in cast("list[Any]", tools) if isinstance(tools, list | tuple) else ():
        match tool:
            case {"type": "mcp" | "mcp_server"}:
                return True
            case _:
                pass
    return bool(fields.get("mcp_servers"))


def retry_after_of(error: BaseException) -> float | None:
    """Return the seconds for which a server has asked the client to wait, or None.

    Agent libraries wrap the error of their client, so the causes of `error` count too.
    """
    seen: list[BaseException] = []
    link: BaseException | None = error
    while link is not None and link not in seen:
        if isinstance(link, (ModelError, loaded_class("pydantic_ai.exceptions", "ModelAPIError"))):
            delay: float | None = cast("Any", link).retry_after
            return delay if delay is not None and 0 <= delay < math.inf else None
        for path in ("response.headers", "headers"):
            with suppress(Exception):  # most errors have no headers, and a client's property may raise anything
                return _delay_in(attrgetter(path)(link))
        seen.append(link)
        link = link.__cause__
    return None


def _delay_in(headers: Mapping[str, str]) -> float | None:
    """Return the seconds in ``Retry-After``, which may be a date, or in OpenAI's and Anthropic's ``retry-after-ms``."""
    values = {name.lower(): value for name, value in headers.items()}
    for name, per_second in (("retry-after-ms", 1000), ("retry-after", 1)):
        with suppress(KeyError, ValueError):
            seconds = float(values[name]) / per_second
            if 0 <= seconds < math.inf:
                return seconds
    with suppress(KeyError, ValueError, OverflowError):
        date = parsedate_to_datetime(values["retry-after"])
        now = time.time()  # noqa: TID251 - the date is that of another server, and not of the book
        return max(date.replace(tzinfo=date.tzinfo or UTC).timestamp() - now, 0.0)
    return None


def _status_of(error: BaseException) -> int | None:
    """Return the HTTP status in an error of Pydantic AI or of a provider's client."""
    fields: Any = error
    if isinstance(error, loaded_class("google.genai.errors", "APIError")):
        return fields.code
    with_status = [loaded_class(client, "APIStatusError") for client in _CLIENTS]
    if isinstance(error, (loaded_class("pydantic_ai.exceptions", "ModelHTTPError"), *with_status)):
        return fields.status_code
    return None


def _of_status(status: int, body: object, *advice: str | None) -> ProviderFailure | None:
    if not isinstance(body, dict | list):
        return None  # the error's own message has no JSON
    body = cast("object", body)
    # An error in a stream arrives after the status 200.
    reason = (
        "The provider has reported an error" if status == 200 else f"The provider has answered with status {status}"
    )
    message = message_in(body)
    reason += f": {message}" if message else "."
    return ProviderFailure(
        " ".join(filter(None, [reason, *advice])), json.dumps(body, indent=2, ensure_ascii=False, default=str)
    )


def message_in(body: object) -> str:
    """Return the message in an error's body on one line, or "" if it has none. Most providers nest it in ``error``."""
    fields: Any = body
    match fields:
        case {"message": str(message), "metadata": {"raw": raw}} if raw:  # OpenRouter passes on its provider's error
            return f"{message_in(message)}: {_passed_on(raw)}"
        case {"message": message} if message:
            return message_in(message)
        case {"error": error} | [{"error": error}]:  # Google's OpenAI endpoint sends a list
            return message_in(error)
        case str():
            return " ".join(fields.split())
        case _:
            return ""


def _passed_on(error: object) -> str:
    text = error if isinstance(error, str) else json.dumps(error, default=str)
    try:
        return message_in(json.loads(text)) or message_in(text)
    except (ValueError, RecursionError):
        return message_in(text)
