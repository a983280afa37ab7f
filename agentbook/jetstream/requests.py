"""Requests to the server, and their replies over one inbox.

A request ends as soon as its outcome is known: with the reply, with a refusal, or undecided when the connection drops.
`Api` asks JetStream, and repeats what is undecided with back-off until a deadline, which a patient task does not have
(outages.py). What the answers mean stands in refusals.py.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import math
import random
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from contextvars import Context
from typing import TypeVar, cast

from pydantic_core import from_json

from agentbook.errors import JournalUnavailable
from agentbook.jetstream.messages import Message
from agentbook.jetstream.outages import Outages, is_patient
from agentbook.jetstream.refusals import (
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
from agentbook.jetstream.transport import Transport

_DENIED = re.compile(r"permissions violation for (publish|subscription) to \"([^\"]+)\"", re.IGNORECASE)

_LOOK_AGAIN = 2.0
"""Seconds after which a patient request without a connection notes that it still waits."""

_OVERSLEPT = 6.0
"""Seconds beyond its deadline from which a request has not been trying: its process stood still."""

T = TypeVar("T")


class _Waiting:
    """A request without its answer.

    Attributes:
        future: the answer, or the message that ends a page.
        page: what came of a page until now; None for a request with one answer.
        due: when it is late, by the loop's clock.
    """

    __slots__ = ("_seen", "_timeout", "due", "future", "page", "subject")

    def __init__(self, subject: str, timeout: float, page: list[Message] | None = None) -> None:
        loop = asyncio.get_running_loop()
        self.subject = subject
        self.future: asyncio.Future[Message] = loop.create_future()
        self.page = page
        self._timeout = timeout
        self._seen = 0
        self.due = loop.time() + timeout

    def take(self, message: Message) -> None:
        if self.page is not None and message.status is None:
            self.page.append(message)
        elif not self.future.done():
            self.future.set_result(message)

    def fail(self, error: Exception) -> None:
        if not self.future.done():
            self.future.set_exception(error)

    def late(self, now: float) -> None:
        if self.page is not None and len(self.page) > self._seen:
            self._seen = len(self.page)
            self.due = now + self._timeout
        else:
            self.fail(Undecided(f"no answer on {self.subject} in {self._timeout:g} s"))


class Requests:
    """Matches replies to the requests in flight.

    nats-py's own `request` waits for its time-out when the connection drops or the
    server denies the subject; here both end it at once.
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
        """Subscribe to the inbox. Call it once, after the transport is open."""
        self._prefix = self._transport.inbox() + "."
        await self._transport.receive(self._prefix + "*", self._reply)
        self._transport.on_drop.add(self._dropped)

    async def call(
        self, subject: str, data: bytes, timeout: float, headers: Mapping[str, str] | None = None
    ) -> Message:
        """Send a request and wait for its reply.

        Raises:
            NoResponders: no one listens on `subject`.
            PermissionDenied: this user may not publish there, or not receive replies.
            NotConnected: it was not sent.
            Undecided: no reply in `timeout` seconds, or the connection dropped.
        """
        return await self._ask(_Waiting(subject, timeout), data, headers)

    async def page(self, subject: str, data: bytes, silence: float) -> tuple[list[Message], Message]:
        """Send a request that several messages answer, the last one with a status and no data.

        Args:
            silence: seconds without a message after which no more is waited for.

        Returns:
            The messages, and the one that ended them. Raises as `call`.
        """
        page: list[Message] = []
        return page, await self._ask(_Waiting(subject, silence, page), data)

    async def _ask(self, waiting: _Waiting, data: bytes, headers: Mapping[str, str] | None = None) -> Message:
        token = str(next(self._tokens))
        self._waiting[token] = waiting
        self._look_at(waiting.due)
        try:
            if self._no_inbox is not None:
                raise self._no_inbox
            await self._transport.publish(waiting.subject, data, self._prefix + token, headers)
            reply = await waiting.future
        finally:
            del self._waiting[token]
        if reply.status == "503" and not reply.data:
            raise NoResponders(f"nobody answers on {waiting.subject}")
        return reply

    def _look_at(self, due: float) -> None:
        """Look for late requests by then. One timer serves all: one for each would cost a twentieth of a step."""
        if self._timer is None or due < self._timer.when():
            if self._timer is not None:
                self._timer.cancel()
            # In an empty context: it outlives its caller, and is no timer of a run's code.
            self._timer = Context().run(asyncio.get_running_loop().call_at, due, self._fail_late)

    def _fail_late(self) -> None:
        self._timer, now = None, asyncio.get_running_loop().time()
        for waiting in self._waiting.values():
            if waiting.due <= now:
                waiting.late(now)
            if not waiting.future.done():
                self._look_at(waiting.due)

    def _dropped(self) -> None:
        for waiting in self._waiting.values():
            waiting.fail(Undecided("the connection dropped"))

    def refused(self, text: str) -> None:
        """Fail the request that the server has just denied, which its text names."""
        match = _DENIED.search(text)
        if match is None:
            return
        verb, subject = match[1].lower(), match[2].lower()
        if not subject.startswith("$srv."):  # A book works without being found.
            self._on_denied(f"{'publish' if verb == 'publish' else 'subscribe'} to {subject}")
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
            waiting.take(message)


class Api:
    """JetStream requests, each tried until it is decided or its deadline has passed."""

    def __init__(self, transport: Transport, requests: Requests, deadline: float, outages: Outages) -> None:
        self._transport = transport
        self.outages = outages
        self._requests = requests
        self._deadline = deadline

    async def once(self, operation: str, body: Json | None = None, timeout: float = 5.0) -> Json:
        """One request.

        Raises:
            ApiError: the server refused it.
            Undecided: no answer, or "not now".
        """
        data = b"" if body is None else json.dumps(body).encode()
        reply = await self._requests.call(f"$JS.API.{operation}", data, timeout)
        answer = json_object(reply.data)
        if "error" in answer:
            code, error, text = error_in(answer)
            # A server that has started without its store knows no stream. Only INFO asks whether there is one.
            away = error in OUT_OF_SERVICE or (error == STREAM_NOT_FOUND and ".INFO." not in operation)
            if (code == 503 and error not in NOT_ENABLED) or DISK_FAULT.search(text) or (away and is_patient()):
                raise Undecided(text, error)
            raise ApiError(text, error)
        return answer

    async def call(self, operation: str, body: Json | None = None, timeout: float = 5.0) -> Json:
        """The same request again, with back-off, until it is decided.

        Raises:
            ApiError: the server refused it.
            JournalUnavailable: it was not decided before the deadline.
        """
        return await self.decided(lambda left: self.once(operation, body, min(timeout, left)), operation)

    async def decided(self, ask: Callable[[float], Awaitable[T]], what: str) -> T:
        """The answer to something that may be asked again, with back-off, until it is decided.

        Args:
            ask: one try, given the seconds left.
            what: it is, for people.

        Raises:
            JournalUnavailable: it was not decided before the deadline.
        """
        async for left in (tries := self.tries(self._deadline)):
            try:
                return await ask(left)
            except Undecided as undecided:
                tries.error = undecided
        why = self.outages.explain(tries.error)
        raise JournalUnavailable(f"JetStream did not answer {what} in {self._deadline:g} s: {why}")

    async def publish(self, subject: str, data: bytes, headers: Mapping[str, str] | None, timeout: float) -> Ack:
        """One try to store a message. Raises as `Connection.publish` does."""
        reply = await self._requests.call(subject, data, timeout, headers)
        answer = json_object(reply.data)
        if "error" in answer:
            code, error, text = error_in(answer)
            raise refusal(code, error, text, len(data), self._transport.max_payload)
        return Ack(seq=cast("int", answer["seq"]), duplicate=bool(answer.get("duplicate")))

    def tries(self, deadline: float) -> Tries:
        """The seconds left before each try: at once, then with back-off.

        While there is no connection it waits for one, and tries again as soon as it is back.
        """
        return Tries(self, self._transport, deadline)


class Tries:
    """The tries of `Api.tries`. No generator: one that is left early costs a task and a wake-up of the loop.

    Attributes:
        error: why the last one failed; set by the caller.
    """

    def __init__(self, api: Api, transport: Transport, deadline: float) -> None:
        self.error: Exception | None = None
        self._api = api
        self._transport = transport
        self._deadline = deadline
        self._began = 0.0
        self._pause = 0.02

    def __aiter__(self) -> Tries:
        return self

    async def __anext__(self) -> float:
        if not self._began:
            self._began = time.monotonic()
            return self._deadline
        if (left := self._left()) > 0 and not self._transport.closed:
            if self._transport.up.is_set():
                await asyncio.sleep(min(self._pause * random.uniform(0.7, 1.3), left))  # noqa: S311 - jitter, not a secret
                self._pause = min(self._pause * 2, 1.0)
            else:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(min(left, _LOOK_AGAIN)):
                        await self._transport.up.wait()
            self._api.outages.failing(self._began, self.error)
            if (left := self._left()) > 0:
                return left
        raise StopAsyncIteration

    def _left(self) -> float:
        if is_patient():
            return math.inf
        now = time.monotonic()
        if now > self._began + self._deadline + _OVERSLEPT:
            self._began = now
        return self._began + self._deadline - now


def json_object(data: bytes) -> Json:
    value: object = from_json(data, cache_strings="keys")  # its values are instants, which never come again
    assert isinstance(value, dict)
    return cast("Json", value)
