"""The wire format of Ollama's own API. Pure. Its calls have no ids, and it streams lines of JSON unless told not to."""

from __future__ import annotations

import json
from collections.abc import Iterator

from support.providers.script import Answer
from support.providers.wire import ChatCompletions, Json, counted, pieces


class Chat:
    """``POST /api/chat``."""

    stream_type = "application/x-ndjson"
    results = staticmethod(ChatCompletions.results)

    @staticmethod
    def replies(body: Json) -> int:
        return sum(message["role"] == "assistant" for message in body.get("messages", ()))

    @staticmethod
    def content(answer: Answer) -> Json:
        message: Json = {"role": "assistant", "content": answer.text}
        if answer.thinking:
            message["thinking"] = answer.thinking
        if answer.calls:
            message["tool_calls"] = [{"function": {"name": c.name, "arguments": c.input}} for c in answer.calls]
        return {"message": message}

    @classmethod
    def chunk(cls, body: Json, answer: Answer) -> Json:
        return {"model": body["model"], "created_at": "2026-01-01T00:00:00Z", **cls.content(answer), "done": False}

    @classmethod
    def whole(cls, body: Json, answer: Answer, index: int) -> Json:
        sent, received = counted(body.get("messages") or body["prompt"], answer)
        end = {"done": True, "done_reason": "stop", "prompt_eval_count": sent, "eval_count": received}
        return cls.chunk(body, answer) | end

    @classmethod
    def events(cls, body: Json, answer: Answer, index: int) -> Iterator[str]:
        parts = [Answer(thinking=piece) for piece in pieces(answer.thinking)]
        parts += [Answer(piece) for piece in pieces(answer.text)]
        parts += [Answer(calls=(call,)) for call in answer.calls]
        for part in parts:
            yield json.dumps(cls.chunk(body, part)) + "\n"
        yield json.dumps(cls.whole(body, answer, index) | cls.content(Answer())) + "\n"

    @staticmethod
    def error(status: int, message: str) -> Json:
        return {"error": message}


class Generate(Chat):
    """``POST /api/generate``."""

    @staticmethod
    def content(answer: Answer) -> Json:
        return {"response": answer.text}


FORMATS = {"/api/chat": Chat, "/api/generate": Generate}
