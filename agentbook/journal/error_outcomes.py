"""What an exception says of an unsafe call: its effect did not begin, it failed, or it may have happened.

An exception that reports back, such as a refused payment, is a failure. One that cuts the call off, such as a time-out
or a lost connection, leaves its outcome unknown: the request may have arrived.

Pure, and without importing any client library: exceptions are known by their qualified names.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Collection, Iterator
from typing import cast

from agentbook.errors import NotStarted, OutcomeUnknown
from agentbook.journal.records import ErrorOutcome
from agentbook.journal.tool_results import error_info

ErrorTypes = type[BaseException] | tuple[type[BaseException], ...]
"""What ``unknown_on`` and ``failed_on`` take: an exception, or several."""

UNKNOWN_ERRORS = frozenset(
    {
        "aiohttp.ClientConnectionError", "aiohttp.ClientPayloadError", "botocore.HTTPClientError", "grpc.RpcError",
        "http.client.HTTPException", "httpcore.NetworkError", "httpcore.ProtocolError", "httpcore.TimeoutException",
        "httpcore2.NetworkError", "httpcore2.ProtocolError", "httpcore2.TimeoutException", "httpx.TransportError",
        "httpx2.TransportError", "requests.ChunkedEncodingError", "requests.ConnectionError", "requests.Timeout",
        "ssl.SSLError", "urllib.URLError", "urllib3.HTTPError",
    }
)  # fmt: skip
"""Transport errors of common clients: the request may have arrived. `Settings.unknown_errors` adds to them."""

_ANSWERED = frozenset({"urllib.HTTPError"})
"""Subclasses of these that report what the other side answered."""

_WRAPPING = frozenset({"httpcore.ConnectError", "httpcore2.ConnectError"})
"""Those that hold their cause as an argument, because the connection pool drops `__cause__`."""

_UNREACHED = frozenset({errno.EHOSTUNREACH, errno.ENETUNREACH, errno.ENETDOWN, errno.ENETRESET})


def classify(
    error: BaseException,
    *,
    unknown_errors: Collection[str] = (),
    unknown_on: ErrorTypes | None = None,
    failed_on: ErrorTypes | None = None,
) -> ErrorOutcome:
    """Return what an exception of an unsafe function says of its effect.

    Args:
        error: what was raised.
        unknown_errors: qualified names of exceptions that leave the outcome unknown, besides the common ones.
        unknown_on: exceptions that leave the outcome unknown, whatever else they are.
        failed_on: exceptions that report back, whatever else they are.
    """
    if unknown_on is not None and isinstance(error, unknown_on):
        return "unknown"
    if failed_on is not None and isinstance(error, failed_on):
        return "failed"
    if (parts := _parts(error)) is not None:
        outcomes = {
            classify(part, unknown_errors=unknown_errors, unknown_on=unknown_on, failed_on=failed_on) for part in parts
        }
        # The least certain outcome counts for the whole group.
        return "unknown" if "unknown" in outcomes else "failed" if "failed" in outcomes else "not_started"
    if _not_started(error):
        return "not_started"
    return "unknown" if _is_cut(error, unknown_errors) else "failed"


def why_unknown(error: BaseException, unknown_errors: Collection[str]) -> str | None:
    """Return why the outcome of a call is unknown that raised this exception; None if the exception reports back."""
    if classify(error, unknown_errors=unknown_errors) != "unknown":
        return None
    info = error_info(error)
    return f"{info.type}: {info.message}" if info.message else info.type


def _names_of(error: BaseException) -> Iterator[str]:
    """Give the names of an exception's class and its bases, each with its module and with its package alone."""
    for kind in type(error).__mro__:
        yield f"{kind.__module__}.{kind.__qualname__}"
        yield f"{kind.__module__.partition('.')[0]}.{kind.__qualname__}"


def _not_started(error: BaseException) -> bool:
    """True if the effect provably did not begin: there was no connection to ask for it on."""
    if isinstance(error, NotStarted):
        return True
    transport = isinstance(error, OSError) or not UNKNOWN_ERRORS.isdisjoint(_names_of(error))
    return transport and _refused(error)


def _refused(error: BaseException) -> bool:
    if isinstance(error, ConnectionRefusedError | socket.gaierror):
        return True
    if (parts := _parts(error)) is not None:
        return all(map(_refused, parts))
    # Only a stated cause (urllib's is its `reason`): what was raised while another error was handled may come from
    # a second try.
    stated = error.__cause__ or getattr(error, "reason", None)
    if stated is None and error.args and not _WRAPPING.isdisjoint(_names_of(error)):
        stated = error.args[0]
    return isinstance(stated, BaseException) and _refused(stated)


def _parts(error: BaseException) -> tuple[BaseException, ...] | None:
    if not isinstance(error, BaseExceptionGroup):
        return None
    return cast("BaseExceptionGroup[BaseException]", error).exceptions  # pyright: ignore[reportUnnecessaryCast]


def _is_cut(error: BaseException, unknown_errors: Collection[str]) -> bool:
    if not isinstance(error, Exception):
        return True  # cancelled, interrupted, or a signal of agentbook's
    if isinstance(error, OutcomeUnknown | TimeoutError | ConnectionError | EOFError):
        return True
    if isinstance(error, OSError) and error.errno in _UNREACHED:
        return True
    if type(error) is RuntimeError and "attached to a different loop" in str(error):
        return True  # a connection of another event loop sends the request, and fails only to wait for the answer
    names = set(_names_of(error))
    return not names.isdisjoint(unknown_errors) or (
        names.isdisjoint(_ANSWERED) and not names.isdisjoint(UNKNOWN_ERRORS)
    )
