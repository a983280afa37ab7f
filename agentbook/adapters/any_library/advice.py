"""The advice in errors about an unwrapped tool or a rejected history. Its code uses only names that the user has."""

# pyright: basic, reportPrivateUsage=true

from __future__ import annotations

import inspect
import sys
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import agentbook
from agentbook.adapters.any_library.library_contexts import name_of_tool


@dataclass(frozen=True)
class Opening:
    """The user's call of `journaled` or `FunctionAgent`.

    Attributes:
        made: the block or the agent.
        first: its run id or its function.
        options: its other arguments, without those that have their defaults.
        keyword: ``with`` or ``async with`` for a block.
    """

    made: object
    first: object
    options: Mapping[str, object]
    ignored: Collection[str]
    keyword: str = ""

    def ignoring(self, names: Collection[str]) -> str:
        """Return the advice to add tools to ``ignore_tools``: the whole line if it can be written, or the option."""
        option = f"ignore_tools={[*self.ignored, *names]}"
        class_name = "journaled" if self.keyword else "FunctionAgent"
        arguments = self._arguments()
        if arguments is None:
            return f"add this to your call of {class_name}:\n    {option}"
        imports, callee = _public(class_name)
        call = f"{callee}({', '.join([*arguments, option])})"
        variable = variable_of(self.made)
        if self.keyword:
            call = f"{self.keyword} {call}:"
        elif variable:
            call = f"{variable} = {call}"
        return "write:" + indented([*imports, call])

    def _arguments(self) -> list[str] | None:
        given = {f"{name}=": value for name, value in self.options.items()}
        if self.first is not None:
            given = {"": self.first, **given}
        sources = {prefix: _source_of(value) for prefix, value in given.items()}
        if None in sources.values():
            return None
        return [f"{prefix}{source}" for prefix, source in sources.items()]


def wrapping(names: Collection[str]) -> str:
    """Return the advice to wrap tools. It has code only for those that the notebook or script has a variable for."""
    variables = _variables()
    imports, callee = _public("journaled_tools")
    lines: list[str] = []
    left = list(names)
    for variable, value in variables.items():
        # Only a list without wrapped tools, because a new wrapper would drop the options of an old one.
        listed = [name_of_tool(tool) for tool in value] if type(value) is list and len(value) <= len(left) else []
        if listed and set(listed) <= set(left):
            lines.append(f"{variable} = {callee}({variable})")
            left = [name for name in left if name not in listed]
    holders = {name_of_tool(value): variable for variable, value in variables.items()}
    single = ", ".join(holders[name] for name in left if name in holders)
    if single:
        lines.append(f"[{single}] = {callee}([{single}])")
    left = [name for name in left if name not in holders]

    advice = []
    if lines:
        advice.append("Wrap them before you give them to the agent:" + indented([*imports, *lines]))
    if left:
        advice.append(f"If your code gives {left} to the agent, pass them through journaled_tools there.")
    if "read_file" in left and "deepagents" in sys.modules:
        advice.append(_wrapping_file_tools())
    return "\n".join(advice)


def _wrapping_file_tools() -> str:
    imports, callee = _public("journaled_tools")
    lines = [
        "from deepagents.middleware import FilesystemMiddleware",
        "files = FilesystemMiddleware(backend=backend)  # without an argument, if the agent has no backend=",
        f"files.tools = {callee}(files.tools, read_only=['ls', 'read_file', 'glob', 'grep'])",
    ]
    return (
        f"The file and shell tools of deepagents belong to a middleware. Wrap them there:{indented(imports + lines)}\n"
        "Pass middleware=[files] to create_deep_agent and to each of your subagents. Move any permissions= from "
        "create_deep_agent to FilesystemMiddleware."
    )


def about_rejected(messages: Sequence[Mapping[str, Any]], journaled: Collection[str]) -> str | None:
    """Explain why a provider has rejected a history, if that has a journaled tool's call without a result."""
    answered = {message["call_id"] for message in messages if message["role"] == "tool"}
    calls = [call for message in messages for call in message.get("tool_calls", ())]
    names = [call["name"] for call in calls if call["id"] not in answered and call["name"] in journaled]
    if not names:
        return None
    return (
        f"The provider rejected a history in which a call of {names[0]} has no result. A checkpointer or a session has "
        "probably kept it from an interrupted execution. Start each execution with an empty history: create the thread "
        "or session id, such as uuid.uuid4().hex, where you invoke the agent. The recorded calls are then replayed."
    )


def indented(lines: list[str]) -> str:
    """Return code for the end of a sentence, with each line indented."""
    return "".join(f"\n    {line}" for line in lines)


def _variables() -> dict[str, Any]:
    """Return the variables of the notebook or script, without IPython's names for earlier outputs."""
    variables = dict(vars(sys.modules["__main__"]))
    return {name: value for name, value in variables.items() if not name.startswith("_")}


def variable_of(value: object) -> str | None:
    """Return a variable of the notebook or script that holds this very object."""
    return next((name for name, other in _variables().items() if other is value), None)


def _source_of(value: object) -> str | None:
    if isinstance(value, str | int | float | None):
        return repr(value)
    if inspect.isfunction(value) and value.__name__.isidentifier():
        return variable_of(value) or value.__name__
    return variable_of(value)


def _public(name: str) -> tuple[list[str], str]:
    """Return the import that the user needs for one of agentbook's names, if any, and how to write the name."""
    variable = variable_of(getattr(agentbook, name))
    if variable:
        return [], variable
    package = variable_of(agentbook)
    if package:
        return [], f"{package}.{name}"
    return [f"from agentbook import {name}"], name
