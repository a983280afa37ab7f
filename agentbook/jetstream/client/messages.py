"""NATS messages, their headers, and server addresses. Headers are parsed lazily because most are never read."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Protocol

_STATUS = b"NATS/1.0 "
_NEWLINES = str.maketrans("", "", "\r\n")


@dataclass(slots=True)
class Message:
    """A core NATS message. `block` holds the raw headers, and is empty if there are none."""

    subject: str
    data: bytes
    reply: str | None = None
    block: bytes = b""

    @property
    def headers(self) -> dict[str, str]:
        return decode_headers(self.block)

    @property
    def status(self) -> str | None:
        return self.block[9:12].decode() if self.block.startswith(_STATUS) else None


def encode_headers(headers: Mapping[str, str], status: str = "") -> bytes:
    """Encode a header block, with an optional status line. Line breaks are removed to prevent header injection."""
    lines = [*map(": ".join, headers.items())]
    if not "".join(lines).isprintable():
        lines = [line.translate(_NEWLINES) for line in lines]
    status_line = f"NATS/1.0 {status}" if status else "NATS/1.0"
    return "\r\n".join([status_line, *lines, "\r\n"]).encode()


def header_text(text: str) -> str:
    """Return the start of a text as one line of ASCII, which any client can read from a header."""
    return " ".join(text.split()).encode("ascii", "backslashreplace").decode()[:500]


def decode_headers(block: bytes) -> dict[str, str]:
    headers: dict[str, str] = {}
    first, *lines = block.decode("utf-8", "replace").split("\r\n")
    status = first[9:].strip()
    if status:
        code, _, description = status.partition(" ")
        headers["Status"] = code
        if description:
            headers["Description"] = description
    for line in lines:
        name, colon, value = line.partition(":")
        if colon:
            headers[name] = value.strip()
    return headers


@dataclass(frozen=True, slots=True)
class Target:
    """The address and credentials of a server or cluster. The repr omits the secrets.

    Attributes:
        url: Comma-separated ``scheme://host:port`` addresses, without credentials.
        fingerprint: The SHA-256 digest of the only certificate that the embedded server may present.
        folder_id: Identifies the embedded server's folder. A folder that has come from elsewhere gets a new one.
        is_foreign: True if the embedded server's store is not known to have been created in that folder.
        lease: The embedded server's lease, which tracks its current address and any failure.
    """

    url: str
    user: str | None = None
    password: str | None = field(default=None, repr=False)
    token: str | None = field(default=None, repr=False)
    embedded: bool = False
    fingerprint: str | None = None
    folder_id: str = ""
    is_foreign: bool = False
    lease: ServerLocator | None = field(default=None, repr=False, compare=False)

    @property
    def servers(self) -> list[str]:
        return self.url.split(",")

    @property
    def current(self) -> Target:
        """This target, or its successor if the embedded server has restarted."""
        return self.lease.locate() if self.lease else self


class ServerLocator(Protocol):
    """The current address of an embedded server, or the reason why it is down. `embedded.Lease` implements it."""

    trouble: str

    def locate(self) -> Target: ...
