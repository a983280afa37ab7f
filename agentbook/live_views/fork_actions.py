"""The card's forks: what the user may edit of a call, the fork that results, and its comparison."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, cast

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.errors import UsageError
from agentbook.base.ids import try_number
from agentbook.book import Run
from agentbook.book.forks import forking
from agentbook.book.forks.compare import Comparison, compare_named
from agentbook.durable.journal.payloads import unspilled
from agentbook.durable.journal.records import Question
from agentbook.durable.runs import storage
from agentbook.history.calls import Call
from agentbook.history.exchanges import by_message, counterpart
from agentbook.models.files import Attachment
from agentbook.models.plain_values import as_json, of_stored, placeholder, without_attachments
from agentbook.reuse.forks import ForkChange, fork_id
from agentbook.reuse.originals import check_point
from agentbook.views.card import Frame
from agentbook.views.chat import forms
from agentbook.views.messages import Message, to_json

_TYPED = "Your code receives this value as a Python object, which text cannot replace. To change it, use run.fork(…)."
_TOO_LARGE = "This value is too large to edit here. To change it, use run.fork(…)."
_OWN_REQUEST = "Your code or its library builds this request. Edit the instructions there, or edit the Response here."


@dataclass(frozen=True, slots=True)
class _Editable:
    """A value as the card shows it.

    Attributes:
        argument: the field of `ForkChange` that takes the edited value.
        attachments: the pictures and files for which `value` has placeholders.
        refusal: the reason why the value cannot be edited. The call can still be made again.
        schema: the JSON Schema of an answer.
    """

    label: str
    value: JsonValue = None
    argument: str = "value"
    attachments: list[Attachment] = field(default_factory=list[Attachment])
    refusal: str = ""
    schema: JsonValue = None

    @property
    def form_field(self) -> forms.FormField:
        return forms.field_of("value", self.value, self.label, self.schema)


async def edit_or_fork(run: Run, message: Mapping[str, object], by: str | None = None) -> Message:
    """Answer ``edit`` with the field of a form, or ``fork`` with the id of the fork that it has started.

    The message has the call's `position`, which is empty for the run's input, and the open `tab` of its panel.
    """
    done: Message = {"type": "done", "id": str(message.get("id"))}
    position = str(message.get("position", ""))
    point = None
    if position:
        calls = await asyncio.to_thread(run.calls)
        point = calls.find(position)
    editable = await _editable(run, point, on_request=message.get("tab") == "request")
    if message.get("type") == "edit":
        return done | _form(editable)
    if not message.get("request"):
        raise UsageError("A fork needs a `request` id, so that a repeated message starts no second fork.")
    change = ForkChange(fork_id(run.id, str(message["request"])), point)
    if "value" in message:
        if editable.refusal:
            raise UsageError(editable.refusal)
        edited = editable.form_field.read(str(message["value"]), editable.schema)
        change = replace(change, **{editable.argument: _with_attachments(edited, editable.attachments)})
    elif point is not None and point.kind == "input":  # without a value, the fork would drop the message
        change = replace(change, value=_with_attachments(editable.value, editable.attachments))
    await forking.fork(run.book.core, run.id, change, elsewhere=by is not None)
    return {**done, "run": change.run_id}


async def compare_with_other(run: Run, frame: Frame, message: str | None = None) -> Comparison:
    """Compare a fork with its original, or a try with the one before it (the first with the next).

    Of two tries, only the answers to `message` are compared, if both have one.
    """
    if frame.original is not None:
        return await asyncio.to_thread(compare_named, {"Original": Run(run.book, frame.original), "Fork": run})
    other = frame.tries and (frame.tries.previous or frame.tries.next)
    if not other:
        raise UsageError(f"Run {run.id} has no other try to compare it with.")
    other_message = await message_in(Run(run.book, other), run, message)
    messages: dict[str, str] = {}
    if message is not None and other_message is not None:
        messages = {run.id: message, other: other_message}
    named = {f"Try {try_number(id_)}": Run(run.book, id_) for id_ in sorted([run.id, other], key=try_number)}
    return await asyncio.to_thread(compare_named, named, messages)


async def message_in(other: Run, run: Run, message: str | None) -> str | None:
    """Return the message of another try that stands for a `message` of `run`; None if it has none."""
    if message is None:
        return None
    own = by_message(await asyncio.to_thread(run.calls))
    return counterpart(message, own, by_message(await asyncio.to_thread(other.calls)))


def _form(editable: _Editable) -> Message:
    if editable.refusal:
        return {"refusal": editable.refusal}
    described = editable.form_field
    if len(described.text) > forms.LONGEST:
        return {"refusal": _TOO_LARGE}
    return {"field": to_json(described)}


async def _editable(run: Run, point: Call | None, *, on_request: bool) -> _Editable:
    """Return what the user edits of a call, or of the run's input if `point` is None."""
    connection = run.book.core.connection
    snapshot = (await storage.require(connection, run.id)).snapshot
    if snapshot.is_block:
        raise UsageError(f"A cell executes this run. Call book.get({run.id!r}).fork(…), and run the cell with that id.")
    if point is None:
        stored = await unspilled(connection, run.id, snapshot.input)
        describe = _read_by_model if snapshot.what == "agent" else _read_by_code
        return replace(describe("Input", stored), argument="input")
    check_point(point)
    of_agent = snapshot.what == "agent" or point.run != run.id
    if point.kind == "model":
        if on_request:
            return _instructions(point, of_agent=of_agent)
        return _reply(point)
    stored = point.end.value if point.end else None
    if point.kind == "input":
        return _read_by_model("Message", stored)
    if point.kind == "tool" and (of_agent or point.call_id is not None):
        error = point.error
        if error:
            return _read_by_model("Result", f"{error.type}: {error.message}")
        return _read_by_model("Result", stored)
    asked = point.events[0].record
    if isinstance(asked, Question):
        return replace(_read_by_code("Answer", stored), schema=asked.schema_)
    return _read_by_code("Result", stored)


def _instructions(call: Call, *, of_agent: bool) -> _Editable:
    request = call.request
    is_adapters = call.step is not None
    if request is None or is_adapters or not of_agent:
        return _Editable("Instructions", refusal=_OWN_REQUEST)
    return _Editable("Instructions", request.system, argument="instructions")


def _reply(call: Call) -> _Editable:
    """Return a model's text, or else its tool calls without their ids."""
    reply: Any = call.output
    if not isinstance(call.output, dict) or not call.output.keys() >= {"text", "tool_calls"}:
        return _read_by_code("Response", call.end.value if call.end else None)
    calls: JsonValue = [{"name": requested["name"], "input": requested["input"]} for requested in reply["tool_calls"]]
    if calls:
        return _Editable("Response", {"tool_calls": calls})
    return _Editable("Response", reply["text"])


def _read_by_model(label: str, stored: JsonValue) -> _Editable:
    attachments: list[Attachment] = []
    with codec.untrusted():
        read = without_attachments(of_stored(stored), attachments)
    return _Editable(label, as_json(read), attachments=attachments)


def _read_by_code(label: str, stored: JsonValue) -> _Editable:
    read = _read_by_model(label, stored)
    is_plain = codec.encode(read.value) == stored
    return read if is_plain else _Editable(label, refusal=_TYPED)


def _with_attachments(value: object, attachments: list[Attachment]) -> object:
    """Reverse `without_attachments` for the placeholders that the user has kept."""
    match value:
        case str():
            placeholders = {placeholder(item, number): item for number, item in enumerate(attachments, 1)}
            return placeholders.get(value, value)
        case list():
            return [_with_attachments(item, attachments) for item in cast("list[object]", value)]
        case dict():
            return {
                name: _with_attachments(item, attachments) for name, item in cast("dict[str, object]", value).items()
            }
        case _:
            return value
