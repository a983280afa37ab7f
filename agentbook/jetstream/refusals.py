"""What a server can answer to a publish or a request, and what each answer means.

Of two publishes with one expected last sequence the server stores one. The other is refused with 10071, or with
10164 while the first is still being applied: `WrongLastSequence`. The fence of the journals rests on this rule
(journal/README.md, Append).

An answer is one of three: stored (`Ack`), certainly not stored (`PublishError`), or not known (`Undecided`: no answer,
or "not now"). Only an undecided publish may be sent again. None of these exceptions leaves agentbook: each caller turns
them into an error that says what to do.
"""

from __future__ import annotations

import re
from typing import NamedTuple, cast

from agentbook.jetstream.messages import decode_headers

Json = dict[str, object]

GRANT = "grant it in the server's configuration (UPGRADING.md, Access control)"
MEND_SERVER = (
    "see its log. If its disk is full or not writable, mend that and restart it; "
    "of a cluster, more than half of the servers must run"
)
MORE_SERVERS = "too few servers of the cluster are up and have room. Start them, or ask for fewer replicas"

# The server's error codes, as in its errors.json. These a caller looks for in `ApiError.code`:
CONSUMER_NOT_FOUND = 10014
NO_MESSAGE = 10037
NO_PEERS = 10005
NOT_ENABLED = (10076, 10039)
"""JetStream is off: on the server, or for this account."""
STREAM_EXISTS = 10058
STREAM_NOT_FOUND = 10059
CONSUMER_EXISTS = (10148, 10105)
OUT_OF_SERVICE = (*NOT_ENABLED, 10118, 10194)
"""JetStream is off, or a stream is offline: what a server answers that cannot use its store."""
DISK_FAULT = re.compile(
    "no space left|not enough space|quota exceeded|read-only file system|permission denied|operation not permitted"
    "|Access is denied|input/output error|no such file or directory"
)
"""In the text of an answer, whatever its code: the server's disk has failed it, and it may succeed later."""

# These answer a publish, and `refusal` says what they mean.
_SEQUENCE = (10071, 10164)
_SIZE = (10054, 10097)
_NO_ROOM = (10047, 10023, 10002, 10122)
_STORE_FAILED = 10077
_DUPLICATE_IN_PROCESS = 10158


class Ack(NamedTuple):
    """The server stored the message, or already had it.

    Attributes:
        duplicate: True if its id was seen before.
    """

    seq: int
    duplicate: bool = False


class Stored(NamedTuple):
    """A message as a stream holds it.

    Attributes:
        block: its headers as they came.
        time: when it was stored, by the server's clock (RFC 3339 UTC).
    """

    seq: int
    subject: str
    data: bytes
    block: bytes = b""
    time: str = ""

    @property
    def headers(self) -> dict[str, str]:
        return decode_headers(self.block)


class PublishError(Exception):
    """The server did not store the message.

    Attributes:
        code: its JetStream error code, 0 if there was none.
    """

    def __init__(self, text: str, code: int = 0) -> None:
        super().__init__(text)
        self.code = code


class WrongLastSequence(PublishError):
    """Another message of the subject came first: it is stored (10071), or being applied (10164)."""


class SubjectFull(PublishError):
    """The subject holds as many messages as it may: this one was published before."""


class StreamFull(PublishError):
    """The stream has no room."""


class TooLarge(PublishError):
    """The message is larger than the server accepts.

    Attributes:
        size: its size, in bytes.
        limit: what the server accepts, in bytes.
    """

    def __init__(self, size: int, limit: int) -> None:
        super().__init__(f"{size:,} bytes, at most {limit:,}")
        self.size = size
        self.limit = limit


class PermissionDenied(PublishError):
    """This user may not publish there."""


class Undecided(PublishError):
    """No answer, or "not now": the message may or may not be stored."""


class NotConnected(Undecided):
    """There is no connection: this try was certainly not sent, an earlier one may have been."""


class NoResponders(Undecided):
    """No one listens on the subject: the stream is missing, or the server is still starting."""


def refusal(code: int, error: int, text: str, size: int, limit: int) -> PublishError:
    """Return the meaning of a refused publish.

    Args:
        code: the status, as in HTTP.
        error: the JetStream error code.
        size: how large the message was, in bytes.
        limit: how large one may be.
    """
    if error in _SEQUENCE:
        return WrongLastSequence(text, error)
    if error == _STORE_FAILED:
        # One code for each failure of the store: only the text tells them apart.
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
    """The JetStream API refused a request."""

    def __init__(self, text: str, code: int) -> None:
        super().__init__(f"{text} ({code})")
        self.code = code


class ConsumerGone(ApiError):
    """The durable consumer does not exist any more: ensure it again."""


def error_in(answer: Json) -> tuple[int, int, str]:
    error = cast("Json", answer["error"])
    return (
        cast("int", error.get("code", 0)),
        cast("int", error.get("err_code", 0)),
        str(error.get("description", "no reason given")),
    )


class ShortRead(Exception):
    """A read ended before the message it should have ended at, however often it was repeated.

    Attributes:
        reached: the sequence of the last message read, 0 if there was none.
        upto: the sequence that should have been reached.
    """

    def __init__(self, stream: str, subject: str, reached: int, upto: int) -> None:
        super().__init__(f"{subject} in {stream} ends at {reached}, expected {upto}")
        self.reached = reached
        self.upto = upto
