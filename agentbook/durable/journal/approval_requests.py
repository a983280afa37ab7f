"""Approval requests in the journal: their ids, their prompts, and the meaning of their answers.

An approval is a question with the id ``approve:{key}`` and a digest of the tool name and exact arguments, so approving
one call never approves another. Its answer is true, false, ``{"arguments": changes}`` or ``{"value": result}``. An
intent holds the approved arguments, and is matched by the requested ones. `durable/calls/positional/approvals.py` asks
for approvals. ``{"value": result, "kept": source}`` keeps the result of an earlier try's call.

A tool that runs code has two more rules, which `decide_code_call` applies on every route. The answer
``{"for_run": true}`` is also a **permission** for the tool's later calls in this journal. An interrupted call needs a
**restart approval**, ``approve:{key}·again-{n}``, each time before it starts again.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Literal, NamedTuple, cast

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.mixed_scripts import mixed_words
from agentbook.base.value_lines import code_lines, escape_invisible, has_lines, lines_of
from agentbook.durable.journal.fold import Facts
from agentbook.durable.journal.records import Answer, Question, ToolIntent

APPROVAL_PREFIX = "approve:"
APPROVAL_SCHEMA: JsonValue = {"type": "boolean"}
BY_RULE = "the tool's rule"
"""The approver recorded when a tool's approval rule allowed the call without asking the user."""

SUPPLIED = "supplied"
"""The `Call.source` of a call that did not run, because the user supplied its result instead of an approval."""

KEPT = "kept "
"""Precedes the earlier call in the `Call.source` of a call for which the user has kept that call's result."""

MIXED_SCRIPTS = "Warning: a word in mixed scripts can imitate another: "
"""The start of the line that `with_warning` adds to a prompt."""

FOR_RUN: JsonValue = {"for_run": True}
"""The answer that approves a call, and permits its tool for the rest of the run."""

INTERRUPTED = "It was interrupted, so its code may have partly run. Effects outside the run's state may repeat."
"""The reason of a restart approval."""

_AGAIN = "·again-"
_RESTART = re.compile(rf"{_AGAIN}\d+\Z")

_LINE = 200
_LONG_QUESTION = " run with these arguments?"
_NAME = r'[^\s"=.\[(),]+|"(?:[^"\\]|\\.)*"'
_PATH = re.compile(rf"(?:{_NAME})(?:\.(?:{_NAME})|\[\d+\])*=")
_PATH_PART = re.compile(rf"\[(\d+)\]|({_NAME})")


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
        question = f"May {name}{_LONG_QUESTION}"
        details += argument_lines(value)
    elif reason and len(reason) <= _LINE:
        question = f"{question} ({reason})"
        details = []
    return "\n  ".join(map(escape_invisible, [question, *details]))


@lru_cache(maxsize=32)  # live views poll the pending approvals
def with_warning(prompt: str) -> str:
    """Return a recorded `approval_prompt` as the user sees it: a last line names any words that mix scripts.

    The line is not recorded. It depends on the version of Unicode, and must not quote a part of a redacted secret.
    """
    words = {word.text: word for word in mixed_words(prompt)}
    if not words:
        return prompt
    return f"{prompt}\n  {MIXED_SCRIPTS}{', '.join(map(str, words.values()))}"


def without_warning(prompt: str) -> str:
    recorded, _, last = prompt.rpartition("\n  ")
    return recorded if last.startswith(MIXED_SCRIPTS) else prompt


class ApprovalPrompt(NamedTuple):
    """The parts of an `approval_prompt`. `reason` and `warning` may be empty."""

    name: str
    arguments: dict[str, JsonValue]
    reason: str
    warning: str


@lru_cache(maxsize=32)  # live views poll the pending approvals
def read_prompt(prompt: str) -> ApprovalPrompt | None:
    """Split a prompt into its parts. Views use the prompt, because it is the one form that every approval records.

    Return None unless every character is accounted for, as when redaction has replaced a part of an escape.
    """
    recorded = without_warning(prompt)
    warning = prompt.removeprefix(recorded).strip()
    question, *details = recorded.removeprefix("May ").split("\n  ")
    try:
        if question.endswith(_LONG_QUESTION) and "(" not in question:
            name = question.removesuffix(_LONG_QUESTION)
            reason = details.pop(0) if details and not _PATH.match(details[0]) else ""
            return ApprovalPrompt(name, read_arguments(details), reason, warning)
        name, _, rest = question.partition("(")
        lines: list[str] = []
        while not rest.startswith(") run?"):
            _, _, end = _read_argument(rest)
            lines.append(rest[:end])
            rest = rest[end:].removeprefix(", ")
        reason = " ".join([rest.removeprefix(") run?").removeprefix(" (").removesuffix(")"), *details])
        return ApprovalPrompt(name, read_arguments(lines), reason.strip(), warning)
    except ValueError:
        return None


_Path = tuple[str | int, ...]


def read_arguments(lines: Sequence[str]) -> dict[str, JsonValue]:
    """Reverse `argument_lines`. Raise `ValueError` if the result would not show all that the lines do."""
    members: list[tuple[_Path, JsonValue]] = []
    for line in lines:
        path, value, end = _read_argument(line)
        if end < len(line):
            raise ValueError("text follows the value")
        members.append((path, value))
    return cast("dict[str, JsonValue]", _nested(members))


def _read_argument(text: str) -> tuple[_Path, JsonValue, int]:
    """Read ``path=value`` at the start of `text`, and return where it ends."""
    found = _PATH.match(text)
    if found is None:
        raise ValueError("expected an argument")
    path: list[str | int] = []
    for index, name in _PATH_PART.findall(found[0]):
        if index:
            path.append(int(index))
        else:
            path.append(json.loads(name) if name.startswith('"') else name)
    value, end = json.JSONDecoder(object_pairs_hook=_unique).raw_decode(text, found.end())
    return tuple(path), value, end


def _unique(members: list[tuple[str, JsonValue]]) -> JsonValue:
    by_name = dict(members)
    if len(by_name) < len(members):
        raise ValueError("redaction has made two names equal")
    return by_name


def _nested(members: Sequence[tuple[_Path, JsonValue]]) -> JsonValue:
    if len(members) == 1 and not members[0][0]:
        return members[0][1]
    groups: dict[str | int, list[tuple[_Path, JsonValue]]] = {}
    for path, value in members:
        if not path:
            raise ValueError("two values have the same path")
        groups.setdefault(path[0], []).append((path[1:], value))
    if groups and groups.keys() == set(range(len(groups))):
        return [_nested(groups[index]) for index in range(len(groups))]
    return _unique([(str(name), _nested(group)) for name, group in groups.items()])


def prompt_text(prompt: str, *, runs_code: bool = False) -> str:
    """Return a prompt for a terminal. A call that is long or runs code has a line for each field."""
    request = read_prompt(prompt)
    if request is None or not (runs_code or "\n" in without_warning(prompt) or has_lines(request.arguments)):
        return prompt
    reason = f" ({request.reason})" if request.reason else ""
    fields = lines_of(request.arguments, exact=True) if request.arguments else ()
    if runs_code:
        fields = code_lines(request.arguments)
    return "\n  ".join(filter(None, [f"May {request.name} run?{reason}", *fields, request.warning]))


def call_in(prompt: str) -> str:
    """Return the call that an `approval_prompt` asks about, as ``name(argument=value)``."""
    question, *details = prompt.split("\n  ")
    short = re.match(r"May (.*\)) run\?", question)
    if short:
        return short[1]
    name = question.removeprefix("May ").removesuffix(_LONG_QUESTION)
    arguments = ", ".join(line for line in details if re.match(r"[^ =]+=", line))
    return f"{name}({arguments})"


def name_in(prompt: str) -> str:
    """Return the name of the tool or step that an `approval_prompt` asks about."""
    return call_in(prompt).partition("(")[0]


def argument_lines(value: JsonValue) -> list[str]:
    lines: list[str] = []
    for key, item in _arguments(value):
        lines += _argument_lines(key, item)
    return sorted(lines, key=lambda line: len(line) > _LINE)


def call_text(name: str, value: JsonValue) -> str:
    return f"{name}({', '.join(f'{key}={_json(item)}' for key, item in _arguments(value))})"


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
