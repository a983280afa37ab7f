"""Approval requests in the journal: their ids, their fields, their text, and the meaning of their answers.

An approval is a question with the id ``approve:{key}`` and a digest of the tool name and exact arguments, so approving
one call never approves another. Its answer is true, false, ``{"arguments": changes}`` or ``{"value": result}``. An
intent holds the approved arguments, and is matched by the requested ones. `durable/calls/approval_decision.py`
decides whether a call asks. The question stores the tool, the arguments and the reasons, and no text.
``{"value": result, "kept": source}`` keeps the result of an earlier try's call.

A tool that runs code has two more rules, which `decide_code_call` applies on every route. The answer
``{"for_run": true}`` is also a **permission** for the tool's later calls in this journal. An interrupted call needs a
**restart approval**, ``approve:{key}·again-{n}``, each time before it starts again.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from typing import Literal, NamedTuple, cast

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.mixed_scripts import mixed_words
from agentbook.base.value_lines import code_lines, escape_invisible, has_lines, lines_of
from agentbook.durable.journal.approval_reasons import outranks_permission, reason_text, repeated_keys
from agentbook.durable.journal.fold import Facts
from agentbook.durable.journal.payloads import is_blob
from agentbook.durable.journal.records import Answer, ApprovalReason, Question, ToolIntent

APPROVAL_PREFIX = "approve:"
APPROVAL_SCHEMA: JsonValue = {"type": "boolean"}
BY_RULE = "the tool's rule"
"""The approver recorded when a tool's approval rule allowed the call without asking the user."""

FOR_RUN: JsonValue = {"for_run": True}
"""The answer that approves a call, and permits its tool for the rest of the run."""

_AGAIN = "·again-"
_RESTART = re.compile(rf"{_AGAIN}\d+\Z")

_LINE = 200
_LABEL = 300


CheckEdit = Callable[[Mapping[str, JsonValue]], object]
"""Takes the arguments that an approval changes, and raises if their types refuse them."""


class CallToApprove(NamedTuple):
    """A call, and why it asks for an approval. The fields are as in `Question`, and `input` is serialized.

    Attributes:
        check_edit: not recorded. None if only `parameters` is known of the arguments' types.
    """

    tool: str
    input: JsonValue
    unsafe: bool = False
    runs_code: bool = False
    yes_or_no: bool = False
    parameters: JsonValue = None
    digest: str | None = None
    reasons: tuple[ApprovalReason, ...] = ()
    may_replace: tuple[str, ...] | None = None
    returns: JsonValue = None
    check_edit: CheckEdit | None = None

    def as_restart(self) -> CallToApprove:
        """Return the restart approval of this call, which has been interrupted."""
        reasons = (ApprovalReason(kind="interrupted"),)
        return self._replace(runs_code=True, yes_or_no=True, parameters=None, reasons=reasons)

    def question_fields(self) -> dict[str, object]:
        """Return the fields of the `Question`. A record stores every field that is set, so defaults are left out."""
        optional = {
            "reasons": list(self.reasons),
            "repeats": repeated_keys(self.reasons),
            "unsafe": self.unsafe,
            "yes_or_no": self.yes_or_no,
            "digest": self.digest,
            "returns": self.returns,
            "code_tool": self.runs_code and self.tool,
            "held": self.runs_code and outranks_permission(self.reasons),
        }
        fields: dict[str, object] = {"tool": self.tool, "input": self.input}
        fields |= {name: value for name, value in optional.items() if value}
        if self.parameters is not None:
            fields["parameters"] = self.parameters
        if self.may_replace is not None:
            fields["may_replace"] = list(self.may_replace)
        return fields


def approval_id(key: str) -> str:
    return APPROVAL_PREFIX + key


def subject_of_approval(question: str) -> str | None:
    """Return the name under which the user answers an approval: its call's key, with the number of a restart."""
    if not question.startswith(APPROVAL_PREFIX):
        return None
    return question.removeprefix(APPROVAL_PREFIX)


def key_of_approval(question: str) -> str | None:
    subject = subject_of_approval(question)
    return subject and _RESTART.sub("", subject)


def is_restart(question: str) -> bool:
    return question.startswith(APPROVAL_PREFIX) and _RESTART.search(question) is not None


def restart_approvals(facts: Facts, key: str) -> list[str]:
    """Return the ids of the restart approvals that a call has asked for, in order."""
    asked: list[str] = []
    while _restart_id(key, len(asked) + 1) in facts.questions:
        asked.append(_restart_id(key, len(asked) + 1))
    return asked


def _restart_id(key: str, number: int) -> str:
    return f"{approval_id(key)}{_AGAIN}{number}"


def approval_to_ask(facts: Facts, key: str, step: str) -> str:
    """Return the id of a step's approval. A retry asks again if the step has been denied because of another book.

    Otherwise a block could never run once its user has learned that the effect is wanted here too.
    """
    first = facts.questions.get(approval_id(key))
    if first is None or all(reason.kind != "other_book" for reason in first.reasons):
        return approval_id(key)
    asked = [first.id, *restart_approvals(facts, key)]
    answer = facts.answers.get(asked[-1])
    error = facts.steps[step].error if step in facts.steps else None
    if answer is not None and verdict(answer.value) == "denied" and error is not None and error.seq > answer.seq:
        return _restart_id(key, len(asked))
    return asked[-1]


class CodeDecision(NamedTuple):
    """What replaces the approval of a call that runs code. Without either field, the call asks as any other does.

    Attributes:
        restart: the id of the restart approval that decides. It may not have been asked yet.
        permission: the id of the approval whose answer has permitted the tool.
    """

    restart: str | None = None
    permission: str | None = None


def decide_code_call(facts: Facts, key: str, tool: str, interrupted: int | None, since: int = 0) -> CodeDecision:
    """Decide about a call of a tool that runs code and requires an approval.

    Args:
        interrupted: set if the call was interrupted. The approvals up to this sequence have been used.
        since: the sequence at which the current try started, if the journal holds several.
    """
    if interrupted is None:
        return CodeDecision(permission=_permission(facts, tool, since))
    asked = restart_approvals(facts, key)
    if asked:
        answer = facts.answers.get(asked[-1])
        if answer is None or answer.seq > interrupted or verdict(answer.value) == "denied":
            return CodeDecision(restart=asked[-1])
    return CodeDecision(restart=_restart_id(key, len(asked) + 1))


def _permission(facts: Facts, tool: str, since: int) -> str | None:
    for id_, answer in reversed(facts.answers.items()):  # in a copy of the book, the latest may be the user's own
        is_own = answer.source is None and answer.seq > since
        if is_own and answer.value == FOR_RUN and facts.questions[id_].code_tool == tool:
            return id_
    return None


def approval_digest(name: str, value: JsonValue) -> str:
    return codec.digest([name, value])


def approval_question(facts: Facts, key: str, name: str, value: JsonValue) -> Question | None:
    question = facts.questions.get(approval_id(key))
    if question is None or question.digest != approval_digest(name, value):
        return None
    return question


def verdict(value: JsonValue) -> Literal["approved", "supplied", "denied"]:
    """Classify the answer to an approval. Only ``approved`` lets the call run."""
    fields = list(value) if isinstance(value, dict) else None
    if value is True or value == FOR_RUN or fields == ["arguments"]:
        return "approved"
    if fields in (["value"], ["value", "kept"], ["kept", "value"]):
        return "supplied"
    return "denied"


def kept_source(value: JsonValue) -> str | None:
    """Return the `Call.source` of the earlier call whose result the answer to an approval keeps, if it keeps one."""
    source = value.get("kept") if isinstance(value, dict) else None
    return source if isinstance(source, str) else None


def changed_arguments(answer: Answer | None) -> dict[str, JsonValue]:
    """Return the arguments that an approval replaces, by name."""
    if answer is None or answer.value in (True, FOR_RUN) or verdict(answer.value) != "approved":
        return {}
    return cast("dict[str, dict[str, JsonValue]]", codec.decode(answer.value))["arguments"]


def approved_input(facts: Facts, key: str, value: JsonValue) -> JsonValue:
    """Return the input that a tool call runs with: the model's `value`, with the changes of its approval."""
    changes = changed_arguments(facts.answers.get(approval_id(key))) if facts.answers else None
    return {**cast("dict[str, JsonValue]", value), **changes} if changes else value


def supplied_value(answer: Answer) -> object:
    return cast("dict[str, object]", codec.decode(answer.value))["value"]


def denial(facts: Facts, key: str, name: str, value: JsonValue) -> Answer | None:
    restarts = restart_approvals(facts, key)
    answer = facts.answers.get(restarts[-1] if restarts else approval_id(key))
    if answer is None or verdict(answer.value) != "denied":
        return None
    if not restarts and approval_question(facts, key, name, value) is None:
        return None
    return answer


def denial_of(facts: Facts, intent: ToolIntent) -> Answer | None:
    return denial(facts, intent.key, intent.name, intent.input)


def approvals_under(facts: Facts, prefix: str) -> Iterator[tuple[str, str | None]]:
    for id_, question in facts.questions.items():
        key = key_of_approval(id_)
        if key is not None and key.startswith(prefix) and not is_restart(id_):
            yield key, question.digest


def approval_prompt(name: str, value: JsonValue, reason: str = "") -> str:
    """Return the prompt of an approval request, which shows every argument in full.

    A short call takes one line. A longer one, or one with lines of code, has a line for the reason and for each
    argument, with long values last. Line breaks and invisible characters are escaped, so a value can neither forge a
    line nor hide one.
    """
    question = f"May {call_text(name, value)} run?"
    details = [reason] if reason else []
    code = value.get("code") if isinstance(value, dict) else None
    if len(question) > _LINE or (isinstance(code, str) and "\n" in code):
        question = f"May {name} run with these arguments?"
        details += argument_lines(value)
    elif reason and len(reason) <= _LINE:
        question = f"{question} ({reason})"
        details = []
    return "\n  ".join(map(escape_invisible, [question, *details]))


def prompt_of(question: Question) -> str:
    """Return the text of any question. That of an approval says what was known when it was requested."""
    if not question.tool:
        return question.prompt
    if is_blob(question.input):  # it has not been loaded
        return escape_invisible(f"May {question.tool} run?")
    return approval_prompt(question.tool, arguments_of(question), reason_text(question.tool, question.reasons))


def arguments_of(question: Question) -> JsonValue:
    """Return the arguments of an approval as plain JSON. Long values come last, so that they hide no short one."""
    return _long_last(codec.plain(question.input))


def _long_last(value: JsonValue) -> JsonValue:
    if isinstance(value, list):
        return [_long_last(item) for item in value]
    if not isinstance(value, dict) or not _is_long(value):
        return value
    names = sorted(value, key=lambda name: _is_long(value[name]))
    return {name: _long_last(value[name]) for name in names}


def _is_long(value: JsonValue) -> bool:
    return len(json.dumps(value, ensure_ascii=False)) > _LINE


def by_name(value: JsonValue) -> dict[str, JsonValue]:
    """Return a call's plain input as named arguments."""
    if isinstance(value, dict):
        return value
    return {} if value is None else {"input": value}


@lru_cache(maxsize=32)  # live views poll the pending approvals
def mixed_script_warning(prompt: str) -> str:
    """Return the line that names the words of an approval that mix scripts, or "".

    The line is not recorded. It depends on the version of Unicode, and must not quote a part of a redacted secret.
    """
    words = {word.text: word for word in mixed_words(prompt)}
    if not words:
        return ""
    return f"Warning: a word in mixed scripts can imitate another: {', '.join(map(str, words.values()))}"


def approval_text(name: str, value: JsonValue, reason: str = "", *, runs_code: bool = False) -> str:
    """Return an approval for a terminal. A call that is long or runs code has a line for each field."""
    prompt = approval_prompt(name, value, reason)
    arguments = by_name(value)
    if not (runs_code or "\n" in prompt or has_lines(arguments)):
        return prompt
    question = f"May {name} run? ({reason})" if reason else f"May {name} run?"
    fields = lines_of(arguments, exact=True) if arguments else ()
    if runs_code:
        fields = code_lines(arguments)
    return "\n  ".join([escape_invisible(question), *fields])


def argument_lines(value: JsonValue) -> list[str]:
    lines: list[str] = []
    for key, item in _arguments(value):
        lines += _argument_lines(key, item)
    return sorted(lines, key=lambda line: len(line) > _LINE)


def call_text(name: str, value: JsonValue) -> str:
    return f"{name}({', '.join(f'{key}={_json(item)}' for key, item in _arguments(value))})"


def call_label(name: str, value: JsonValue) -> str:
    """Return a `call_text` that is short enough for a sentence."""
    text = call_text(name, value)
    return text if len(text) <= _LABEL else f"{text[:_LABEL]}…"


def _arguments(value: JsonValue) -> list[tuple[str, JsonValue]]:
    """Return a call's argument names and values. Unusual names are quoted, so they cannot imitate other arguments."""
    arguments = value if isinstance(value, dict) else {"input": value}
    return [(_argument_name(key), item) for key, item in arguments.items()]


def _argument_name(key: str) -> str:
    return key if key.isidentifier() else _json(key)


def _argument_lines(path: str, value: JsonValue) -> list[str]:
    """Format an argument as ``path=value`` lines. Split a long structure, so that no member is hidden by a long one."""
    text = _json(value)
    is_long = len(text) > _LINE
    lines: list[str] = []
    if is_long and isinstance(value, dict):
        for key, item in _arguments(value):
            lines += _argument_lines(f"{path}.{key}", item)
    elif is_long and isinstance(value, list) and any(isinstance(item, str | dict | list) for item in value):
        for index, item in enumerate(value):
            lines += _argument_lines(f"{path}[{index}]", item)
    else:
        lines.append(f"{path}={text}")
    return lines


def _json(value: JsonValue) -> str:
    normalized = json.loads(codec.canonical(value))
    return escape_invisible(json.dumps(normalized, ensure_ascii=False, separators=(",", ":")))
