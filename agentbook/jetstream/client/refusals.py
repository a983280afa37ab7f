"""The possible outcomes of a JetStream publish or API request.

If two publishes expect the same last sequence, the server stores only one. The other fails with `WrongLastSequence`
(code 10071, or 10164 while the first is still being applied). Journal fencing depends on this rule
(internals/journal.md, Append).

A publish is stored (`Ack`), definitely not stored (`PublishError`), or of unknown outcome (`Undecided`). Only an
undecided publish may be retried. These exceptions are internal: callers translate them into public errors.
"""

from __future__ import annotations

import re
from typing import NamedTuple, cast

from agentbook.jetstream.client.messages import decode_headers

Json = dict[str, object]

GRANT = "grant it in the server's configuration (docs/operations/access-control.md)"
SERVER_ADVICE = (
    "check the server's log. If its disk is full or read-only, fix that and restart the server; a cluster needs a "
    "majority of its servers running"
)
ELECTION_ADVICE = (
    "an election takes a few seconds. If this lasts, check that a majority of the servers is running, and their logs"
)
MORE_SERVERS = "too few servers of the cluster are running with free storage. Start more, or request fewer replicas"

# Error codes from nats-server's errors.json. Callers compare these with `ApiError.code`.
CONSUMER_NOT_FOUND = 10014
NO_LEADER = 10008
NO_MESSAGE = 10037
NO_PEERS = 10005
NOT_ENABLED = (10076, 10039)
"""JetStream is disabled on the server or for this account."""
STREAM_EXISTS = 10058
STREAM_NOT_FOUND = 10059
CONSUMER_EXISTS = (10148, 10105)
OUT_OF_SERVICE = (*NOT_ENABLED, 10118, 10194)
"""JetStream is disabled or a stream is offline. A server that cannot use its store returns these."""
DISK_FAULT = re.compile(
    "no space left|not enough space|quota exceeded|read-only file system|permission denied|operation not permitted"
    "|Access is denied|input/output error|no such file or directory"
)
"""Matches the description of a disk error, regardless of its code. A retry may succeed."""

# Publish errors, classified by `refusal`.
_SEQUENCE = (10071, 10164)
_SIZE = (10054, 10097)
_NO_ROOM = (10047, 10023, 10002, 10122)
_STORE_FAILED = 10077
_DUPLICATE_IN_PROCESS = 10158


class Ack(NamedTuple):
    """Confirms that a message is stored. `duplicate` is True if the server already had its message id."""

    seq: int
    duplicate: bool = False


class Stored(NamedTuple):
    """A message read from a stream, with its raw headers (`block`) and the server's `time` (RFC 3339, UTC)."""

    seq: int
    subject: str
    data: bytes
    block: bytes = b""
    time: str = ""

    @property
    def headers(self) -> dict[str, str]:
        return decode_headers(self.block)


class PublishError(Exception):
    """The server did not store the message. `code` is the JetStream error code, or 0."""

    def __init__(self, text: str, code: int = 0) -> None:
        super().__init__(text)
        self.code = code


class WrongLastSequence(PublishError):
    """Another message on the subject was stored first (10071) or is being applied (10164)."""


class SubjectFull(PublishError):
    """The subject has reached its message limit, which means that this message was already published."""


class StreamFull(PublishError):
    """The stream, account or server has reached a storage limit."""


class TooLarge(PublishError):
    """The message's `size` exceeds the server's `limit`. Both are in bytes."""

    def __init__(self, size: int, limit: int) -> None:
        super().__init__(f"{size:,} bytes exceeds the limit of {limit:,}")
        self.size = size
        self.limit = limit


class PermissionDenied(PublishError):
    """The user may not publish to the subject."""


class Undecided(PublishError):
    """The request timed out or failed temporarily. The message may or may not have been stored."""


class NotConnected(Undecided):
    """The connection is down. This attempt was not sent, but an earlier one may have been."""


class NoResponders(Undecided):
    """The subject has no subscribers: the stream is missing, or the server is still starting."""


def refusal(code: int, error: int, text: str, size: int, limit: int) -> PublishError:
    if error in _SEQUENCE:
        return WrongLastSequence(text, error)
    if error == _STORE_FAILED:
        # All store failures share this code, so only the description distinguishes them.
        if "per subject" in text:
            return SubjectFull(text, error)
        if "maximum" in text or "no space" in text:
            return StreamFull(text, error)
        return Undecided(text, error)
    if error in _NO_ROOM:
        return StreamFull(text, error)
    if error in _SIZE:
        return TooLarge(size, limit)
    if code in (503, 429) or error == _DUPLICATE_IN_PROCESS:
        return Undecided(text, error)
    return PublishError(text, error)


class ApiError(Exception):
    def __init__(self, text: str, code: int) -> None:
        super().__init__(f"{text} ({code})")
        self.code = code


class ConsumerGone(ApiError):
    """The durable consumer no longer exists and must be recreated."""


def error_in(answer: Json) -> tuple[int, int, str]:
    error = cast("Json", answer["error"])
    return (
        cast("int", error.get("code", 0)),
        cast("int", error.get("err_code", 0)),
        str(error.get("description", "no reason given")),
    )


class ShortRead(Exception):
    """A read stopped at sequence `reached` (0 if nothing was read) instead of `upto`, even after retries."""

    def __init__(self, stream: str, subject: str, reached: int, upto: int) -> None:
        super().__init__(f"{subject} in {stream} ends at {reached}, expected {upto}")
        self.reached = reached
        self.upto = upto
