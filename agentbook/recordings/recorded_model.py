"""`RecordedModel`: replays recorded replies without an API key or network."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from os import PathLike
from pathlib import Path

from agentbook.base.errors import ConfigError
from agentbook.book import LoadedRun, Run
from agentbook.book.reading.export import load
from agentbook.models import ModelReply, ModelRequest
from agentbook.models.model import RECORDED, requesting_run
from agentbook.models.scripted import words
from agentbook.recordings.exchanges import RECORDING, Exchange, read, recorded_in
from agentbook.recordings.matcher import Matcher

_HOW_TO_RECORD = "To record again, run it once with the live model and export that run with `run.export(path)`."


class RecordedModel:
    """A model that replays the recorded replies of a run and its sub-agents.

    The reply depends only on the request, so the same conversation gets the same reply in every process. A request that
    was not recorded raises `NotRecorded`, which shows what changed.

    Args:
        source: A run, or a file written by `Run.export` or `agentbook.record`.
        strict: If False, return the next reply even if the request differs. Use this for non-deterministic tools.
        stream: Seconds between streamed words. None returns the whole text at once.
        name: The name in records and views. Defaults to the recorded model's name plus ``(recorded)``.

    Raises:
        ConfigError: The source contains no model reply of an agent.
        JournalError: The file is neither a recording nor an exported run.

    Example:
        >>> from agentbook import Agent, RecordedModel
        >>> agent = Agent("billing", model=RecordedModel("order-42.jsonl"))
    """

    def __init__(
        self,
        source: str | PathLike[str] | Run | LoadedRun,
        *,
        strict: bool = True,
        stream: float | None = None,
        name: str | None = None,
    ) -> None:
        if isinstance(source, Run | LoadedRun):
            self.source = f"run {source.id}"
            exchanges = recorded_in(source)
        else:
            file = Path(source)
            self.source = str(source)
            found = read(file) if RECORDING.matches(file) else recorded_in(load(file))
            exchanges = [exchange for exchange in found if isinstance(exchange, Exchange)]
        if not exchanges:
            raise ConfigError(f"Nothing to replay: {self.source} contains no model reply of an agent.")
        self.name = name or f"{exchanges[0].model.removesuffix(RECORDED)}{RECORDED}"
        self._matcher = Matcher(exchanges, self.source, _HOW_TO_RECORD, strict=strict)
        self._pace = stream

    async def respond(self, request: ModelRequest) -> ModelReply:
        """Return the recorded reply. Raises `NotRecorded`, with the changed field, if the request was not recorded."""
        return self._matcher.reply_to(request, requesting_run())

    async def stream(self, request: ModelRequest) -> AsyncGenerator[str | ModelReply]:
        """Yield the recorded reply's text and then the reply. Raises the same errors as `respond`."""
        reply = self._matcher.reply_to(request, requesting_run())
        if self._pace is not None and reply.text:
            for word in words(reply.text)[:-1]:
                yield word
                await asyncio.sleep(self._pace)
        yield reply

    def __repr__(self) -> str:
        return f"RecordedModel({self.source!r}, {len(self._matcher.stored)} replies)"
