"""User input to a run: a typed value, and the `Input` handle."""

from __future__ import annotations

import asyncio
import getpass
import os
from dataclasses import dataclass

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.codec import schemas
from agentbook.base.notices import one_message
from agentbook.base.typed_values import MistypedValue, read_value
from agentbook.book.runtime.core import Core
from agentbook.durable.runs import inputs
from agentbook.durable.runs.inputs import StoredInput
from agentbook.views.words import input_status

NOT_GIVEN: object = object()
"""The default of an argument for which None is a valid value."""


@dataclass(frozen=True, slots=True)
class TypedText:
    """An answer or a result as the user typed it. The command reads it once it knows the expected type.

    Attributes:
        keeps_quotes: as for `read_value`.
    """

    text: str
    keeps_quotes: bool = False

    def as_answer(self, schema: JsonValue) -> JsonValue:
        return read_value(self.text, schema, name="answer", keeps_quotes=self.keeps_quotes, in_words=True)

    def as_result(self, schema: JsonValue) -> JsonValue:
        return read_value(self.text, schema, name="result")

    def as_arguments(self, parameters: JsonValue) -> JsonValue:
        """Read the arguments that an approval changes, which may be only some of the `parameters`."""
        schema = parameters if isinstance(parameters, dict) else {}
        return read_value(self.text, {**schema, "type": "object", "required": []}, name="arguments")

    @property
    def call(self) -> int | str:
        """The text as a reference to a call: a negative index, or its position, key or name."""
        is_index = self.text.startswith("-") and self.text[1:].isdecimal() and len(self.text) < 10
        return int(self.text) if is_index else self.text


@dataclass(frozen=True, slots=True)
class _NoResult(TypedText):
    def as_result(self, schema: JsonValue) -> JsonValue:
        if schemas.answer_error(None, schema or {}):
            raise MistypedValue(f"The step's result is missing. Type {schemas.described(schema)}.")
        return None


NO_RESULT = _NoResult("")
"""The result of a call whose box is left empty: None, if the step may return that."""


def current_user() -> str:
    try:
        return getpass.getuser()
    except (OSError, KeyError, ImportError):
        return f"process {os.getpid()}"


class Input:
    """A message to a run, in the state in which it was last read.

    Attributes:
        run: the run's id.
        step: the ``{step}`` of the run's subjects and URLs.
        request_id: the idempotency key. Sending the same id again returns the original input.
        mode: ``steer``, ``follow_up``, ``answer``, or ``early`` for an answer that is kept for its question.
        content: the message.
        by: the sender; None for the run's owner.
        state: ``queued``, ``reserved``, ``placed``, ``done``, ``withdrawn``, ``unanswered`` (the run ended before or
            during the turn that read it), ``closed`` (its question timed out) or ``refused`` (an invalid answer).
        iteration: the turn that read it, or None.
        position: the position in that turn of the call that read it, or None.
    """

    def __init__(self, core: Core, stored: StoredInput, content: object) -> None:
        self._core = core
        self._stored = stored
        self.run = stored.run
        self.step = stored.step
        self.request_id = stored.request_id
        self.mode = stored.mode
        self.by = stored.by
        self.state = stored.state
        self.iteration = stored.iteration
        self.position = stored.position
        self.content = content

    def __repr__(self) -> str:
        content = "" if self.state == "closed" else f"{self.mode} {str(self.content)!r:.60}, "
        return one_message(f"<Input {self.request_id}: {content}{self.status_text}>")

    @property
    def status_text(self) -> str:
        """A sentence that describes the input's state to the user."""
        return input_status(self._stored)

    async def outcome(self, timeout: float | None = None) -> Input:
        """Wait up to `timeout` seconds until the input is done, withdrawn or unanswered, and return its state."""
        return await asyncio.wrap_future(self._core.service.submit(self._settled(timeout)))

    def wait(self, timeout: float | None = None) -> Input:
        """Wait like `outcome`, in synchronous code."""
        return self._core.service.call(self._settled, timeout)

    async def _settled(self, timeout: float | None) -> Input:
        return await read(self._core, await inputs.outcome(self._core.connection, self._stored, timeout))


async def read(core: Core, stored: StoredInput) -> Input:
    return Input(core, stored, codec.shown(await inputs.content_of(core.connection, stored)))
