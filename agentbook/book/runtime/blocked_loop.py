"""Detect and report user code that blocks the user loop, which stalls every other run in the process."""

from __future__ import annotations

import asyncio
import inspect
import logging
import sys
import threading
from pathlib import PurePath
from types import CodeType, FrameType

from agentbook.base.notices import notify
from agentbook.book.runtime.loop_thread import LoopThread

log = logging.getLogger(__name__)

_SAMPLE_SECONDS = 0.5
_SAMPLES = 3
"""Consecutive samples in one call before it is reported. Elapsed time would misreport a stopped process."""

_CALLERS = {"Tool._run": "tool", "InFlightStep.call": "step"}
"""Methods that accept both sync and async functions. Their objects have a `name`."""

_LIBRARY_CALLERS = ("agentbook.agents.mcp", "agentbook.models.provider")


async def name_blockers(user: LoopThread) -> None:
    """Report each async function that blocks the user loop, once. Runs on the service loop until cancelled."""
    named: set[tuple[CodeType, ...]] = set()
    while not user.loop.is_closed():
        responsive = threading.Event()
        user.loop.call_soon_threadsafe(responsive.set)
        before = 0
        samples = 0
        await asyncio.sleep(_SAMPLE_SECONDS)
        while not responsive.is_set():
            stack = user.stack()
            user_frames = _coroutines_of_user(stack)
            is_debugged = any(frame.f_globals.get("__name__") == "bdb" for frame in stack)
            if user_frames and not is_debugged:
                outermost = id(user_frames[0])
                samples = samples + 1 if outermost == before else 1
                before = outermost
                functions = tuple(frame.f_code for frame in user_frames)
                if samples == _SAMPLES and functions not in named:
                    named.add(functions)
                    notify(log, _advice(stack, user_frames))
            await asyncio.sleep(_SAMPLE_SECONDS)


def _coroutines_of_user(stack: list[FrameType]) -> list[FrameType]:
    found: list[FrameType] = []
    for frame in stack:
        module = str(frame.f_globals.get("__name__"))
        if module.startswith(_LIBRARY_CALLERS):
            break
        is_async = frame.f_code.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR)
        if is_async and module.partition(".")[0] not in ("agentbook", *sys.stdlib_module_names):
            found.append(frame)
    return found


def _advice(stack: list[FrameType], user_frames: list[FrameType]) -> str:
    culprit = " → ".join(f"`async def {frame.f_code.co_name}`" for frame in user_frames)
    fix = "Move the slow call to a thread: `await asyncio.to_thread(function, …)`"
    caller = next((frame for frame in reversed(stack) if frame.f_code.co_qualname in _CALLERS), None)
    if caller:
        culprit = f"{_CALLERS[caller.f_code.co_qualname]} {caller.f_locals['self'].name!r} ({culprit})"
        fix = (
            "Write `def` instead of `async def`, so that it runs in a thread, or move the slow call to one: "
            "`await asyncio.to_thread(function, …)`"
        )
    place = f"{PurePath(user_frames[-1].f_code.co_filename).name}:{user_frames[-1].f_lineno}"
    return (
        f"{culprit} has blocked the event loop for over a second, at {place}. All other runs in this process are "
        f"stalled meanwhile. {fix}"
    )
