"""Streams a reply out of its step: as previews for those who watch the run, and as events for ``run_stream``.

Pydantic AI reads a stream to its end within the step, and returns the whole reply. So `Tapped` listens inside the step,
and `Relayed` passes its events on outside. The caller's stream ends only after the reply is recorded. A recorded reply
arrives in one piece.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import replace
from typing import Any

import anyio
from pydantic_ai import ModelHTTPError, ModelResponse, ModelResponseStreamEvent, UserError
from pydantic_ai.exceptions import ContentFilterError, ModelConnectionError, ModelRequestTimeout
from pydantic_ai.models import Model, ModelRequestParameters, StreamedResponse
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.wrapper import WrapperModel
from pydantic_ai.settings import ModelSettings

from agentbook import ModelError
from agentbook.adapters.api import AgentSession, Scope, stream_proxy
from agentbook.adapters.pydantic_ai.unsafe_requests import UnsafeRequest
from agentbook.models.interop import (
    CallSeparator,
    Meter,
    check_failure,
    check_stream_ended,
    failure_of,
    on_this_loop,
    preview_activity,
    text_of,
)

Events = AsyncIterator[ModelResponseStreamEvent]

_STREAM_REFUSED = (400, 403, 404, 405, 406, 415, 422, 501)
"""HTTP statuses with which a provider may reject only streams."""

_UNSUPPORTED = (UserError, NotImplementedError)
"""The errors with which the library refuses a request before it sends it."""


class BrokenStream(ModelError):
    """A stream that agentbook has added failed. The journal stores this name."""


class Tapped(WrapperModel):
    """Wraps the model inside a step to publish its stream.

    Args:
        adds_stream: stream even if the caller has asked for a whole reply. A provider's client retries a whole request,
            but not a stream that has opened, so such a failure raises `BrokenStream`.
    """

    def __init__(self, wrapped: Model, session: AgentSession, *, adds_stream: bool) -> None:
        super().__init__(wrapped)
        self._session = session
        self._adds_stream = adds_stream

    async def request(self, *args: Any, **kwargs: Any) -> ModelResponse:
        async with self._connected() as model:
            if self._adds_stream and _can_stream(self.wrapped):
                try:
                    return await self._read_stream(model, *args, **kwargs)
                except Exception as error:
                    if _is_broken(error):
                        raise BrokenStream(_cause_of(error), retriable=True) from error
                    if not _is_refused(error):
                        raise
            with Meter(model).listening() as meter:
                response = meter.priced(await model.request(*args, **kwargs))
        _check_answer(response, model, *args, **kwargs)
        return response

    async def _read_stream(self, model: Model, *args: Any, **kwargs: Any) -> ModelResponse:
        calls = CallSeparator()
        with Meter(model).listening() as meter:
            async with model.request_stream(*args, **kwargs) as stream:
                try:
                    async for _ in self._events(stream, calls, meter, None):
                        pass
                except _UNSUPPORTED as error:  # this is no refusal, because the provider has started its work
                    raise ModelError(f"Cannot read the stream: {error}") from error
        response = calls.separated(stream.get())
        if (response.text or response.tool_calls) and _reports_failure(response):
            check_failure(response, model.model_id)
        # The library ends a stream at an error from which it recovers, such as Groq's `tool_use_failed`.
        is_recovering = response.state == "complete" and response.finish_reason is None and meter.failure_of(response)
        if not is_recovering:
            check_stream_ended(response, model.model_id)
        return response

    @asynccontextmanager
    async def request_stream(self, *args: Any, **kwargs: Any) -> AsyncGenerator[StreamedResponse]:
        async with self._connected() as model, AsyncExitStack() as opened:
            with Meter(model).listening() as meter:
                stream = await opened.enter_async_context(model.request_stream(*args, **kwargs))
            calls = CallSeparator()

            async def events() -> Events:
                async for event in self._events(stream, calls, meter, _Relay.innermost()):
                    yield event
                _check_answer(stream.get(), model, *args, **kwargs)

            yield stream_proxy(stream, events(), get=lambda: calls.separated(stream.get()))

    @asynccontextmanager
    async def _connected(self) -> AsyncGenerator[Model]:
        """Yield the model for use on this loop. The book's loop cannot use connections that a notebook has opened."""
        unsafe = UnsafeRequest.innermost()
        async with on_this_loop(self.wrapped) if self._session.on_book_loop else nullcontext(self.wrapped) as model:
            yield model if unsafe is None else unsafe.guard(model)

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


def _is_broken(error: Exception) -> bool:
    """Return True if a stream has failed at a point where the provider's client does not retry."""
    match error:
        case UserError() | NotImplementedError() | ContentFilterError():
            return False
        case ModelHTTPError():
            return error.in_stream
        case ModelConnectionError():
            return error.phase not in ("pool", "connect")
        case ModelRequestTimeout():
            return error.setting != "request_timeout"  # the user's own limit, which a whole request has too
        case _:
            return True


def _is_refused(error: Exception) -> bool:
    """Return True if a stream has not opened, for a reason that may not apply to a whole request."""
    if isinstance(error, ModelHTTPError):
        return error.status_code in _STREAM_REFUSED
    return isinstance(error, _UNSUPPORTED)


def _cause_of(error: Exception) -> str:
    if isinstance(error, ModelError):
        return f"{error} If this provider's streams always fail, pass stream=False to PydanticAgent or Durable."
    return f"The stream broke off with {type(error).__name__}: {error}"


def _check_answer(
    response: ModelResponse,
    model: Model,
    messages: object,
    model_settings: ModelSettings | None,
    model_request_parameters: ModelRequestParameters,
    run_context: object = None,
) -> None:
    """Keep half a text from becoming the answer. Pydantic AI itself recovers from any other reply that has failed."""
    if response.tool_calls or not response.text or not _reports_failure(response):
        return
    _, prepared = model.prepare_request(model_settings, model_request_parameters)
    if prepared.allow_text_output:
        check_failure(response, model.model_id)


def _reports_failure(response: ModelResponse) -> bool:
    # Without the provider's own reason, the library has made the reply from an error, as for Groq's `tool_use_failed`.
    return "finish_reason" in (response.provider_details or {}) and failure_of(response) is not None


def _can_stream(model: Model) -> bool:
    if isinstance(model, FunctionModel):
        return model.stream_function is not None
    if isinstance(model, FallbackModel):
        return False  # a stream would fall back in fewer cases
    # A subclass that overrides only `request` must not be bypassed.
    own = next(vars(kind) for kind in type(model).__mro__ if {"request", "request_stream"} & vars(kind).keys())
    return "request_stream" in own and (not isinstance(model, WrapperModel) or _can_stream(model.wrapped))
