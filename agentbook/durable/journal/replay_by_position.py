"""Replay of model and tool calls: run the call, or return its recorded result (internals/journal.md, Replay rules).

`decide_model_call` and `decide_tool_call` are consulted before anything runs. A successor does not restore a stack. It
executes the turn's code from the top, and the code makes the same calls in the same order, because each gets the result
that it got before. So within an attempt, calls are matched by their position in the turn:

| recorded at this position | decision |
|---|---|
| a model response | `Recorded` |
| an intent and its result | `Recorded` |
| an intent that the user denied | `DeniedCall` |
| an intent and a resolution | `Resolved`, or `RunAgain` if the call did not happen |
| an intent of a call that was safe and is still safe | `RunAgain` |
| any other intent | `Interrupted`, or `Unresolved` with ``on_unknown="halt"`` |
| nothing | `RunNow` |

**An unsafe call that started and has no result is never started again** (at-most-once), because its effect may have
happened. A new attempt runs calls again, except that a call equal to an earlier attempt's unsafe call gets that call's
result (`Reuse`).

All functions are pure.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.differences import first_difference
from agentbook.base.errors import ReplayMismatch
from agentbook.base.ids import call_key, call_position
from agentbook.durable.journal.approval_requests import (
    approval_digest,
    approval_id,
    approvals_under,
    denial,
    denial_of,
    prompt_of,
)
from agentbook.durable.journal.fold import Fold, PastCall
from agentbook.durable.journal.records import (
    Answer,
    FailedRequest,
    ModelResponse,
    OnUnknown,
    Replay,
    ToolIntent,
    ToolResult,
)


@dataclass(frozen=True, slots=True)
class RunNow:
    """Nothing is recorded, so the call runs. `key` is a tool call's idempotency key, or "" for a model call."""

    key: str = ""


@dataclass(frozen=True, slots=True)
class Recorded:
    """The journal has the outcome, so the call does not run."""

    record: ModelResponse | ToolResult


@dataclass(frozen=True, slots=True)
class FailedBefore:
    """The model request failed originally and the code then made a different call, so replay raises the same error."""

    record: FailedRequest


@dataclass(frozen=True, slots=True)
class RunAgain:
    """The call started earlier and is safe to start again. If `intent` is None, a new one must be written first."""

    key: str
    intent: int | None


@dataclass(frozen=True, slots=True)
class Interrupted:
    """The call started and its outcome is unknown. It does not run again, and the model is informed."""

    intent: int
    partial: tuple[JsonValue, ...]


@dataclass(frozen=True, slots=True)
class Unresolved:
    """Like `Interrupted`, for a tool with ``on_unknown="halt"``. The run halts until the user resolves the call."""

    call: PastCall


@dataclass(frozen=True, slots=True)
class Resolved:
    """The user or a reconciler has resolved the call, and the resolution becomes its result."""

    call: PastCall


@dataclass(frozen=True, slots=True)
class Reuse:
    """An earlier attempt made the same unsafe call, and its result is reused."""

    result: ToolResult


@dataclass(frozen=True, slots=True)
class DeniedCall:
    """The user denied the call, and the denial becomes its result. If `intent` is None, one must be written first."""

    key: str
    answer: Answer
    intent: int | None


ModelDecision = RunNow | Recorded | FailedBefore
ToolDecision = RunNow | Recorded | RunAgain | Interrupted | Unresolved | Resolved | Reuse | DeniedCall


def decide_model_call(past: Fold, attempt: int, position: int) -> ModelDecision:
    """Decide whether a model call runs or is replayed. Raises `ReplayMismatch` if a tool call has this position."""
    recorded = past.attempt(attempt).calls.get(position)
    match recorded:
        case None:
            return RunNow()
        # The request is not compared. The later calls of this turn follow from the recorded response, and a new
        # response could ask for their effects again.
        case ModelResponse():
            return Recorded(recorded)
        case PastCall():
            failed = [
                request for request in past.attempt(attempt).failed if request.position == position and request.raised
            ]
            if failed:
                return FailedBefore(failed[-1])
            raise _mismatch(past, attempt, position, _describe(recorded), "a model call")


def decide_tool_call(
    past: Fold,
    attempt: int,
    position: int,
    name: str,
    value: JsonValue,
    declared: Replay | None,
    on_unknown: OnUnknown = "ask",
    *,
    batch: Sequence[ToolDecision] = (),
) -> ToolDecision:
    """Decide whether a tool call runs or is replayed. Raises `ReplayMismatch` if another call has this position.

    Args:
        declared: the tool's current replay mode, or None if the tool is no longer registered.
        batch: the decisions for earlier calls of the same concurrent batch, which are not written yet.
    """
    recorded = past.attempt(attempt).calls.get(position)
    if recorded is None:
        return _decide_unrecorded(past, attempt, position, name, value, batch)
    # The code has changed, or is not deterministic. The recorded result would answer another question, and running the
    # new call could repeat the recorded one's effect. So neither happens.
    if isinstance(recorded, ModelResponse) or not _matches(past.intent_of(recorded), name, value):
        raise _mismatch(past, attempt, position, _describe(recorded), _rendered_beside(recorded, name, value))
    return decide_recorded_call(past, recorded, declared, on_unknown)


def decide_recorded_call(
    past: Fold, recorded: PastCall, declared: Replay | None, on_unknown: OnUnknown
) -> ToolDecision:
    """Decide about a tool call that the code makes again as it is recorded."""
    if recorded.result is not None:
        return Recorded(recorded.result)
    assert recorded.intent is not None, "a call without an intent has a result"
    # There is an intent and no result. The journal cannot say whether the holder died before, during or after the
    # effect. It may even be stalled, and have the effect later.
    denied = denial_of(past.facts, recorded.intent)
    if denied is not None:
        return DeniedCall(recorded.intent.key, denied, recorded.intent.seq)
    if recorded.resolution is not None:
        if recorded.resolution.outcome == "did_not_happen":
            return RunAgain(recorded.intent.key, None)
        return Resolved(recorded)
    # Both declarations must agree. The recorded one describes the code that may have run, and the current one may be a
    # correction. The key stays the same, so that a service can drop the duplicate.
    if recorded.intent.replay == "safe" and declared == "safe":
        return RunAgain(recorded.intent.key, recorded.intent.seq)
    # The call may have happened, so it must not start again.
    if on_unknown == "halt":
        return Unresolved(recorded)
    return Interrupted(recorded.intent.seq, tuple(recorded.partial))


def refuse_missing_calls(past: Fold, attempt: int, made: int) -> None:
    """Raise `ReplayMismatch` if a handler ends its turn after `made` calls, but the journal records more calls."""
    # A commit drops the turn's calls from the fold, so an effect that the code no longer asks for would be forgotten.
    missing = [position for position in past.attempt(attempt).calls if position >= made]
    if missing:
        recorded = past.attempt(attempt).calls[min(missing)]
        raise _mismatch(past, attempt, min(missing), _describe(recorded), "the end of the turn")


def open_before(past: Fold, attempt: int) -> list[PastCall]:
    """Return the calls of earlier attempts that have no outcome. A new attempt closes them first."""
    return [call for call in past.earlier_calls(attempt) if call.intent is not None and call.open]


def was_interrupted(past: Fold, key: str) -> bool:
    """Return whether the latest start of a safe call, in any attempt of this turn, has no known outcome."""
    for call in reversed(past.intents.values()):
        intent = call.intent
        if intent is not None and intent.key == key and intent.source is None:
            return intent.replay == "safe" and (call.result is None or call.result.interrupted is not None)
    return False


def resolved_before(past: Fold, attempt: int) -> list[PastCall]:
    """Return the resolved calls of earlier attempts. A new attempt records each resolution as the result."""
    return [
        call
        for call in past.earlier_calls(attempt)
        if call.result is None and call.resolution is not None and call.resolution.outcome != "did_not_happen"
    ]


def same_reply(past: Fold, attempt: int, positions: Sequence[int], batch: Sequence[ToolDecision]) -> frozenset[str]:
    """Return the keys of the tool calls that one model reply requested. They never count as repeats of each other."""
    calls = (call for call in map(past.attempt(attempt).calls.get, positions) if isinstance(call, PastCall))
    return frozenset(_keys(past, calls, batch))


def siblings_by_id(past: Fold, attempt: int, position: int, call_id: str | None) -> Iterator[str]:
    """Yield the keys of the tool calls that a handler has already made for the same model reply.

    Only calls with a different model-assigned id count. Any other call may be one that the handler is now retrying.
    """
    calls = past.attempt(attempt).calls
    if not call_id:
        return
    replies = (at for at in reversed(range(position)) if isinstance(calls.get(at), ModelResponse))
    last_reply = next(replies, position)
    for at in range(last_reply + 1, position):
        call = calls.get(at)
        if isinstance(call, PastCall) and call.intent is not None and call.intent.call_id not in (None, call_id):
            yield call.intent.key


def _decide_unrecorded(
    past: Fold, attempt: int, position: int, name: str, value: JsonValue, batch: Sequence[ToolDecision]
) -> ToolDecision:
    # A new attempt asks the model again, so positions mean nothing across attempts, and unsafe calls are matched by
    # name and input. Each result answers once, because a second equal call is a second effect.
    earlier = [call for call in past.earlier_calls(attempt) if call.is_reusable]
    if earlier:
        reused = {
            call.result.reused
            for call in past.attempt(attempt).tool_calls()
            if call.result is not None and call.result.reused is not None
        } | {decision.result.seq for decision in batch if isinstance(decision, Reuse)}
        for call in earlier:
            assert call.intent is not None, "filtered above"
            if call.result is not None and call.result.seq not in reused and _matches(call.intent, name, value):
                return Reuse(call.result)
    key = _key(past, attempt, position, name, value, batch)
    question = past.facts.questions.get(approval_id(key))
    # An approval or denial applies to the arguments that the user has seen, and to no others.
    if question is not None and question.digest != approval_digest(name, value):
        recorded = f"an approval request: {prompt_of(question)}"
        raise _mismatch(past, attempt, position, recorded, _rendered(name, value))
    denied = denial(past.facts, key, name, value)
    return RunNow(key) if denied is None else DeniedCall(key, denied, None)


def _key(past: Fold, attempt: int, position: int, name: str, value: JsonValue, batch: Sequence[ToolDecision]) -> str:
    """Return a call's idempotency key: that of an equal call in an earlier attempt, otherwise a new one.

    An external system thus sees the same key for a call in every attempt, and never the same key for two calls.
    """
    assert past.holder is not None, "a call has a claim"
    run = past.holder.run
    step = past.holder.step
    iteration = past.iteration
    if attempt == 1:
        return call_key(run, step, iteration, position)
    taken = set(_keys(past, past.attempt(attempt).tool_calls(), batch))
    earlier = [call.intent for call in past.earlier_calls(attempt) if call.intent is not None]
    for intent in sorted(earlier, key=lambda intent: _number(intent.key)):
        if intent.key not in taken and _matches(intent, name, value):
            return intent.key
    # A call keeps its approval across attempts, so it must also keep its key.
    asked = dict(approvals_under(past.facts, call_key(run, step, iteration, 0).removesuffix("0")))
    digest = approval_digest(name, value)
    for key in sorted(asked, key=_number):
        if key not in taken and asked[key] == digest:
            return key
    used = [_number(intent.key) for intent in earlier] + [_number(key) for key in (*taken, *asked)]
    first = past.attempts.get(1)
    if first is not None:
        used.extend(first.calls)
    return call_key(run, step, iteration, max(used, default=-1) + 1)


def _keys(past: Fold, recorded: Iterable[PastCall], batch: Sequence[ToolDecision]) -> Iterator[str]:
    yield from (past.intent_of(call).key for call in recorded)
    for decision in batch:
        if isinstance(decision, RunNow | RunAgain | DeniedCall):
            yield decision.key
        elif isinstance(decision, Reuse):
            original = past.intents[decision.result.intent].intent
            if original is not None:
                yield original.key


def _number(key: str) -> int:
    return int(key.rpartition(".")[2])


def _matches(intent: ToolIntent, name: str, value: JsonValue) -> bool:
    return intent.name == name and was_requested(intent, value)


def was_requested(intent: ToolIntent, value: JsonValue) -> bool:
    """Return True if `value` is the input that the model gave a call, whatever its approval has changed."""
    if intent.requested is None:
        return codec.equal(intent.input, value)
    return intent.requested == codec.digest(value)


def _describe(recorded: ModelResponse | PastCall) -> str:
    if isinstance(recorded, ModelResponse):
        return f"a model call ({recorded.model})"
    if recorded.intent is None:
        return "a tool call that reuses an earlier attempt's result"
    return _rendered(recorded.intent.name, recorded.intent.input)


def _rendered(name: str, value: JsonValue) -> str:
    text = codec.canonical(value).decode("utf-8", "backslashreplace")
    if len(text) > 200:
        text = text[:197] + "…"
    return f"tool {name}({text})"


def _rendered_beside(recorded: ModelResponse | PastCall, name: str, value: JsonValue) -> str:
    """Render a call that is not the recorded one. Long arguments may differ only in the part that is cut off."""
    text = _rendered(name, value)
    if isinstance(recorded, ModelResponse) or recorded.intent is None or text != _describe(recorded):
        return text
    difference = first_difference([{"input": recorded.intent.input}], {"input": value})
    return text if difference is None else f"{text}, with {difference}"


def _mismatch(past: Fold, attempt: int, position: int, recorded: str, attempted: str) -> ReplayMismatch:
    assert past.holder is not None, "a recorded call follows a claim"
    return ReplayMismatch(call_position(past.iteration + 1, position, attempt), recorded, attempted, past.holder.run)
