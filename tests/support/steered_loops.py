"""Loops in the formats that `library_loops` lacks, and what a provider reads in a request of any format."""

import json
import ssl

import openai
import requests
from google import genai
from providers.server import KEY

from support.deadlines import DEADLINE
from support.library_loops import Loop


def responses_loop(prompt, setup):
    tools = {tool.__name__: tool for tool in setup.tools}
    request = {"model": setup.model, "tools": [{"type": "function", "name": name, "parameters": {}} for name in tools]}
    items = [{"role": "user", "content": prompt}]
    with setup.client(openai.OpenAI) as client:
        while True:
            reply = client.responses.create(input=items, stream=setup.stream, **request)
            if setup.stream:
                reply = list(reply)[-1].response
            calls = [item for item in reply.output if item.type == "function_call"]
            if not calls:
                return reply.output_text
            items += reply.output
            for call in calls:
                output = tools[call.name](**json.loads(call.arguments))
                items.append({"type": "function_call_output", "call_id": call.call_id, "output": output})


def gemini_loop(prompt, setup):
    no_certificates = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    options = {"client_args": {"verify": no_certificates}, "async_client_args": {"ssl": no_certificates}}
    with genai.Client(api_key=KEY, http_options={"base_url": setup.url, **options}) as client:
        chat = client.chats.create(model="gemini-2.5-flash", config={"tools": setup.tools})
        replies = chat.send_message_stream(prompt) if setup.stream else [chat.send_message(prompt)]
        return "".join(part.text or "" for reply in replies for part in reply.parts)


def ollama_loop(prompt, setup):
    tools = {tool.__name__: tool for tool in setup.tools}
    offered = [{"type": "function", "function": {"name": name}} for name in tools]
    messages = [{"role": "user", "content": prompt}]
    while True:
        request = {"model": "qwen3", "messages": messages, "tools": offered, "stream": False}
        reply = requests.post(f"{setup.url}/api/chat", json=request, timeout=DEADLINE).json()["message"]
        if not reply.get("tool_calls"):
            return reply["content"]
        messages.append(reply)
        for call in reply["tool_calls"]:
            name = call["function"]["name"]
            messages.append(
                {"role": "tool", "tool_name": name, "content": tools[name](**call["function"]["arguments"])}
            )


LOOPS_BY_FORMAT = {"responses": Loop(responses_loop), "gemini": Loop(gemini_loop), "ollama": Loop(ollama_loop)}


def outline(body):
    """Return the texts, calls and results of a request's history, in their order, and without instructions."""
    return list(_parts(body.get("messages") or body.get("contents") or body["input"]))


def _parts(value):
    match value:
        case str(text) if text:
            yield text
        case list():
            for item in value:
                yield from _parts(item)
        case {"role": "system" | "developer"} | {"thought": True} | {"type": "reasoning" | "thinking"}:
            pass
        case {"type": "tool_use" | "function_call", "name": name}:
            yield f"{name}()"
        case {"function": {"name": name}} | {"functionCall": {"name": name}}:
            yield f"{name}()"
        case {"functionResponse": {"response": response}}:
            yield from _parts(list(response.values()))
        case dict():
            yield from _parts([value.get(name) for name in ("text", "content", "parts", "output", "tool_calls")])
