"""Request-reply over one shared inbox, and the JetStream API on top of it.

A request ends with a reply, a rejection, or `Undecided` as soon as the connection drops. `Api` retries undecided
requests with backoff until a deadline; tasks that execute or await a run have none (outages.py).
"""

from __future__ import annotations

import asyncio
import itertools
import math
import random
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from contextvars import Context
from typing import cast

from pydantic_core import from_json, to_json

from agentbook.base.concurrency import nap
from agentbook.base.errors import JournalUnavailable
from agentbook.jetstream.client.messages import Message
from agentbook.jetstream.client.outages import Outages, is_patient
from agentbook.jetstream.client.refusals import (
    DISK_FAULT,
    NOT_ENABLED,
    OUT_OF_SERVICE,
    STREAM_NOT_FOUND,
    Ack,
    ApiError,
    Json,
    NoResponders,
    PermissionDenied,
    Undecided,
    error_in,
    refusal,
)
from agentbook.jetstream.client.transport import Transport

_DENIED = re.compile(r"permissions violation for (publish|subscription) to \"([^\"]+)\"", re.IGNORECASE)
_RECONNECT_POLL_SECONDS = 2.0
_OVERSLEPT = 6.0  # if a deadline is missed by this many seconds, the process was suspended, and the deadline restarts


class _Waiting:
    """A request in flight.

    Attributes:
        future: Resolves to the reply, or to the status message that ends a page.
        page: The messages received so far. None if the request has a single reply.
        due: The deadline, in event loop time.
    """

    __slots__ = ("_seen", "_timeout", "due", "future", "page", "subject")

    def __init__(self, subject: str, timeout: float, page: list[Message] | None) -> None:
        loop = asyncio.get_running_loop()
        self.subject = subject
        self.future: asyncio.Future[Message] = loop.create_future()
        self.page = page
        self._timeout = timeout
        self._seen = 0
        self.due = loop.time() + timeout

    def receive(self, message: Message) -> None:
        if self.page is not None and message.status is None:
            self.page.append(message)
        elif not self.future.done():
            self.future.set_result(message)

    def fail(self, error: Exception) -> None:
        if not self.future.done():
            self.future.set_exception(error)

    def expire(self, now: float) -> None:
        if self.page is not None and len(self.page) > self._seen:
            self._seen = len(self.page)
            self.due = now + self._timeout
        else:
            self.fail(Undecided(f"no reply on {self.subject} within {self._timeout:g} s"))


class Requests:
    """Matches replies to requests in flight.

    Unlike nats-py's `request`, which waits for its timeout, this fails immediately on a disconnect or a permission
    violation.
    """

    def __init__(self, transport: Transport, on_denied: Callable[[str], None]) -> None:
        self._transport = transport
        self._on_denied = on_denied
        self._prefix = ""
        self._tokens = itertools.count()
        self._waiting: dict[str, _Waiting] = {}
        self._no_inbox: PermissionDenied | None = None
        self._timer: asyncio.TimerHandle | None = None

    async def open(self) -> None:
        """Subscribe to the inbox. Call this once, after opening the transport."""
        self._prefix = self._transport.inbox() + "."
        await self._transport.receive(self._prefix + "*", self._reply)
        self._transport.on_drop.add(self._dropped)

    async def call(
        self,
        subject: str,
        data: bytes,
        timeout: float,
        headers: Mapping[str, str] | None = None,
        page: list[Message] | None = None,
    ) -> Message:
        """Send a request and return its reply.

        For a batched reply, pass the list `page`, which receives the messages. The reply is then the status message
        that ends the batch, and the timeout restarts with each message.

        Raises:
            NoResponders: `subject` has no subscribers.
            PermissionDenied: The user may not publish to `subject` or receive replies.
            NotConnected: The request was not sent.
            Undecided: No reply arrived within `timeout` seconds, or the connection dropped.
        """
        token = str(next(self._tokens))
        waiting = _Waiting(subject, timeout, page)
        self._waiting[token] = waiting
        self._schedule_check(waiting.due)
        try:
            if self._no_inbox is not None:
                raise self._no_inbox
            await self._transport.publish(subject, data, self._prefix + token, headers)
            reply = await waiting.future
        finally:
            del self._waiting[token]
        if not reply.data and reply.status == "503":
            raise NoResponders(f"no responders on {subject}")
        return reply

    def _schedule_check(self, due: float) -> None:
        """Check for timeouts no later than `due`. A timer per request would add 5% to the cost of a step."""
        if self._timer is None or due < self._timer.when():
            if self._timer is not None:
                self._timer.cancel()
            # Use an empty context: the timer outlives its caller and must not count as a timer of the run's code.
            self._timer = Context().run(asyncio.get_running_loop().call_at, due, self._fail_late)

    def _fail_late(self) -> None:
        self._timer = None
        now = asyncio.get_running_loop().time()
        for waiting in self._waiting.values():
            if waiting.due <= now:
                waiting.expire(now)
            if not waiting.future.done():
                self._schedule_check(waiting.due)

    def _dropped(self) -> None:
        for waiting in self._waiting.values():
            waiting.fail(Undecided("the connection dropped"))

    def refused(self, text: str) -> None:
        """Fail the requests that a permission violation from the server refers to."""
        match = _DENIED.search(text)
        if match is None:
            return
        verb = match[1].lower()
        subject = match[2].lower()
        if not subject.startswith("$srv."):  # Service discovery is optional.
            action = "publish" if verb == "publish" else "subscribe"
            self._on_denied(f"{action} to {subject}")
        if verb == "subscription":
            if subject.startswith(self._prefix.lower()):
                self._no_inbox = PermissionDenied(f"this user may not subscribe to {self._prefix}*")
                self._fail(lambda _: True, str(self._no_inbox))
            return
        self._fail(lambda waiting: waiting.subject.lower() == subject, f"this user may not publish to {match[2]}")

    def _fail(self, which: Callable[[_Waiting], bool], text: str) -> None:
        for waiting in self._waiting.values():
            if which(waiting):
                waiting.fail(PermissionDenied(text))

    def _reply(self, message: Message) -> None:
        waiting = self._waiting.get(message.subject[len(self._prefix) :])
        if waiting is not None:
            waiting.receive(message)


class Api:
    """The JetStream API. `deadline` is the number of seconds for which an undecided request is retried."""

    def __init__(self, transport: Transport, requests: Requests, deadline: float, outages: Outages) -> None:
        self.transport = transport
        self.outages = outages
        self.requests = requests
        self._deadline = deadline

    async def once(self, operation: str, body: Json | None = None, timeout: float = 5.0) -> Json:
        """Send one API request. Raises `ApiError` on rejection, and `Undecided` if the failure may be temporary."""
        data = b"" if body is None else to_json(body)
        reply = await self.requests.call(f"$JS.API.{operation}", data, timeout)
        answer = json_object(reply.data)
        if "error" in answer:
            code, error, text = error_in(answer)
            # A server started without its store finds no streams. Only INFO requests expect a missing stream.
            unavailable = error in OUT_OF_SERVICE or (error == STREAM_NOT_FOUND and ".INFO." not in operation)
            is_temporary = code == 503 and error not in NOT_ENABLED
            if is_temporary or DISK_FAULT.search(text) or (unavailable and is_patient()):
                raise Undecided(text, error)
            raise ApiError(text, error)
        return answer

    async def call(self, operation: str, body: Json | None = None, timeout: float = 5.0) -> Json:
        """Like `once`, but retry undecided requests. Raises `JournalUnavailable` at the deadline."""
        return await self.decided(lambda left: self.once(operation, body, min(timeout, left)), operation)

    async def find(self, operation: str, body: Json | None = None, *, missing: int) -> Json | None:
        """Like `call`, but return None if the server answers with the error code `missing`."""
        try:
            return await self.call(operation, body)
        except ApiError as error:
            if error.code != missing:
                raise
            return None

    async def decided[T](self, attempt: Callable[[float], Awaitable[T]], description: str) -> T:
        """Retry an idempotent request with backoff while it raises `Undecided`.

        `attempt` receives the seconds remaining. Raises `JournalUnavailable` at the deadline.
        """
        tries = self.tries(self._deadline)
        async for remaining in tries:
            try:
                return await attempt(remaining)
            except Undecided as undecided:
                tries.error = undecided
        reason = self.outages.explain(tries.error)
        raise JournalUnavailable(f"JetStream did not answer {description} within {self._deadline:g} s: {reason}")

    async def publish(self, subject: str, data: bytes, headers: Mapping[str, str] | None, timeout: float) -> Ack:
        reply = await self.requests.call(subject, data, timeout, headers)
        answer = json_object(reply.data)
        if "error" in answer:
            code, error, text = error_in(answer)
            raise refusal(code, error, text, len(data), self.transport.max_payload)
        return Ack(cast("int", answer["seq"]), bool(answer.get("duplicate")))

    def tries(self, deadline: float) -> RequestAttempts:
        """Yield the seconds remaining before each attempt, with backoff. While disconnected, wait for the reconnect."""
        return RequestAttempts(self, deadline)


class RequestAttempts:
    """The iterator returned by `Api.tries`. The caller sets `error` after each failed attempt.

    This is not an async generator, because leaving one early costs a task and an event loop wake-up.
    """

    def __init__(self, api: Api, deadline: float) -> None:
        self.error: Exception | None = None
        self._api = api
        self._deadline = deadline
        self._started = 0.0
        self._pause = 0.02

    def __aiter__(self) -> RequestAttempts:
        return self

    async def __anext__(self) -> float:
        if not self._started:
            self._started = time.monotonic()
            return self._deadline
        transport = self._api.transport
        left = self._left()
        if left <= 0 or transport.closed:
            raise StopAsyncIteration
        if transport.up.is_set():
            jitter = random.uniform(0.7, 1.3)  # noqa: S311 - not a secret
            await asyncio.sleep(min(self._pause * jitter, left))
            self._pause = min(self._pause * 2, 1.0)
        else:
            await nap(transport.up, min(left, _RECONNECT_POLL_SECONDS))
        self._api.outages.failing(self._started, self.error)
        left = self._left()
        if left <= 0:
            raise StopAsyncIteration
        return left

    def _left(self) -> float:
        if is_patient():
            return math.inf
        now = time.monotonic()
        if now > self._started + self._deadline + _OVERSLEPT:
            self._started = now
        return self._started + self._deadline - now


def json_object(data: bytes) -> Json:
    value: Json = from_json(data, cache_strings="keys")  # the values are mostly unique timestamps
    assert isinstance(value, dict)
    return value
