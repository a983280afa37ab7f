"""Reads what the card of a try shows about the other tries of its cell (`views/tries.py`). Runs on the service loop."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from agentbook.base.ids import OPENING, try_id, try_number
from agentbook.book.tries import OtherEffect, TryReuse, can_have_tries, reuse_of, tries_among
from agentbook.durable.calls.rereads import Checked, WhyNotRun
from agentbook.durable.journal.approval_requests import argument_lines
from agentbook.durable.journal.call_sources import read_source
from agentbook.durable.runs import storage
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.history.calls import Call
from agentbook.history.exchanges import Exchanges, by_message, counterpart
from agentbook.history.stored_calls import read_histories
from agentbook.jetstream.client.connection import Connection
from agentbook.reuse.earlier_runs import load_calls
from agentbook.reuse.try_ledger import Ledger, code_of
from agentbook.views import words
from agentbook.views.run_head import AT_WORK
from agentbook.views.tries import Change, EffectLine, TryFacts, changes_between
from agentbook.views.untrusted_text import visible
from agentbook.views.values import written

_COMPARED = 100_000  # characters of a message or an argument


class TryReader:
    """Keeps the `TryFacts` of one run up to date. It reads the journals only while the run is idle.

    Attributes:
        facts: None unless the run is one of several tries.
    """

    def __init__(self, connection: Connection) -> None:
        self.facts: TryFacts | None = None
        self._connection = connection
        self._is_try = False
        self._requests = 0
        self._place_read: object = None
        self._calls_read: object = None

    @property
    def is_newest(self) -> bool:
        """True if the run is the newest try of its cell, which may be the only one."""
        return self._is_try and (self.facts is None or self.facts.is_newest)

    def forget_others(self) -> None:
        """Let the next `read` look for other tries again. A try that has ended is not told of its successor."""
        self._requests += 1

    async def read(self, run: RunSnapshot) -> None:
        if run.as_try is None or run.status == "purged":
            return
        self._is_try = can_have_tries(run)
        state = (run.ended, self._requests)
        if state != self._place_read:
            self.facts = await self._with_place(run)
            self._place_read = state
        if self.facts is None or run.status in AT_WORK or try_number(run.run) == 1 or run == self._calls_read:
            return
        self.facts = await _Comparer(self._connection, run).with_calls(self.facts)
        self._calls_read = run

    async def _with_place(self, run: RunSnapshot) -> TryFacts | None:
        connection = self._connection
        number = try_number(run.run)
        if number == 1 and not run.ended:
            return None
        ids = tries_among(await storage.ids(connection), run.run)
        later = [id_ for id_ in ids if try_number(id_) > number]
        newest = later[-1] if later else run.run
        if run.replaced and not later:  # the next try is about to start
            newest = try_id(run.run, number + 1)
        if try_number(newest) == 1:
            return None
        messages = await _copied_messages(connection, run)
        return replace(
            self.facts or TryFacts(run.run, newest),
            newest=newest,
            previous=await _first_stored(connection, (id_ for id_ in reversed(ids) if try_number(id_) < number)),
            next=await _first_stored(connection, later),
            kept_later=await _kept_by_all(connection, later),
            reasons=tuple(run.as_try.changes) if run.as_try else (),
            start=messages[-1],
            kept=frozenset(messages[:-1]),
        )


async def _stored(connection: Connection, run: str) -> RunSnapshot | None:
    current = await storage.load(connection, run)
    if current is None or current.snapshot.status == "purged":
        return None
    return current.snapshot


async def _first_stored(connection: Connection, ids: Iterable[str]) -> str | None:
    for id_ in ids:
        if await _stored(connection, id_) is not None:
            return id_
    return None


async def _copied_messages(connection: Connection, run: RunSnapshot) -> list[str]:
    """Return the messages whose answers a try has copied, followed by the one at which it starts."""
    ledger = await load_calls(connection, run.run, run.as_try and run.as_try.ledger, Ledger)
    messages = (call.value for call in ledger.calls if call.signature[0] == "input")
    return [OPENING, *(str(message["request_id"]) for message in messages if isinstance(message, dict))]


async def _kept_by_all(connection: Connection, tries: Sequence[str]) -> frozenset[str]:
    kept: frozenset[str] | None = None
    for id_ in tries:
        run = await _stored(connection, id_)
        copied = frozenset((await _copied_messages(connection, run))[:-1] if run else ())
        kept = copied if kept is None else kept & copied
        if not kept:
            break
    return kept or frozenset()


class _Comparer:
    """Compares the calls of a try with those of the other tries, and reads each of them at most once."""

    def __init__(self, connection: Connection, run: RunSnapshot) -> None:
        self._connection = connection
        self._run = run
        self._read: dict[str, Exchanges] = {}

    async def with_calls(self, facts: TryFacts) -> TryFacts:
        own = await self._exchanges(self._run.run)
        calls = [call for exchange in own.values() for call in exchange]
        reuse = await reuse_of(self._connection, self._run, calls)
        previous = await self._exchanges(facts.previous) if facts.previous else {}
        effects = [await self._effect(effect, previous) for effect in reuse.other_effects]
        return replace(
            facts,
            changes=await self._changes(facts),
            reused={message: sum(map(_is_reused, exchange)) for message, exchange in own.items()},
            reads={None: _reads(calls), **{message: _reads(exchange) for message, exchange in own.items()}},
            reused_within=Counter(
                call.position.partition("/")[0] for call in calls if call.parent and _is_reused(call)
            ),
            effects=tuple(effects),
            remarks={call.position: remark for call in calls if (remark := _remark(call, reuse))},
        )

    async def _exchanges(self, run: str) -> Exchanges:
        """Return the calls of a run by message; nothing if the run is purged."""
        if run not in self._read:
            snapshot = await _stored(self._connection, run)
            if snapshot is None:
                return {}
            _, calls = await read_histories(self._connection, snapshot, shared=True)
            self._read[run] = by_message(calls)
        return self._read[run]

    async def _changes(self, facts: TryFacts) -> tuple[Change, ...]:
        if facts.previous is None:
            return ()
        own = await self._exchanges(facts.run)
        previous = await self._exchanges(facts.previous)
        replaced = await self._earlier_text(facts, previous) or counterpart(facts.start, own, previous)
        if replaced is None or facts.start not in own:
            return ()
        before = await self._texts(facts.previous, replaced)
        after = await self._texts(facts.run, facts.start)
        changes: list[Change] = []
        for part, texts in after.items():
            earlier = before.get(part, texts)
            changes += changes_between(_in_brief(earlier, texts), _in_brief(texts, earlier))
        return tuple(changes)

    async def _earlier_text(self, facts: TryFacts, previous: Exchanges) -> str | None:
        """Return the previous try's message of an edited cell. Its place differs if one before it was withdrawn."""
        snapshot = await _stored(self._connection, facts.run)
        as_try = snapshot and snapshot.as_try
        if as_try is None or facts.start in previous:
            return None
        first_text = as_try.first_text(facts.start)
        return next((message for message in previous if as_try.first_text(message) == first_text), None)

    async def _texts(self, run: str, message: str) -> dict[str | None, dict[str, str]]:
        """Return a message (under None), and the sections of the first request that each agent has sent for it."""
        calls = (await self._exchanges(run))[message]
        if message == OPENING:
            snapshot = (await storage.require(self._connection, run)).snapshot
            content = (await storage.with_input(self._connection, snapshot)).input
        else:
            content = calls[0].events[0].value
        texts: dict[str | None, dict[str, str]] = {None: {"message": written(content, _COMPARED)}}
        for call in calls:
            agent = call.parent.name if call.parent else ""
            request = None if agent in texts else call.request
            if request is not None:
                sections = request.model_copy(update={"messages": []}).sections()
                texts[agent] = {f"{label} of {agent}" if agent else label: text for label, text in sections}
        return texts

    async def _source_call(self, source: str) -> tuple[str, Call] | None:
        """Return the call that a `Call.source` names, after the message that it was made for."""
        _, run, position = read_source(source)
        for message, calls in (await self._exchanges(run)).items():
            for call in calls:
                if call.position == position:
                    return message, call
        return None

    async def _effect(self, effect: OtherEffect, previous: Exchanges) -> EffectLine:
        own = await self._exchanges(self._run.run)
        found = await self._source_call(effect.source)
        message = None
        if found is not None:
            message = counterpart(found[0], await self._exchanges(read_source(effect.source).run), own)
        # Otherwise a cell below, which has not run yet, may still match it.
        if message is None and (found is None or len(own) >= len(previous)):
            message = next(reversed(own))
        maker = words.maker(effect.source, self._run.run)
        return EffectLine.of(effect.source, effect.label, maker, effect.outcome, message)


def _in_brief(sections: Mapping[str, str], other: Mapping[str, str]) -> dict[str, str]:
    """Reduce each tool that the `other` request lacks to its first line, without its schema."""
    return {
        label: text.partition("\n")[0] if label.startswith("tool ") and label not in other else text
        for label, text in sections.items()
    }


def _remark(call: Call, reuse: TryReuse) -> str:
    remarks: list[str] = []
    changes = reuse.changed_arguments.get(call.source or "")
    if changes:
        remarks.append(f"It ran with arguments that you edited: {visible(', '.join(argument_lines(changes)), 400)}.")
    kept = reuse.kept.get(call.source or "")
    if kept is not None:
        remarks.append(f"It has not run: you kept the result of {words.maker(kept, call.run)}.")
    if call.source in reuse.edited_effects:
        remarks.append(words.edited_effect(call.name))
    if call.kept:
        remarks.append("It failed in this try, which has used the result of an earlier one.")
    return " ".join(remarks)


def _reads(calls: Sequence[Call]) -> Checked:
    """Return the reads whose results come from an earlier try. One that has run again is not copied."""
    not_run: dict[str, WhyNotRun] = {}
    for call in calls:
        code = code_of(call)
        if call.kind == "tool" and call.is_copied and code is not None and code.read_only:
            not_run[call.name] = "cached"
    return Checked(not_run=not_run)


def _is_reused(call: Call) -> bool:
    return call.is_copied and call.kind not in words.NOT_CALLS
