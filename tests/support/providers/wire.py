"""The wire formats: OpenAI's chat completions and responses, Anthropic's messages. Pure.

Each is strict about what real servers refuse: a conversation whose tool results do not follow their calls at once and
in full, and reasoning that does not come back as it was sent.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator

from support.providers.script import Answer, Call

Json = dict


class Malformed(Exception):
    """What a real server would refuse."""


def signature(thinking: str) -> str:
    """What proves that reasoning is the model's own."""
    return hashlib.sha256(f"signed {thinking}".encode()).hexdigest()


def tokens(text: str) -> int:
    return len(text.split())


def counted(history: object, answer: Answer) -> tuple[int, int]:
    """The input and output tokens of an answer."""
    return (answer.tokens, 0) if answer.tokens else (tokens(json.dumps(history)), tokens(answer.text) + 1)


def pieces(text: str) -> list[str]:
    """A text in the pieces in which it is streamed."""
    words = text.split(" ")
    return [word + (" " if number < len(words) - 1 else "") for number, word in enumerate(words)] if text else []


def arguments(answer: Answer, call: Call) -> str:
    return answer.raw_input if answer.raw_input and call is answer.calls[0] else json.dumps(call.input)


def called(answer: Answer, index: int) -> list[Call]:
    """Its calls with ids, which are the same whenever the conversation has come so far."""
    return [Call(call.name, call.input, call.id or f"call_{index}_{n}") for n, call in enumerate(answer.calls)]


class ChatCompletions:
    """``POST /v1/chat/completions``."""

    path = "/v1/chat/completions"

    @staticmethod
    def replies(body: Json) -> int:
        """How many answers the conversation holds; raises `Malformed`."""
        waiting: list[str] = []
        count = 0
        for message in body["messages"]:
            if message["role"] == "tool":
                if not waiting or message["tool_call_id"] != waiting.pop(0):
                    raise Malformed("a tool message must follow the call it answers")
                continue
            if waiting:
                raise Malformed(f"no tool messages for {waiting}")
            if message["role"] == "assistant":
                count += 1
                waiting = [call["id"] for call in message.get("tool_calls") or ()]
        if waiting:
            raise Malformed(f"no tool messages for {waiting}")
        return count

    @staticmethod
    def results(body: Json) -> list[str]:
        """What the last round of tools returned, as the model reads it."""
        found: list[str] = []
        for message in reversed(body["messages"]):
            if message["role"] == "assistant":
                break
            if message["role"] == "tool":
                found.insert(0, message["content"])
        return found

    @staticmethod
    def usage(body: Json, answer: Answer) -> Json:
        sent, said = counted(body["messages"], answer)
        return {"prompt_tokens": sent, "completion_tokens": said, "total_tokens": sent + said, **answer.usage}

    @classmethod
    def whole(cls, body: Json, answer: Answer, index: int) -> Json:
        message: Json = {"role": "assistant", "content": answer.text or None}
        if answer.thinking:
            message["reasoning_content"] = answer.thinking
        if answer.calls:
            message["tool_calls"] = [
                {
                    "id": call.id,
                    "type": "function",
                    "function": {"name": call.name, "arguments": arguments(answer, answer.calls[n])},
                }
                for n, call in enumerate(called(answer, index))
            ]
        return {
            "id": f"chatcmpl-{index}",
            "object": "chat.completion",
            "created": 1,
            "model": body["model"],
            "choices": [{"index": 0, "message": message, "finish_reason": answer.why}],
            "usage": cls.usage(body, answer),
        }

    @classmethod
    def events(cls, body: Json, answer: Answer, index: int) -> Iterator[str]:
        def chunk(delta: Json | None, finish: str | None = None, **more: object) -> str:
            choices = [] if delta is None else [{"index": 0, "delta": delta, "finish_reason": finish}]
            head = {"id": f"chatcmpl-{index}", "object": "chat.completion.chunk", "created": 1, "model": body["model"]}
            return f"data: {json.dumps({**head, 'choices': choices, **more})}\n\n"

        yield chunk({"role": "assistant", "content": ""})
        for piece in pieces(answer.thinking):
            yield chunk({"reasoning_content": piece})
        for piece in pieces(answer.text):
            yield chunk({"content": piece})
        for n, call in enumerate(called(answer, index)):
            function = {"name": call.name, "arguments": ""}
            yield chunk({"tool_calls": [{"index": n, "id": call.id, "type": "function", "function": function}]})
            yield chunk({"tool_calls": [{"index": n, "function": {"arguments": arguments(answer, answer.calls[n])}}]})
        yield chunk({}, answer.why)
        if (body.get("stream_options") or {}).get("include_usage"):
            yield chunk(None, usage=cls.usage(body, answer))
        yield "data: [DONE]\n\n"

    @staticmethod
    def error(status: int, message: str) -> Json:
        kind = {401: "invalid_api_key", 429: "rate_limit_exceeded"}.get(status)
        kind = "insufficient_quota" if status == 429 and "quota" in message else kind
        return {"error": {"message": message, "type": "error", "param": None, "code": kind}}


class Messages:
    """``POST /v1/messages``."""

    path = "/v1/messages"

    @staticmethod
    def replies(body: Json) -> int:
        if previous := (body.get("thread") or {}).get("previous_message_id"):  # the server holds the history
            return int(previous.removeprefix("msg_")) + 1
        count = 0
        waiting: list[str] = []
        for message in body["messages"]:
            blocks = message["content"] if isinstance(message["content"], list) else []
            results = [block["tool_use_id"] for block in blocks if block["type"] == "tool_result"]
            if results != waiting:
                raise Malformed(f"`tool_use` ids {waiting} were found without `tool_result` blocks right after")
            waiting = [block["id"] for block in blocks if block["type"] == "tool_use"]
            if message["role"] == "assistant":
                count += 1
                for block in blocks:
                    if block["type"] == "thinking" and block["signature"] != signature(block["thinking"]):
                        raise Malformed("Invalid `signature` in `thinking` block")
                if body.get("thinking") and waiting and blocks[0]["type"] != "thinking":
                    raise Malformed("Expected `thinking`, but found `tool_use`")
        if waiting:
            raise Malformed(f"`tool_use` ids {waiting} were found without `tool_result` blocks right after")
        return count

    @staticmethod
    def results(body: Json) -> list[str]:
        blocks = body["messages"][-1]["content"]
        blocks = [] if isinstance(blocks, str) else blocks
        results = [block["content"] for block in blocks if block["type"] == "tool_result"]
        return [each if isinstance(each, str) else each[0]["text"] for each in results]

    @staticmethod
    def usage(body: Json, answer: Answer) -> Json:
        return (
            dict(zip(("input_tokens", "output_tokens"), counted(body["messages"], answer), strict=True)) | answer.usage
        )

    @staticmethod
    def why(answer: Answer) -> str:
        return {"tool_calls": "tool_use", "stop": "end_turn", "length": "max_tokens"}[answer.why]

    @staticmethod
    def blocks(answer: Answer, index: int) -> list[Json]:
        thought = {"type": "thinking", "thinking": answer.thinking, "signature": signature(answer.thinking)}
        said = {"type": "text", "text": answer.text}
        calls = [
            {"type": "tool_use", "id": call.id, "name": call.name, "input": call.input}
            for call in called(answer, index)
        ]
        if answer.search:
            cited = {"type": "web_search_result_location", "cited_text": "…", "encrypted_index": "Eo8B"}
            said["citations"] = [{**cited, **answer.search.cited}]
        own = Messages.own_tools(answer)
        return [*([thought] if answer.thinking else []), *own, *([said] if answer.text else []), *calls]

    @staticmethod
    def own_tools(answer: Answer) -> Iterator[Json]:
        def call(name: str, arguments: Json, result: object) -> Iterator[Json]:
            yield {"type": "server_tool_use", "id": f"srvtoolu_{name}", "name": name, "input": arguments}
            yield {"type": f"{name}_tool_result", "tool_use_id": f"srvtoolu_{name}", "content": result}

        if answer.search:
            page = {"type": "web_search_result", "encrypted_content": "EqgfCioIAR", "page_age": None}
            pages = [{**page, "url": url, "title": title} for url, title in answer.search.pages.items()]
            yield from call("web_search", {"query": answer.search.query}, pages)
        if answer.code:
            result = {"type": "code_execution_result", "stderr": "", "return_code": 0, "content": []}
            yield from call("code_execution", {"code": answer.code.code}, {**result, "stdout": answer.code.printed})

    @classmethod
    def whole(cls, body: Json, answer: Answer, index: int) -> Json:
        return {
            "id": f"msg_{index}",
            "type": "message",
            "role": "assistant",
            "model": body["model"],
            "content": cls.blocks(answer, index),
            "stop_reason": cls.why(answer),
            "stop_sequence": None,
            "usage": cls.usage(body, answer),
        }

    @classmethod
    def events(cls, body: Json, answer: Answer, index: int) -> Iterator[str]:
        def event(kind: str, **fields: object) -> str:
            return f"event: {kind}\ndata: {json.dumps({'type': kind, **fields})}\n\n"

        usage = cls.usage(body, answer)
        begun = {**cls.whole(body, answer, index), "content": [], "stop_reason": None}
        yield event("message_start", message={**begun, "usage": {**usage, "output_tokens": 1}})
        for n, block in enumerate(cls.blocks(answer, index)):
            match block["type"]:
                case "thinking":
                    empty = {**block, "thinking": "", "signature": ""}
                    deltas = [{"type": "thinking_delta", "thinking": piece} for piece in pieces(block["thinking"])]
                    deltas.append({"type": "signature_delta", "signature": block["signature"]})
                case "text":
                    empty = {"type": "text", "text": ""}
                    deltas = [{"type": "citations_delta", "citation": cited} for cited in block.get("citations", ())]
                    deltas += [{"type": "text_delta", "text": piece} for piece in pieces(block["text"])]
                case "server_tool_use":
                    empty = {**block, "input": {}}
                    deltas = [{"type": "input_json_delta", "partial_json": json.dumps(block["input"])}]
                case "web_search_tool_result" | "code_execution_tool_result":
                    empty = block
                    deltas = []
                case _:
                    empty = {**block, "input": {}}
                    first = block["id"] == called(answer, index)[0].id
                    written = answer.raw_input if answer.raw_input and first else json.dumps(block["input"])
                    deltas = [{"type": "input_json_delta", "partial_json": written}]
            yield event("content_block_start", index=n, content_block=empty)
            for delta in deltas:
                yield event("content_block_delta", index=n, delta=delta)
            yield event("content_block_stop", index=n)
        ended = {"stop_reason": cls.why(answer), "stop_sequence": None}
        yield event("message_delta", delta=ended, usage={"output_tokens": usage["output_tokens"]})
        yield event("message_stop")

    @staticmethod
    def error(status: int, message: str) -> Json:
        kind = {401: "authentication_error", 429: "rate_limit_error", 529: "overloaded_error"}.get(status, "api_error")
        return {"type": "error", "error": {"type": kind, "message": message}}


class Responses:
    """``POST /v1/responses``, with reasoning that comes back encrypted."""

    path = "/v1/responses"

    @staticmethod
    def replies(body: Json) -> int:
        waiting: list[str] = []
        count = 0
        inside = False
        for item in body["input"]:
            kind = item.get("type", "message")
            mine = kind in ("reasoning", "function_call") or item.get("role") == "assistant"
            count += mine and not inside
            inside = mine
            if kind == "reasoning" and item["encrypted_content"] != signature(item["id"]):
                raise Malformed("the encrypted content of a reasoning item could not be verified")
            if kind == "function_call":
                waiting.append(item["call_id"])
            elif kind == "function_call_output":
                if item["call_id"] not in waiting:
                    raise Malformed(f"No tool call found for {item['call_id']}")
                waiting.remove(item["call_id"])
            elif not mine and waiting:
                raise Malformed(f"No tool output found for {waiting}")
        if waiting:
            raise Malformed(f"No tool output found for {waiting}")
        return count

    @staticmethod
    def results(body: Json) -> list[str]:
        found: list[str] = []
        for item in reversed(body["input"]):
            if item.get("type") != "function_call_output":
                break
            found.insert(0, item["output"])
        return found

    @staticmethod
    def items(answer: Answer, index: int) -> list[Json]:
        thought, said = f"rs_{index}", {"type": "output_text", "text": answer.text, "annotations": []}
        summary = [{"type": "summary_text", "text": answer.thinking}]
        reasoning = {"type": "reasoning", "id": thought, "summary": summary, "encrypted_content": signature(thought)}
        if answer.search:
            link = f"([source]({answer.search.cited['url']}))"
            said["text"] += f" {link}"
            place = {"start_index": len(answer.text) + 1, "end_index": len(said["text"])}
            said["annotations"] = [{"type": "url_citation", **place, **answer.search.cited}]
        message = {
            "type": "message",
            "id": f"msg_{index}",
            "role": "assistant",
            "status": "completed",
            "content": [said],
        }
        calls = [
            {
                "type": "function_call",
                "id": f"fc_{call.id}",
                "call_id": call.id,
                "name": call.name,
                "arguments": arguments(answer, answer.calls[n]),
                "status": "completed",
            }
            for n, call in enumerate(called(answer, index))
        ]
        own = Responses.own_tools(answer)
        return [*([reasoning] if answer.thinking else []), *own, *([message] if answer.text else []), *calls]

    @staticmethod
    def own_tools(answer: Answer) -> Iterator[Json]:
        if answer.search:
            sources = [{"type": "url", "url": url} for url in answer.search.pages]
            action = {"type": "search", "query": answer.search.query, "sources": sources}
            yield {"type": "web_search_call", "id": "ws_1", "status": "completed", "action": action}
        if answer.code:
            ran = {"code": answer.code.code, "outputs": [{"type": "logs", "logs": answer.code.printed}]}
            yield {"type": "code_interpreter_call", "id": "ci_1", "status": "completed", "container_id": "c_1", **ran}

    @classmethod
    def whole(cls, body: Json, answer: Answer, index: int) -> Json:
        sent, said = counted(body["input"], answer)
        return {
            "id": f"resp_{index}",
            "object": "response",
            "created_at": 1,
            "model": body["model"],
            "status": "completed",
            "output": cls.items(answer, index),
            "error": None,
            "incomplete_details": None,
            "parallel_tool_calls": True,
            "tool_choice": "auto",
            "tools": [],
            "instructions": None,
            "metadata": {},
            "usage": {
                "input_tokens": sent,
                "output_tokens": said,
                "total_tokens": sent + said,
                "input_tokens_details": {"cached_tokens": 0},
                "output_tokens_details": {"reasoning_tokens": 0},
                **answer.usage,
            },
        }

    @classmethod
    def events(cls, body: Json, answer: Answer, index: int) -> Iterator[str]:
        number = iter(range(10_000))

        def event(kind: str, **fields: object) -> str:
            return f"event: {kind}\ndata: {json.dumps({'type': kind, 'sequence_number': next(number), **fields})}\n\n"

        done = cls.whole(body, answer, index)
        yield event("response.created", response={**done, "status": "in_progress", "output": [], "usage": None})
        for n, item in enumerate(done["output"]):
            at = {"output_index": n, "item_id": item["id"]}
            match item["type"]:
                case "reasoning":
                    begun = {**item, "summary": [], "encrypted_content": ""}
                    yield event("response.output_item.added", output_index=n, item=begun)
                    empty = {"type": "summary_text", "text": ""}
                    yield event("response.reasoning_summary_part.added", **at, summary_index=0, part=empty)
                    for piece in pieces(answer.thinking):
                        yield event("response.reasoning_summary_text.delta", **at, summary_index=0, delta=piece)
                case "web_search_call":
                    yield event("response.output_item.added", output_index=n, item={**item, "action": None})
                case "code_interpreter_call":
                    yield event("response.output_item.added", output_index=n, item={**item, "code": "", "outputs": []})
                    yield event("response.code_interpreter_call_code.delta", **at, delta=item["code"])
                    yield event("response.code_interpreter_call_code.done", **at, code=item["code"])
                case "message":
                    yield event("response.output_item.added", output_index=n, item={**item, "content": []})
                    empty = {"type": "output_text", "text": "", "annotations": []}
                    yield event("response.content_part.added", **at, content_index=0, part=empty)
                    text = item["content"][0]["text"]
                    for piece in pieces(text):
                        yield event("response.output_text.delta", **at, content_index=0, delta=piece, logprobs=[])
                    for note in item["content"][0]["annotations"]:
                        added = {"content_index": 0, "annotation_index": 0, "annotation": note}
                        yield event("response.output_text.annotation.added", **at, **added)
                    yield event("response.output_text.done", **at, content_index=0, text=text, logprobs=[])
                    yield event("response.content_part.done", **at, content_index=0, part=item["content"][0])
                case _:
                    yield event("response.output_item.added", output_index=n, item={**item, "arguments": ""})
                    yield event("response.function_call_arguments.delta", **at, delta=item["arguments"])
                    yield event("response.function_call_arguments.done", **at, arguments=item["arguments"])
            yield event("response.output_item.done", output_index=n, item=item)
        yield event("response.completed", response=done)

    error = ChatCompletions.error


FORMATS = {each.path: each for each in (ChatCompletions, Messages, Responses)}
