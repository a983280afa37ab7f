"""Journals and runs as server-sent events. The last event's id is the cursor, so any gateway can resume a stream."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import fields
from typing import Annotated, Any

from fastapi import APIRouter, Header, Query, Response
from fastapi.responses import StreamingResponse
from fastapi.routing import APIRoute
from fastapi.sse import KEEPALIVE_COMMENT, format_sse_event
from pydantic_core import PydanticSerializationError, to_json, to_jsonable_python
from starlette.datastructures import QueryParams
from starlette.routing import Match
from starlette.types import Scope, Send

from agentbook.base import codec
from agentbook.base.errors import AgentbookError
from agentbook.book import Book
from agentbook.book.reading import event_stream
from agentbook.durable.journal.payloads import filled_to_show, references
from agentbook.gateway import resources
from agentbook.gateway.api import RunId, Step
from agentbook.gateway.authorization import MayRead, TheBook
from agentbook.gateway.bodies import record_json
from agentbook.gateway.problems import problem_of
from agentbook.views.events import StreamEvent

router = APIRouter(tags=["journal"])

Chunks = AsyncGenerator[bytes]

# Client generators read this as the schema of the whole body, validators as that of each event.
_STREAM = {"type": ["string", "object"]}
_RESUMABLE: dict[int | str, dict[str, Any]] = {
    200: {"description": "Server-sent events.", "content": {"text/event-stream": {"schema": _STREAM}}},
    204: {"description": "The run has ended, and nothing is left to read."},
}
_JOURNAL = "/runs/{run}/steps/{step}/journal"
_LAST_ID = "The id of the last event that was received."
_FIELDS = [field.name for field in fields(StreamEvent)]
_PING_SECONDS = 15.0


class EventStream(StreamingResponse):
    """Sends chunks of whole events, and closes their source when the client disconnects.

    FastAPI's own streams cannot set their status, and pass each event through three tasks.
    """

    media_type = "text/event-stream"

    def __init__(self, chunks: Chunks) -> None:
        self._chunks = _kept_alive(chunks)
        super().__init__(self._chunks, headers={"Cache-Control": "no-store", "X-Accel-Buffering": "no"})

    async def stream_response(self, send: Send) -> None:
        async with aclosing(self._chunks):
            await super().stream_response(send)


async def _kept_alive(chunks: Chunks) -> Chunks:
    """Send a comment when a stream is idle, because proxies close idle connections."""
    handed: asyncio.Queue[bytes | None] = asyncio.Queue()

    async def read() -> None:
        try:
            async with aclosing(chunks):
                async for chunk in chunks:
                    handed.put_nowait(chunk)
                    await handed.join()
        finally:
            handed.put_nowait(None)

    reading = asyncio.create_task(read())
    try:
        while True:
            try:
                async with asyncio.timeout(_PING_SECONDS):
                    chunk = await handed.get()
            except TimeoutError:
                yield KEEPALIVE_COMMENT
                continue
            if chunk is None:
                break
            yield chunk
            handed.task_done()
        await reading
    finally:
        reading.cancel()


class _IfFollowing(APIRoute):
    """Matches only requests with ``follow=1``. Others fall through to the paginated route with the same path."""

    def matches(self, scope: Scope) -> tuple[Match, Scope]:
        query = QueryParams(scope.get("query_string", b""))
        if query.get("follow", "").lower() not in ("1", "true"):
            return Match.NONE, {}
        return super().matches(scope)


@router.get(f"{_JOURNAL}/events", response_class=Response, responses=_RESUMABLE)
async def follow_journal(
    run: RunId,
    step: Step,
    book: TheBook,
    _: MayRead,
    first: Annotated[int, Query(alias="from", ge=0, description="The first sequence to return.")] = 1,
    last: Annotated[str, Header(alias="Last-Event-ID", pattern=r"^[0-9]{0,20}$", description=_LAST_ID)] = "",
) -> Response:
    """Follow a run's journal: each record is an event, whose id is its sequence. The same as `journal?follow=1`."""
    first = int(last) + 1 if last else max(first, 1)
    ahead = await resources.journal(book, run, step, first, limit=1)
    if ahead.ended and not ahead.records:
        return Response(status_code=204)
    return EventStream(_with_end(_records(book, run, first)))


router.add_api_route(_JOURNAL, follow_journal, route_class_override=_IfFollowing, include_in_schema=False)


async def _records(book: Book, run: str, first: int) -> Chunks:
    async with aclosing(event_stream.records(book.core, run, first)) as batches:
        async for batch in batches:
            ready: list[bytes] = []
            for record in batch:
                large = references(record)
                if large:
                    record = await book.core.acall(filled_to_show, record)
                ready.append(encode_event(record_json(record), str(record.seq)))
                if large:
                    yield b"".join(ready)
                    ready.clear()
            if ready:
                yield b"".join(ready)


@router.get("/runs/{run}/events", response_class=Response, responses=_RESUMABLE)
async def follow_run(
    run: RunId,
    book: TheBook,
    _: MayRead,
    last: Annotated[
        str, Header(alias="Last-Event-ID", pattern=r"^([0-9]{1,20}(\.[0-9]{1,3})?)?$", description=_LAST_ID)
    ] = "",
) -> Response:
    """Follow a run's events, like `run.stream()`. Streamed tokens have no id, and may have gaps."""
    seq, _dot, nth = last.partition(".")
    after = int(seq or 0), int(nth or 0)
    state = await resources.state(book, run)
    if state.ended and last:
        async with aclosing(_events(book, run, after)) as rest:
            if await anext(rest, None) is None:
                return Response(status_code=204)
    return EventStream(_with_end(_events(book, run, after)))


async def _events(book: Book, run: str, after: tuple[int, int]) -> Chunks:
    """Yield a run's events after the event id `after`: a record's sequence, and the event's index since that record."""
    seq = 0
    nth = 0
    async with aclosing(event_stream.events(book.core, run, read=codec.plain)) as batches:
        async for batch in batches:
            ready: list[bytes] = []
            for event in batch:
                if event.kind == "token":
                    ready.append(encode_event(_json(event)))
                    continue
                if event.seq is None or event.seq == seq:
                    nth += 1
                else:
                    seq = event.seq
                    nth = 0
                if (seq, nth) > after:
                    event_id = f"{seq}.{nth}" if nth else str(seq)
                    ready.append(encode_event(_json(event), event_id))
            if ready:
                yield b"".join(ready)


def _json(event: StreamEvent) -> dict[str, Any]:
    values = {name: getattr(event, name) for name in _FIELDS}
    if event.seq is not None:
        values["value"] = codec.plain(values["value"])
    return values


async def _with_end(chunks: Chunks) -> Chunks:
    """Append an `end` or `problem` event, so that clients can distinguish the end from a dropped connection."""
    try:
        async with aclosing(chunks):
            async for chunk in chunks:
                yield chunk
    except AgentbookError as error:
        yield encode_event(problem_of(error), name="problem")
    else:
        yield encode_event({}, name="end")


def encode_event(data: object, id_: str | None = None, *, name: str | None = None) -> bytes:
    """Format an event as ASCII, because some clients treat characters such as U+2028 as line ends."""
    try:
        text = to_json(data, ensure_ascii=True).decode()
    except PydanticSerializationError:  # a lone surrogate, which only the slower encoder can escape
        text = json.dumps(data, default=to_jsonable_python)
    return format_sse_event(data_str=text, id=id_, event=name)
