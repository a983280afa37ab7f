"""Reconcilers: user functions that look up the outcome of an interrupted tool call or step.

A reconciler is asked before an operator is, and its verdict is recorded as a resolution. If it cannot tell or raises,
the outcome stays unknown: the reconciler's own error proves nothing about the call.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Literal

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.annotations import signature_of
from agentbook.base.errors import PayloadTooLarge, Signal, ValueNotJournalable
from agentbook.durable.calls.call_policy import Reconcile
from agentbook.durable.calls.replay.code_tasks import is_cancelled
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.fold import PastCall
from agentbook.durable.journal.idempotency_keys import sent_key
from agentbook.durable.journal.records import Resolution, StepAttempt, ToolIntent
from agentbook.durable.journal.workflow_records import NamedRecords
from agentbook.durable.journal.wrapped_errors import error_text


def fence_argument(reconcile: Callable[..., object], fence: int) -> dict[str, object]:
    """Return the keyword argument that passes the fencing token to a reconciler, if it declares `fencing_token`."""
    try:
        parameters = signature_of(reconcile).parameters
    except (TypeError, ValueError):
        return {}  # some built-in functions have no signature
    return {"fencing_token": fence} if "fencing_token" in parameters else {}


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of a reconciler: `happened(value)`, `did_not_happen` or `unknown`."""

    outcome: Literal["happened", "did_not_happen", "unknown"]
    value: object = None


def happened(value: object = None) -> Verdict:
    """Return the verdict of a reconciler that the effect happened. `value` is recorded as the call's result.

    Example:
        >>> def look_up(input, key):
        ...     receipt = bank.receipt(key)
        ...     return happened(receipt) if receipt else unknown  # the request may still be in flight
    """
    return Verdict("happened", value)


did_not_happen = Verdict("did_not_happen")
"""The verdict that the effect certainly did not happen. The call runs again, with the same idempotency key."""


unknown = Verdict("unknown")
"""The verdict that the reconciler cannot tell. The outcome stays unknown."""


def verdict_of(returned: object, error: BaseException | None = None) -> Verdict | str:
    """Convert a reconciler's return value or exception to a verdict, or to the reason why the outcome is unknown."""
    if error is not None:
        return f"reconcile raised {type(error).__name__}: {error_text(error)}"
    if not isinstance(returned, Verdict):
        return f"reconcile returned {returned!r:.200}; expected happened(value), did_not_happen or unknown"
    return "reconcile cannot tell" if returned.outcome == "unknown" else returned


async def resolve(
    writer: Writer,
    intent: ToolIntent | StepAttempt,
    ask: Callable[[], Awaitable[Verdict | str]] | None,
    *,
    is_unexecuted: bool,
    live: bool,
) -> Resolution | str:
    """Record a verdict on a call whose outcome is unknown. Return the record, or why the outcome stays unknown.

    Args:
        ask: calls the reconciler. Without one, the reason is an empty string.
        is_unexecuted: True if an interceptor was answering the call, so that nothing has run.
        live: True if this holder started the call. It may still be in flight, so `did_not_happen` proves nothing.
    """
    if is_unexecuted:
        return await _record_verdict(writer, intent, did_not_happen)
    if ask is None or intent.source is not None:
        return ""
    if writer.before_call:
        await writer.before_call("reconcile", "")
    verdict = await ask()
    if isinstance(verdict, str):
        return verdict
    if live and verdict.outcome != "happened":
        return "reconcile did not find it, but it may still be in flight"
    return await _record_verdict(writer, intent, verdict)


async def _record_verdict(writer: Writer, intent: ToolIntent | StepAttempt, verdict: Verdict) -> Resolution | str:
    name = f"step {intent.name}" if isinstance(intent, StepAttempt) else intent.name
    has_happened = verdict.outcome == "happened"
    try:
        value = codec.encode(verdict.value, f"the reconciled result of {name}")
        return await NamedRecords(writer).store_resolution(
            intent.seq, happened=has_happened, value=value, by="reconcile"
        )
    except (ValueNotJournalable, PayloadTooLarge) as error:
        return str(error)


async def reconciled(
    writer: Writer, call: PastCall, reconcile: Reconcile | None, value: JsonValue, *, live: bool = False
) -> Resolution | str:
    """Ask a tool's reconciler about an open call with the input `value`. See `resolve`."""
    assert call.intent is not None, "a call that was started has an intent"
    ask = None
    if reconcile is not None:
        ask = partial(_ask_about_tool, writer, call.intent, reconcile, value)
    return await resolve(writer, call.intent, ask, is_unexecuted=call.is_unexecuted and not live, live=live)


async def _ask_about_tool(writer: Writer, intent: ToolIntent, reconcile: Reconcile, value: JsonValue) -> Verdict | str:
    await writer.confirm_tail()
    key = sent_key(writer.book, intent)
    fence = fence_argument(reconcile, writer.claimed_at)
    try:
        verdict = reconcile(value, key, **fence)
        if inspect.isawaitable(verdict):
            verdict = await verdict
        return verdict_of(verdict)
    except BaseException as error:
        if isinstance(error, Signal) or (isinstance(error, asyncio.CancelledError) and is_cancelled()):
            raise
        return verdict_of(None, error)


async def has_no_effect(*_: object) -> Verdict:
    """Reconcile a step that only marks a place in the journal, and is unsafe so that it passes the gate."""
    return did_not_happen
