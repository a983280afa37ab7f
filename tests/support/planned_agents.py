"""Agents whose instructions are their plan, so that a test edits a prompt by passing another plan.

A plan lists replies, such as ``"mail a", "read + mail b"``. After the last one, the model answers with the results.
Each message starts the plan again, and ``$`` in it stands for the message. Requests and calls are logged in `log`.
"""

import asyncio
import threading
from collections import UserDict

from agentbook import Agent, ToolCall, sub_agent, tool
from agentbook.models import ToolMessage
from support.deadlines import DEADLINE

log: list[str] = []
gates = UserDict[str, threading.Event]()  # a test's change of a plain dict would be an edit of the tools


def reset() -> None:
    log.clear()
    gates.clear()


def logged(prefix: str) -> list[str]:
    return [line for line in log if line.startswith(prefix)]


def mail(text: str) -> str:
    """Send a mail."""
    log.append(f"mail {text}")
    gate = gates.get(text)
    if gate is not None:
        assert gate.wait(DEADLINE)
    if text == "timeout":
        raise TimeoutError("no answer")
    if text == "bounce":
        raise LookupError("bounced")
    return f"sent {text}"


def edited_mail(text: str) -> str:
    """Send a mail."""
    log.append(f"mail {text}")
    return f"delivered {text}"


def read(text: str) -> str:
    """Return the latest mail."""
    log.append("read")
    return f"saw {(logged('mail') or ['nothing'])[-1]}"


def edited_read(text: str) -> str:
    """Return the latest mail."""
    log.append("read")
    return "saw the fix"


def next_reply(plan: str, message: str, results: list[str], replies: int) -> list[tuple[str, str]] | str:
    log.append("request")
    steps = plan.partition("|")[2].replace("$", message).split(",")
    steps = [step for step in steps if step.strip()]
    if replies == len(steps):
        return "; ".join(results) or f"no calls for {message}"
    return [(call.split()[0], call.strip().partition(" ")[2]) for call in steps[replies].split("+")]


async def planned_model(request):
    last = max(index for index, item in enumerate(request.messages) if item.role == "user" and item.source != "steer")
    since = request.messages[last:]
    if any(item.role == "user" and item.source == "steer" for item in since):
        log.append("request")
        return "as you say"
    results = [str(item.output or item.error or "unknown") for item in since if isinstance(item, ToolMessage)]
    reply = next_reply(request.system, since[0].content, results, sum(item.role == "assistant" for item in since))
    await asyncio.sleep(0)
    if isinstance(reply, str):
        return reply
    return [ToolCall(name, {"input" if name == "helper" else "text": text}) for name, text in reply]


def planned_agent(*plan: str, style="", mail=mail, read=read, helper=None, more=(), **mail_options):
    tools = [
        tool(**{"replay": "unsafe", "name": "mail", **mail_options})(mail),
        tool(read_only=True, name="read")(read),
        *more,
    ]
    if helper is not None:
        tools.append(sub_agent("helper", "Delegate.", helper))
    return Agent("clerk", model=planned_model, tools=tools, instructions=f"{style}|{','.join(plan)}")


def pydantic_model(messages, info):
    from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart

    parts = [part for message in messages for part in message.parts]
    last = max(index for index, part in enumerate(parts) if part.part_kind == "user-prompt")
    results = [str(part.content) for part in parts[last:] if part.part_kind in ("tool-return", "retry-prompt")]
    asked = max(index for index, message in enumerate(messages) if any(part is parts[last] for part in message.parts))
    replies = sum(message.kind == "response" for message in messages[asked:])
    reply = next_reply(info.instructions, parts[last].content, results, replies)
    if isinstance(reply, str):
        return ModelResponse([TextPart(reply)])
    return ModelResponse([ToolCallPart(name, {"text": text}) for name, text in reply])


async def pydantic_stream(messages, info):
    from pydantic_ai.models.function import DeltaToolCall

    for index, part in enumerate(pydantic_model(messages, info).parts):
        if part.part_kind == "text":
            yield part.content
        else:
            yield {index: DeltaToolCall(part.tool_name, part.args_as_json_str())}


def planned_pydantic_agent(*plan: str, style="", mail=mail, read=read, more=(), **mail_options):
    import pydantic_ai
    from pydantic_ai.models.function import FunctionModel

    asks = mail_options.pop("approve", False)
    tools = [
        pydantic_ai.Tool(mail, name="mail", metadata={"agentbook": mail_options}, requires_approval=asks),
        pydantic_ai.Tool(read, name="read", metadata={"agentbook": {"read_only": True}}),
        *more,
    ]
    model = FunctionModel(pydantic_model, stream_function=pydantic_stream)
    return pydantic_ai.Agent(model, name="clerk", tools=tools, instructions=f"{style}|{','.join(plan)}")
