"""Previews: streamed text from a model or handler, for display only. The journal is authoritative.

Previews are sent over core NATS, so a chunk can be lost, and a fenced holder's chunk can arrive late. Each chunk names
its holder and call, which a `Listener` uses to discard stale ones.
"""

from __future__ import annotations

import asyncio
import logging
from contextvars import Context
from dataclasses import dataclass, field

from pydantic import BaseModel, ConfigDict, ValidationError

from agentbook.base import codec
from agentbook.base.ids import call_position, is_own_reply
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
)
from agentbook.durable.journal.redaction import Redactor
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.refusals import PublishError

log = logging.getLogger(__name__)

INTERVAL_SECONDS = 0.06
"""Minimum interval between the messages of one turn."""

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
        upto: for a named step, the sequence of the newest record when the text started.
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


@dataclass(slots=True)
class Listener:
    """Separates the current holder's chunks from stale ones. Does no I/O.

    The caller passes in every journal record and every chunk of the run, in arrival order.

    Attributes:
        past: the last recorded request.
        upto: sequence of the last record.
        ended: sequence of the latest outcome of each named step.
    """

    fence: int = 0
    holder: tuple[int, int, int] = (0, 0, 0)
    past: tuple[int, int, int, int] = (-1, 0, 0, 0)
    upto: int = 0
    claim: str = ""
    ended: dict[str, int] = field(default_factory=dict[str, int])

    def recorded(self, record: Record) -> None:
        """Advance past a journal record, so that `accepts` rejects the streamed chunks that it supersedes."""
        # A resolution written by the holder itself does not fence.
        if record.kind in FENCING and (record.kind == "claim" or record.claim != self.claim):
            self.fence = max(self.fence, record.seq)
        self.upto = max(self.upto, record.seq)
        self.claim = record.claim
        if isinstance(record, StepValue | StepError):
            self.ended[record.name] = record.seq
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
        if preview.name and self.ended.get(preview.name, 0) > preview.upto:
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
class _Unsent:
    of: Preview
    redactor: Redactor
    text: str = ""
    at: int = 0

    def advance(self, characters: int) -> None:
        self.at += characters
        self.text = self.text[characters:]


class PreviewSender:
    """Batches and sends the streamed text of one turn. Runs on the user loop."""

    def __init__(self, connection: Connection, subject: str) -> None:
        self._loop = asyncio.get_running_loop()
        self._connection = connection
        self._subject = subject
        self._unsent: dict[str, _Unsent] = {}  # by step name: several steps can stream concurrently
        self._sending: asyncio.Task[None] | None = None

    def write(self, of: Preview, text: str, redactor: Redactor) -> None:
        """Queue text for sending. Thread-safe, non-blocking, and never raises.

        Args:
            of: a preview without text that identifies the stream.
            redactor: that of the run or block which streams the text.
        """
        self._loop.call_soon_threadsafe(self._add, of, text, redactor)

    def _add(self, of: Preview, text: str, redactor: Redactor) -> None:
        unsent = self._unsent.get(of.name)
        if unsent is None or unsent.of.request != of.request:
            unsent = self._unsent[of.name] = _Unsent(of, redactor)
        # Redact before truncating, because a partial secret would not be recognized.
        unsent.text = redactor.text(unsent.text + text)
        if len(unsent.text) > 2 * _MAX_CHARS:
            unsent.advance(len(unsent.text) - _MAX_CHARS)
        if self._sending is None or self._sending.done():
            # Use a new context: this task and its timer are not part of the run's code.
            self._sending = asyncio.create_task(self._send(), name=f"preview {of.run}", context=Context())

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
        chunks = [self._take(unsent) for unsent in self._unsent.values() if unsent.text]
        return [chunk for chunk in chunks if chunk.text]

    def _take(self, unsent: _Unsent) -> Preview:
        """Take the text that is ready to send, holding back a suffix that could be the start of a secret."""
        end = min(len(unsent.text) - unsent.redactor.partial_match_length(unsent.text), _MAX_CHARS)
        chunk = unsent.of.model_copy(update={"at": unsent.at, "text": unsent.text[:end]})
        unsent.advance(end)
        return chunk
