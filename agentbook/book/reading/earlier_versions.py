"""Finds the call of an earlier try that a call to approve stands for, and whether its result can be kept.

internals/tries.md, Keep, has the rules. Use these functions on the service loop.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple, cast

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.errors import AgentbookError, OperationRejected
from agentbook.base.ids import CELL_REQUEST, OPENING, run_of
from agentbook.durable.journal.approval_requests import approval_id, by_name, kept_source, key_of_approval
from agentbook.durable.journal.call_sources import read_source, source_of_copy
from agentbook.durable.journal.reader import RecentReads
from agentbook.durable.journal.records import Question
from agentbook.durable.runs import inputs, storage
from agentbook.durable.runs.pending_items import EarlierVersion, Waiting
from agentbook.durable.runs.snapshots import RunSnapshot, Try
from agentbook.history.calls import Call
from agentbook.history.exchanges import is_follow_up
from agentbook.history.stored_calls import read_histories
from agentbook.jetstream.client.connection import Connection
from agentbook.reuse.earlier_runs import load_ledger
from agentbook.reuse.originals import place_of
from agentbook.reuse.try_ledger import CallOfEarlierTry, Progress
from agentbook.views import words

_WORD = re.compile(r"\w+")
_COMPARED = 100_000  # characters of an argument

_progress = RecentReads[str, tuple[object, Progress]]()


class _ComparedCall(NamedTuple):
    """An earlier call that a call to approve may stand for.

    Attributes:
        likeness: how similar the arguments are, from 0 to 1, and then whether both calls have the same place.
    """

    version: EarlierVersion
    call: Call
    likeness: tuple[float, bool]


async def with_earlier_versions(connection: Connection, items: Iterable[Waiting]) -> list[Waiting]:
    """Return pending items whose approvals have their `Waiting.earlier`."""
    shown: list[Waiting] = []
    for item in items:
        found = None
        if item.held_by_try:
            with suppress(AgentbookError):  # a damaged journal must not hide the approval
                run = (await storage.require(connection, item.run)).snapshot
                found = await _earlier_call(connection, run, approval_id(item.subject))
        shown.append(replace(item, earlier=found.version) if found else item)
    return shown


async def answer_to_keep(connection: Connection, run: RunSnapshot, question: str) -> tuple[str, codec.Encoded]:
    """Return the source and the result of the earlier call that an approval may keep, or has kept already.

    Raises:
        OperationRejected: The approval has another answer, or there is no such result.
    """
    problem = f"Cannot keep an earlier result for this call of run {run.run}"
    stored = await inputs.get(connection, run.run, run.step_name, inputs.ANSWER + question)
    if stored is not None and not stored.is_void:
        answer = await inputs.content_of(connection, stored)
        source = kept_source(answer)
        if source is None:
            raise OperationRejected(f"{problem}: its approval is already decided.", "already_answered")
        return source, codec.Encoded(cast("dict[str, JsonValue]", answer)["value"])
    found = await _earlier_call(connection, run, question)
    if found is None:
        raise OperationRejected(
            f"{problem}: it waits for no approval that an earlier call of its tool could answer. An earlier result "
            "answers only one call, and none once it is dismissed or its try is purged.",
            "wrong_answer",
        )
    if not found.version.can_keep:
        raise OperationRejected(f"{problem}: {found.version.refusal}. Approve the call, or deny it.", "wrong_answer")
    return found.version.source, codec.Encoded(found.call.end and found.call.end.value)


async def _earlier_call(connection: Connection, run: RunSnapshot, question: str) -> _ComparedCall | None:
    """Choose the earlier call with which an open approval is compared, from what is known now."""
    if run.as_try is None or run.ended:
        return None
    _, calls = await read_histories(connection, run, shared=True)
    approval = next((call for call in calls if call.kind == "question" and call.key == question), None)
    asked = approval.events[0].record if approval and approval.status == "open" else None
    if approval is None or not isinstance(asked, Question) or not asked.may_replace:
        return None
    taken = {*run.as_try.dismissed, *await _kept_by_answers(connection, run, calls)}
    progress = await _progress_of(connection, run, calls)
    inherited = progress.unused_inherited()
    # A cell that may be another one's has no earlier call that is known to be for its message.
    is_in_doubt = any(effect.source in asked.may_replace for effect in inherited)
    by_maker: dict[str, list[CallOfEarlierTry]] = {}
    for effect in (*inherited, *progress.unmatched()):
        if effect.source in asked.may_replace and effect.source not in taken:
            by_maker.setdefault(read_source(effect.source).run, []).append(effect)

    # The calls of one try are separate work, so an email that has failed is not answered by the one beside it.
    message = _message_of(approval, calls, run.as_try)
    best: list[_ComparedCall] = []
    for maker, effects in by_maker.items():
        made = await _calls_of(connection, maker)
        by_source = {source_of_copy(maker, call.position): call for call in made}
        candidates: list[_ComparedCall] = []
        for effect in effects:
            call = by_source.get(effect.source)
            if call is not None:
                is_same_message = not is_in_doubt and _message_of(call, made, run.as_try) == message
                candidates.append(_compare(asked, effect, call, is_same_message=is_same_message))
        candidates.sort(key=lambda found: (found.version.is_same_message, found.likeness))
        best += candidates[-1:]
    best.sort(key=lambda found: (found.version.is_same_message, found.version.can_keep, found.likeness))
    return best[-1] if best else None


async def _progress_of(connection: Connection, run: RunSnapshot, calls: Sequence[Call]) -> Progress:
    """Return which calls of its ledger a try has used. Live views ask every second."""
    cache = _progress.of(connection, run.run)
    state = len(calls), max(call.events[-1].seq for call in calls)
    if run.run not in cache or cache[run.run][0] != state:
        progress = Progress(await load_ledger(connection, run))
        progress.read(calls)
        cache[run.run] = state, progress
    return cache[run.run][1]


async def _kept_by_answers(connection: Connection, run: RunSnapshot, calls: Sequence[Call]) -> list[str]:
    """Return the sources that the user has kept for calls which have no record yet, such as those of an open reply."""
    recorded = {call.key for call in calls}
    kept: list[str | None] = []
    for stored in await inputs.listed(connection, run.run, run.step_name, rare=True):
        key = key_of_approval(stored.request_id.removeprefix(inputs.ANSWER))
        if stored.mode == "answer" and key is not None and key not in recorded and not stored.is_void:
            kept.append(kept_source(await inputs.content_of(connection, stored)))
    return list(filter(None, kept))


async def _calls_of(connection: Connection, run: str) -> list[Call]:
    """Return the calls of another try or a fork; none if it is purged or damaged."""
    try:
        snapshot = (await storage.require(connection, run)).snapshot
        _, calls = await read_histories(connection, snapshot, shared=True)
    except AgentbookError:
        return []
    return calls


def _message_of(call: Call, calls: Sequence[Call], as_try: Try) -> str:
    """Identify the message for which a call was made: by its cell, or by its content if no cell has sent it."""
    earlier = reversed(calls[: calls.index(call)])
    follow_up = next(filter(is_follow_up, earlier), None)
    if follow_up is None:
        return OPENING
    if follow_up.key.startswith(CELL_REQUEST):
        return as_try.first_text(follow_up.key)
    return codec.digest(follow_up.events[0].value)


def _compare(asked: Question, effect: CallOfEarlierTry, call: Call, *, is_same_message: bool) -> _ComparedCall:
    maker = words.maker(effect.source, asked.run)
    arguments = by_name(call.input)
    key = key_of_approval(asked.id) or ""
    is_same_place = effect.place == place_of(run_of(key), "tool", key)
    likeness = _similarity(arguments, by_name(codec.plain(asked.input))), is_same_place
    refusal = _refusal(asked, effect, call, maker)
    version = EarlierVersion(effect.source, maker, arguments, refusal, is_same_message)
    return _ComparedCall(version, call, likeness)


def _refusal(asked: Question, effect: CallOfEarlierTry, call: Call, maker: str) -> str:
    if not asked.takes_result:
        return "the new call has started before, or is not a journaled tool call or step"
    if call.status in ("open", "unknown"):
        return f"the call of {maker} has an unknown outcome, and may still be running"
    if call.end is None or call.status != "completed" or effect.kind == "decision":
        return f"the call of {maker} has not returned a result"
    if call.end.report.changed:
        return f"the call of {maker} has also changed variables or files, which its result does not restore"
    if effect.pretended:
        return f"a part of the call of {maker} was pretended"
    return ""


def _similarity(before: Mapping[str, JsonValue], after: Mapping[str, JsonValue]) -> float:
    """Return the mean share of words that the arguments have in common. So a recipient counts as much as a text."""
    shares: list[float] = []
    for name in {**before, **after}:
        old = _words_in(before.get(name))
        new = _words_in(after.get(name))
        shares.append(len(old & new) / len(old | new) if old or new else 1.0)
    return sum(shares) / max(len(shares), 1)


def _words_in(value: JsonValue) -> set[str]:
    return set(_WORD.findall(str(value)[:_COMPARED].lower()))
