"""What a conversation keeps of a function's answers, and how a follow-up's requests get it back. Pure."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from typing import NotRequired, TypedDict, cast

from pydantic import JsonValue

from agentbook.adapters import api
from agentbook.adapters.any_library.formats import Json, WireFormat, format_named, text_of
from agentbook.adapters.any_library.places import Insertion, Places, Spoken


class Steps(TypedDict):
    """What happened between a message and its answer.

    Attributes:
        format: the name of the `WireFormat` of `items`.
        items: the replies, tool results and steers, as the answer's last request had them.
        steers: the text of each steer, after the number of replies that preceded it.
        has_tools: whether a request of the answer offered tools.
    """

    format: str
    items: list[Json]
    steers: list[tuple[int, str]]
    has_tools: bool


class Said(TypedDict):
    """A message of the user, or what ended its answer: the function's value, or the note of a stop.

    Attributes:
        text: how the model reads a `content` that is not a string.
    """

    role: str
    content: JsonValue
    text: NotRequired[str]
    steps: NotRequired[Steps]


class Conversation:
    """The answers before a message to a `FunctionAgent`.

    Args:
        stored: what `after` has returned; None for the first message.
        is_given: whether the function takes ``history``, and so chooses the answers that the model reads.
    """

    def __init__(self, stored: JsonValue, message: object, *, is_given: bool) -> None:
        self._said = cast("list[Said]", stored or [])
        self._answers = list(zip(self._said[::2], self._said[1::2], strict=True))
        self._message = message
        self._is_given = is_given
        self._opening: str | None = None

    @property
    def history(self) -> list[Json]:
        """The earlier messages and answers, in a form that every library accepts."""
        return [{"role": said["role"], "content": said["content"]} for said in self._said]

    @property
    def has_tools(self) -> bool:
        return any(end["steps"]["has_tools"] for _, end in self._answers if "steps" in end)

    def after(self, role: str, content: object, steps: Steps | None) -> JsonValue:
        """Return what is stored once the message has its answer."""
        end = _said(role, content)
        if steps is not None:
            end["steps"] = steps
        return api.as_json([*self._said, _said("user", self._message), end])

    def missing_from(self, places: Places, start: int) -> list[Insertion]:
        """Return what a request lacks of the earlier answers. The replies to the current message begin at `start`."""
        if not self._answers or places.request.on_server:
            return []
        earlier = self._until_message([spoken for spoken in places.spoken if spoken.at < start])
        if not earlier:  # another agent's conversation, or one that the library has summarized
            return []
        format_ = places.request.format
        found = list(self._find_answers(earlier))
        if found or self._is_given or self._is_remembered(earlier):
            ends = [*(at for at, _ in found[1:]), len(earlier) - 1]
            insertions: list[Insertion] = []
            for (at, steps), end in zip(found, ends, strict=False):
                insertions += _missing_steps(steps, earlier[at + 1 : end + 1], format_)
            return insertions
        return [Insertion(earlier[-1].at, item) for item in self._items(format_)]

    def _until_message(self, spoken: list[Spoken]) -> list[Spoken]:
        """Return a history up to the current message. It is empty if the history does not have that message."""
        users = [at for at, each in enumerate(spoken) if each.role == "user"]
        if self._opening is None and users:
            text = api.as_prompt(self._message).strip()
            is_quoted = any(text in spoken[at].text for at in users)
            self._opening = text if is_quoted else spoken[users[-1]].text  # the function has rewritten it
        quoting = [at for at in users if (self._opening or "") in spoken[at].text]
        return spoken[: quoting[-1] + 1] if quoting else []

    def _find_answers(self, spoken: list[Spoken]) -> Iterator[tuple[int, Steps | None]]:
        """Yield the position of each earlier message that a history has, with the steps of its answer."""
        start = 0
        for message, end in self._answers:
            for at in range(start, len(spoken) - 1):
                if _is_message(spoken[at], spoken[at + 1], message, end):
                    yield at, end.get("steps")
                    start = at + 1
                    break

    def _is_remembered(self, spoken: list[Spoken]) -> bool:
        """Return True if the library has a memory of its own, from which it has dropped the earlier messages."""
        answers = {_text(end) for _, end in self._answers}
        return any(each.role == "assistant" and each.text in answers - {""} for each in spoken)

    def _items(self, format_: WireFormat) -> Iterator[Json]:
        for said in self._said:
            yield from _items_of(said.get("steps"), format_)
            if _text(said):
                yield format_.item(said["role"], _text(said))


def _is_message(spoken: Spoken, following: Spoken, message: Said, end: Said) -> bool:
    if spoken.role != "user":
        return False
    if spoken.text == _text(message):
        return True
    # The function may have put the message into a template, or have converted it to text.
    return following.role == "assistant" and (_text(message) in spoken.text or following.text == _text(end))


def _missing_steps(steps: Steps | None, following: Sequence[Spoken], format_: WireFormat) -> list[Insertion]:
    """Return what an answer lacks. `following` is the history after its message, up to and with the next message."""
    if steps is None:
        return []
    has_only_answer = len(following) <= 2
    if has_only_answer:
        return [Insertion(following[0].at, item) for item in _items_of(steps, format_)]
    replies = [spoken.at for spoken in following if spoken.role == "assistant"]
    replies.append(following[-1].at)
    return [
        Insertion(replies[min(count, len(replies) - 1)], format_.item("user", text)) for count, text in steps["steers"]
    ]


def _items_of(steps: Steps | None, format_: WireFormat) -> list[Json]:
    if steps is None or not steps["items"]:
        return []
    if steps["format"] == format_.name:
        return steps["items"]
    original = format_named(steps["format"])
    messages = [message for item in steps["items"] for message in original.messages(item)]
    return [format_.item("user", as_note(messages))]


def as_note(messages: Iterable[Json]) -> str:
    """Describe neutral messages in text, for a request that cannot have them in their original form."""
    lines = ["While you were answering my message:"]
    for message in messages:
        if message["role"] == "user":
            lines.append(f"I wrote: {api.as_prompt(message['content'])}")
        elif message["role"] == "tool":
            lines.append(f"The tool returned: {api.as_prompt(message['output'])}")
        for call in message.get("tool_calls", ()):
            lines.append(f"You called {call['name']} with {json.dumps(call['input'], ensure_ascii=False)}.")
    return "\n".join(lines)


def _said(role: str, content: object) -> Said:
    said = Said(role=role, content=api.as_json(content))
    if content is not None and not isinstance(content, str):
        said["text"] = api.as_prompt(content)
    return said


def _text(said: Said) -> str:
    return text_of(said.get("text", said["content"])).strip()
