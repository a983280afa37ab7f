"""`Request`: what a model call sent, rebuilt from the parts in the journal (internals/journal.md, Requests)."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Iterator
from contextlib import suppress
from html import escape
from typing import Any, cast

from pydantic import Field, JsonValue, ValidationError
from pydantic_core import to_json

from agentbook.base import codec
from agentbook.base.notices import NO_TYPESETTING, printable
from agentbook.durable.journal.model_requests import resolved
from agentbook.durable.journal.records import Record, WithRequest
from agentbook.models import AssistantMessage, Message, ModelRequest, ToolMessage, ToolRequest, ToolSpec, UserMessage
from agentbook.models.messages import arguments_of, restored

_BRIEF = 500
"""The number of characters of each section that `repr` shows, and that HTML shows without folding."""


class Request(ModelRequest):
    """What a model call sent: `Call.request`. It has the attributes of `ModelRequest`, so any model accepts it.

    Secrets are redacted, and HTTP headers are never stored. `repr` shortens long texts, and `print` shows everything.

    Attributes:
        model: The name of the model that received the request.
        server: The host and port to which it was sent, if known. A path other than an API version appears as a digest.
        settings: The model's settings, such as ``temperature``.
        declared_tools: The tools as an `Agent` declared them. `tools` has their schemas in the provider's dialect.
        body: If your own code made the request in a client library's format, that request unchanged. The other
            attributes are then read from it. Otherwise None.

    Example:
        >>> request = run.calls()[0].request
        >>> request.system, request.messages[-1].content
        ('Be brief. When in doubt, be generous.', 'Refund order 42.')
        >>> model = ProviderModel("openai:gpt-6.1-terra", settings=request.settings)
        >>> reply = asyncio.run(model.respond(request))
    """

    model: str = ""
    server: str = ""
    settings: dict[str, JsonValue] = Field(default_factory=dict[str, JsonValue])
    declared_tools: list[ToolSpec] = Field(default_factory=list[ToolSpec])
    body: dict[str, JsonValue] | None = None

    def __repr__(self) -> str:
        return self._text(_BRIEF)

    def __str__(self) -> str:
        return self._text(None)

    def sections(self) -> Iterator[tuple[str, str]]:
        """Yield a label and the unescaped text for the model, server, settings, instructions, each tool and message."""
        yield "model", self.model
        if self.server:
            yield "server", self.server
        if self.settings:
            yield "settings", ", ".join(f"{name}={_json(value)}" for name, value in self.settings.items())
        if self.system:
            yield "instructions", self.system
        for tool in self.tools:
            yield f"tool {tool.name}", f"{tool.description}\n{_json(tool.schema)}".lstrip()
        yield from map(_section, self.messages)

    def _text(self, limit: int | None) -> str:
        lines: list[str] = []
        for label, text in self.sections():
            shown = text
            if limit is not None and len(text) > limit:
                shown = f"{text[:limit]}… ({len(text):,} characters)"
            lines += [printable(label).replace("\n", "\\n") + ":", textwrap.indent(printable(shown), "  ")]
        return "\n".join(lines)

    def _repr_html_(self) -> str:
        style = "text-align:left;vertical-align:top;white-space:pre-wrap;overflow-wrap:break-word"
        rows: list[str] = []
        for label, text in self.sections():
            shown = escape(printable(text))
            if len(text) > _BRIEF:
                summary = f"{escape(printable(text[:100]))}… ({len(text):,} characters)"
                shown = f"<details><summary>{summary}</summary>{shown}</details>"
            heading = f'<th scope="row" style="{style};flex:none;width:16em">{escape(printable(label))}</th>'
            cell = f'<td style="{style};flex:1 1 22em;contain:inline-size">{shown}</td>'
            rows.append(f'<tr style="display:flex;flex-wrap:wrap">{heading}{cell}</tr>')
        table = f'<table aria-label="Model request" style="table-layout:auto;width:100%">{"".join(rows)}</table>'
        # Like `guarded` in the views. Every text is already `printable`, so it has no direction override.
        return f'<div class="{" ".join(NO_TYPESETTING)}">{table}</div>'


def serialized(message: Message) -> Message:
    """Return a message of a `Request` with its values serialized, as an agent holds it."""
    encoded = {name: codec.encode(value) for name, value in message if name in ("content", "output")}
    return message.model_copy(update=encoded)


def _section(message: Message) -> tuple[str, str]:
    if isinstance(message, UserMessage):
        label = "note" if message.source == "note" else "user"
        return label, _as_text(message.content)
    if isinstance(message, AssistantMessage):
        calls = [f"calls {call.name}({_json(call.input)})" for call in message.tool_calls]
        return "assistant", "\n".join(filter(None, [message.text, *calls]))
    if message.error is not None:
        return f"error of {message.name}", f"{message.error.type}: {message.error.message}"
    if message.interrupted is not None:
        return f"unknown outcome of {message.name}", _json(message.interrupted)
    return f"result of {message.name}", _as_text(message.output)


def _as_text(value: object) -> str:
    return value if isinstance(value, str) else _json(value)


def _json(value: object) -> str:
    return to_json(value).decode()


class RequestLog:
    """The requests of one journal. They are rebuilt on demand, so adding a record costs almost nothing.

    Args:
        keys: the keys of all parts in the order of their first use, if only some of the records will be added.
    """

    def __init__(self, keys: Iterable[str] = ()) -> None:
        self._records: dict[int, Record] = {}
        self._first_use = dict.fromkeys(keys, 0)
        self._messages: dict[str, Message] = {}

    def add(self, record: Record) -> None:
        """Add a record, or replace one with a copy whose large values have been loaded."""
        self._records[record.seq] = record
        if not isinstance(record, WithRequest):
            return
        for key in record.parts or ():
            if isinstance(key, str) and not self._first_use.get(key):
                self._first_use[key] = record.seq

    def parts(self, record: WithRequest) -> list[Any]:
        """Return the serialized options, tools and messages of a record's request; an empty list if one is missing."""
        try:
            return [self._stored_part(key) for key in self._keys(record)]
        except (LookupError, ValueError):
            return []

    def request(self, record: WithRequest, model: str) -> Request | None:
        """Rebuild the request of a record. Return None if it was not recorded, or if a part is missing."""
        try:
            options_key, tools_key, *message_keys = self._keys(record)
            options = self._part(options_key)
            tools = self._part(tools_key)
            if "body" in options:
                raw_messages = [self._part(key) for key in message_keys]
                return _from_body(model, options["body"], options["field"], tools, raw_messages)
            messages = [self._message(key) for key in message_keys]
        except (LookupError, ValueError):
            return None
        declared = [ToolSpec(tool["name"], tool["description"], tool.pop("declared", tool["schema"])) for tool in tools]
        request = Request(model=model, tools=tools, declared_tools=declared, **options)
        return request.model_copy(update={"messages": messages})  # each was validated once, and a long run has many

    def _keys(self, record: WithRequest) -> list[str]:
        """Return the keys of a request's parts. A range stands for known keys, in the order of their first use."""
        known = list(self._first_use)
        keys: list[str] = []
        for part in record.parts or ():
            if isinstance(part, str):
                keys.append(part)
            else:
                keys += [known[number] for number in range(*part)]
        return keys

    def _message(self, key: str) -> Message:
        if key not in self._messages:  # most messages recur in every later request
            self._messages[key] = restored([self._part(key)])[0]
        return self._messages[key]

    @codec.untrusted()
    def _part(self, key: str) -> Any:
        return codec.decode(self._stored_part(key))

    def _stored_part(self, key: str) -> JsonValue:
        part = cast("Any", self._records[self._first_use[key]]).sent[key]
        return resolved(part, self._records)


def _from_body(model: str, rest: dict[str, Any], field: str | None, tools: Any, raw_messages: list[Any]) -> Request:
    """Read a request in agentbook's, OpenAI's or Anthropic's JSON format."""
    body = {**rest}
    if field:
        body[field] = raw_messages
    if tools is not None:
        body["tools"] = tools
    system = [rest.pop(name) for name in ("system", "instructions") if rest.get(name)]
    if not raw_messages:
        raw_messages = [rest.pop(name) for name in ("input", "prompt", "contents") if rest.get(name)]
    messages: list[Message] = []
    names: dict[str, str] = {}
    for raw in raw_messages:
        match raw:
            case {"role": "system" | "developer", "content": content}:
                system.append(content)
            case _:
                messages.append(_message(raw, names))
    specs: list[ToolSpec] = []
    if isinstance(tools, list):
        specs = [_tool(tool) for tool in cast("list[Any]", tools)]
    settings = {name: value for name, value in rest.items() if name != "model" and value is not None}
    instructions = "\n\n".join(map(_as_text, system))
    return Request(model=model, system=instructions, messages=messages, tools=specs, settings=settings, body=body)


def _message(raw: Any, names: dict[str, str]) -> Message:
    """Convert a message. One in an unknown format becomes the content of a note. `names` collects the called tools."""
    with suppress(ValidationError):
        return restored([raw])[0]
    try:
        if raw["role"] == "tool":
            id_ = raw["tool_call_id"]
            return ToolMessage(call_id=id_, name=names.get(id_, "tool"), output=raw["content"])
        if raw["role"] == "assistant":
            calls = [_tool_request(call, names) for call in raw.get("tool_calls") or ()]
            text = raw.get("content")
            if text:
                text = _as_text(text)
            return AssistantMessage(text=text, tool_calls=calls)
        return UserMessage(content=raw["content"])
    except (LookupError, TypeError, AttributeError, ValidationError):
        source = "input" if isinstance(raw, str) else "note"
        return UserMessage(content=raw, source=source)


def _tool_request(raw: Any, names: dict[str, str]) -> ToolRequest:
    id_ = raw["id"]
    function = raw["function"]
    name = names.setdefault(id_, function["name"])
    return ToolRequest(id=id_, name=name, input=arguments_of(function["arguments"]))


def _tool(raw: Any) -> ToolSpec:
    match raw:
        case {"function": {"name": str()} as inner}:
            return _tool(inner)
        case {"name": str(name)}:
            description = str(raw.get("description") or "")
            for key in ("parameters", "input_schema", "schema"):
                if isinstance(raw.get(key), dict):
                    return ToolSpec(name, description, raw[key])
            return ToolSpec(name, description, {})
        case _:
            return ToolSpec(_as_text(raw), "", {})
