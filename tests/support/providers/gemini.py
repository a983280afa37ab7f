"""The wire format of Google's Gemini API. Pure, and as strict as those in `wire`."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator
from itertools import groupby

from support.providers import ollama
from support.providers.script import Answer
from support.providers.wire import FORMATS, Json, Malformed, called, counted, pieces, signature

_PATH = re.compile(r"/v1(?:beta)?/models/([^:]+):(generateContent|streamGenerateContent)")
_STATUS = {401: "UNAUTHENTICATED", 404: "NOT_FOUND", 429: "RESOURCE_EXHAUSTED", 500: "INTERNAL"}


def signed(call: Json) -> str:
    """What proves that a call is the model's own."""
    return base64.b64encode(signature(json.dumps([call["name"], call["args"]])).encode()).decode()


class GenerateContent:
    """``POST /v1beta/models/{model}:generateContent`` and ``:streamGenerateContent``."""

    @staticmethod
    def replies(body: Json) -> int:
        waiting: list[str] = []
        count = 0
        # A streamed chat keeps each chunk of a reply as a content of its own.
        for role, contents in groupby(body["contents"], lambda content: content.get("role")):
            parts = [part for content in contents for part in content["parts"]]
            if [part["functionResponse"]["name"] for part in parts if "functionResponse" in part] != waiting:
                raise Malformed("the function response parts must be those of the function call turn before")
            calls = [part for part in parts if "functionCall" in part]
            waiting = [part["functionCall"]["name"] for part in calls]
            if calls and calls[0].get("thoughtSignature") != signed(calls[0]["functionCall"]):
                raise Malformed("Function call is missing a thought_signature in functionCall parts")
            count += role == "model"
        if waiting:
            raise Malformed("the function response parts must be those of the function call turn before")
        return count

    @staticmethod
    def results(body: Json) -> list[str]:
        parts = body["contents"][-1]["parts"]
        given = [part["functionResponse"]["response"] for part in parts if "functionResponse" in part]
        return [next(iter(response.values())) for response in given]

    @staticmethod
    def parts(answer: Answer, index: int) -> list[Json]:
        thought = [{"text": answer.thinking, "thought": True}] if answer.thinking else []
        calls = [{"name": call.name, "args": call.input, "id": call.id} for call in called(answer, index)]
        for call, scripted in zip(calls, answer.calls, strict=True):
            if scripted.id is None:
                del call["id"]
        made: list[Json] = [{"functionCall": call} for call in calls]
        if made:  # of several calls at once, the first one is signed
            made[0]["thoughtSignature"] = signed(calls[0])
        if answer.code:
            thought.append({"executableCode": {"language": "PYTHON", "code": answer.code.code}})
            thought.append({"codeExecutionResult": {"outcome": "OUTCOME_OK", "output": answer.code.printed}})
        return [*thought, *({"text": piece} for piece in pieces(answer.text)), *made]

    @staticmethod
    def chunk(body: Json, answer: Answer, index: int, parts: list[Json], *, last: bool) -> Json:
        sent, said = counted(body["contents"], answer)
        ended = {"finishReason": "MAX_TOKENS" if answer.why == "length" else "STOP"} if last else {}
        if last and answer.search:
            segment = {"endIndex": len(answer.text.encode()), "text": answer.text}
            ended["groundingMetadata"] = {
                "webSearchQueries": [answer.search.query],
                "groundingChunks": [{"web": {"uri": url, "title": name}} for url, name in answer.search.pages.items()],
                "groundingSupports": [{"segment": segment, "groundingChunkIndices": [0]}],
            }
        return {
            "candidates": [{"content": {"role": "model", "parts": parts}, "index": 0, **ended}],
            "usageMetadata": {"promptTokenCount": sent, "candidatesTokenCount": said, "totalTokenCount": sent + said}
            | answer.usage,
            "modelVersion": body["model"],
            "responseId": f"resp_{index}",
        }

    @classmethod
    def whole(cls, body: Json, answer: Answer, index: int) -> Json:
        return cls.chunk(body, answer, index, cls.parts(answer, index), last=True)

    @classmethod
    def events(cls, body: Json, answer: Answer, index: int) -> Iterator[str]:
        parts = cls.parts(answer, index)
        for number, part in enumerate(parts, start=1):
            yield f"data: {json.dumps(cls.chunk(body, answer, index, [part], last=number == len(parts)))}\r\n\r\n"

    @staticmethod
    def error(status: int, message: str) -> Json:
        return {"error": {"code": status, "message": message, "status": _STATUS.get(status, "INVALID_ARGUMENT")}}


def read(path: str, body: Json) -> tuple[type, Json]:
    """The format of a request, and its body with what Google's paths say, as the others have it."""
    path = path.partition("?")[0]
    if path in ollama.FORMATS:
        return ollama.FORMATS[path], {"stream": True, **body}
    found = _PATH.fullmatch(path)
    if found is None:
        return FORMATS[path], body
    return GenerateContent, {**body, "model": found[1], "stream": found[2] != "generateContent"}
