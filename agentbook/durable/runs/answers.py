"""User input that unblocks a run: answers, approvals, resolutions and overrides.

`answer` accepts the first valid answer to a question. `resolve` records the outcome of a call whose outcome is unknown.
`rule` records how changed code treats a step. `AnswersFromInputs` reads answers on behalf of the waiting run.
`pending.py` lists everything that is waiting for the user.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from typing import Literal, NamedTuple, cast

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.codec import schemas
from agentbook.base.codec.unlisted_fields import describe_unlisted, unlisted_fields
from agentbook.base.errors import NotFound, OperationRejected, RunEnded, UsageError
from agentbook.base.ids import check_any_run_id, root_of, run_of, step_key, subject_of
from agentbook.base.notices import HOW_TO_DECIDE, how_to_answer
from agentbook.durable.calls.named.step_functions import check_name
from agentbook.durable.calls.tool_call_types import SubmittedAnswer
from agentbook.durable.journal import resolutions, trust
from agentbook.durable.journal.approval_requests import approval_id, key_of_approval, subject_of_approval, verdict
from agentbook.durable.journal.records import Question, Resolution, StepRuling, timestamp
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.journal.resolutions import StatedOutcome
from agentbook.durable.runs import early_answers, inputs, other_books, storage
from agentbook.durable.runs.call_knowledge import is_idle
from agentbook.durable.runs.control import resume
from agentbook.durable.runs.dispatching import halts_of
from agentbook.durable.runs.drivers import asked_by
from agentbook.durable.runs.events import event_of
from agentbook.durable.runs.inputs import StoredInput
from agentbook.durable.runs.pending import approval_item, questions_of
from agentbook.durable.runs.pending_items import Waiting
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.jetstream.client.connection import Connection

CHECK_SECONDS = 5.0
"""How long the sender of an answer waits for the verdict of its type."""

_CHECK_INTERVAL = 0.02
_YES_OR_NO = "it has started before, or is not a journaled tool call or step."
_AMENDMENTS = {
    "for_run": ("approve_for_run", "only a tool that runs code can be allowed for the rest of the run."),
    "value": ("pretend", ""),
    "arguments": (
        "edit_arguments",
        "its arguments cannot be changed, because the code that runs or compensates it has its own copy of them.",
    ),
}
"""For each field of an `Amendment`: the name of that answer, and why an approval may not permit it."""


class Amendment(NamedTuple):
    """An answer to an approval beyond yes and no: changed ``arguments``, a ``value`` for the call, or ``for_run``.

    It has its own type, so that a caller who may only answer questions cannot send it as JSON.

    Attributes:
        kept: the earlier call whose result the ``value`` is, if the user keeps one.
    """

    field: Literal["arguments", "value", "for_run"]
    content: object
    kept: str | None = None


async def answer(
    connection: Connection,
    run: str,
    question: str,
    value: object,
    *,
    by: str | None,
    reason: str | None,
    redactor: Redactor,
) -> StoredInput:
    """Answer a question of a run or of its sub-agents. The first answer wins.

    Returns:
        The stored answer. Repeating the first answer returns the original.

    Raises:
        RunNotFound: the run does not exist.
        RunEnded: the run has ended.
        UsageError: the run has not asked this question.
        OperationRejected: the question has a different answer, has timed out, or does not accept the value.
    """
    # A sub-agent's questions are answered through the root run, because only the root waits and is woken.
    run = root_of(run)
    snapshot = (await storage.require(connection, run)).snapshot
    question = await find_question_id(connection, snapshot, subject_of(question, run))
    identity = f"{inputs.ANSWER}{question}"
    amendment = None
    if isinstance(value, Amendment):
        amendment = value
        value = {amendment.field: amendment.content}
        if amendment.kept is not None:
            value = codec.Encoded({"value": codec.encode(amendment.content), "kept": amendment.kept})
    existing = await inputs.get(connection, run, snapshot.step_name, identity)
    if existing is not None and not existing.is_void:
        return await _first_answer(connection, question, existing, value, redactor)
    if snapshot.ended:
        raise RunEnded(f"Cannot answer: run {run} is already {snapshot.status}.")
    await _check_answer(connection, snapshot, question, value, amendment, redactor)
    if key_of_approval(question) is not None:
        await trust.mark(connection, question)
    stored, created = await inputs.submit(
        connection,
        run,
        None,
        request_id=identity,
        mode="answer",
        content=value,
        by=by,
        reason=reason,
        redactor=redactor,
    )
    if not created:
        return await _first_answer(connection, question, stored, value, redactor)
    if amendment is not None and amendment.field == "for_run":
        for other in await _covered_by(connection, snapshot, question):
            with contextlib.suppress(OperationRejected, RunEnded):  # it was decided in the meantime
                await answer(connection, run, other, True, by=by, reason=reason, redactor=redactor)
    return stored


async def _covered_by(connection: Connection, run: RunSnapshot, question: str) -> list[str]:
    """Return the other open approvals that a permission would have replaced, had it been given before them."""
    questions = (await storage.facts_asking(connection, run, question)).questions
    tool = questions[question].code_tool
    others = [questions[id_] for id_ in await questions_of(connection, run) if id_ in questions and id_ != question]
    return [other.id for other in others if other.code_tool == tool and not other.held]


async def keep(
    connection: Connection,
    run: str,
    question: str,
    value: object,
    request_id: str | None,
    *,
    by: str | None,
    reason: str | None,
    redactor: Redactor,
) -> StoredInput:
    """Keep an answer for the next open question with this name. Idempotent by `request_id`, which defaults to the name.

    Raises:
        UsageError: `question` is an approval.
        OperationRejected: the id was used for a different answer, or the question has refused the value.
    """
    question = subject_of(check_name("question", question), run)
    run = root_of(run)
    if key_of_approval(question) is not None:
        raise UsageError(f"Cannot answer {question!r} early: a call can be approved only after it was requested.")
    redactor.refuse_in_name(question)
    stored, created = await inputs.submit(
        connection,
        run,
        None,
        request_id=f"{inputs.EARLY}:{request_id or question}",
        mode=inputs.EARLY,
        content=value,
        by=by,
        reason=reason,
        question=question,
        redactor=redactor,
    )
    if not created:
        if stored.question != question:
            raise OperationRejected(f"Request id {request_id!r} was used for {stored.question!r}.", "already_answered")
        warning = await inputs.why_dropped(connection, stored, inputs.EARLY, value, redactor)
        if warning:
            raise OperationRejected(warning, "already_answered")
    await early_answers.deliver_if_asked(connection, stored)
    stored = await inputs.get(connection, run, stored.step, stored.request_id) or stored
    if stored.state == "refused":
        raise OperationRejected(
            f"Invalid answer to question {question!r} of run {run}: {stored.refusal}", "wrong_answer"
        )
    return stored


async def _first_answer(
    connection: Connection, question: str, first: StoredInput, value: object, redactor: Redactor
) -> StoredInput:
    if first.state == "closed":
        raise _too_late(first.run, question, first.at)
    answered = SubmittedAnswer(await inputs.content_of(connection, first), first.by)
    unread = " The run has not read that yet, and asks again if its type refuses it." if first.unread else ""
    _check_same(first.run, question, answered, value, redactor, unread)
    return first


async def find_question_id(connection: Connection, run: RunSnapshot, asked: str) -> str:
    """Return the id of a question. An answer never goes to a later one of the same name, which the user has not read.

    Raises:
        UsageError: such a question is open, and this one is answered or its task no longer asks it.
        OperationRejected: such a question is open, and this one has timed out.
    """
    if run.ended:
        return asked
    if key_of_approval(asked) is not None:
        return await _find_approval_id(connection, run, asked)
    facts = await storage.facts_asking(connection, run, asked)
    for later in reversed(facts.questions.values()):
        if later.asked != asked or not facts.is_open(later.id):
            continue
        instead = f"The open question is {later.id!r}: {later.prompt} {how_to_answer(run.run, later.id)}"
        if asked in facts.closed:
            raise OperationRejected(f"{_too_late(run.run, asked, facts.closed[asked].at)} {instead}", "answer_too_late")
        if asked in facts.answers:
            raise UsageError(f"Question {asked!r} of run {run.run} is already answered. {instead}")
        if asked in facts.questions and later.branch == facts.questions[asked].branch and asked not in asked_by(run):
            raise UsageError(f"Question {asked!r} of run {run.run} has been replaced. {instead}")
    return asked


async def _find_approval_id(connection: Connection, run: RunSnapshot, asked: str) -> str:
    call = key_of_approval(asked)
    named: list[str] = []
    for candidate in await questions_of(connection, run):
        key = key_of_approval(candidate) or ""
        if key == call and candidate != asked and asked in (await storage.facts_asking(connection, run, asked)).answers:
            # A client may be repeating its answer after the very crash that interrupted the call.
            raise UsageError(
                f"Call {call} was approved, then interrupted, and now asks whether it may run again. "
                f"{how_to_answer(run.run, candidate)}"
            )
        # Accept a step name in place of its key. An ambiguous name is rejected later, with the list of keys.
        is_named = key.endswith((f".@{call}", f"/{call}")) or key == call
        if is_named and asked in (candidate, approval_id(call or "")):
            named.append(candidate)
    return named[0] if len(named) == 1 else asked


async def _check_answer(
    connection: Connection,
    run: RunSnapshot,
    question: str,
    value: object,
    amendment: Amendment | None,
    redactor: Redactor,
) -> None:
    facts = await storage.facts_asking(connection, run, question)
    first = facts.answers.get(question)
    if first is not None:
        _check_same(run.run, question, SubmittedAnswer(first.value, first.by), value, redactor)
    closed = facts.closed.get(question)
    if closed is not None:
        raise _too_late(run.run, question, closed.at)
    asked = facts.questions.get(question)
    if asked is None:
        if amendment is None and run.step.wait is not None and question in (run.step.wait.questions or ()):
            return  # asked through a tool's own signal, so there is no schema
        open_ids = await questions_of(connection, run)
        raise _not_asked(run.run, question, open_ids)
    if asked.until is not None and asked.until < timestamp(connection.clock.now()):
        # The worker may have crashed before it could close the question.
        await inputs.close_question(connection, run.run, run.step_name, question)
        raise _too_late(run.run, question, asked.until)
    if amendment is not None:
        _check_amendment(approval_item(run, key_of_approval(question) or question, asked, {}), amendment, redactor)
        return
    fault = schemas.answer_error(value, asked.schema_)
    if fault:
        raise _invalid(run.run, question, schemas.with_expectation(fault, asked.schema_))


def _invalid(run: str, question: str, why: str) -> OperationRejected:
    if key_of_approval(question) is not None:
        return OperationRejected(f"Cannot approve this call in that way: {why}", "wrong_answer")
    return OperationRejected(f"Invalid answer to question {question!r} of run {run}: {why}", "wrong_answer")


async def recorded_question(connection: Connection, run: str, question: str) -> Question | None:
    """Return the record of the question that `answer` would answer, if the run has asked it."""
    snapshot = (await storage.require(connection, root_of(run))).snapshot
    id_ = await find_question_id(connection, snapshot, subject_of(question, snapshot.run))
    return (await storage.facts_asking(connection, snapshot, id_)).questions.get(id_)


async def is_accepted(connection: Connection, sent: StoredInput) -> bool:
    """Wait briefly for the run's code to check an answer, if its type may refuse it.

    Returns:
        False if no process has checked it yet. If one refuses it later, the question is listed again with the reason.

    Raises:
        OperationRejected: the type has refused it.
    """
    id_ = sent.request_id.removeprefix(inputs.ANSWER)
    value = await inputs.content_of(connection, sent)
    if key_of_approval(id_) is not None and isinstance(value, bool):
        return True
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(CHECK_SECONDS):
            while True:
                snapshot = (await storage.require(connection, sent.run)).snapshot
                facts = await storage.facts_asking(connection, snapshot, id_)
                asked = facts.questions.get(id_)
                current = await inputs.get(connection, sent.run, sent.step, sent.request_id)
                if current is not None and current.is_refused_answer and current.order == sent.order:
                    raise _invalid(sent.run, id_, f"{current.refusal}.")
                if current is not None and current.order != sent.order:
                    raise _invalid(sent.run, id_, "its type has refused it.")
                if asked is None or not _may_be_refused(asked, value) or id_ in facts.answers:
                    return True
                if snapshot.ended or snapshot.status == "halted":
                    return False
                await asyncio.sleep(_CHECK_INTERVAL)
    return False


def _may_be_refused(asked: Question, value: JsonValue) -> bool:
    if key_of_approval(asked.id) is None:
        return asked.checked
    fields = list(value) if isinstance(value, dict) else []
    return fields == ["arguments"] or (fields == ["value"] and asked.returns is not None)


async def turns_out_void(connection: Connection, run: str, question: str) -> bool:
    """Return whether the stored answer to a question is refused, after waiting as `is_accepted` does."""
    sent = await inputs.find(connection, run, None, inputs.ANSWER + question)
    if sent is None or sent.state == "closed":
        return False
    try:
        await is_accepted(connection, sent)
    except OperationRejected:
        return True
    return False


def _not_asked(run: str, question: str, open_ids: list[str]) -> NotFound:
    key = key_of_approval(question)
    if key is None:
        questions = [id_ for id_ in open_ids if key_of_approval(id_) is None]
        detail = f"Open questions: {', '.join(questions)}" if questions else "It has no open questions."
        if open_ids and not questions:
            detail = f"It waits for an approval: {HOW_TO_DECIDE}"
        return NotFound(f"Run {run} has not asked {question!r}. {detail}")
    calls = [call for call in map(subject_of_approval, open_ids) if call is not None]
    detail = f"Pending approvals: {', '.join(calls)}" if calls else "It has no pending approvals."
    return NotFound(f"Run {run} has not requested approval for {key!r}. {detail}")


def _check_amendment(item: Waiting, amendment: Amendment, redactor: Redactor) -> None:
    """Refuse an amendment that an item does not permit. The error lists no answers: this item has no `earlier`."""
    name, why_not = _AMENDMENTS[amendment.field]
    fault = ""
    if not any(answer.name == name for answer in item.answers):
        why = why_not if item.takes_result or amendment.field == "for_run" else _YES_OR_NO
        fault = f"{why} {HOW_TO_DECIDE}"
    elif amendment.field == "arguments":
        fault = _arguments_error(cast("dict[str, JsonValue]", amendment.content), item, redactor)
    if fault:
        raise OperationRejected(f"Cannot approve this call in that way: {fault}", "wrong_answer")


def _arguments_error(changes: dict[str, JsonValue], item: Waiting, redactor: Redactor) -> str:
    """Return why a call cannot run with these changes, or an empty string."""
    schema = cast("dict[str, JsonValue]", item.parameters)
    unlisted = unlisted_fields(changes, schema)
    if unlisted:
        return f"cannot change {describe_unlisted(unlisted)}."
    if redactor.value(changes) != changes:
        return "an argument contains a secret, which cannot be stored. Let the tool read the secret itself."
    fault = schemas.answer_error(changes, {**schema, "required": []})
    if fault:
        return f"invalid argument {fault}."
    return ""


def _check_same(
    run: str, question: str, first: SubmittedAnswer, value: object, redactor: Redactor, caveat: str = ""
) -> None:
    """Reject an answer that differs from the first one, which the run may already have used."""
    encoded = redactor.value(codec.encode(value, "the answer"))
    if codec.same(redactor.value(first.value), encoded):
        return
    author = f" by {first.by}" if first.by else ""
    call = key_of_approval(question)
    if call is None:
        message = f"Question {question!r} of run {run} was already answered{author}: {str(first.value)!r:.200}"
        message += f".{caveat}" if caveat else ""
    else:
        decided = verdict(first.value).replace("supplied", "given a result")
        message = f"Call {call} of run {run} was already {decided}{author}."
    raise OperationRejected(message, "already_answered")


def _too_late(run: str, question: str, closed: str) -> OperationRejected:
    return OperationRejected(
        f"The answer is too late: question {question!r} of run {run} timed out at {closed}, and the run continued "
        "without it.",
        "answer_too_late",
    )


async def resolve(
    connection: Connection,
    run: str,
    subject: str,
    answer: StatedOutcome,
    *,
    redactor: Redactor,
    min_age: float | None = None,
) -> None:
    """Record the outcome of a call whose outcome is unknown. The run resumes when no such call remains.

    Args:
        run: any run in the same tree as the call. `subject` identifies the run that made the call.
        min_age: reject the resolution if the call started less than this many seconds ago.

    Raises:
        RunNotFound: the run does not exist.
        RunEnded: the run was purged.
        OperationRejected: see `agentbook.durable.journal.resolutions.resolve`.
    """
    subject = subject_of(subject, run)
    if root_of(run_of(subject)) == root_of(run):
        run = check_any_run_id(run_of(subject))
    snapshot = (await storage.require(connection, run)).snapshot
    if snapshot.status == "purged":
        raise RunEnded(f"Run {run} was purged.")
    name = snapshot.step_name
    if subject not in ("", run) and "." not in subject:
        subject = step_key(run, name, subject)
    if subject.split(".")[:2] != [run, name]:
        raise OperationRejected(
            f"Run {run} has no call {subject!r}. Pass a position or a key from run.calls().", "not_halted"
        )

    record = await resolutions.resolve(
        connection,
        (run, name),
        subject,
        answer,
        deadline=connection.settings.append_deadline,
        redactor=redactor,
        head=snapshot.step.head,
        min_age=min_age,
        is_idle=partial(is_idle, connection, snapshot, has_key=answer.intent is not None),
    )
    await resume_resolved(connection, snapshot, record)
    if snapshot.status == "halted" and resolutions.has_ended_halt(await storage.fold_of(connection, snapshot), subject):
        await resume(connection, root_of(run))


async def resume_resolved(connection: Connection, run: RunSnapshot, last: Resolution | None) -> None:
    """Resume a run after a call was resolved. `last` is the resolution if no halted call remains, otherwise None."""
    if last is not None and not run.ended:
        await storage.publish_event(connection, event_of(last), run.trace)
    if run.parent is not None:
        await _resume_root(connection, root_of(run.run))


async def rule(connection: Connection, run: str, ruling: StepRuling, *, redactor: Redactor) -> None:
    """Record the user's override for a changed step, and resume the halted run. Raises as `resolutions.rule` does."""
    snapshot = (await storage.require(connection, run)).snapshot
    if snapshot.status != "halted":
        raise OperationRejected(f"Cannot override a step: run {run} is {snapshot.status}, not halted.", "not_halted")
    if ruling.name.startswith(f"{root_of(run)}~"):  # a step inside a sub-agent's tool is named after that call's key
        snapshot = (await storage.require(connection, run_of(ruling.name))).snapshot
    journal = snapshot.run, snapshot.step_name
    await resolutions.rule(connection, journal, ruling, head=snapshot.step.head, redactor=redactor)
    await resume(connection, run)


async def _resume_root(connection: Connection, run: str) -> None:
    """Resume the root run once no sub-agent call halts it. Only root runs are dispatched."""
    root = await storage.load(connection, run)
    if root is None or root.snapshot.status != "halted":
        return
    if await halts_of(connection, root.snapshot) is None:
        await resume(connection, run)


class AnswersFromInputs:
    """Reads the answers to a run's questions. Each answer is an input whose id contains the question's id.

    A sub-agent's answers are stored under the root run, because the root is the run that waits.

    Args:
        asked: returns the record of a question by its id.
    """

    __slots__ = ("_connection", "_question", "_run", "_step")

    def __init__(
        self, connection: Connection, run: str, step: str, asked: Callable[[str], Question | None] = lambda _: None
    ) -> None:
        self._question = asked
        self._connection = connection
        self._run, self._step = inputs.place_of_answers(run, step)

    async def __call__(self, question: str) -> SubmittedAnswer | None:
        return await self.so_far(question)

    async def so_far(self, question: str) -> SubmittedAnswer | None:
        await other_books.approve_if_allowed(self._connection, self._question(question))
        stored = await inputs.get(self._connection, self._run, self._step, f"answer:{question}")
        if stored is None or stored.is_void or stored.state == "closed":
            return None
        if stored.state == "queued":
            stored = await inputs.move(self._connection, stored, state="placed") or stored
        content = await inputs.content_of(self._connection, stored)
        return SubmittedAnswer(content, stored.by, stored.reason, refuse=partial(self._refuse, stored))

    async def _refuse(self, stored: StoredInput, reason: str) -> None:
        """Make an answer void, unless it has changed meanwhile. The next early answer then takes its place."""
        await early_answers.refuse_original(self._connection, stored, reason)
        await inputs.move(self._connection, stored, state="refused", refusal=reason)
        question = self._question(stored.request_id.removeprefix(inputs.ANSWER))
        if question is not None and stored.link is not None:
            await self.deliver_early(question)

    async def deliver_early(self, question: Question) -> None:
        await early_answers.deliver(self._connection, self._run, self._step, question)

    async def last(self, question: str) -> SubmittedAnswer | None:
        """Close a question. Return the answer if one arrived first, otherwise None."""
        stored = await inputs.close_question(self._connection, self._run, self._step, question)
        if stored is None:
            return None
        return await self.so_far(question)
