"""A message of NATS, its headers, and the address of a server.

Headers stay the bytes that came until a caller reads them: most are never read.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from agentbook.jetstream.embedded import Lease

_STATUS = b"NATS/1.0 "
_NEWLINES = str.maketrans("", "", "\r\n")


class Message:
    """A core NATS message.

    Attributes:
        reply: the subject an answer is expected on, or None.
        block: its headers as they came; empty for none.
    """

    __slots__ = ("block", "data", "reply", "subject")

    def __init__(self, subject: str, data: bytes, reply: str | None = None, block: bytes = b"") -> None:
        self.subject = subject
        self.data = data
        self.reply = reply
        self.block = block

    @property
    def headers(self) -> dict[str, str]:
        return decode_headers(self.block)

    @property
    def status(self) -> str | None:
        return self.block[9:12].decode() if self.block.startswith(_STATUS) else None


def encode_headers(headers: Mapping[str, str], status: str = "") -> bytes:
    """The block of some headers; a line break in a value would begin another one, and is left out.

    Args:
        status: an inline status and its description, which a server sends.
    """
    lines = "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
    if lines.count("\n") != len(headers) or lines.count("\r") != len(headers):
        lines = "".join([f"{name}: {value.translate(_NEWLINES)}\r\n" for name, value in headers.items()])
    return f"NATS/1.0{status and ' '}{status}\r\n{lines}\r\n".encode()


def decode_headers(block: bytes) -> dict[str, str]:
    headers: dict[str, str] = {}
    first, *lines = block.decode("utf-8", "replace").split("\r\n")
    if status := first[9:].strip():
        headers["Status"], _, description = status.partition(" ")
        if description:
            headers["Description"] = description
    for line in lines:
        name, colon, value = line.partition(":")
        if colon:
            headers[name] = value.strip()
    return headers


@dataclass(frozen=True, slots=True)
class Target:
    """One server or cluster. Credentials never show in its repr.

    Attributes:
        url: one or more ``scheme://host:port``, separated by commas, without credentials.
        user: the user's name, or None.
        password: the user's password, or None.
        token: a token instead of user and password, or None.
        embedded: True if a supervisor of ours runs the server.
        lease: knows where that server is by now, or why it does not run.
    """

    url: str
    user: str | None = None
    password: str | None = field(default=None, repr=False)
    token: str | None = field(default=None, repr=False)
    embedded: bool = False
    lease: Lease | None = field(default=None, repr=False, compare=False)

    @property
    def servers(self) -> list[str]:
        return self.url.split(",")
