"""A whole stream to a file and back, by the server's snapshot and restore: each message keeps its sequence."""

from __future__ import annotations

import asyncio
import secrets
from typing import IO, cast

from agentbook.errors import ServerError
from agentbook.jetstream.connection import Connection
from agentbook.jetstream.messages import Message
from agentbook.jetstream.refusals import Json, error_in
from agentbook.jetstream.requests import json_object

_CHUNK = 128 * 1024
_SILENCE = 120.0
"""Seconds that the server may take for one chunk; after the last one it loads the whole stream."""

_LOOK_SECONDS = 0.1


async def download(connection: Connection, stream: str, file: IO[bytes]) -> Json:
    """Write a snapshot of a stream, without its consumers, to a file. Return the stream's state, for `upload`.

    Raises:
        ServerError: the server gave up.
        TimeoutError: it fell silent.
    """
    chunks = asyncio.Queue[Message]()
    inbox = f"_INBOX.{secrets.token_hex(11)}"
    subscription = await connection.subscribe(inbox, chunks.put)
    try:
        asked: Json = {"deliver_subject": inbox, "no_consumers": True, "chunk_size": _CHUNK}
        answer = await connection.api.once(f"STREAM.SNAPSHOT.{stream}", asked, _SILENCE)
        count = 0
        while (chunk := await asyncio.wait_for(chunks.get(), _SILENCE)).data:
            count += 1
            if chunk.reply is not None and not chunk.reply.endswith(f".{count}"):
                raise ServerError(f"a part of stream {stream} was lost on its way: try again")
            file.write(chunk.data)
            await connection.respond(chunk, b"")
        if chunk.status not in (None, "204"):
            raise ServerError(f"the server did not send all of stream {stream}: {chunk.headers.get('Description')}")
    finally:
        await subscription.close()
    return cast("Json", answer["state"])


async def upload(connection: Connection, config: Json, state: Json, file: IO[bytes]) -> None:
    """Create a stream from a snapshot, and wait until each of its replicas has it. Raises as `download`."""
    stream = config["name"]
    answer = await connection.api.once(f"STREAM.RESTORE.{stream}", {"config": config, "state": state}, _SILENCE)
    while True:
        chunk = file.read(min(_CHUNK, connection.max_payload))
        reply = await connection.request(str(answer["deliver_subject"]), chunk, _SILENCE)
        if reply is None or reply.startswith(b"-ERR"):
            raise ServerError(f"the server stopped reading stream {stream} (see its log)")
        if reply and "error" in (said := json_object(reply)):
            raise ServerError(f"the server refuses stream {stream}: {error_in(said)[2]}")
        if not chunk:  # the empty one ends it
            break
    async with asyncio.timeout(_SILENCE):
        while not _replicated(await connection.api.call(f"STREAM.INFO.{stream}")):  # noqa: ASYNC110 - no event tells
            await asyncio.sleep(_LOOK_SECONDS)


def _replicated(info: Json) -> bool:
    others = cast("dict[str, list[Json]]", info.get("cluster", {})).get("replicas", [])
    return all(replica["current"] for replica in others)
