"""Connect a session's requests and tool calls with `agentbook.record` (internals/adapters.md, Recordings)."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Awaitable, Callable, Generator, Mapping
from contextlib import contextmanager
from typing import Any, Literal, cast

from pydantic import JsonValue

from agentbook.adapters.calls import AdapterCall, AdapterResult
from agentbook.adapters.session.steps import SessionSteps
from agentbook.base import codec
from agentbook.base.errors import NotStarted
from agentbook.durable.journal.redaction import LocalRedactor
from agentbook.models import Model, ModelReply, ModelRequest
from agentbook.models.model import (
    BlockCall,
    ToolOrigin,
    answering,
    ask,
    current_answering,
    is_recording,
    is_replaying,
    report_reply,
    requesting_for,
)
from agentbook.models.plain_values import as_json
from agentbook.reuse.copying import is_pretended

Json = dict[str, JsonValue]
Work = Callable[[object], Awaitable[AdapterResult]]

OutcomeKind = Literal["reply", "result", "raised", "pending", "failure"]


class CallRecording:
    """Identifies the HTTP requests and the tool calls of one execution in the recording.

    Args:
        name: returns the execution's name there.
    """

    def __init__(self, name: Callable[[], str], redactor: LocalRedactor) -> None:
        self._name = name
        self.redactor = redactor
        self._numbers: defaultdict[str, set[int]] = defaultdict(set)

    @property
    def run(self) -> str:
        return self._name()

    @contextmanager
    def call(self, fields: Mapping[str, object]) -> Generator[RecordedCall]:
        """Number a call among those of this execution with equal `fields`. Only a final outcome uses up a number."""
        taken = self._numbers[codec.digest(self.serialized(fields))]
        number = next(number for number in itertools.count() if number not in taken)
        taken.add(number)
        call = RecordedCall(self, fields, number)
        try:
            yield call
        finally:
            if not call.is_final:
                taken.discard(number)

    def serialized(self, fields: object) -> Json:
        return cast("Json", self.redactor.value(codec.encode(fields)))


class SessionRecording(CallRecording):
    """The recording of a loop whose requests are `ModelRequest` objects. These also hold the results of its reads."""

    def __init__(self, steps: SessionSteps) -> None:
        # The scope is final only once the invocation has begun.
        super().__init__(lambda: f"{steps.run.id}~{steps.names.scope}".rstrip("~/"), steps.redactor)
        self._steps = steps
        self._latest_request: Callable[[], ModelRequest | None] = lambda: None
        self._replies = -1

    def replacement_for(
        self, model: Model, stream: Callable[[str], None]
    ) -> Callable[[ModelRequest], Awaitable[ModelReply]] | None:
        """Return the function that answers in place of `model`, or None if no recording does."""
        recording = answering(model)
        if recording is model:
            return None

        async def reply(request: ModelRequest) -> ModelReply:
            with requesting_for(self.run, self._steps.redactor):
                recorded = await ask(recording, request, lambda _: None)
            stream(recorded.text or "")
            return recorded

        return reply

    def add(
        self, model: Callable[[], Model], request: Callable[[], ModelRequest], reply: Callable[[], ModelReply]
    ) -> None:
        """Add a model request and its reply. The callbacks run only during a recording."""
        self._latest_request = request
        if not is_recording():
            return
        sent = request()
        # A history that a hook has trimmed must not take the place of an earlier request with as many replies.
        self._replies = max(sent.replies, self._replies + 1)
        sent = sent.model_copy(update={"removed_replies": self._replies - sent.replies})
        report_reply(self.run, self._steps.redactor, model(), sent, reply())

    @property
    def is_active(self) -> bool:
        return is_recording() or is_replaying()

    async def tool(self, name: str, call: AdapterCall, work: Work) -> AdapterResult:
        """Make the call of step `name`. `work` takes what the recording's interceptor needs to find that call."""
        if call.starts_from is not None:  # it changes its library's state, such as a plan, which no request shows
            return await self._tool_with_line(name, call, work)
        origin = ToolOrigin(self.run, self._steps.redactor, self._latest_request, call.id)
        if call.policy.read_only or call.policy.state:
            return await work(origin)
        return await self._tool_with_line(name, call, work, origin)

    def _is_kept(self, call: AdapterCall) -> bool:
        """Return True if a call's outcome is written to the recording."""
        if is_pretended(self._steps.run.journal, call.name):
            return False  # it must not answer the call of a real run
        mode = current_answering()
        if not isinstance(call.position, str) or call.name in mode.tools:
            return True
        # No model reads what the loop's own code calls, such as a login, so only its effects are committed.
        return not (call.policy.read_only or call.policy.state or call.name in mode.live)

    async def _tool_with_line(
        self, name: str, call: AdapterCall, work: Work, origin: ToolOrigin | None = None
    ) -> AdapterResult:
        """Make a call that has a line of its own. With an `origin`, a later request may have its result too."""
        if not self.is_active:
            return await work(origin)
        is_kept = self._is_kept(call)
        described: dict[str, object] = {"tool": call.name, "input": as_json(call.input)}
        if origin is None:
            described["id"] = call.id
        elif isinstance(call.position, int):  # a scripted model invents other ids each time
            described["position"] = call.position
        if call.starts_from is not None and not call.policy.state:
            described["starts_from"] = call.starts_from
        with self.call(described) as recorded:
            line = recorded.identity
            try:
                result = await work(line if origin is None else origin._replace(line=lambda: line))
            except NotStarted:
                raise
            except Exception:
                step = self._steps.run.facts.steps.get(name)
                if is_kept and step and step.error and step.error.raised:
                    recorded.add("raised", codec.Encoded(step.error.raised))
                raise
            if is_kept:
                recorded.add("result", _without_note(result))
            return result


class BlockRecording(SessionRecording):
    """The recording of a loop of which only the HTTP requests and the tool calls are visible."""

    async def tool(self, name: str, call: AdapterCall, work: Work) -> AdapterResult:
        """Give each result a line of its own, because a request shows it only as the loop has formatted it."""
        return await self._tool_with_line(name, call, work)


class RecordedCall:
    """One request or tool call of a block.

    Attributes:
        is_final: True once it has an outcome that a retry or another poll will not replace.
    """

    def __init__(self, recording: CallRecording, fields: Mapping[str, object], number: int) -> None:
        self.is_final = False
        self._recording = recording
        self._fields = fields
        self._number = number

    @property
    def identity(self) -> BlockCall:
        return BlockCall(self._recording.run, self._recording.serialized(self._fields), self._number)

    def recorded_outcome(self) -> dict[str, Any] | None:
        """Return what `add` has written, by its kind, or None if the provider may answer.

        Raises:
            NotRecorded: the recording lacks this call.
            ConfigError: only a recording may answer, but none is selected.
        """
        outcome = current_answering().outcome_of(self.identity)
        with codec.untrusted():
            return cast("dict[str, Any] | None", codec.decode(outcome))

    def add(self, kind: OutcomeKind, value: object) -> None:
        """Note the call's outcome, and write it to the recording if one is being made."""
        self.is_final = kind not in ("pending", "failure")
        on_outcome = current_answering().on_outcome
        if on_outcome is not None:
            on_outcome(self.identity, {kind: self._recording.serialized(value)})


def _without_note(result: AdapterResult) -> dict[str, object]:
    """Return a result without the note of its reviewer, who will be asked again."""
    if result.error is None:
        return {"output": result.output, **(result.payload or {})}  # with what it changed in its context
    message = result.error.message.removeprefix(f"{result.note}\n")
    return {"error": {"type": result.error.type, "message": message}, **(result.payload or {})}
