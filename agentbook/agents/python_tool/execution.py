"""One call of the Python tool: executes the code in an interpreter, and words the outcome for the model."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Mapping

from agentbook.agents.python_tool.messages import Reply
from agentbook.agents.python_tool.processes import Launch, Pool, Process, in_thread
from agentbook.base import codec
from agentbook.base.errors import ToolError
from agentbook.base.ids import root_of
from agentbook.base.notices import UNCHANGED
from agentbook.base.state.values import Packed, StoredValue
from agentbook.durable.calls.call_output import CallOutput
from agentbook.durable.calls.call_state import StateScope
from agentbook.durable.calls.tool_call_types import ToolCall
from agentbook.durable.journal.redaction import Redactor

_TRANSFER_SECONDS = 300.0
"""The limit for loading the values, and for storing them. A value's own code runs then, and may never return."""

_MOST_PRINTED_BYTES = 100 * 2**20
_WATCH_SECONDS = 0.2

_RESULT_CHARACTERS = 10_000
_ERROR_CHARACTERS = 4_000
_NOTE_CHARACTERS = 300
_MOST_NAMED = 20


class _StoppedError(Exception):
    """The worker stops the code. The arguments are those of the `ToolError`."""


async def execute(code: str, seconds: float | None) -> str:
    """Execute code on the state of the running call. Raises `ToolError` if the code fails."""
    scope = StateScope.current()
    redactor = scope.writer.redactor
    printed, reply, packed = await _outcome(scope, code, seconds)
    ToolCall.show(*map(codec.Encoded, reply.shown))
    notes = [f"[{_shortened(note, _NOTE_CHARACTERS, redactor)}]" for note in reply.notes[:_MOST_NAMED]]
    if len(reply.notes) > _MOST_NAMED:
        notes.append(f"[The same goes for {len(reply.notes) - _MOST_NAMED} more variables.]")
    transcript = _for_the_user(printed, reply, notes)
    output = CallOutput.current()
    if output is not None:
        output.keep(_shortened(transcript, _RESULT_CHARACTERS, redactor))
    if reply.error is not None:
        kind, trace = reply.error
        texts = [_shortened(text, _ERROR_CHARACTERS, redactor).rstrip() for text in (transcript, trace)]
        raise ToolError(kind, "\n".join(filter(None, [*texts, UNCHANGED, *notes])))
    deleted = [name for name in dict.fromkeys(reply.deleted) if name in scope.state]
    for name in deleted:
        del scope.state[name]
    scope.packed.update(packed)
    texts = [_shortened(text, _RESULT_CHARACTERS, redactor).rstrip() for text in (printed, reply.value)]
    summary = _summary(scope.values, packed, deleted)
    return "\n".join(filter(None, [*texts, summary, *notes])) or "[No output.]"


def _for_the_user(printed: str, reply: Reply, notes: list[str]) -> str:
    """Return the prints, the last value and the notes, without the texts of what the user sees as tables or images."""
    text = printed
    if reply.error is None:
        for line in filter(None, [reply.value, *notes]):
            if text and not text.endswith("\n"):
                text += "\n"
            text += f"{line}\n"
    for for_model, caption in reply.captions:
        text = text.replace(f"{for_model}\n", caption and f"{caption}\n", 1)
    return text


async def _outcome(scope: StateScope, code: str, seconds: float | None) -> tuple[str, Reply, dict[str, Packed]]:
    """Return what the code has printed, the interpreter's reply, and the changed values."""
    writer = scope.writer
    pool = Pool.of(writer.connection)
    process = await pool.take(root_of(writer.place.run), Launch.without_secrets(writer.redactor))
    try:
        reply, packed = await _converse(process, scope, code, seconds)
    except (_StoppedError, EOFError, OSError, ValueError) as error:
        printed = await pool.discard(process)
        pool.check_open()
        return printed, Reply(error=_failure(error, process.exit_code)), {}
    except BaseException:
        await pool.discard(process)
        raise
    if not reply.is_reusable:
        return await pool.discard(process), reply, packed
    printed = process.printed()
    pool.keep(process)
    return printed, reply, packed


async def _converse(
    process: Process, scope: StateScope, code: str, seconds: float | None
) -> tuple[Reply, dict[str, Packed]]:
    try:
        async with asyncio.timeout(_TRANSFER_SECONDS):
            await in_thread(process.begin, code, scope.values, scope.objects)
        await _watch(process, seconds)
        async with asyncio.timeout(_TRANSFER_SECONDS):
            return await in_thread(process.reply, scope.objects)
    except TimeoutError:
        message = f"Loading or storing the variables took more than {_TRANSFER_SECONDS:g} s."
        raise _StoppedError("TimeoutError", message) from None


async def _watch(process: Process, seconds: float | None) -> None:
    """Wait until the code has finished, unless it takes too long or would fill the disk. Preview its prints."""
    deadline = time.monotonic() + (seconds or math.inf)
    finished = in_thread(process.wait)
    output = CallOutput.current()
    try:
        while True:
            await asyncio.wait([finished], timeout=min(_WATCH_SECONDS, deadline - time.monotonic()))
            if finished.done():
                return finished.result()
            if output is not None:
                output.preview(process.newly_printed())
            if time.monotonic() >= deadline:
                raise _StoppedError("TimeoutError", f"The code was stopped after its timeout of {seconds:g} s.")
            if process.printed_size() > _MOST_PRINTED_BYTES:
                limit = _MOST_PRINTED_BYTES // 2**20
                raise _StoppedError("TooMuchOutput", f"The code was stopped after it had printed {limit} MB.")
    finally:
        finished.cancel()


def _failure(error: Exception, exit_code: int | None) -> tuple[str, str]:
    if isinstance(error, _StoppedError):
        kind, message = error.args
        return kind, message
    if exit_code is None:
        return "ProcessEnded", f"The Python process could not be started: {error}."
    if isinstance(error, ValueError):
        return "ProcessEnded", "The Python process was stopped, because it sent an invalid message."
    return "ProcessEnded", f"The Python process ended with exit code {exit_code}: it has exited, crashed or was killed."


def _summary(before: Mapping[str, StoredValue], packed: Mapping[str, Packed], deleted: list[str]) -> str:
    groups = {
        "Created": [name for name in packed if name not in before],
        "Changed": [name for name in packed if name in before and packed[name].stored.sha256 != before[name].sha256],
        "Deleted": deleted,
    }
    sentences = [f"{verb}: {_listed(sorted(names))}." for verb, names in groups.items() if names]
    return f"[{' '.join(sentences)}]" if sentences else ""


def _listed(names: list[str]) -> str:
    text = ", ".join(names[:_MOST_NAMED])
    if len(names) > _MOST_NAMED:
        text += f" and {len(names) - _MOST_NAMED} more"
    return text


def _shortened(text: str, limit: int, redactor: Redactor) -> str:
    """Cut out the middle of a long text. Redact it first, because a part of a secret would not be recognized."""
    if len(text) <= limit:
        return text
    text = redactor.text(text)
    return f"{text[: limit // 2]}\n… (shortened) …\n{text[-limit // 2 :]}"
