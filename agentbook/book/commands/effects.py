"""What the user can do with effect keys: list them, release one, and resolve one or a call that has one."""

from __future__ import annotations

import asyncio
import re
import shlex
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from agentbook import views
from agentbook.base import codec
from agentbook.base.errors import ConfigError, OperationRejected, RunEnded, UsageError
from agentbook.base.ids import check_any_run_id, run_of, subject_of
from agentbook.book.runtime.core import Core
from agentbook.durable.journal import effect_ledger
from agentbook.durable.journal.effect_ledger import FREE, UNDECIDED, KeyState, KeyStatus, call_key
from agentbook.durable.journal.records import Resolution, timestamp
from agentbook.durable.journal.resolutions import StatedOutcome, check_age
from agentbook.durable.journal.unknown_outcomes import Start, permitted_outcomes
from agentbook.durable.runs import storage
from agentbook.durable.runs.call_knowledge import Knowledge, StoredCall, find_by_key, knowledge_of
from agentbook.durable.runs.copied_calls import resolve_copies, runs_with_copies
from agentbook.durable.runs.halted_duplicates import resume_duplicates_of
from agentbook.durable.runs.pending import list_pending
from agentbook.jetstream.client.connection import Connection
from agentbook.views.untrusted_text import visible
from agentbook.views.words import instant, plural

ResolveInJournal = Callable[[str, str, StatedOutcome, float | None], Awaitable[None]]
"""Records a resolution in a run's journal. It takes the run id, the call's key, the outcome and ``min_age``."""

_STATES: dict[KeyStatus, str] = {
    "done": "done",
    "provisional": "in an open saga",
    "reserved": "running",
    "running": "running",
    "unknown": "unknown",
    "failed": "failed",
    "not_started": "not done",
    "did_not_happen": "not done",
    "compensated": "compensated",
    "released": "released",
}
_COLUMNS = ("key", "state", "run", "call", "time")
_CONCURRENT_READS = 25
_IDEMPOTENCY_KEY = re.compile(r"([0-9a-f]{32})\.\d+")


@dataclass(frozen=True, slots=True)
class EffectInfo:
    """An effect key, with the latest call that took it.

    Attributes:
        key: The key. None if no journal has its text, as after a purge.
        state: ``done``, ``in an open saga``, ``running`` or ``unknown`` if the key is taken. ``failed``, ``not done``,
            ``compensated`` or ``released`` if a new call may take it.
        run: The id of the call's run. For a sub-agent, this is the root run. It is ``$operator`` for an effect that an
            operator has recorded in a restored book.
        call: The name of the tool or step, or None if no journal has it.
        time: When the call took the key (RFC 3339).
        idempotency_key: The key that the call has sent to other services. It stands in for `key` in commands.
        command: The shell command that settles a key that is ``unknown`` or ``in an open saga``. Otherwise None.
        subject: Identifies the call for `Run.resolve`.
        resolved_by: Who has resolved the call, if its outcome was unknown.
        evidence: The evidence of that resolution.
    """

    key: str | None
    state: str
    run: str
    call: str | None
    time: str
    idempotency_key: str
    command: str | None = None
    subject: str | None = None
    resolved_by: str | None = None
    evidence: str | None = None


class EffectList(list[EffectInfo]):
    """A list of effect keys, newest first. It displays as a table. `more` counts the keys beyond the limit."""

    def __init__(self, effects: Iterable[EffectInfo] = (), more: int = 0) -> None:
        super().__init__(effects)
        self.more = more

    def __str__(self) -> str:
        if not self:
            return self._headline()
        table = views.tables.text([column.upper() for column in _COLUMNS], self._rows())
        return "\n".join([self._headline(), table, *self.advice()])

    __repr__ = __str__

    def _repr_pretty_(self, printer: Any, _: bool) -> None:
        printer.text(str(self))

    def _repr_mimebundle_(self, **_: object) -> dict[str, str]:
        columns = _COLUMNS
        rows = self._rows()
        if self.advice():
            columns = (*columns, "to settle it")
            rows = [(*row, visible(effect.command or "-", 400)) for row, effect in zip(rows, self, strict=True)]
        html = views.tables.html("effects", self._headline(), columns, rows)
        return {"text/html": html, "text/plain": str(self)}

    def _headline(self) -> str:
        count = plural(len(self), "effect key") if self else "no effect keys"
        return f"{count}; raise the limit to include {self.more:,} older" if self.more else count

    def advice(self) -> list[str]:
        """Return a line with the command for each key that blocks other calls."""
        return [f"To settle a key that is {row.state}: {visible(row.command, 400)}" for row in self if row.command]

    def _rows(self) -> list[tuple[str, ...]]:
        return [
            (visible(row.key or "(not stored)", 200), row.state, row.run, visible(row.call or "-"), instant(row.time))
            for row in self
        ]


async def list_effects(connection: Connection, key: str | None, state: str | None, limit: int) -> EffectList:
    if state is not None and state not in _STATES.values():
        raise UsageError(f"Invalid state {state!r}: expected one of {', '.join(dict.fromkeys(_STATES.values()))}.")
    if limit < 1:
        raise UsageError(f"Invalid limit {limit}: expected at least 1.")
    if key is None:
        entries = await effect_ledger.newest_entries(connection)
        tokens = sorted(entries, key=lambda token: (entries[token].at, entries[token].after), reverse=True)
    else:
        tokens = [await _token_of(connection, key)]
    found: list[EffectInfo] = []
    for start in range(0, len(tokens), _CONCURRENT_READS):
        batch = tokens[start : start + _CONCURRENT_READS]
        infos = await asyncio.gather(*(_read_info(connection, token, key) for token in batch))
        for count, info in enumerate(infos, start + 1):
            if info is not None and state in (None, info.state):
                found.append(info)
            if len(found) == limit:
                return EffectList(found, more=len(tokens) - count)
    return EffectList(found)


async def _token_of(connection: Connection, key: object) -> str:
    """Return the token of an effect key, or of its idempotency key: a purge deletes the text of the former."""
    if not isinstance(key, str):
        raise UsageError(f"Invalid effect key {key!r:.80}: expected a string, such as 'refund:42'.")
    idempotency_key = _IDEMPOTENCY_KEY.fullmatch(key)
    if idempotency_key is not None and await effect_ledger.read_key(connection, idempotency_key[1]) is not None:
        return idempotency_key[1]
    return await effect_ledger.token_of(connection, key)


async def _read_for_user(connection: Connection, token: str) -> KeyState | None:
    """Read a key. If its owner's process is gone, a call in flight is unknown, and a reserved one has not started."""
    state = await effect_ledger.read_key(connection, token)
    if state is None or state.status not in ("reserved", "running"):
        return state
    if await effect_ledger.has_holder(connection, state.root):
        return state
    latest = await effect_ledger.read_key(connection, token)  # the holder may just have finished
    if latest != state:
        return latest
    return replace(state, status="unknown" if state.status == "running" else "not_started")


async def _read_used(connection: Connection, key: str, verb: str) -> KeyState:
    state = await _read_for_user(connection, await _token_of(connection, key))
    if state is None:
        raise UsageError(
            f"Cannot {verb} {key!r}: no call has used this key. List the keys with `agentbook effects list`."
        )
    return state


async def _read_info(connection: Connection, token: str, key: str | None) -> EffectInfo | None:
    state = await _read_for_user(connection, token)
    if state is None:
        return None
    info = EffectInfo(key, _STATES[state.status], state.root, None, state.entry.at, state.idempotency_key)
    intent = state.intent
    if intent is not None and intent.once is not None:
        info = replace(info, key=intent.once.key, call=effect_ledger.call_name(intent), subject=call_key(intent))
    if isinstance(state.outcome, Resolution):
        resolution = state.outcome
        info = replace(
            info, key=info.key or resolution.effect_key, resolved_by=resolution.by, evidence=resolution.evidence
        )
    return replace(info, command=await _way_out(connection, state, info.key))


async def _way_out(connection: Connection, state: KeyState, key: str | None) -> str | None:
    """Return the command that settles a key which blocks other calls, and which no live call will settle."""
    word = await _word_for(connection, state, key)
    if state.status == "unknown":
        facts = await _knowledge_of_owner(connection, state)
        may_deny = "did_not_happen" in permitted_outcomes(facts.known, is_executing=bool(facts.executing_in))
        others = " (or --error TEXT, or --did-not-happen)" if may_deny else ""
        return f"agentbook effects resolve {word} --value VALUE{others}"
    if state.status != "provisional":
        return None
    if await _is_rolling_back(connection, state):
        return f"agentbook effects release {word} (or let run {state.root} finish its rollback)"
    return f"agentbook cancel {state.root} (or let that run finish)"


async def owner_of(connection: Connection, key: str) -> StoredCall | None:
    """Return the call that holds an effect key, if there is one."""
    state = await _read_for_user(connection, await _token_of(connection, key))
    return state and state.intent and await find_by_key(connection, call_key(state.intent))


async def _knowledge_of_owner(connection: Connection, state: KeyState) -> Knowledge:
    owner = state.intent and await find_by_key(connection, call_key(state.intent))
    return await knowledge_of(connection, owner)


async def _word_for(connection: Connection, state: KeyState, key: str | None) -> str:
    """Return the key for a shell, or the idempotency key if its text is purged, redacted or unfit to be shown."""
    if key is None or key.startswith("-") or visible(key) != key:
        return state.idempotency_key
    is_redacted = await _token_of(connection, key) != state.token
    return state.idempotency_key if is_redacted else shlex.quote(key)


async def unsettled_keys(connection: Connection, run: str) -> list[str]:
    """Return a line of advice for each key that a run's own calls have left unknown."""
    current = await storage.require(connection, run)
    intents = await effect_ledger.keyed_intents(connection, run, current.snapshot.step_name)
    tokens = dict.fromkeys(intent.once.token for intent in intents if intent.once)
    infos = [await _read_info(connection, token, None) for token in tokens]
    return EffectList(info for info in infos if info and info.state == "unknown").advice()


async def _is_rolling_back(connection: Connection, state: KeyState) -> bool:
    owner = await storage.load(connection, state.root)
    return owner is not None and owner.snapshot.rolling_back


async def release_key(connection: Connection, key: str) -> None:
    state = await _read_used(connection, key, "release")
    if state.status in FREE and state.status != "failed":
        return  # only after a failure does a release change anything: the next call gets a new idempotency key
    # A rollback may never finish, for want of its code. If it does, it compensates only its own call.
    is_abandoned = state.status == "provisional" and await _is_rolling_back(connection, state)
    if state.status not in ("done", "failed") and not is_abandoned:
        command = await _way_out(connection, state, key)
        advice = "Let its call finish first." if command is None else f"Settle it first: {command}"
        raise UsageError(f"Cannot release {key!r}: it is {_STATES[state.status]} in run {state.root}. {advice}")
    if not await effect_ledger.release(connection, state):
        raise UsageError(f"Cannot release {key!r}: it has just changed. Check it with `agentbook effects list`.")
    await resume_duplicates_of(connection, state.root)


async def record_missing_effect(core: Core, key: str, outcome: StatedOutcome) -> bool:
    """Record an effect that has happened since the book was copied. Return False if the outcome is no such effect.

    An original book knows all its effects, so an unused key there is more likely a typing error.
    """
    connection = core.connection
    if outcome.outcome != "happened" or not await connection.copy_id():
        return False
    token = await _token_of(connection, key)
    resolution = _redacted_resolution(core, outcome, 0).model_copy(update={"effect_key": core.redactor.text(key)})
    while True:
        state = await effect_ledger.read_key(connection, token)
        if state is not None and state.status not in FREE:
            return False
        if await effect_ledger.record(connection, token, state, resolution):
            return True


async def resolve_key(
    core: Core, key: str, outcome: StatedOutcome, min_age: float | None, in_journal: ResolveInJournal
) -> None:
    """Resolve the owner of a key, and resume the duplicates. Repeating a resolution has no effect."""
    connection = core.connection
    state = await _read_used(connection, key, "resolve")
    if state.status == "unknown":
        facts = await _knowledge_of_owner(connection, state)
        facts.refuse_contrary(outcome.outcome, repr(key))
        await _resolve_owner(core, state, outcome, min_age, in_journal)
        await resume_duplicates_of(connection, state.root)
        for later in await runs_with_copies(connection, state.root):
            await resolve_copies(connection, later)
        return
    if _repeats_resolution(core, state, outcome) or (state.status in FREE and outcome.outcome != "happened"):
        return
    refusal = f"Cannot resolve {key!r}: it is {_STATES[state.status]} in run {state.root}, not unknown."
    if state.status in ("reserved", "running"):
        raise OperationRejected(f"{refusal} Let its call finish first.", "halt_in_flight")
    if state.status in FREE:
        raise OperationRejected(f"{refusal} The next call with this key will run.", "not_halted")
    raise OperationRejected(f"{refusal} To let a new call repeat its effect, release the key.", "not_halted")


async def keyed_intent(connection: Connection, run: str, call: str) -> Start | None:
    """Return the latest intent of a call, given by its key or step name, if it has an effect key."""
    call = subject_of(call, run)
    caller = run_of(call) if call.startswith(f"{run}~") else run
    try:
        check_any_run_id(caller)
    except ConfigError:
        return None  # the key is untrusted, and must not become a subject
    current = await storage.load(connection, caller)
    if current is None:
        return None
    return await effect_ledger.latest_keyed_intent(connection, caller, current.snapshot.step_name, call)


async def resolve_keyed_call(
    core: Core,
    run: str,
    intent: Start,
    outcome: StatedOutcome,
    min_age: float | None,
    in_journal: ResolveInJournal,
    *,
    only: str | None,
) -> None:
    """Resolve the owner of a key, given its own intent or that of a duplicate, and resume the duplicates.

    Args:
        only: the run to which the caller's token is restricted.
    """
    assert intent.once is not None, "the call has a key"
    subject = call_key(intent)
    own_outcome = replace(outcome, intent=intent.seq)
    state = await effect_ledger.read_key(core.connection, intent.once.token)
    is_duplicate = intent.once.entry is not None
    if state is not None and state.status in UNDECIDED and _is_same_attempt(state, intent):
        if only is not None:
            await _refuse_shared_key(core.connection, state, only)
        await _resolve_owner(core, state, outcome, min_age, in_journal)
        if is_duplicate:
            with suppress(OperationRejected, RunEnded):  # its run may have continued already
                await in_journal(run, subject, own_outcome, None)
        await resume_duplicates_of(core.connection, state.root)
        return
    if state is not None and _repeats_resolution(core, state, outcome):
        with suppress(OperationRejected, RunEnded):
            await in_journal(run, subject, own_outcome, None)
        return
    if is_duplicate and outcome.outcome != "did_not_happen":
        raise OperationRejected(
            f"The key {intent.once.key!r} has changed since {subject} asked for it: see book.effects(). If the call "
            "is still halted, resolve it with did_not_happen=True, so that it asks again.",
            "moved_on",
        )
    await in_journal(run, subject, own_outcome, min_age)


async def _refuse_shared_key(connection: Connection, state: KeyState, only: str) -> None:
    """Refuse a resolution that would decide for another run than `only`: the key's owner, or a halted duplicate."""
    runs = {state.root}
    for item in await list_pending(connection):
        runs.update(call.run for call in (item, *item.unknown) if call.key.startswith(f"{state.token}."))
    if runs != {only}:
        raise OperationRejected(
            f"You may decide only for run {only}, and another run shares this call's effect key. A resolution would "
            "apply to both. Ask the book's owner to resolve it.",
            "shared_key",
        )


def _is_same_attempt(state: KeyState, intent: Start) -> bool:
    """Return whether a key still belongs to the attempt that the user has judged."""
    if state.intent is not None and state.intent.seq == intent.seq:
        return True
    return intent.once is not None and intent.once.entry == state.seq


def _repeats_resolution(core: Core, state: KeyState, outcome: StatedOutcome) -> bool:
    if outcome.outcome != "happened" or state.status not in ("done", "provisional"):
        return False
    return isinstance(state.outcome, Resolution) and codec.same(state.result, core.redactor.value(outcome.value))


async def _resolve_owner(
    core: Core, state: KeyState, outcome: StatedOutcome, min_age: float | None, in_journal: ResolveInJournal
) -> None:
    owner = await storage.load(core.connection, state.root)
    if owner is None or owner.snapshot.ended or state.intent is None:
        await _resolve_in_ledger(core, state, outcome, min_age)
        if owner is not None and state.intent is not None:
            # The key is settled. If the journal cannot take the finding now, the call stays pending.
            with suppress(OperationRejected, RunEnded):
                await in_journal(state.root, call_key(state.intent), replace(outcome, intent=state.intent.seq), None)
    else:
        await in_journal(state.root, call_key(state.intent), replace(outcome, intent=state.intent.seq), min_age)


async def _resolve_in_ledger(core: Core, state: KeyState, outcome: StatedOutcome, min_age: float | None) -> None:
    connection = core.connection
    subject = f"{state.intent.name} ({call_key(state.intent)})" if state.intent else f"of run {state.root}"
    check_age(subject, state.entry.at, min_age, connection.clock)
    resolution = _redacted_resolution(core, outcome, state.intent.seq if state.intent else 0)
    latest = await effect_ledger.read_key(connection, state.token)  # its run may have ended only just now
    is_current = latest is not None and latest.seq == state.seq and latest.status in UNDECIDED
    if not is_current or not await effect_ledger.resolve(connection, state, resolution):
        raise OperationRejected(f"The call {subject} has just got an outcome: see book.effects().", "already_resolved")


def _redacted_resolution(core: Core, outcome: StatedOutcome, intent: int) -> Resolution:
    return Resolution(
        of=intent,
        outcome=outcome.outcome,
        value=core.redactor.value(outcome.value),
        by=core.redactor.text(outcome.by),
        evidence=outcome.evidence and core.redactor.text(outcome.evidence),
        at=timestamp(core.connection.clock.now()),
    )
