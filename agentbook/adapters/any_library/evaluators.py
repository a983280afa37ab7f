"""The model requests of an evaluator under `agentbook.record` (internals/adapters.md, Recordings).

A judgement is one step, so its requests have no steps of their own, and its tools need no wrappers.
"""

# pyright: basic, reportPrivateUsage=true

from __future__ import annotations

import asyncio
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

from agentbook import ConfigError
from agentbook.adapters.any_library.context import BlockStopped, current_evaluator
from agentbook.adapters.any_library.exchange import HttpCall, ResponseReader, outside_of_block
from agentbook.adapters.any_library.hooks import hooks
from agentbook.adapters.any_library.matching import Outgoing, RequestFailed
from agentbook.adapters.any_library.recorded_requests import (
    described,
    loaded,
    model_description,
    stored_failure,
    stored_reply,
)
from agentbook.adapters.any_library.routes import HttpRequest, read_request
from agentbook.adapters.api import AdapterReply, CallRecording, LocalRedactor, NotRecorded, RecordedCall, is_replaying


@contextmanager
def recorded_requests(name: str, redactor: LocalRedactor) -> Generator[list[Any]]:
    """Pass the block's model requests through the recording, under `name`. Yield the list of their lines.

    Raises:
        NotRecorded, ConfigError: no recording has a request, whatever the block's code has made of that.
    """
    requests = EvaluatorRequests(CallRecording(lambda: name, redactor))
    token = current_evaluator.set(requests)
    try:
        with hooks(None):
            yield requests.lines
    except (KeyboardInterrupt, asyncio.CancelledError, GeneratorExit):
        raise
    except BaseException:
        if requests.refusal is None:
            raise
    finally:
        requests.is_closed = True
        current_evaluator.reset(token)
    if requests.refusal is not None:
        raise requests.refusal


class EvaluatorRequests:
    """Sends an evaluator's requests, or answers them from the recording.

    Attributes:
        lines: the request, the number and the outcome of each, as a recording stores them.
        refusal: why the first request that only a recording may answer has no answer.
    """

    def __init__(self, recording: CallRecording) -> None:
        self._recording = recording
        self.lines: list[Any] = []
        self.refusal: Exception | None = None
        self.is_closed = False

    def send(self, http: HttpRequest, call: HttpCall) -> Any:
        reader = self._reader_for(http, call)
        if reader is None:
            return call.send()
        with self._recording.call(described(reader.outgoing)) as recorded:
            outcome = self._recorded_outcome(recorded, reader)
            if outcome is not None:
                return reader.replayed(outcome)
            with self._noting_errors(recorded), outside_of_block():
                live = call.send()
                content = call.read(live)
            self._add(recorded, reader.read(live, content))
            return live

    async def async_send(self, http: HttpRequest, call: HttpCall) -> Any:
        reader = self._reader_for(http, call)
        if reader is None:
            return await call.send()
        with self._recording.call(described(reader.outgoing)) as recorded:
            outcome = self._recorded_outcome(recorded, reader)
            if outcome is not None:
                return reader.replayed(outcome)
            with self._noting_errors(recorded), outside_of_block():
                live = await call.send()
                content = await call.read(live)
            self._add(recorded, reader.read(live, content))
            return live

    def _reader_for(self, http: HttpRequest, call: HttpCall) -> ResponseReader | None:
        """Return None for a request that is not for a model, and may be sent."""
        self._recording.redactor.learn(http.secrets)
        found = read_request(http)
        outgoing = model_description(http) if found is None else Outgoing(*found)
        if outgoing is not None:
            return ResponseReader(self._recording.redactor, http, outgoing, call)
        if is_replaying() and http.is_from_provider_client:
            request = f"The {http.method} request to {http.host}{http.path}"
            raise self._stopped_by(NotRecorded(f"{request} was not sent, and no recording can hold that route."))
        return None

    def _recorded_outcome(self, recorded: RecordedCall, reader: ResponseReader) -> AdapterReply | RequestFailed | None:
        try:
            stored = recorded.recorded_outcome()
            if stored is None:
                return None
            outcome = loaded(stored, reader.outgoing.request.model)
        except RequestFailed as failure:
            outcome = failure
        except (NotRecorded, ConfigError) as refusal:
            raise self._stopped_by(refusal) from None
        self._add(recorded, outcome)
        return outcome

    @contextmanager
    def _noting_errors(self, recorded: RecordedCall) -> Generator[None]:
        try:
            yield
        except Exception as error:  # the evaluator may take a fallback, which CI must take too
            self._add(recorded, RequestFailed(f"{type(error).__name__}: {error}"))
            raise

    def _add(self, recorded: RecordedCall, outcome: AdapterReply | RequestFailed) -> None:
        kind = "failure" if isinstance(outcome, RequestFailed) else "reply"
        stored = stored_failure(outcome) if isinstance(outcome, RequestFailed) else stored_reply(outcome)
        recorded.add(kind, stored)
        identity = recorded.identity
        self.lines.append([identity.request, identity.number, {kind: self._recording.serialized(stored)}])

    def _stopped_by(self, refusal: Exception) -> BlockStopped:
        self.refusal = self.refusal or refusal
        return BlockStopped(refusal)
