"""Read and write exchanges (model requests and their replies), from a recording or a run's journal.

Recordings are meant for version control. Each line holds one exchange with only the new messages, and nothing
machine-specific, so changing one reply changes one line.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import cast

from pydantic import JsonValue, ValidationError
from pydantic_core import from_json, to_json

from agentbook.base import system
from agentbook.base.errors import FormatVersion, JournalError
from agentbook.book import LoadedRun, Run
from agentbook.book.run import as_loaded
from agentbook.durable.journal.records import Interruption
from agentbook.history.calls import PROMPT, Call
from agentbook.history.model_requests import serialized
from agentbook.history.run_history import History
from agentbook.models import Message, ModelReply, ModelRequest, ToolMessage, UserMessage
from agentbook.models.messages import restored, stored

VERSION = 1
_HEADER = "agentbook recording"
_writing = threading.Lock()

Json = dict[str, JsonValue]


@dataclass(frozen=True, slots=True)
class Exchange:
    """One model request and its reply. For a sub-agent, `run` is the child's id."""

    run: str
    model: str
    request: ModelRequest
    reply: ModelReply

    @property
    def after(self) -> list[Message]:
        return [*self.request.messages, self.reply.message()]


def add(path: Path, exchange: Exchange) -> None:
    """Store an exchange in a recording, replacing any earlier one at the same position in the same run."""
    with _writing:
        exchanges = read(path) if path.exists() else []  # a child process of the crash simulator may have added some
        places = [_place(other) for other in exchanges]
        if _place(exchange) in places:
            index = places.index(_place(exchange))
            if exchanges[index] == exchange:
                return  # a replayed turn reports the same exchange again
            exchanges[index] = exchange
        else:
            exchanges.append(exchange)
        unfinished = path.with_name(f"{path.name}.{os.getpid()}.part")
        unfinished.write_bytes(b"".join(to_json(line) + b"\n" for line in _lines(exchanges)))
        system.replace(unfinished, path)


def is_recording(path: Path) -> bool:
    with path.open("rb") as file:
        return _HEADER.encode() in file.readline(100)


def read(path: Path) -> list[Exchange]:
    found: list[Exchange] = []
    for number, text in enumerate(path.read_bytes().splitlines(), start=1):
        try:
            line = cast("Json", from_json(text))
            if number == 1:
                if line[_HEADER] != VERSION:
                    raise FormatVersion(
                        f"{path} has format version {line[_HEADER]!r}, but this agentbook reads version {VERSION}."
                    )
                continue
            found.append(_exchange(line, found))
        except (ValueError, KeyError, TypeError, IndexError, ValidationError):
            raise JournalError(f"{path}, line {number}: the file is not a recording, or is corrupt.") from None
    return found


def _place(exchange: Exchange) -> tuple[str, int]:
    return exchange.run, exchange.request.replies


def _lines(exchanges: list[Exchange]) -> Iterator[Json]:
    yield {_HEADER: VERSION}
    for at, exchange in enumerate(exchanges):
        line: Json = {"run": exchange.run, "model": exchange.model}
        messages = exchange.request.messages
        preamble = exchange.request.preamble
        before = next((n for n in reversed(range(at)) if _continues(exchanges[n], exchange)), None)
        if before is not None:
            line["after"] = before
            messages = messages[len(exchanges[before].after) :]
        if before is None or exchanges[before].request.preamble != preamble:
            line["told"] = preamble
        reply = cast("JsonValue", exchange.reply.model_dump(mode="json"))
        yield {**line, "messages": stored(messages), "reply": reply}


def _continues(earlier: Exchange, later: Exchange) -> bool:
    after = earlier.after
    return earlier.run == later.run and later.request.messages[: len(after)] == after


def _exchange(line: Json, before: list[Exchange]) -> Exchange:
    messages = restored(line["messages"])
    preamble = line.get("told")
    if "after" in line:
        earlier = before[cast("int", line["after"])]
        messages = [*earlier.after, *messages]
        if preamble is None:
            preamble = earlier.request.preamble
    request = ModelRequest.model_validate({**cast("Json", preamble), "messages": messages})
    reply = ModelReply.model_validate(line["reply"])
    return Exchange(cast("str", line["run"]), cast("str", line["model"]), request, reply)


def recorded_in(run: Run | LoadedRun) -> list[Exchange]:
    """Return the exchanges of a run and its sub-agents. For a retried turn, only the last attempt counts."""
    tree = as_loaded(run)
    found: list[Exchange] = []
    for part in (tree, *tree.below.values()):
        calls = History(part.filled()).calls
        last_attempt = {call.iteration: call.attempt for call in calls if call.kind == "model"}
        for call in calls:
            if call.kind == "model" and call.step is None and call.attempt == last_attempt[call.iteration]:
                found += _exchanges_of(call)
        found += _exchanges_of_steps([call for call in calls if call.step or call.kind == "input"], part.snapshot.input)
    return found


def _exchanges_of(call: Call) -> Iterator[Exchange]:
    sent = call.request
    end = call.end
    if sent is None or sent.body is not None or end is None or call.status != "completed":
        return
    try:
        reply = ModelReply.model_validate(end.value)
    except ValidationError:
        return  # a handler's own format
    messages = list(map(serialized, sent.messages))
    fields = {name: getattr(sent, name) for name in ModelRequest.model_fields}
    request = ModelRequest.model_validate({**fields, "messages": messages, "tools": sent.declared_tools})
    yield Exchange(call.run, call.name, request, reply)


def _exchanges_of_steps(calls: Sequence[Call], run_input: JsonValue) -> Iterator[Exchange]:
    """Rebuild the exchanges of an agent whose calls are steps. Its instructions and tools are not in the journal."""
    messages: list[Message] = [UserMessage(content=run_input)]
    for call in calls:
        end = call.end
        if end is None:
            continue
        if call.kind == "input" and call.name == PROMPT:
            messages = [UserMessage(content=end.value)]
        elif call.kind == "input":
            source = "steer" if call.name == "steer" else "follow_up"
            messages.append(UserMessage(content=end.value, source=source))
        elif call.kind == "tool":
            if end.error and call.status == "unknown":
                outcome = {"interrupted": Interruption(cause=end.error.message)}
            else:
                outcome = {"error": end.error, "output": end.value}
            messages.append(ToolMessage.model_validate({"call_id": call.call_id or "", "name": call.name, **outcome}))
        elif call.kind == "model" and call.status == "completed":
            fields = {"text": end.value} if isinstance(end.value, str) else end.value
            try:
                reply = ModelReply.model_validate(fields)
            except ValidationError:
                continue  # a client library's own reply object
            yield Exchange(call.run, call.name, ModelRequest(messages=list(messages)), reply)
            messages.append(reply.message())
