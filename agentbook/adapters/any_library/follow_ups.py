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
        reply: the model's last words, if they are known to be its answer. The function may have added to them.
        items: the replies, tool results and steers, as the answer's last request had them.
        steers: the text of each steer, after the number of replies that preceded it.
        has_tools: whether a request of the answer offered tools.
    """

    format: str
    reply: str
    items: list[Json]
    steers: list[tuple[int, str]]
    has_tools: bool


class Said(TypedDict):
    """A message of the user, or what ended its answer: the function's value, or the note of a stop.

    Attributes:
        text: how the model reads a `content` that is not a string.
        sent: a format's name, and the message as the library has sent it, perhaps with personal data masked.
    """

    role: str
    content: JsonValue
    text: NotRequired[str]
    sent: NotRequired[tuple[str, Json]]
    steps: NotRequired[Steps]


class Conversation:
    """The answers before a message to a `FunctionAgent`.

    Args:
        stored: what `after` has returned; None for the first message.
        is_given: whether the function takes ``history``, and so chooses the answers that the model reads.

    Attributes:
        is_steerable: False if every message must pass through the function.
    """

    def __init__(self, stored: JsonValue, message: object, *, is_given: bool, is_steerable: bool) -> None:
        self.is_steerable = is_steerable
        self._said = cast("list[Said]", stored or [])
        self._answers = list(zip(self._said[::2], self._said[1::2], strict=True))
        self._message = _said("user", message)
        self._is_given = is_given
        self._openings: dict[bool, str] = {}  # the message in the first request with tools, and without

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
        return api.as_json([*self._said, self._message, end])

    def without_message(self, calls: Sequence[tuple[str, api.AdapterResult | None]]) -> JsonValue:
        """Return what is stored if the message is given up. A guardrail may have refused it, so only its calls stay."""
        if not calls:
            return api.as_json(self._said)
        lines = ["Do not continue that answer. Before it failed:"]
        for call, result in calls:
            if result is None:
                lines.append(f"You called {call}, which returned no result, but may have taken effect.")
            else:
                output = result.output if result.error is None else str(result.error)
                lines.append(f"You called {call}, which returned: {api.as_prompt(output)}")
        removed = _said("user", "(I have taken back a message, because its answer failed.)")
        return api.as_json([*self._said, removed, _said("user", "\n".join(lines))])

    def missing_from(self, places: Places, start: int) -> list[Insertion]:
        """Return what a request lacks of the earlier answers. The replies to the current message begin at `start`."""
        earlier = self._until_message(places, start)
        if not earlier:  # another agent's conversation, or one that the library has summarized
            return []
        format_ = places.request.format
        item = places.request.items[earlier[-1].at]
        if len(list(format_.messages(item))) == 1:  # without the results of calls
            self._message["sent"] = format_.name, format_.as_history(item) or item
        if places.request.on_server:
            return []
        found = list(self._find_answers(earlier))
        if found or self._is_given or self._is_remembered(earlier):
            ends = [*(at for at, _ in found[1:]), len(earlier) - 1]
            insertions: list[Insertion] = []
            for (at, steps), end in zip(found, ends, strict=False):
                insertions += _missing_steps(steps, earlier[at + 1 : end + 1], format_)
            return insertions
        return [Insertion(earlier[-1].at, item) for item in self._items(format_)]

    def _until_message(self, places: Places, start: int) -> list[Spoken]:
        """Return a history up to the current message. It is empty if the history does not have that message."""
        spoken = [each for each in places.spoken if each.at < start]
        users = [at for at, each in enumerate(spoken) if each.role == "user"]
        if not users:
            return []
        text = _text(self._message)
        if not any(text in spoken[at].text for at in users):
            text = spoken[users[-1]].text  # the function has rewritten it
        opening = self._openings.setdefault(bool(places.request.tools), text)
        quoting = [at for at in users if any(each in spoken[at].text for each in (opening, _text(self._message)))]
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
        answers = {text for _, end in self._answers for text in (_text(end), _reply(end)) if text}
        return any(each.role == "assistant" and each.text in answers for each in spoken)

    def _items(self, format_: WireFormat) -> Iterator[Json]:
        for message, end in self._answers:
            if "sent" in message and message["sent"][0] == format_.name:
                yield message["sent"][1]
            elif _sent_text(message):
                yield format_.item("user", _sent_text(message))
            yield from _items_of(end.get("steps"), format_)
            if _reply(end):
                yield format_.item(end["role"], _reply(end))


def _is_message(spoken: Spoken, following: Spoken, message: Said, end: Said) -> bool:
    if spoken.role != "user":
        return False
    if spoken.text in (_text(message), _sent_text(message)):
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


def _sent_text(message: Said) -> str:
    if "sent" not in message:
        return _text(message)
    name, item = message["sent"]
    return "".join(Spoken(0, each).text for each in format_named(name).messages(item))


def _reply(end: Said) -> str:
    """Return what the model reads as the end of an earlier answer."""
    if end["role"] == "assistant" and "steps" in end and end["steps"]["reply"]:
        return end["steps"]["reply"]
    return _text(end)


def _text(said: Said) -> str:
    return text_of(said.get("text", said["content"])).strip()
