"""The NATS API: commands from any language, as requests to ``api.inputs.*`` and ``api.runs.*``.

Requests and replies are JSON. A client that may publish to these subjects can resume runs, and write into the context
of running agents, whose tools run with the agents' permissions. Grant that right like the right to run them.

inputs.submit
    Request: ``run``, ``request_id``, ``mode`` (``steer`` or ``follow_up``), ``content`` (any JSON), ``step?``, ``by?``.
    Reply: the input, and ``created``. A repeated request id returns the original input; if the content differs,
    ``warning`` says that the new content was not sent.
inputs.get
    Request: ``run``, ``request_id``, ``step?``, ``wait?`` (seconds, or ``"30s"``; at most 60).
    Reply: the input, once it is settled or the wait is over.
inputs.withdraw
    Request: ``run``, ``request_id``, ``step?``.
    Reply: the withdrawn input.
runs.resume_all
    Request: ``status?``, ``reason?``, ``agent?`` and limits such as ``max_cost?``, as for `Book.resume_all`.
    Reply: ``resumed``, ``skipped`` and ``failed``, each a list of ``run``, ``action``, ``reason`` and ``detail``.

An input has ``run``, ``step``, ``request_id``, ``mode``, ``content``, ``by``, ``state``, ``iteration?``, ``position?``
and ``at``. Its ``by`` is ``nats``, or ``nats:NAME`` if the request names its sender. Content that JSON cannot express,
such as a date sent from Python, is returned serialized, as an object with ``$type``. If a reply would be too large
for the server, an input's content is replaced by its ``size`` in bytes, and each list of a report by its length.

An error is an empty reply with the headers ``Nats-Service-Error`` (the message) and ``Nats-Service-Error-Code``:
400 malformed request; 404 no such run, step or input; 409 the run has ended, or has already read the input (which is
then the reply); 413 too large; 422 invalid value; 429 too many queued inputs; 500 internal error; 503 unavailable.

Every engine answers ``$SRV.PING.agentbook`` with its version and namespace, which ``agentbook doctor`` checks.

    $ nats req api.inputs.submit '{"run": "order-42", "request_id": "m1", "mode": "steer", "content": "use staging"}'
"""

from __future__ import annotations

import asyncio
import json
import logging
import re
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from importlib.metadata import version
from typing import cast

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.concurrency import stop_tasks
from agentbook.base.errors import (
    AgentbookError,
    ConfigError,
    JournalError,
    OperationRejected,
    PayloadTooLarge,
    RunEnded,
    UsageError,
    ValueNotJournalable,
)
from agentbook.book.commands import operations
from agentbook.book.commands.options import MalformedOptions, Options, ResumeFilters
from agentbook.book.monitoring.diagnosis import PING
from agentbook.book.runtime.core import Core
from agentbook.durable.runs import inputs
from agentbook.durable.runs.consumer import SERVER_ERRORS
from agentbook.durable.runs.inputs import StoredInput
from agentbook.jetstream.client.messages import Message, header_text
from agentbook.jetstream.client.transport import Subscription

log = logging.getLogger(__name__)

QUEUE = "agentbook"
"""The queue group of all engines, so that each request is answered once."""

LONGEST_WAIT = 60.0

_HEADERS_ROOM = 1024
"""Bytes of a reply that its headers and subject may take."""

_CODES: tuple[tuple[type[AgentbookError], int], ...] = (
    (MalformedOptions, 400),
    (UsageError, 404),
    (RunEnded, 409),
    (PayloadTooLarge, 413),
    (OperationRejected, 429),
    (ConfigError, 422),
    (ValueNotJournalable, 422),
    (JournalError, 503),
)

Fields = dict[str, object]


class _InputId(Options, extra="ignore"):
    run: str
    request_id: str
    step: str | None = None


class _NewInput(_InputId):
    mode: str
    content: object
    by: str | None = None


class _AlreadyRead(Exception):
    """An input cannot be withdrawn. The reply to this error is that input."""

    def __init__(self, text: str, reply: Fields) -> None:
        super().__init__(text)
        self.reply = reply


class NatsApi:
    """Answers the requests of the NATS API. Runs on the service loop."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._connection = core.connection
        self._subscriptions: list[Subscription] = []
        self._answering: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        endpoints = {
            "inputs.submit": self._submit,
            "inputs.get": self._get,
            "inputs.withdraw": self._withdraw,
            "runs.resume_all": self._resume_all,
        }
        for name, serve in endpoints.items():
            subject = self._connection.names.subject("api", *name.split("."))
            subscription = await self._connection.subscribe(subject, self._concurrently(serve), QUEUE, wait=False)
            self._subscriptions.append(subscription)
        # The server handles subscriptions in order, so waiting for the last one covers them all.
        self._subscriptions.append(await self._connection.subscribe(PING, self._ping, wait=True))

    async def close(self) -> None:
        for subscription in self._subscriptions:
            await subscription.close()
        await stop_tasks(*self._answering)

    async def _ping(self, message: Message) -> None:
        answer = {"version": version("agentbook"), "metadata": {"namespace": self._connection.names.namespace or ""}}
        await self._connection.respond(message, json.dumps(answer).encode())

    def _concurrently(self, serve: Callable[[Fields], Awaitable[Fields]]) -> Callable[[Message], Awaitable[None]]:
        """Answer each request in a task of its own, so that one that waits does not hold up the others."""

        async def start(message: Message) -> None:
            task = asyncio.create_task(self._answer(message, serve))
            self._answering.add(task)
            task.add_done_callback(self._answering.discard)

        return start

    async def _answer(self, message: Message, serve: Callable[[Fields], Awaitable[Fields]]) -> None:
        data = b""
        headers: dict[str, str] = {}
        room = self._connection.max_payload - _HEADERS_ROOM
        try:
            data = _packed(await serve(_fields(message.data)), room)
        except _AlreadyRead as error:
            data = _packed(error.reply, room)
            headers = _error(409, str(error))
        except Exception as error:
            # The client must get a reply, whatever the error.
            if isinstance(error, AgentbookError):
                headers = _error(_code(error), str(error))
            else:
                headers = _error(_code(error), repr(error))
                log.warning("a request on %s failed", message.subject, exc_info=error)
        await self._connection.respond(message, data, headers or None)

    async def _submit(self, request: Fields) -> Fields:
        new = _NewInput.parse(request)
        by = f"nats:{new.by}" if new.by else "nats"
        sent = await operations.send(self._core, new.run, new.mode, new.content, new.request_id, by, new.step)
        warning = {"warning": sent.warning} if sent.warning else {}
        return {**await self._describe(sent.stored), "created": sent.created, **warning}

    async def _get(self, request: Fields) -> Fields:
        wanted = _InputId.parse(request)
        found = await inputs.find(self._connection, wanted.run, wanted.step, wanted.request_id)
        if found is None:
            raise UsageError(f"Run {wanted.run} has no input {wanted.request_id!r}.")
        return await self._describe(await inputs.outcome(self._connection, found, _seconds(request.get("wait", 0))))

    async def _withdraw(self, request: Fields) -> Fields:
        wanted = _InputId.parse(request)
        result = await operations.withdraw(self._core, wanted.run, wanted.request_id, wanted.step)
        if not result.ok:
            raise _AlreadyRead(result.text, await self._describe(result.value))
        return await self._describe(result.value)

    async def _resume_all(self, request: Fields) -> Fields:
        return asdict(await operations.resume_all(self._core, ResumeFilters.parse(request), remote=True))

    async def _describe(self, found: StoredInput) -> Fields:
        stored = await inputs.content_of(self._connection, found)
        fields = found.model_dump(exclude={"v", "seq", "first"}, exclude_none=True)
        return {**fields, "content": _plain(stored)}


def _fields(data: bytes) -> Fields:
    """Parse a request. Its endpoint's `Options` reject any JSON but an object."""
    try:
        return json.loads(data)
    except (ValueError, RecursionError) as error:
        raise MalformedOptions(f"The request is not JSON: {error}") from None


def _seconds(wait: object) -> float:
    found = re.fullmatch(r"(\d+(?:\.\d+)?)s?", str(wait))
    if found is None:
        raise MalformedOptions(f"Invalid wait {wait!r}: expected seconds, such as 30 or '30s'.")
    return min(float(found[1]), LONGEST_WAIT)


def _plain(stored: JsonValue) -> object:
    content = codec.shown(stored)
    try:
        json.dumps(content, allow_nan=False)
    except (TypeError, ValueError):
        return stored
    return content


def _packed(reply: Fields, room: int) -> bytes:
    data = json.dumps(reply).encode()
    if len(data) <= room:
        return data
    if "content" not in reply:
        return json.dumps({name: len(cast("list[object]", runs)) for name, runs in reply.items()}).encode()
    return json.dumps({"size": len(json.dumps(reply.pop("content"))), **reply}).encode()


def _code(error: Exception) -> int:
    for kind, code in _CODES:
        if isinstance(error, kind):
            return code
    return 503 if isinstance(error, SERVER_ERRORS) else 500


def _error(code: int, text: str) -> dict[str, str]:
    return {"Nats-Service-Error": header_text(text), "Nats-Service-Error-Code": str(code)}
