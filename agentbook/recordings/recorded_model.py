"""`RecordedModel`: a model that answers as a recorded run did, without a key and without a network.

`Replies` finds the recorded reply to a request. A request that was not recorded is refused, and the error says what has
changed in it.
"""

from __future__ import annotations

import asyncio
import difflib
import json
import re
from collections.abc import AsyncGenerator, Sequence
from dataclasses import replace
from functools import cached_property
from os import PathLike
from pathlib import Path
from typing import TypeVar, cast

from pydantic import JsonValue
from pydantic_core import from_json, to_json

from agentbook import codec
from agentbook.book import LoadedRun, Run
from agentbook.book.export import load
from agentbook.errors import ConfigError, NotRecorded
from agentbook.ids import BOOK_PREFIX, root_of
from agentbook.models import Message, ModelReply, ModelRequest, ToolMessage
from agentbook.models.model import RECORDED, as_recorded, asking_run
from agentbook.models.readable import as_read
from agentbook.models.scripted import words
from agentbook.recordings.exchanges import Exchange, is_recording, read, recorded_in

_MOST_PARTS = 4
_MOST_LINES = 12
_WIDEST = 200

Told = TypeVar("Told", ModelRequest, ModelReply)

_AGAIN = "Record it again: run it once with the live model, and export that run (`run.export(path)`)."


class RecordedModel:
    """A model that gives the recorded replies of a run, or of its sub-agents.

    The reply is chosen by the *request*, as a `ScriptedModel` chooses its own: the same conversation gets the same
    reply in every process, whoever asked before. A request that was not recorded is refused, with what changed.

    Args:
        source: a file that `Run.export` or `agentbook.record` wrote, or a run.
        strict: False takes the reply that is next in the conversation, whatever was said: for tools whose results
            differ each time.
        stream: seconds between the words of a text, which are shown while they come; None shows it all at once.
        name: what records and views call it; the recorded model's name and ``(recorded)`` if left out.

    Raises:
        ConfigError: no agent's model was asked in it.
        JournalError: the file is no exported run.

    Example:
        >>> from agentbook import Agent, RecordedModel
        >>> agent = Agent("billing", model=RecordedModel("order-42.jsonl"))  # doctest: +SKIP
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
            self.source, exchanges = f"run {source.id}", recorded_in(source)
        else:
            file = Path(source)
            self.source, exchanges = str(source), read(file) if is_recording(file) else recorded_in(load(file))
        if not exchanges:
            raise ConfigError(f"{self.source} holds no reply of an agent's model: there is nothing to replay")
        self.name = name or f"{exchanges[0].model.removesuffix(RECORDED)}{RECORDED}"
        self._replies = Replies(exchanges, self.source, _AGAIN, strict=strict)
        self._pace = stream

    async def respond(self, request: ModelRequest) -> ModelReply:
        """Give the recorded reply.

        Raises:
            NotRecorded: this request was not recorded; the text says what changed.
        """
        return self._replies.due(request, asking_run())

    async def stream(self, request: ModelRequest) -> AsyncGenerator[str | ModelReply, None]:
        """The same, and its text before it. Raises as `respond`."""
        reply = self._replies.due(request, asking_run())
        if self._pace is not None and reply.text:
            for word in words(reply.text)[:-1]:
                yield word
                await asyncio.sleep(self._pace)
        yield reply

    def __repr__(self) -> str:
        return f"RecordedModel({self.source!r}, {len(self._replies)} replies)"


class Replies:
    """Recorded exchanges, found by what is asked.

    Args:
        exchanges: in the order in which they were recorded.
        source: where they are from, for errors.
        again: how to record again, for errors.
        strict: whether a request must be as it was recorded.
    """

    def __init__(self, exchanges: Sequence[Exchange], source: str, again: str, *, strict: bool = True) -> None:
        self._stored = list(exchanges)
        self._source = source
        self._again = again
        self._strict = strict
        self._roots = list(dict.fromkeys(each.run.partition("~")[0] for each in exchanges))
        self._asked: dict[tuple[str, str], list[str]] = {}

    def __len__(self) -> int:
        return len(self._stored)

    @cached_property
    def _exchanges(self) -> list[Exchange]:
        """With the requests as a model reads them. Not before one is asked: the classes in them are known by then."""
        return [
            replace(each, request=ModelRequest.model_validate(as_read(each.request).model_dump()))
            for each in self._stored
        ]

    @cached_property
    def _by_form(self) -> dict[str, list[Exchange]]:
        found: dict[str, list[Exchange]] = {}
        for exchange in self._exchanges:
            found.setdefault(_form(exchange.request, exchange.run), []).append(exchange)
        return found

    def due(self, request: ModelRequest, run: str) -> ModelReply:
        """The reply to a request.

        Args:
            run: the run that asks; empty if none does.

        Raises:
            NotRecorded: there is none.
        """
        request = as_recorded(request)
        exchange = self._found(request, run)
        return _renamed(exchange.reply, exchange.run, run, _book_in(request, run))

    def result(self, request: ModelRequest | None, call: int | str | None, tool: str) -> ToolMessage:
        """Return the recorded result of a call of `tool`; `request` and `call` as in `ToolOrigin`.

        Raises:
            NotRecorded: the request is not recorded, nor one after it, or its reply has no such call.
        """
        for index, result in enumerate(() if request is None else self._results(request)):
            if result.role == "tool" and call in (index, result.call_id):
                return result
        raise NotRecorded(
            f"the recording cannot answer for this call of {tool}: the model did not ask for it in this agent.run. "
            "Take the tool out of the recording's tools, and it runs"
        )

    def _results(self, request: ModelRequest) -> Sequence[Message]:
        request, run = as_recorded(as_read(request)), asking_run()
        exchange = self._found(request, run)
        calls, begin = exchange.reply.tool_calls, len(exchange.after)
        for later, stored in zip(self._exchanges, self._stored, strict=True):
            if later.run == exchange.run and _begins(exchange, later.request):
                told = _renamed(stored.request, stored.run, run, _book_in(request, run)).messages
                return told[begin : begin + len(calls)]
        names = ", ".join(call.name for call in calls)
        raise NotRecorded(f"{self._source} ends before a model was told the result of {names}. {self._again}")

    def _found(self, request: ModelRequest, run: str) -> Exchange:
        form = self._form_of(request, run)
        exchange = self._chosen(form, run) if form in self._by_form else None
        if exchange is None and not self._strict:
            exchange = self._next(request, run)
        if exchange is None:
            raise self._refusal(request, run)
        return exchange

    def _form_of(self, request: ModelRequest, run: str) -> str:
        # Asked outside of a run, it may be a recorded run's own.
        forms = [_form(request, each) for each in ([run] if run else self._roots)]
        return next((form for form in forms if form in self._by_form), forms[0])

    def _chosen(self, form: str, run: str) -> Exchange:
        """Of several that were asked the same, the one of this run, else of its place below the root, else in order."""
        found = self._by_form[form]
        mine = [each for each in found if each.run == run]
        if mine:
            return mine[-1]
        near = [each for each in found if _below(each.run) == _below(run)] or found
        asked = self._asked.setdefault((form, _below(run)), [])
        if run not in asked:
            asked.append(run)
        return near[min(asked.index(run), len(near) - 1)]

    def _next(self, request: ModelRequest, run: str) -> Exchange | None:
        due = [each for each in self._as_in(run, request) if each.request.replies == request.replies]
        return max(due, key=lambda each: (_below(each.run) == _below(run), _likeness(each, request)), default=None)

    def _as_in(self, run: str, request: ModelRequest) -> list[Exchange]:
        book = _book_in(request, run)
        return [
            replace(
                each,
                request=_renamed(each.request, each.run, run, book),
                reply=_renamed(each.reply, each.run, run, book),
            )
            for each in self._exchanges
        ]

    def _refusal(self, request: ModelRequest, run: str) -> NotRecorded:
        nearest = self._next(request, run)
        ended = max((_begins(each, request) for each in self._as_in(run, request)), default=0)
        if nearest is None or ended > _likeness(nearest, request)[0]:
            return NotRecorded(
                f"{self._source} ends before this: the conversation asks for reply {request.replies + 1}, which was "
                f"not recorded. {self._again}"
            )
        changed = changes(nearest.request, request)
        return NotRecorded(
            f"{self._source} holds no answer to this request, since it has changed (- recorded, + now):\n{changed}\n"
            f"{self._again}",
            changed,
        )


def _below(run: str) -> str:
    return run.partition("~")[2]


def _form(request: ModelRequest, run: str) -> str:
    """A request as it is compared. The keys of calls begin with the ids of book and run, which say nothing of it."""
    text = codec.canonical(codec.encode(request.model_dump(), "request")).decode("utf-8", "surrogatepass")
    return _keys_of(run).sub("<run>", text) if run else text


def _renamed(told: Told, old: str, new: str, book: str) -> Told:
    if not old or not new:
        return told
    text = to_json(told).decode()
    renamed = _keys_of(old).sub(lambda key: (book if key[1] else "") + root_of(new), text)
    return told if renamed == text else type(told).model_validate(from_json(renamed))


def _book_in(request: ModelRequest, run: str) -> str:
    return max(_keys_of(run).findall(to_json(request).decode()), default="")


def _keys_of(run: str) -> re.Pattern[str]:
    return re.compile(rf"(?:({BOOK_PREFIX})|(?<![\w~-])){re.escape(root_of(run))}(?=[.~])")


def _likeness(exchange: Exchange, request: ModelRequest) -> tuple[int, bool, bool]:
    """How much of a conversation is as recorded: messages from its beginning, then instructions and tools."""
    old, new = exchange.request, request
    same = 0
    for mine, theirs in zip(old.messages, new.messages, strict=False):
        if mine != theirs:
            break
        same += 1
    return same, old.system == new.system, old.tools == new.tools


def _begins(exchange: Exchange, request: ModelRequest) -> int:
    """How many messages of a request an exchange ends with, if the request goes on from there; else 0."""
    after = exchange.after
    return len(after) if request.messages[: len(after)] == after else 0


def changes(recorded: ModelRequest, attempted: ModelRequest) -> str:
    """The parts of a request that differ, each with its lines: ``-`` as recorded, ``+`` as it is now.

    Empty if they say the same.
    """
    old, new = _parts(recorded), _parts(attempted)
    told: list[str] = []
    for name in [*old, *(name for name in new if name not in old)]:
        if old.get(name) != new.get(name):
            told.append(f"{name}:\n{_difference(old.get(name, ''), new.get(name, ''))}")
    if len(told) > _MOST_PARTS:
        told[_MOST_PARTS:] = [f"… and {len(told) - _MOST_PARTS} more that differ"]
    return "\n".join(told)


def _parts(request: ModelRequest) -> dict[str, str]:
    fields = cast("dict[str, JsonValue]", codec.encode(request.model_dump(), "request"))
    messages = cast("list[dict[str, JsonValue]]", fields.pop("messages"))
    tools = cast("list[dict[str, JsonValue]]", fields.pop("tools"))
    parts = {"the instructions": _text(fields.pop("system"))}
    parts |= {f"tool {tool['name']}": _text(tool) for tool in tools}
    # What a request may hold beside: it is compared without this module knowing of it.
    parts |= {name: _text(value) for name, value in fields.items() if value not in (None, [], {}, "")}
    return parts | {f"message {number} ({_who(each)})": _text(each) for number, each in enumerate(messages, start=1)}


def _who(message: dict[str, JsonValue]) -> str:
    if message["role"] == "tool":
        return f"the result of {message['name']}"
    return "of the model" if message["role"] == "assistant" else f"{message.get('source', message['role'])}"


def _text(value: JsonValue) -> str:
    if isinstance(value, str):
        return value
    if isinstance(value, dict):
        value = {name: each for name, each in value.items() if each not in (None, [], {})}
    return json.dumps(value, indent=1, ensure_ascii=False)


def _difference(old: str, new: str) -> str:
    lines = [
        f"  {line[0]} {_clipped(line[2:])}"
        for line in difflib.ndiff(old.splitlines(), new.splitlines())
        if line[:2] in ("- ", "+ ")
    ]
    if len(lines) > _MOST_LINES:
        lines[_MOST_LINES:] = [f"  … {len(lines) - _MOST_LINES} more lines"]
    return "\n".join(lines)


def _clipped(line: str) -> str:
    return line if len(line) <= _WIDEST else f"{line[: _WIDEST - 1]}…"
