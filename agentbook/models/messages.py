"""Provider-neutral messages, requests and replies."""

from __future__ import annotations

import functools
import re
from base64 import b64decode, b64encode
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, Self, cast

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    JsonValue,
    SerializerFunctionWrapHandler,
    TypeAdapter,
    field_validator,
    model_serializer,
    model_validator,
)
from pydantic_core import from_json

from agentbook.base import codec
from agentbook.base.codec.scalars import is_text
from agentbook.base.errors import ConfigError, ModelError
from agentbook.base.nested_values import with_leaves
from agentbook.durable.calls.tool_call_types import ToolCall
from agentbook.durable.journal.records import ErrorInfo, Interruption

FINAL_ANSWER = "final_answer"
"""The name of the tool through which a model returns structured output."""

UNKNOWN_CALL = (
    "Outcome unknown: this call may have taken effect ({cause}). Do not call it again. Tell the user that it must be "
    "checked."
)

PYDANTIC_AI = "pydantic-ai"
"""Identifies data that is stored in Pydantic AI's format."""

IMAGE_KINDS = "PNG, JPEG, GIF or WebP"
"""The image formats that every provider accepts."""

_IMAGE = re.compile(rb"(?P<png>\x89PNG)|(?P<jpeg>\xff\xd8\xff)|(?P<gif>GIF8[79]a)|(?P<webp>RIFF.{4}WEBP)", re.DOTALL)
# The finish reasons of a complete reply. A custom model may pass its provider's value on as `finish`.
_COMPLETE = ("stop", "stop_sequence", "end_turn", "completed", "tool_call", "tool_calls", "tool_use", "function_call")

_TRUNCATED = {
    "length": (
        "the token limit",
        'Raise the limit with ProviderModel(…, settings={"max_tokens": 16000}), or ask for less with run.steer("…")',
    ),
    "content_filter": ("a content filter", "Avoid the text that the filter rejects, or use another model"),
}
"""The cause and the advice for each finish reason of a truncated reply."""


class _Message(BaseModel):
    __slots__ = ("_as_sent", "_for_provider", "_in_state")  # cached conversions. Copies and comparisons ignore slots.

    model_config = ConfigDict(frozen=True, extra="forbid", defer_build=codec.DEFER_BUILD)


class ToolRequest(_Message):
    """A tool call requested by a model.

    Attributes:
        id: The model's id for the call, repeated as `call_id` in the result.
        name: The tool's name.
        input: The arguments, normally a JSON object.
    """

    id: str
    name: str
    input: JsonValue = {}

    @model_validator(mode="before")
    @classmethod
    def _from_tool_call(cls, value: object) -> object:
        """Accept the public `ToolCall`. `as_reply` fills in a missing id, which depends on the conversation."""
        if isinstance(value, ToolCall):
            return {"id": value.id or "", "name": value.name, "input": well_formed(value.input)}
        return value


def arguments_of(arguments: str | dict[str, Any] | None) -> JsonValue:
    """Parse a call's arguments. Invalid JSON is returned as a string, which the tool then rejects."""
    if not isinstance(arguments, str):
        return arguments or {}
    if not arguments.strip():
        return {}
    try:
        return from_json(arguments, allow_inf_nan=False)
    except ValueError:
        return arguments


class Image(_Message):
    """An image in a prompt or a tool result.

    The journal stores the URL, and an image read from a file is embedded in a data URL. The media type of embedded data
    is detected from its bytes, regardless of the declared type or file extension.

    Attributes:
        url: ``https://…`` or ``data:image/png;base64,…``.

    Example:
        >>> run = book.start(agent, ["What does this chart say?", Image.read("chart.png")])
    """

    url: str

    @field_validator("url", mode="after")
    @classmethod
    def _validate_url(cls, url: str) -> str:
        if not url.startswith(("https://", "http://", "data:image/")):
            raise ValueError("Invalid image URL: expected https://… or data:image/…. For a file, use Image.read(path).")
        return with_detected_type(url) or url

    @classmethod
    def read(cls, path: str | Path) -> Image:
        """Load an image from a file.

        Raises:
            ConfigError: The file is not a PNG, JPEG, GIF or WebP image.
            OSError: The file cannot be read.
        """
        data = Path(path).read_bytes()
        kind = image_type(data)
        if kind is None:
            found = f"it starts with {data[:16]!r}" if data else "it is empty"
            raise ConfigError(f"{path} is not a supported image ({found}). Convert it to {IMAGE_KINDS}.")
        return cls(url=data_url(kind, data))

    def __repr__(self) -> str:
        return f"Image({self.url:.60})"

    def _repr_mimebundle_(self, **_: object) -> dict[str, str]:
        if not self.url.startswith("data:") or not with_detected_type(self.url):
            return {}
        kind, _separator, data = self.url.removeprefix("data:").partition(";base64,")
        return {kind: data}


def image_type(data: bytes) -> str | None:
    found = _IMAGE.match(data)
    return None if found is None else f"image/{found.lastgroup}"


def data_url(kind: str, data: bytes) -> str:
    return f"data:{kind};base64,{b64encode(data).decode()}"


def with_detected_type(url: str) -> str | None:
    """Correct the media type of a data URL from its bytes. Return None if they are not one of `IMAGE_KINDS`."""
    if not url.startswith("data:"):
        return url
    try:
        data = b64decode(url.partition(";base64,")[2] + "==")  # the padding may be missing
    except ValueError:
        return None
    kind = image_type(data)
    return None if kind is None else data_url(kind, data)


def well_formed[T](value: T) -> T:
    """Make the strings in a value valid UTF-8: join surrogate pairs, and replace lone surrogates with U+FFFD.

    A value that needs no change is returned itself. Containers, dataclasses and models are copied, not modified.
    """
    return with_leaves(value, _well_formed_text)


def _well_formed_text(leaf: object) -> object:
    if not isinstance(leaf, str) or leaf.isascii() or is_text(leaf):
        return leaf
    return leaf.encode("utf-16", "surrogatepass").decode("utf-16", "replace")


class ProviderData(_Message):
    """Provider-specific data to send back in later requests, such as reasoning signatures and item ids.

    Attributes:
        adapter: The adapter that wrote the data. Other adapters ignore it, and send only the text and tool calls.
        response: The data, in that adapter's own format.
    """

    adapter: str
    response: dict[str, JsonValue]


class _AssistantContent(_Message):
    text: str | None = None
    tool_calls: list[ToolRequest] = []
    provider: ProviderData | None = None

    @model_serializer(mode="wrap")
    def _without_nulls(self, fields: SerializerFunctionWrapHandler) -> dict[str, Any]:
        return _without_optional_nulls(fields(self))


def _without_optional_nulls(stored: dict[str, Any]) -> dict[str, Any]:
    """Omit the fields that most messages lack from the journal."""
    for name in ("provider", "finish", "reasoning", "reasoning_ms", "retry"):
        if stored.get(name, ...) is None:
            del stored[name]
    return stored


class UserMessage(_Message):
    """A message from the user, or from the application on the user's behalf.

    Attributes:
        content: A string or any other value. Models receive it as plain JSON, except images and files.
        source: The origin: the run's input, a steer, a follow-up, a note from the agent loop, or the note that ends
            a stopped answer.
        retry: For a note with which the agent loop asks again, what was wrong with the reply. Models do not receive it.
    """

    role: Literal["user"] = "user"
    content: object
    source: Literal["input", "steer", "follow_up", "note", "stop"] = "input"
    retry: Literal["empty_reply", "invalid_answer"] | None = None

    @model_serializer(mode="wrap")
    def _without_nulls(self, fields: SerializerFunctionWrapHandler) -> dict[str, Any]:
        return _without_optional_nulls(fields(self))


class AssistantMessage(_AssistantContent):
    """An earlier model reply in the conversation, with the `text`, `tool_calls` and `provider` of `ModelReply`."""

    role: Literal["assistant"] = "assistant"


class ToolMessage(_Message):
    """The outcome of a tool call. At most one of `output`, `error` and `interrupted` is set.

    Attributes:
        call_id: The `id` of the `ToolRequest`.
        name: The tool's name.
        output: The return value. Models receive it as plain JSON, except images and files.
        error: The type and message of the exception that the tool raised.
        interrupted: Set if the outcome is unknown. It includes any partial output.
    """

    role: Literal["tool"] = "tool"
    call_id: str
    name: str
    output: object = None
    error: ErrorInfo | None = None
    interrupted: Interruption | None = None

    @field_validator("error", mode="after")
    @classmethod
    def _without_traceback(cls, error: ErrorInfo | None) -> ErrorInfo | None:
        if error is None:
            return None
        # Tracebacks differ between processes, and would change the request's digest on replay.
        return ErrorInfo(type=error.type, message=error.message)

    @model_validator(mode="after")
    def _one_outcome(self) -> Self:
        outcomes = (self.output, self.error, self.interrupted)
        if sum(outcome is not None for outcome in outcomes) > 1:
            raise ValueError("A ToolMessage can have only one of output, error and interrupted.")
        return self


Message = Annotated[UserMessage | AssistantMessage | ToolMessage, Field(discriminator="role")]


@functools.cache
def _conversation() -> TypeAdapter[list[Message]]:
    return TypeAdapter(list[Message])


def stored(messages: Sequence[Message]) -> list[JsonValue]:
    # Avoid mode="json", which turns NaN and infinities into null. The codec preserves them.
    return _conversation().dump_python(list(messages))


def restored(messages: object) -> list[Message]:
    return _conversation().validate_python(messages)


def from_state(items: list[JsonValue], cache: dict[int, Message]) -> list[Message]:
    """Return the conversation in an agent's serialized state. `cache` keeps the messages from one turn to the next."""
    new = [item for item in items if id(item) not in cache]
    if new:
        for item, message in zip(new, restored(codec.decode(new)), strict=True):
            object.__setattr__(message, "_in_state", item)  # this also keeps the item's id from being reused
            cache[id(item)] = message
    if len(cache) > len(items):
        for dropped in cache.keys() - map(id, items):
            del cache[dropped]
    return [cache[id(item)] for item in items]


def to_state(messages: Sequence[Message]) -> list[JsonValue]:
    """Serialize an agent's conversation. Messages that `from_state` has returned are not serialized again."""
    items = [getattr(message, "_in_state", None) for message in messages]
    new = stored([message for message, item in zip(messages, items, strict=True) if item is None])
    encoded = iter(cast("dict[str, list[JsonValue]]", codec.encode({"messages": new}, "state"))["messages"])
    return [item or next(encoded) for item in items]


class ModelReply(_AssistantContent):
    """A model's reply to one request.

    Attributes:
        text: The reply's text, or None.
        tool_calls: The requested tool calls, which you can pass as `ToolCall` objects. If there are none, this is
            the final reply.
        usage: Token counts as the provider reports them, plus `cost` in US dollars if known.
        provider: Provider-specific data to send back in later requests.
        finish: The reason why the reply is incomplete: ``length`` (the token limit), ``content_filter``, or your own
            value. An incomplete reply is an error, and its tool calls are not executed.
        reasoning: What a custom or scripted model thought before it answered. It is shown, and never sent back to a
            model. A provider's reasoning is in `provider`. `Call.reasoning` returns either.
        reasoning_ms: The milliseconds until the reasoning ended. The worker measures them if the reasoning is streamed.

    Example:
        >>> ModelReply(text="Done.", usage={"input_tokens": 12, "output_tokens": 2}).final
        True
    """

    usage: dict[str, JsonValue] | None = None
    finish: str | None = None
    reasoning: str | None = None
    reasoning_ms: float | None = None

    if TYPE_CHECKING:

        def __init__(
            self,
            *,
            text: str | None = None,
            tool_calls: Sequence[ToolRequest | ToolCall] = (),
            provider: ProviderData | None = None,
            usage: dict[str, JsonValue] | None = None,
            finish: str | None = None,
            reasoning: str | None = None,
            reasoning_ms: float | None = None,
        ) -> None: ...

    @property
    def final(self) -> bool:
        """True if the reply has no tool calls."""
        return not self.tool_calls

    def message(self) -> AssistantMessage:
        """Return this reply as a conversation message."""
        return AssistantMessage(text=self.text, tool_calls=self.tool_calls, provider=self.provider)


class TruncatedReply(ModelError):
    """A model's reply was truncated. `reply` holds the partial reply and its usage."""

    def __init__(self, message: str, reply: ModelReply) -> None:
        super().__init__(message)
        self.reply = reply


def reject_truncated(reply: ModelReply, model: str, reason: str = "") -> ModelReply:
    """Raise `TruncatedReply` unless a reply is complete. `reason` is the provider's own explanation."""
    if not reply.finish or reply.finish.lower() in _COMPLETE:
        return reply
    other = (f"finish={reply.finish!r}", "If the reply is complete, omit `finish` from the ModelReply")
    why, advice = _TRUNCATED.get(reply.finish, other)
    if reason:
        why += f" (the provider says {reason!r:.300})"
    if reply.tool_calls:
        where = f"in a call to {reply.tool_calls[-1].name} (no tool calls were executed)"
    elif reply.text:
        where = f"after {len(reply.text):,} characters (see run.chat)"
    else:
        where = "before any text"
    raise TruncatedReply(f"The reply from {model} was cut off by {why}, {where}. {advice}.", reply)


# A dataclass, because a pydantic model cannot have a field named `schema`.
@dataclass(frozen=True, slots=True)
class ToolSpec:
    """A tool definition, as sent to a model.

    Attributes:
        name: The name by which the model calls the tool.
        description: The description that the model reads.
        schema: The JSON Schema of the arguments.
    """

    name: str
    description: str
    schema: dict[str, JsonValue]


class ModelRequest(_Message):
    """One request to a model. A custom model receives this object (docs/how-to/models.md).

    Values in the messages are plain JSON: a date is ``2030-05-01``, a dataclass is a dict, and a table is a list of
    rows. `Image` and `File` objects are preserved. Later requests share these values, so do not change them.

    Attributes:
        system: The agent's instructions.
        messages: The conversation, oldest first: `UserMessage`, `AssistantMessage` and `ToolMessage` objects.
        tools: The tools that the model may call.
        output: The name of the tool in `tools` that takes the structured final answer, or None if the answer is text.
            The model may also reply with JSON text that matches that tool's schema.
        removed_replies: The number of earlier replies that the agent's `history` hook has removed.
    """

    system: str = ""
    messages: list[Message] = []
    tools: list[ToolSpec] = []
    output: str | None = None
    removed_replies: int = Field(default=0, exclude=True)

    @property
    def preamble(self) -> JsonValue:
        """Everything except the messages. This is the same for all requests of an agent."""
        return codec.encode(self.model_dump(include={"system", "tools", "output"}), "request")

    @property
    def replies(self) -> int:
        """The number of assistant messages in the conversation, including those that were removed."""
        return self.removed_replies + [message.role for message in self.messages].count("assistant")
