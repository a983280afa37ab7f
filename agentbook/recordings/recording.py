"""`agentbook.record`: write live model replies to a file, or replay them from it.

For tools the recording is an interceptor, and for models a substitute model (internals/calls.md, The gate).
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from os import PathLike
from pathlib import Path
from typing import Any, cast

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.codec.exceptions import error_from_stored
from agentbook.base.errors import ConfigError, NotRecorded, OutcomeUnknown, ToolError
from agentbook.base.ids import listed_names
from agentbook.durable.calls.gate import Halt, NewCall, NewStep, NewToolCall, Use
from agentbook.models import Model, ModelReply, ModelRequest, ScriptedModel, ToolMessage
from agentbook.models.model import (
    FORCED,
    RECORDED,
    Answering,
    BlockCall,
    ToolOrigin,
    note_asked_call,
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


def record(path: str | PathLike[str] | None, *, recorded: bool = False, tools: Iterable[str] = ()) -> Models:
    """Record the replies of live models to a file, or replay them from it.

    Applies to `Agent`, Pydantic AI, `journaled` blocks, `FunctionAgent` and evaluators in this process, from the next
    request on. Scripted models are left out. Commit the file next to your notebook or test, which can then run with
    ``recorded=True`` without an API key or network. A replay gives unset key variables a placeholder.

    Args:
        path: The recording file. Existing content is kept; delete the file to start again. None stops recording.
        recorded: If True, replay the file and call no model. ``AGENTBOOK_MODELS=recorded`` forces this, for tests and
            CI.
        tools: The names of agent tools whose results or errors are also replayed. These tools do not run, ask questions
            or get compensated. All other tools run as usual. A tool that uses the run's state must run.

    Raises:
        ConfigError: The recording does not exist or has no such tool, or ``AGENTBOOK_MODELS`` is invalid.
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
    return select_recording(path, recorded=recorded, tools=tools, in_magic=False)


def select_recording(
    path: str | PathLike[str] | None, *, recorded: bool, tools: Iterable[str], in_magic: bool
) -> Models:
    """Implement `record` and ``%agentbook record``, whose errors name different options."""
    forced = os.environ.get(FORCED, "").strip()
    if forced not in ("", "recorded"):
        raise ConfigError(f"Invalid {FORCED}={forced!r}: expected 'recorded' or an empty value.")
    if path is None:
        if forced:
            raise ConfigError(f"{FORCED}=recorded needs a recording. Pass its path to agentbook.record().")
        environment.restore()
        mode = Answering()
        set_answering(mode)
        return Models(mode.description)
    file = Path(path)
    names = frozenset(listed_names("tools", tools, accepts_one=True))
    if recorded or forced:
        mode = _recorded(file, names, _how_to_record(file, recorded=recorded, forced=bool(forced), in_magic=in_magic))
        environment.fill()
    else:
        mode = _live(file.absolute(), names)
        environment.restore()
    set_answering(replace(mode, tools=names, set_up=partial(record, file.absolute(), recorded=recorded, tools=names)))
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


def _recorded(file: Path, tools: frozenset[str], how_to_record: str) -> Answering:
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

    def instead(model: Model) -> Model:
        if isinstance(model, ScriptedModel | RecordedModel):
            return model
        return _FromRecording(model.name, matcher)

    description = f"recorded · {_answers(found)} from {file.name}, no key and no network"
    if tools:
        live_tools = _names(offered - tools) or "none"
        description += f" · tools from the recording: {_names(tools)} · tools that run: {live_tools}"
    interceptor = partial(_recorded_result, matcher, tools)
    return Answering(instead, outcome_of=matcher.outcome_of, description=description, interceptor=interceptor)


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


def _recorded_result(matcher: Matcher, tools: frozenset[str], call: NewCall) -> Use | Halt | None:
    origin = call.origin
    if call.name not in tools or not isinstance(origin, ToolOrigin | BlockCall):
        return None
    if _uses_state(call):
        return Halt(
            ConfigError(
                f"Tool {call.name} uses the run's variables and files, whose changes a recording does not have. "
                "Remove it from agentbook.record(tools=…), so that it runs."
            )
        )
    if isinstance(call, NewToolCall) and call.approval is not None:
        note_asked_call(call.key, call.name)
        return None  # a call that needs approval passes the gate again once it is approved
    try:
        with codec.untrusted():
            if isinstance(origin, BlockCall):
                return _use_of_outcome(matcher.outcome_of(origin))
            with requesting_for(origin.run, origin.redactor):
                return _use_of_message(matcher.result(origin.request(), origin.call, call.name))
    except NotRecorded as error:
        return Halt(error)


def _use_of_message(result: ToolMessage) -> Use:
    if result.error is not None:
        return Use(error=ToolError(result.error.type, result.error.message), source=_SOURCE)
    if result.interrupted is not None:
        return Use(error=OutcomeUnknown(result.interrupted.cause), source=_SOURCE)
    return Use(codec.decode(cast("JsonValue", result.output)), source=_SOURCE)


def _use_of_outcome(outcome: Any) -> Use:
    if "raised" in outcome:
        return Use(error=error_from_stored(outcome["raised"]), source=_SOURCE)
    result = outcome["result"]
    if "error" in result:
        return Use(error=ToolError(result["error"]["type"], result["error"]["message"]), source=_SOURCE)
    payload = cast("dict[str, object]", codec.decode(result))
    output = payload.pop("output")
    if not payload:
        return Use(output, source=_SOURCE)
    payload["is_untrusted"] = True  # the adapter decodes the changes to a tool's context later, when it restores them
    return Use(codec.Encoded(codec.encode({"output": output, "error": None, "payload": payload})), source=_SOURCE)


def _uses_state(call: NewCall) -> bool:
    if isinstance(call.origin, BlockCall) and "starts_from" in call.origin.request:
        return False  # its library's own state, which the recorded result restores
    if isinstance(call, NewStep) and call.role is not None:
        return call.role.starts_from is not None
    return call.starts_from is not None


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
        # Tool results are stored in the following request, so record it whatever the model is.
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
