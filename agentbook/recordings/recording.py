"""`agentbook.record`: write live model replies to a file, or replay them from it.

For models the recording is a substitute model. For tools it answers the interceptor in `reuse/recorded_calls.py`.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from difflib import get_close_matches
from functools import partial
from os import PathLike
from pathlib import Path
from typing import Any, cast

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.codec.exceptions import error_from_stored
from agentbook.base.errors import ConfigError, NotRecorded, OutcomeUnknown, ToolError
from agentbook.base.ids import listed_names
from agentbook.durable.calls.gate import NewCall, Use
from agentbook.durable.journal.error_locations import warn
from agentbook.models import Model, ModelReply, ModelRequest, ScriptedModel, ToolMessage
from agentbook.models.model import (
    FORCED,
    RECORDED,
    Answering,
    BlockCall,
    ToolOrigin,
    requesting_for,
    requesting_run,
    set_answering,
)
from agentbook.recordings import environment
from agentbook.recordings.exchanges import AnyExchange, Exchange, Json, RecordingFile, read
from agentbook.recordings.matcher import Matcher
from agentbook.recordings.recorded_model import RecordedModel
from agentbook.recordings.reused_runs import ReusedRuns
from agentbook.recordings.stable_ids import StableIds
from agentbook.views.words import plural

_SOURCE = "recording"


def record(
    path: str | PathLike[str] | None = None,
    *,
    recorded: bool = False,
    tools: Iterable[str] = (),
    live: Iterable[str] = (),
) -> Models:
    """Record the replies of live models and the results of effects to a file, or replay them from it.

    Applies to `Agent`, Pydantic AI, `journaled` blocks, `FunctionAgent` and evaluators in this process, from the next
    request on. The replies of scripted models are left out. Commit the file next to your notebook or test, which can
    then run with ``recorded=True`` without an API key or network. A replay gives unset key variables a placeholder.

    A replay runs no effect. A tool that is not read-only gets its recorded result or error, and is not compensated.
    An effect without a recorded result, such as a workflow's step, halts its run before it starts.

    Args:
        path: The recording file. Existing content is kept; delete the file to start again. None stops recording.
        recorded: If True, replay the file and call no model. ``AGENTBOOK_MODELS=recorded`` forces this, for tests and
            CI.
        tools: The names of read-only tools that also get their recorded results, instead of running.
        live: The names of the tools and steps that run for real in a replay, and under ``pytest --agentbook``, where
            this needs no `path`.

    Raises:
        ConfigError: The recording does not exist or lacks one of the `tools`, a name is in both `tools` and `live`, or
            ``AGENTBOOK_MODELS`` is invalid.
        JournalError: The file is corrupt.

    Example:
        >>> import agentbook
        >>> agentbook.record("answers.jsonl")
        models: live · each answer is written to answers.jsonl
        >>> billing = Agent("billing", model="openai:gpt-6.1-terra", tools=agent.tools)
        >>> book.start(billing, "Refund order 42.").wait()
        'Order 42 is refunded.'
        >>> agentbook.record("answers.jsonl", recorded=True)
        models: recorded · 2 answers from answers.jsonl, no key and no network
    """
    return select_recording(path, recorded=recorded, tools=tools, live=live, in_magic=False)


def select_recording(
    path: str | PathLike[str] | None, *, recorded: bool, tools: Iterable[str], live: Iterable[str], in_magic: bool
) -> Models:
    """Implement `record` and ``%agentbook record``, whose errors name different options."""
    forced = os.environ.get(FORCED, "").strip()
    if forced not in ("", "recorded"):
        raise ConfigError(f"Invalid {FORCED}={forced!r}: expected 'recorded' or an empty value.")
    reads = frozenset(listed_names("tools", tools, accepts_one=True))
    effects = frozenset(listed_names("live", live, accepts_one=True))
    if reads & effects:
        raise ConfigError(f"{_names(reads & effects)} is named in both tools and live. Remove it from one of them.")
    file = None if path is None else Path(path).absolute()
    if file is None:
        if recorded or reads:
            raise ConfigError("recorded= and tools= need a recording. Pass its path to agentbook.record().")
        mode = Answering()
        environment.restore()
    elif recorded or forced:
        how_to_record = _how_to_record(file, recorded=recorded, forced=bool(forced), in_magic=in_magic)
        mode = _recorded(file, reads, effects, how_to_record)
        environment.fill()
    else:
        mode = _live(file, reads)
        environment.restore()
    set_up = partial(record, file, recorded=recorded, tools=reads, live=effects)
    set_answering(replace(mode, tools=reads, live=effects, set_up=set_up))
    return Models(mode.description)


@dataclass(frozen=True, slots=True)
class Models:
    """The result of `record`, which a notebook cell displays."""

    description: str

    def __repr__(self) -> str:
        return f"models: {self.description}"


def _how_to_record(file: Path, *, recorded: bool, forced: bool, in_magic: bool) -> str:
    """Say how to switch off whatever has switched the replay on, as an imperative clause."""
    ways: list[str] = []
    if recorded and in_magic:
        ways.append(f"%agentbook record {file.name} without `--recorded`")
    elif recorded:
        ways.append(f"agentbook.record({file.name!r}) without `recorded`")
    if forced:
        ways.append(f"with your keys, not under `pytest --agentbook` or {FORCED}=recorded. Then commit {file.name}")
    return f"run it once with the live model: {', and '.join(ways)}"


def _recorded(file: Path, tools: frozenset[str], live: frozenset[str], how_to_record: str) -> Answering:
    if not file.exists():
        raise ConfigError(f"There is no recording {file}. To create it, {how_to_record}.")
    advice = f"To record again, {how_to_record}."
    found = read(file)
    matcher = Matcher(found, file.name, advice)
    offered = {name for exchange in found for name in _tools_in(exchange)}
    unknown = tools - offered
    if unknown:  # after a typo, the intended tool would run for real
        raise ConfigError(
            f"{file.name} has no tool {_names(unknown)}. Its tools are: {_names(offered) or 'none'}. {advice}"
        )
    for name in sorted(live - offered):  # no error, because it may be the name of a step
        for similar in get_close_matches(name, offered - live, n=1, cutoff=0.8):
            warn(
                f"{file.name} has no tool {name}. If you mean {similar}, correct the name in live, or it will not run."
            )

    def instead(model: Model) -> Model:
        if isinstance(model, ScriptedModel | RecordedModel):
            return model
        return _FromRecording(model.name, matcher)

    description = f"recorded · {_answers(found)} from {file.name}, no key and no network"
    if tools:
        description += f" · also from the recording: {_names(tools)}"
    if live:
        description += f" · for real: {_names(live)}"
    result_of = partial(_recorded_result, matcher)
    return Answering(instead, outcome_of=matcher.outcome_of, result_of=result_of, description=description)


def _tools_in(exchange: AnyExchange) -> Iterator[str]:
    """Yield the names of the tools that an exchange offers or calls."""
    if isinstance(exchange, Exchange):
        yield from (tool.name for tool in exchange.request.tools)
    elif "tool" in exchange.call.request:
        yield str(exchange.call.request["tool"])
    else:
        yield from _declared_names(exchange.call.request.get("tools"))


def _declared_names(declarations: JsonValue) -> Iterator[str]:
    """Yield the names in the declarations of tools, which each provider nests in its own way."""
    match declarations:
        case {"name": str(name)}:
            yield name
        case dict():
            yield from _declared_names(list(declarations.values()))
        case list():
            for declaration in declarations:
                yield from _declared_names(declaration)
        case _:
            pass


def _answers(found: Iterable[AnyExchange]) -> str:
    count = sum(isinstance(exchange, Exchange) or "route" in exchange.call.request for exchange in found)
    return plural(count, "answer")


def _recorded_result(matcher: Matcher, call: NewCall) -> Use:
    """Return a call's outcome from its own line, or else from the request that shows it to the model."""
    origin = cast("ToolOrigin | BlockCall", call.origin)
    with codec.untrusted():
        if isinstance(origin, BlockCall):
            return _use_of_outcome(matcher.outcome_of(origin))
        if origin.line is None:
            return _result_in_request(matcher, origin, call.name)
        try:
            return _use_of_outcome(matcher.outcome_of(origin.line()))
        except NotRecorded:
            with suppress(NotRecorded):  # a denied call has no line, nor has any in a file of version 0.3.0
                return _result_in_request(matcher, origin, call.name)
            raise


def _result_in_request(matcher: Matcher, origin: ToolOrigin, tool: str) -> Use:
    with requesting_for(origin.run, origin.redactor):
        return _use_of_message(matcher.result(origin.request(), origin.call, tool))


def _use_of_message(result: ToolMessage) -> Use:
    if result.error is not None:
        return Use(error=ToolError(result.error.type, result.error.message), source=_SOURCE)
    if result.interrupted is not None:
        return Use(error=OutcomeUnknown(result.interrupted.cause), source=_SOURCE)
    return Use(codec.decode(cast("JsonValue", result.output)), source=_SOURCE)


def _use_of_outcome(outcome: Any) -> Use:
    if "raised" in outcome:
        return Use(error=error_from_stored(outcome["raised"]), source=_SOURCE)
    if "interrupted" in outcome:
        return Use(error=OutcomeUnknown(outcome["interrupted"]), source=_SOURCE)
    payload = cast("dict[str, Any]", codec.decode(outcome["result"]))
    output = payload.pop("output", None)
    error = payload.pop("error", None)
    if not payload:
        return Use(output, error and ToolError(error["type"], error["message"]), source=_SOURCE)
    payload["is_untrusted"] = True  # the adapter decodes the changes to a tool's context later, when it restores them
    return Use(codec.Encoded(codec.encode({"output": output, "error": error, "payload": payload})), source=_SOURCE)


class _FromRecording:
    """A model that stands in for a live model and replies from the recording."""

    def __init__(self, name: str, matcher: Matcher) -> None:
        self.name = f"{name}{RECORDED}"
        self._matcher = matcher

    async def respond(self, request: ModelRequest) -> ModelReply:
        return self._matcher.reply_to(request, requesting_run())


def _live(file: Path, tools: frozenset[str]) -> Answering:
    recording = RecordingFile(file)
    ids = StableIds()

    def on_reply(run: str, model: Model, request: ModelRequest, reply: ModelReply) -> None:
        # The results of reads are stored in the following request, so record it whatever the model is.
        if not isinstance(model, ScriptedModel | RecordedModel) or any(spec.name in tools for spec in request.tools):
            recording.add(ids.exchange(Exchange(run, model.name, request, reply)))

    def on_outcome(call: BlockCall, outcome: Json) -> None:
        recording.add(ids.block_exchange(call, outcome))

    found = recording.exchanges()
    description = f"live · each answer is written to {file.name}"
    if found:
        description += f", which holds {_answers(found)}"
    return Answering(on_reply=on_reply, on_outcome=on_outcome, reused=ReusedRuns(), description=description)


def _names(tools: Iterable[str]) -> str:
    return ", ".join(sorted(tools))
