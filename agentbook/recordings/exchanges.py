"""Read and write exchanges (requests and their replies), from a recording or a run's journal.

Recordings are meant for version control. Each line holds one exchange with only the new messages, and nothing
machine-specific, so changing one reply changes one line.
"""

from __future__ import annotations

import threading
from collections.abc import Generator, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, cast

from pydantic import JsonValue, ValidationError
from pydantic_core import from_json, to_json

from agentbook.base import codec, system
from agentbook.base.errors import AgentbookError, JournalError
from agentbook.base.file_writing import FileKind, append_line, check_target, user_file
from agentbook.base.ids import other_format, root_of, this_version
from agentbook.base.text_decoding import json_lines
from agentbook.book import LoadedRun, Run
from agentbook.book.run import as_loaded
from agentbook.durable.journal.error_locations import warn
from agentbook.durable.journal.records import Interruption
from agentbook.history.calls import PROMPT, Call
from agentbook.history.model_requests import serialized
from agentbook.history.run_history import History
from agentbook.models import Message, ModelReply, ModelRequest, ToolMessage, UserMessage
from agentbook.models.messages import restored, stored
from agentbook.models.model import BlockCall

VERSION = 1
_HEADER = "agentbook recording"
RECORDING = FileKind("a recording", r'\{\s*"agentbook recording"')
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


@dataclass(frozen=True, slots=True)
class BlockExchange:
    """One HTTP request of a block, or a tool call. The only key of `outcome` is its kind, such as ``reply``."""

    call: BlockCall
    outcome: Json

    @property
    def run(self) -> str:
        return self.call.run


AnyExchange = Exchange | BlockExchange


class RecordingFile:
    """A recording that is being written, perhaps by several processes. Thread-safe."""

    def __init__(self, path: Path) -> None:
        check_target(path, RECORDING)
        self._path = path
        self._exchanges: list[AnyExchange] = []
        self._places: dict[Hashable, int] = {}
        self._by_root: dict[str, list[int]] = {}  # so that a batch's row is not compared with all the others
        self._version: object = None

    def exchanges(self) -> list[AnyExchange]:
        if not self._path.exists():
            return []
        with self._current():
            return list(self._exchanges)

    def add(self, exchange: AnyExchange) -> None:
        """Store an exchange, replacing any earlier one at the same position in the same run.

        If that fails, keep the file as it is and warn. An error would fail a run whose answer is in its journal.
        """
        try:
            self._add(exchange)
        except (AgentbookError, OSError) as error:
            warn(
                f"An answer of run {exchange.run} is missing from the recording {self._path.name}. To add it from "
                f"the journal, select the recording again and rerun the cell.\n{error}"
            )

    def _add(self, exchange: AnyExchange) -> None:
        with self._current():
            place = _place(exchange)
            exchange = _as_stored(exchange)
            index = self._places.get(place)
            if any(self._exchanges[other] == exchange for other in self._by_root.get(root_of(exchange.run), ())):
                return  # a replayed turn reports the same exchange again
            if index is None:
                self._places[place] = len(self._exchanges)
                self._append(exchange)
            elif _is_failure(self._exchanges[index]) or not _is_failure(exchange):
                self._exchanges[index] = exchange
                self._rewrite()

    def _append(self, exchange: AnyExchange) -> None:
        self._by_root.setdefault(root_of(exchange.run), []).append(len(self._exchanges))
        self._exchanges.append(exchange)
        if len(self._exchanges) == 1:
            self._rewrite()
            return
        append_line(self._path, self._line(len(self._exchanges) - 1))

    def _rewrite(self) -> None:
        lines = [self._line(at) for at in range(len(self._exchanges))]
        with user_file(self._path, RECORDING) as file:
            file.writelines([to_json({_HEADER: VERSION, "writer": this_version()}) + b"\n", *lines])

    def _line(self, at: int) -> bytes:
        exchange = self._exchanges[at]
        of_root = self._by_root[root_of(exchange.run)]
        earlier = ((index, self._exchanges[index]) for index in reversed(of_root) if index < at)
        if isinstance(exchange, Exchange):
            return to_json(_model_line(exchange, earlier)) + b"\n"
        return to_json(_block_line(exchange, earlier)) + b"\n"

    @contextmanager
    def _current(self) -> Generator[None]:
        """Keep other writers away, and read what they have written."""
        with _writing, system.temporary_lock(self._path.with_name(f"{self._path.name}.lock")):
            version = self._version
            self._version = None  # after a failed write, the file is read again
            if version != self._stamp():
                self._exchanges = read(self._path) if self._path.exists() else []
                self._places = {_place(exchange): index for index, exchange in enumerate(self._exchanges)}
                self._by_root = {}
                for index, exchange in enumerate(self._exchanges):
                    self._by_root.setdefault(root_of(exchange.run), []).append(index)
            yield
            self._version = self._stamp()

    def _stamp(self) -> tuple[int, ...]:
        if not self._path.exists():
            return ()
        found = self._path.stat()
        return found.st_ino, found.st_size, found.st_mtime_ns


def read(path: Path) -> list[AnyExchange]:
    found: list[AnyExchange] = []
    for index, (number, text) in enumerate(json_lines(path)):
        try:
            line = cast("Json", from_json(text))
            if index == 0:
                if line[_HEADER] != VERSION:
                    raise other_format(str(path), line[_HEADER], line.get("writer"), readable=VERSION)
                continue
            found.append(_block_exchange(line, found) if "outcome" in line else _exchange(line, found))
        except (ValueError, KeyError, TypeError, IndexError, AttributeError, ValidationError):
            raise JournalError(
                f"{path}, line {number}: the file is not a recording, or is corrupt. Each line must be one JSON "
                "object, as agentbook has written it. Restore the file, or delete it and record again."
            ) from None
    return found


def _place(exchange: AnyExchange) -> Hashable:
    if isinstance(exchange, Exchange):
        return exchange.run, exchange.request.replies
    # A block keeps its id after an edit, and a notebook may run both versions.
    return exchange.run, codec.digest(exchange.call.request), exchange.call.number


def _as_stored(exchange: AnyExchange) -> AnyExchange:
    if isinstance(exchange, BlockExchange):
        return exchange
    return replace(exchange, request=exchange.request.model_copy(update={"removed_replies": 0}))


def _is_failure(exchange: AnyExchange) -> bool:
    return isinstance(exchange, BlockExchange) and "failure" in exchange.outcome


def _model_line(exchange: Exchange, earlier: Iterable[tuple[int, AnyExchange]]) -> Json:
    line: Json = {"run": exchange.run, "model": exchange.model}
    messages = exchange.request.messages
    preamble = exchange.request.preamble
    earlier_preamble = None
    for index, other in earlier:
        if isinstance(other, Exchange) and messages[: len(other.after)] == other.after:
            line["after"] = index
            messages = messages[len(other.after) :]
            earlier_preamble = other.request.preamble
            break
    if preamble != earlier_preamble:
        line["told"] = preamble
    reply = cast("JsonValue", exchange.reply.model_dump(mode="json"))
    return {**line, "messages": stored(messages), "reply": reply}


def _block_line(exchange: BlockExchange, earlier: Iterable[tuple[int, AnyExchange]]) -> Json:
    line: Json = {"run": exchange.run, "request": exchange.call.request}
    for index, other in earlier:
        appended = isinstance(other, BlockExchange) and _appended(other.call.request, exchange.call.request)
        if appended:
            line = {"run": exchange.run, "after": index, "appended": appended}
            break
    if exchange.call.number:
        line["number"] = exchange.call.number
    return {**line, "outcome": exchange.outcome}


def _appended(earlier: Json, later: Json) -> Json:
    """Return the new items of each list, if two requests differ in nothing else. Otherwise return no fields."""
    if earlier.keys() != later.keys():
        return {}
    appended: Json = {}
    for name, value in later.items():
        before = earlier[name]
        if not (isinstance(before, list) and isinstance(value, list) and len(before) < len(value)):
            if not codec.equal(before, value):
                return {}
        elif codec.equal(before, value[: len(before)]):
            appended[name] = value[len(before) :]
        else:
            return {}
    return appended


def _block_exchange(line: Any, before: list[AnyExchange]) -> BlockExchange:
    if "after" in line:
        request: Any = dict(cast("BlockExchange", before[line["after"]]).call.request)
        for name, items in line["appended"].items():
            request[name] = request[name] + items
    else:
        request = dict(line["request"])
    return BlockExchange(BlockCall(line["run"], request, line.get("number", 0)), dict(line["outcome"]))


def _exchange(line: Json, before: list[AnyExchange]) -> Exchange:
    messages = restored(line["messages"])
    preamble = line.get("told")
    if "after" in line:
        earlier = cast("Exchange", before[cast("int", line["after"])])
        messages = [*earlier.after, *messages]
        if preamble is None:
            preamble = earlier.request.preamble
    with codec.untrusted():
        fields = cast("Json", codec.decode(preamble))  # a schema's `$defs` and `$ref` are stored escaped
    request = ModelRequest.model_validate({**fields, "messages": messages})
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
