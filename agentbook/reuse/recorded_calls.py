"""The interceptor of a replayed recording and of a notebook's test, in which no effect runs unless the user names it.

    read-only, or named in `live`          runs
    a tool whose result is recorded        gets that result
    any other tool or step                 halts the run before it starts

As in a fork, ``safe`` is not enough to run: it means idempotent, not free of effects.
"""

from __future__ import annotations

import os

from agentbook.base.errors import ConfigError, JournalError, NotRecorded
from agentbook.durable.calls.gate import Halt, Interceptor, NewCall, NewStep, NewToolCall, Use
from agentbook.models.model import BlockCall, ToolOrigin, current_answering

UNDER_TEST = "AGENTBOOK_NOTEBOOK_TEST"
"""The environment variable by which ``pytest --agentbook`` tells a kernel, and its children, that they are a test."""

ALL_LIVE = "live"
"""The value of `UNDER_TEST` with ``--agentbook-live``."""


class EffectNotRecorded(JournalError, NotRecorded):
    """An effect has neither a recorded result nor a permission. As a `JournalError`, it halts code that catches it."""


def recording_interceptor(*, is_dry: bool = False) -> Interceptor | None:
    """Return the interceptor, unless calls run as usual in this process."""
    if current_answering().result_of is None and not os.environ.get(UNDER_TEST):
        return None
    return _intercept_read if is_dry else _intercept


def note_asked_call(key: str, tool: str, *, read_only: bool, uses_state: bool) -> None:
    """Note that a tool call asks for an approval. The caller guarantees that it passes the gate with its origin."""
    if _is_answered(tool, read_only=read_only) and not uses_state:
        current_answering().asked_calls.add((key, tool))


def check_unjournaled(tool: str, *, read_only: bool) -> None:
    """Raise `EffectNotRecorded` if a tool that bypasses the gate must not run."""
    if recording_interceptor() is not None and not (read_only or _is_live(tool)):
        raise _refusal("Tool", tool, "It is not journaled, so no recording has its result.")


def runs_for_real(tool: str) -> bool:
    """Return whether a new call of an effect would start, instead of being answered or halted here."""
    return recording_interceptor() is None or _is_live(tool)


def _is_live(name: str) -> bool:
    mode = current_answering()
    return name in mode.live or (os.environ.get(UNDER_TEST) == ALL_LIVE and name not in mode.tools)


def _is_answered(tool: str, *, read_only: bool) -> bool:
    mode = current_answering()
    return mode.result_of is not None and (tool in mode.tools or not (read_only or _is_live(tool)))


def _intercept(call: NewCall) -> Use | Halt | None:
    if not call.is_users:
        return None
    mode = current_answering()
    has_origin = isinstance(call.origin, ToolOrigin | BlockCall)
    is_answered = has_origin and _is_answered(call.name, read_only=call.read_only)
    # The steps of a live call belong to it. The tools of an agent inside it need their own names.
    if _is_live(call.name) or (call.within in mode.live_calls and not has_origin):
        mode.live_calls.add(call.key)
        return None
    mode.live_calls.discard(call.key)  # another book may have had a run with this id
    if call.read_only and not is_answered:
        return None
    if isinstance(call, NewToolCall) and call.refusal is not None:
        return None  # the gate answers it with that error
    if isinstance(call, NewToolCall) and call.approval is not None:
        if has_origin:
            note_asked_call(call.key, call.name, read_only=call.read_only, uses_state=_uses_state(call))
        return None  # the notebook may deny it. Once approved, it passes the gate again
    return _recorded_result(call) if has_origin else Halt(_refusal_of_step(call))


def _intercept_read(call: NewCall) -> Use | Halt | None:
    """Leave effects to the dry run, which holds them. To a check, a halt would look like an error of the code."""
    return _intercept(call) if call.read_only else None


def _recorded_result(call: NewCall) -> Use | Halt:
    result_of = current_answering().result_of
    if _uses_state(call):
        why = "It uses the run's variables and files, whose changes a recording does not have."
        if call.read_only:
            advice = "Remove it from agentbook.record(tools=…), so that it runs."
            return Halt(ConfigError(f"Tool {call.name} is named in tools=. {why} {advice}"))
        return Halt(_refusal("Tool", call.name, f"{why} If it changes nothing else, declare it with state_only=True."))
    if result_of is None:
        why = "No recording is selected. Add `%agentbook record answers.jsonl` to the first cell, and run all cells."
        return Halt(_refusal("Tool", call.name, why))
    try:
        return result_of(call)
    except NotRecorded as miss:
        return Halt(miss if call.read_only else _refusal("Tool", call.name, str(miss), miss.changed))


def _uses_state(call: NewCall) -> bool:
    if isinstance(call.origin, BlockCall) and "starts_from" in call.origin.request:
        return False  # its library's own state, which the recorded result restores
    if isinstance(call, NewStep) and call.role is not None:
        return call.role.starts_from is not None
    return call.starts_from is not None


def _refusal_of_step(call: NewCall) -> EffectNotRecorded:
    why = "A recording has results only for the tools of agents and of `journaled` blocks."
    return _refusal(call.kind.title(), call.name, why)


def _refusal(kind: str, name: str, why: str, changed: str = "") -> EffectNotRecorded:
    is_test = bool(os.environ.get(UNDER_TEST))
    where = "a test" if is_test else "the replay of a recording"
    word = name if name.isidentifier() else repr(name)
    lines = [
        f"{kind} {name!r} was not started, because {where} runs no effect unless you name it.",
        why,
        f"If it only reads, declare it with read_only=True. To run it for real, add `--live {word}` to `%agentbook "
        f"record`, or live=[{name!r}] to agentbook.record().",
    ]
    live = current_answering().live
    if live:
        lines[-1] += f" Named so far: {', '.join(sorted(live))}."
    if is_test:
        lines.append("If all effects of the notebook are harmless, run pytest with --agentbook-live.")
    refusal = EffectNotRecorded("\n".join(lines))
    refusal.changed = changed
    return refusal
