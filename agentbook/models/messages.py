"""What a model is told and what it replies, in no provider's own words."""

from __future__ import annotations

import functools
import re
from base64 import b64decode, b64encode
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal, Self, TypeVar, cast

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

from agentbook import codec
from agentbook.errors import ConfigError, ModelError
from agentbook.journal.records import ErrorInfo, Interruption

T = TypeVar("T")


FINAL_ANSWER = "final_answer"
"""The tool by which a model gives a final answer that must have a form."""

PYDANTIC_AI = "pydantic-ai"
"""Names the form of what is stored as that library has it."""

IMAGE_KINDS = "PNG, JPEG, GIF or WebP"
"""What every provider takes."""

_IMAGE = re.compile(rb"(?P<png>\x89PNG)|(?P<jpeg>\xff\xd8\xff)|(?P<gif>GIF8[79]a)|(?P<webp>RIFF.{4}WEBP)", re.DOTALL)

_WHOLE = ("stop", "stop_sequence", "end_turn", "completed", "tool_call", "tool_calls", "tool_use", "function_call")
"""How providers say that all was said: a model of one's own may hand their word on as `finish`."""

_CUT = {
    "length": (
        "its limit of tokens",
        'Raise the limit, as in ProviderModel(…, settings={"max_tokens": 16000}), or ask for less with run.steer("…")',
    ),
    "content_filter": ("a content filter", 'Ask in other words with run.steer("…"), or give the agent another model'),
}
"""What cuts an answer, and what helps."""


class _Message(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid", defer_build=True)


class ToolRequest(_Message):
    """A model asks for a tool.

    Attributes:
        id: the model's own id for the call; its result carries it back.
    """

    id: str
    name: str
    input: JsonValue = {}


def arguments_of(written: str | dict[str, Any] | None) -> JsonValue:
    """Return the arguments of a call; as the model wrote them if they are not JSON, which the tool refuses then."""
    if not isinstance(written, str):
        return written or {}
    try:
        return from_json(written, allow_inf_nan=False) if written.strip() else {}
    except ValueError:
        return written


class Image(_Message):
    """An image that a model is shown: in what it is told, or in what a tool returns.

    It is kept by its address; one that was read from a file is part of the address itself.
    Its type is read from its bytes, whatever the file or the address calls it.

    Attributes:
        url: ``https://…``, or ``data:image/png;base64,…``.

    Example:
        >>> book.start(agent, ["What does this chart say?", Image.read("chart.png")])  # doctest: +SKIP
    """

    url: str

    @field_validator("url", mode="after")
    @classmethod
    def _an_address(cls, url: str) -> str:
        if not url.startswith(("https://", "http://", "data:image/")):
            raise ValueError("an image has an address, https://… or data:image/…; of a file, write Image.read(path)")
        return with_true_type(url) or url

    @classmethod
    def read(cls, path: str | Path) -> Image:
        """An image from a file.

        Raises:
            ConfigError: it is no PNG, JPEG, GIF or WebP.
            OSError: it cannot be read.
        """
        data = Path(path).read_bytes()
        kind = image_type(data)
        if kind is None:
            found = f"it begins with {data[:16]!r}" if data else "it is empty"
            raise ConfigError(f"{path} is no image that a model can be shown ({found}): convert it to {IMAGE_KINDS}")
        return cls(url=data_url(kind, data))

    def __repr__(self) -> str:
        return f"Image({self.url:.60})"


def image_type(data: bytes) -> str | None:
    found = _IMAGE.match(data)
    return None if found is None else f"image/{found.lastgroup}"


def data_url(kind: str, data: bytes) -> str:
    return f"data:{kind};base64,{b64encode(data).decode()}"


def with_true_type(url: str) -> str | None:
    """Return an image's address with the type that the bytes in it have; None if they are none of `IMAGE_KINDS`."""
    if not url.startswith("data:"):
        return url
    try:
        data = b64decode(url.partition(";base64,")[2] + "==")  # its own padding may be left out
    except ValueError:
        return None
    kind = image_type(data)
    return None if kind is None else data_url(kind, data)


def well_formed(value: T) -> T:
    """Return text or JSON that has a form in UTF-8: two halves of a character are joined, one alone becomes U+FFFD."""
    made: object = value
    if isinstance(made, str) and not made.isascii():
        made = made.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    elif isinstance(made, list):
        made = [well_formed(item) for item in cast("list[object]", made)]
    elif isinstance(made, dict):
        made = {well_formed(key): well_formed(item) for key, item in cast("dict[object, object]", made).items()}
    return cast("T", made)


class ProviderData(_Message):
    """What a provider wants to see again with the next request: reasoning and its signatures, ids of items.

    Opaque to everybody but the adapter that wrote it; the text and the tool calls beside it say the rest.

    Attributes:
        adapter: who wrote it. Another one leaves it out, and tells its model only the text and the tool calls.
        response: in that adapter's own form.
    """

    adapter: str
    response: dict[str, JsonValue]


class _Said(_Message):
    """Something a model said."""

    text: str | None = None
    tool_calls: list[ToolRequest] = []
    provider: ProviderData | None = None

    @model_serializer(mode="wrap")
    def _without_nulls(self, fields: SerializerFunctionWrapHandler) -> dict[str, Any]:
        stored = cast("dict[str, Any]", fields(self))
        for name in _OPTIONAL:
            if stored.get(name, ...) is None:
                del stored[name]
        return stored


_OPTIONAL = ("provider", "finish")
"""Fields that are not stored when they are None."""


class UserMessage(_Message):
    """What a person, or the program for them, says.

    Attributes:
        content: text, or any other value. A model is given plain JSON, in which an `Image` is still one.
        source: how it came: the run's input, a steer, a follow-up, or a note of the loop itself.
    """

    role: Literal["user"] = "user"
    content: object
    source: Literal["input", "steer", "follow_up", "note"] = "input"


class AssistantMessage(_Said):
    """A reply of the model, as it stands in the conversation.

    Attributes:
        provider: what its provider wants to see again, if anything.
    """

    role: Literal["assistant"] = "assistant"


class ToolMessage(_Message):
    """What became of a tool call: an output, an error, or an interruption with what was emitted before it.

    An output may be None; an error or an interruption excludes an output. A model is given it as plain JSON, in which
    an `Image` is still one.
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
        # A traceback differs from process to process: it would change the request's digest on replay.
        return None if error is None else ErrorInfo(type=error.type, message=error.message)

    @model_validator(mode="after")
    def _one_outcome(self) -> Self:
        outcomes = (self.output, self.error, self.interrupted)
        if sum(outcome is not None for outcome in outcomes) > 1:
            raise ValueError("a tool message holds one of output, error, interrupted")
        return self


Message = Annotated[UserMessage | AssistantMessage | ToolMessage, Field(discriminator="role")]
"""Any message; `role` tells which."""


@functools.cache
def _conversation() -> TypeAdapter[list[Message]]:
    return TypeAdapter(list[Message])


def stored(messages: Sequence[Message]) -> list[JsonValue]:
    # All in them is JSON but NaN and the infinities, which the codec has a form for: mode="json" would make them null.
    return _conversation().dump_python(list(messages))


def restored(messages: object) -> list[Message]:
    return _conversation().validate_python(messages)


class ModelReply(_Said):
    """What a model answered.

    Attributes:
        text: what it says, or None.
        tool_calls: the tools it asks for; none means that the turn ends with this reply.
        usage: tokens as the provider counts them, and `cost` in US dollars where a price is known; or None.
        provider: what its provider wants to see again with the next request, if anything.
        finish: why it ended, if not because all was said: ``length`` if it ran into the limit of its tokens,
            ``content_filter``, or a word of your own. Such a reply is no answer, and none of its calls is made.
    """

    usage: dict[str, JsonValue] | None = None
    finish: str | None = None

    @property
    def final(self) -> bool:
        """True if the model asks for no tool."""
        return not self.tool_calls

    def message(self) -> AssistantMessage:
        """This reply as it stands in the conversation."""
        return AssistantMessage(text=self.text, tool_calls=self.tool_calls, provider=self.provider)


class CutReply(ModelError):
    """A model's reply ended before all was said.

    Attributes:
        reply: as far as it came, with what it cost.
    """

    def __init__(self, message: str, reply: ModelReply) -> None:
        super().__init__(message)
        self.reply = reply


def uncut(reply: ModelReply, model: str) -> ModelReply:
    """Return a reply in which all was said.

    Raises:
        CutReply: it ended for another reason.
    """
    if not reply.finish or reply.finish.lower() in _WHOLE:
        return reply
    other = (f"finish={reply.finish!r}", "If the answer is whole, have the model leave `finish` out of its ModelReply")
    why, advice = _CUT.get(reply.finish, other)
    if reply.tool_calls:
        where = f"in a call of {reply.tool_calls[-1].name} (none of its calls was made)"
    elif reply.text:
        where = f"after {len(reply.text):,} characters (run.chat shows them)"
    else:
        where = "before its first word"
    raise CutReply(f"{model} gave no whole answer: it was cut off by {why}, {where}. {advice}.", reply)


# A dataclass, because a pydantic model cannot have a field named `schema`.
@dataclass(frozen=True, slots=True)
class ToolSpec:
    """A tool as a model sees it.

    Attributes:
        description: what it does, for the model.
        schema: JSON Schema of its arguments.
    """

    name: str
    description: str
    schema: dict[str, JsonValue]


class ModelRequest(_Message):
    """All that a model is told in one request; a model of your own answers it (GUIDE.md, "A model of your own").

    Attributes:
        system: the agent's instructions.
        messages: the conversation, oldest first; `role` tells what each is. ``user``: its `content` is what was said.
            ``assistant``: the `text` and `tool_calls` of an earlier reply. ``tool``: what became of the call `name`, as
            `output`, or as `error` (`type`, `message`), or `interrupted` if it may have happened. Values are plain
            JSON: a date is ``2030-05-01``, a dataclass a dictionary, a table a list of rows. An `Image` stays one.
        tools: what the model may call, each with `name`, `description` and `schema`.
        output: the tool among `tools` by which the final answer is to be given; JSON of its schema, as text, is as
            good. None: the final answer is text.
    """

    system: str = ""
    messages: list[Message] = []
    tools: list[ToolSpec] = []
    output: str | None = None

    @property
    def digest(self) -> str:
        """SHA-256 of the canonical JSON: the same for the same request in every process."""
        # Encoded first: a model may send a number that JSON has no form for.
        unsaid = {"output"} if self.output is None else None
        return codec.digest(codec.encode(self.model_dump(exclude=unsaid), "request"))

    @property
    def preamble(self) -> JsonValue:
        """What the model is told beside the conversation: the same in each request of an agent."""
        return codec.encode(self.model_dump(exclude={"messages"}), "request")

    @property
    def replies(self) -> int:
        """How many replies of the model the conversation holds."""
        return sum(message.role == "assistant" for message in self.messages)
