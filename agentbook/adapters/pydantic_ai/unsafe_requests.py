"""Sends a request only once if the provider calls MCP tools while it answers (reference/pydantic-ai.md).

Several layers within one step would send it again: the provider's SDK, a retrying transport, and a `FallbackModel`.
Turning their retries off would also lose those after a rate limit, and Google's SDK has no such switch for one request.
So `UnsafeRequest` watches each attempt, and stops the next one unless the last is known to have had no effect::

    POST -> 429         turned away, so the SDK may retry
    POST -> no reply    the tools may have run
    POST                stopped before it is sent, and the step's outcome is unknown

The hooks on the model's HTTP client ignore all other requests.
"""

from __future__ import annotations

import copy
import json
from collections.abc import AsyncGenerator, Generator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any

from pydantic_ai import ModelHTTPError, ModelMessage, ModelResponse, UserError
from pydantic_ai.exceptions import (
    FallbackExceptionGroup,
    ModelAPIError,
    ModelConnectionError,
    UnsupportedSettingWarning,
)
from pydantic_ai.models import Model, StreamedResponse
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.wrapper import WrapperModel

from agentbook import ModelError, OutcomeUnknown
from agentbook.adapters.api import Scope, is_turned_away, offers_remote_tools
from agentbook.models.interop import http_clients

_NOT_SENT = (UserError, NotImplementedError, UnsupportedSettingWarning)

FAILURES = (ModelAPIError, FallbackExceptionGroup, *_NOT_SENT)
"""The errors that leave `UnsafeRequest.watching` only if no attempt has had an effect."""


class _Repetition(BaseException):
    """Stops an attempt. It is no `Exception`, because an SDK or a `FallbackModel` would catch that and try again."""


class UnsafeRequest(Scope):
    """The attempts at one model request whose tools the provider runs.

    Attributes:
        posts: for each HTTP request that may have had an effect, why. The key is None, except for a request that
            continues a long reply of Google's, which has its token.
        candidate: why the latest model of a `FallbackModel` may have had an effect, or "".
        continues: whether the request continues a suspended reply, whose tools have already run.
    """

    def __init__(self, messages: Sequence[ModelMessage]) -> None:
        self.posts: dict[str | None, str] = {}
        self.candidate = ""
        self.continues = is_continuation(messages) and has_called_tools(messages[-1])

    @contextmanager
    def watching(self) -> Generator[None]:
        """Watch the attempts in this block. Raises `OutcomeUnknown` for an error that may have followed a tool call."""
        try:
            with self:
                yield
        except _Repetition as stopped:
            raise OutcomeUnknown(f"{stopped}, and the provider may have called its MCP tools") from None
        except Exception as error:
            is_from_reply = isinstance(error, ModelError | ModelAPIError) and not _is_harmless(error)
            if is_from_reply or self.posts or self.candidate:
                raise OutcomeUnknown(_described(error)) from error
            raise

    def guard(self, model: Model) -> Model:
        """Return the model through which to send this request. Other users of `model` notice no change."""
        for http in http_clients(model):
            if _before_post not in http.event_hooks["request"]:
                http.event_hooks["request"].append(_before_post)
                http.event_hooks["response"].append(_after_post)
        return self._with_candidates(model) or model

    def _with_candidates(self, model: Model) -> Model | None:
        """Return a copy in which each fallback is a `_WatchedFallback`, or None if the model has no fallbacks."""
        if isinstance(model, FallbackModel):
            chain = copy.copy(model)
            chain.models = [self._with_candidates(member) or _WatchedFallback(member, self) for member in model.models]
            return chain
        wrapped = self._with_candidates(model.wrapped) if isinstance(model, WrapperModel) else None
        if wrapped is None:
            return None
        wrapper = object.__new__(type(model))  # `copy` would recurse in the wrapper's `__getattr__`
        vars(wrapper).update(vars(model), wrapped=wrapped)
        return wrapper


class _WatchedFallback(WrapperModel):
    """One model of a `FallbackModel`. It starts only if those before it have had no effect."""

    def __init__(self, wrapped: Model, request: UnsafeRequest) -> None:
        super().__init__(wrapped)
        self._request = request

    async def request(self, messages: list[ModelMessage], *args: Any, **kwargs: Any) -> ModelResponse:
        with self._attempt(messages):
            response = await self.wrapped.request(messages, *args, **kwargs)
        if has_called_tools(response):
            self._request.candidate = f"The FallbackModel has rejected the reply of {self.model_id}"
        elif response.finish_reason != "error":  # a whole reply lists every call
            self._request.candidate = ""
            self._request.posts.clear()
        return response

    @asynccontextmanager
    async def request_stream(
        self, messages: list[ModelMessage], *args: Any, **kwargs: Any
    ) -> AsyncGenerator[StreamedResponse]:
        with self._attempt(messages):
            async with self.wrapped.request_stream(messages, *args, **kwargs) as stream:
                yield stream

    @contextmanager
    def _attempt(self, messages: Sequence[ModelMessage]) -> Generator[None]:
        request = self._request
        if request.candidate:
            raise _Repetition(request.candidate)
        if request.continues and not is_continuation(messages):
            raise _Repetition("The FallbackModel would start a suspended reply again")
        request.candidate = f"The request to {self.model_id} has failed"
        try:
            yield
        except Exception as error:
            is_harmless = _is_harmless(error) and not request.posts
            request.candidate = "" if is_harmless else f"{request.candidate} with {_described(error)}"
            raise


class _Post:
    """One HTTP request that offers the tools. It is the request's ``trace`` extension, which httpcore calls.

    A transport may send a request several times between the client's two hooks, and only a trace shows that.
    """

    def __init__(self, request: UnsafeRequest, token: str | None, trace: Any) -> None:
        self._posts = request.posts
        self._token = token
        self._users_trace = trace
        self._is_traced = False
        self._awaits_reply = False

    def start(self) -> None:
        if self._token in self._posts:
            raise _Repetition(self._posts[self._token])
        self._posts[self._token] = "The connection was lost or timed out before the reply"

    def note_reply(self, status: int, headers: Any) -> None:
        if is_turned_away(status, headers):
            self._posts.pop(self._token, None)
        elif status < 300:
            self._posts[self._token] = "The reply broke off, or could not be used"
        else:
            self._posts[self._token] = f"The reply has the status {status}"

    async def __call__(self, event: str, info: dict[str, Any]) -> None:
        if not self._is_traced:  # from here on, the request counts as sent only once it has a connection
            self._is_traced = True
            self._posts.pop(self._token, None)
        if event.endswith(".send_request_headers.started"):
            self._awaits_reply = info["request"].method == b"POST"  # not a proxy's CONNECT
            if self._awaits_reply:
                self.start()
        elif event.endswith(".receive_response_headers.complete") and self._awaits_reply:
            reply = info["return_value"]  # HTTP/1.1 also has a version and a reason
            status = next(item for item in reply if isinstance(item, int))
            self.note_reply(status, {name.decode("latin-1"): value.decode("latin-1") for name, value in reply[-1]})
        if self._users_trace is not None:
            await self._users_trace(event, info)


async def _before_post(http_request: Any) -> None:
    request = UnsafeRequest.innermost()
    if request is None or isinstance(http_request.extensions.get("trace"), _Post):
        return  # a redirect keeps its extensions
    body: Any = None
    with suppress(ValueError, RuntimeError):  # an upload, whose content is a stream
        body = json.loads(http_request.content)
    if offers_remote_tools(body):
        post = _Post(request, body.get("continuation_token"), http_request.extensions.get("trace"))
        post.start()
        http_request.extensions["trace"] = post


async def _after_post(response: Any) -> None:
    post = response.request.extensions.get("trace")
    if isinstance(post, _Post):
        post.note_reply(response.status_code, response.headers)


def is_continuation(messages: Sequence[ModelMessage]) -> bool:
    """Return True if a request asks for the rest of a suspended reply, such as Anthropic's ``pause_turn``."""
    return bool(messages) and isinstance(messages[-1], ModelResponse) and messages[-1].state == "suspended"


def has_called_tools(reply: ModelMessage) -> bool:
    """Return True if the provider has called an MCP tool for this reply."""
    for part in reply.parts:
        if part.part_kind != "builtin-tool-call" or not part.tool_name.startswith("mcp_server"):
            continue
        if part.args_as_dict().get("action") != "list_tools":
            return True
    return False


def _is_harmless(error: Exception) -> bool:
    """Return True if an error shows that its attempt was not sent, or was turned away."""
    if isinstance(error, ModelHTTPError):
        return not error.in_stream and is_turned_away(error.status_code, error.headers or {})
    if isinstance(error, ModelConnectionError):
        return error.phase in ("pool", "connect")
    return isinstance(error, _NOT_SENT)


def _described(error: Exception) -> str:
    if isinstance(error, ModelError):
        return str(error)
    return f"{type(error).__name__}: {error}"
