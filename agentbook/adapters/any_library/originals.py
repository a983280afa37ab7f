"""Stops the original of a wrapped tool before it starts in a block, where each replay would repeat its effect.

A wrapper cannot see a call that passes it by, so Python reports each start of the original's code.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from types import CodeType, FrameType

from agentbook.adapters.any_library.advice import wrapping
from agentbook.adapters.any_library.context import block_for_request
from agentbook.adapters.any_library.offered_tools import ToolRule, UnwrappedTool, live_rules
from agentbook.adapters.api import CallScope

_UNRESERVED_IDS = (4, 3)
"""The other ids of `sys.monitoring` belong to debuggers, coverage, profilers and optimizers."""

_START = sys.monitoring.events.PY_START


def watch(rule: ToolRule) -> None:
    """Guard the functions of a tool that may write."""
    monitor = None if rule.policy.read_only else _monitor()
    if monitor is not None:
        for function in rule.originals:
            sys.monitoring.set_local_events(monitor, function.__code__, _START)


def watch_redefined() -> None:
    """Guard the functions whose ``def`` has run again since they were wrapped."""
    for rule in live_rules():
        if rule.is_outdated:
            watch(rule)


@functools.cache
def _monitor() -> int | None:
    for monitor in _UNRESERVED_IDS:
        if sys.monitoring.get_tool(monitor) is None:
            sys.monitoring.use_tool_id(monitor, "agentbook")
            sys.monitoring.register_callback(monitor, _START, _on_start)
            return monitor
    return None


def _on_start(_code: CodeType, _offset: int) -> None:
    block = block_for_request()
    if block is None or CallScope.innermost() not in (None, block.enclosing_call):
        return  # a nested agent or step journals its own calls
    frame = sys._getframe(1)  # pyright: ignore[reportPrivateUsage] - documented
    # A notebook may keep older wrappers alive, so the latest declaration counts.
    rules = [rule for rule in live_rules() if any(_runs_in(frame, function) for function in rule.originals)]
    if not rules or not block.journal.tools.must_use_wrapper(rules[-1]):
        return
    name = rules[-1].name
    block.journal.session.unwrapped.note_original(name)
    refusal = UnwrappedTool(
        f"Tool {name} was not started: it was called without its wrapper, so each replay would run it again.\n"
        f"Use the copy that journaled_tools has returned. {wrapping([name])}\n"
        f"If it may run each time, {block.journal.tools.ignoring(name)}"
    )
    raise block.stopped_by(refusal)


def _runs_in(frame: FrameType, function: Callable[..., object]) -> bool:
    """Return True if a frame is a call of this function. Other objects' methods and other closures share its code."""
    code = function.__code__
    if frame.f_code is not code:
        return False
    variables = frame.f_locals
    if inspect.ismethod(function) and code.co_argcount and variables[code.co_varnames[0]] is not function.__self__:
        return False
    cells = zip(code.co_freevars, function.__closure__ or (), strict=True)
    return all(variables[name] is cell.cell_contents for name, cell in cells if name in variables)
