"""Generates a reply, and writes it as a stream of each format, in the dialects of real servers."""

import json
from dataclasses import dataclass, field

from hypothesis import strategies as st

_WORDS = st.lists(st.sampled_from(["The", " order", " é", "😀", '"', "\\", "\n", "{", "1"]), min_size=1, max_size=5)
_USAGE = {"prompt_tokens": 10, "completion_tokens": 5, "total_tokens": 15}


@dataclass
class Part:
    """A text, reasoning or the arguments of a call, in the pieces that are sent. `kind` is a call's name."""

    kind: str
    pieces: list[str]

    @property
    def text(self):
        return "".join(self.pieces)

    @property
    def is_call(self):
        return self.kind not in ("text", "reasoning")


@dataclass
class Reply:
    """A model's reply.

    Attributes:
        order: for each piece that is sent, the number of its part. By default, one part follows another.
        quirks: the departures from the format that the server makes, if the format has room for them.
    """

    parts: list[Part]
    order: list[int] = field(default_factory=list)
    quirks: frozenset[str] = frozenset()

    def pieces(self):
        """Yield the number of a part, the part, the position of its next piece, and that piece."""
        sent = [0] * len(self.parts)
        for number in self.order or _in_sequence(self.parts):
            part = self.parts[number]
            yield number, part, sent[number], part.pieces[sent[number]]
            sent[number] += 1

    def text(self, kind):
        return "".join(piece for _, part, _, piece in self.pieces() if part.kind == kind)

    @property
    def calls(self):
        return [(part.kind, json.loads(part.text)) for part in self.parts if part.is_call]


def _in_sequence(parts):
    return [number for number, part in enumerate(parts) for _ in part.pieces]


@st.composite
def _calls(draw):
    text = json.dumps({"text": "".join(draw(_WORDS)), "order": draw(st.integers(1, 2))})
    cuts = sorted(draw(st.sets(st.integers(1, len(text) - 1), max_size=4)))
    pieces = [text[start:end] for start, end in zip([0, *cuts], [*cuts, None], strict=True)]
    return Part(draw(st.sampled_from(["refund", "mail"])), pieces)


QUIRKS = ("one index", "no index", "no id", "repeated id", "repeated name", "role", "azure", "logprobs", "second")


@st.composite
def replies(draw):
    texts = st.builds(Part, st.sampled_from(["text", "reasoning"]), _WORDS)
    parts = draw(st.lists(texts | _calls(), min_size=2, max_size=5))
    quirks = draw(st.frozensets(st.sampled_from(QUIRKS)))
    order = _in_sequence(parts)
    # Calls that share an index can be interleaved only if each delta has an id.
    can_interleave = not quirks & {"one index", "no index"} or ("repeated id" in quirks and "no id" not in quirks)
    if can_interleave and draw(st.booleans()):
        order = draw(st.permutations(order))
        by_start = list(dict.fromkeys(order))
        parts = [parts[number] for number in by_start]
        order = [by_start.index(number) for number in order]
    return Reply(parts, order, quirks)


def chat_events(reply):
    head = {"id": "c", "object": "chat.completion.chunk", "created": 1, "model": "m"}
    choices = []
    for number, part, position, piece in reply.pieces():
        delta = _chat_delta(reply, number, part, position, piece)
        if "role" in reply.quirks or not choices:
            delta["role"] = "assistant"
        choices.append({"index": 0, "delta": delta})
        if "logprobs" in reply.quirks and part.kind == "text":
            choices[-1]["logprobs"] = {"content": [{"token": piece, "logprob": -position, "top_logprobs": []}]}
        if "second" in reply.quirks and position % 2:
            choices.append({"index": 1, "delta": {"content": "other"}})
        if part.kind == "reasoning" and position == len(part.pieces) - 1:
            signed = {"type": "reasoning.text", "signature": f"signed-{number}", "index": 0}
            encrypted = {"type": "reasoning.encrypted", "data": f"sealed-{number}", "index": 0}
            choices += [{"index": 0, "delta": {"reasoning_details": [detail]}} for detail in (signed, encrypted)]
    choices.append({"index": 0, "delta": {}, "finish_reason": "tool_calls" if reply.calls else "stop"})
    events = [{**head, "choices": [choice], "obfuscation": f"x{number}"} for number, choice in enumerate(choices)]
    if "azure" in reply.quirks:
        events.insert(
            0, {"id": "", "object": "", "created": 0, "model": "", "choices": [], "prompt_filter_results": []}
        )
    return [*events, {**head, "choices": [], "usage": _USAGE}]


def _chat_delta(reply, number, part, position, piece):
    if part.kind == "text":
        return {"content": piece}
    if part.kind == "reasoning":
        detail = {"type": "reasoning.text", "text": piece, "format": "unknown", "index": 0}
        return {"reasoning": piece, "reasoning_details": [detail]}
    call = {"function": {"arguments": piece}}
    if "no index" not in reply.quirks:
        call["index"] = 0 if "one index" in reply.quirks else sum(other.is_call for other in reply.parts[:number])
    if "no id" not in reply.quirks and (position == 0 or "repeated id" in reply.quirks):
        call["id"] = f"call_{number}"
    if position == 0 or "repeated name" in reply.quirks:
        call["type"] = "function"
        call["function"]["name"] = part.kind
    return {"tool_calls": [call]}


def responses_events(reply):
    response = {"id": "r", "object": "response", "model": "m", "status": "in_progress", "output": []}
    events = [{"type": "response.created", "response": response}]
    for number, part, position, piece in reply.pieces():
        place = {"item_id": f"item_{number}", "output_index": number}
        kind = "function_call_arguments"
        if part.kind == "text":
            kind = "output_text"
            place["content_index"] = 0
        elif part.kind == "reasoning":
            kind = "reasoning_summary_text"
            place["summary_index"] = 0
        if position == 0:
            events.append(
                {"type": "response.output_item.added", "output_index": number, "item": _item(number, part, "")}
            )
        events.append({"type": f"response.{kind}.delta", **place, "delta": piece})
    output = [_item(number, part, part.text) for number, part in enumerate(reply.parts)]
    events.append({"type": "response.completed", "response": {**response, "status": "completed", "output": output}})
    return [{**event, "sequence_number": number} for number, event in enumerate(events)]


def _item(number, part, text):
    item = {"id": f"item_{number}"}
    if part.kind == "text":
        content = [{"type": "output_text", "text": text, "annotations": []}]
        return {**item, "type": "message", "role": "assistant", "content": content}
    if part.kind == "reasoning":
        return {**item, "type": "reasoning", "summary": [{"type": "summary_text", "text": text}]}
    return {**item, "type": "function_call", "call_id": f"call_{number}", "name": part.kind, "arguments": text}


def anthropic_events(reply):
    usage = {"input_tokens": 10, "output_tokens": 1}
    message = {"id": "m", "type": "message", "role": "assistant", "model": "m", "content": [], "usage": usage}
    events = [{"type": "message_start", "message": message}, {"type": "ping"}]
    for number, part, position, piece in reply.pieces():
        block = {"type": "tool_use", "id": f"call_{number}", "name": part.kind, "input": {}}
        deltas = [{"type": "input_json_delta", "partial_json": piece}]
        is_last = position == len(part.pieces) - 1
        if part.kind == "text":
            block = {"type": "text", "text": ""}
            deltas = [{"type": "text_delta", "text": piece}]
        elif part.kind == "reasoning":
            block = {"type": "thinking", "thinking": "", "signature": ""}
            deltas = [{"type": "thinking_delta", "thinking": piece}]
            deltas += [{"type": "signature_delta", "signature": f"signed-{number}"}] * is_last
        if position == 0:
            events.append({"type": "content_block_start", "index": number, "content_block": block})
        events += [{"type": "content_block_delta", "index": number, "delta": delta} for delta in deltas]
        if is_last:
            events.append({"type": "content_block_stop", "index": number})
    end = {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": {"output_tokens": 5}}
    return [*events, end, {"type": "message_stop"}]


def gemini_events(reply):
    parts = []
    for _, part, position, piece in reply.pieces():
        if not part.is_call:
            parts.append({"text": piece, "thought": True} if part.kind == "reasoning" else {"text": piece})
        elif position == 0:
            parts.append(
                {"functionCall": {"name": part.kind, "args": json.loads(part.text)}, "thoughtSignature": "c2ln"}
            )
    candidates = [{"content": {"role": "model", "parts": [part]}} for part in parts]
    candidates[-1]["finishReason"] = "STOP"
    return [
        {"candidates": [candidate], "usageMetadata": {"promptTokenCount": 10, "candidatesTokenCount": number}}
        for number, candidate in enumerate(candidates)
    ]


def ollama_events(reply):
    messages = []
    for _, part, position, piece in reply.pieces():
        if not part.is_call:
            messages.append({"thinking" if part.kind == "reasoning" else "content": piece})
        elif position == 0:
            messages.append({"tool_calls": [{"function": {"name": part.kind, "arguments": json.loads(part.text)}}]})
    events = [
        {
            "model": "m",
            "created_at": str(number),
            "message": {"role": "assistant", "content": "", **message},
            "done": False,
        }
        for number, message in enumerate([*messages, {}])
    ]
    events[-1] |= {"done": True, "prompt_eval_count": 10, "eval_count": 5}
    return events


def as_response(events, path):
    """Return the status, body and headers with which the API at `path` streams these events."""
    if path == "/api/chat":
        body = "".join(f"{json.dumps(event)}\n" for event in events)
        return 200, body.encode(), {"Content-Type": "application/x-ndjson"}
    lines = []
    for event in events:
        if "type" in event:
            lines.append(f"event: {event['type']}\n")
        lines.append(f"data: {json.dumps(event)}\n\n")
    if path.endswith("/chat/completions"):
        lines.append("data: [DONE]\n\n")
    return 200, "".join(lines).encode(), {"Content-Type": "text/event-stream"}
