"""Access tokens for the gateway (see reference/gateway.md).

The book stores their digests, so that all gateways agree. Their stream is created on first use and excluded from
backups, because a restore must not revive a revoked token.
"""

from __future__ import annotations

import math
import re
import secrets
from contextlib import suppress
from datetime import datetime
from typing import Literal

from pydantic import BaseModel

from agentbook.base.concurrency import nap
from agentbook.base.errors import ConfigError
from agentbook.base.ids import check_name, check_run_id, root_of, text_token
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.refusals import STREAM_NOT_FOUND, ApiError, WrongLastSequence
from agentbook.jetstream.client.streams import ACCESS, ensure, not_served

Right = Literal["chat", "read", "talk", "run", "work"]

CALLER = "agentbook.caller"
"""The ASGI scope key under which the guard stores the caller's `Grant`."""

_PREFIX = "ab_"
_RANDOM_BYTES = 24

_INCLUDED: dict[str, set[Right]] = {
    "chat": {"chat"},
    "read": {"chat", "read"},
    "talk": {"chat", "read", "talk"},
    "run": {"chat", "read", "talk", "run"},
    "work": {"work"},
    "all": {"chat", "read", "talk", "run", "work"},
}
_RECHECK_SECONDS = 30.0
"""The interval for re-checking a token: the process that revoked it may have died before announcing that."""


class Grant(BaseModel, frozen=True):
    """The permissions of a token.

    Attributes:
        name: The name recorded as the sender of the caller's inputs and decisions.
        right: Each of ``read``, ``talk`` and ``run`` includes the previous ones; ``work`` is for the bridge.
            ``chat`` is for a customer: it opens one AG-UI thread, and no other route.
        run: The only visible run, with its sub-agents. None allows all.
        agents: The only agents that a worker may execute, or a customer may chat with. None allows all.
        expires: The expiry time by the server's clock, or None.
    """

    name: str
    right: Right | Literal["all"]
    run: str | None = None
    agents: tuple[str, ...] | None = None
    expires: datetime | None = None

    @property
    def is_customer(self) -> bool:
        return self.right == "chat"

    def may(self, right: Right) -> bool:
        return right in _INCLUDED[self.right]

    def sees(self, run: str) -> bool:
        return self.run in (None, root_of(run))

    def works_for(self, agent: str) -> bool:
        return self.may("work") and (self.agents is None or agent in self.agents)


async def issue(connection: Connection, grant: Grant) -> str:
    """Return a new token, or raise `ConfigError` for an invalid grant. Earlier tokens of that name stay valid."""
    if not (0 < len(grant.name) <= 64 and grant.name.isprintable() and grant.name == grant.name.strip()):
        raise ConfigError(f"Invalid token name {grant.name!r}: expected 1 to 64 visible characters.")
    if grant.is_customer and not (grant.run and grant.agents):
        raise ConfigError("A chat token needs a thread and an agent: --for chat --run THREAD --agent support")
    if grant.run is not None:
        check_run_id(grant.run)
    for agent in grant.agents or ():
        check_name("agent", agent)
    await ensure(connection, ACCESS)
    token = _PREFIX + secrets.token_hex(_RANDOM_BYTES)
    subject = await _subject(connection, "grant", text_token(token))
    # The server deletes expired grants, which would otherwise accumulate with every customer's visit.
    ttl = None
    if grant.expires is not None:
        lifetime = max(0, int(_seconds_left(connection, grant)))
        ttl = f"{lifetime + 60}s"
    await connection.publish_decided(subject, grant.model_dump_json().encode(), ttl=ttl)
    return token


def masked(text: str) -> str:
    return re.sub(f"{_PREFIX}[0-9a-f]{{{2 * _RANDOM_BYTES}}}", f"{_PREFIX}…", text)


async def verify(connection: Connection, token: str) -> Grant | None:
    """Return a token's grant, or None if it has expired, was revoked, or belongs to another book."""
    data = await _read(connection, "grant", text_token(token))
    if not data:
        return None
    grant = Grant.model_validate_json(data)
    return grant if _seconds_left(connection, grant) > 0 else None


async def until_invalid(connection: Connection, token: str) -> None:
    async with connection.notices(connection.names.revoked()) as revoked:
        while grant := await verify(connection, token):
            await nap(revoked, min(_seconds_left(connection, grant), _RECHECK_SECONDS))
            revoked.clear()


async def grants(connection: Connection) -> list[Grant]:
    stored = await _stored(connection)
    return [grant for grant in stored.values() if _seconds_left(connection, grant) > 0]


async def revoke(connection: Connection, name: str) -> list[Grant]:
    """Revoke every token of a name, and return their grants."""
    stored = await _stored(connection)
    found = {subject: grant for subject, grant in stored.items() if grant.name == name}
    for subject in found:
        await connection.publish_decided(subject, b"")  # a write, so that the revocation is as durable as the token
    await connection.send(connection.names.revoked(), b"")
    return list(found.values())


async def revoke_one(connection: Connection, token: str) -> None:
    """Revoke a token, if it is valid. Other tokens of its name stay valid."""
    if await verify(connection, token) is not None:
        await connection.publish_decided(await _subject(connection, "grant", text_token(token)), b"")
        await connection.send(connection.names.revoked(), b"")


async def signing_key(connection: Connection) -> bytes:
    """Return the secret with which all gateways of a book sign task ids."""
    while True:
        key = await _read(connection, "key")
        if key:
            return key
        with suppress(WrongLastSequence):  # another gateway was first
            subject = await _subject(connection, "key")
            await connection.publish_decided(subject, secrets.token_bytes(32), expect=0)


async def _subject(connection: Connection, *path: str) -> str:
    # With these ids, tokens are invalid in a restored book, and in a folder that was copied, cloned or unpacked.
    scope = await connection.book_id() + connection.target.folder_id
    return connection.names.subject("access", scope, *path)


async def _read(connection: Connection, *path: str) -> bytes:
    try:
        stored = await connection.last(ACCESS, await _subject(connection, *path))
    except ApiError as error:
        if error.code != STREAM_NOT_FOUND:
            raise not_served(ACCESS, error) from None
        return b""
    return stored.data if stored else b""


async def _stored(connection: Connection) -> dict[str, Grant]:
    await ensure(connection, ACCESS)
    messages = connection.read(ACCESS, await _subject(connection, "grant", "*"))
    return {message.subject: Grant.model_validate_json(message.data) async for message in messages if message.data}


def _seconds_left(connection: Connection, grant: Grant) -> float:
    if grant.expires is None:
        return math.inf
    return (grant.expires - connection.server_clock.now()).total_seconds()
