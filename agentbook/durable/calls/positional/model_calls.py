"""The model requests of a turn, which are identified by position (internals/journal.md, Replay rules).

This is the simplest durable call. A request changes nothing outside, so it needs no intent: only its response is
recorded, and a crash before that sends the request again. Start reading at `ModelCalls.respond`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import NamedTuple, cast

from pydantic import JsonValue, TypeAdapter

from agentbook.base import codec, tracing
from agentbook.base.codec.exceptions import error_from_stored
from agentbook.base.failpoints import failpoint
from agentbook.base.ids import call_key
from agentbook.durable.calls import gate
from agentbook.durable.calls.call_path import ms_since
from agentbook.durable.calls.call_previews import RequestPreview
from agentbook.durable.calls.journal_port import JournalPort
from agentbook.durable.journal import replay_by_position
from agentbook.durable.journal.checkpoints import copied
from agentbook.durable.journal.model_requests import RequestPart, digest_of, parts_of
from agentbook.durable.journal.record_drafts import draft
from agentbook.durable.journal.records import ErrorInfo, FailedRequest, ModelResponse
from agentbook.durable.journal.tool_results import error_info
from agentbook.durable.journal.wrapped_errors import serialized_error

_USAGE = TypeAdapter(dict[str, JsonValue], config={"defer_build": codec.DEFER_BUILD})
"""Rejects a figure such as a `Decimal`, which would be stored as a string that no budget counts."""


class _NewRequest(NamedTuple):
    """A model request for which the journal has no response."""

    position: int
    model: str
    parts: Sequence[RequestPart]
    digest: str


class ModelCalls:
    """Replays or sends the model requests of a turn, and keeps the failures that are not recorded yet."""

    def __init__(self, journal: JournalPort) -> None:
        self._journal = journal
        self._writer = journal.writer
        self._positions = journal.positions
        self._slots = journal.services.slots
        self._unanswered: FailedRequest | None = None
        self._cancelled: list[tuple[FailedRequest, Sequence[RequestPart]]] = []

    async def respond[Response](
        self,
        request: Callable[[], Awaitable[Response]],
        name: str,
        sent: object,
        usage: Callable[[Response], dict[str, JsonValue] | None] | None,
    ) -> Response:
        """Return the response at the next position. See `TurnJournal.model`."""
        counts = self._journal.counts
        position = self._positions.take()
        past = replay_by_position.decide_model_call(self._writer.fold, self._writer.place.attempt, position)
        if isinstance(past, replay_by_position.Recorded):
            assert isinstance(past.record, ModelResponse)
            counts.report(position, past.record.model, "replayed")
            return cast("Response", codec.decode(copied(past.record.response)))
        if isinstance(past, replay_by_position.FailedBefore):
            self._positions.seek(position)
            raise error_from_stored(past.record.raised)
        try:
            parts = parts_of(sent)
            new = _NewRequest(position, name, parts, digest_of(parts))
            use = await self._admit_request(new)
        except BaseException:
            self._positions.seek(position)
            raise
        counts.report(position, name, "started")
        if use is None:
            response = await self._execute_request(new, partial(self._send_in_slot, new, request), usage)
        else:
            response = await self._execute_request(new, use.outcome, None)
            response["source"] = use.source
        code = self._journal.services.code
        if code is not None and code.is_complete:
            response["code"] = code.for_model()
        # The response is stored before the code sees it. A tool call that followed from an unstored response could not
        # be replayed, because the model would answer differently the next time.
        record = await self._writer.append(draft(ModelResponse, response), what=f"the response of {name}")
        failpoint("after_model", record.iteration, name)
        counts.report(position, name, "ran")
        # Decode the record instead of returning the original, so that this execution and a replay see equal values.
        return cast("Response", codec.decode(copied(record.response)))

    async def _admit_request(self, new: _NewRequest) -> gate.Use | None:
        place = self._writer.place
        key = call_key(place.run, place.step, place.iteration, new.position)
        use = await self._journal.admit_without_approval(gate.NewCall("model", new.model, "safe", new.digest, key))
        # With no intent to write, nothing else would tell a fenced holder before the provider bills the request.
        if use is None:
            await self._writer.confirm_held()
        return use

    async def _execute_request[Response](
        self,
        new: _NewRequest,
        send: Callable[[], Awaitable[Response]],
        usage: Callable[[Response], dict[str, JsonValue] | None] | None,
    ) -> dict[str, object]:
        """Send the request, and return the fields of its `ModelResponse`."""
        started_after = self._writer.tail
        started = time.perf_counter()
        with tracing.model_span(new.model, {"agentbook.position": new.position}, self._writer.redactor.text) as span:
            try:
                answer = await send()
            except BaseException as error:
                self._positions.seek(new.position)  # nothing is recorded there, so the next call takes its place
                self._unanswered = FailedRequest(
                    position=new.position,
                    model=new.model,
                    error=error_info(error),
                    retriable=False,
                    raised=serialized_error(error),
                    started_after=started_after,
                    ms=ms_since(started),
                    **self._writer.fold.request_fields(new.parts),
                )
                raise
            failpoint("inside_model", self._writer.place.iteration, new.model)
            cost = None if usage is None else usage(answer)
            tracing.used(span, cost)
        return {
            **self._writer.fold.request_fields(new.parts),
            "position": new.position,
            "model": new.model,
            "request": new.digest,
            "response": codec.encode(answer, "response"),
            "usage": None if cost is None else _USAGE.validate_python(cost),
            "started_after": started_after,
            "ms": ms_since(started),
        }

    async def _send_in_slot[Response](self, new: _NewRequest, request: Callable[[], Awaitable[Response]]) -> Response:
        if not self._slots.limit(new.model):
            return await self._send(new, request)
        async with self._slots.held(new.model):
            await self._writer.confirm_held()  # another worker may have taken over during the wait
            return await self._send(new, request)

    async def _send[Response](self, new: _NewRequest, request: Callable[[], Awaitable[Response]]) -> Response:
        started = time.perf_counter()
        try:
            with RequestPreview(self._journal.services.previews, new.position):
                return await request()
        except asyncio.CancelledError:
            self.note_cancelled(new.model, new.parts, position=new.position, ms=ms_since(started))
            raise

    def note_cancelled(self, model: str, parts: Sequence[RequestPart], **fields: object) -> None:
        """Keep a request that was in flight when the run was released or cancelled, for `record_cancelled`.

        Args:
            fields: the record's timing, and its `position` or its `name` and `role`.
        """
        if not self._journal.stopped:
            return
        error = ErrorInfo(type="Stopped", message="the user stopped the answer before this request finished")
        record = FailedRequest(position=0, model=model, error=error, retriable=True, stopped=True, ms=0)
        self._cancelled.append((record.model_copy(update=fields), parts))

    def failures(self) -> list[FailedRequest]:
        """Return the failed requests of the current call since the run last halted; none once it has a response."""
        past = self._writer.fold.attempt(self._writer.place.attempt)
        position = self._positions.current
        if position in past.calls:
            return []
        return [failure for failure in past.failed if failure.position == position]

    async def record_caught(self, position: int | None) -> None:
        """Record a request's error that the code has caught, if a tool call now takes its `position`."""
        if self._unanswered is not None and self._unanswered.position == position:
            await self._writer.append(self._unanswered, what="a failed request whose error the code has caught")
        self._unanswered = None

    async def record_cancelled(self, *, paused: bool = False) -> None:
        """Record the requests that a stop, a pause or a cancellation has interrupted, which the provider may bill."""
        while self._cancelled and self._writer.fold.closed_by is None:
            record, parts = self._cancelled.pop(0)
            record = record.model_copy(update=self._writer.fold.request_fields(parts))
            if paused:
                error = ErrorInfo(type="Paused", message="the run was paused before this request finished")
                record = record.model_copy(update={"error": error, "paused": True})
            await self._writer.append(record, what=f"a stopped request of {record.model}")
