"""What the user and the agent say in a chat: a text, or a value with fields, such as a typed answer."""

from __future__ import annotations

from dataclasses import replace
from html import escape
from typing import cast

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.codec.arrow_and_images import RichPart, StoredFile, outline, placeholder_of
from agentbook.durable.journal.payloads import is_blob
from agentbook.history.calls import Event
from agentbook.history.model_activity import Activity, without_spaces
from agentbook.views import markdown, model_activity, values, words
from agentbook.views.chat.types import Entry
from agentbook.views.untrusted_text import prose, sentence


def message_text(value: JsonValue) -> str:
    return _captioned(value) or values.written(value)


def _captioned(value: JsonValue) -> str:
    """Return a list of texts and pictures as one text. For any other value, return an empty string."""
    attached: list[RichPart] = []
    parts = outline(value, attached)
    if attached and isinstance(parts, list) and all(isinstance(part, str) for part in parts):
        return prose(" ".join(str(part).strip(" ") for part in parts))
    return ""


def with_value(entry: Entry, value: JsonValue) -> Entry:
    """Add the fields, tables and pictures of a message or an answer."""
    is_typed_answer = entry.kind == "agent" and isinstance(values.simple(value), list | dict)
    if _captioned(value) or not (is_typed_answer or values.is_structure(value)):
        attachments = values.render_parts(value, values.SAVED, files=False) or None
        return replace(entry, fields=_with_chips(entry.text, value), attachments=attachments)
    pictures = values.render_parts(value, values.SAVED, tables=False)
    entry = replace(entry, attachments=pictures or None)
    if is_typed_answer:
        return replace(entry, text=values.written_answer(value), fields=markdown.render_typed(value, values.MESSAGE))
    return replace(entry, fields=values.fields(value, values.MESSAGE))


def _with_chips(text: str, value: JsonValue) -> str | None:
    """Render a text with a chip in place of the words for each file. Return None if the value has no file."""
    attached: list[RichPart] = []
    outline(value, attached)
    files = {part for part in attached if isinstance(part, StoredFile)}
    if not files:
        return None
    html = values.lines(text)
    for file in files:
        html = html.replace(escape(f"({file.description})"), values.chip(file))
    return html


def spoken(reply: Event) -> JsonValue:
    """Return what a model has said in a reply, apart from its tool calls and its files."""
    response = reply.value
    if isinstance(response, dict) and not is_blob(response):
        return typed(reply.activity.text or response.get("text"))
    return typed(response)


def with_reply(entry: Entry, said: JsonValue, activity: Activity) -> Entry:
    """Give an entry what a model has `said`, with the sources, the files and the ending of its reply."""
    entry = replace(entry, sourced=model_activity.sourced(activity), unfinished=words.unfinished(activity.unfinished))
    if said not in (None, ""):
        entry = with_value(replace(entry, text=values.written(said)), said)
    if not activity.files:
        return entry
    files = model_activity.files(activity)
    # A drawn picture is the answer itself, and usually exceeds the limit of a saved result.
    attachments = (entry.attachments or "") + values.render_parts(files, values.LIVE)
    placeholders = cast("list[str]", outline(files))
    return replace(entry, attachments=attachments, files=sentence(" ".join(placeholders), 400))


def is_in_reply(answer: JsonValue, activity: Activity) -> bool:
    """Return whether an answer consists of a reply's last text parts, or of its pictures.

    Pydantic AI, for example, answers with the text that follows the last call of a provider's tool.
    """
    if answer == "" and (activity.files or activity.unfinished):
        return True
    if isinstance(answer, str):
        endings = (without_spaces(activity.text[start:]) for start in activity.starts)
        return without_spaces(answer) in endings
    items = answer if isinstance(answer, list) else [answer]
    drawn = set(map(_picture_data, model_activity.files(activity))) - {None}
    return bool(items) and all(_picture_data(item) in drawn for item in items)


def _picture_data(value: JsonValue) -> str | None:
    """Return the Base64 of a serialized picture, or None for any other value."""
    parts: list[RichPart] = []
    match value:
        case {"$type": str(), "fields": {"kind": "binary", "data": data}}:  # Pydantic AI's `BinaryImage`
            placeholder_of(data, parts)
        case _:
            placeholder_of(value, parts)
    return next((part.partition(",")[2].rstrip("=") for part in parts if isinstance(part, str)), None)


def without_typed(said: JsonValue, answer: JsonValue, activity: Activity) -> Activity | None:
    """Return a reply without the text from which a typed answer was parsed, or None if all its text must stay."""
    has_citations = isinstance(said, str) and bool(activity.sources)
    if said is not None and not has_citations and was_parsed_from(said, answer):
        return activity._replace(text="")
    for start in activity.starts[1:]:
        if was_parsed_from(typed(activity.text[start:]), answer):
            citations = tuple(citation for citation in activity.citations if citation.end <= start)
            return activity._replace(text=activity.text[:start].rstrip(), citations=citations)
    return None


def typed(answer: JsonValue) -> JsonValue:
    """Return the value that a model has written as JSON, or else the answer as it is."""
    if isinstance(answer, str):
        return values.structure_in(answer) or answer
    return answer


def are_same(said: JsonValue, answer: JsonValue) -> bool:
    return codec.equal(codec.plain(said), codec.plain(answer))


def was_parsed_from(reply: JsonValue, answer: JsonValue) -> bool:
    """Return whether a reply is one field of a typed answer, or its JSON.

    Validation may have added defaults and converted values.
    """
    parsed = codec.plain(answer)
    if isinstance(reply, str):
        if isinstance(parsed, dict) and any(text in parsed.values() for text in (reply, reply.strip())):
            return True
        reply = typed(reply.strip().removeprefix("```").removeprefix("json").removesuffix("```"))
    if isinstance(reply, dict) and isinstance(parsed, dict):
        return bool(reply) and reply.keys() <= parsed.keys()
    if isinstance(reply, dict) and len(reply) == 1:  # the schema of a list or a number is wrapped in an object
        (reply,) = reply.values()
    if isinstance(reply, list) and isinstance(parsed, list) and len(reply) == len(parsed):
        pairs = zip(reply, parsed, strict=True)
        return all(are_same(item, result) or was_parsed_from(item, result) for item, result in pairs)
    return not isinstance(reply, str) and are_same(reply, answer)
