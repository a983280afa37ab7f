"""A turn whose code runs in a remote worker, which asks before each call (reference/gateway.md, The bridge).

The replay rules are those of any handler, with two differences. The worker numbers its calls, so every request can be
resent. A call's start and result may reach different gateways, so all state between them is in the journal.

Remote values are plain JSON. They pass through the codec, so none can be mistaken for a tagged serialized value.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Sequence
from typing import Annotated, Literal, Self, cast

from pydantic import AwareDatetime, BaseModel, Field, JsonValue, ValidationError, model_validator

from agentbook.agents.worker.turn import Turn
from agentbook.base import codec
from agentbook.base.errors import (
    ConfigError,
    HaltSignal,
    InputsQueued,
    OperationRejected,
    Paused,
    ToolError,
    UsageError,
)
from agentbook.base.failpoints import failpoint
from agentbook.durable.calls.call_path import ms_since
from agentbook.durable.calls.call_policy import HANDLER, OPTIONS, CallPolicy
from agentbook.durable.calls.gate import NewCall
from agentbook.durable.calls.holds import Hold
from agentbook.durable.calls.positional.approvals import Admitted, Settled
from agentbook.durable.calls.positional.turn_journal import TurnJournal
from agentbook.durable.calls.tool_call_types import PreparedCall, ToolCall, prepare_by_input
from agentbook.durable.journal import approval_requests, replay_by_position
from agentbook.durable.journal.call_sources import read_source
from agentbook.durable.journal.error_outcomes import doubt_about_report, names_interruption
from agentbook.durable.journal.fold import PastCall
from agentbook.durable.journal.idempotency_keys import sent_key
from agentbook.durable.journal.model_requests import RequestPart, digest_of, parts_of
from agentbook.durable.journal.payloads import filled
from agentbook.durable.journal.reader import read_journal
from agentbook.durable.journal.records import (
    Claim,
    ErrorInfo,
    FailedRequest,
    InputPlaced,
    Interruption,
    ModelResponse,
    OnUnknown,
    Record,
    Replay,
    ToolPartial,
    ToolResult,
)
from agentbook.durable.journal.replay_by_position import Interrupted, RunAgain, ToolDecision, Unresolved
from agentbook.durable.journal.tool_results import append_result, error_info
from agentbook.durable.journal.wrapped_errors import error_text
from agentbook.durable.runs.inputs import Placement
from agentbook.durable.runs.limits import LONGEST_SECONDS
from agentbook.models.messages import ModelReply, TruncatedReply, reject_truncated

Name = Annotated[str, Field(min_length=1, max_length=200)]
Position = Annotated[int, Field(ge=0)]
Seconds = Annotated[float, Field(ge=0, le=LONGEST_SECONDS)]
Mode = Literal["steer", "follow_up"]

_VALUE_FIELDS = {"content", "output", "interrupted"}
"""The fields of a checkpoint's message that hold a value."""


class OutOfOrder(UsageError):
    """A remote worker's request does not match the calls that its task has made so far."""


class RemoteBody(BaseModel, extra="forbid"):
    """The base class of the request bodies that a remote worker sends."""


class RemoteError(RemoteBody):
    """An exception raised in a remote worker."""

    type: Name = "Error"
    message: str
    failed: bool = Field(
        False,
        description="True if an unsafe tool certainly had no effect. Otherwise a call that may repeat it needs an "
        "approval, unless `type` is `ToolError` or `NotStarted`.",
    )

    @property
    def raised(self) -> ToolError:
        return ToolError(self.type, self.message)


class _Call(RemoteBody):
    name: Name
    input: JsonValue = {}
    replay: Replay = Field("unsafe", description="`safe` if running it twice is harmless.")
    id: str | None = Field(None, description="The model's own id for the call.")
    approve: bool = Field(False, description="Whether the call needs approval before it runs.")
    on_unknown: OnUnknown = Field(
        "ask",
        description="After an unknown outcome, a later call of the tool needs an approval (`ask`), is denied "
        "(`refuse`) or runs (`tell_model`). With `halt`, the run halts if the worker dies during the call.",
    )

    @functools.cached_property
    def policy(self) -> CallPolicy:
        """The fields that are options of a call."""
        options = self.model_dump(include=set(OPTIONS))
        return HANDLER.defaults._replace(**options).checked(HANDLER, f"Call of {self.name}")

    @model_validator(mode="after")
    def _has_valid_policy(self) -> Self:
        try:
            _ = self.policy
        except ConfigError as error:
            raise ValueError(str(error)) from error
        return self


class RemoteCall(_Call):
    """A tool call that a remote worker asks to make."""

    once: str | None = Field(
        None,
        description="The effect key of an unsafe call, such as `refund:42`, or a template over `input`. At most one "
        "call with it takes effect in the book.",
    )


class CallResult(RemoteBody):
    """A call's result: an output, an error, or an interruption with an unknown outcome."""

    output: JsonValue = None
    error: RemoteError | None = None
    interrupted: Interruption | None = None
    model: Name | None = Field(default=None, description="For a model reply, the name of the model.")

    @model_validator(mode="after")
    def _has_one_outcome(self) -> Self:
        if sum(field is not None for field in (self.output, self.error, self.interrupted)) > 1:
            raise ValueError("Set at most one of output, error and interrupted.")
        return self


class Instruction(BaseModel):
    """What the worker must do with a call: `run` it and send the result, or `use` the enclosed result.

    A call with an effect key may have to `wait`: send the results of the list's other calls, then ask again.
    """

    do: Literal["run", "use", "wait"]
    key: str | None = Field(default=None, description="The idempotency key, if a tool is to run.")
    partial: list[JsonValue] = Field(default=[], description="The partial output that the tool has already emitted.")
    why: Literal["replayed", "interrupted", "denied", "resolved", "duplicate"] | None = None
    result: CallResult | None = None


class RawModel(RemoteBody):
    """The record of a model's reply."""

    kind: Literal["model"]
    position: Position
    model: Name = "model"
    response: JsonValue


class RawIntent(_Call):
    """The record that a tool is about to start. It takes no effect key, because the response cannot say `use`."""

    kind: Literal["tool.intent"]
    position: Position


class RawPartial(RemoteBody):
    """The record of a tool's partial output."""

    kind: Literal["tool.partial"]
    intent: int
    output: JsonValue


class RawResult(CallResult):
    """The record of a tool's result."""

    kind: Literal["tool.result"]
    intent: int


RawRecord = RawModel | RawIntent | RawPartial | RawResult


class _Waits(RemoteBody):
    delay: Seconds | None = None
    until: AwareDatetime | None = None
    until_input: bool | Mode = False


class CompleteTask(RemoteBody):
    """A remote worker's request to complete the run."""

    output: JsonValue = None
    state: JsonValue = None


class ContinueTask(_Waits):
    """A remote worker's request to end the turn. The next one starts at once, or when a wait condition is met."""

    state: JsonValue = Field(None, description="The state for the next turn. Unchanged if omitted.")
    answer: JsonValue = Field(None, description="In a conversation, the final answer of this turn.")


class PauseTask(_Waits):
    """A remote worker's request to suspend the turn, which is replayed after the wait."""

    error: RemoteError | None = Field(None, description="Halts the run until an operator resumes it.")

    @model_validator(mode="after")
    def _has_a_reason(self) -> Self:
        has_wait = self.delay is not None or self.until is not None or bool(self.until_input)
        has_error = self.error is not None
        if has_wait == has_error:
            raise ValueError("A pause needs either error, or at least one of delay, until and until_input.")
        return self


class FailTask(RemoteBody):
    """A remote worker's request to fail the run permanently. To retry later, the worker pauses instead."""

    error: RemoteError


TaskEnd = CompleteTask | ContinueTask | PauseTask | FailTask


class RemoteTurn:
    """A remote worker's calls under one claim. Call one method at a time. Each may raise the journal's signals."""

    def __init__(self, turn: Turn, journal: TurnJournal, first_claim: int) -> None:
        """Use `RemoteTurn.claim`. `first_claim` is the sequence of the worker's first claim, via any gateway."""
        self._turn = turn
        self._journal = journal
        self._first_claim = first_claim
        self._writer = journal.writer
        self._fold = journal.writer.fold
        self._calls = self._fold.attempt(turn.attempt).calls
        # If the task has moved here from another gateway, only the journal knows which calls the worker has made.
        self._has_moved = first_claim != self._writer.claimed_at
        self._reached_position = len(self._calls) if self._has_moved else 0
        self._placement = Placement(turn.connection, self._writer)
        self._placed: dict[tuple[str, int], list[InputPlaced]] = {}
        self._model_requests: dict[int, tuple[str, list[RequestPart]]] = {}
        self._started: dict[int, float] = {}
        journal.runner.started.update(seq for seq in self._fold.intents if seq > first_claim)

    @classmethod
    async def claim(cls, turn: Turn) -> RemoteTurn:
        journal = await turn.journal()
        first = cast("Claim", journal.writer.fold.holder)
        if first.in_place:  # the worker has claimed this task before, so that claim is its first
            start = (turn.task.request.accepted or 0) + 1
            records = await read_journal(turn.connection, turn.run, turn.task.place.step, start=start)
            earlier_claims = [record for record in records if isinstance(record, Claim) and record.seq < first.seq]
            first = [claim for claim in earlier_claims if not claim.in_place][-1]
        return cls(turn, journal, first.seq)

    async def inputs(self, mode: Mode, position: int) -> list[InputPlaced]:
        """Return the inputs to read before a call. If the reply is lost, a repeated request gets the same inputs."""
        self._seek(position, 0)
        if (mode, position) not in self._placed:
            placed = await self._placement.place(mode, position)
            # Inputs of earlier attempts came with the task: a gateway cannot know what another one has sent.
            self._placed[mode, position] = [item for item in placed if item.attempt == self._turn.attempt]
        return self._placed[mode, position]

    async def model(self, position: int, name: str, request: JsonValue) -> Instruction:
        """Decide whether the worker must call the model or use a recorded reply."""
        self._seek(position, 1)
        past = replay_by_position.decide_model_call(self._fold, self._turn.attempt, position)
        if isinstance(past, replay_by_position.FailedBefore):
            return Instruction(do="use", why="replayed", result=CallResult(error=_remote_error(past.record.error)))
        if isinstance(past, replay_by_position.Recorded):
            reply = codec.plain(cast("ModelResponse", past.record).response)
            return Instruction(do="use", why="replayed", result=CallResult(output=reply))
        parts = parts_of(request)
        use = await self._journal.admit_without_approval(NewCall("model", name, "safe", digest_of(parts)))
        try:
            tally = await self._turn.budget.load(self._writer, self._turn.task.snapshot, None)
            with tally.request():
                self._model_requests[position] = name, parts
        except HaltSignal as used_up:
            raise await self._journal.block([used_up]) from None
        self._started[position] = time.perf_counter()
        if use is None:
            return Instruction(do="run")
        error = None if use.error is None else _remote_error(error_info(use.error))
        result = CallResult(output=cast("JsonValue", use.value), error=error)
        await self._record_reply(position, result)
        return Instruction(do="use", why="replayed", result=result)

    async def tools(self, first: int, calls: Sequence[_Call], *, concurrent: bool = False) -> list[Instruction]:
        """Decide which calls run, and record their intents. If one needs an operator, none starts.

        `concurrent` is True if earlier calls may still be in flight.
        """
        self._seek(first, len(calls), concurrent=concurrent)
        runner = self._journal.runner
        places = list(enumerate(map(_prepared, calls), first))
        identified = [self._unless_own(decision) for decision in runner.identify(places)]
        decisions = await runner.approvals.settle(places, identified)
        if isinstance(decisions, Hold):
            raise await self._journal.block(decisions.signals)
        decided = [(*place, decision) for place, decision in zip(places, decisions, strict=True)]
        await self._halt_if_unresolved(decided)
        instructions: list[Instruction] = []
        signals: list[Paused] = []
        for position, call, decision in decided:
            hold = await self._begin(position, call, decision)
            if hold is None:
                instructions.append(self._instruction(cast("PastCall", self._calls[position])))
            else:
                instructions.append(Instruction(do="wait"))
                signals += hold.as_signals(self._writer.place.run)
        # A pause would give the calls that are about to run an unknown outcome, so it is left to the next request.
        if signals and all(instruction.do != "run" for instruction in instructions):
            raise await self._journal.block(signals)
        return instructions

    async def _halt_if_unresolved(self, decided: Sequence[tuple[int, PreparedCall, Settled]]) -> None:
        unresolved: list[tuple[int, PreparedCall, Unresolved]] = []
        for position, call, decision in decided:
            if isinstance(decision, Unresolved) and not _is_duplicate(decision.call):
                unresolved.append((position, call, decision))
        if not unresolved:
            return
        signals: list[Paused] = []
        for position, call, decision in unresolved:
            halt = cast("Hold", await self._journal.runner.run(position, call, decision))
            signals += halt.signals
        raise await self._journal.block(signals)

    async def _begin(self, position: int, call: PreparedCall, decision: Settled) -> Hold | None:
        """Record a call's intent, and its result if the worker must not run it. Return a `Hold` if it must wait."""
        runner = self._journal.runner
        if isinstance(decision, replay_by_position.Recorded):
            return None
        if not isinstance(decision, Admitted) or decision.use is not None:
            begun = await runner.run(position, call, decision)
        else:
            begun = await runner.begin(position, call, decision)
        if begun is None:
            self._started[position] = time.perf_counter()
        return begun if isinstance(begun, Hold) else None

    def _unless_own(self, decision: ToolDecision) -> ToolDecision:
        """Let a worker run a call whose intent it recorded itself: a repeated request means the reply was lost."""
        if isinstance(decision, Unresolved):
            intent = decision.call.intent
        elif isinstance(decision, Interrupted):
            intent = self._fold.intents[decision.intent].intent
        else:
            return decision
        if intent is None or intent.source is not None or intent.seq < self._first_claim:
            return decision
        return RunAgain(intent.key, intent.seq)

    def _instruction(self, call: PastCall) -> Instruction:
        if call.result is not None:
            call = self._fold.intents[call.result.intent]  # a reused result belongs to an earlier attempt's call
        assert call.intent is not None
        partial = [codec.plain(chunk) for chunk in call.partial]
        result = call.result
        if result is None:
            key = sent_key(self._writer.book, call.intent)
            return Instruction(do="run", key=key, partial=partial)
        if result.interrupted is not None:
            interruption = Interruption(partial=partial, cause=result.interrupted.cause)
            return Instruction(do="use", why="interrupted", result=CallResult(interrupted=interruption))
        if approval_requests.denial_of(self._fold.facts, call.intent):
            why = "denied"
        elif call.resolution:
            why = "resolved"
        elif _is_duplicate(call):
            why = "duplicate"
        else:
            why = "replayed"
        if result.error is not None:
            return Instruction(do="use", why=why, result=CallResult(error=_remote_error(result.error)))
        return Instruction(do="use", why=why, result=CallResult(output=codec.plain(result.output)))

    async def partial(self, position: int, index: int, output: JsonValue) -> None:
        call = self._calls.get(position)
        if not isinstance(call, PastCall) or index > len(call.partial):
            raise OutOfOrder(f"Chunk {index} of call {position} is out of order. Number a tool's chunks 0, 1, 2 …")
        if index == len(call.partial):
            piece = ToolPartial(intent=self._running_intent(call), output=codec.encode(output, "output"))
            await self._writer.append(piece, what="partial output")

    async def result(self, position: int, result: CallResult) -> None:
        """Record the result that the remote worker reports for a call. Only the first result is stored."""
        call = self._calls.get(position)
        if call is None:  # only a model call has no record before its result
            await self._record_reply(position, result)
            return
        ended = call if isinstance(call, ModelResponse) else call.result
        if ended is None:
            await self._record_tool_result(cast("PastCall", call), result)
        elif ended.seq < self._first_claim:
            raise OutOfOrder(f"Call {position} has another worker's result. Ask about a call before you run it.")

    async def _record_tool_result(self, call: PastCall, result: CallResult) -> None:
        assert call.intent is not None
        # Any worker may report that an open call was interrupted. Only the worker that runs a call knows more.
        intent = call.intent.seq if result.interrupted and call.open else self._running_intent(call)
        fields: dict[str, object] = {"position": call.position, "intent": intent, "ms": self._elapsed_ms(call.position)}
        error = result.error
        cause = "" if error is None else f"{error.type}: {error.message}"
        doubt = None
        is_unknown = False
        if error is not None and call.intent.replay == "unsafe" and not error.failed:
            doubt = doubt_about_report(error.type, error.message)
            # A key blocks other runs without halting them, so the call must be pending.
            is_unknown = names_interruption(cause) or bool(doubt and call.intent.once)
        if result.interrupted is not None:
            fields["interrupted"] = Interruption(partial=list(call.partial), cause=error_text(result.interrupted.cause))
        elif is_unknown:
            fields["interrupted"] = Interruption(partial=list(call.partial), cause=error_text(cause))
        elif result.error is not None:
            fields["error"] = error_info(result.error.raised)
            if doubt is not None:
                fields["doubt"] = doubt
        else:
            fields["output"] = codec.encode(result.output, "output")
        failpoint("inside_tool", self._turn.iteration, call.intent.name)
        await append_result(self._writer, ToolResult.model_validate(fields), call.intent.name)
        failpoint("after_result", self._turn.iteration, call.intent.name)

    def _running_intent(self, call: PastCall) -> int:
        """Return the sequence of a call's intent. Raise `OutOfOrder` unless this worker may be running the call."""
        intent = call.intent
        if intent is None or not call.open or (intent.replay == "unsafe" and intent.seq < self._first_claim):
            raise OutOfOrder(f"Call {call.position} is not running in this task. Ask about a call before you run it.")
        return intent.seq

    async def _record_reply(self, position: int, result: CallResult) -> None:
        """Record a model reply. A model request writes no intent, so only this process knows that it started."""
        if position not in self._started and not self._has_moved:
            raise OutOfOrder(f"Call {position} has not started. Ask about a call before you run it.")
        self._seek(position, 1)
        name, parts = self._model_requests.get(position, ("model", []))
        name = result.model or name
        ms = self._elapsed_ms(position)
        request = self._fold.request_fields(parts)
        if result.error is not None:
            if self._model_requests.pop(position, None):  # a repeated report of the error records nothing
                error = error_info(result.error.raised)
                await self._journal.request_failed(
                    FailedRequest(position=position, model=name, error=error, retriable=True, ms=ms, **request)
                )
            return
        reply = _model_reply(result.output)
        response = cast("dict[str, JsonValue]", codec.encode(reply.model_dump(), "output"))
        fields = {"position": position, "model": name, "response": response, "usage": response["usage"], "ms": ms}
        fields |= request
        try:
            reject_truncated(reply, name)
        except TruncatedReply as truncated:
            error = ErrorInfo(type="ModelError", message=str(truncated))
            await self._writer.append(FailedRequest.model_validate({**fields, "error": error, "retriable": False}))
            cause = f"{truncated}\nFix the worker, then run `agentbook resume {self._turn.run}`."
            raise await self._journal.block([HaltSignal(self._turn.run, cause)]) from None
        record = ModelResponse.model_validate({**fields, "request": digest_of(parts)})
        failpoint("inside_model", self._turn.iteration, name)
        await self._writer.append(record, what=f"the response of {name}")
        failpoint("after_model", self._turn.iteration, name)

    def _elapsed_ms(self, position: int) -> float:
        return ms_since(self._started[position]) if position in self._started else 0.0

    def _seek(self, position: int, count: int, *, concurrent: bool = False) -> None:
        """Move to a call position. Rejects a gap, because replay could never fill it."""
        for earlier in range(position):
            call = self._calls.get(earlier)
            if call is None or (isinstance(call, PastCall) and call.result is None and not concurrent):
                raise OutOfOrder(
                    f"Call {earlier} has no result yet, so no later call can start. Number the calls of each task 0, "
                    "1, 2 …, and send concurrent calls as one list."
                )
        self._journal.positions.seek(position, count)
        self._reached_position = max(self._reached_position, position + count)

    async def records(self, start: int) -> tuple[list[Record], int]:
        """Return the records from `start` and the tail's sequence, for a worker that implements replay itself."""
        turn = self._turn
        self._reached_position = max(self._reached_position, len(self._calls))  # it need not ask about these calls
        found = await read_journal(turn.connection, turn.run, turn.task.place.step, start=start)
        return [await filled(turn.connection, record) for record in found], self._writer.tail

    async def append(self, after: int, raw: RawRecord) -> Record:
        """Append a call's record directly after sequence `after`. Repeating the same request has no effect."""
        if not await self._written_after(after) and self._first_claim <= after <= self._writer.tail:
            await self._append(raw)
        written = await self._written_after(after)
        if written and after >= self._first_claim and self._is_same(raw, written[0]):
            return written[0]
        raise OperationRejected(
            f"This record cannot follow record {after}. Read the journal, which ends at {self._writer.tail}.",
            "moved_on",
        )

    async def _written_after(self, after: int) -> list[Record]:
        records, _ = await self.records(after + 1)
        return [record for record in records if record.kind not in ("claim", "answer")]

    async def _append(self, raw: RawRecord) -> None:
        if isinstance(raw, RawModel):
            if raw.position not in self._calls:
                await self.model(raw.position, raw.model, None)
                await self.result(raw.position, CallResult(output=raw.response))
            return
        if isinstance(raw, RawIntent):
            await self.tools(raw.position, [raw], concurrent=True)
            return
        call = self._fold.intents.get(raw.intent)
        if call is None or not call.open:
            raise OutOfOrder(f"Record {raw.intent} is not the intent of an open call.")
        if isinstance(raw, RawPartial):
            await self.partial(call.position, len(call.partial), raw.output)
        else:
            await self._record_tool_result(call, raw)

    def _is_same(self, raw: RawRecord, record: Record) -> bool:
        fields = raw.model_dump(include={"kind", "position", "intent", "name", "input", "output"})
        if isinstance(raw, RawModel):
            fields["response"] = _model_reply(raw.response).model_dump()
        sent = self._writer.redactor.value(codec.encode(fields))
        return codec.equal(sent, record.model_dump(include=set(fields)))

    async def end(self, end: TaskEnd) -> None:
        """End the turn as the worker asks. If a queued input would end its wait at once, the run does not wait."""
        turn = self._turn
        if isinstance(end, CompleteTask | ContinueTask):
            self._seek(min(self._reached_position, len(self._calls)), 0)  # refuses if a call still lacks its result
            if "state" in end.model_fields_set:
                turn.state.set(_with_values(end.state, codec.encode))
        match end:
            case CompleteTask():
                await turn.complete(end.output)
            case FailTask():
                await turn.fail(end.error.raised, retriable=False)
            case ContinueTask():
                turn.state.answered = bool(end.until_input) or end.answer is not None
                try:
                    await turn.continue_(end.delay, end.until, end.until_input, end.answer)
                except InputsQueued:
                    await turn.continue_(answer=end.answer)
            case PauseTask(error=RemoteError() as error):
                info = error_info(error.raised)
                advice = f"Fix the worker, then run `agentbook resume {turn.run}`. Completed calls are not repeated"
                await turn.halt(error.raised, f"{info.type}: {info.message}\n{advice}.", info)
            case PauseTask():
                now = turn.connection.clock.now()
                until = now if end.delay == 0 else end.until  # `Turn.pause` refuses a delay of 0, but not a past time
                try:
                    await turn.pause(end.delay, until, end.until_input)
                except InputsQueued:
                    await turn.pause(until=now)


def plain_state(stored: JsonValue) -> JsonValue:
    return _with_values(codec.plain(stored), codec.plain)


def _with_values(state: JsonValue, convert: Callable[[JsonValue], JsonValue]) -> JsonValue:
    """Apply `convert` to the values in a checkpoint's messages, which an `Agent` expects to be serialized."""
    if not isinstance(state, dict):
        return state
    messages = state.get("messages")
    if not isinstance(messages, list):
        return state

    def converted(message: JsonValue) -> JsonValue:
        if not isinstance(message, dict):
            return message
        return message | {name: convert(message[name]) for name in message.keys() & _VALUE_FIELDS}

    return {**state, "messages": [converted(item) for item in messages]}


def _is_duplicate(call: PastCall) -> bool:
    """Return True if a call gets the outcome of another call with the same effect key."""
    return call.intent is not None and read_source(call.intent.source).kind == "once"


def _prepared(call: _Call) -> PreparedCall:
    return prepare_by_input(ToolCall(call.name, call.input, call.id), call.policy, _never_run_here)


async def _never_run_here(call: ToolCall) -> object:
    raise AssertionError(f"{call.name} is run by its remote worker")


def _remote_error(error: ErrorInfo) -> RemoteError:
    return RemoteError.model_construct(type=error.type, message=error.message)


def _model_reply(output: JsonValue) -> ModelReply:
    try:
        return ModelReply.model_validate(output)
    except ValidationError as error:
        fault = error.errors()[0]
        location = ".".join(map(str, ("output", *fault["loc"])))
        raise ConfigError(
            f"{location}: {fault['msg']}. A model's reply is {{text, tool_calls: [{{id, name, input}}], usage}}"
        ) from None
