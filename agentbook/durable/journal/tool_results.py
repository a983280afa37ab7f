"""Convert the end of a tool call into a record: an error, a resolution, a denial or a cancellation."""

from __future__ import annotations

import re
import traceback
from collections.abc import Sequence
from typing import cast

from pydantic import JsonValue

from agentbook.base.errors import AgentbookError, Failure, PayloadTooLarge, ToolError, ValueNotJournalable
from agentbook.base.provider_errors import provider_failure
from agentbook.durable.journal.approval_requests import is_restart
from agentbook.durable.journal.error_locations import with_cell_numbers
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.fold import PastCall
from agentbook.durable.journal.record_drafts import RecordDraft
from agentbook.durable.journal.records import Answer, ErrorInfo, Interruption, Replay, ToolResult
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.journal.wrapped_errors import error_text, redactor_for

_ERROR_CHARACTERS = 16_384
_FRAMES = 12
_GROUP_ERRORS = 3

_CALLER_ADVICE = (
    "To keep another library's agent on your own thread and event loop, call it yourself: with "
    "`capabilities=[Durable(ID)]` for Pydantic AI, or else in a `journaled(ID)` block."
)
# The messages of asyncio and aiohttp.
_OTHER_LOOP = re.compile(r"to a different (event )?loop|Timeout context manager should be used inside a task")
_LOOP_ADVICE = (
    "this code uses a connection, lock or other object that belongs to another event loop. agentbook runs tools, "
    "steps, models and workflows on its own loop. Create the object in the function that uses it. To share it: "
    "(1) where you create it, keep `loop = asyncio.get_running_loop()`; (2) in the tool, replace `await query(…)` "
    "with `await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(query(…), loop))`; (3) where you start the "
    f"run, write `await run`, not `run.wait()`. {_CALLER_ADVICE} Original error: "
)
# The messages of sqlite3, greenlet, tkinter and signal.
_OTHER_THREAD = re.compile(
    r"only be used in that same thread|switch to a different thread|main thread is not in|only works in main thread"
)
_THREAD_ADVICE = (
    "this code uses a connection or other object that belongs to another thread. agentbook runs tools and steps in "
    "its own threads, not in the thread of your cell or script. Create the object inside the tool or step. To share "
    "an SQLite connection instead, open it with `check_same_thread=False` and guard it with a lock. "
    f"{_CALLER_ADVICE} Original error: "
)
# The messages of `input()` in Python and in ipykernel.
_NO_INPUT = re.compile(r"^EOF when reading a line|this frontend does not support input requests")
_INPUT_ADVICE = (
    "this code cannot read the keyboard, so use approve= to confirm a call, as in @tool(…, approve=True) or "
    "journaled_tools(…, approve=[…]), or ask() for a question. Read a password before the run starts. Original error: "
)


def error_info(error: BaseException | str) -> ErrorInfo:
    """Convert an exception or message to an `ErrorInfo`. A `ToolError` is stored as the error that it represents."""
    if isinstance(error, str):
        return ErrorInfo(type="Error", message=shortened(error_text(error)))
    return _error_info(error, redactor_for(error))


def _error_info(error: BaseException, redactor: Redactor) -> ErrorInfo:
    def stored(text: str) -> str:
        # A line of source code or a provider's body may have a URL that no message quotes.
        clean = error_text(redactor.text(text))
        return shortened(clean)  # last, because half of a secret would not be recognized

    if isinstance(error, ToolError):
        return ErrorInfo(type=error.type, message=stored(error.message))
    kind = type(error).__name__
    try:
        text, trace = _text_and_trace(error, redactor)
        failure = provider_failure(error)
    except Exception as broken:  # noqa: BLE001 - user code: whatever its `__str__` raises must not hide the error itself
        text = trace = f"<str() raised {type(broken).__name__}>"
        failure = None
    info = ErrorInfo(type=kind, message=stored(text), traceback=stored(with_cell_numbers(trace)))
    if failure is None:
        return info
    return info.model_copy(update={"message": stored(failure.reason), "body": stored(failure.body)})


def as_written(error: BaseException) -> str:
    """Return an exception's raw message, for a record or a model. `str()` escapes agentbook's errors for terminals."""
    if isinstance(error, AgentbookError) and type(error).__str__ is AgentbookError.__str__:
        return super(AgentbookError, error).__str__()
    return str(error)


def _text_and_trace(error: BaseException, redactor: Redactor) -> tuple[str, str]:
    members = errors_in(error)
    if members[0] is error:
        return sharing_advice(error) + as_written(error), "".join(traceback.format_exception(error, limit=-_FRAMES))
    # Sort bugs after declared failures, because a halt shows the last line of user code.
    ordered = sorted(members, key=lambda member: not isinstance(member, Failure))
    shown = [_error_info(member, redactor) for member in ordered[-_GROUP_ERRORS:]]
    texts = [f"{member.type}: {member.message}".removesuffix(": ") for member in shown]
    more = f", last {len(shown)} of {len(members)} errors" if len(members) > len(shown) else ""
    traces = traceback.format_tb(error.__traceback__, limit=-_FRAMES)
    traces += [member.traceback or "" for member in shown]
    title = cast("BaseExceptionGroup", error).message
    return f"{title}{more}: {'; '.join(texts)}", "".join(traces)


def sharing_advice(error: BaseException) -> str:
    """Return advice to prepend to an error caused by using the caller's event loop, thread or keyboard, or ""."""
    modules = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_tb(error.__traceback__))
    if isinstance(error, EOFError) and not error.args and "getpass" in modules:  # its error has no message
        return _INPUT_ADVICE.removesuffix(" Original error: ")
    text = error.args[0] if error.args and not isinstance(error, AgentbookError) else None
    for pattern, advice in ((_OTHER_LOOP, _LOOP_ADVICE), (_OTHER_THREAD, _THREAD_ADVICE), (_NO_INPUT, _INPUT_ADVICE)):
        if isinstance(text, str) and pattern.search(text) and advice not in text:
            return advice
    return ""


def errors_in(error: BaseException) -> list[BaseException]:
    if not isinstance(error, BaseExceptionGroup):
        return [error]
    group = cast("BaseExceptionGroup[BaseException]", error)  # pyright: ignore[reportUnnecessaryCast]
    errors: list[BaseException] = []
    for member in group.exceptions:
        errors += errors_in(member)
    return errors


def resolved_result(past: PastCall) -> ToolResult:
    resolution = past.resolution
    assert resolution is not None
    if resolution.outcome != "failed":
        return ToolResult(position=past.position, intent=resolution.of, output=resolution.value)
    error = resolution.error or ErrorInfo(type="Failed", message=f"resolved as failed by {resolution.by}")
    return ToolResult(position=past.position, intent=resolution.of, error=error)


def denied_result(position: int, intent: int, answer: Answer) -> ToolResult:
    return ToolResult(position=position, intent=intent, error=ErrorInfo(type="Denied", message=denial_text(answer)))


def denial_text(answer: Answer) -> str:
    text = f"{answer.by or 'the user'} denied it"
    if answer.reason:
        text += f": {answer.reason}"
    elif answer.stopped:  # an older version has stored a reason, and a replay must give the model the same text
        text = f"{answer.by or 'the user'} stopped the answer instead of approving it"
    if is_restart(answer.id):
        text = f"the call was interrupted, so its code may have partly run. It was not run again, because {text}"
    return shortened(text)


def cancelled_outcome(declared: Replay, partial: Sequence[JsonValue], by: str = "") -> dict[str, object]:
    """Return a cancelled call's result fields: an error if it is safe, else an unknown outcome. `by` cancelled it."""
    if declared == "safe":
        message = f"{by} cancelled it" if by else "the run was cancelled"
        return {"error": ErrorInfo(type="Cancelled", message=message)}
    cause = f"cancelled by {by}" if by else "cancelled"
    return {"interrupted": Interruption(partial=list(partial), cause=cause)}


async def append_result(writer: Writer, result: ToolResult | RecordDraft[ToolResult], name: str) -> ToolResult:
    """Append a tool result. If its value cannot be stored, append a result without the value.

    The substitute must still end the call, so that it does not run again, and must keep an unknown outcome unknown.
    """
    try:
        return await writer.append(result, what=f"the result of {name}")
    except (PayloadTooLarge, ValueNotJournalable) as error:
        if isinstance(result, RecordDraft):
            result = result.read_back(result.data)
        fields: dict[str, object] = {"position": result.position, "intent": result.intent, "ms": result.ms}
        if result.interrupted is not None:
            fields["interrupted"] = Interruption(
                cause=f"{result.interrupted.cause}; its partial output is lost: {error}",
                returned=result.interrupted.returned,
            )
        else:
            fields["error"] = error_info(error)
        return await writer.append(ToolResult.model_validate(fields), what=f"the result of {name}")


def shortened(text: str) -> str:
    """Truncate text for a record, noting how much was removed, and escape surrogates that JSON cannot carry."""
    text = text.encode("utf-8", "backslashreplace").decode()
    excess = len(text) - _ERROR_CHARACTERS
    if excess <= 0:
        return text
    return f"{text[:_ERROR_CHARACTERS]} … ({excess:,} more characters)"
