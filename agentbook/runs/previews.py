"""Previews: text of a model or a handler while it comes, for people who watch. Never the truth.

They are sent on core NATS. A piece may be lost, and one of a holder that was taken over may come late. So each says
from which holder and call it comes, and a `Listener` decides by that which pieces to show.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass, field

from pydantic import BaseModel, ConfigDict, ValidationError

from agentbook.jetstream.connection import Connection
from agentbook.jetstream.refusals import PublishError
from agentbook.journal.records import (
    FENCING,
    Commit,
    FailedRequest,
    ModelResponse,
    Pause,
    Record,
)
from agentbook.journal.redaction import Redactor

log = logging.getLogger(__name__)

INTERVAL_SECONDS = 0.06
"""Between two messages of one turn."""

_LARGEST = 8_000
"""Characters of one message. What comes faster than that is left out, but for its end."""

_ANSWERED = 1 << 62
"""Greater than every sequence."""


class Preview(BaseModel):
    """A piece of text that is on its way.

    Attributes:
        run: the run's id.
        step: the step's name.
        iteration: the turn.
        attempt: the attempt of that turn.
        position: the call that the text comes from, or that comes after it.
        claim: the id of its holder's claim; empty without a journal.
        holder: orders the holders of a step: the sequence of the claim, then dispatch and delivery. A later holder
            has a greater one.
        after: the record of the failed request that this one repeats; for the first, that of its holder's claim.
        name: the named step that the text comes from, if it does from one.
        at: how many characters of it came before.
        text: the text.
    """

    model_config = ConfigDict(frozen=True, extra="ignore", defer_build=True)

    run: str
    step: str
    iteration: int
    attempt: int
    position: int
    claim: str = ""
    holder: tuple[int, int, int]
    after: int = 0
    name: str = ""
    at: int
    text: str

    def encode(self) -> bytes:
        return self.model_dump_json().encode()

    @classmethod
    def decode(cls, data: bytes) -> Preview | None:
        """Read a piece; None if it is none, or of a version that this one does not know."""
        try:
            return cls.model_validate_json(data)
        except ValidationError:
            return None

    @property
    def request(self) -> tuple[int, int, int, int]:
        """Turn, attempt, position and request: later ones of a step are greater."""
        return self.iteration, self.attempt, self.position, self.after


@dataclass(slots=True)
class _Progress:
    """How far one step has got: its newest fence and holder, and the last request that is recorded."""

    fence: int = 0
    holder: tuple[int, int, int] = (0, 0, 0)
    past: tuple[int, int, int, int] = (-1, 0, 0, 0)


@dataclass(slots=True)
class Listener:
    """Tells pieces of the holder that works now from late ones of earlier holders. Pure.

    Its caller passes it every record of the run's journal and every piece, in the order in which they come.
    """

    _steps: dict[str, _Progress] = field(default_factory=dict[str, _Progress])

    def recorded(self, record: Record) -> None:
        """Note a record of the journal: what came before it needs no preview any more."""
        progress = self._steps.setdefault(record.step, _Progress())
        if record.kind in FENCING:
            progress.fence = max(progress.fence, record.seq)
        if isinstance(record, ModelResponse):
            progress.past = max(progress.past, (record.iteration, record.attempt, record.position, _ANSWERED))
        elif isinstance(record, FailedRequest):
            progress.past = max(progress.past, (record.iteration, record.attempt, record.position, record.seq - 1))
        elif isinstance(record, Commit | Pause):
            # A turn that pauses goes on under a claim of its own, which its fence tells apart.
            progress.fence = max(progress.fence, record.seq)

    def outruns(self, preview: Preview) -> bool:
        """True if a piece came before the record of its claim: the two are sent on different ways."""
        return preview.holder[0] > self._steps.setdefault(preview.step, _Progress()).fence

    def accepts(self, preview: Preview) -> bool:
        """True if a piece is of the newest holder, and of a call that is not recorded yet."""
        progress = self._steps.setdefault(preview.step, _Progress())
        if preview.claim and preview.holder[0] < progress.fence:
            return False
        if preview.holder < progress.holder or preview.request <= progress.past:
            return False
        progress.holder = preview.holder
        return True


class PreviewSender:
    """Sends the text of one turn, in few messages. Lives on the user loop.

    Args:
        subject: where it is sent.
        redactor: knows what must not be sent.
    """

    def __init__(self, connection: Connection, subject: str, redactor: Redactor) -> None:
        self._loop = asyncio.get_running_loop()
        self._connection = connection
        self._subject = subject
        self._redactor = redactor
        self._of: Preview | None = None
        self._text = ""
        self._at = 0
        self._sending: asyncio.Task[None] | None = None

    def write(self, of: Preview, text: str) -> None:
        """Send a text soon, from any thread. Costs nothing but a copy, and never fails.

        Args:
            of: where the text belongs: a preview without text.
        """
        self._loop.call_soon_threadsafe(self._add, of, text)

    def _add(self, of: Preview, text: str) -> None:
        if self._of is None or self._of.request != of.request:
            self._of, self._text, self._at = of, "", 0
        # Before anything is cut off: half of a secret would not be known for one.
        self._text = self._redactor.text(self._text + text)
        if len(self._text) > 2 * _LARGEST:
            left_out = len(self._text) - _LARGEST
            self._at, self._text = self._at + left_out, self._text[left_out:]
        if self._sending is None or self._sending.done():
            self._sending = asyncio.create_task(self._send(), name=f"preview {of.run}")

    async def _send(self) -> None:
        while (of := self._of) is not None and (text := self._take()):
            piece = of.model_copy(update={"at": self._at, "text": text})
            self._at += len(text)
            try:
                await self._connection.send(self._subject, piece.encode())
            except (PublishError, ValueError) as error:
                # Half of a surrogate pair has no UTF-8; a small server may take no message of this size.
                log.debug("run %s: a piece of a preview was not sent: %s", of.run, error)
            await asyncio.sleep(INTERVAL_SECONDS)

    def _take(self) -> str:
        """Take what may be sent now: all but an end that may be the beginning of a secret."""
        kept = self._redactor.begun(self._text)
        end = len(self._text) - kept
        taken, self._text = self._text[:end][:_LARGEST], self._text[:end][_LARGEST:] + self._text[end:]
        return taken
