"""`Waiting`, an item that needs the user, and `permitted_answers`, which decides how it may be answered.

Every view shows an item's answers, and every command refuses what is not among them. An answer that may repeat an
effect says so, and is never the default. `pending.py` reads the items. This module is pure.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.errors import OperationRejected
from agentbook.base.halt_messages import Known, WithoutMessages, dropped_messages
from agentbook.base.notices import one_message
from agentbook.durable.journal.approval_reasons import ShownReason
from agentbook.durable.journal.approval_requests import (
    approval_text,
    by_name,
    call_text,
)
from agentbook.durable.journal.records import Mismatch, NamedCall
from agentbook.durable.journal.unknown_outcomes import permitted_outcomes
from agentbook.durable.runs.call_knowledge import HOW_TO_END_A_CALL

WaitingKind = Literal[
    "halt", "question", "approval", "budget", "limit", "error", "unreadable", "suspended", "paused", "key", "unknown"
]

ASKING = ("question", "approval")
"""The kinds for which a run waits as planned. All others need an operator."""

AnswerName = Literal[
    "approve",
    "approve_for_run",
    "allow_effects",
    "edit_arguments",
    "pretend",
    "keep",
    "deny",
    "answer",
    "happened",
    "did_not_happen",
    "failed",
    "renamed",
    "added",
    "removed",
    "raise",
    "resume",
    "withdraw_and_resume",
    "retry",
    "stop",
    "fail",
    "cancel",
]

MAY_REPEAT = "may repeat an effect"
"""What every view says about such an answer."""

ALLOW_EFFECTS = "Run its effects here too"

_AMENDMENTS = ("approve_for_run", "edit_arguments", "pretend")


@dataclass(frozen=True, slots=True)
class PermittedAnswer:
    """One way to answer a pending item.

    Attributes:
        name: identifies the answer in every front end.
        label: the answer in words. It contains unescaped text from the run.
        code: a template of the Python call that gives it.
        command: the equivalent shell command.
        is_default: True if views may highlight it. An item has at most one such answer, and may have none.
        may_repeat: True if it starts a call whose effect may have happened before. It is then never the default.
    """

    name: AnswerName
    label: str
    code: str
    command: str
    is_default: bool = False
    may_repeat: bool = False

    def __str__(self) -> str:
        return f"{self.label} ({MAY_REPEAT})" if self.may_repeat else self.label


@dataclass(frozen=True, slots=True)
class EarlierVersion:
    """The call of an earlier try that a call to approve most likely stands for, in other words.

    Attributes:
        source: identifies that call, as `Call.source` does.
        maker: the try or fork that has made it, in words.
        arguments: the arguments with which it ran, as plain JSON, by name.
        refusal: why its result cannot answer the call to approve, as a clause. It is "" if the result can be kept.
        is_same_message: True if both calls were made for the same cell's message.
    """

    source: str
    maker: str
    arguments: Mapping[str, JsonValue]
    refusal: str = ""
    is_same_message: bool = False

    @property
    def can_keep(self) -> bool:
        return not self.refusal

    @property
    def remark(self) -> str:
        """The `refusal` as a sentence, or ""."""
        return self.refusal and f"The earlier one cannot be kept: {self.refusal}."


@dataclass(frozen=True, slots=True)
class Waiting:
    """An item that needs the user's attention.

    Print the item itself. Its attributes contain unescaped text from the run.

    Attributes:
        kind: ``halt``: a call's outcome is unknown. ``approval``: a call needs approval. ``question``: the run asked a
            question. ``budget``: the budget is exhausted. ``limit``: the turn or time limit is reached. ``error``: the
            run needs fixed code or a retry. ``unreadable``: its stored data is damaged or from another version.
            ``suspended``: the book is a copy. ``paused``: its cell was interrupted, and it waits for nothing else.
            ``key``: a call waits for an effect key that another run holds.
            ``unknown``: like ``halt``, but the run has continued or ended without the call's outcome.
        run: the id of the run to respond to. For a sub-agent, this is the root run.
        subject: the call key, question id or limit name. For an ``error``, its ``{step}`` token.
        name: the name of the tool, step or question.
        since: when the call started, the question was asked or the run halted (RFC 3339).
        prompt: the text of a question or approval request. An approval ends with a warning if a word mixes scripts.
        schema: JSON Schema of the answer.
        input: the arguments of the halted call, or of the call to approve.
        parameters: JSON Schema of the arguments that an approval may change; None if it may change none.
        key: the idempotency key that the halted call passed to other services.
        cause: the reason for the halt. For a question or an approval, why its last answer was refused, or "".
        known: for a halted call, as in `ResumeHalt`.
        error: the exception and its location, if the run's own code raised one.
        problem: for such an exception, the `cause` without the commands with which to continue. Otherwise "".
        body: if that exception reports the error or refusal of a model's provider, its JSON. Otherwise "".
        until: the deadline of a question or approval (RFC 3339), or "" if there is none.
        answers: the permitted answers, safest first. Every view shows this list, and commands refuse any other answer.
        code: templates of the Python calls for the main `answers`, on one line. Without answers, what to do instead.
        command: the equivalent shell commands.
        unknown: calls whose unknown outcome should be resolved first, because the call to approve may repeat them or
            because they prevent a retry.
        mismatch: the call that replay rejected, for an ``error``.
        position: the position of the halted call, or of the call to approve, such as ``2.1``. Otherwise "".
        runs_code: True if the call to approve runs code, so that `Run.approve` accepts ``for_run=True``.
        unsafe: True if the call to approve is unsafe, so that it is not started again after a crash.
        without: for an ``error``, how the conversation can continue without the messages that may have caused it:
            the request ids for `Run.withdraw`, or ``stop`` for `Run.stop`. None if there are no such messages.
        in_doubt: for an ``error``, the step that has raised it, if that may have had its effect.
        is_refused: True if the provider has refused those messages, so that a resume would be refused too.
        warning: for an approval, the steers and stops of an earlier run that this run lacks, in words. Otherwise "".
        held_by_try: True if the call needs an approval because of what an earlier try has or has not done.
        tool: for an approval, the name of the tool or step. It is "" if an older version has stored only the `prompt`.
        reasons: why the call needs an approval, as far as is known now, in sentences. There are none without a `tool`.
        hint: advice on avoiding such an approval, or "". An option that the user can copy is between backticks.
        mixed_scripts: the warning with which the `prompt` of an approval ends, or "".
        takes_result: True if an approval may supply the call's result.
        held_by_fork: True if the call needs an approval because a fork would make it for real.
        other_book: the one of the `reasons` which says that the call's notebook has had effects in another book, or "".
        may_repeat: True if the call to approve may repeat an effect, as far as is known now.
        earlier: the earlier call with which the call to approve is compared, if there is one.
        overrides: for a `mismatch`, the changes for `Run.override` that the journal can take.
        needs_rerun: True if the run continues only when its cell or script runs again.
        is_rolling_back: True if the run has halted in its rollback.
        executing_in: the reachable process that is still executing a call whose outcome is unknown. Otherwise "".
        is_busy: True if such a call cannot be resolved now, because a process is working on its run or holds its block.
        original: if such a call is a try's copy, the key of the earlier try's call. A resolution applies to both.
    """

    kind: WaitingKind
    run: str
    subject: str
    name: str
    since: str
    code: str = ""
    command: str = ""
    prompt: str = ""
    schema: JsonValue = None
    input: object = None
    cause: str = ""
    until: str = ""
    key: str = ""
    error: str = ""
    unknown: tuple[Waiting, ...] = ()
    mismatch: Mismatch | None = None
    parameters: JsonValue = None
    position: str = ""
    runs_code: bool = False
    unsafe: bool = False
    without: WithoutMessages | None = None
    warning: str = ""
    held_by_try: bool = False
    problem: str = ""
    body: str = ""
    known: Known | None = None
    tool: str = ""
    reasons: tuple[ShownReason, ...] = ()
    hint: str = ""
    mixed_scripts: str = ""
    takes_result: bool = False
    held_by_fork: bool = False
    other_book: str = ""
    may_repeat: bool = False
    earlier: EarlierVersion | None = None
    executing_in: str = ""
    overrides: tuple[str, ...] = ()
    needs_rerun: bool = False
    is_rolling_back: bool = False
    is_busy: bool = False
    original: str = ""
    is_refused: bool = False
    in_doubt: NamedCall | None = None
    answers: tuple[PermittedAnswer, ...] = field(init=False, default=())

    def __post_init__(self) -> None:
        answers = permitted_answers(self)
        object.__setattr__(self, "answers", answers)
        if self.kind in ("key", "unreadable"):
            return
        main = [answer for answer in answers if answer.is_default or answer.name not in _AMENDMENTS]
        groups = [main, *(call.answers for call in self.unknown)]
        object.__setattr__(self, "code", "; ".join(map(_code_line, groups)) + _caution(main))
        object.__setattr__(self, "command", "; ".join(map(_command_line, groups)) + _caution(main))

    def refuse_unless_permitted(self, answer: str, why: str = "") -> None:
        """Raise `OperationRejected` (``wrong_answer``) unless the item permits the answer with this name."""
        names = [permitted.name for permitted in self.answers]
        if answer not in names:
            raise OperationRejected(
                f"Cannot answer {self.kind} {self.label} of run {self.run} with {answer!r:.40}. "
                f"Permitted answers: {', '.join(names) or 'none'}. {why or self.restriction}".rstrip(),
                "wrong_answer",
            )

    @property
    def restriction(self) -> str:
        """Why an unknown outcome lacks some of its usual answers for now, and what to do about that. Otherwise ""."""
        if self.executing_in and self.known != "returned":
            return f"{self.executing_in} is still executing it. {HOW_TO_END_A_CALL}"
        return "You can record its outcome once no process is working on the run." if self.is_busy else ""

    @property
    def waits_only_for_other_book(self) -> bool:
        """True if `Run.allow_effects` alone lets the call run."""
        return bool(self.other_book) and len(self.reasons) == 1

    @property
    def repeats_original(self) -> bool:
        """True for a copied unknown call that does not block its run. Alarms report only the `original`."""
        return self.kind == "unknown" and bool(self.original)

    @property
    def label(self) -> str:
        """How listings name the item: ``2.1`` for an approval, ``2.1 refund`` for a halted tool, else its `name`."""
        if not self.position:
            return self.name
        if self.name in (self.subject, self.position):
            return self.position
        return f"{self.position} {self.name}"

    @property
    def arguments(self) -> dict[str, JsonValue]:
        """The `input` as plain JSON, by name."""
        return by_name(codec.plain(codec.encode(self.input, "input")))

    @property
    def call(self) -> str:
        """The call to approve, as ``name(argument=value)``. Without a `tool`, the `prompt`."""
        return call_text(self.tool, self.arguments) if self.tool else self.prompt

    @property
    def text(self) -> str:
        """The `prompt` or the `cause`, for a reader: a long call has a line for each field."""
        if self.kind == "approval":
            lines = [self.prompt]
            if self.tool:
                why = " ".join(reason.text for reason in self.reasons)
                lines = [approval_text(self.tool, self.arguments, why, runs_code=self.runs_code), self.mixed_scripts]
            lines += [f"Call {call.label}: {call.restriction}" for call in self.unknown if call.restriction]
            if self.earlier is not None:
                lines.append(self.earlier.remark)
            return "\n  ".join(filter(None, [*lines, self.cause, self.warning, self.hint]))
        return "\n  ".join(filter(None, [self.prompt, self.cause, self.restriction]))

    @property
    def code_lines(self) -> list[str]:
        """A line of Python for each of the `answers`, with its label as a comment. Without answers, the `code`."""
        lines = [f"{answer.code}  # {answer}" for answer in self.answers]
        return [one_message(line) for line in lines or [self.code] if line]

    def __str__(self) -> str:
        return one_message(f"run {self.run}, {self.kind} {self.label}: {self.text}")

    def _repr_pretty_(self, printer: Any, _cycle: bool) -> None:
        lines = [line for item in (self, *self.unknown) for line in item.code_lines]
        printer.text("\n  ".join([str(self), *lines]))


def permitted_answers(item: Waiting) -> tuple[PermittedAnswer, ...]:
    """Decide how a pending item may be answered, from its facts alone. No view or command has rules of its own."""
    match item.kind:
        case "approval" if item.other_book:
            answers = _for_other_book(item)
        case "approval":
            answers = _for_approval(item)
        case "halt" | "unknown":
            answers = _for_unknown_outcome(item)
        case "error" if item.mismatch is not None:
            answers = _for_mismatch(item, item.mismatch)
        case "error":
            answers = _for_error(item)
        case "budget" | "limit":
            answers = _for_limit(item)
        case "question":
            code = f"book.get({item.run!r}).answer({item.subject!r}, …)"
            command = f"{shell_command('answer', item.run, item.subject)} VALUE"
            answers = [PermittedAnswer("answer", "Answer", code, command, is_default=True)]
        case "paused":
            answers = [_for_run(item, "resume", "Continue", is_default=True), _for_run(item, "stop", "Stop")]
        case "suspended":  # the book from which this one was copied may continue the run too
            resume = _for_run(item, "resume", "Resume here", may_repeat=True)
            answers = [resume, _for_run(item, "cancel", "Cancel it here")]
        case "key" | "unreadable":
            answers = []
    return tuple(answers)


def _for_approval(item: Waiting) -> Iterator[PermittedAnswer]:
    def decision(name: AnswerName, label: str, verb: str, keyword: str = "", option: str = "") -> PermittedAnswer:
        return _for_call(item, name, label, verb, keyword, option)

    may_repeat = item.may_repeat
    label = "Run it for real" if item.held_by_fork else "Approve"
    approve = decision("approve", label, "approve")
    deny = decision("deny", "Deny", "deny", "reason=…", "--reason TEXT")
    pretend = decision("pretend", "Pretend it returned", "approve", "value=…", "--value VALUE")
    if item.earlier is not None and item.earlier.can_keep:
        keep = decision("keep", "Keep the earlier one", "keep")
        yield replace(keep, is_default=item.earlier.is_same_message)
    if item.held_by_fork and item.takes_result:
        yield replace(pretend, is_default=item.earlier is None)
    if may_repeat:
        yield from (deny, replace(approve, may_repeat=True))
    else:
        # A try holds a call because the user may not expect it, and after a refused edit the user wants another one.
        is_routine = not (item.held_by_try or item.cause) and item.earlier is None
        yield from (replace(approve, is_default=is_routine), deny)
    if item.runs_code:
        for_run = decision("approve_for_run", "Allow for the rest of this run", "approve", "for_run=True", "--for-run")
        yield replace(for_run, may_repeat=may_repeat)
    if item.takes_result and isinstance(item.parameters, dict) and isinstance(item.input, dict):
        edit = decision("edit_arguments", "Edit arguments", "approve", "arguments=…", "--arguments JSON")
        yield replace(edit, may_repeat=may_repeat)
    if item.held_by_fork:
        yield _for_run(item, "cancel", "Stop here")
    elif item.takes_result:
        yield pretend


def _for_other_book(item: Waiting) -> Iterator[PermittedAnswer]:
    """Add the notebook's own answer. None is the default, because only the user knows what the other book was for."""
    for answer in _for_approval(item):
        if answer.name == "approve":
            code = f"book.get({item.run!r}).allow_effects({item.position or item.subject!r})"
            command = shell_command("control allow-effects", item.run, item.position or item.subject)
            yield PermittedAnswer("allow_effects", ALLOW_EFFECTS, code, command, may_repeat=True)
            yield replace(answer, label="Approve only this call")
        else:
            yield replace(answer, is_default=False)


def _for_unknown_outcome(item: Waiting) -> Iterator[PermittedAnswer]:
    runs_again = item.kind == "halt"
    label = "It did not happen: run it" if runs_again else "It did not happen"
    did_not_happen = _for_call(item, "did_not_happen", label, "resolve", "did_not_happen=True", "--did-not-happen")
    answers = {
        "happened": _for_call(item, "happened", "It happened", "resolve", "value=…", "--value VALUE"),
        "did_not_happen": replace(did_not_happen, may_repeat=runs_again),
        "failed": _for_call(item, "failed", "It failed", "resolve", "error=…", "--error TEXT"),
    }
    for outcome in permitted_outcomes(item.known, is_executing=bool(item.executing_in), is_busy=item.is_busy):
        yield answers[outcome]


def _for_mismatch(item: Waiting, refused: Mismatch) -> Iterator[PermittedAnswer]:
    labels: dict[AnswerName, str] = {
        "renamed": "Same call: use the recorded result",
        "added": f"New call: execute {refused.attempted}",
        "removed": f"The code no longer calls {refused.recorded}",
    }
    if refused.equal:
        labels["renamed"] = "Do not repeat it: use the first result"
        labels["added"] = f"Execute {refused.attempted} again"
    if refused.dropped:
        labels["removed"] = f"Continue without the call of {refused.dropped}"
    if refused.abandoned:
        labels["added"] = f"Execute {refused.attempted} regardless"
        if not item.needs_rerun:
            yield _for_run(item, "resume", f"Continue with the result of {refused.recorded}")
    for change, label in labels.items():
        if change in item.overrides:
            words = (change, *refused.rulings[change])
            code = f"book.get({item.run!r}).override({', '.join(map(repr, words))})"
            executes = change != "renamed" and bool(refused.attempted)
            yield PermittedAnswer(
                change, label, code, shell_command("control override", item.run, *words), may_repeat=executes
            )
    if not (refused.abandoned or item.needs_rerun):
        yield _for_run(item, "resume", "Resume with the current code")


def _for_error(item: Waiting) -> Iterator[PermittedAnswer]:
    if item.needs_rerun:
        return
    resume = _for_run(item, "resume", "Resume with the current code", is_default=not item.is_refused)
    doubtful = item.in_doubt
    if doubtful is not None:  # a resume may drop the effect, and a retry may repeat it, so neither is the default
        resume = _for_run(item, "resume", f"Resume without running {doubtful.label} again")
    yield resume
    if doubtful is not None:
        code = f"book.get({item.run!r}).retry({doubtful.id!r})"
        command = shell_command("control retry", item.run, doubtful.id)
        yield PermittedAnswer("retry", f"It did not happen: run {doubtful.label}", code, command, may_repeat=True)
    if item.without == "stop":
        yield _for_run(item, "stop", f"Continue without {dropped_messages(item.without)}", is_default=item.is_refused)
    elif item.without:
        calls = [f"book.get({item.run!r}).withdraw({request_id!r})" for request_id in item.without]
        commands = [shell_command("control withdraw", item.run, request_id) for request_id in item.without]
        label = f"Continue without {dropped_messages(item.without)}"
        code = "; ".join([*calls, resume.code])
        command = " && ".join([*commands, resume.command])
        yield PermittedAnswer("withdraw_and_resume", label, code, command, is_default=item.is_refused)
    if not (item.unknown or doubtful):  # a new attempt might repeat such a call
        yield _for_run(item, "retry", "Retry the turn")


def _for_limit(item: Waiting) -> Iterator[PermittedAnswer]:
    code = f"book.get({item.run!r}).resume({item.subject}=…)"
    command = f"{shell_command('resume', item.run)} --{item.subject.replace('_', '-')} N"
    yield PermittedAnswer("raise", "Raise the limit", code, command, is_default=True)
    if not item.is_rolling_back:
        yield _for_run(item, "fail", "Fail the run")


def _for_call(item: Waiting, name: AnswerName, label: str, verb: str, keyword: str, option: str) -> PermittedAnswer:
    call = item.position or item.subject
    arguments = ", ".join(filter(None, [repr(call), keyword]))
    command = f"{shell_command(verb, item.run, call)} {option}".rstrip()
    return PermittedAnswer(name, label, f"book.get({item.run!r}).{verb}({arguments})", command)


def _for_run(
    item: Waiting, name: AnswerName, label: str, *, is_default: bool = False, may_repeat: bool = False
) -> PermittedAnswer:
    command = name if name in ("resume", "cancel") else f"control {name}"
    code = f"book.get({item.run!r}).{name}()"
    return PermittedAnswer(name, label, code, shell_command(command, item.run), is_default, may_repeat)


def _code_line(answers: Sequence[PermittedAnswer]) -> str:
    """Join the calls for some answers, as in ``book.get('r').approve('1.1') or .deny('1.1', reason=…)``."""
    first, *others = [answer.code for answer in answers] or [""]
    handle = first.partition(")")[0] + ")"
    return " or ".join([first, *(code.removeprefix(handle) for code in others)])


def _command_line(answers: Sequence[PermittedAnswer]) -> str:
    """Join the commands for some answers. One that only has other options than the first is reduced to those."""
    first, *others = [answer.command for answer in answers] or [""]
    if not others:
        return first
    without_options = first.partition(" --")[0]
    others = [command.removeprefix(f"{without_options} ") for command in others]
    return f"{first} (or {', or '.join(others)})"


def _caution(answers: Sequence[PermittedAnswer]) -> str:
    names = [answer.name for answer in answers if answer.may_repeat]
    return f"  # {' and '.join(names)} {MAY_REPEAT}" if names else ""


def shell_command(command: str, *words: str) -> str:
    return shlex.join(("agentbook", *command.split(), *words))
