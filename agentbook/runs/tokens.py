"""The tokens with which people and programs reach a book over HTTP (gateway/README.md, Who may do what).

They are kept in the book, so that all its gateways agree, and only as digests. Their stream is made when it is first
needed, and is in no backup: a restore must not bring back a token that was revoked.
"""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
from contextlib import suppress
from datetime import datetime
from typing import Literal

from pydantic import BaseModel

from agentbook.ids import root_of, text_token
from agentbook.jetstream.connection import Connection
from agentbook.jetstream.refusals import WrongLastSequence
from agentbook.jetstream.streams import ACCESS, ensure

Right = Literal["read", "talk", "run", "work"]

_INCLUDED: dict[str, set[Right]] = {
    "read": {"read"},
    "talk": {"read", "talk"},
    "run": {"read", "talk", "run"},
    "work": {"work"},
    "all": {"read", "talk", "run", "work"},
}
_TOKEN = re.compile(r"ab_([0-9a-f]{12})[0-9a-f]{48}")


class Grant(BaseModel, frozen=True):
    """What the holder of a token may do.

    Attributes:
        name: under which all that the holder says is recorded.
        right: each of ``read``, ``talk`` and ``run`` includes those before it; ``work`` is the bridge.
        run: the only run that the holder sees, with its sub-agents; None for all.
        agents: the only agents that the holder works for; None for all.
        expires: when the token ends, by the server's clock; None for never.
    """

    name: str
    right: Right | Literal["all"]
    run: str | None = None
    agents: tuple[str, ...] | None = None
    expires: datetime | None = None

    def may(self, right: Right) -> bool:
        """True if the holder has this right."""
        return right in _INCLUDED[self.right]

    def sees(self, run: str) -> bool:
        """True if the token is good for this run."""
        return self.run in (None, root_of(run))

    def works_for(self, agent: str) -> bool:
        """True if the holder may take the tasks of this agent."""
        return self.may("work") and (self.agents is None or agent in self.agents)


class _Entry(BaseModel):
    digest: str
    grant: Grant


async def issue(connection: Connection, grant: Grant) -> str:
    """Return a new token."""
    await ensure(connection, ACCESS)
    key = text_token(grant.name)[:12]
    token = f"ab_{key}{secrets.token_hex(24)}"
    entry = _Entry(digest=_digest(token), grant=grant)
    await connection.publish_decided(connection.names.grant(key), entry.model_dump_json().encode())
    return token


async def verify(connection: Connection, token: str) -> Grant | None:
    """Return what a token grants; None if it is none of this book."""
    found = _TOKEN.fullmatch(token)
    stored = found and await connection.last(ACCESS, connection.names.grant(found[1]))
    entry = _Entry.model_validate_json(stored.data) if stored else None
    return entry.grant if entry and hmac.compare_digest(entry.digest, _digest(token)) else None


async def signing_key(connection: Connection) -> bytes:
    """Return the secret with which all gateways of a book sign what they hand out."""
    subject = connection.names.subject("access", "key")
    while (stored := await connection.last(ACCESS, subject)) is None:
        with suppress(WrongLastSequence):  # another gateway was first
            await connection.publish_decided(subject, secrets.token_bytes(32), expect=0)
    return stored.data


def _digest(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()
