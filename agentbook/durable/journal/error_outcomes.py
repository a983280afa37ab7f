"""Classify the exception of an unsafe call: the effect did not start, failed, or may have happened.

An exception that carries a response, such as a declined payment, is a failure. A timeout, a lost connection or data
that cannot be decoded leaves the outcome unknown, because the request may have arrived. So does any exception with such
an error in its chain, because clients and application code wrap them.

The module imports no client library. It recognizes exceptions by their qualified names.
"""

from __future__ import annotations

import errno
import re
import socket
from collections.abc import Collection, Iterator

from agentbook.base.codec.exceptions import http_status
from agentbook.base.errors import NotStarted, OutcomeUnknown, RunHalted, ToolError
from agentbook.base.optional_libraries import loaded_class
from agentbook.durable.journal.records import ErrorOutcome
from agentbook.durable.journal.tool_results import error_info
from agentbook.durable.journal.wrapped_errors import chain_of, contents_of, members_of, wrapped_by

ErrorTypes = type[BaseException] | tuple[type[BaseException], ...]
"""The type of ``unknown_on`` and ``failed_on``: an exception class, or a tuple of them."""

UNKNOWN_ERRORS = frozenset(
    {
        "aiohttp.ClientPayloadError",
        "anyio.BrokenResourceError",
        "anyio.EndOfStream",
        "botocore.HTTPClientError",
        "botocore.IncompleteReadError",
        "concurrent.BrokenExecutor",
        "concurrent.CancelledError",
        "grpc.RpcError",
        "http.client.HTTPException",
        "httpcore.ProtocolError",
        "httpcore2.ProtocolError",
        "psycopg.InterfaceError",
        "psycopg.OperationalError",
        "psycopg2.InterfaceError",
        "psycopg2.OperationalError",
        "redis.InvalidResponse",
        "requests.ChunkedEncodingError",
        "ssl.SSLError",
        "urllib.URLError",
        "urllib3.HTTPError",
        "zmq.Again",
        "imaplib.IMAP4.abort",
        "_queue.Empty",
        "aiohttp.HttpProcessingError",
        "aiohttp.WSMessageTypeError",
    }
)
"""Transport errors whose names do not match `_TRANSPORT`. `Settings.unknown_errors` adds to them."""

_TIMEOUT = re.compile("Time[Oo]ut|TIMEOUT|TimedOut|DeadlineExceeded")
_TRANSPORT = re.compile(
    f"{_TIMEOUT.pattern}|Disconnect|StreamClosed|"
    "(Connect|Connection|Network|Transport)(Error|Exception|Fail|Lost|Closed|Reset)"
)
"""Matches the class names that libraries give to timeouts and connection errors."""

_UNDECODABLE = re.compile(
    r"(Decode|Decoding|Expat|ElementTree\.Parse|XMLSyntax|Unpickling|ContentType|Response(Parser|Validation))Error|"
    r"zlib\.error|BadGzipFile"
)
"""Matches the qualified names of decoding errors. The data may have been a response that reported a success."""

_REPORTED = re.compile(
    rf"{_TRANSPORT.pattern}|{_UNDECODABLE.pattern}|timed out|deadline|connection(?!.?refused)|socket|broken pipe|abort|"
    r"\bEOF\b|ECONNRESET|EPIPE|end of JSON|not valid JSON|in JSON at|fetch failed|failed to fetch|: terminated$",
    re.I,
)
"""Matches the type or the message of such an error in any language."""

_QUOTED = re.compile(
    r"[Tt]imed out|TimeoutError|Timeout\(|Connection ?([Rr]eset|[Aa]borted)|[Dd]isconnected|JSONDecodeError|"
    "end of file during|"
    r"column \d+ \(char \d+\)|type=json_invalid"  # invalid JSON, as Python and pydantic report it
)
"""Matches a message that quotes such an error, as a retry loop's may. It is narrower, because the class is known."""

_MASKED = re.compile(r"Error (executing|calling) tool \S+\s*$")
"""Matches the message with which an MCP server reports any exception of a tool, a timeout included."""

_NOT_TRANSPORT = frozenset({"urllib.HTTPError", "urllib3.LocationValueError"})
"""Subclasses of transport errors that report a response or an invalid URL."""

_GATEWAY_STATUSES = ("502", "504", "520", "524", "599")
"""HTTP statuses with which a proxy or a client reports a lost connection or timeout. The service may have acted."""

_GATEWAY_TEXT = re.compile(
    rf"gateway time.?out|bad gateway|(http|status|code|error)\W{{1,3}}({'|'.join(_GATEWAY_STATUSES)})\b", re.I
)
_STATUS_NAME = re.compile("status|code", re.I)

_UNREACHED = frozenset({errno.EHOSTUNREACH, errno.ENETUNREACH, errno.ENETDOWN, errno.ENETRESET})


def classify(
    error: BaseException,
    *,
    unknown_errors: Collection[str] = (),
    unknown_on: ErrorTypes | None = None,
    failed_on: ErrorTypes | None = None,
) -> ErrorOutcome:
    """Return the outcome that an unsafe function's exception implies.

    Args:
        unknown_errors: qualified names of additional exceptions that leave the outcome unknown.
        unknown_on: exceptions that always leave the outcome unknown.
        failed_on: exceptions that count as definite failures, regardless of their type or chain.
    """

    def is_overridden(link: BaseException) -> bool:
        return isinstance(link, (NotStarted, failed_on or ()))

    def is_unknown(link: BaseException) -> bool:
        if isinstance(link, unknown_on or ()):
            return True
        if is_overridden(link) or _is_refused(link):
            return False
        return _is_interruption(link, unknown_errors)

    if any(map(is_unknown, chain_of(error, stop_at=is_overridden))):
        return "unknown"
    if _not_started(error) and not isinstance(error, failed_on or ()):
        return "not_started"
    return "failed"


def unlink_context(error: BaseException, unrelated: BaseException) -> None:
    """Remove `unrelated` as the `__context__` of every error in a chain, so that `classify` ignores it."""
    for link in chain_of(error):
        if link.__context__ is unrelated:
            link.__context__ = None


def why_unknown(error: BaseException, unknown_errors: Collection[str]) -> str | None:
    """Return why this exception leaves a call's outcome unknown, or None if the outcome is known."""
    if classify(error, unknown_errors=unknown_errors) != "unknown":
        return None
    info = error_info(error)
    return f"{info.type}: {info.message}" if info.message else info.type


def with_transport_cause(message: str, error: BaseException) -> str:
    """Add the innermost cause to the message of a connection error. An SDK may only say "Connection error"."""
    if not _is_transport(error):
        return message
    causes = [error]
    while isinstance(causes[-1].__cause__, Exception) and causes[-1].__cause__ not in causes:
        causes.append(causes[-1].__cause__)
    reasons = (error_info(cause).message for cause in reversed(causes[1:]))
    reason = next(filter(None, reasons), "")
    if reason in message:
        return message
    return f"{message.removesuffix('.')}: {reason}"  # in one sentence, because a summary shows only the first


def names_interruption(error: str) -> bool:
    """Return True if the text of another process's error implies an unknown outcome, or masks its cause."""
    return any(pattern.search(error) for pattern in (_REPORTED, _QUOTED, _GATEWAY_TEXT, _MASKED))


def _names_of(error: BaseException) -> Iterator[str]:
    for kind in type(error).__mro__:
        yield f"{kind.__module__}.{kind.__qualname__}"
        yield f"{kind.__module__.partition('.')[0]}.{kind.__qualname__}"


def _not_started(error: BaseException) -> bool:
    members = members_of(error)
    if members:
        return all(map(_not_started, members))
    return isinstance(error, NotStarted) or _is_refused(error)


def _is_refused(error: BaseException, depth: int = 16) -> bool:
    """Return whether an error is a refused connection or an unknown host, or a connection error that wraps only those.

    Contexts and the causes of timeouts are ignored, because they may come from another attempt.
    """
    if isinstance(error, ConnectionRefusedError | socket.gaierror):
        return True
    if not (isinstance(error, OSError) or _is_transport(error) or members_of(error)):
        return False
    if not depth or _TIMEOUT.search(type(error).__name__):
        return False
    wrapped = {id(inner): inner for inner in wrapped_by(error)}
    if not wrapped:
        return False
    return all(_is_refused(inner, depth - 1) for inner in wrapped.values())


def _is_transport(error: BaseException) -> bool:
    names = set(_names_of(error))
    named = any(_TRANSPORT.search(kind.__name__) for kind in type(error).__mro__)
    return names.isdisjoint(_NOT_TRANSPORT) and (named or not names.isdisjoint(UNKNOWN_ERRORS))


def _has_gateway_status(error: Exception) -> bool:
    """Return whether an error reports such a status. Each client keeps it in another attribute, or only in the text."""
    statuses = [value for name, value in contents_of(error) if isinstance(name, str) and _STATUS_NAME.search(name)]
    is_held = any(isinstance(status, int | str) and str(status) in _GATEWAY_STATUSES for status in statuses)
    is_named = _GATEWAY_TEXT.search(error_info(error).message) is not None
    return is_held or is_named or str(http_status(error)) in _GATEWAY_STATUSES


def _is_interruption(error: BaseException, unknown_errors: Collection[str]) -> bool:
    if not isinstance(error, Exception):
        return not members_of(error)  # cancelled, interrupted, or an agentbook signal
    if isinstance(error, OutcomeUnknown | RunHalted | EOFError) or _is_transport(error):
        return True
    if isinstance(error, loaded_class("bdb", "BdbQuit")):
        return True  # the user has quit the debugger, before or after the effect
    if isinstance(error, ToolError) and error.type == OutcomeUnknown.__name__:
        return True  # an inner run has recorded it, and the original error is gone
    if isinstance(error, OSError) and error.errno in _UNREACHED:
        return True
    if type(error) is RuntimeError and "attached to a different loop" in str(error):
        # a connection from another event loop sends the request, and fails only while awaiting the response
        return True
    if type(error).__name__.endswith("RemoteTraceback"):
        # a process pool passes on only the outermost error, so a chain may have held anything
        return str(error).count("Traceback (most recent call last)") > 1
    if _has_gateway_status(error) or vars(error).get("connection_invalidated") is True:  # SQLAlchemy
        return True
    if _QUOTED.search(error_info(error).message) and len(list(chain_of(error))) == 1:
        return True  # only the text is left. A chain is judged by its errors, which `failed_on` may override
    names = set(_names_of(error))
    status = vars(error).get("returncode", 0) if "subprocess.CalledProcessError" in names else 0
    killed = status < 0 or status > 128 or status == 124  # a shell adds 128 to the signal, and timeout(1) returns 124
    return killed or any(map(_UNDECODABLE.search, names)) or not names.isdisjoint(unknown_errors)
