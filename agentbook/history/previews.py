"""Previews: what a model, a handler or a call streams, for display only. The journal is authoritative.

Previews are sent over core NATS, so a chunk can be lost, and a fenced holder's chunk can arrive late. Each chunk names
its holder and call, which a `Listener` uses to discard stale ones. The previews of a sub-agent use the subject of its
root. A call in flight repeats the end of all but its answer, for a viewer that has just arrived.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass, field

from pydantic import BaseModel, ConfigDict, ValidationError

from agentbook.base import codec
from agentbook.base.ids import call_position, is_own_reply
from agentbook.durable.calls.call_previews import PartialCalls, PreviewKind
from agentbook.durable.journal.records import (
    FENCING,
    Commit,
    FailedRequest,
    ModelResponse,
    Pause,
    Record,
    StepError,
    StepValue,
    Stopped,
    ToolResult,
)
from agentbook.durable.journal.redaction import Redactor
from agentbook.history import partial_calls
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.refusals import PublishError

log = logging.getLogger(__name__)

INTERVAL_SECONDS = 0.06
"""Minimum interval between the messages of one turn."""

MOMENT_SECONDS = 0.1
"""A call that ends sooner sends nothing but its answer."""

_REPEAT_SECONDS = 0.4, 3.0
"""The first and the longest pause between two repetitions."""

_REPEATED_CHARS = 2_000

_MAX_CHARS = 8_000
"""Maximum characters per message. If text arrives faster, only the most recent part is sent."""

_ANSWERED = 1 << 62
"""Greater than any stream sequence. Marks a model request as answered, so that all of its previews count as stale."""


class Preview(BaseModel):
    """A chunk of streamed text.

    Attributes:
        position: the position of the call that produces or follows the text.
        claim: the id of the holder's claim, or "" without a journal.
        holder: claim sequence, dispatch and delivery. A later holder compares greater.
        after: sequence of the failed request that this one retries, or of the claim for a first request.
        name: the named step that produces the text, if any.
        upto: for a named step or a print, the sequence of the newest record when the text started.
        since: when the text of this kind started.
        at: offset of the chunk, in characters.
    """

    model_config = ConfigDict(frozen=True, extra="ignore", defer_build=codec.DEFER_BUILD)

    run: str
    step: str
    iteration: int
    attempt: int
    position: int
    claim: str = ""
    holder: tuple[int, int, int]
    after: int = 0
    name: str = ""
    upto: int = 0
    kind: PreviewKind = "text"
    since: str = ""
    at: int
    text: str

    def encode(self) -> bytes:
        return self.model_dump_json().encode()

    @classmethod
    def decode(cls, data: bytes) -> Preview | None:
        """Decode a chunk, or return None if it is invalid or from an unknown version."""
        try:
            return cls.model_validate_json(data)
        except ValidationError:
            return None

    @property
    def request(self) -> tuple[int, int, int, int]:
        """A sort key for the model request that produced this chunk. A later request compares greater."""
        return self.iteration, self.attempt, self.position, self.after

    @property
    def call_position(self) -> str | None:
        """The `Call.position` of the request that streams the text; None if a step does."""
        if self.name:
            return None
        return call_position(self.iteration + 1, self.position, self.attempt)

    @property
    def source(self) -> str | int:
        """Tells the concurrent calls of a turn apart: a step's name, a tool's position, or "" for the model."""
        if self.kind == "printed" and not self.name:
            return self.position
        return self.name


@dataclass(slots=True)
class Listener:
    """Separates the current holder's chunks from stale ones. Does no I/O.

    The caller passes in every journal record and every chunk of the run, in arrival order.

    Attributes:
        past: the last recorded request.
        upto: sequence of the last record.
        ended: sequence of the latest outcome of each step and tool, by `Preview.source`.
    """

    fence: int = 0
    holder: tuple[int, int, int] = (0, 0, 0)
    past: tuple[int, int, int, int] = (-1, 0, 0, 0)
    upto: int = 0
    claim: str = ""
    ended: dict[str | int, int] = field(default_factory=dict[str | int, int])

    def recorded(self, record: Record) -> None:
        """Advance past a journal record, so that `accepts` rejects the streamed chunks that it supersedes."""
        # A resolution written by the holder itself does not fence.
        if record.kind in FENCING and (record.kind == "claim" or record.claim != self.claim):
            self.fence = max(self.fence, record.seq)
        self.upto = max(self.upto, record.seq)
        self.claim = record.claim
        if isinstance(record, StepValue | StepError):
            self.ended[record.name] = record.seq
        elif isinstance(record, ToolResult):
            self.ended[record.position] = record.seq
        elif isinstance(record, ModelResponse):
            self.past = max(self.past, (record.iteration, record.attempt, record.position, _ANSWERED))
        elif isinstance(record, FailedRequest):
            self.past = max(self.past, (record.iteration, record.attempt, record.position, record.seq - 1))
        elif isinstance(record, Commit | Pause | Stopped):
            # A paused turn resumes under a new claim, which has a higher fencing token.
            self.fence = max(self.fence, record.seq)

    def outruns(self, preview: Preview) -> bool:
        """Return whether a chunk overtook an earlier journal record. Chunks and records use different channels."""
        return preview.holder[0] > self.fence or preview.upto > self.upto

    def accepts(self, preview: Preview) -> bool:
        """Return whether a chunk comes from the newest holder and from a call that is not recorded yet."""
        if preview.claim and preview.holder[0] < self.fence:
            return False
        if preview.holder < self.holder or preview.request <= self.past:
            return False
        if self.ended.get(preview.source, 0) > preview.upto:
            return False
        self.holder = preview.holder
        return True


@dataclass(slots=True)
class UnrecordedReply:
    """The text that the run's own agent has streamed since the record with the sequence `upto`. A stop keeps it."""

    upto: int = 0
    chunks: list[str] = field(default_factory=list[str])

    def add(self, upto: int, step: str, text: str) -> None:
        if upto != self.upto:
            self.upto = upto
            self.chunks = []
        if is_own_reply(step):
            self.chunks.append(text)

    def since(self, upto: int) -> str:
        return "".join(self.chunks) if upto == self.upto else ""


@dataclass(slots=True)
class _PreviewText:
    """The text of one kind from one call.

    Attributes:
        at: the offset of `unsent`.
        sent: the end of the text before that offset.
        is_due: whether the next batch has to look at this stream.
        repeats: whether the next chunk starts with `sent`.
        calls: what a stream of the kind ``calls`` has in place of `unsent`. Its `at` is the offset of `sent`.
    """

    of: Preview
    redactor: Redactor
    unsent: str = ""
    at: int = 0
    sent: str = ""
    is_due: bool = False
    repeats: bool = False
    timer: asyncio.TimerHandle | None = None
    calls: PartialCalls = ()

    def add(self, content: str | PartialCalls) -> None:
        if not isinstance(content, str):
            self.calls = content
            return
        self.unsent += content
        if len(self.unsent) > 2 * _MAX_CHARS:
            self._truncate()

    def _truncate(self) -> None:
        # Redact first, because a partial secret would not be recognized.
        self.unsent = self.redactor.text(self.unsent)
        if len(self.unsent) > _MAX_CHARS:
            self.at += len(self.unsent) - _MAX_CHARS
            self.unsent = self.unsent[-_MAX_CHARS:]
            self.sent = ""

    def take(self) -> Preview | None:
        """Take the text that is ready to send, holding back a suffix that could be the start of a secret."""
        if self.calls:
            return self._take_calls()
        self._truncate()
        end = len(self.unsent) - self.redactor.partial_match_length(self.unsent)
        new = self.unsent[:end]
        again = self.sent if self.repeats else ""
        chunk = self.of.model_copy(update={"at": self.at - len(again), "text": again + new})
        self.unsent = self.unsent[end:]
        self.at += end
        self.sent = (self.sent + new)[-_REPEATED_CHARS:]
        self.is_due = self.repeats = False
        return chunk if chunk.text or chunk.kind in ("request", "printed") else None

    def _take_calls(self) -> Preview:
        text = partial_calls.encode(self.calls, self.redactor)
        if text != self.sent:
            self.at += len(self.sent)
            self.sent = text
        self.is_due = False
        return self.of.model_copy(update={"at": self.at, "text": text})


class PreviewSender:
    """Batches and sends the previews of one turn. Runs on the user loop, and repeats nothing unless `is_held`."""

    def __init__(self, connection: Connection, subject: str, is_held: Callable[[], bool]) -> None:
        self._loop = asyncio.get_running_loop()
        self._connection = connection
        self._subject = subject
        self._is_held = is_held
        self._streams: dict[tuple[str | int, PreviewKind], _PreviewText] = {}
        self._lock = threading.RLock()  # a finalizer or a log handler may print while it is held
        self._sending: asyncio.Task[None] | None = None

    def write(self, of: Preview, content: str | PartialCalls, redactor: Redactor) -> None:
        """Queue text for sending. Thread-safe, non-blocking, and never raises.

        Args:
            of: a preview without text that identifies the stream.
            redactor: that of the run or block which streams the text.
        """
        key = of.source, of.kind
        with self._lock:
            stream = self._streams.get(key)
            if stream is None or (stream.of is not of and stream.of.request != of.request):
                stream = self._streams[key] = _PreviewText(of, redactor)
            stream.add(content)
            if stream.is_due:
                return
            stream.is_due = True
        with suppress(RuntimeError):  # the loop is closed
            # Use a new context: the timers and the task are not part of the run's code.
            self._loop.call_soon_threadsafe(self._wake, stream, context=Context())

    def end(self, of: Preview) -> None:
        """Forget a stream of a call that has ended."""
        with self._lock:
            stream = self._streams.pop((of.source, of.kind), None)
        if stream is not None and stream.timer is not None:
            stream.timer.cancel()

    def _is_open(self, stream: _PreviewText) -> bool:
        return self._streams.get((stream.of.source, stream.of.kind)) is stream

    def _wake(self, stream: _PreviewText) -> None:
        if stream.of.kind == "text" or stream.timer is not None:
            self._start_sending()
        elif self._is_open(stream):
            delay = MOMENT_SECONDS if stream.of.kind in ("calls", "printed") else 0
            stream.timer = self._loop.call_later(delay, self._repeat, stream, _REPEAT_SECONDS[0])

    def _repeat(self, stream: _PreviewText, pause: float) -> None:
        if not (self._is_open(stream) and self._is_held()):
            return
        with self._lock:
            stream.is_due = stream.repeats = True
        self._start_sending()
        stream.timer = self._loop.call_later(pause, self._repeat, stream, min(2 * pause, _REPEAT_SECONDS[1]))

    def _start_sending(self) -> None:
        if self._sending is None or self._sending.done():
            self._sending = asyncio.create_task(self._send(), name=f"preview {self._subject}")

    async def _send(self) -> None:
        while chunks := self._take_all():
            for chunk in chunks:
                try:
                    await self._connection.send(self._subject, chunk.encode())
                except (PublishError, ValueError) as error:
                    # An unpaired surrogate cannot be encoded, and the server may have a low message size limit.
                    log.debug("Failed to send a preview chunk of run %s: %s", chunk.run, error)
            await asyncio.sleep(INTERVAL_SECONDS)

    def _take_all(self) -> list[Preview]:
        with self._lock:
            chunks = [stream.take() for stream in list(self._streams.values()) if stream.is_due]
        return [chunk for chunk in chunks if chunk is not None]
