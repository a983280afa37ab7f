"""Reads a stored reply into provider-neutral parts: its text, files, reasoning, provider's tools and ending.

A format is recognized by its shape, so this also reads a client library's reply that a custom loop has stored. A
streamed reply is a list of events. Tools get the names that Pydantic AI gives them.
"""

# pyright: basic, reportPrivateUsage=true

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from itertools import chain, groupby
from typing import Any, Literal, NamedTuple

from pydantic import JsonValue

from agentbook.models.messages import arguments_of

Json = dict[str, Any]

SEARCH = "web_search"
FETCH = "web_fetch"
CODE = "code_execution"
MCP = "mcp_server"

_NAMES = {"code_interpreter": CODE, "bash_code_execution": CODE, "text_editor_code_execution": CODE}
_CLIENT_CALLS = ("function", "custom_tool", "computer", "local_shell", "apply_patch")
_TOKEN_LIMITS = ("length", "max_tokens", "max_output_tokens", "model_length", "model_context_window_exceeded")
_FILTERS = (
    "content_filter",
    "refusal",
    "safety",
    "recitation",
    "language",
    "blocklist",
    "prohibited_content",
    "spii",
    "model_armor",
    "image_safety",
    "image_prohibited_content",
    "image_recitation",
)
_THINK = re.compile(r"\s*<think>(.*?)(</think>|\Z)", re.DOTALL)


class Source(NamedTuple):
    """A page or document that a model has cited, or that its provider's tools have returned. See `Call.sources`.

    Attributes:
        url: the address as the provider reports it; empty for a document.
        title: empty if the provider reports none.
        cited: True if the reply cites it.
    """

    url: str
    title: str = ""
    cited: bool = False


class ProviderCall(NamedTuple):
    """A call of a tool that the provider runs during a request. See `Call.provider_calls`.

    Attributes:
        name: ``web_search``, ``web_fetch``, ``code_execution``, ``file_search``, ``mcp_server:NAME`` or another name.
        input: the arguments, in the provider's own format.
        output: the result, in the provider's own format; None if the reply has none.
        id: the provider's id for the call.
    """

    name: str
    input: JsonValue = None
    output: JsonValue = None
    id: str = ""

    @property
    def sources(self) -> list[Source]:
        """The pages that a search or a fetch has returned."""
        is_web = self.name in (SEARCH, FETCH, "x_search")
        return list(_pages(self.output)) if is_web else []


class Reasoning(NamedTuple):
    """A model's reasoning, or a summary of it. `text` is empty if the provider has withheld or encrypted it."""

    text: str


class Cited(NamedTuple):
    """A source, and the range of a `Text` that cites it, if the provider gives one."""

    source: Source
    start: int | None = None
    end: int | None = None


class Text(NamedTuple):
    content: str
    cited: list[Cited]


class Attached(NamedTuple):
    """A picture or another file that a model has made. The provider's `media_type` may be false."""

    media_type: str
    base64: str


class Unfinished(NamedTuple):
    """The ending of a reply that a token limit has ``truncated``, or that a filter or a refusal has ``blocked``.

    Attributes:
        reason: the finish reason, as it is stored.
        refusal: what the model has said in place of an answer.
    """

    kind: Literal["truncated", "blocked"]
    reason: str
    refusal: str = ""


Part = Text | Attached | Reasoning | ProviderCall | Unfinished
"""The result of a call may follow as another `ProviderCall` with the same id."""


def parts_in(reply: Any) -> Iterator[Part]:
    """Yield the parts of a reply. A malformed one raises AttributeError, LookupError, TypeError or ValueError."""
    match reply:
        case {"tool_calls": list(), "payload": payload} | {"result": payload}:
            yield from parts_in(payload)
        case {"tool_calls": list()}:
            if reply.get("reasoning") is not None:
                yield Reasoning(_string(reply["reasoning"]))
            if reply.get("provider"):
                yield from _pydantic_ai(reply["provider"]["response"], _string(reply.get("text")))
            yield from _ending(reply.get("finish"))
        case ({"parts": list()} as response) | {"response": {"parts": list()} as response}:
            yield from _pydantic_ai(response, "")
        case {"choices": [choice, *_]}:
            yield from _ending(choice.get("finish_reason"))
            yield from _chat_message(choice.get("message") or choice["delta"])
        case [{"choices": _}, *_]:
            yield from _streamed_choice(list(reply))
        case ({"output": list()} as response) | [*_, {"response": {"output": list()} as response}]:
            yield from _ending((response.get("incomplete_details") or {}).get("reason"))
            for item in response["output"]:
                yield from _responses_item(item)
        case {"content": list(blocks)}:
            yield from _ending(reply.get("stop_reason"))
            yield from _anthropic(blocks)
        case [{"type": "message_start" | "ping"}, *events]:
            yield from _ending(*((event.get("delta") or {}).get("stop_reason") for event in events))
            yield from _anthropic(_anthropic_blocks(events))
        case {"candidates": _} | {"promptFeedback": _}:
            yield from _gemini([reply])
        case [{"candidates": _} | {"usageMetadata": _} | {"promptFeedback": _}, *_]:
            yield from _gemini(list(reply))
        case {"done": _}:
            yield from _ollama([reply])
        case [{"done": _}, *_]:
            yield from _ollama(list(reply))
        case {"status": 200, "body": str(body)} if '"b64_json"' in body:  # OpenAI's Images API
            for image in json.loads(body)["data"]:
                yield Attached("image/png", _string(image["b64_json"]))


def _string(*candidates: Any) -> str:
    """Return the first candidate that is a string with content."""
    return next((value for value in candidates if value and isinstance(value, str)), "")


def _ending(*reasons: Any) -> Iterator[Unfinished]:
    """Yield the ending for each finish reason that says that a reply is unfinished."""
    for reason in map(_string, reasons):
        if reason.lower() in _TOKEN_LIMITS:
            yield Unfinished("truncated", reason)
        elif reason.lower() in _FILTERS:
            yield Unfinished("blocked", reason)


def _refusal(text: Any) -> Iterator[Unfinished]:
    """Yield the ending of a reply that OpenAI has refused. Its finish reason is that of a complete reply."""
    if _string(text):
        yield Unfinished("blocked", "refusal", text)


def _embedded(url: Any) -> Iterator[Attached]:
    """Yield the file in a data URL. A file at any other address is not loaded."""
    head, _, data = _string(url).partition(";base64,")
    if head.startswith("data:") and data:
        yield Attached(head.removeprefix("data:"), data)


def _source(fields: Json, *, cited: bool) -> Source:
    url = _string(*map(fields.get, ("url", "uri", "retrieved_url", "retrievedUrl")))
    title = _string(*map(fields.get, ("title", "document_title", "filename", "document_id", "file_id")))
    if not url and not title:
        title = "document"
    return Source(url, title, cited)


def _pages(output: Any) -> Iterator[Source]:
    if isinstance(output, list):
        for item in output:
            yield from _pages(item)
    elif isinstance(output, dict):
        document = output.get("content")  # of a fetched page
        source = _source({**document, **output} if isinstance(document, dict) else output, cited=False)
        if source.url:
            yield source
        yield from _pages([output[name] for name in ("sources", "results") if name in output] or None)


def _pydantic_ai(response: Json, only_text: str) -> Iterator[Part]:
    """Read a `ModelResponse`. An `Agent` stores a sole text beside its parts, as `only_text`."""
    details = response.get("provider_details") or {}
    yield from _refusal(details.get("refusal"))
    yield from _ending(details.get("finish_reason"), details.get("block_reason"), response.get("finish_reason"))
    for part in response["parts"]:
        match part["part_kind"]:
            case "file":
                yield Attached(_string(part["content"]["media_type"]), _string(part["content"]["data"]))
            case "thinking":
                raw = (part.get("provider_details") or {}).get("raw_content") or ()
                yield Reasoning(_string(part.get("content"), "\n\n".join(raw)))
            case "builtin-tool-call":
                arguments = arguments_of(part.get("args"))
                yield ProviderCall(_string(part["tool_name"]), arguments, id=_string(part["tool_call_id"]))
            case "builtin-tool-return":
                yield ProviderCall(_string(part["tool_name"]), None, part.get("content"), _string(part["tool_call_id"]))
            case "text":
                content = _string(part.get("content", only_text))
                yield Text(content, list(_pydantic_ai_citations(part, content)))


def _pydantic_ai_citations(part: Json, content: str) -> Iterator[Cited]:
    for citation in part.get("citations") or ():
        anchor = citation.get("anchor") or {"start": len(content), "end": len(content)}
        for source in citation["sources"]:
            yield Cited(_source(source, cited=True), anchor["start"], anchor["end"])


def _chat_message(message: Json) -> Iterator[Part]:
    """Read a message of OpenAI's chat completions, with the fields for reasoning that other servers add."""
    content = _string(message.get("content"))
    tagged = _THINK.match(content)
    details = message.get("reasoning_details") or ()
    detailed = "".join(_string(detail.get("text"), detail.get("summary")) for detail in details)
    fields = map(message.get, ("reasoning_content", "reasoning", "thinking"))
    reasoning = _string(*fields, detailed, tagged[1] if tagged else None)
    if reasoning.strip() or details:
        yield Reasoning(reasoning)
    yield _annotated(content, [note.get("url_citation") or note for note in message.get("annotations") or ()])
    yield from _refusal(message.get("refusal"))
    for image in message.get("images") or ():
        yield from _embedded(image["image_url"]["url"])


def _streamed_choice(events: list[Json]) -> Iterator[Part]:
    """Read the first choice in a stream of chat completions."""
    choices = []
    for event in events:
        choices += [choice for choice in event.get("choices") or () if not choice.get("index")]
    yield from _ending(*(choice.get("finish_reason") for choice in choices))
    deltas = [choice.get("delta") or {} for choice in choices]
    message: Json = {}
    for name in ("content", "refusal", "reasoning_content", "reasoning", "thinking"):
        message[name] = "".join(_string(delta.get(name)) for delta in deltas)
    for name in ("reasoning_details", "annotations", "images"):
        message[name] = [item for delta in deltas for item in delta.get(name) or ()]
    yield from _chat_message(message)


def _annotated(content: str, annotations: list[Json]) -> Text:
    cited = []
    for note in annotations:
        index = note.get("index")  # a file's citation has no range
        cited.append(Cited(_source(note, cited=True), note.get("start_index", index), note.get("end_index", index)))
    return Text(content, cited)


def _responses_item(item: Json) -> Iterator[Part]:
    """Read an output item of OpenAI's Responses API."""
    kind: str = item["type"]
    name = kind.removesuffix("_call")
    id_ = _string(item.get("id"))
    if kind == "reasoning":
        yield Reasoning("\n\n".join(piece["text"] for piece in item.get("summary") or item.get("content") or ()))
    elif kind == "message":
        for piece in item["content"]:
            yield _annotated(_string(piece.get("text")), piece.get("annotations") or [])
            yield from _refusal(piece.get("refusal"))
    elif name == "image_generation":
        settings = {field: value for field, value in item.items() if field not in ("type", "id", "result")}
        yield ProviderCall(name, None, settings, id_)
        if item.get("result"):
            yield Attached(f"image/{item.get('output_format') or 'png'}", _string(item["result"]))
    elif name == SEARCH:
        action = dict(item.get("action") or {})
        output = {"status": item.get("status"), "sources": action.pop("sources", None), "results": item.get("results")}
        yield ProviderCall(SEARCH, action, output, id_)
    elif name == "mcp":
        arguments = {"tool_name": item["name"], "tool_args": arguments_of(item.get("arguments"))}
        output = {"output": item.get("output"), "error": item.get("error")}
        yield ProviderCall(f"{MCP}:{item['server_label']}", arguments, output, id_)
    elif name != kind and name not in _CLIENT_CALLS and not item.get("call_id"):
        arguments = {field: value for field, value in item.items() if field not in ("type", "id")}
        results = ("status", "outputs", "output", "results", "result")
        output = {field: arguments.pop(field) for field in results if field in arguments}
        yield ProviderCall(_NAMES.get(name, name), arguments, output, id_)
        for result in item.get("outputs") or ():  # the plots of the provider's code
            yield from _embedded(result.get("url"))


def _anthropic(blocks: list[Json]) -> Iterator[Part]:
    for block in blocks:
        match block:
            case {"type": "thinking" | "redacted_thinking"}:
                yield Reasoning(_string(block.get("thinking")))
            case {"type": "text", "text": str(text)}:
                sources = (_source(citation, cited=True) for citation in block.get("citations") or ())
                yield Text(text, [Cited(source, len(text), len(text)) for source in sources])
            case {"type": "server_tool_use", "id": str(id_)}:
                name = _string(block["name"])
                yield ProviderCall(_NAMES.get(name, name), arguments_of(block.get("input")), id=id_)
            case {"type": "mcp_tool_use", "id": str(id_)}:
                arguments = {"tool_name": block["name"], "tool_args": arguments_of(block.get("input"))}
                yield ProviderCall(f"{MCP}:{block['server_name']}", arguments, id=id_)
            case {"type": str(kind), "tool_use_id": str(id_)}:
                name = kind.removesuffix("_tool_result")
                yield ProviderCall(_NAMES.get(name, name), None, block.get("content"), id_)


def _anthropic_blocks(events: list[Json]) -> list[Json]:
    """Assemble the blocks of a stream."""
    blocks = {}
    inputs = {}
    for event in events:
        match event:
            case {"content_block": block, "index": index}:
                blocks[index] = dict(block)
            case {"delta": {"citation": citation}, "index": index}:
                blocks[index]["citations"] = [*(blocks[index].get("citations") or ()), citation]
            case {"delta": {"partial_json": arguments}, "index": index} if arguments:
                inputs[index] = inputs.get(index, "") + arguments
                blocks[index]["input"] = inputs[index]
            case {"delta": {"type": "text_delta" | "thinking_delta" as kind} as delta, "index": index}:
                field = kind.removesuffix("_delta")
                blocks[index][field] += delta[field]
    return list(blocks.values())


def _gemini(events: list[Json]) -> Iterator[Part]:
    candidate = {}
    parts = []
    for event in events:
        block_reason = _string((event.get("promptFeedback") or {}).get("blockReason"))
        if block_reason:
            yield Unfinished("blocked", block_reason)
        for found in (event.get("candidates") or ())[:1]:
            candidate |= found
            parts += (found.get("content") or {}).get("parts") or ()
    yield from _ending(candidate.get("finishReason"))
    thoughts = "".join(_string(part.get("text")) for part in parts if part.get("thought"))
    if thoughts or (events[-1].get("usageMetadata") or {}).get("thoughtsTokenCount"):
        yield Reasoning(thoughts)
    grounding = candidate.get("groundingMetadata") or {}
    chunks = [chunk.get("web") or chunk.get("retrievedContext") or {} for chunk in grounding.get("groundingChunks", ())]
    spoken = [part for part in parts if not part.get("thought")]
    for is_text, group in groupby(spoken, lambda part: "text" in part):
        if is_text:
            text = "".join(_string(part["text"]) for part in group)
            yield _grounded(text, grounding.get("groundingSupports") or [], chunks)
        else:
            yield from chain.from_iterable(map(_gemini_part, group))
    fetched = (candidate.get("urlContextMetadata") or {}).get("urlMetadata")
    if fetched:
        yield ProviderCall(FETCH, {"urls": [page.url for page in _pages(fetched)]}, fetched, FETCH)
    if grounding.get("webSearchQueries"):
        yield ProviderCall(SEARCH, {"queries": grounding["webSearchQueries"]}, chunks, SEARCH)


def _gemini_part(part: Json) -> Iterator[Part]:
    match part:
        case {"executableCode": code}:
            yield ProviderCall(CODE, code)
        case {"codeExecutionResult": result}:
            yield ProviderCall(CODE, None, result)
        case {"inlineData": {"mimeType": str(media_type), "data": str(data)}}:
            yield Attached(media_type, data)


def _grounded(text: str, supports: list[Json], chunks: list[Json]) -> Text:
    cited = []
    for support in supports:
        # Its offsets count the bytes of one part, but it also quotes the text.
        quoted = _string(support["segment"].get("text"))
        end = text.find(quoted) + len(quoted) if quoted and quoted in text else None
        for index in support.get("groundingChunkIndices") or ():
            cited.append(Cited(_source(chunks[index], cited=True), end, end))
    return Text(text, cited)


def _ollama(events: list[Json]) -> Iterator[Part]:
    messages = [event.get("message") or event for event in events]
    thinking = "".join(_string(message.get("thinking")) for message in messages)
    content = "".join(_string(message.get("content"), message.get("response")) for message in messages)
    yield from _ending(events[-1].get("done_reason"))
    yield from _chat_message({"thinking": thinking, "content": content})
