"""Divides the records of a call into its executions. The chat, the timeline and the graph all show these.

    2 step.attempt  charge             execution 1
    3 step.error    charge             execution 1
    6 step.attempt  charge             execution 2
    7 step.value    charge             execution 2

An execution counts only if it has left a record. A safe tool that runs again writes no second intent, so the first sign
of that execution is its outcome, a partial output, or a step inside it. A process that dies before then leaves none.
"""

from __future__ import annotations

from agentbook.durable.journal.approval_requests import is_restart
from agentbook.durable.journal.call_sources import read_source
from agentbook.durable.journal.records import StepError
from agentbook.history.calls import Call, Event, Execution
from agentbook.history.processes import ProcessLog, why_not_executed

_ENVELOPE = ("seq", "at", "claim", "attempt")


def add_to_execution(event: Event, call: Call, log: ProcessLog) -> None:
    """Add a call's newest event to its latest execution, or to a new one."""
    if call.executions and not _is_of_new_execution(event, call, log):
        execution = call.executions[-1]
    elif event.kind == "emitted" and event.start is not None:
        execution = _imply_start(call, event.start, event)
    else:
        execution = _new_execution(call)
    execution.source = call.source
    execution.events.append(event)
    event.execution = execution
    if call.within is not None and execution.events[0] is event and not is_restart(call.key):
        _imply_enclosing(call.within, event, log)


def is_shown(event: Event) -> bool:
    """Return False for a hidden event, unless it is all that an interrupted execution of a listed step has left."""
    if not event.hidden:
        return True
    execution = event.execution
    if execution is None or event.record.kind != "step.started":
        return False
    return bool(execution.call.order) and not execution.is_latest


def _is_of_new_execution(event: Event, call: Call, log: ProcessLog) -> bool:
    if event.record.kind == "resolution" or event.kind == "interrupted":
        return False
    events = call.executions[-1].events
    last = next((earlier for earlier in reversed(events) if earlier.kind != "emitted"), events[0])
    if event.kind == "started":
        continues_sub_agent = last.kind == "started" and call.child is not None
        return not (continues_sub_agent or _has_only_waited(call.executions[-1], last))
    if call.kind in ("input", "question", "sleep"):
        return False
    if last.kind == "started":
        return _has_restarted(call, event, log) and not _only_closes(event, call)
    # The execution has ended, and a model request or a safe step starts again without an intent.
    is_resolved = last.resolution is not None and last.is_outcome
    return call.replay != "unsafe" and event.kind != "emitted" and not is_resolved


def _only_closes(event: Event, call: Call) -> bool:
    """Return True for an error with which a later holder ends a call without running it, as after a stop."""
    is_unmeasured = event.record.kind == "tool.result" and event.ms is None
    return event.error is not None and (is_unmeasured or why_not_executed(call, event) is not None)


def _has_only_waited(execution: Execution, last: Event) -> bool:
    """Return whether a call has so far only waited for its effect key, or for the outcome of the call that has it."""
    if read_source(execution.source).kind == "once" and not last.is_outcome:
        return True
    record = last.record
    return isinstance(record, StepError) and record.outcome == "not_started" and record.raised is None


def _has_restarted(call: Call, event: Event, log: ProcessLog) -> bool:
    """Return whether the writer of `event` has had to start a safe call again. A sub-agent only continues."""
    if call.replay != "safe" or call.child is not None or event.kind == "skipped":
        return False
    return not log.continues(call.executions[-1].events[-1].claim, event.claim)


def _imply_enclosing(call: Call, inner: Event, log: ProcessLog) -> None:
    """Note that the function around a call runs again, if another holder has started that call."""
    start = call.start
    if start is None or call.status == "completed" or not _has_restarted(call, inner, log):
        return
    if call.within is not None:
        _imply_enclosing(call.within, inner, log)
    _imply_start(call, start, inner)


def _imply_start(call: Call, intent: Event, sign: Event) -> Execution:
    """Add an execution whose start is a copy of the call's intent, at the place of its first record."""
    record = intent.record.model_copy(update={name: getattr(sign.record, name) for name in _ENVELOPE})
    execution = _new_execution(call)
    start = Event(record, sign.claim, "started", call, intent.name, intent.value, replay="safe", execution=execution)
    execution.events.append(start)
    sign.implied += (start,)
    return execution


def _new_execution(call: Call) -> Execution:
    execution = Execution(call, len(call.executions) + 1, call.source, [])
    call.executions.append(execution)
    return execution
