"""What a provider reads in a request of any format."""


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
