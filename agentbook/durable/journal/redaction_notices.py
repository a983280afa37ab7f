"""Tell the user when redaction has changed a value that code or a model receives (operations/secrets.md).

The writer notes such a change in the record itself, and the worker copies it to the run's snapshot. A value that is
redacted before it reaches a journal, such as a run's input, is noted in the snapshot directly.
"""

from __future__ import annotations

import logging
from typing import cast

from pydantic import JsonValue
from pydantic_core import from_json, to_json

from agentbook.base.notices import notify
from agentbook.durable.journal.error_locations import warn
from agentbook.durable.journal.fold import Fold
from agentbook.durable.journal.records import (
    Answer,
    Commit,
    HistoryEdited,
    InputPlaced,
    ModelResponse,
    Record,
    Redactions,
    Resolution,
    StepAttempt,
    StepError,
    StepValue,
    ToolResult,
    merged_redactions,
)
from agentbook.durable.journal.redaction import Redactor

log = logging.getLogger(__name__)

ADVICE = "If the code needs a secret, read it inside the step or tool that uses it"


def with_redactions(record: Record, plain: bytes, clean: bytes, redactor: Redactor, fold: Fold) -> bytes:
    """Return an encoded record with its field `redacted`, if code receives a part that redaction has changed.

    Args:
        record: the decoded form of `clean`.
        plain: the record before its redaction.
    """
    before = cast("dict[str, JsonValue]", from_json(plain))
    after = cast("dict[str, JsonValue]", from_json(clean))
    found: Redactions = {}
    for field, what in _received(record, fold).items():
        if before.get(field) != after.get(field):
            found = merged_redactions(found, {what: redactor.names_in(before[field])})
    return to_json({**after, "redacted": found}) if found else clean


def _received(record: Record, fold: Fold) -> dict[str, str]:
    """Return the fields of a record that code or a model receives, each with its description for the user."""
    match record:
        case StepValue() | StepError():
            step = fold.facts.steps.get(record.name)
            return _received_from_step(step.first_record if step else record)
        case ToolResult():
            intent = fold.intents[record.intent].intent if record.intent in fold.intents else None
            name = intent.name if intent else "a tool"
            return {"output": f"the result of {name}", "error": f"the error of {name}"}
        case ModelResponse():
            return {"response": f"the reply of {record.model}"}
        case Resolution():
            return dict.fromkeys(("value", "error"), "a resolved outcome")
        case Answer():
            return {"value": "an answer"}
        case InputPlaced():
            return {"content": "a message"}
        case HistoryEdited():
            return {"value": "the edited history"}
        case Commit():
            return {"output": "the run's result", "state": "the run's state"}
        case _:
            return {}


def _received_from_step(first: StepAttempt | StepValue | StepError) -> dict[str, str]:
    role = first.role
    if role is not None and role.is_bookkeeping:
        return {}
    if role is not None and role.kind == "model":  # not its error: providers quote the key that they reject
        return {"value": f"the reply of {role.name}"}
    name = role.name if role else first.asked or first.name
    return {"value": f"the result of {name}", "raised": f"the error of {name}"}


def redactions_of(redactor: Redactor, what: str, value: JsonValue) -> Redactions:
    """Return what redaction changes in a serialized value that is not redacted yet. `what` describes the value."""
    names = redactor.names_in(value)
    return {what: names} if names else {}


def announce(run: str, known: Redactions, new: Redactions) -> None:
    """Issue a warning for each redaction that is not `known` yet. Never raises."""
    for what, names in merged_redactions(known, new).items():
        if names == known.get(what):
            continue
        placeholders = ", ".join(f"«redacted: {name}»" for name in names)
        message = (
            f"Run {run}: {what} contains a secret, so code or a model that reads it from the run receives "
            f"{placeholders} instead. {ADVICE}."
        )
        try:
            warn(message)
        except Warning:  # a filter may raise warnings, and this value may be the result of a payment
            notify(log, message)
