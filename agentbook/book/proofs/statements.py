"""The statements that a seal makes about a run: one for each call and answer, and one for the run's end. Pure.

A proof discloses a statement and never a record, because records mention other calls: a commit holds the whole
conversation. Add a field here only if it describes this call alone.
"""

from __future__ import annotations

import json
from collections.abc import Collection

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.book.proofs.verification import FORMAT, MAX_BYTES
from agentbook.durable.journal.approval_requests import key_of_approval, subject_of_approval, verdict
from agentbook.durable.journal.records import Answer, ErrorInfo, InputPlaced, Question, StepValue
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.history.calls import Call

Fields = dict[str, JsonValue]


def of_call(call: Call, run: RunSnapshot, compensated: Collection[int]) -> bytes:
    """Encode the facts that a proof states about a call. `compensated` holds compensated calls' sequence numbers."""
    start = call.start
    end = call.end
    fields: Fields = {
        "run": call.run,
        "kind": call.kind,
        "name": call.name,
        "key": call.key,
        "status": call.status,
        "started": start.at if start else None,
        "ended": end.at if end else None,
        "input": call.input,
        "output": call.output,
        "error": _error(call.error),
        "source": call.source,
    }
    if end and end.resolution:
        fields["resolved_by"] = end.resolution.by
    if any(seq in compensated for seq in call.seqs):
        fields["compensated"] = True
    fields["position"] = call.position
    if call.kind == "step":  # the digest of a model request is left out: it covers the results of earlier calls
        record = (start or call.events[-1]).record
        fields["input_sha256"] = getattr(record, "approved", None) or getattr(record, "args", None)
    if end and isinstance(end.record, Answer | InputPlaced):
        fields |= {"by": end.record.by, "reason": getattr(end.record, "reason", None)}
    if start and isinstance(start.record, Question):
        fields |= _approval_fields(call, start.record)
    if call.permission is not None:
        fields["permission"] = subject_of_approval(call.permission)
    if call.source is not None:
        fields["status"] = "not_executed"  # a reader that checks only the status must not take it for an effect
    return _encode(run, fields)


def _approval_fields(call: Call, question: Question) -> Fields:
    """Return the fields in which an approval differs from other questions."""
    key = key_of_approval(call.key)
    if not key:
        return {}
    fields: Fields = {"kind": "approval", "key": key}
    if call.end and isinstance(call.end.record, Answer):
        fields["status"] = verdict(call.end.record.value)
    if question.tool:
        fields["input"] = {"tool": question.tool, "arguments": call.input}
    elif question.repeats:  # the prompt quotes the earlier calls that this one may repeat
        fields["input"] = None
    return fields


def of_end(run: RunSnapshot, output: JsonValue) -> bytes:
    """Encode the facts that a proof states about a run's outcome, without a salt. `output` is plain JSON."""
    assert run.final is not None
    fields: Fields = {
        "run": run.run,
        "kind": "end",
        "name": run.shown_type,
        "status": run.status,
        "started": run.created,
        "ended": run.final.at,
        "input": codec.plain(run.input),
        "output": output,
        "error": _error(run.final.error),
        "reason": run.final.reason,
    }
    return _encode(run, fields)


def of_answer(answer: StepValue, run: RunSnapshot) -> bytes:
    """Encode the facts that a proof states about one answer of a `journaled` block, which may give others later."""
    fields: Fields = {
        "run": run.run,
        "kind": "answer",
        "name": answer.name,
        "status": "completed",
        "ended": answer.at,
        "output": codec.plain(answer.value),
    }
    return _encode(run, fields)


def _error(error: ErrorInfo | None) -> str | None:
    if error is None:
        return None
    return f"{error.type}: {error.message}"  # a traceback would disclose code and paths


def _encode(run: RunSnapshot, fields: Fields) -> bytes:
    fields = {"format": FORMAT, "run_status": run.status, **fields}
    if run.fork is not None:
        fields |= {"experiment": True, "fork_of": run.fork.of}
    fields = {name: value for name, value in fields.items() if value is not None}
    text = _dumps(fields)
    if len(text) > MAX_BYTES // 2:
        for name in ("input", "output"):
            if name in fields:
                fields[f"{name}_sha256"] = codec.digest(fields.pop(name))
        text = _dumps(fields)
    return text.encode()


_dumps = json.JSONEncoder(separators=(",", ":")).encode
