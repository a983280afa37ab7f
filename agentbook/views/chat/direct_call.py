"""The Python code that calls a failed tool with the same arguments, outside of any run.

The journal does not say how a function is called, so the tool is looked up among this process's variables. Every name
in the code is an identifier that Python has confirmed, and every value is a literal.
"""

from __future__ import annotations

import inspect
import keyword
import math
import sys
import typing
from collections.abc import Callable, Iterator, Mapping
from types import FunctionType, NoneType, UnionType
from typing import Any, Literal, NamedTuple, cast

from pydantic import JsonValue
from pydantic.fields import FieldInfo

from agentbook.durable.calls.debugging import post_mortems
from agentbook.durable.calls.tool_call_types import DeclaredTool
from agentbook.durable.journal.error_locations import user_frames_of
from agentbook.history.calls import Call
from agentbook.views.highlighting import highlighted
from agentbook.views.values import note

_LONGEST = 10_000  # characters
_PLAIN: tuple[object, ...] = (str, int, float, bool, NoneType, list, dict, object, Any, inspect.Parameter.empty)

_DEBUG = "%debug opens the last failed call of this kernel."
_BREAKPOINT = "To stop inside it, put breakpoint() into its code and run it again."
_EFFECTS = "# Unsafe: this has real effects, and is not recorded."


class DirectCall(NamedTuple):
    """What a failed call's row offers. `code` is empty if the call cannot be repeated outside its run."""

    advice: str
    code: str = ""

    def html(self, call: Call) -> str:
        advice = self.advice
        if any(holds(call.run, call.name) for holds in post_mortems):
            advice = f"{_DEBUG} {advice}"
        if not self.code:
            return note(advice)
        return f'{note(advice)}<div class="ab-data">{highlighted(self.code, "python")}</div>'


class _Found(NamedTuple):
    module: str
    expression: str
    function: Callable[..., object]


def direct_call(call: Call) -> DirectCall | None:
    """Return the offer for a tool or a step whose own code has raised, and None for any other call."""
    if call.kind not in ("tool", "step") or call.error is None or call.child or call.runs_code:
        return None
    frames = user_frames_of(call.error)
    if not frames:
        return None
    arguments = call.input if call.kind == "tool" else None  # a step's are stored as a digest
    if not isinstance(arguments, dict) or call.uses_state or not all(map(_is_name, arguments)):
        return DirectCall(_BREAKPOINT)

    found = next(_candidates(call.name, frames), None)
    lines: list[str] = []
    advice = "To call it with the same arguments:"
    if found is not None:
        lines = _lines(found, arguments)
    elif _is_name(call.name) and any(function == call.name for _, function in frames):
        lines = [f"{call.name}({_keywords(arguments)})"]
        advice = "Its arguments as a call, which you may need to adapt to the function:"
    if not lines or len(lines[-1]) > _LONGEST:
        return DirectCall(_BREAKPOINT)
    if call.replay == "unsafe":
        lines.insert(0, _EFFECTS)
    return DirectCall(advice, "\n".join(lines))


def _candidates(name: str, frames: list[tuple[str, str]]) -> Iterator[_Found]:
    """Yield the variables that hold the tool: those of the notebook or script, then those of the traceback's files."""
    ran = {function for _, function in frames}
    files = {file for file, _ in frames}
    modules = ["__main__"]
    if not all(file.startswith("<") for file in files):
        modules += [module for module in sys.modules.copy() if _variables(module).get("__file__") in files]
    for module in modules:
        for variable, value in _variables(module).copy().items():
            if not _is_name(variable) or variable.startswith("_") or not all(map(_is_name, module.split("."))):
                continue
            if issubclass(type(value), DeclaredTool) and value.name == name:
                # A tool with an effect key refuses a direct call.
                expression = variable if value.policy.once is None else f"{variable}.function"
                yield _Found(module, expression, value.function)
            elif type(value) is FunctionType and value.__name__ == name and name in ran:
                yield _Found(module, variable, value)


def _variables(module: str) -> dict[str, Any]:
    try:
        return object.__getattribute__(sys.modules.get(module), "__dict__")  # `vars` would load a lazy module
    except AttributeError:
        return {}


def _lines(found: _Found, arguments: Mapping[str, JsonValue]) -> list[str]:
    """Return the code, or nothing if the function needs more than the arguments, such as its call or a context."""
    try:
        signature = inspect.signature(found.function, eval_str=True)  # noqa: TID251 - needs the types
        signature.bind(**arguments)
    except Exception:  # noqa: BLE001 - an annotation in a string may raise anything
        return []
    variable = found.expression.partition(".")[0]
    lines = [] if found.module == "__main__" else [f"from {found.module} import {variable}"]
    callee = found.expression
    if not all(map(_takes_json, signature.parameters.values())):
        lines.append("from pydantic import validate_call")
        is_tool = _variables(found.module).get(variable) is not found.function
        callee = f"validate_call({variable}.function)" if is_tool else f"validate_call({variable})"
    if inspect.iscoroutinefunction(found.function):
        callee = f"await {callee}"
    return [*lines, f"{callee}({_keywords(arguments)})"]


def _takes_json(parameter: inspect.Parameter) -> bool:
    return _is_plain(parameter.annotation) and not isinstance(parameter.default, FieldInfo)


def _is_plain(annotation: object) -> bool:
    """Return whether validation leaves a JSON value of this type as it is."""
    origin = typing.get_origin(annotation)
    parts = typing.get_args(annotation)
    if origin is Literal:
        return all(type(part) in _PLAIN for part in parts)
    if origin is dict and parts[:1] != (str,):
        return False
    if origin in (list, dict, UnionType, cast("object", typing.Union)):
        return all(map(_is_plain, parts))
    return annotation in _PLAIN


def _is_name(name: str) -> bool:
    # Python normalizes other identifiers, so they may name something else than they show.
    return name.isascii() and name.isidentifier() and not keyword.iskeyword(name)


def _keywords(arguments: Mapping[str, JsonValue]) -> str:
    return ", ".join(f"{name}={_literal(value)}" for name, value in arguments.items())


def _literal(value: JsonValue) -> str:
    if isinstance(value, dict):
        items = (f"{_literal(name)}: {_literal(item)}" for name, item in value.items())
        return f"{{{', '.join(items)}}}"
    if isinstance(value, list):
        return f"[{', '.join(map(_literal, value))}]"
    if isinstance(value, float) and not math.isfinite(value):
        return f'float("{value}")'
    if isinstance(value, str) and '"' not in value:
        return f'"{repr(value)[1:-1]}"'
    return repr(value)
