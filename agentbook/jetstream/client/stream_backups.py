"""Copies a stream to or from a file with JetStream's snapshot API, which preserves sequence numbers."""

from __future__ import annotations

import asyncio
import secrets
from typing import IO, cast

from agentbook.base.errors import ServerError
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.messages import Message
from agentbook.jetstream.client.refusals import Json, error_in
from agentbook.jetstream.client.requests import json_object

_CHUNK = 128 * 1024
_CHUNK_TIMEOUT = 120.0  # The timeout per chunk, in seconds. After the last chunk, the server loads the whole stream.
_POLL_SECONDS = 0.1
_SUBSCRIPTION_SECONDS = 5.0


async def download(connection: Connection, stream: str, file: IO[bytes]) -> Json:
    """Write a snapshot of a stream, without its consumers, to `file`. Return the stream state that `upload` needs.

    Raises `ServerError` if the transfer fails, and `TimeoutError` if the server stops responding.
    """
    chunks = asyncio.Queue[Message]()
    inbox = f"_INBOX.{secrets.token_hex(11)}"
    subscription = await connection.subscribe(inbox, chunks.put)
    try:
        request: Json = {"deliver_subject": inbox, "no_consumers": True, "chunk_size": _CHUNK}
        answer = await connection.api.once(f"STREAM.SNAPSHOT.{stream}", request, _CHUNK_TIMEOUT)
        count = 0
        while True:
            chunk = await asyncio.wait_for(chunks.get(), _CHUNK_TIMEOUT)
            if not chunk.data:
                break
            count += 1
            if chunk.reply is not None and not chunk.reply.endswith(f".{count}"):
                raise ServerError(f"A chunk of stream {stream} was lost in transit. Try again.")
            file.write(chunk.data)
            await connection.respond(chunk, b"")
        if chunk.status not in (None, "204"):
            raise ServerError(f"The snapshot of stream {stream} is incomplete: {chunk.headers.get('Description')}")
    finally:
        await subscription.close()
    return cast("Json", answer["state"])


async def upload(connection: Connection, config: Json, state: Json, file: IO[bytes]) -> None:
    """Restore a stream from a snapshot and wait until all replicas are current. Raises the errors of `download`."""
    stream = config["name"]
    answer = await connection.api.once(f"STREAM.RESTORE.{stream}", {"config": config, "state": state}, _CHUNK_TIMEOUT)
    while True:
        chunk = file.read(min(_CHUNK, connection.max_payload))
        reply = await _send_chunk(connection, str(answer["deliver_subject"]), chunk)
        if reply is None or reply.startswith(b"-ERR"):
            raise ServerError(f"The server aborted the restore of stream {stream}. Check its log.")
        response = json_object(reply) if reply else {}
        if "error" in response:
            _, _, description = error_in(response)
            raise ServerError(f"The server rejected stream {stream}: {description}")
        if not chunk:  # an empty chunk ends the transfer
            break
    async with asyncio.timeout(_CHUNK_TIMEOUT):
        while not _replicated(await connection.api.call(f"STREAM.INFO.{stream}")):  # noqa: ASYNC110 - no event exists
            await asyncio.sleep(_POLL_SECONDS)


async def _send_chunk(connection: Connection, subject: str, chunk: bytes) -> bytes | None:
    """Retry a chunk that has no responders. In a cluster, a subscription propagates with a delay."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + _SUBSCRIPTION_SECONDS
    while True:
        reply = await connection.request(subject, chunk, _CHUNK_TIMEOUT)
        if reply is not None or loop.time() > deadline:
            return reply
        await asyncio.sleep(_POLL_SECONDS)


def _replicated(info: Json) -> bool:
    others = cast("dict[str, list[Json]]", info.get("cluster", {})).get("replicas", [])
    return all(replica["current"] for replica in others)
