"""Streams a reply out of its step: as previews for those who watch the run, and as events for ``run_stream``.

Pydantic AI reads a stream to its end within the step, and returns the whole reply. So `Tapped` listens inside the step,
and `Relayed` passes its events on outside. The caller's stream ends only after the reply is recorded. A recorded reply
arrives in one piece.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import replace
from typing import Any

import anyio
from pydantic_ai import ModelHTTPError, ModelResponse, ModelResponseStreamEvent
from pydantic_ai.models import Model, StreamedResponse
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.wrapper import WrapperModel

from agentbook import ModelError
from agentbook.adapters.api import AgentSession, Scope, stream_proxy
from agentbook.models.interop import (
    CallSeparator,
    Meter,
    check_complete,
    check_failure,
    on_this_loop,
    preview_activity,
    text_of,
)

Events = AsyncIterator[ModelResponseStreamEvent]

_STREAM_REFUSED = (400, 403, 404, 405, 406, 415, 422, 501)
"""HTTP statuses after which a request is retried without streaming, since the provider may reject only streams."""


class Tapped(WrapperModel):
    """Wraps the model inside a step to publish its stream. With `always`, non-streaming requests are streamed too."""

    def __init__(self, wrapped: Model, session: AgentSession, *, always: bool) -> None:
        super().__init__(wrapped)
        self._session = session
        self._always = always

    async def request(self, *args: Any, **kwargs: Any) -> ModelResponse:
        async with self._connected() as model:
            if self._always and _can_stream(self.wrapped):
                try:
                    return await self._read_stream(model, *args, **kwargs)
                except ModelHTTPError as error:
                    if error.status_code not in _STREAM_REFUSED:
                        raise
            with Meter(model).listening() as meter:
                response = meter.priced(await model.request(*args, **kwargs))
        self._check_failure(response)
        return response

    def _check_failure(self, response: ModelResponse) -> None:
        """Keep half a reply from being recorded. After an empty one, Pydantic AI itself asks the model again."""
        if response.text or response.tool_calls:
            check_failure(response, self.wrapped.model_id)

    async def _read_stream(self, model: Model, *args: Any, **kwargs: Any) -> ModelResponse:
        calls = CallSeparator()
        with Meter(model).listening() as meter:
            async with model.request_stream(*args, **kwargs) as stream:
                async for _ in self._events(stream, calls, meter, None):
                    pass
        response = calls.separated(stream.get())
        check_failure(response, model.model_id)
        try:
            check_complete(response, model.model_id)
        except ModelError as error:
            advice = "To request whole replies, pass stream=False to agentbook.PydanticAgent or Durable."
            raise ModelError(f"{str(error).rstrip('.')}. {advice}", retriable=True) from None
        return response

    @asynccontextmanager
    async def request_stream(self, *args: Any, **kwargs: Any) -> AsyncGenerator[StreamedResponse]:
        async with self._connected() as model, AsyncExitStack() as opened:
            with Meter(model).listening() as meter:
                stream = await opened.enter_async_context(model.request_stream(*args, **kwargs))
            calls = CallSeparator()
            events = self._events(stream, calls, meter, _Relay.innermost())
            yield stream_proxy(stream, events, get=lambda: calls.separated(stream.get()))

    def _connected(self) -> AbstractAsyncContextManager[Model]:
        """Return the model for use on this loop. The book's loop cannot use connections that a notebook has opened."""
        return on_this_loop(self.wrapped) if self._session.on_book_loop else nullcontext(self.wrapped)

    async def _events(
        self, stream: StreamedResponse, calls: CallSeparator, meter: Meter, relay: _Relay | None
    ) -> Events:
        async for event in stream:
            preview_activity(event)
            self._session.stream(text_of(event), calls=calls.note(event))
            if relay is not None:
                await relay.send(stream, event)
            yield event
        meter.priced(stream.get())  # each response that the stream builds shares its usage
        self._check_failure(stream.get())


class Relayed(WrapperModel):
    """Wraps the model outside a step, and forwards the stream events from inside the step to the caller."""

    @asynccontextmanager
    async def request_stream(self, *args: Any, **kwargs: Any) -> AsyncGenerator[StreamedResponse]:
        relay = _Relay()

        async def request() -> StreamedResponse:
            relay.enter()  # until this task ends
            try:
                async with self.wrapped.request_stream(*args, **kwargs) as recorded:
                    return recorded
            finally:
                relay.queue.put_nowait(None)

        step = asyncio.create_task(request())
        try:
            first = await relay.queue.get()
            if relay.live is None:
                yield await step
            else:
                yield stream_proxy(relay.live, relay.events(first, step), get=relay.get)
        finally:
            if relay.live is not None and relay.live.cancelled:
                relay.wanted.set()  # the caller continues with the partial reply, so that is recorded
            else:
                step.cancel()
            with anyio.CancelScope(shield=True):
                await asyncio.gather(step, return_exceptions=True)  # a remaining listener has received any error


class _Relay(Scope):
    """Passes stream events from a step to the caller one at a time, so that `get` reflects only delivered events."""

    def __init__(self) -> None:
        self.live: StreamedResponse | None = None
        self.queue: asyncio.Queue[ModelResponseStreamEvent | None] = asyncio.Queue()
        self.wanted = asyncio.Event()
        self._reply: ModelResponse | None = None

    async def send(self, stream: StreamedResponse, event: ModelResponseStreamEvent) -> None:
        if self.live is None:
            self._reply = replace(stream.get(), parts=[])  # the caller's stream opens with this event still to come
        self.live = stream
        if not stream.cancelled:
            self.wanted.clear()
            self.queue.put_nowait(event)
            await self.wanted.wait()

    async def events(self, event: ModelResponseStreamEvent | None, step: asyncio.Task[StreamedResponse]) -> Events:
        self._reply = None
        while event is not None:
            yield event
            self.wanted.set()
            event = await self.queue.get()
        recorded = await step
        async for _ in recorded:  # it raises at its end if the model's stream broke
            pass
        self._reply = recorded.get()

    def get(self) -> ModelResponse:
        assert self.live is not None, "an event has come"
        return self._reply or self.live.get()


def _can_stream(model: Model) -> bool:
    if isinstance(model, FunctionModel):
        return model.stream_function is not None
    if isinstance(model, FallbackModel):
        return False  # a stream would fall back in fewer cases
    # A subclass that overrides only `request` must not be bypassed.
    own = next(vars(kind) for kind in type(model).__mro__ if {"request", "request_stream"} & vars(kind).keys())
    return "request_stream" in own and (not isinstance(model, WrapperModel) or _can_stream(model.wrapped))
