"""The buttons of a pending item, for `widgets/chat_asks.js`. `Waiting.answers` decides which there are."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import cast

from pydantic import JsonValue

from agentbook.base.codec import schemas
from agentbook.durable.runs.pending_items import MAY_REPEAT, AnswerName, PermittedAnswer, Waiting
from agentbook.views.chat.forms import argument_fields
from agentbook.views.chat.types import Button, Form
from agentbook.views.rights import RIGHTS
from agentbook.views.untrusted_text import visible

_CHOICES = 8
"""The most choices of a question that get a button each. A question with more gets a text field."""

_FURTHER = ("approve_for_run", "edit_arguments", "pretend", "failed", "retry")
_VALUE = "Return value: JSON or plain text"
_FORMS: dict[AnswerName, Form] = {
    "deny": Form("Deny", "Reason, sent to the model (optional)"),
    "pretend": Form("Continue without the call", _VALUE),
    "happened": Form("Record that it happened", f"{_VALUE} (optional)"),
    "failed": Form("Record that it failed", "Error message"),
    "fail": Form("Fail the run", note="The run ends. A saga is rolled back first."),
}


def buttons(item: Waiting) -> tuple[Button, ...]:
    found: list[Button] = []
    for answer in item.answers:
        message = message_for(answer.name)
        form = _form(item, answer)
        button = Button(
            answer.name,
            _label(answer, form),
            message,
            form,
            is_default=answer.is_default,
            may_repeat=answer.may_repeat,
            is_further=_is_further(item, answer),
            is_privileged=RIGHTS[message["type"]] == "run",
        )
        found += _for_question(button, item.schema) if answer.name == "answer" else [button]
    return tuple(found)


def message_for(answer: AnswerName) -> dict[str, str]:
    """Return the message with which a card gives an answer. `answer_in` is the reverse."""
    if answer in ("happened", "did_not_happen", "failed"):
        return {"type": "resolve", "outcome": answer}
    if answer in ("renamed", "added", "removed"):
        return {"type": "rule", "ruling": answer}
    return {"type": answer}


def answer_in(message: Mapping[str, object]) -> str:
    kind = str(message.get("type"))
    field = {"resolve": "outcome", "rule": "ruling"}.get(kind, "type")
    return str(message.get(field))


def _label(answer: PermittedAnswer, form: Form | None) -> str:
    """Return a button's text. If the button opens a form, the form shows the warning instead."""
    label = visible(answer.label, 200)
    if form is not None:
        return f"{label}…"
    return f"{label} ({MAY_REPEAT})" if answer.may_repeat else label


def _is_further(item: Waiting, answer: PermittedAnswer) -> bool:
    if item.mismatch is not None and len(item.answers) > 2:
        # "Same call" and "New call" are opposites, so neither may be shown without the other.
        return answer not in item.answers[:2]
    if item.kind == "approval" and answer.name == "cancel":
        return True
    if item.in_doubt is not None and answer.name == "retry":
        return False
    return answer.name in _FURTHER and not answer.is_default


def _form(item: Waiting, answer: PermittedAnswer) -> Form | None:
    form = _FORMS.get(answer.name)
    match answer.name:
        case "approve" if item.held_by_fork:
            form = Form("Run it for real", note="The call has its real effects.")
        case "edit_arguments":
            arguments = tuple(argument_fields(cast("JsonValue", item.input), item.parameters))
            form = Form("Approve with these arguments", arguments=arguments)
        case "did_not_happen" if item.kind == "halt":
            form = Form("Run it", note="The call runs again with the same idempotency key.")
        case "did_not_happen":
            form = Form("Record that it did not happen", note="The call does not run again.")
        case "raise":
            form = Form("Raise and resume", "New total budget" if item.kind == "budget" else f"New {item.subject}")
        case "cancel" if item.held_by_fork:
            form = Form("End the fork", note="This ends the fork. The original is not affected.")
        case "cancel":
            form = Form("Cancel the run", note="This ends the run in this copy of the book.")
        case _:
            pass
    if form is not None and answer.may_repeat:
        return replace(form, note=f"{form.note or ''} This {MAY_REPEAT}.".strip())
    return form


def _for_question(button: Button, schema: JsonValue) -> Iterator[Button]:
    choices = _choices(schema)
    for index, (label, value) in enumerate(choices):
        message = {**button.message, "value": value}
        yield replace(button, label=label, message=message, is_default=button.is_default and index == 0)
    if not choices:
        described = schemas.described(schema)
        field = "Your answer" if described in ("", "text") else f"Your answer: {visible(described, 200)}"
        yield replace(button, form=Form(button.label, field, is_open=True))


def _choices(schema: JsonValue) -> list[tuple[str, str]]:
    """Return the label and the JSON of each value that a question accepts, if there are only a few."""
    if not isinstance(schema, dict):
        return []
    if schema.get("type") == "boolean":
        return [("yes", "true"), ("no", "false")]
    names = schema.get("enum")
    if not isinstance(names, list) or not 1 <= len(names) <= _CHOICES:
        return []
    choices: list[tuple[str, str]] = []
    for name in names:
        encoded = json.dumps(name)
        label = name if isinstance(name, str) else encoded
        choices.append((visible(label), encoded))
    return choices
